//! Test servers: an echo server, and a fake Raft node that reports the role that the test sets.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use rustix::net::{self, AddressFamily, Shutdown, SocketFlags, SocketType};
use serde_json::json;

use crate::cluster::{API_PORT, HEALTH_PORT};
use crate::lab::Namespace;

/// Connections are closed after this time without data. In an emulator, a connection can rest for
/// minutes while an agent starts.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// A TCP server in a namespace, with a thread for each connection. Dropping it closes the listener.
/// Open connections continue until the client closes them.
#[derive(Debug)]
pub struct Server {
    listener: TcpListener,
    acceptor: Option<JoinHandle<()>>,
}

impl Server {
    /// Listens on `address` in `namespace` and calls `serve` for each connection.
    pub fn start(
        namespace: &Namespace,
        address: impl Into<SocketAddr>,
        serve: impl Fn(TcpStream) -> io::Result<()> + Send + Sync + 'static,
    ) -> Result<Self> {
        let address = address.into();
        let listener = namespace
            .enter(|| TcpListener::bind(address))
            .with_context(|| format!("cannot listen on {address} in {}", namespace.name()))?;
        Self::serve(listener, serve)
    }

    /// Starts an echo server that also supports Multipath TCP, as servers in Go do by default.
    pub fn echo_with_multipath(
        namespace: &Namespace,
        address: impl Into<SocketAddr>,
    ) -> Result<Self> {
        let address = address.into();
        let listener = namespace.enter(|| -> io::Result<TcpListener> {
            let socket = multipath_socket()?;
            net::bind(&socket, &address)?;
            net::listen(&socket, 64)?;
            Ok(socket.into())
        });
        Self::serve(listener?, echo)
    }

    fn serve(
        listener: TcpListener,
        serve: impl Fn(TcpStream) -> io::Result<()> + Send + Sync + 'static,
    ) -> Result<Self> {
        let accept_listener = listener.try_clone()?;
        let serve = Arc::new(serve);
        let accept_thread = thread::spawn(move || {
            // `accept` fails when the listener is shut down.
            while let Ok((stream, _)) = accept_listener.accept() {
                let serve = Arc::clone(&serve);
                thread::spawn(move || {
                    let _ = stream.set_read_timeout(Some(IDLE_TIMEOUT));
                    let _ = stream.set_nodelay(true);
                    // Ignore errors: the client sees and reports them, too.
                    let _ = serve(stream);
                });
            }
        });
        Ok(Self {
            listener,
            acceptor: Some(accept_thread),
        })
    }

    /// Starts an echo server.
    pub fn echo(namespace: &Namespace, address: impl Into<SocketAddr>) -> Result<Self> {
        Self::start(namespace, address, echo)
    }
}

/// Returns an IPv4 socket for Multipath TCP.
pub fn multipath_socket() -> io::Result<OwnedFd> {
    let protocol = Some(net::ipproto::MPTCP);
    let flags = SocketFlags::CLOEXEC;
    Ok(net::socket_with(
        AddressFamily::INET,
        SocketType::STREAM,
        flags,
        protocol,
    )?)
}

impl Drop for Server {
    fn drop(&mut self) {
        // This makes `accept` return an error.
        let _ = net::shutdown(&self.listener, Shutdown::Both);
        if let Some(acceptor) = self.acceptor.take() {
            let _ = acceptor.join();
        }
    }
}

/// Sends all received data back to the client, then closes the connection.
pub fn echo(mut stream: TcpStream) -> io::Result<()> {
    let mut writer = stream.try_clone()?;
    io::copy(&mut stream, &mut writer)?;
    writer.shutdown(std::net::Shutdown::Write)
}

/// The role that a [`FakeNode`] reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReportedRole {
    /// `/primary` returns 200.
    pub leader: bool,
    /// `/replica` returns 200.
    pub replica: bool,
    /// The reported term, if any.
    pub term: Option<u64>,
}

