//! The other balancers: the replication of connections, and what they report about themselves.

use std::collections::BTreeSet;
use std::net::IpAddr;

use lb_config::{PoolName, ServerName, ServiceName};
use serde::{Deserialize, Serialize};

use super::{Concern, DrainingStatus, Fitness, Grade, Status, Urgency};

/// State of the replication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerStatus {
    /// Address of the other balancer.
    pub address: IpAddr,
    /// Its version of `lb`, while it is connected and has another version than this balancer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other_version: Option<String>,
    /// True if both balancers report their connections to each other.
    pub connected: bool,
    /// True if this balancer has received all connections of the other balancer. They must be
    /// received again after the balancers reconnect, and after this balancer resets connections.
    pub synced: bool,
    /// Replication lag: the other balancer has confirmed every change that is older than this.
    pub updated_ms: Option<u64>,
    /// Why the balancers are not connected.
    pub problem: Option<String>,
    /// The kind of `problem`, if it matters for the VIP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<LinkFailure>,
    /// Open connections that this balancer forwards.
    pub connections: u64,
    /// How many of them would survive a failure of this host.
    pub replicated: u64,
    /// Connections that would not survive a failure of this host, by cause.
    pub missing: Vec<MissingConnections>,
    /// What the other balancer reports. `None`: it is not connected yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub report: Option<PeerReport>,
}

/// Why a connection to another balancer has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LinkFailure {
    /// Its host is off, or a firewall blocks the port.
    Blocked,
    /// Its agent runs, but does not have this host in `peers.balancers`.
    Unlisted,
}

/// What another balancer reports about itself, compared with this balancer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerReport {
    /// How well it can serve clients.
    pub fitness: Fitness,
    /// Time since `fitness` has changed.
    pub fitness_since_ms: u64,
    /// True if a command that this balancer knows has not arrived there yet.
    pub lacks_commands: bool,
    /// Its paused services.
    pub paused: BTreeSet<ServiceName>,
    /// Its targets with connections that are reset at a deadline, or whose reset is unfinished.
    pub draining: Vec<DrainingTarget>,
    /// The parts of its configuration that differ: `pool.kv`, `snat`. Empty with `other_version`.
    pub different_settings: Vec<String>,
    /// The pools in which it sees another leader.
    pub different_leaders: Vec<Difference>,
    /// The services with `algorithm = "first"` for which it would select another server.
    pub different_servers: Vec<Difference>,
}

/// A pool or a service for which two balancers have different servers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Difference {
    /// Name of the pool or the service.
    pub name: String,
    /// The server of this balancer, if it has one.
    pub here: Option<String>,
    /// The server of the other balancer, if it has one.
    pub there: Option<String>,
    /// Time since the balancers last agreed.
    pub since_ms: u64,
}

/// A target that still has connections during a drain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainingTarget {
    /// Name of the service.
    pub service: ServiceName,
    /// True if the target is for the reads of the service.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_for_reads: bool,
    /// Pool of the server. `None`: the service is no longer configured.
    pub pool: Option<PoolName>,
    /// Name of the server.
    pub server: ServerName,
    /// True if connections of local clients could not be reset, and still reach the server.
    pub reset_failed: bool,
}

impl DrainingTarget {
    /// Returns a message if the reset has failed.
    #[must_use]
    pub fn concern(&self) -> Option<Concern> {
        let Self {
            service, server, ..
        } = self;
        self.reset_failed.then(|| Concern {
            // An urgent message would move the VIP, which does not help these clients.
            urgency: Urgency::Soon,
            what: format!(
                "Local clients of {service} still use {server}, because lb cannot reset their connections."
            ),
            mend: "Restart these clients, which are probably in containers. `lb check --host` shows what \
                   lb lacks."
                .to_owned(),
            manual: "reference/local-clients.md#containers".to_owned(),
        })
    }
}

impl From<DrainingStatus> for DrainingTarget {
    fn from(target: DrainingStatus) -> Self {
        Self {
            service: target.service,
            is_for_reads: target.is_for_reads,
            pool: target.pool,
            server: target.server,
            reset_failed: false,
        }
    }
}

/// Connections that would end if this host failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingConnections {
    /// The cause, as a sentence about them or their server.
    pub reason: String,
    /// Number of connections.
    pub connections: u64,
}

impl PeerStatus {
    /// The reason for connections that were opened or reported a moment ago.
    pub const PENDING: &str = "they are not replicated yet";

    /// Returns the state before any message from the balancer at `address` has arrived.
    pub const fn new(address: IpAddr) -> Self {
        Self {
            address,
            other_version: None,
            connected: false,
            synced: false,
            updated_ms: None,
            problem: None,
            failure: None,
            connections: 0,
            replicated: 0,
            missing: Vec::new(),
            report: None,
        }
    }

    /// Adds connections that would end if this host failed. Counts with the same reason are added
    /// up.
    pub fn add_missing(&mut self, reason: &str, connections: u64) {
        if connections == 0 {
            return;
        }
        let mut known = self.missing.iter_mut();
        match known.find(|missing| missing.reason == reason) {
            Some(missing) => missing.connections += connections,
            None => self.missing.push(MissingConnections {
                reason: reason.to_owned(),
                connections,
            }),
        }
    }
}

impl Status {
    /// Returns the name of another balancer in a message, which ends with its address.
    #[must_use]
    pub fn name_peer(&self, address: IpAddr) -> String {
        match self.peers[..] {
            [_] => format!("the other balancer, {address}"),
            _ => format!("another balancer, {address}"),
        }
    }

    /// Returns one line with the state of all other balancers, or `None` without `[peers]`.
    pub fn describe_peers(&self) -> Option<String> {
        let peers = self.peers.iter().map(|peer| {
            let fitness = peer.report.as_ref().map(|report| &report.fitness);
            let state = match fitness.map(|fitness| (fitness.grade, fitness.has_vip)) {
                _ if !peer.connected => "not connected",
                None => "connected",
                Some((_, true)) => "has the VIP",
                Some((Grade::Fit, _)) => "standby",
                Some(_) => "impaired",
            };
            format!("{} {state}", peer.address)
        });
        let peers = peers.collect::<Vec<_>>().join(", ");
        (!peers.is_empty()).then(|| format!("peers: {peers}"))
    }
}
