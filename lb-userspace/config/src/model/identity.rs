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
    /// The name that the cluster must have, or its ID if it has no name.
    pub expect: Option<String>,
}

impl IdentityCheck {
    /// Returns the part of an identity, such as `main/7301`, with which `expect` is compared.
    pub fn name_in<'a>(&self, identity: &'a str) -> &'a str {
        match (&self.cluster_name, &self.cluster, identity.rsplit_once('/')) {
            (Some(_), Some(_), Some((name, _))) => name,
            _ => identity,
        }
    }

    /// Returns false if `expect` is set, and this identity has another name or is missing.
    pub fn allows(&self, identity: Option<&String>) -> bool {
        self.expect.is_none() || self.expect.as_deref() == identity.map(|it| self.name_in(it))
    }
}
