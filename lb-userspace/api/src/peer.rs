//! Replication of connections to the other balancer of a pair.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// State of the replication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerStatus {
    /// Address of the other balancer.
    pub address: IpAddr,
    /// True if both balancers report their connections to each other.
    pub connected: bool,
    /// True if this balancer has received all connections of the other balancer. They must be
    /// received again after the balancers reconnect, and after this balancer resets connections.
    pub synced: bool,
    /// Replication lag: the other balancer has confirmed every change that is older than this.
    pub updated_ms: Option<u64>,
    /// Why the balancers are not connected.
    pub problem: Option<String>,
    /// Open connections that this balancer forwards.
    pub connections: u64,
    /// How many of them would survive a failure of this host.
    pub replicated: u64,
    /// Connections that would not survive a failure of this host, by cause.
    pub missing: Vec<MissingConnections>,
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
            connected: false,
            synced: false,
            updated_ms: None,
            problem: None,
            connections: 0,
            replicated: 0,
            missing: Vec::new(),
        }
    }

    /// Returns true if this balancer has just started or was isolated, and is still receiving the
    /// connections of the other balancer. If this balancer got the VIPs now, clients would lose
    /// connections. `has_servers_since_ms` is how long it has had a server that is UP.
    pub(super) const fn is_waiting_for_sync(&self, has_servers_since_ms: u64) -> bool {
        const WAIT_MAX_MS: u64 = 30_000;
        /// The wait if the balancers are not connected. It is not 0, because the first attempts to
        /// connect may fail after a host has started.
        const WAIT_MAX_WITH_PROBLEM_MS: u64 = 5_000;
        /// After a server comes UP, this balancer requests the connections to it from the other
        /// balancer within this time.
        const WAIT_MIN_MS: u64 = 500;
        if self.connected && has_servers_since_ms < WAIT_MIN_MS {
            return true;
        }
        let wait_max_ms = match self.problem {
            Some(_) => WAIT_MAX_WITH_PROBLEM_MS,
            None => WAIT_MAX_MS,
        };
        !self.synced && has_servers_since_ms < wait_max_ms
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
