//! Evens out the connections of a service: `lb rebalance`.

use lb_config::{ServerName, ServiceName};
use serde::{Deserialize, Serialize};

/// Body of `POST /v1/rebalance`: closes idle connections of the servers that have too many.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RebalanceRequest {
    /// Name of the service.
    pub service: ServiceName,
    /// True to close nothing.
    #[serde(default)]
    pub dry_run: bool,
}

/// Answer to `POST /v1/rebalance`. It comes when enough connections are closed, or after 20 s.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebalanceResponse {
    /// The servers that have connections or get new ones.
    pub servers: Vec<RebalancedServer>,
    /// Why a server has not said which sessions are idle.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// What `POST /v1/rebalance` does with the connections of a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebalancedServer {
    /// Name of the server.
    pub server: ServerName,
    /// Open connections before the request.
    pub open: u64,
    /// Connections that it would have with an even load, rounded up.
    pub share: u64,
    /// Connections to close. Some of their clients may return to this server.
    pub to_close: u64,
    /// Connections that were closed. The others were not idle, and stay open.
    pub closed: u64,
}
