//! Sends and receives the messages of a database protocol, with a limit for the size of answers.

use std::{fmt, io};

use bytes::BytesMut;
use futures_util::FutureExt as _;
use lb_config::Protocol;
use lb_engine::Outcome;
use rustix::net::sockopt::set_socket_linger;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::credentials::explain_tls_error;
use crate::probe::check::CheckResult;
use crate::probe::stream::Stream;

/// Maximum size of one message, and by default of the answer to one request, in bytes.
pub const ANSWER_MAX: usize = 64 * 1024;

/// Why there is no message.
#[derive(Debug)]
pub enum WireError {
    /// The connection has ended.
    Closed(io::Error),
    /// The answer is longer than [`ANSWER_MAX`].
    TooLong,
    /// The answer violates the protocol.
    Invalid,
}

impl WireError {
    /// Returns the result of the check.
    pub fn explain(self, protocol: Protocol) -> CheckResult {
        match self {
            Self::Closed(error) => match explain_tls_error(&error) {
                Some(why) => (Outcome::TlsFailed, why),
                None => (
                    Outcome::Closed,
                    "the server closed the connection".to_owned(),
                ),
            },
            Self::TooLong => (
                Outcome::InvalidAnswer,
                format!("the answer has more than {ANSWER_MAX} bytes; select less in `query`"),
            ),
            Self::Invalid => (
                Outcome::InvalidAnswer,
                format!(
                    "the answer is not in the {protocol} protocol; check the port and the system"
                ),
            ),
        }
    }
}

/// A connection with the bytes that were received, but not parsed yet.
pub struct Wire<S = Stream> {
    stream: S,
    buffer: BytesMut,
    /// Number of bytes since the last request.
    received: usize,
    /// Maximum of `received`.
    pub answer_max: usize,
}

impl<S> fmt::Debug for Wire<S> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Wire").finish_non_exhaustive()
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Wire<S> {
    /// Wraps a connection.
    pub fn new(stream: S) -> Self {
        Self {
            stream,
            buffer: BytesMut::new(),
            received: 0,
            answer_max: ANSWER_MAX,
        }
    }

    /// Returns the connection, to continue with TLS. Bytes that came before the TLS handshake must
    /// not count as protected, so there must be none.
    pub fn into_stream(self) -> Result<S, WireError> {
        match self.buffer.is_empty() {
            true => Ok(self.stream),
            false => Err(WireError::Invalid),
        }
    }

    /// Sends a request. Errors are ignored: a server that closes the connection may have sent the
    /// reason, and the next read returns it.
    pub async fn send(&mut self, request: &[u8]) {
        self.received = 0;
        let _ = self.stream.write_all(request).await;
        let _ = self.stream.flush().await;
    }

    /// Reads until `parse` has taken a message from the start of the buffer.
    pub async fn receive<T>(
        &mut self,
        mut parse: impl FnMut(&mut BytesMut) -> Result<Option<T>, WireError>,
    ) -> Result<T, WireError> {
        loop {
            if let Some(message) = parse(&mut self.buffer)? {
                return Ok(message);
            }
            if self.received > self.answer_max {
                return Err(WireError::TooLong);
            }
            self.buffer.reserve(4096);
            match self.stream.read_buf(&mut self.buffer).await {
                Ok(0) => return Err(WireError::Closed(io::ErrorKind::UnexpectedEof.into())),
                Ok(length) => self.received += length,
                Err(error) => return Err(WireError::Closed(error)),
            }
        }
    }
}

impl Wire {
    /// Sends the last message if that needs no waiting, and lets the connection end with a FIN.
    pub fn send_last(&mut self, message: &[u8]) {
        let _ = set_socket_linger(self.stream.tcp(), None);
        let goodbye = async {
            self.stream.write_all(message).await?;
            self.stream.shutdown().await
        };
        let _ = tokio::task::unconstrained(goodbye).now_or_never();
    }
}
