//! The Raft port: receives the messages that other nodes send with [`crate::network`].

use std::sync::Arc;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Path, Request, State};
use axum::http::StatusCode;
use axum::middleware::{self, Next};
use axum::response::Response;
use axum::routing::post;
use bytes::Bytes;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, AppendError, VoteRequest};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::cluster::{KvCluster, NodeId, Snapshot};
use crate::election::{self, PreVote};
use crate::network::{AppendAnswer, SnapshotHeader};
use crate::node::Node;
use crate::removal;
use crate::store::split_header;
use crate::transfer::{self, ElectionRequest, ReleaseRequest};

/// Maximum length of a message. Large, because a snapshot contains the whole state machine.
const BODY_MAX: usize = 4 << 30;

/// Returns the routes of the Raft port.
pub fn router(node: Arc<Node>) -> Router {
    Router::new()
        .route("/raft/{target}/append", post(append))
        .route("/raft/{target}/vote", post(vote))
        .route("/raft/{target}/snapshot", post(snapshot))
        .route("/raft/{target}/read-index", post(read_index))
        .route("/raft/{target}/pre-vote", post(pre_vote))
        .route("/raft/{target}/release", post(release))
        .route("/raft/{target}/stand", post(request_election))
        .route("/raft/{target}/formed", post(formed))
        .route("/raft/{target}/belongs", post(belongs))
        .route_layer(middleware::from_fn_with_state(
            Arc::clone(&node),
            check_target,
        ))
        .layer(DefaultBodyLimit::max(BODY_MAX))
        .with_state(node)
}

/// HTTP status and reason.
type ErrorAnswer = (StatusCode, String);
type Reply = Result<Vec<u8>, ErrorAnswer>;

/// Rejects messages for another node, which may have had this address before.
async fn check_target(
    State(node): State<Arc<Node>>,
    Path(target): Path<NodeId>,
    request: Request,
    next: Next,
) -> Result<Response, ErrorAnswer> {
    match target == node.id() {
        true => Ok(next.run(request).await),
        false => Err((
            StatusCode::MISDIRECTED_REQUEST,
            format!("this is node {}", node.id()),
        )),
    }
}

async fn append(State(node): State<Arc<Node>>, body: Bytes) -> Reply {
    let message: AppendEntriesRequest<KvCluster> =
        postcard::from_bytes(&body).map_err(malformed)?;
    let result = node.raft.append_entries(message).await;
    let answer = match result.map_err(unavailable)? {
        Ok(_) => AppendAnswer::Success,
        Err(AppendError::Conflict { .. }) => AppendAnswer::Conflict,
        Err(AppendError::HigherVote(higher)) => return encode(&AppendAnswer::HigherVote(higher)),
    };
    // The leader relies on this: acknowledged entries must be on this node's disk.
    let log_position = node.log.queue_position();
    let durable = node.log.wait_durable(log_position).await;
    durable.map_err(unavailable)?;
    encode(&answer)
}

async fn vote(State(node): State<Arc<Node>>, body: Bytes) -> Reply {
    let message: VoteRequest<KvCluster> = decode(&body)?;
    let answer = node.raft.vote(message).await.map_err(unavailable)?;
    encode(&answer)
}

async fn snapshot(State(node): State<Arc<Node>>, body: Bytes) -> Reply {
    let (header, data): (SnapshotHeader, _) = split_header(&body).map_err(malformed)?;
    let snapshot = Snapshot {
        meta: header.meta,
        snapshot: data,
    };
    let answer = node
        .raft
        .install_full_snapshot(header.vote, snapshot)
        .await
        .map_err(unavailable)?;
    encode(&answer)
}

/// Answers only if this node is the leader. If replicas forwarded the request, it could loop.
async fn read_index(State(node): State<Arc<Node>>) -> Reply {
    if node.raft.metrics().borrow_watched().current_leader != Some(node.id()) {
        return Err(unavailable("not the leader"));
    }
    encode(&node.committed_index().await.map_err(unavailable)?)
}

async fn pre_vote(State(node): State<Arc<Node>>, body: Bytes) -> Reply {
    let request: PreVote = decode(&body)?;
    encode(&election::grant_pre_vote(&node, &request))
}

/// Handles the "release" step of a leadership transfer; see [`crate::transfer`].
async fn release(State(node): State<Arc<Node>>, body: Bytes) -> Reply {
    let request: ReleaseRequest = decode(&body)?;
    let outcome = transfer::handle_release(&node, &request).await;
    encode(&outcome.map_err(unavailable)?)
}

/// Handles the leader's request that this node start an election to become its successor.
async fn request_election(State(node): State<Arc<Node>>, body: Bytes) -> Reply {
    let request: ElectionRequest = decode(&body)?;
    let outcome = transfer::handle_election_request(&node, &request).await;
    encode(&outcome.map_err(unavailable)?)
}

/// Returns whether this node belongs to a cluster. Peers with an empty data directory ask this.
async fn formed(State(node): State<Arc<Node>>) -> Reply {
    encode(&node.raft.is_initialized().await.map_err(unavailable)?)
}

/// Returns whether the asking node is still a member of the cluster.
async fn belongs(State(node): State<Arc<Node>>, body: Bytes) -> Reply {
    let requester: NodeId = decode(&body)?;
    encode(&removal::answer_membership(&node, requester))
}

fn decode<T: DeserializeOwned>(body: &Bytes) -> Result<T, ErrorAnswer> {
    serde_json::from_slice(body).map_err(malformed)
}

fn encode<T: Serialize>(answer: &T) -> Reply {
    serde_json::to_vec(answer)
        .map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

fn malformed(error: impl ToString) -> ErrorAnswer {
    (StatusCode::BAD_REQUEST, error.to_string())
}

fn unavailable(reason: impl ToString) -> ErrorAnswer {
    (StatusCode::SERVICE_UNAVAILABLE, reason.to_string())
}
