//! Tests of health checks against servers on the loopback interface that misbehave in many ways.

mod agents_and_watches;
mod answers;
mod binary;
mod connection_handling;
mod content;
mod databases;
mod grpc;
mod kept_connections;
mod many_servers;
mod messages;
mod questions;
mod secrets;
mod send_proxy;
mod systems;
mod timing;
mod tls;
mod tokens;

use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lb_config::{CheckKind, Config, Pool, RoleCheck, Server, StatusRange};
use lb_engine::{CheckInterval, CheckReport, Event, Outcome, Role, RoleReport};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use super::check::{Check, CheckSettings};
use super::connect::SourcePorts;
use super::peer::{Peer, PoolCredentials};
use super::{Probes, in_check_order};

/// Long enough for a TLS handshake on a busy machine. Only checks without an answer take that long.
const TIMEOUT: Duration = Duration::from_secs(1);

fn pool(address: SocketAddr, kind: CheckKind, role: Option<RoleCheck>) -> Pool {
    Pool {
        name: "kv".into(),
        check: lb_config::Check {
            interval: TIMEOUT,
            fast_interval: Duration::from_millis(50),
            timeout: TIMEOUT,
            ..lb_config::Check::with_defaults(kind)
        },
        role,
        identity: None,
        slow_start: None,
        send_proxy: None,
        dns_interval: Pool::DNS_INTERVAL,
        dns_answers: lb_config::DnsAnswers::Auto,
        sessions: None,
        discover: None,
        kubernetes: None,
        servers: vec![Server::new("n1".into(), address, None, None)],
        advice: Default::default(),
        host_servers: Vec::new(),
    }
}

/// Returns a configuration whose pool `kv` has the settings for the sample cluster.
fn sample_config() -> Config {
    let text = r#"
        pool.kv = { system = "raft-node", server = ["10.0.0.11"] }
        service.write = { listen = "10.0.0.100:8080", pool = "kv", route = "leader" }
    "#;
    Config::parse(text).unwrap()
}

fn ports() -> SourcePorts {
    SourcePorts::outside(&(1024..=32_767))
}

/// Returns the peer for the check port of the pool's only server.
fn peer(pool: &Pool) -> Peer {
    PoolCredentials::new(pool).to_server(pool, &pool.servers[0], ports())
}

async fn check(pool: &Pool) -> CheckReport {
    check_at(pool, peer(pool)).await
}

async fn check_at(pool: &Pool, peer: Peer) -> CheckReport {
    let settings = Arc::new(CheckSettings::new(pool).with_any_timer_delay());
    Check::new(&pool.servers[0], peer, &settings).run().await
}

async fn check_tcp(address: SocketAddr) -> CheckReport {
    check(&pool(address, CheckKind::CONNECT, None)).await
}

async fn check_path(address: SocketAddr) -> CheckReport {
    check(&pool(
        address,
        CheckKind::http_get(Some("/health".into())),
        None,
    ))
    .await
}

fn roles() -> RoleCheck {
    RoleCheck::from_paths("/primary", "/replica?lag=10")
}

async fn check_role(address: SocketAddr) -> CheckReport {
    check(&pool(address, CheckKind::http_get(None), Some(roles()))).await
}

/// Starts a server that handles each connection with `session`, in a separate task.
async fn serve<F, S>(session: F) -> SocketAddr
where
    F: Fn(TcpStream) -> S + Send + 'static,
    S: Future<Output = ()> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            tokio::spawn(session(stream));
        }
    });
    address
}

/// Reads one request and returns its first line, or `None` at the end of the connection.
async fn request(stream: &mut TcpStream) -> Option<String> {
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") {
        let byte = stream.read_u8().await.ok()?;
        request.push(byte);
    }
    let text = String::from_utf8(request).unwrap();
    text.lines().next().map(str::to_owned)
}

/// Starts a server that sends these bytes after the first request of each connection.
async fn server_with_answer(answer: impl Into<Vec<u8>>, after_answer: AfterAnswer) -> SocketAddr {
    let answer = answer.into();
    serve(move |mut stream| {
        let answer = answer.clone();
        async move {
            request(&mut stream).await;
            // The client may have closed the connection.
            let _ = stream.write_all(&answer).await;
            if let AfterAnswer::Hang = after_answer {
                std::future::pending::<()>().await;
            }
        }
    })
    .await
}

#[derive(Clone, Copy)]
enum AfterAnswer {
    Close,
    Hang,
}

/// Start of the request, status, headers and body.
type Page = (&'static str, &'static str, &'static str, &'static str);

/// Starts a correct HTTP server with these pages. All other paths return 404.
async fn pages(pages: &'static [Page], after_answer: AfterAnswer) -> SocketAddr {
    serve(move |mut stream| async move {
        while let Some(request) = request(&mut stream).await {
            let page = pages.iter().find(|(start, ..)| request.starts_with(start));
            let (_, status, headers, body) = page.unwrap_or(&("", "404 Not Found", "", ""));
            let length = body.len();
            let answer =
                format!("HTTP/1.1 {status}\r\n{headers}Content-Length: {length}\r\n\r\n{body}");
            stream.write_all(answer.as_bytes()).await.unwrap();
            if let AfterAnswer::Close = after_answer {
                return;
            }
        }
    })
    .await
}

/// Returns an address that refuses connections.
async fn closed_port() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    listener.local_addr().unwrap()
}

/// Starts a server that accepts connections and never answers, like a stopped process.
async fn hanging_server() -> (SocketAddr, TcpListener) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    (listener.local_addr().unwrap(), listener)
}

#[track_caller]
fn assert_is(report: &CheckReport, outcome: Outcome, code: &str, detail: &str) {
    assert_eq!(
        (report.outcome, report.outcome.code().word()),
        (outcome, code),
        "{report:?}"
    );
    assert!(report.detail.contains(detail), "{report:?}");
}
