//! Detects that this node was removed from the cluster, even if it was down at that time.
//!
//! The other nodes send no messages to a removed node. So a node without a leader asks the members
//! that it knows. The node was removed if one of these members has a newer membership that does not
//! include the node. An older membership proves nothing.

use std::sync::Arc;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use serde::{Deserialize, Serialize};

use crate::cluster::NodeId;
use crate::contact::contact_age;
use crate::network::ask_all;
use crate::node::Node;

/// Answer to a node that asks whether it is still a member.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct MembershipAnswer {
    /// Index of the log entry with the newest membership that the answering node has applied.
    pub index: Option<u64>,
    /// True if the asking node is in this membership.
    pub member: bool,
}

/// Checks periodically whether this node was removed, as long as the node runs.
pub async fn detect_removal(node: Arc<Node>) {
    loop {
        tokio::time::sleep(node.settings.leader_lease()).await;
        // A leader may make contact while the members are being asked, so check for contact both
        // before and after asking.
        let removed =
            !has_leader_contact(&node) && was_removed(&node).await && !has_leader_contact(&node);
        node.set_removed(removed);
    }
}

/// Returns whether `requester` is still a member. A node asks this if it has no contact with a
/// leader.
pub fn answer_membership(node: &Node, requester: NodeId) -> MembershipAnswer {
    node.state_machine.read(|applied| MembershipAnswer {
        index: applied.membership.log_id().map(|id| id.index),
        member: applied
            .membership
            .membership()
            .get_node(&requester)
            .is_some(),
    })
}

fn has_leader_contact(node: &Node) -> bool {
    let metrics = node.raft.metrics();
    let metrics = metrics.borrow_watched();
    let age_max = node.settings.role_timeouts().contact_age_max;
    metrics.state == ServerState::Leader || contact_age(&metrics).is_some_and(|age| age < age_max)
}

async fn was_removed(node: &Node) -> bool {
    let membership = node
        .raft
        .metrics()
        .borrow_watched()
        .membership_config
        .clone();
    let index = membership.log_id().map(|id| id.index);
    let own_id = node.id();
    let peers = membership
        .nodes()
        .filter(|(id, _)| **id != own_id)
        .map(|(&id, member)| node.peers.peer(id, member))
        .collect();
    let limit = node.settings.heartbeat();
    ask_all(
        peers,
        "belongs",
        &own_id,
        limit,
        |_peer, answer: MembershipAnswer| answer.index > index && !answer.member,
    )
    .await
}
