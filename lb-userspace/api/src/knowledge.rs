//! What the agent has stored about a cluster: `lb state` and `lb forget`.

use std::net::SocketAddr;

use lb_config::{PoolName, ServerName};
use serde::{Deserialize, Serialize};

use crate::Role;

/// What the agent remembers about the cluster of a pool, also after a reboot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Knowledge {
    /// The identity of the cluster, if its servers report one.
    pub cluster: Option<String>,
    /// The term of the last leader, or of the one that has replaced it.
    pub term: Option<u64>,
    /// The server that has had `term`.
    pub witnesses: Vec<String>,
    /// The servers that only the cluster has named.
    pub discovered: Vec<ServerName>,
    /// The last report of each server.
    pub reports: Vec<StoredReport>,
}

/// What a server has last reported about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredReport {
    /// Name of the server.
    pub server: ServerName,
    /// Its address for connections.
    pub address: SocketAddr,
    /// The identity of its cluster.
    pub cluster: Option<String>,
    /// Its role.
    pub role: Role,
    /// Its term.
    pub term: Option<u64>,
    /// Time since it first reported this.
    pub since_ms: u64,
    /// The last leader, if this server has lost against it and has made the same claim ever since.
    pub lost_against: Option<String>,
}

/// Body of `POST /v1/forget`, and its answer: this balancer forgets the identity, the terms and the
/// discovered members of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForgetRequest {
    /// The pool of the cluster.
    pub pool: PoolName,
}
