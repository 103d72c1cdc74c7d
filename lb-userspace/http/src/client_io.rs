//! The socket of a client, as hyper sees it.

use std::io::{self, IoSlice};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use rustix::net::{SendAncillaryBuffer, SendFlags, sockopt};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::net::tcp::ReadHalf;

use crate::session::Session;
use crate::target;

/// The most that hyper reads ahead from a socket, or holds for it.
pub(crate) const BUFFER_MAX: usize = 128 << 10;

/// The largest message whose parts are copied into one buffer.
const JOINED_MAX: usize = 1000;

/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 0x16;

pub(crate) struct ClientIo<'a> {
    /// Bytes that were read earlier.
    pub(crate) pending: Bytes,
    pub(crate) reader: ReadHalf<'a>,
    pub(crate) session: &'a Session,
    /// True until a byte was read.
    pub(crate) is_new: bool,
    pub(crate) speaks_http1: bool,
}

impl ClientIo<'_> {
    fn read_pending(&mut self, buffer: &mut ReadBuf<'_>) {
        let length = self.pending.len().min(buffer.remaining());
        buffer.put_slice(&self.pending[..length]);
        self.pending.advance(length);
    }

    /// Reads bytes of a head. A request line stays in `pending` until it is complete, because only its
    /// whole target tells whether it must be encoded.
    fn poll_head(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        while self.pending.is_empty() || target::is_unfinished(&self.pending) {
            ready!(Pin::new(&mut self.reader).poll_read(context, buffer))?;
            let read = &buffer.filled()[before..];
            if read.is_empty() {
                break;
            }
            // The usual request needs no copy.
            if self.pending.is_empty() && !target::is_unfinished(read) && !target::is_doubtful(read)
            {
                return Poll::Ready(Ok(()));
            }
            self.pending = [&self.pending[..], read].concat().into();
            buffer.set_filled(before);
        }
        if let Some(encoded) = target::encode_refused(&self.pending) {
            self.pending = encoded.into();
        }
        self.read_pending(buffer);
        Poll::Ready(Ok(()))
    }
}

/// Sets whether closing the socket sends a RST instead of a FIN.
pub(crate) fn reset_on_close(socket: impl AsFd, is_reset: bool) {
    // This only fails for a descriptor that is no socket.
    let _ = sockopt::set_socket_linger(socket, is_reset.then_some(Duration::ZERO));
}

/// Sends bytes. `writev` would take the longer way through the layer for files.
pub(crate) fn poll_send(
    stream: &TcpStream,
    context: &mut Context<'_>,
    slices: &[IoSlice<'_>],
) -> Poll<io::Result<usize>> {
    // Copying a small message costs less than the kernel's handling of its parts.
    let mut joined = Vec::new();
    if slices.len() > 1 && slices.iter().map(|it| it.len()).sum::<usize>() <= JOINED_MAX {
        joined.reserve_exact(JOINED_MAX);
        slices.iter().for_each(|it| joined.extend_from_slice(it));
    }
    let send = || match slices {
        _ if !joined.is_empty() => rustix::net::send(stream, &joined, SendFlags::NOSIGNAL),
        [bytes] => rustix::net::send(stream, bytes, SendFlags::NOSIGNAL),
        _ => rustix::net::sendmsg(
            stream,
            slices,
            &mut SendAncillaryBuffer::default(),
            SendFlags::NOSIGNAL,
        ),
    };
    loop {
        ready!(stream.poll_write_ready(context))?;
        match stream.try_io(Interest::WRITABLE, || Ok(send()?)) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            result => return Poll::Ready(result),
        }
    }
}

impl AsyncRead for ClientIo<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        // Between requests, hyper only reads for a head, so this changes no body.
        if self.speaks_http1 && self.session.is_between_requests() {
            ready!(self.poll_head(context, buffer))?;
        } else if self.pending.is_empty() {
            ready!(Pin::new(&mut self.reader).poll_read(context, buffer))?;
        } else {
            self.read_pending(buffer);
        }
        if std::mem::take(&mut self.is_new) && buffer.filled().get(before) == Some(&TLS_HANDSHAKE) {
            self.session.note_tls();
        }
        self.session.has_moved_bytes.set(true);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ClientIo<'_> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.session.is_flushed.set(false);
        let result = ready!(poll_send(self.reader.as_ref(), context, slices));
        self.session.has_moved_bytes.set(true);
        Poll::Ready(result)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// hyper calls this when its own buffer is empty.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.session.is_flushed.set(true);
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
