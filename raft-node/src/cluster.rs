//! The types that openraft is instantiated with: node ids, members, log entries and snapshots.

use std::net::SocketAddr;

use bytes::Bytes;
use openraft::type_config::alias::{
    EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf,
};
use serde::{Deserialize, Serialize};

use crate::kv::{Batch, Outcomes};
use crate::store::StateMachine;

/// The id of a node, chosen by the operator. Never reuse an id for a node with a different data
/// directory.
pub type NodeId = u64;

/// The addresses of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The address for Raft messages between nodes.
    pub raft: SocketAddr,
    /// The address for clients that read and write keys.
    pub api: SocketAddr,
    /// The address for health probes, which ask for the node's role.
    pub health: SocketAddr,
}

#[cfg(test)]
impl Default for Member {
    /// Returns addresses on which no node listens.
    fn default() -> Self {
        let unspecified = SocketAddr::from(([0, 0, 0, 0], 0));
        Self {
            raft: unspecified,
            api: unspecified,
            health: unspecified,
        }
    }
}

openraft::declare_raft_types!(
    /// Type configuration of openraft for this store.
    pub KvCluster:
        D = Batch,
        R = Outcomes,
        NodeId = NodeId,
        Node = Member,
        // At most one leader per term, which the load balancer relies on. This type also determines
        // how votes and log ids are stored.
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, NodeId>,
);

/// A running Raft node of this cluster.
pub type Raft = openraft::Raft<KvCluster, StateMachine>;
/// The id of a log entry: the term of the leader that proposed it, and its index.
pub type LogId = LogIdOf<KvCluster>;
/// A vote: term, candidate, and whether a quorum granted it (then it is "committed").
pub type Vote = VoteOf<KvCluster>;
/// A log entry.
pub type Entry = EntryOf<KvCluster>;
/// The members of the cluster, and the log entry that set them.
pub type StoredMembership = StoredMembershipOf<KvCluster>;
/// Metadata of a snapshot: the last log entry and the membership that it includes.
pub type SnapshotMeta = SnapshotMetaOf<KvCluster>;
/// A snapshot with its data.
pub type Snapshot = SnapshotOf<KvCluster, Bytes>;
/// openraft's view of the node.
pub type RaftMetrics = openraft::RaftMetrics<KvCluster>;
