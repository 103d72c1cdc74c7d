//! Adds and removes members of the cluster at run time, through the API port. The health port also
//! serves the member list.
//!
//! | request | answer |
//! |---|---|
//! | `GET /members` | 200 [`MemberList`]: what this node knows, answered locally |
//! | `POST /members {"id","raft","api","health"[,"voter":false]}` | 200 [`MemberList`] |
//! | `DELETE /members/{id}` | 200 [`MemberList`] |
//! | `POST /snapshot` | 202: this node writes a snapshot, then purges the log entries in it |
//!
//! `POST /members` answers when the new node has caught up and is a voter. `DELETE` answers when
//! the remaining nodes have agreed on the membership without the removed node.
//!
//! Only the leader accepts changes, one at a time. A new node is first added without a vote, and
//! becomes a voter once it has caught up. If the old and the new quorums may not overlap, the change
//! uses joint consensus: for a short time, a quorum of both the old and the new voters is needed. If
//! the leader fails during that time, the next leader completes the change. Requests can be repeated:
//! if the change is already done, the answer is 200.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{delete, get, post};
use axum::{Json, Router};
use bytes::Bytes;
use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::api::ApiError;
use crate::cluster::{KvCluster, Member, NodeId, StoredMembership};
use crate::node::Node;
use crate::role::Role;
use crate::transfer;

/// Time limit for a membership change: a new node must catch up, and the other nodes must agree.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the membership routes of the API port.
pub fn router() -> Router<Arc<Node>> {
    Router::new()
        .route("/members", get(list).post(add))
        .route("/members/{id}", delete(remove))
        .route("/snapshot", post(snapshot))
}

/// The members of the cluster as one node knows them. A quorum has agreed on this membership.
///
/// If two nodes give different answers, the one with the higher `index` is newer. A cluster's first
/// membership has index 0.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberList {
    /// The id of the answering node.
    pub node: NodeId,
    /// The current term of the answering node.
    pub term: u64,
    /// The leader in this term, if the answering node has a recent confirmation.
    pub leader: Option<NodeId>,
    /// Index of the log entry with this membership; `None` if the node belongs to no cluster yet.
    pub index: Option<u64>,
    /// Index of the last log entry that the answering node has applied. If it is low, the list may
    /// be outdated.
    pub commit_index: u64,
    /// True during a change of the voters that uses joint consensus.
    pub changing: bool,
    /// The members, sorted by id.
    pub members: Vec<MemberListEntry>,
}

/// One member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberListEntry {
    /// The id of the node.
    pub id: NodeId,
    /// The addresses of the node: `raft`, `api`, `health`.
    #[serde(flatten)]
    pub member: Member,
    /// True if the node votes; false for a learner.
    pub voter: bool,
    /// True if the node is the leader.
    pub leader: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewMember {
    id: NodeId,
    raft: std::net::SocketAddr,
    api: std::net::SocketAddr,
    health: std::net::SocketAddr,
    #[serde(default = "is_voter_by_default")]
    voter: bool,
}

fn is_voter_by_default() -> bool {
    true
}

type ChangeResult = Result<Json<MemberList>, ApiError>;

/// Returns the members that `node` knows.
pub fn member_list(node: &Node) -> MemberList {
    let report = node.report();
    let membership = node
        .state_machine
        .read(|applied| applied.membership.clone());
    let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
    let to_entry = |(id, member): (&NodeId, &Member)| MemberListEntry {
        id: *id,
        member: member.clone(),
        voter: voters.contains(id),
        leader: report.leader == Some(*id),
    };
    MemberList {
        node: report.id,
        term: report.term,
        leader: report.leader,
        index: membership.log_id().map(|id| id.index),
        commit_index: report.last_applied,
        changing: is_joint(&membership),
        members: membership.nodes().map(to_entry).collect(),
    }
}

/// `GET /members`: returns the members that this node knows.
pub async fn list(State(node): State<Arc<Node>>) -> Json<MemberList> {
    Json(member_list(&node))
}

async fn add(State(node): State<Arc<Node>>, body: Bytes) -> ChangeResult {
    let NewMember {
        id,
        raft,
        api,
        health,
        voter,
    } = serde_json::from_slice(&body).map_err(ApiError::malformed)?;
    let member = Member { raft, api, health };
    run_change(&node, async {
        let membership = latest_membership(&node);
        if membership
            .membership()
            .get_node(&id)
            .is_some_and(|old| *old != member)
        {
            let detail = format!("node {id} is a member with other addresses; remove it first");
            return Err(ApiError::conflict("other_addresses", detail));
        }
        if membership.voter_ids().any(|other| other == id) {
            return Ok(());
        }
        // Add the node as a learner first: a voter with an empty log would count for the quorum and
        // delay all writes.
        let result = node.raft.add_learner(id, member, true).await;
        result.map_err(change_error)?;
        if !voter {
            return Ok(());
        }
        propose_change(&node, ChangeMembers::AddVoterIds(BTreeSet::from([id]))).await
    })
    .await
}

