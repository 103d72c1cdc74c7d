//! Client for the agent's admin API.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper::http::request::Builder;
use hyper::{Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use lb_engine::balancer::StateFile;
use lb_host::process::open_files;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::run_dir;

/// How much longer than the agent's own timeout the client waits, so that the agent's error message
/// can still arrive.
const EXTRA_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum size of a response. Enough for a million connections with long names.
const BODY_MAX: usize = 256 << 20;

/// The reason why a request to the agent failed.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// No agent listens on the socket.
    #[error("no agent answers on {}: {}", socket.display(), explain_connect_error(socket, cause))]
    Unreachable {
        /// The socket.
        socket: PathBuf,
        /// The error of the operating system. The message explains it.
        cause: io::Error,
    },
    /// The agent did not respond in time.
    #[error(
        "the agent on {} did not respond within {} s, and {}; `journalctl -u lb` shows its log, and {}",
        socket.display(), timeout.as_secs(), describe_clients(socket), describe_restart(socket)
    )]
    Timeout {
        /// The socket.
        socket: PathBuf,
        /// The timeout.
        timeout: Duration,
    },
    /// The agent has no file descriptor to accept the connection.
    #[error(
        "the agent cannot answer, because it has reached its limit of {limit} open files; raise it \
         (LimitNOFILE=), and run `systemctl restart lb`, which keeps open connections"
    )]
    OutOfFiles {
        /// The agent's limit on open files.
        limit: usize,
    },
    /// The connection was lost.
    #[error("the connection to the agent on {} was lost", socket.display())]
    Broken {
        /// The socket.
        socket: PathBuf,
        /// The cause.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The agent rejected the request.
    #[error("the agent refused: {reason}")]
    Refused {
        /// The reason from the agent.
        reason: String,
    },
    /// The agent could not answer.
    #[error("{reason}")]
    Failed {
        /// The reason from the agent.
        reason: String,
    },
    /// The agent found problems in the request.
    #[error("{problems}")]
    Invalid {
        /// The problems, one per line.
        problems: String,
    },
    /// The response does not have the expected format.
    #[error("the agent's response has an unknown format; use the same version of lb as the agent")]
    InvalidResponse(#[source] serde_json::Error),
}

/// Returns true if the last agent on `socket` had no kernel program.
fn is_proxy_only(socket: &Path) -> bool {
    socket.with_file_name(StateFile::ProxyOnly.name()).exists()
}

/// Returns what happens to the clients while the agent on `socket` is dead or hangs.
fn describe_clients(socket: &Path) -> &'static str {
    match is_proxy_only(socket) {
        true => "clients are not served",
        false => {
            "the kernel forwards connections with its last settings, also after a leader change, \
                  but writes only for 60 s; clients of the proxy are not served"
        }
    }
}

fn describe_restart(socket: &Path) -> &'static str {
    match is_proxy_only(socket) {
        true => "`systemctl restart lb` starts a new agent",
        false => "`systemctl restart lb` keeps open connections",
    }
}

fn explain_connect_error(socket: &Path, cause: &io::Error) -> String {
    let fix = "`systemctl status lb` shows why. If the agent has another socket, use --socket";
    if cause.kind() == io::ErrorKind::NotFound
        && socket.starts_with(run_dir::SYSTEM)
        && let Some(own) = run_dir::socket_of_sudo_user()
    {
        let own = own.display();
        return format!(
            "your agent has no privileges, and uses {own}; run this command without sudo"
        );
    }
    match cause.kind() {
        io::ErrorKind::NotFound => format!("it does not run; {fix}"),
        io::ErrorKind::ConnectionRefused if run_dir::is_private_socket(socket) => {
            format!(
                "it has died, and {}; start it again with `lb run`",
                describe_clients(socket)
            )
        }
        // The socket file exists, but no process listens. A regular stop would have removed the
        // socket and the eBPF programs, so the agent has died.
        io::ErrorKind::ConnectionRefused => {
            let (clients, restart) = (describe_clients(socket), describe_restart(socket));
            format!("it has died, and {clients}; `systemctl status lb` shows why, and {restart}")
        }
        io::ErrorKind::PermissionDenied => {
            "permission denied; run lb as root, or as a member of the socket's group".to_owned()
        }
        _ => format!("{cause}; {fix}"),
    }
}

