//! The admin API: HTTP and JSON on a Unix socket. GET reads, POST changes something.
//!
//! This module only knows the protocol. Each request is sent as a [`Query`] to the agent's main
//! loop, which sends its answer through the channel in the query.

pub(crate) mod routes;
mod socket;

use std::time::Duration;

use lb_host::process::open_files::ConnectionBudget;
pub use socket::{BindError, Socket};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::operator::connections::{ClientLimits, accept_clients, serve_http};
use crate::operator::snapshot::Snapshot;

/// Name of the socket in the run directory.
pub const SOCKET_NAME: &str = "lb.sock";

/// A query for the main loop, with the channel for the answer. The answer is dropped if the client
/// has disconnected.
#[derive(Debug)]
pub enum Query {
    /// The agent's status.
    Status(Reply<lb_api::Status>),
    /// The kernel's counters.
    Stats(Reply<lb_api::Stats>),
    /// Status and counters, taken at the same time.
    Snapshot(Reply<Snapshot>),
    /// Entries of the connection table that match the filter.
    Flows(lb_api::FlowFilter, Reply<lb_api::Flows>),
    /// The last events that match the filter.
    Events(lb_api::EventFilter, Reply<lb_api::Events>),
    /// The kernel program's decision about a new connection.
    Trace(lb_api::TraceQuery, Reply<lb_api::Trace>),
    /// The connections of a service that a drain would have to wait for.
    Sessions(lb_api::SessionQuery, Reply<lb_api::OpenWork>),
    /// Reloads the configuration file.
    Reload(Reply<lb_api::ReloadResponse>),
    /// Changes a server until the change is cleared.
    Change(lb_api::ChangeRequest, Reply<lb_api::ChangeResponse>),
    /// Pauses a service.
    Pause(lb_api::PauseRequest, Reply<lb_api::PauseResponse>),
    /// Ends the pause of a service.
    Resume(lb_api::ResumeRequest, Reply<lb_api::PauseResponse>),
    /// Resets the connections of a client.
    Reset(lb_api::ResetRequest, Reply<lb_api::ResetResponse>),
    /// Resets the connections of a server.
    ResetServer(lb_config::ServerKey, Reply<()>),
    /// Evens out the connections of a service.
    Rebalance(lb_api::RebalanceRequest, Reply<lb_api::RebalanceResponse>),
    /// Accepts a server as the leader of a rebuilt cluster.
    Accept(lb_api::AcceptRequest, Reply<lb_api::AcceptResponse>),
    /// Forgets what is stored about a cluster.
    Forget(lb_api::ForgetRequest, Reply<lb_api::ForgetRequest>),
}

/// Channel for an answer of the main loop.
pub type Reply<T> = oneshot::Sender<Result<T, QueryError>>;

/// Error of a query. The text is shown to the operator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    /// The query names something that does not exist (status 404).
    #[error("{0}")]
    NotFound(String),
    /// The request is not valid (status 422). One line per error.
    #[error("{0}")]
    Invalid(String),
    /// The BPF maps could not be read (status 500).
    #[error("{0}")]
    Failed(String),
    /// The main loop did not answer in time (status 503).
    #[error("{0}")]
    Unavailable(String),
}

/// Capacity of the query channel to the main loop. If it is full, clients wait.
const QUERIES_MAX: usize = 16;

/// Creates the channel between [`serve`] and the main loop.
pub fn query_channel() -> (mpsc::Sender<Query>, mpsc::Receiver<Query>) {
    mpsc::channel(QUERIES_MAX)
}

/// Sends a query to the main loop and waits for the answer, for `time_limit` at most.
///
/// # Errors
/// The main loop returned an error or did not answer.
pub async fn ask<T>(
    queries: &mpsc::Sender<Query>,
    time_limit: Duration,
    query: impl FnOnce(Reply<T>) -> Query,
) -> Result<T, QueryError> {
    let unavailable = |reason: &str| QueryError::Unavailable(reason.to_owned());
    let (answer, receiver) = oneshot::channel();
    let exchange = async {
        let stopping = |_| unavailable("the agent is stopping");
        queries.send(query(answer)).await.map_err(stopping)?;
        let no_answer = |_| unavailable("no answer: the agent is stopping");
        receiver.await.map_err(no_answer)?
    };
    let timed_out = |_| {
        let seconds = time_limit.as_secs();
        unavailable(&format!(
            "no answer from the agent within {seconds} s; `journalctl -u lb` shows its log"
        ))
    };
    timeout(time_limit, exchange).await.map_err(timed_out)?
}

/// Serves the API until the future is dropped, which deletes the socket. If another program deletes
/// the socket, creates it again.
pub async fn serve(mut socket: Socket, queries: mpsc::Sender<Query>) {
    let routes = routes::router(queries);
    let limits = ClientLimits::new(ConnectionBudget::get().admin_clients);
    let serve = |client, connection| serve_http(client, connection, routes.clone(), limits.timeout);
    loop {
        let (listener, file) = socket.into_parts();
        tokio::select! {
            () = accept_clients(listener, limits.connections, &serve) => return,
            () = file.wait_until_deleted() => {}
        }
        socket = file.create_again().await;
    }
}
