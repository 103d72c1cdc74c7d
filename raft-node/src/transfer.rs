//! Leadership transfer, for a planned stop or at an operator's request. It takes a few round trips
//! and does not wait for an election timeout.
//!
//! The steps are (ADR 0020):
//!
//! 1. New writes are paused, pending writes complete, and the successor's log catches up with the
//!    leader's.
//! 2. *Release*: the other voters, then the leader itself, store a vote for the successor in the
//!    next term. To do this, they pass a vote request to openraft that the leader has authorized,
//!    which openraft accepts without checking the leader's lease. The new vote is not committed, and
//!    the lease only protects a committed vote, so these nodes no longer reject the successor.
//! 3. *Stand*: the successor stands for election in that next term. Each voter checks the
//!    successor's log as in any election.
//!
//! A transfer therefore never elects a leader itself. If it fails halfway, a normal election
//! follows.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use axum::Json;
use axum::extract::State;
use bytes::Bytes;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::VoteRequest;
use openraft::vote::RaftLeaderId;
use serde::{Deserialize, Serialize};
use serde_json::json;
use thiserror::Error;

use crate::api::ApiError;
use crate::cluster::{LogId, Member, NodeId, Vote};
use crate::election::win_quorum;
use crate::node::Node;
use crate::role::Role;

/// Time for the successor to receive the last entries. Writes are paused meanwhile.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);
/// Time for a voter to store its vote, which needs its disk. If this expires, the vote may still be stored,
/// and the cluster then has no leader until an election.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for the successor to win the election.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Why leadership was not transferred. Writes continue on this node or, if voters were already
/// released, after an election.
#[derive(Debug, Error)]
pub enum TransferError {
    /// This node is not the leader.
    #[error("this node is not the leader")]
    NotLeader,
    /// The requested successor is not a voter.
    #[error("node {0} is not a voter")]
    NotVoter(NodeId),
    /// The transfer did not succeed in time.
    #[error(transparent)]
    Failed(#[from] anyhow::Error),
}

/// Asks a voter to end the current leader's lease, and to store a vote for `successor` in the next
/// term.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ReleaseRequest {
    /// The current leader's vote.
    pub vote: Vote,
    /// The node that should lead next.
    pub successor: NodeId,
}

/// Asks the successor to start an election.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ElectionRequest {
    /// The current leader's vote.
    pub vote: Vote,
    /// The last log entry that the successor must have.
    pub last_log: Option<LogId>,
}

