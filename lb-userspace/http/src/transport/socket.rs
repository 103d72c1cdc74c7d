//! A TCP socket. All reads of a thread go into one buffer, so a connection only keeps what it cannot send on.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io::{self, ErrorKind, IoSlice};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{RecvFlags, SendAncillaryBuffer, SendFlags, Shutdown, sockopt};
use tokio::io::Interest;
use tokio::net::TcpStream;

/// The most that one read takes.
pub(crate) const READ_MAX: usize = 128 << 10;

thread_local! {
    static BUFFER: RefCell<Box<[u8]>> = RefCell::new(vec![0; READ_MAX].into());
}

pub(crate) struct Socket {
    stream: TcpStream,
    /// The bytes that have passed in both directions.
    moved: Cell<u64>,
    is_full: Cell<bool>,
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

impl Socket {
    pub(crate) const fn new(stream: TcpStream) -> Self {
        Self {
            stream,
            moved: Cell::new(0),
            is_full: Cell::new(false),
        }
    }

    pub(crate) fn into_fd(self) -> io::Result<OwnedFd> {
        Ok(self.stream.into_std()?.into())
    }

    /// Returns a number that changes with each byte in either direction.
    pub(crate) fn progress(&self) -> u64 {
        self.moved.get()
    }

    /// Returns true if the last write had to wait.
    pub(crate) fn is_full(&self) -> bool {
        self.is_full.get()
    }

    /// Calls `take` with at most `limit` bytes, or with none after the peer's FIN.
    pub(crate) fn poll_receive<T>(
        &self,
        context: &mut Context<'_>,
        limit: usize,
        take: impl FnOnce(&[u8]) -> T,
    ) -> Poll<io::Result<T>> {
        loop {
            ready!(self.stream.poll_read_ready(context))?;
            let Some(length) = BUFFER.with_borrow_mut(|it| self.try_receive(&mut it[..limit]))?
            else {
                continue;
            };
            self.moved.update(|it| it + length as u64);
            return Poll::Ready(Ok(BUFFER.with_borrow(|it| take(&it[..length]))));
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

    fn try_receive(&self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        let (limit, mut received) = (buffer.len(), None);
        let result = self.stream.try_io(Interest::READABLE, || {
            let (length, _) = rustix::net::recv(&self.stream, buffer, RecvFlags::empty())?;
            received = Some(length);
            // A short read has emptied the socket. Telling tokio so saves the read that would find that out.
            (length == 0 || length == limit).ok_or(ErrorKind::WouldBlock.into())
        });
        match result {
            Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error),
            _ => Ok(received),
        }
    }

    /// Returns true if neither a byte nor an end has arrived.
    pub(crate) fn is_silent(&self) -> bool {
        matches!(self.try_receive(&mut [0]), Ok(None))
    }

    /// Sends bytes. If `is_last`, they wait for the FIN, which the caller must send next: that saves a segment.
    pub(crate) fn poll_send(
        &self,
        context: &mut Context<'_>,
        bytes: &[u8],
        is_last: bool,
    ) -> Poll<io::Result<usize>> {
        let more = if is_last {
            SendFlags::MORE
        } else {
            SendFlags::empty()
        };
        self.poll_write(context, || {
            rustix::net::send(&self.stream, bytes, SendFlags::NOSIGNAL | more)
        })
    }

    /// Sends several parts. `writev` would take the longer way through the layer for files.
    pub(super) fn poll_send_parts(
        &self,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let [bytes] = parts {
            return self.poll_send(context, bytes, false);
        }
        self.poll_write(context, || {
            let control = &mut SendAncillaryBuffer::default();
            rustix::net::sendmsg(&self.stream, parts, control, SendFlags::NOSIGNAL)
        })
    }

    /// Returns how many of the bytes the kernel has taken at once.
    pub(crate) fn try_send(&self, bytes: &[u8]) -> io::Result<usize> {
        let sent =
            self.try_write(|| rustix::net::send(&self.stream, bytes, SendFlags::NOSIGNAL))?;
        Ok(sent.unwrap_or(0))
    }

    fn poll_write(
        &self,
        context: &mut Context<'_>,
        write: impl Fn() -> rustix::io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        loop {
            match self.try_write(&write)? {
                Some(length) => return Poll::Ready(Ok(length)),
                None => ready!(self.stream.poll_write_ready(context))?,
            }
        }
    }

    fn try_write(
        &self,
        write: impl FnOnce() -> rustix::io::Result<usize>,
    ) -> io::Result<Option<usize>> {
        let length = match self.stream.try_io(Interest::WRITABLE, || Ok(write()?)) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => None,
            result => Some(result?),
        };
        self.is_full.set(length.is_none());
        self.moved.update(|it| it + length.unwrap_or(0) as u64);
        Ok(length)
    }

    pub(crate) async fn send_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            bytes = &bytes[poll_fn(|context| self.poll_send(context, bytes, false)).await?..];
        }
        Ok(())
    }

    /// Returns true if a FIN or a RST has arrived, even behind unread bytes.
    pub(crate) fn has_ended(&self) -> bool {
        // No urgent data is registered, so this interest reports nothing else.
        self.stream.try_io(Interest::PRIORITY, || Ok(())).is_ok()
    }

    /// Returns true if a FIN or a RST has arrived that [`Self::has_ended`] only reports after the thread has
    /// read the events of its sockets.
    pub(crate) fn has_unnoticed_end(&self) -> bool {
        let socket = &mut [PollFd::new(&self.stream, PollFlags::RDHUP)];
        !self.has_ended() && poll(socket, Some(&Timespec::default())) == Ok(1)
    }

    /// Returns true after a RST, or if the peer has answered no keepalive.
    pub(crate) fn has_failed(&self) -> bool {
        self.stream.peer_addr().is_err()
    }

    /// Wakes the task when [`Self::has_ended`] becomes true, and then ends with a failure of the connection.
    pub(crate) async fn watch(&self) {
        if self.stream.ready(Interest::PRIORITY).await.is_ok() && !self.has_failed() {
            let _ = self.stream.ready(Interest::ERROR).await;
        }
    }

    /// Sets whether closing the socket sends a RST instead of a FIN.
    pub(crate) fn reset_on_close(&self, is_reset: bool) {
        // This only fails for a descriptor that is no socket.
        let _ = sockopt::set_socket_linger(&self.stream, is_reset.then_some(Duration::ZERO));
    }

    /// Sends a FIN, and discards what the peer sends until its own.
    pub(crate) async fn shut_down(&self) -> io::Result<()> {
        rustix::net::shutdown(&self.stream, Shutdown::Write)?;
        while poll_fn(|context| self.poll_receive(context, READ_MAX, <[u8]>::len)).await? > 0 {}
        Ok(())
    }
}
