//! A small HTTP/1.1 client for health checks, with limits for the size of answers.
//!
//! A check only sends one or two requests. For each connection, hyper needs a task, channels and
//! buffers, which would be most of the cost of a check. This client uses `httparse`, the parser of
//! hyper.

mod kept;
mod response;
mod token;

use std::fmt::Display;
use std::io::{self, Write as _};
use std::time::Duration;

use hyper::header::{
    ACCEPT, AUTHORIZATION, CONTENT_ENCODING, HOST, HeaderName, HeaderValue, USER_AGENT,
};
use hyper::{HeaderMap, Method, StatusCode};
pub use kept::{KeptConnection, Usage};
use lb_config::RoleRequest;
use lb_engine::Outcome;
use response::{HEADERS_MAX, ResponseReader};
use rustix::net::sockopt::set_tcp_user_timeout;
use thiserror::Error;
pub use token::Token;
use tokio::time::timeout;

use super::check::CheckResult;
use super::connect::{Purpose, explain_error, send_request, write_request};
use super::peer::Peer;
use super::stream::Stream;
use super::{close, grpc};
use crate::credentials::explain_tls_error;

/// Maximum size of the response header in bytes.
const HEADER_MAX: usize = 16 * 1024;
/// Maximum size of the body in bytes. The rest is not read, and the status is still used.
/// Consul's answer grows with its services, by about a kilobyte for each.
pub const BODY_MAX: usize = 4 << 20;

/// How long a body may take that is only read to keep the connection. Some scripts never end theirs.
const SPARE_BODY_TIME: Duration = Duration::from_millis(100);

/// Reason why a request failed.
#[derive(Debug, Error)]
pub enum RequestError {
    /// The server closed the connection, and opening a new connection failed.
    #[error("cannot connect again: {0}")]
    Connect(#[source] io::Error),
    /// The connection ended before the server sent anything.
    #[error("the server closed the connection without an answer")]
    NoAnswer(#[source] io::Error),
    /// The connection failed during the answer.
    #[error("the connection failed: {0}")]
    Broken(#[from] io::Error),
    /// The server closed the connection before the answer was complete.
    #[error("the server closed the connection before the end of its answer")]
    Closed,
    /// The header has more than [`HEADER_MAX`] bytes or too many lines.
    #[error("the answer's header has more than {HEADER_MAX} bytes or {HEADERS_MAX} lines")]
    TooLong,
    /// The answer is not valid HTTP.
    #[error("the answer is not HTTP")]
    NotHttp,
    /// The answer is a frame of HTTP/2.
    #[error("the port only speaks HTTP/2, as gRPC does")]
    OnlyHttp2,
    /// The server does not accept the pool's `login`.
    #[error("login rejected ({0}); correct `login`, or the permissions of its user or token")]
    LoginRejected(String),
    /// The server has not rejected the login, but gives no token either.
    #[error("it takes no login now ({0})")]
    NoToken(String),
    /// etcd does not accept the client certificate for requests over HTTP.
    #[error(
        "login rejected: etcd needs a client certificate without a CN; create it with `openssl req -subj /O=lb`"
    )]
    CertificateHasName,
}

impl RequestError {
    /// Returns the explanation of a TLS error, if this is one. With TLS 1.3, the client only learns
    /// that the server has rejected its certificate when it reads the answer to the first request.
    pub fn tls_error(&self) -> Option<String> {
        match self {
            Self::Connect(error) | Self::NoAnswer(error) => explain_tls_error(error),
            _ => None,
        }
    }
}

/// Value of the header `User-Agent`.
pub const USER_AGENT_VALUE: &str = concat!("lb/", env!("CARGO_PKG_VERSION"));

/// A request.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    pub method: &'a Method,
    pub path: &'a str,
    /// JSON, or empty.
    pub body: &'a str,
    /// True for the last request. The server may then close the connection.
    pub is_last: bool,
    /// False if the status is enough.
    pub needs_body: bool,
}

impl<'a> Request<'a> {
    /// Returns a GET request that is the last one.
    pub fn get(path: &'a str) -> Self {
        let method = &Method::GET;
        Self {
            method,
            path,
            body: "",
            is_last: true,
            needs_body: true,
        }
    }

    /// Returns a configured GET or POST request that is the last one.
    pub fn configured(page: &'a RoleRequest) -> Self {
        let mut request = Self::get(&page.path);
        if let Some(body) = &page.post {
            (request.method, request.body) = (&Method::POST, body);
        }
        request
    }
}

/// A response.
pub struct Response {
    pub status: StatusCode,
    /// Only the fields that [`is_needed`] selects.
    pub headers: HeaderMap,
    /// The first [`BODY_MAX`] bytes.
    pub body: Vec<u8>,
    /// True if the body was longer.
    pub truncated: bool,
}

impl Response {
    /// Returns why the body cannot be read, if the server has compressed it.
    pub fn encoding_problem(&self, peer: &Peer) -> Option<String> {
        let encoding = self.headers.get(CONTENT_ENCODING)?.to_str().ok()?;
        (!encoding.eq_ignore_ascii_case("identity")).then(|| {
            let encoding = peer.excerpt(encoding);
            format!("its body is compressed with {encoding}, which lb does not read: switch that off for this page")
        })
    }
}

