//! The HTTP/2 connection of a gRPC check, with hyper's client.
//!
//! It sends no pings, because gRPC servers close a connection that has more than one in five minutes.

use std::error::Error;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper::rt::Executor;
use hyper::{HeaderMap, Request, StatusCode};
use hyper_util::rt::TokioIo;
use lb_engine::Outcome;
use parking_lot::Mutex;
use rustix::net::sockopt::set_tcp_user_timeout;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::credentials::explain_tls_error;
use crate::probe::check::CheckResult;
use crate::probe::close;
use crate::probe::peer::Peer;
use crate::probe::stream::Stream;

/// Maximum size of a body in bytes. That of the health service has 7.
const BODY_MAX: usize = 16 * 1024;
/// Number of bytes from the start of a connection that are kept for messages.
const START_MAX: usize = 128;
/// Time for hyper to send GOAWAY after the last check on a connection.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns true if `bytes` start as a server of HTTP/2 does: with a frame SETTINGS or GOAWAY.
pub fn starts_with_frame(bytes: &[u8]) -> bool {
    matches!(bytes, [0, _, _, 4 | 7, 0, 0, 0, 0, 0, ..])
}

/// A complete response.
pub struct Response {
    pub status: StatusCode,
    /// The headers and the trailers. A failed call may have its status in either.
    pub metadata: HeaderMap,
    pub body: Bytes,
}

/// A connection to a gRPC server. Dropping it closes the connection with GOAWAY.
pub struct Channel {
    /// `None` before the first request.
    sender: Option<SendRequest<Full<Bytes>>>,
    socket: Socket,
    /// The [`Tasks`] notice when this is dropped.
    owner: watch::Sender<()>,
}

impl Channel {
    /// Uses a new connection, on which nothing has been sent.
    pub fn new(stream: Stream) -> Self {
        let state = SocketState {
            stream: Some(stream),
            start: Vec::new(),
            tls_error: None,
        };
        Self {
            sender: None,
            socket: Socket(Arc::new(Mutex::new(state))),
            owner: watch::Sender::new(()),
        }
    }

    /// Sends a request. The caller has to set a timeout.
    ///
    /// # Errors
    /// The result of the check. It is [`Outcome::Closed`] if a new connection may help.
    pub async fn send(
        &mut self,
        peer: &Peer,
        request: Request<Full<Bytes>>,
    ) -> Result<Response, CheckResult> {
        let response = self.exchange(request).await;
        response.map_err(|error| self.explain(peer, &*error))
    }

    async fn exchange(
        &mut self,
        request: Request<Full<Bytes>>,
    ) -> Result<Response, Box<dyn Error + Send + Sync>> {
        let sender = match &mut self.sender {
            Some(sender) => sender,
            unset => {
                let tasks = Tasks(self.owner.subscribe());
                let socket = TokioIo::new(self.socket.clone());
                let (sender, connection) = handshake(tasks.clone(), socket).await?;
                tasks.execute(connection);
                unset.insert(sender)
            }
        };
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, BODY_MAX).collect().await?;
        let mut metadata = head.headers;
        metadata.extend(body.trailers().cloned().unwrap_or_default());
        Ok(Response {
            status: head.status,
            metadata,
            body: body.to_bytes(),
        })
    }

    fn explain(&self, peer: &Peer, error: &(dyn Error + 'static)) -> CheckResult {
        if let Some(why) = self.socket.0.lock().tls_error.clone() {
            return (Outcome::TlsFailed, why);
        }
        let invalid = |detail| (Outcome::InvalidAnswer, detail);
        match self.foreign_answer().as_deref() {
            Some([]) => {
                let detail = "the server closed the connection without an answer";
                (Outcome::Closed, detail.to_owned())
            }
            Some(start) if start.starts_with(b"HTTP/1.") => invalid(
                "the port speaks HTTP/1, and gRPC needs HTTP/2: check another port, or set `type = \
                 \"http\"`"
                    .to_owned(),
            ),
            Some(start) => invalid(format!(
                "the answer is not HTTP/2: {}",
                peer.quote_line(start)
            )),
            None if error.is::<LengthLimitError>() => {
                invalid(format!("the answer has more than {BODY_MAX} bytes"))
            }
            None => {
                // The cause can quote the server's GOAWAY.
                let cause = peer.excerpt(&error.source().unwrap_or(error).to_string());
                (Outcome::Closed, format!("the call has failed: {cause}"))
            }
        }
    }

    /// Returns the first bytes from the server, which may be none. Returns `None` if they are HTTP/2.
    pub fn foreign_answer(&self) -> Option<Vec<u8>> {
        let start = &self.socket.0.lock().start;
        (!starts_with_frame(start)).then(|| start.clone())
    }

    /// Lets the connection fail if a request is not acknowledged within `time`, because a firewall may
    /// forget a kept connection.
    pub fn limit_silence(&self, time: Duration) {
        let milliseconds = u32::try_from(time.as_millis()).unwrap_or_default();
        if let Some(stream) = &self.socket.0.lock().stream {
            let _ = set_tcp_user_timeout(stream.tcp(), milliseconds);
        }
    }
}

/// Runs the tasks of one connection, and ends them after their [`Channel`], whatever the server does.
#[derive(Clone)]
struct Tasks(watch::Receiver<()>);

impl<F: Future + Send + 'static> Executor<F> for Tasks {
    fn execute(&self, task: F) {
        let mut owner = self.0.clone();
        let abandoned = async move {
            let _ = owner.changed().await;
            sleep(GOAWAY_TIMEOUT).await;
        };
        tokio::spawn(async move {
            tokio::select! {
                _ = task => {}
                () = abandoned => {}
            }
        });
    }
}

/// The connection as hyper sees it. It records what hyper's errors leave out.
#[derive(Clone)]
struct Socket(Arc<Mutex<SocketState>>);

struct SocketState {
    /// Only `None` while it is dropped.
    stream: Option<Stream>,
    /// The first [`START_MAX`] bytes from the server.
    start: Vec<u8>,
    /// With TLS 1.3, a server rejects the client's certificate after the handshake.
    tls_error: Option<String>,
}

impl Drop for SocketState {
    fn drop(&mut self) {
        // Without a runtime, the agent is ending.
        if let Some(stream) = self.stream.take()
            && Handle::try_current().is_ok()
        {
            close::close(stream);
        }
    }
}

impl Socket {
    fn poll<T>(
        &self,
        operation: impl FnOnce(Pin<&mut Stream>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        match &mut self.0.lock().stream {
            Some(stream) => operation(Pin::new(stream)),
            None => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        }
    }

    /// Like [`Self::poll`], but returns `done` after an error. The server may have answered and closed
    /// the connection already, and hyper would not read that answer. Reading fails after it.
    fn poll_output<T>(
        &self,
        done: T,
        operation: impl FnOnce(Pin<&mut Stream>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        self.poll(operation).map(|result| result.or(Ok(done)))
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled = buffer.filled().len();
        let result = self.poll(|stream| stream.poll_read(context, buffer));
        let mut state = self.0.lock();
        let room = START_MAX - state.start.len();
        state
            .start
            .extend(buffer.filled()[filled..].iter().take(room));
        if let Poll::Ready(Err(error)) = &result
            && let Some(why) = explain_tls_error(error)
        {
            state.tls_error = Some(why);
        }
        result
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_output(bytes.len(), |stream| stream.poll_write(context, bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_output((), |stream| stream.poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_output((), |stream| stream.poll_shutdown(context))
    }
}
