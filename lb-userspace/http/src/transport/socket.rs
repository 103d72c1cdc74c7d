//! A connection with or without TLS. All reads of a thread go into one buffer, so a connection only keeps what
//! it cannot send on.

use std::cell::{OnceCell, RefCell};
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::ops::Deref;
use std::os::fd::OwnedFd;
use std::task::{Context, Poll, ready};

use rustix::net::Shutdown;
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::task::yield_now;

use super::tcp::Tcp;
use super::tls::{HandshakeError, Tls};

/// The most that one read takes.
pub(crate) const READ_MAX: usize = 128 << 10;

/// The same in a handshake. rustls keeps no more of the data that can follow it.
pub(crate) const HANDSHAKE_READ: usize = 16 << 10;

thread_local! {
    static BUFFER: RefCell<Box<[u8]>> = RefCell::new(vec![0; READ_MAX].into());
}

pub(crate) struct Socket {
    tcp: Tcp,
    tls: OnceCell<Box<RefCell<Tls>>>,
}

impl Deref for Socket {
    type Target = Tcp;

    fn deref(&self) -> &Tcp {
        &self.tcp
    }
}

impl Socket {
    pub(crate) const fn new(stream: TcpStream) -> Self {
        Self {
            tcp: Tcp::new(stream),
            tls: OnceCell::new(),
        }
    }

    /// Must only be called without TLS.
    pub(crate) fn into_fd(self) -> io::Result<OwnedFd> {
        self.tcp.into_fd()
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        self.tls.get().is_some()
    }

    pub(crate) fn with_tls<T>(&self, work: impl FnOnce(&mut Tls) -> T) -> Option<T> {
        self.tls.get().map(|it| work(&mut it.borrow_mut()))
    }

    /// Makes a handshake, which begins with the bytes that have `arrived`. Only one step of the handshakes that
    /// share `turns` runs between two looks of the thread at its sockets, so a flood delays no request much.
    pub(crate) async fn encrypt(
        &self,
        tls: Tls,
        mut arrived: Vec<u8>,
        turns: Option<&Mutex<()>>,
    ) -> Result<(), HandshakeError> {
        let mut tls = Box::new(RefCell::new(tls));
        let (handshake, mut is_first) = (tls.get_mut(), true);
        loop {
            let turn = match turns {
                Some(turns) => Some(turns.lock().await),
                None => None,
            };
            // The first step costs most, and is of no use for a client that has given up meanwhile.
            if std::mem::take(&mut is_first) && self.tcp.has_ended() {
                return Err(HandshakeError::Closed);
            }
            handshake.advance(&self.tcp, &std::mem::take(&mut arrived))?;
            if let Some(_turn) = turn {
                yield_now().await;
            }
            poll_fn(|it| {
                self.tcp
                    .poll_write(it, || handshake.try_flush(&self.tcp, false))
            })
            .await?;
            if !handshake.is_handshaking() {
                break;
            }
            if poll_fn(|it| self.poll_append(it, HANDSHAKE_READ, &mut arrived)).await? == 0 {
                return Err(HandshakeError::Closed);
            }
        }
        self.tls.get_or_init(|| tls);
        Ok(())
    }

    /// Calls `take` with at most `limit` bytes, or with none after the peer's end.
    pub(crate) fn poll_receive<T>(
        &self,
        context: &mut Context<'_>,
        limit: usize,
        take: impl FnOnce(&[u8]) -> T,
    ) -> Poll<io::Result<T>> {
        loop {
            if self.with_tls(|it| it.has_input()) != Some(true) {
                ready!(self.tcp.poll_readable(context))?;
            }
            let length = BUFFER.with_borrow_mut(|buffer| match self.tls.get() {
                Some(tls) => tls.borrow_mut().try_read(&self.tcp, &mut buffer[..limit]),
                None => self.tcp.try_read(&mut buffer[..limit]),
            });
            if let Some(length) = length? {
                return Poll::Ready(Ok(BUFFER.with_borrow(|it| take(&it[..length]))));
            }
        }
    }

    /// Appends at most `limit` bytes, and returns their number.
    pub(crate) fn poll_append(
        &self,
        context: &mut Context<'_>,
        limit: usize,
        bytes: &mut Vec<u8>,
    ) -> Poll<io::Result<usize>> {
        self.poll_receive(context, limit, |new| {
            bytes.extend_from_slice(new);
            new.len()
        })
    }

    /// Returns true if neither a byte nor an end has arrived. Otherwise, nothing more must be read.
    pub(crate) fn is_silent(&self) -> bool {
        self.with_tls(|it| it.has_input()) != Some(true)
            && matches!(self.tcp.try_read(&mut [0]), Ok(None))
    }

    /// Returns how many bytes the kernel has got. With TLS, some of the others may already be encrypted, so the
    /// next write must begin with them. If `is_last`, the caller must close the connection after these bytes.
    pub(crate) fn poll_send(
        &self,
        context: &mut Context<'_>,
        bytes: &[u8],
        is_last: bool,
    ) -> Poll<io::Result<usize>> {
        let parts = &[IoSlice::new(bytes)];
        self.tcp
            .poll_write(context, || self.try_send_parts(parts, is_last))
    }

    /// Like [`Self::poll_send`], for several parts.
    pub(super) fn poll_send_parts(
        &self,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.tcp
            .poll_write(context, || self.try_send_parts(parts, false))
    }

    /// Like [`Self::poll_send`], without a wait.
    pub(crate) fn try_send(&self, bytes: &[u8]) -> io::Result<usize> {
        Ok(self
            .try_send_parts(&[IoSlice::new(bytes)], false)?
            .unwrap_or(0))
    }

    fn try_send_parts(&self, parts: &[IoSlice<'_>], is_last: bool) -> io::Result<Option<usize>> {
        match self.tls.get() {
            Some(tls) => tls.borrow_mut().try_write(&self.tcp, parts, is_last),
            None => self.tcp.try_write(parts, is_last),
        }
    }

    pub(crate) async fn send_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            bytes = &bytes[poll_fn(|context| self.poll_send(context, bytes, false)).await?..];
        }
        Ok(())
    }

    /// Tells a peer with TLS that nothing is cut. The caller must send the FIN next.
    pub(crate) fn try_notify_close(&self) -> io::Result<Option<()>> {
        self.with_tls(|it| it.try_close(&self.tcp))
            .unwrap_or(Ok(Some(())))
    }

    /// The same, also if the socket is full.
    pub(crate) async fn notify_close(&self) -> io::Result<()> {
        poll_fn(|context| self.tcp.poll_write(context, || self.try_notify_close())).await
    }

    /// Ends this direction.
    pub(crate) async fn send_end(&self) -> io::Result<()> {
        self.notify_close().await?;
        Ok(rustix::net::shutdown(&self.tcp, Shutdown::Write)?)
    }

    /// Ends this direction, and discards what the peer sends until its own end.
    pub(crate) async fn shut_down(&self) -> io::Result<()> {
        self.send_end().await?;
        while poll_fn(|context| self.poll_receive(context, READ_MAX, <[u8]>::len)).await? > 0 {}
        Ok(())
    }
}