/// Sends one request on a new connection.
///
/// # Errors
/// The reason why there is no response. The caller has to set a timeout.
pub async fn send_single(peer: &Peer, request: Request<'_>) -> Result<Response, String> {
    try_single(peer, request).await.map_err(|(_, why)| why)
}

/// Like [`send_single`], but an error also has an outcome.
///
/// # Errors
/// The result that a check would have.
pub async fn try_single(peer: &Peer, request: Request<'_>) -> Result<Response, CheckResult> {
    let stream = peer.connect(Purpose::Request).await;
    let stream = stream.map_err(|error| explain_error(&error))?;
    let mut answer_start = Vec::new();
    let mut session = Session::new(peer, stream, &mut answer_start);
    let answer = session.send(request).await;
    answer.map_err(|error| match (error.tls_error(), error) {
        (Some(why), _) => (Outcome::TlsFailed, why),
        (None, error @ RequestError::OnlyHttp2) => (Outcome::OnlyHttp2, error.to_string()),
        (None, error) => (Outcome::InvalidAnswer, error.to_string()),
    })
}

/// Several requests to one server.
pub struct Session<'a> {
    peer: &'a Peer,
    connection: Option<Connection>,
    /// Start of the last answer, even if it is incomplete.
    answer_start: &'a mut Vec<u8>,
    /// True if the connection stays open after the last request.
    keeps_connection: bool,
    /// True while the connection is that of an earlier check.
    is_kept: bool,
}

/// An open connection without a running request.
struct Connection {
    stream: Stream,
    /// True if the connection was already used for a request.
    is_reused: bool,
}

impl<'a> Session<'a> {
    /// Creates a session with a new connection.
    pub fn new(peer: &'a Peer, stream: Stream, answer_start: &'a mut Vec<u8>) -> Self {
        let is_reused = false;
        Self {
            peer,
            connection: Some(Connection { stream, is_reused }),
            answer_start,
            keeps_connection: false,

            is_kept: false,
        }
    }

    /// Notes that an earlier check has used the connection, so the server may be closing it.
    pub fn mark_as_reused(&mut self) {
        if let Some(connection) = &mut self.connection {
            (connection.is_reused, self.is_kept) = (true, true);
        }
    }

    /// Asks the server to keep the connection after the last request.
    pub fn keep_connection(&mut self) {
        self.keeps_connection = true;
    }

    /// Closes the connection if the server keeps it open.
    pub fn end(self) {
        if let Some(connection) = self.connection {
            close::close(connection.stream);
        }
    }

    /// Same as [`Self::end`], but leaves the connection to `kept` if the server allows that.
    ///
    /// A firewall may forget that connection. So a request that is not acknowledged within half of the
    /// check's timeout is repeated on a new one. The kernel of a slow server acknowledges it.
    pub fn end_or_keep(mut self, kept: &KeptConnection, usage: Usage, check_timeout: Duration) {
        if let Some(Connection { stream, .. }) = self.connection.take_if(|_| self.keeps_connection)
        {
            if !self.is_kept {
                let milliseconds = u32::try_from(check_timeout.as_millis() / 2).unwrap_or_default();
                let _ = set_tcp_user_timeout(stream.tcp(), milliseconds);
            }
            kept.keep(stream, usage);
        }
        self.end();
    }

    /// Sends a request, on the previous connection if the server has kept it open.
    ///
    /// # Errors
    /// See [`RequestError`]. The caller has to set a timeout.
    pub async fn send(&mut self, check_request: Request<'_>) -> Result<Response, RequestError> {
        let result = self.send_once(check_request).await;
        match (&result, self.peer.token()) {
            (Err(RequestError::LoginRejected(_)), Some(token)) => {
                // Boxed, because this future is large and rarely needed.
                Box::pin(token.renew(self.peer)).await?;
                Box::pin(self.send_once(check_request)).await
            }
            _ => result,
        }
    }

    async fn send_once(
        &mut self,
        mut check_request: Request<'_>,
    ) -> Result<Response, RequestError> {
        check_request.is_last &= !self.keeps_connection;
        let connection = self.connection.take();
        if let Some(mut connection) = connection
            && (!connection.is_reused || connection.stream.is_idle())
        {
            // RFC 9112, section 9.3.1: a server may close a connection at any time, and the client
            // may repeat a request that changes nothing. The POST of a check only asks for a status.
            let can_retry = connection.is_reused;
            match self.send_on(connection.stream, check_request).await {
                Err(RequestError::NoAnswer(_)) if can_retry => {}
                answer => return answer,
            }
        }
        self.is_kept = false;
        // Boxed, because this future is large and most requests do not need it.
        let stream = Box::pin(self.peer.connect(Purpose::Request)).await;
        self.send_on(stream.map_err(RequestError::Connect)?, check_request)
            .await
    }

