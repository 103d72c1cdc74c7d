//! Connections to servers, and those that a thread or a client keeps for the next request.
//!
//! A connection has no task of its own: the client's task polls it, which saves two switches for each
//! request. So nothing polls an idle connection, and its end is found when it is taken, or by the sweep.

use std::cell::{Cell, RefCell};
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use foldhash::HashMap;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;

use crate::classify::Kind;
use crate::client_io::{BUFFER_MAX, reset_on_close};
use crate::session::Session;
use crate::source_ports;
use crate::upload::Sending;

/// Servers close idle connections, some after 2 s. A write on a connection that is just being closed would
/// be in doubt, so a write only takes one that was used within this time.
const WRITE_REUSE: Duration = Duration::from_millis(500);

/// An idle connection is closed after this time. Node and Apache close theirs after 5 s.
pub(crate) const IDLE_TIME: Duration = Duration::from_secs(3);

/// Silence before the first keepalive, as for clients.
const KEEPALIVE_TIME: Duration = Duration::from_secs(60);

/// Which requests a connection may carry next. Each value allows fewer than the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reuse {
    AnyClient,
    SameClient,
    Never,
}

/// A connection to a server. If it is dropped in the middle of a request, the server gets a RST, and no
/// bytes that were still waiting.
pub(crate) struct Upstream {
    pub(crate) server: SocketAddr,
    /// The address and port that the server sees.
    pub(crate) source: SocketAddr,
    pub(crate) sender: http1::SendRequest<Sending>,
    connection: http1::Connection<TokioIo<ServerIo>, Sending>,
    has_ended: bool,
    /// Bytes to the server and from it that are not counted yet.
    bytes: Rc<Cell<[u64; 2]>>,
    /// True if the server has got a byte of the present request.
    pub(crate) has_sent: bool,
    /// The session whose request it carries.
    session: Option<Rc<Session>>,
    reuse: Reuse,
    last_used: Instant,
}

impl Upstream {
    /// Connects to a server, and sends `header` first.
    pub(crate) async fn connect(server: SocketAddr, header: &[u8]) -> io::Result<Box<Self>> {
        let (io, source) = ServerIo::connect(server, header).await?;
        let (bytes, io) = (Rc::clone(&io.bytes), TokioIo::new(io));
        let mut builder = http1::Builder::new();
        builder
            .max_buf_size(BUFFER_MAX)
            .allow_spaces_after_header_name_in_responses(true);
        builder.allow_obsolete_multiline_headers_in_responses(true);
        let (sender, connection) = builder.handshake(io).await.map_err(io::Error::other)?;
        let (has_ended, has_sent, session, last_used) = (false, false, None, Instant::now());
        Ok(Box::new(Self {
            server,
            source,
            sender,
            connection,
            has_ended,
            bytes,
            has_sent,
            session,
            reuse: Reuse::AnyClient,
            last_used,
        }))
    }

    /// Must be called before each request.
    pub(crate) fn assign(&mut self, session: &Rc<Session>) {
        session.source.set(Some(self.source));
        (self.session, self.has_sent) = (Some(Rc::clone(session)), false);
    }

    /// Limits the requests that it may carry, for the rest of its life.
    pub(crate) fn restrict(&mut self, reuse: Reuse) {
        self.reuse = self.reuse.max(reuse);
    }

    /// Moves bytes in both directions, as far as that is possible now.
    pub(crate) fn drive(&mut self, context: &mut Context<'_>) {
        // The answer or its body reports an error.
        self.has_ended =
            self.has_ended || self.connection.poll_without_shutdown(context).is_ready();
        let bytes = self.bytes.take();
        self.has_sent |= bytes[0] > 0;
        if let Some(session) = self.session.as_ref().filter(|_| bytes != [0; 2]) {
            session.with_lease(|lease| lease.count_bytes(bytes));
        }
    }

    pub(crate) const fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Returns true if it can take a request. An end that the server has sent meanwhile is found now.
    fn is_ready(&mut self) -> bool {
        self.drive(&mut Context::from_waker(Waker::noop()));
        !self.has_ended && self.sender.is_ready()
    }

    /// Keeps the connection for another request, after its answer has ended.
    pub(crate) fn release(mut self: Box<Self>) {
        let Some(session) = self
            .session
            .take()
            .filter(|session| !session.is_uploading.get())
        else {
            return;
        };
        self.last_used = Instant::now();
        match self.reuse {
            Reuse::AnyClient if !self.has_ended => session.worker.upstreams.put(self),
            Reuse::SameClient if !self.has_ended => session.own_upstreams.put(self),
            _ => self.close(),
        }
    }

