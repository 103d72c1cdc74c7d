//! Where the answer to a check shows which cluster and which server have sent it.

use serde::Serialize;

use super::Extractor;

/// The table `identity` of a pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct IdentityCheck {
    /// An ID that all servers of a cluster share.
    pub cluster: Option<Extractor>,
    /// The cluster's name, which tells it from a copy with the same ID.
    pub cluster_name: Option<Extractor>,
    /// The number of servers in the server's part of the cluster.
    pub cluster_size: Option<Extractor>,
    /// A value that no other server has. It may change when the server restarts.
    pub server: Option<Extractor>,
}
