//! The types that openraft is instantiated with: node ids, members, log entries and snapshots.

use std::net::SocketAddr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::kv::{Batch, Outcomes};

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

impl Default for Member {
    /// Required by openraft; no node listens on these addresses.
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
        Entry = openraft::Entry<KvCluster>,
        SnapshotData = Bytes,
        AsyncRuntime = openraft::TokioRuntime,
);

/// A running Raft node of this cluster.
pub type Raft = openraft::Raft<KvCluster>;
/// The id of a log entry: term and node of the leader that proposed it, and its index.
pub type LogId = openraft::LogId<NodeId>;
/// A vote: term, candidate, and whether a quorum granted it (then it is "committed").
pub type Vote = openraft::Vote<NodeId>;
/// A log entry.
pub type Entry = openraft::Entry<KvCluster>;
/// A storage error; openraft stops the node after it.
pub type StorageError = openraft::StorageError<NodeId>;
/// The members of the cluster, and the log entry that set them.
pub type StoredMembership = openraft::StoredMembership<NodeId, Member>;
/// Metadata of a snapshot: the last log entry and the membership that it includes.
pub type SnapshotMeta = openraft::SnapshotMeta<NodeId, Member>;
/// A snapshot with its data.
pub type Snapshot = openraft::Snapshot<KvCluster>;
/// openraft's view of the node.
pub type RaftMetrics = openraft::RaftMetrics<NodeId, Member>;
