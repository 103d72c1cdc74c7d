//! A TCP socket, below any TLS.

use std::cell::Cell;
use std::io::{self, ErrorKind, IoSlice};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{RecvFlags, SendAncillaryBuffer, SendFlags, sockopt};
use tokio::io::Interest;
use tokio::net::TcpStream;

pub(crate) struct Tcp {
    stream: TcpStream,
    /// The bytes that have passed in both directions.
    moved: Cell<u64>,
    is_full: Cell<bool>,
}

impl AsFd for Tcp {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

impl Tcp {
    pub(super) const fn new(stream: TcpStream) -> Self {
        Self {
            stream,
            moved: Cell::new(0),
            is_full: Cell::new(false),
        }
    }

    pub(super) fn into_fd(self) -> io::Result<OwnedFd> {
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

    pub(super) fn poll_readable(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.poll_read_ready(context)
    }

    /// Returns `None` if nothing has arrived, and 0 after the peer's FIN.
    pub(super) fn try_read(&self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        let (limit, mut received) = (buffer.len(), None);
        let result = self.stream.try_io(Interest::READABLE, || {
            let (length, _) = rustix::net::recv(&self.stream, buffer, RecvFlags::empty())?;
            received = Some(length);
            self.moved.update(|it| it + length as u64);
            // A short read has emptied the socket. Telling tokio so saves the read that would find that out.
            (length == 0 || length == limit).ok_or(ErrorKind::WouldBlock.into())
        });
        match result {
            Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error),
            _ => Ok(received),
        }
    }

    /// Returns `None` if the kernel takes nothing now. If `is_last`, the bytes wait for the FIN, which the
    /// caller must send next: that saves a segment.
    pub(super) fn try_write(
        &self,
        parts: &[IoSlice<'_>],
        is_last: bool,
    ) -> io::Result<Option<usize>> {
        let mut flags = SendFlags::NOSIGNAL;
        flags.set(SendFlags::MORE, is_last);
        // `writev` would take the longer way through the layer for files.
        let write = || match parts {
            [bytes] => rustix::net::send(&self.stream, bytes, flags),
            _ => rustix::net::sendmsg(
                &self.stream,
                parts,
                &mut SendAncillaryBuffer::default(),
                flags,
            ),
        };
        let length = match self.stream.try_io(Interest::WRITABLE, || Ok(write()?)) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => None,
            result => Some(result?),
        };
        self.is_full.set(length.is_none());
        self.moved.update(|it| it + length.unwrap_or(0) as u64);
        Ok(length)
    }

    /// Calls `write` whenever the kernel has room, until that returns a value.
    pub(super) fn poll_write<T>(
        &self,
        context: &mut Context<'_>,
        mut write: impl FnMut() -> io::Result<Option<T>>,
    ) -> Poll<io::Result<T>> {
        loop {
            match write()? {
                Some(value) => return Poll::Ready(Ok(value)),
                None => ready!(self.stream.poll_write_ready(context))?,
            }
        }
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
}