/// Requests `path`, which must be valid in a URL, from the agent.
///
/// # Errors
/// No agent, no response in time, or a status other than 200.
pub(super) fn get(socket: &Path, path: &str) -> Result<Vec<u8>, RequestError> {
    send(socket, path, Request::get(path), Vec::new())
}

/// Requests `path` from the agent, and parses the response.
///
/// # Errors
/// As for [`get`], or the response does not have the expected format.
pub(super) fn fetch<T: DeserializeOwned>(socket: &Path, path: &str) -> Result<T, RequestError> {
    parse(&get(socket, path)?)
}

/// Parses the JSON of a response.
///
/// # Errors
/// The response does not have the expected format.
pub(super) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, RequestError> {
    serde_json::from_slice(body).map_err(RequestError::InvalidResponse)
}

/// Sends `body` as JSON to `path`, to change something.
///
/// # Errors
/// Same as for [`get`].
pub(super) fn post(
    socket: &Path,
    path: &str,
    body: &impl Serialize,
) -> Result<Vec<u8>, RequestError> {
    let body = serde_json::to_vec(body).map_err(RequestError::InvalidResponse)?;
    post_bytes(socket, path, body)
}

/// Like [`post`], for a body that is already encoded, or empty.
pub(super) fn post_bytes(
    socket: &Path,
    path: &str,
    body: Vec<u8>,
) -> Result<Vec<u8>, RequestError> {
    let json = Request::post(path).header(header::CONTENT_TYPE, "application/json");
    send(socket, path, json, body)
}

fn send(
    socket: &Path,
    path: &str,
    request: Builder,
    body: Vec<u8>,
) -> Result<Vec<u8>, RequestError> {
    let time_limit = lb_api::path::response_timeout(path) + EXTRA_TIMEOUT;
    let connection_error = |source| RequestError::Broken {
        socket: socket.to_owned(),
        source,
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| connection_error(error.into()))?;
    let (status, body) = runtime.block_on(send_request(socket, request, body, time_limit))?;
    if status == StatusCode::OK {
        return Ok(body);
    }
    let reason = match serde_json::from_slice(&body) {
        Ok(lb_api::ErrorResponse { error }) => error,
        Err(_) => format!("status {status}"),
    };
    if status == StatusCode::UNPROCESSABLE_ENTITY {
        return Err(RequestError::Invalid { problems: reason });
    }
    match status.is_server_error() {
        true => Err(RequestError::Failed { reason }),
        false => Err(RequestError::Refused { reason }),
    }
}

async fn send_request(
    socket: &Path,
    request: Builder,
    body: Vec<u8>,
    time_limit: Duration,
) -> Result<(StatusCode, Vec<u8>), RequestError> {
    // `connect` needs no timeout: on a Unix socket, it fails at once if the accept queue is full.
    let stream = UnixStream::connect(socket).await;
    let stream = stream.map_err(|cause| RequestError::Unreachable {
        socket: socket.to_owned(),
        cause,
    })?;
    let agent_pid = stream.peer_cred().ok().and_then(|agent| agent.pid());
    let timeout_error = |_| match agent_pid.and_then(open_files::reached_limit) {
        Some(limit) => RequestError::OutOfFiles { limit },
        None => RequestError::Timeout {
            socket: socket.to_owned(),
            timeout: time_limit,
        },
    };
    timeout(time_limit, exchange(stream, request, body))
        .await
        .map_err(timeout_error)?
        .map_err(|source| RequestError::Broken {
            socket: socket.to_owned(),
            source,
        })
}

/// Sends one request on `stream`, and returns the status and the body of the response.
pub(super) async fn exchange(
    stream: impl tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send + 'static,
    request: Builder,
    body: Vec<u8>,
) -> Result<(StatusCode, Vec<u8>), Box<dyn std::error::Error + Send + Sync>> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // If the connection fails, the request fails with the same error.
    let connection = tokio::spawn(connection);
    let request = request
        .header(header::HOST, "lb")
        .body(Full::new(Bytes::from(body)))?;
    let response = sender.send_request(request).await?;
    let status = response.status();
    let body = Limited::new(response.into_body(), BODY_MAX);
    let body = body.collect().await?.to_bytes().to_vec();
    connection.abort();
    Ok((status, body))
}