    async fn send_on(
        &mut self,
        mut stream: Stream,
        check_request: Request<'_>,
    ) -> Result<Response, RequestError> {
        self.answer_start.clear();
        let request = self
            .build_request(check_request)
            .await
            .map_err(RequestError::Connect)?;
        match self.is_kept {
            // Its server is no script, so the ACK of the answer can wait.
            true => write_request(&mut stream, &request).await,
            false => send_request(&mut stream, &request).await,
        }
        let mut reader = ResponseReader::start(&mut stream, self.answer_start).await?;
        let (mut head, framing) = match reader.read_head(check_request.method).await {
            Ok(head) => head,
            Err(_) if grpc::starts_with_frame(self.answer_start) => {
                return Err(RequestError::OnlyHttp2);
            }
            Err(error) => return Err(error),
        };
        let body = match check_request.needs_body {
            true => Some(reader.read_body(framing).await?),
            false => timeout(SPARE_BODY_TIME, reader.read_body(framing))
                .await
                .ok()
                .and_then(Result::ok),
        };
        let is_read = body.is_some();
        let (body, truncated) = body.unwrap_or_default();
        match is_read && !truncated && reader.is_buffer_empty() {
            true if reader.has_ended() => drop(stream),
            true if head.keep_alive && !check_request.is_last => {
                let is_reused = true;
                self.connection = Some(Connection { stream, is_reused });
            }
            true => close::close_after_server(stream),
            // The rest of the body may be long. Reset the connection.
            false => drop(stream),
        }
        // With authentication, etcd's gateway rejects such a certificate, but serves its clients.
        if head.status == StatusCode::BAD_REQUEST && body.starts_with(b"CommonName of client") {
            return Err(RequestError::CertificateHasName);
        }
        // This is how etcd asks for a login.
        if head.status == StatusCode::BAD_REQUEST && token::asks_for_login(&body) {
            head.status = StatusCode::UNAUTHORIZED;
        }
        let is_denied = matches!(
            head.status,
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN
        );
        if is_denied && self.peer.has_login() {
            // The body tells a wrong token from a missing permission.
            let path = self.peer.excerpt(check_request.path);
            let mut answer = format!("{} at {path}", head.status);
            if !body.trim_ascii().is_empty() {
                answer = format!("{answer}: {}", self.peer.quote_line(&body));
            }
            return Err(RequestError::LoginRejected(answer));
        }
        Ok(Response {
            status: head.status,
            headers: head.headers,
            body,
            truncated,
        })
    }

    /// Formats the request. The configuration rejects paths with line breaks.
    async fn build_request(&self, check_request: Request<'_>) -> io::Result<Vec<u8>> {
        let Request {
            method,
            path,
            body,
            is_last,
            ..
        } = check_request;
        let credentials = self.peer.credentials().await?;
        let configured_headers = credentials
            .as_ref()
            .map_or(&[][..], |configured| &configured.headers);
        let default_headers: [(_, _, &dyn Display); 3] = [
            (HOST, "Host", &self.peer.authority()),
            (USER_AGENT, "User-Agent", &USER_AGENT_VALUE),
            (ACCEPT, "Accept", &"application/json, */*;q=0.5"),
        ];
        let mut request = Vec::with_capacity(256);
        write!(request, "{method} {path} HTTP/1.1\r\n")?;
        for (name, spelling, value) in default_headers {
            if !configured_headers
                .iter()
                .any(|(configured, _)| *configured == name)
            {
                write!(request, "{spelling}: {value}\r\n")?;
            }
        }
        for (name, value) in configured_headers {
            let value = match self.peer.token().filter(|_| name == AUTHORIZATION) {
                // etcd would log a Basic header, with the password, as an invalid token.
                Some(token) => token.value().filter(|_| token.path != path),
                None => Some(value.clone()),
            };
            let Some(value) = value else { continue };
            let line = [name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"];
            request.extend(line.concat());
        }
        if is_last {
            request.extend(b"Connection: close\r\n");
        }
        if !body.is_empty() {
            request.extend(b"Content-Type: application/json\r\n");
            write!(request, "Content-Length: {}\r\n", body.len())?;
        }
        write!(request, "\r\n{body}")?;
        Ok(request)
    }
}

/// Status and headers of a response.
struct Head {
    status: StatusCode,
    headers: HeaderMap,
    /// True if the connection can be used again.
    keep_alive: bool,
    is_http_1_1: bool,
}

/// Returns true for the header fields about the connection, the body's form and the role.
fn is_needed(name: &str) -> bool {
    let prefixes = [
        "connection",
        "content-encoding",
        "content-length",
        "transfer-encoding",
        "x-raft-",
    ];
    prefixes.into_iter().any(|prefix| {
        let start = name.get(..prefix.len());
        start.is_some_and(|start| start.eq_ignore_ascii_case(prefix))
    })
}

/// Converts the header fields that are needed. Returns `None` if one of them is invalid.
fn header_map(headers: &[httparse::Header<'_>]) -> Option<HeaderMap> {
    let mut map = HeaderMap::new();
    for header in headers.iter().filter(|header| is_needed(header.name)) {
        let name = HeaderName::from_bytes(header.name.as_bytes()).ok()?;
        map.append(name, HeaderValue::from_bytes(header.value).ok()?);
    }
    Some(map)
}
