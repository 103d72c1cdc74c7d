//! Creates a new cluster: a node with an empty data directory initializes it, unless one of its
//! peers already has.
//!
//! All nodes of a new cluster write the same first log entry, so several of them may initialize it.
//! But if a node that starts late initialized a cluster that is already running, that node would
//! start an election against a leader that it does not know yet.

use std::sync::Arc;
use std::time::Duration;

use openraft::errors::{InitializeError, RaftError};

use crate::network::ask_all;
use crate::node::Node;

/// Delay between two checks while this node waits to be added by its peers.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Initializes the cluster from the settings. If a peer has already done this, or with `--join`,
/// waits until the existing cluster adds this node. Returns when this node belongs to a cluster.
///
/// # Errors
/// If openraft rejects the membership or has stopped.
pub async fn form(node: Arc<Node>) -> anyhow::Result<()> {
    while !node.raft.is_initialized().await? {
        if node.settings.join || is_any_peer_initialized(&node).await {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }
        match node.raft.initialize(node.settings.cluster.clone()).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

async fn is_any_peer_initialized(node: &Node) -> bool {
    let cluster = node.settings.cluster.iter();
    let peers = cluster
        .filter(|(id, _)| **id != node.id())
        .map(|(&id, member)| node.peers.peer(id, member))
        .collect();
    // A peer that does not answer does not prevent the initialization.
    let limit = node.settings.heartbeat();
    ask_all(peers, "formed", &(), limit, |_peer, formed: bool| formed).await
}
