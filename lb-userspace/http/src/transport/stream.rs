//! The sockets, as h2 sees them.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{READ_MAX, ServerSocket, Socket};

/// After so many bytes of a server, the streams get their turn. Until they take their frames, h2 needs a few
/// hundred bytes for each one, however small it is.
const BURST_MAX: usize = 128 << 10;

/// Returns the number of bytes that it has read.
fn poll_fill(
    socket: &Socket,
    context: &mut Context<'_>,
    buffer: &mut ReadBuf<'_>,
) -> Poll<io::Result<usize>> {
    socket.poll_receive(context, buffer.remaining().min(READ_MAX), |bytes| {
        buffer.put_slice(bytes);
        bytes.len()
    })
}

pub(crate) struct ClientStream<'a> {
    pub(crate) socket: &'a Socket,
    /// Bytes that were read earlier.
    pub(crate) pending: Bytes,
}

impl AsyncRead for ClientStream<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.pending.is_empty() {
            return poll_fill(self.socket, context, buffer).map_ok(drop);
        }
        let length = self.pending.len().min(buffer.remaining());
        buffer.put_slice(&self.pending[..length]);
        self.pending.advance(length);
        if self.pending.is_empty() {
            // An empty rest would keep its memory.
            self.pending = Bytes::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ClientStream<'_> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.socket.poll_send(context, bytes, false)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.socket.poll_send_parts(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

pub(crate) struct ServerStream {
    server: Box<ServerSocket>,
    /// A server can answer early, and close its socket in the middle of an upload. So this error is only
    /// reported after all that it has sent.
    write_error: Option<io::Error>,
    /// The bytes that were read since the task has last waited.
    burst: usize,
}

impl ServerStream {
    pub(crate) const fn new(server: Box<ServerSocket>) -> Self {
        Self {
            server,
            write_error: None,
            burst: 0,
        }
    }
}

impl AsyncRead for ServerStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let burst = std::mem::take(&mut self.burst);
        if burst >= BURST_MAX {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let length = ready!(poll_fill(&self.server.socket, context, buffer))?;
        self.burst = burst + length;
        Poll::Ready(
            self.write_error
                .take_if(|_| length == 0)
                .map_or(Ok(()), Err),
        )
    }
}

impl AsyncWrite for ServerStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.write_error.is_none() {
            match ready!(self.server.socket.poll_send_parts(context, parts)) {
                Ok(length) => return Poll::Ready(Ok(length)),
                Err(error) => self.write_error = Some(error),
            }
        }
        // The failure also makes the socket readable.
        Poll::Pending
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// h2 calls this after its GOAWAY.
    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.server.prepare_close();
        Poll::Ready(Ok(()))
    }
}
