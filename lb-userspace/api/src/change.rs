//! Changes by operators at run time: bodies of POST requests and of their answers.

use std::net::IpAddr;

pub use lb_config::Change;
use lb_config::{PoolName, ServerName, ServiceName};
use serde::{Deserialize, Serialize};

use super::{OverrideStatus, printable};

/// What has become of a command on another balancer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confirmation {
    /// Address of the balancer.
    pub address: IpAddr,
    /// True if it has applied the command.
    pub confirmed: bool,
    /// Why it has not confirmed the command, and what happens next.
    pub problem: Option<String>,
}

impl Confirmation {
    /// Returns a line for each balancer that has not confirmed the command.
    pub fn warnings(peers: &[Self]) -> impl Iterator<Item = String> {
        peers.iter().filter(|peer| !peer.confirmed).map(|peer| {
            let problem = printable(peer.problem.as_deref().unwrap_or_default());
            format!("warning: {} did not confirm: {problem}", peer.address)
        })
    }
}

/// Body of `POST /v1/overrides`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeRequest {
    /// The change.
    #[serde(flatten)]
    pub change: Change,
    /// True to change only this balancer, and not those in `[peers]`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub local: bool,
}

/// Answer to `POST /v1/overrides`: the changed servers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ChangeResponse {
    /// The changed servers, ordered by pool and name.
    pub servers: Vec<OverrideStatus>,
    /// The answers of the other balancers. Empty without `[peers]`, and with `local`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<Confirmation>,
}

/// Body of `POST /v1/pause`: new connections of a service wait until it resumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PauseRequest {
    /// Name of the service. All its listeners are paused.
    pub service: ServiceName,
    /// More services to pause in the same step. If one does not exist, none is paused.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub further_services: Vec<ServiceName>,
    /// The service resumes by itself after this time, 1 s to 24 h.
    #[serde(default = "default_pause_ms")]
    pub timeout_ms: u64,
    /// True to drain open connections: they are reset after `drain_timeout` of the service, at the
    /// latest after half of the pause.
    #[serde(default)]
    pub drain: bool,
    /// An earlier end of the drain, counted from this request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain_ms: Option<u64>,
    /// True to change only this balancer, and not those in `[peers]`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub local: bool,
    /// True for the pause of `lb handover`: it is local, and ends when the VIP has left this host.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub handover: bool,
}

const fn default_pause_ms() -> u64 {
    30_000
}

/// Body of `POST /v1/resume`: ends the pause of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ResumeRequest {
    /// Name of the service. All its listeners resume.
    pub service: ServiceName,
    /// More services to resume in the same step. If one does not exist, none resumes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub further_services: Vec<ServiceName>,
    /// True to change only this balancer, and not those in `[peers]`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub local: bool,
}

/// Answer to `POST /v1/pause` and `POST /v1/resume`: the services that have changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PauseResponse {
    /// One service for each listener. After `POST /v1/resume`, the list is empty if the service was
    /// not paused.
    pub services: Vec<ServiceName>,
    /// After `POST /v1/pause`: the services in the mode `http` whose writes wait, too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub held: Vec<ServiceName>,
    /// The answers of the other balancers. Empty without `[peers]`, and with `local`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<Confirmation>,
}

/// Body of `POST /v1/accept`: makes a server the leader of a cluster that was set up again,
/// although a newer term was seen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AcceptRequest {
    /// Pool of the server.
    pub pool: PoolName,
    /// Name of the server.
    pub server: ServerName,
    /// True to change only this balancer, and not those in `[peers]`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub local: bool,
}

/// Answer to `POST /v1/accept`: the new leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptResponse {
    /// Pool of the server.
    pub pool: PoolName,
    /// Name of the server.
    pub server: ServerName,
    /// Its term. Older terms are rejected from now on. `None`: it reports no term.
    pub term: Option<u64>,
    /// The answers of the other balancers. Empty without `[peers]`, and with `local`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<Confirmation>,
}