    /// Closes it between two requests.
    fn close(self: Box<Self>) {
        self.connection.into_parts().io.inner().prepare_close();
    }

    /// Returns true if the server has sent a frame SETTINGS or GOAWAY in place of an answer.
    pub(crate) fn has_spoken_http2(self: Box<Self>) -> bool {
        let unread = self.connection.into_parts().read_buf;
        matches!(unread[..], [0, _, _, 4 | 7, 0, 0, 0, 0, 0, ..])
    }

    /// Returns the socket after an upgrade, and the bytes that have followed the answer.
    pub(crate) fn into_socket(self: Box<Self>) -> io::Result<(OwnedFd, Vec<u8>)> {
        let parts = self.connection.into_parts();
        Ok((
            parts.io.into_inner().stream.into_std()?.into(),
            parts.read_buf.into(),
        ))
    }
}

/// Idle connections, by their server. The one that was used last comes last.
#[derive(Default)]
#[expect(
    clippy::vec_box,
    reason = "a connection is large, and moves twice for each request"
)]
pub(crate) struct Upstreams(RefCell<HashMap<SocketAddr, Vec<Box<Upstream>>>>);

impl Upstreams {
    fn put(&self, upstream: Box<Upstream>) {
        self.0
            .borrow_mut()
            .entry(upstream.server)
            .or_default()
            .push(upstream);
    }

    pub(crate) fn take(&self, server: SocketAddr, kind: Kind) -> Option<Box<Upstream>> {
        let mut all = self.0.borrow_mut();
        let idle = all.get_mut(&server)?;
        while let Some(mut upstream) = idle.pop() {
            if kind == Kind::Write && upstream.last_used.elapsed() > WRITE_REUSE {
                // The new connection takes its place, so that rare writes do not collect connections.
                upstream.close();
                return None;
            }
            if upstream.is_ready() {
                return Some(upstream);
            }
            upstream.close();
        }
        None
    }

    /// Closes the connections that were idle for too long. Returns true if there are others.
    pub(crate) fn sweep(&self) -> bool {
        let mut all = self.0.borrow_mut();
        all.retain(|_, idle| {
            let expired = idle.extract_if(.., |it| {
                it.last_used.elapsed() > IDLE_TIME || !it.is_ready()
            });
            expired.for_each(Upstream::close);
            !idle.is_empty()
        });
        !all.is_empty()
    }

    pub(crate) fn close_all(&self) {
        self.0
            .take()
            .into_values()
            .flatten()
            .for_each(Upstream::close);
    }
}

/// The socket of a server.
pub(crate) struct ServerIo {
    stream: TcpStream,
    server: SocketAddr,
    bytes: Rc<Cell<[u64; 2]>>,
    /// A server can answer early, and close its socket in the middle of an upload. So this error is only
    /// reported after all that it has sent.
    write_error: Option<io::Error>,
}

impl ServerIo {
    /// Connects, and sends `header` first. Also returns the address and port that the server sees.
    pub(crate) async fn connect(
        server: SocketAddr,
        header: &[u8],
    ) -> io::Result<(Self, SocketAddr)> {
        let mut stream = TcpStream::connect(server).await?;
        reset_on_close(&stream, true);
        let source = stream.local_addr()?;
        // If nothing listens on a port of this host, the kernel can select it as the source port.
        if source == server {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        stream.set_nodelay(true)?;
        sockopt::set_tcp_keepidle(&stream, KEEPALIVE_TIME)?;
        sockopt::set_socket_keepalive(&stream, true)?;
        stream.write_all(header).await?;
        let io = Self {
            stream,
            server,
            bytes: Rc::default(),
            write_error: None,
        };
        Ok((io, source))
    }

    /// Lets the connection end with a FIN, unless the source ports would become scarce.
    fn prepare_close(&self) {
        if source_ports::admit_fin(self.server) {
            reset_on_close(&self.stream, false);
        }
    }

    fn count(&self, direction: usize, length: usize) {
        let mut bytes = self.bytes.get();
        bytes[direction] += length as u64;
        self.bytes.set(bytes);
    }
}

impl AsyncRead for ServerIo {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        let length = buffer.filled().len() - before;
        self.count(1, length);
        Poll::Ready(
            self.write_error
                .take_if(|_| length == 0)
                .map_or(Ok(()), Err),
        )
    }
}

impl AsyncWrite for ServerIo {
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
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.write_error.is_none() {
            match ready!(crate::client_io::poll_send(&self.stream, context, slices)) {
                Ok(length) => {
                    self.count(0, length);
                    return Poll::Ready(Ok(length));
                }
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
        self.prepare_close();
        Poll::Ready(Ok(()))
    }
}
