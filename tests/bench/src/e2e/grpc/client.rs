//! The client of `e2e --grpc`. Unlike h2load, it can send for a few milliseconds, and keeps its
//! connections until its next turn.

use std::io;
use std::net::SocketAddrV4;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use h2::client::{Builder, SendRequest};
use http::{Request, Uri};
use tokio::net::TcpStream;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{CONTENT_TYPE, WINDOW, read_to_end, runtime};
use crate::e2e::client::{Counts, Source};

/// How long the calls may take after the end of a turn.
const TIMEOUT: Duration = Duration::from_secs(10);

/// What a client sends.
#[derive(Debug, Clone)]
pub struct Calls {
    pub connections: usize,
    /// Number of calls at a time on each connection.
    pub streams: usize,
    pub method: &'static str,
    /// The messages of each call.
    pub request: Bytes,
    /// The length of the messages of each answer.
    pub response_length: usize,
}

/// A client of one path.
#[derive(Debug)]
pub struct Client {
    server: SocketAddrV4,
    calls: Calls,
    connections: Vec<SendRequest<Bytes>>,
    runtime: Runtime,
}

impl Client {
    /// Creates a client without connections.
    pub fn new(server: SocketAddrV4, calls: Calls) -> io::Result<Self> {
        Ok(Self {
            server,
            calls,
            connections: Vec::new(),
            runtime: runtime()?,
        })
    }
}

impl Source for Client {
    fn run(&mut self, duration: Duration) -> io::Result<Counts> {
        let (server, calls, connections) = (self.server, &self.calls, &mut self.connections);
        let uri = Uri::try_from(format!("http://bench{}", calls.method));
        let uri = uri.map_err(io::Error::other)?;
        let turn = async {
            while connections.len() < calls.connections {
                connections.push(connect(server).await?);
            }
            let (end, mut loops) = (Instant::now() + duration, JoinSet::new());
            for connection in connections.iter() {
                for _ in 0..calls.streams {
                    loops.spawn(repeat(connection.clone(), uri.clone(), calls.clone(), end));
                }
            }
            let mut sum = Counts::default();
            for counts in loops.join_all().await {
                sum.answered += counts.answered;
                sum.failed += counts.failed;
            }
            io::Result::Ok(sum)
        };
        let turn = async { timeout(duration + TIMEOUT, turn).await };
        let counts = self.runtime.block_on(turn)??;
        if counts.failed > 0 {
            // The cause can be a connection that has ended.
            self.connections.clear();
        }
        Ok(counts)
    }
}

async fn connect(server: SocketAddrV4) -> io::Result<SendRequest<Bytes>> {
    let stream = TcpStream::connect(server).await?;
    stream.set_nodelay(true)?;
    let handshake = Builder::new()
        .initial_window_size(WINDOW)
        .initial_connection_window_size(WINDOW)
        .enable_push(false)
        .handshake(stream);
    let (sender, connection) = handshake.await.map_err(io::Error::other)?;
    tokio::spawn(connection);
    Ok(sender)
}

/// Makes one call after the other until `end` or a failure, and at least one.
async fn repeat(mut sender: SendRequest<Bytes>, uri: Uri, calls: Calls, end: Instant) -> Counts {
    let mut counts = Counts::default();
    loop {
        match call(&mut sender, &uri, &calls).await {
            Ok(()) => counts.answered += 1,
            Err(error) => {
                eprintln!("  a call has failed: {error:#}");
                counts.failed += 1;
            }
        }
        if counts.failed > 0 || Instant::now() >= end {
            return counts;
        }
    }
}

async fn call(sender: &mut SendRequest<Bytes>, uri: &Uri, calls: &Calls) -> Result<()> {
    // The headers of grpcio.
    let request = Request::post(uri)
        .header("content-type", CONTENT_TYPE)
        .header("te", "trailers")
        .header("grpc-accept-encoding", "identity, deflate, gzip")
        .header("user-agent", "grpc-bench/1.0");
    std::future::poll_fn(|context| sender.poll_ready(context)).await?;
    let (response, mut stream) = sender.send_request(request.body(())?, false)?;
    stream.send_data(calls.request.clone(), true)?;
    let (head, mut body) = response.await?.into_parts();
    let length = read_to_end(&mut body).await?;
    let trailers = body.trailers().await?;
    let trailers = trailers.with_context(|| format!("no trailers after {head:?}"))?;
    let is_ok = trailers.get("grpc-status").is_some_and(|code| code == "0");
    ensure!(
        is_ok && length == calls.response_length,
        "{length} bytes, and {trailers:?}"
    );
    Ok(())
}