/// Transfers leadership from this node to `requested`, or to the voter with the longest log.
/// Returns the new leader, once this node has received a message from it.
///
/// # Errors
/// See [`TransferError`].
pub async fn run(node: &Node, requested: Option<NodeId>) -> Result<NodeId, TransferError> {
    // A leader without a quorum cannot transfer leadership, so do not pause its writes.
    if node.role_decision().role != Role::Leader {
        return Err(TransferError::NotLeader);
    }
    if requested == Some(node.id()) {
        return Ok(node.id());
    }
    let limit = node.settings.write_timeout;
    // The guard is held until the transfer ends. Writes that arrive meanwhile wait, and are then
    // rejected with the new leader's address.
    let _pause_guard = tokio::time::timeout(limit, node.pause_writes())
        .await
        .with_context(|| format!("pending writes did not complete within {limit:?}"))?;
    let vote = leading_vote(node).ok_or(TransferError::NotLeader)?;
    let (successor, member) = choose_successor(node, vote, requested)?;
    let last_log = catch_up(node, successor).await?;
    release_voters(node, ReleaseRequest { vote, successor }).await?;
    let peer = node.peers.peer(successor, &member);
    let request = ElectionRequest { vote, last_log };
    let election_started: Result<bool, _> = peer.call("stand", &request, ELECTION_TIMEOUT).await;
    let not_elected = || anyhow!("node {successor} was not elected");
    if !election_started.unwrap_or(false) {
        return Err(not_elected().into());
    }
    let mut metrics = node.raft.metrics();
    let new_leader = async {
        while node
            .report()
            .leader
            .is_none_or(|leader| leader == node.id())
        {
            metrics.changed().await.ok()?;
        }
        node.report().leader
    };
    let new_leader = tokio::time::timeout(ELECTION_TIMEOUT, new_leader).await;
    Ok(new_leader.ok().flatten().ok_or_else(not_elected)?)
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct TransferRequest {
    to: Option<NodeId>,
}

/// `POST /transfer {"to"}`: transfers leadership at an operator's request.
///
/// # Errors
/// 503 if this node is not the leader or no other node became leader, 409 if `to` is not a voter.
pub async fn post_transfer(
    State(node): State<std::sync::Arc<Node>>,
    body: Bytes,
) -> Result<Json<serde_json::Value>, ApiError> {
    let TransferRequest { to } = match body.is_empty() {
        true => TransferRequest::default(),
        false => serde_json::from_slice(&body).map_err(ApiError::malformed)?,
    };
    match run(&node, to).await {
        Ok(leader) => {
            tracing::info!(leader, "leadership transferred");
            Ok(Json(json!({"leader": leader, "term": node.report().term})))
        }
        Err(TransferError::NotLeader) => Err(ApiError::not_leader(&node)),
        Err(error @ TransferError::NotVoter(_)) => Err(ApiError::conflict("not_voter", error)),
        Err(error) => Err(ApiError::unavailable("not_handed_over", error)),
    }
}

/// Handles [`ReleaseRequest`] on a voter. Returns true if it has stored the vote for the successor.
///
/// # Errors
/// If Raft has stopped.
pub async fn handle_release(node: &Node, request: &ReleaseRequest) -> anyhow::Result<bool> {
    let ReleaseRequest { vote, successor } = *request;
    let new_vote = Vote::new(vote.leader_id.term + 1, successor);
    let current_vote = node.raft.metrics().borrow_watched().vote;
    // The leader may already have this vote, from the answer of a voter that was released before.
    if current_vote == new_vote {
        return Ok(true);
    }
    if current_vote != vote {
        return Ok(false);
    }
    let vote_request = VoteRequest {
        vote: new_vote,
        // Newer than any entry of the current leader, so that the log check passes. The successor
        // does not get this answer: its own request follows, and is checked against the log.
        last_log_id: Some(LogId::new(new_vote.leader_id.to_committed(), 0)),
        leadership_transfer_from: Some(vote),
    };
    Ok(node.raft.vote(vote_request).await?.vote == new_vote)
}

/// Handles [`ElectionRequest`] on the successor. Returns true if it has started an election.
///
/// # Errors
/// If Raft has stopped.
pub async fn handle_election_request(
    node: &Node,
    request: &ElectionRequest,
) -> anyhow::Result<bool> {
    // If this node's vote has changed, its election would not be in the term for which the released
    // voters have stored their votes.
    if node.raft.metrics().borrow_watched().vote != request.vote
        || node.log.last_log_id() < request.last_log
    {
        return Ok(false);
    }
    node.raft.trigger().elect(false).await?;
    Ok(true)
}

/// Returns this node's vote if it is the leader.
fn leading_vote(node: &Node) -> Option<Vote> {
    let metrics = node.raft.metrics();
    let metrics = metrics.borrow_watched();
    (metrics.state == ServerState::Leader).then_some(metrics.vote)
}

/// Returns `requested`, or else the voter with the longest log among the voters that answered
/// recently.
fn choose_successor(
    node: &Node,
    vote: Vote,
    requested: Option<NodeId>,
) -> Result<(NodeId, Member), TransferError> {
    let metrics = node.raft.metrics();
    let metrics = metrics.borrow_watched();
    let membership = metrics.membership_config.membership();
    let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
    let chosen = match requested {
        Some(requested) if voters.contains(&requested) => Some(requested),
        Some(requested) => return Err(TransferError::NotVoter(requested)),
        None => {
            let matched = metrics.replication.iter().flatten();
            let candidates = matched.filter_map(|(id, matched)| {
                let at = node.peers.quorum_acks.acked_at(vote, *id)?;
                let is_recent = voters.contains(id) && at.elapsed() < node.settings.leader_lease();
                is_recent.then_some((matched, at, *id))
            });
            candidates.max().map(|(_, _, id)| id)
        }
    };
    let chosen = chosen.and_then(|id| Some((id, membership.get_node(&id)?.clone())));
    Ok(chosen.context("no other voter has answered recently")?)
}

/// Waits until the successor has this node's whole log, and returns the last entry.
async fn catch_up(node: &Node, successor: NodeId) -> anyhow::Result<Option<LogId>> {
    let mut metrics = node.raft.metrics();
    let caught_up = metrics.wait_until(|current| {
        let matched = current
            .replication
            .as_ref()
            .and_then(|log_ids| log_ids.get(&successor));
        matched.is_some_and(|matched| matched.map(|id| id.index) == current.last_log_index)
    });
    let current = tokio::time::timeout(CATCH_UP_TIMEOUT, caught_up).await;
    let current = current.with_context(|| {
        format!("node {successor} did not catch up within {CATCH_UP_TIMEOUT:?}")
    })??;
    let log_ids = current.replication.as_ref();
    Ok(log_ids.and_then(|log_ids| log_ids.get(&successor).copied().flatten()))
}

/// Releases the other voters until they are a quorum together with this node and the successor.
/// Then releases this node.
async fn release_voters(node: &Node, release: ReleaseRequest) -> anyhow::Result<()> {
    let released = BTreeSet::from([node.id(), release.successor]);
    // This node is released last, because the release ends its leadership.
    ensure!(
        win_quorum(node, released, "release", &release, RELEASE_TIMEOUT).await
            && handle_release(node, &release).await.unwrap_or(false),
        "too few voters agreed to the transfer"
    );
    Ok(())
}