async fn remove(State(node): State<Arc<Node>>, Path(id): Path<NodeId>) -> ChangeResult {
    check_is_leader(&node)?;
    if id == node.id() {
        // A leader cannot complete its own removal. It transfers leadership, and the client repeats
        // the request at the new leader.
        let transfer_result = transfer::run(&node, None).await;
        transfer_result.map_err(|error| ApiError::unavailable("not_handed_over", error))?;
        return Err(ApiError::not_leader(&node));
    }
    run_change(&node, async {
        let membership = latest_membership(&node);
        if membership.membership().get_node(&id).is_none() {
            return Ok(());
        }
        let remaining_voters: BTreeSet<NodeId> = membership
            .voter_ids()
            .filter(|voter| *voter != id)
            .collect();
        if !is_quorum_reachable(&node, &remaining_voters) {
            let detail = format!(
                "no quorum of the remaining voters {} has answered recently",
                format_ids(&remaining_voters)
            );
            return Err(ApiError::conflict("no_quorum_left", detail));
        }
        // These two steps also work for a learner.
        let ids = BTreeSet::from([id]);
        propose_change(&node, ChangeMembers::RemoveVoters(ids.clone())).await?;
        propose_change(&node, ChangeMembers::RemoveNodes(ids)).await
    })
    .await
}

async fn snapshot(
    State(node): State<Arc<Node>>,
) -> Result<(StatusCode, Json<serde_json::Value>), ApiError> {
    node.raft
        .trigger()
        .snapshot()
        .await
        .map_err(|error| ApiError::unavailable("stopping", error))?;
    Ok((StatusCode::ACCEPTED, Json(json!({"accepted": true}))))
}

/// Completes changes that a previous leader has started, as long as the node runs.
///
/// Otherwise, the cluster would continue to need a quorum of both the old and the new voters.
pub async fn finish_joint_changes(node: Arc<Node>) {
    let mut metrics = node.raft.metrics();
    loop {
        let is_half_done = |current: &crate::cluster::RaftMetrics| {
            current.current_leader == Some(node.id()) && is_joint(&current.membership_config)
        };
        if metrics.wait_until(is_half_done).await.is_err() {
            return;
        }
        // If a request on this node is still making the change, wait until that request has
        // finished.
        let _lock = node.membership_changes.lock().await;
        if !is_joint(&latest_membership(&node)) {
            continue;
        }
        // In a joint membership, an empty change completes the transition to the new voters.
        let no_change = ChangeMembers::AddVoterIds(BTreeSet::new());
        match tokio::time::timeout(CHANGE_TIMEOUT, propose_change(&node, no_change)).await {
            Ok(Ok(())) => {
                tracing::info!(voters = %format_voters(&node), "membership change completed")
            }
            // Not committed, or this node is no longer the leader: check again later.
            Ok(Err(_)) | Err(_) => tokio::time::sleep(node.settings.heartbeat()).await,
        }
    }
}

/// Runs a membership change if this node is the leader, one at a time. Returns the new member list.
async fn run_change(
    node: &Node,
    steps: impl Future<Output = Result<(), ApiError>>,
) -> ChangeResult {
    let change = async {
        let _lock = node.membership_changes.lock().await;
        // Check the role after taking the lock, because this node may have lost leadership while it
        // waited for the previous change.
        check_is_leader(node)?;
        steps.await
    };
    match tokio::time::timeout(CHANGE_TIMEOUT, change).await {
        Ok(Ok(())) => {
            tracing::info!(voters = %format_voters(node), "membership changed");
            Ok(Json(member_list(node)))
        }
        Ok(Err(error)) => Err(error),
        Err(_elapsed) => Err(ApiError::outcome_unknown(format!(
            "not committed within {CHANGE_TIMEOUT:?}"
        ))),
    }
}

async fn propose_change(
    node: &Node,
    change: ChangeMembers<NodeId, Member>,
) -> Result<(), ApiError> {
    let changed = node.raft.change_membership(change, true).await;
    changed.map(|_| ()).map_err(change_error)
}

fn change_error(error: RaftError<KvCluster, ClientWriteError<KvCluster>>) -> ApiError {
    match error {
        // The node was the leader when the change began, so its entry may be in a log.
        RaftError::APIError(
            ClientWriteError::ForwardToLeader(_) | ClientWriteError::LogEntryDiscarded(_),
        ) => ApiError::outcome_unknown("this node has lost the lead during the change"),
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => {
            ApiError::conflict("refused", error)
        }
        RaftError::APIError(ClientWriteError::PreconditionFailed(error)) => {
            ApiError::conflict("refused", error)
        }
        RaftError::Fatal(error) => ApiError::unavailable("stopping", error),
    }
}

fn check_is_leader(node: &Node) -> Result<(), ApiError> {
    match node.role_decision().role {
        Role::Leader => Ok(()),
        Role::Replica | Role::Unknown => Err(ApiError::not_leader(node)),
    }
}

/// Returns true if a quorum of `voters` has answered this leader recently. Without it, the cluster
/// could not commit anything after a change to these voters.
fn is_quorum_reachable(node: &Node, voters: &BTreeSet<NodeId>) -> bool {
    let vote = node.raft.metrics().borrow_watched().vote;
    let has_answered = |id: &&NodeId| {
        let acked_at = node.peers.quorum_acks.acked_at(vote, **id);
        **id == node.id() || acked_at.is_some_and(|at| at.elapsed() < node.settings.leader_lease())
    };
    voters.iter().filter(has_answered).count() > voters.len() / 2
}

/// Returns the newest membership in this node's log, committed or not.
fn latest_membership(node: &Node) -> StoredMembership {
    let metrics = node.raft.metrics();
    let metrics = metrics.borrow_watched();
    metrics.membership_config.as_ref().clone()
}

fn is_joint(membership: &StoredMembership) -> bool {
    membership.membership().get_joint_config().len() > 1
}

fn format_voters(node: &Node) -> String {
    format_ids(&latest_membership(node).voter_ids().collect())
}

fn format_ids(ids: &BTreeSet<NodeId>) -> String {
    let ids: Vec<String> = ids.iter().map(NodeId::to_string).collect();
    ids.join(",")
}