impl ReportedRole {
    /// A leader in `term`.
    pub fn leader(term: u64) -> Self {
        Self {
            leader: true,
            replica: false,
            term: Some(term),
        }
    }

    /// A replica in `term`.
    pub fn replica(term: u64) -> Self {
        Self {
            leader: false,
            replica: true,
            term: Some(term),
        }
    }

    /// A leader that reports no term.
    pub fn leader_without_term() -> Self {
        Self {
            term: None,
            ..Self::leader(0)
        }
    }

    /// Neither leader nor replica.
    pub fn none() -> Self {
        Self {
            leader: false,
            replica: false,
            term: None,
        }
    }
}

impl ReportedRole {
    fn role_name(&self) -> &'static str {
        match (self.leader, self.replica) {
            (true, _) => "leader",
            (false, true) => "replica",
            (false, false) => "unknown",
        }
    }

    /// Returns the headers that `raft-node` adds to its responses.
    fn headers(&self, id: u64) -> String {
        let term = self.term.map(|term| format!("x-raft-term: {term}\r\n"));
        format!(
            "x-raft-node: {id}\r\nx-raft-role: {}\r\n{}",
            self.role_name(),
            term.unwrap_or_default()
        )
    }
}

/// A server that imitates `raft-node`. It answers the checks and `/watch` on the health port, and
/// `GET /whoami` on the API port. If a client of the API port does not speak HTTP, it echoes.
#[derive(Debug)]
pub struct FakeNode {
    role: Arc<Mutex<ReportedRole>>,
    _health: Server,
    _api: Server,
}

impl FakeNode {
    /// Starts node `id` on `address`, with the ports of `raft-node`.
    pub fn start(
        namespace: &Namespace,
        id: u64,
        address: impl Into<IpAddr>,
        reported_role: ReportedRole,
    ) -> Result<Self> {
        let reported_role = Arc::new(Mutex::new(reported_role));
        let shared_role = Arc::clone(&reported_role);
        Self::with_api(namespace, id, address, reported_role, move |stream| {
            if !starts_with_request(&stream)? {
                return echo(stream);
            }
            serve_requests(stream, |path| {
                let reported_role = *shared_role.lock().unwrap_or_else(PoisonError::into_inner);
                match path {
                    "/whoami" => Response {
                        headers: reported_role.headers(id),
                        ..Response::ok(json!({ "node": id }).to_string())
                    },
                    _ => Response::status("404 Not Found"),
                }
            })
        })
    }

    /// Same as [`start`](Self::start), but `serve` handles connections to the API port.
    pub fn start_with_api(
        namespace: &Namespace,
        id: u64,
        address: impl Into<IpAddr>,
        reported_role: ReportedRole,
        serve: impl Fn(TcpStream) -> io::Result<()> + Send + Sync + 'static,
    ) -> Result<Self> {
        Self::with_api(
            namespace,
            id,
            address,
            Arc::new(Mutex::new(reported_role)),
            serve,
        )
    }

    fn with_api(
        namespace: &Namespace,
        id: u64,
        address: impl Into<IpAddr>,
        reported_role: Arc<Mutex<ReportedRole>>,
        serve: impl Fn(TcpStream) -> io::Result<()> + Send + Sync + 'static,
    ) -> Result<Self> {
        let address = address.into();
        let shared_role = Arc::clone(&reported_role);
        let health = SocketAddr::new(address, HEALTH_PORT);
        let health = Server::start(namespace, health, move |stream| {
            let reported_role = || *shared_role.lock().unwrap_or_else(PoisonError::into_inner);
            let watch = stream.try_clone()?;
            serve_requests(stream, |path| match path {
                // `stream_changes` only returns after the client has closed the connection, so no
                // client sees the 503.
                "/watch" => {
                    let _ = stream_changes(&watch, id, reported_role);
                    Response::status("503 Service Unavailable")
                }
                path => health_answer(id, reported_role(), path),
            })
        })?;
        let api = Server::start(namespace, SocketAddr::new(address, API_PORT), serve)?;
        Ok(Self {
            role: reported_role,
            _health: health,
            _api: api,
        })
    }

