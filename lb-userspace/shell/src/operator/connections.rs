//! Accepts a limited number of clients of one listener, and serves HTTP/1 to them.
//!
//! Every connection is accepted. If there are too many, the connection that has waited longest for
//! a request is closed. So clients that connect and send nothing cannot block other clients.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::serve::Listener;
use http_body_util::BodyExt as _;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use lb_host::process::panics;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;
use tokio::task::{JoinSet, yield_now};
use tracing::debug;

/// Maximum size of the request line and the headers in bytes.
const HEAD_MAX: usize = 16 << 10;

/// Limits for the clients of a listener.
#[derive(Clone, Copy, Debug)]
pub struct ClientLimits {
    /// Maximum number of connections at the same time.
    pub connections: usize,
    /// Maximum time from a response to the end of the next request's header.
    pub timeout: Duration,
}

impl ClientLimits {
    /// Returns the limits for this number of connections.
    pub const fn new(connections: usize) -> Self {
        Self {
            connections,
            timeout: Duration::from_secs(10),
        }
    }
}

/// Accepts clients and runs `serve` for each. Dropping the future closes all connections.
pub async fn accept_clients<L: Listener, F>(
    mut listener: L,
    max_connections: usize,
    serve: impl Fn(L::Io, ClientConnection) -> F,
) where
    F: Future<Output = Result<(), String>> + Send + 'static,
{
    let open = OpenConnections::default();
    let mut clients = JoinSet::new();
    loop {
        let (client, _) = listener.accept().await;
        while clients.try_join_next().is_some() {}
        let is_full = open.0.lock().senders.len() >= max_connections;
        if is_full {
            open.close_first();
        }
        let (connection, evicted) = open.add();
        // If a request causes a panic, do not end the process: the client would repeat the request
        // to the next agent.
        let client = panics::catch_panic(serve(client, connection));
        clients.spawn(async move {
            tokio::select! {
                result = client => if let Err(error) = result {
                    debug!(error, "a client's connection failed");
                },
                _ = evicted => debug!("closed an idle connection, because there are too many"),
            }
        });
        if is_full {
            // Let the evicted connection close before the next connection uses a file descriptor.
            yield_now().await;
        }
    }
}

/// Serves HTTP/1 on one connection.
///
/// # Errors
/// The connection failed, or the client sent no request in time.
pub async fn serve_http(
    client: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    connection: ClientConnection,
    routes: Router,
    time_limit: Duration,
) -> Result<(), String> {
    let routes = TowerToHyperService::new(routes);
    let service = service_fn(move |request| {
        let request_in_progress = connection.begin_request();
        let response = routes.call(request);
        async move {
            let response = response.await?;
            // The body owns `request_in_progress`, so the request counts as in progress until hyper
            // has sent the response and drops the body.
            Ok::<_, Infallible>(response.map(|body: Body| {
                body.map_frame(move |frame| {
                    let _ = &request_in_progress;
                    frame
                })
            }))
        }
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(time_limit)
        .max_buf_size(HEAD_MAX)
        .serve_connection(TokioIo::new(client), service);
    served.await.map_err(|error| error.to_string())
}

/// Position of a connection in the order in which connections are evicted. Connections without a
/// request in progress come first. Within both groups, connections are ordered by when they were
/// last used: when they were accepted, or when a request began or ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    has_request: bool,
    number: u64,
}

/// The open connections of a listener. Clones share them.
#[derive(Clone, Debug, Default)]
struct OpenConnections(Arc<Mutex<RankedConnections>>);

#[derive(Debug, Default)]
struct RankedConnections {
    /// Dropping a sender closes the connection.
    senders: BTreeMap<Rank, oneshot::Sender<()>>,
    last_number: u64,
}

impl RankedConnections {
    fn insert(&mut self, has_request: bool, sender: oneshot::Sender<()>) -> Rank {
        self.last_number += 1;
        let rank = Rank {
            has_request,
            number: self.last_number,
        };
        self.senders.insert(rank, sender);
        rank
    }
}

impl OpenConnections {
    /// Closes the first connection in the order of [`Rank`].
    fn close_first(&self) {
        drop(self.0.lock().senders.pop_first());
    }

    /// Adds a connection. The receiver gets an error when the connection must be closed.
    fn add(&self) -> (ClientConnection, oneshot::Receiver<()>) {
        let (sender, evicted) = oneshot::channel();
        let rank = self.0.lock().insert(false, sender);
        let entry = Entry {
            open: self.clone(),
            rank: Mutex::new(rank),
        };
        (ClientConnection(Arc::new(entry)), evicted)
    }
}

/// An open connection. It is removed from the list when this and all of its requests are dropped.
#[derive(Debug)]
pub struct ClientConnection(Arc<Entry>);

#[derive(Debug)]
struct Entry {
    open: OpenConnections,
    rank: Mutex<Rank>,
}

impl Entry {
    fn set_has_request(&self, has_request: bool) {
        let mut rank = self.rank.lock();
        let mut open = self.open.0.lock();
        // If the connection is being closed, it is no longer in the list.
        if let Some(sender) = open.senders.remove(&rank) {
            *rank = open.insert(has_request, sender);
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.open.0.lock().senders.remove(self.rank.get_mut());
    }
}

impl ClientConnection {
    /// Marks the connection as in use until the result is dropped.
    pub(super) fn begin_request(&self) -> RequestInProgress {
        self.0.set_has_request(true);
        RequestInProgress(Arc::clone(&self.0))
    }
}

/// A request that the agent has not answered completely.
pub(super) struct RequestInProgress(Arc<Entry>);

impl Drop for RequestInProgress {
    fn drop(&mut self) {
        self.0.set_has_request(false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_connections_are_closed_first_and_then_the_oldest_request() {
        let open = OpenConnections::default();
        let (mut connections, mut evicted): (Vec<_>, Vec<_>) = (0..4).map(|_| open.add()).unzip();
        let requests = [
            connections[0].begin_request(),
            connections[1].begin_request(),
        ];
        // Connection 2 was in use after connection 3.
        drop(connections[2].begin_request());
        let mut closed = Vec::new();
        for _ in 0..4 {
            open.close_first();
            let is_closed = |receiver: &mut oneshot::Receiver<()>| {
                receiver.try_recv() == Err(oneshot::error::TryRecvError::Closed)
            };
            let new =
                (0..4).find(|index| !closed.contains(index) && is_closed(&mut evicted[*index]));
            closed.extend(new);
        }
        assert_eq!(closed, [3, 2, 0, 1]);
        drop(requests);
        assert!(open.0.lock().senders.is_empty());
        connections.push(open.add().0);
        assert_eq!(open.0.lock().senders.len(), 1);
        drop(connections);
        assert!(open.0.lock().senders.is_empty());
    }
}