    /// Changes the reported role.
    pub fn set_role(&self, reported_role: ReportedRole) {
        *self.role.lock().unwrap_or_else(PoisonError::into_inner) = reported_role;
    }
}

struct Response {
    status: &'static str,
    headers: String,
    body: String,
}

impl Response {
    fn ok(body: String) -> Self {
        Self {
            body,
            ..Self::status("200 OK")
        }
    }

    fn status(status: &'static str) -> Self {
        Self {
            status,
            headers: String::new(),
            body: String::new(),
        }
    }
}

fn health_answer(id: u64, reported_role: ReportedRole, path: &str) -> Response {
    let ReportedRole {
        leader,
        replica,
        term,
    } = reported_role;
    let is_success = match path.split('?').next() {
        Some("/primary") => leader,
        Some("/replica") => replica,
        Some("/health" | "/ready" | "/live") => true,
        _ => return Response::status("404 Not Found"),
    };
    Response {
        status: if is_success {
            "200 OK"
        } else {
            "503 Service Unavailable"
        },
        headers: reported_role.headers(id),
        body: json!({ "id": id, "role": reported_role.role_name(), "term": term }).to_string(),
    }
}

/// Sends an endless response: one line for each change of the role, and at least one per second.
fn stream_changes(
    mut stream: &TcpStream,
    id: u64,
    reported_role: impl Fn() -> ReportedRole,
) -> io::Result<()> {
    const POLL_INTERVAL: Duration = Duration::from_millis(5);
    const HEARTBEAT: Duration = Duration::from_secs(1);
    stream.write_all(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n")?;
    loop {
        let sent_role = reported_role();
        let (role, term) = (sent_role.role_name(), sent_role.term);
        let line = format!("{}\n", json!({ "id": id, "role": role, "term": term }));
        stream.write_all(format!("{:x}\r\n{line}\r\n", line.len()).as_bytes())?;
        let started = Instant::now();
        while reported_role() == sent_role && started.elapsed() < HEARTBEAT {
            thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Waits for the first bytes. The lab's clients send a request in one piece.
fn starts_with_request(stream: &TcpStream) -> io::Result<bool> {
    let mut first = [0; 6];
    stream.peek(&mut first)?;
    let starts = ["GET /", "HEAD /", "POST /", "PUT /"];
    Ok(starts
        .iter()
        .any(|start| first.starts_with(start.as_bytes())))
}

/// Answers all requests on a connection until the client closes it.
fn serve_requests(stream: TcpStream, answer: impl Fn(&str) -> Response) -> io::Result<()> {
    let mut writer = stream.try_clone()?;
    let mut reader = BufReader::new(stream);
    loop {
        let mut request = String::new();
        if reader.read_line(&mut request)? == 0 {
            return Ok(());
        }
        let mut length = 0;
        loop {
            let mut line = String::new();
            reader.read_line(&mut line)?;
            let line = line.trim_end().to_ascii_lowercase();
            if line.is_empty() {
                break;
            }
            if let Some(value) = line.strip_prefix("content-length:") {
                length = value.trim().parse().unwrap_or(0);
            }
        }
        io::copy(&mut reader.by_ref().take(length), &mut io::sink())?;
        let mut words = request.split(' ');
        let (method, path) = (words.next(), words.next().unwrap_or_default());
        let Response {
            status,
            headers,
            body,
        } = answer(path);
        let head = format!(
            "HTTP/1.1 {status}\r\ncontent-type: application/json\r\n{headers}content-length: {}\r\n\r\n",
            body.len()
        );
        let sent_body = if method == Some("HEAD") { "" } else { &body };
        writer.write_all(format!("{head}{sent_body}").as_bytes())?;
    }
}
