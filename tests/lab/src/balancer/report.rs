//! The parts of `lb`'s JSON output that the lab and the tests use. The field names are the ones
//! that users depend on.

use std::net::SocketAddr;

use serde::Deserialize;
use serde::de::IgnoredAny;

/// Output of `lb status --json`.
#[derive(Debug, Clone, Deserialize)]
pub struct Status {
    /// Process ID of the agent.
    pub pid: u32,
    /// The cgroup with the processes that are load balanced in `connect()`.
    pub cgroup: Option<String>,
    /// All services.
    pub services: Vec<Service>,
    /// All pools.
    pub pools: Vec<Pool>,
    /// Problems that keep clients from reaching the VIPs.
    #[serde(default)]
    pub problems: Vec<String>,
    /// Replication of connections, if another balancer is configured.
    #[serde(default)]
    pub peer: Option<Peer>,
    /// Replication to each other balancer.
    #[serde(default)]
    pub peers: Vec<Peer>,
    /// Number of open connections that pass through the proxy.
    #[serde(default)]
    pub proxied: u64,
}

/// Replication of connections in [`Status`].
#[derive(Debug, Clone, Deserialize)]
pub struct Peer {
    /// True if this balancer reports its connections to the other one.
    pub connected: bool,
    /// True if all connections of the other balancer were received.
    pub synced: bool,
    /// Connections that would survive a failure of this balancer.
    pub replicated: u64,
    /// Connections that would not survive a failure of this balancer, by cause.
    pub missing: Vec<MissingConnections>,
    /// Why the balancers are not connected.
    pub problem: Option<String>,
}

/// An entry of [`Peer::missing`]: connections that the other balancer does not have.
#[derive(Debug, Clone, Deserialize)]
pub struct MissingConnections {
    /// Why the other balancer does not have these connections.
    pub reason: String,
    /// Number of connections.
    pub connections: u64,
}

impl Status {
    /// Returns the number of connections in the queues of all services.
    pub fn waiting(&self) -> u64 {
        let queues = self.services.iter().flat_map(|service| &service.queue);
        queues.map(|queue| queue.waiting).sum()
    }

    /// Returns the names of the servers that get new connections of a service.
    pub fn targets(&self, service: &str) -> Vec<&str> {
        self.services
            .iter()
            .filter(|candidate| candidate.name == service)
            .flat_map(|service| &service.targets)
            .map(|target| target.server.as_str())
            .collect()
    }
}

/// A service in [`Status`].
#[derive(Debug, Clone, Deserialize)]
pub struct Service {
    /// Name of the service.
    pub name: String,
    /// `serving` or `no-target`.
    pub state: String,
    /// The mode of new connections.
    #[serde(default)]
    pub mode: String,
    /// The servers that get new connections.
    pub targets: Vec<Target>,
    /// The queue, as soon as it can admit connections.
    pub queue: Option<Queue>,
}

/// The queue of a service in [`Status`].
#[derive(Debug, Clone, Deserialize)]
pub struct Queue {
    /// Number of connections that are currently waiting.
    pub waiting: u64,
    /// Number of connections that the queue has rejected.
    #[serde(default)]
    pub rejected: u64,
}

/// A target in [`Service`].
#[derive(Debug, Clone, Deserialize)]
pub struct Target {
    /// Target ID in the kernel's tables.
    pub id: u32,
    /// Name of the server.
    pub server: String,
    /// Open connections, as of the last sweep of the connection table.
    pub connections: u64,
}

/// A pool in [`Status`].
#[derive(Debug, Clone, Deserialize)]
pub struct Pool {
    /// Name of the pool.
    pub name: String,
    /// Name of the leader.
    pub leader: Option<String>,
    /// Term of the leader.
    pub term: Option<u64>,
    /// The problem that `lb` reports for the pool, if any.
    pub problem: Option<String>,
    /// All servers.
    pub servers: Vec<Server>,
}

/// A server in [`Pool`].
#[derive(Debug, Clone, Deserialize)]
pub struct Server {
    /// Name of the server.
    pub name: String,
    /// Service address.
    pub address: SocketAddr,
    /// `UP`, `DOWN`, `DRAIN` or `MAINT`.
    pub state: String,
    /// `leader`, `replica` or `unknown`.
    pub role: String,
    /// The last term that the server reported.
    pub term: Option<u64>,
    /// Why there is no route to the server.
    #[serde(default)]
    pub unreachable: Option<String>,
    /// Present when the first check has ended.
    check: Option<IgnoredAny>,
}

impl Server {
    /// Returns true if a check has found the server down. It is also `DOWN` before its first check.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.state == "DOWN" && self.check.is_some()
    }
}

/// Output of `lb stats --json`.
#[derive(Debug, Clone, Deserialize)]
pub struct Stats {
    /// Packets by verdict and reason.
    pub verdicts: Vec<VerdictCount>,
    /// Connections by service.
    pub services: Vec<ServiceCount>,
    /// Traffic by target.
    pub targets: Vec<TargetCount>,
    /// Counters of the connection log, if it is enabled.
    #[serde(default)]
    pub connection_log: Option<ConnectionLogCount>,
}

/// Counters of the connection log.
#[derive(Debug, Clone, Copy, Deserialize)]
pub struct ConnectionLogCount {
    /// Log lines written, or still to be written.
    pub lines: u64,
    /// Log lines lost.
    pub lost: u64,
}

impl Stats {
    /// Returns the number of packets with this verdict reason.
    pub fn packets(&self, reason: &str) -> u64 {
        let with_reason = self
            .verdicts
            .iter()
            .filter(|verdict| verdict.reason == reason);
        with_reason.map(|verdict| verdict.packets).sum()
    }

    /// Returns the counters of a service. They are zero if the service does not exist.
    pub fn service(&self, name: &str) -> ServiceCount {
        let mut services = self.services.iter();
        let found = services.find(|service_stats| service_stats.service == name);
        found.cloned().unwrap_or_default()
    }
}

/// A service in [`Stats`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct ServiceCount {
    /// Name of the service.
    pub service: String,
    /// Accepted connections.
    pub connections: u64,
    /// Rejected connections.
    pub refused: u64,
}

/// A verdict in [`Stats`].
#[derive(Debug, Clone, Deserialize)]
pub struct VerdictCount {
    /// Verdict reason.
    pub reason: String,
    /// `pass`, `transmit`, `reset`, `notify` or `drop`.
    pub action: String,
    /// Number of packets.
    pub packets: u64,
}

/// A target in [`Stats`].
#[derive(Debug, Clone, Deserialize)]
pub struct TargetCount {
    /// Name of the service.
    pub service: String,
    /// Name of the server.
    pub server: String,
    /// Open connections.
    pub open: u64,
    /// All connections since the start.
    pub connections: u64,
    /// Packets from clients to the server.
    pub packets_in: u64,
    /// Packets from the server to clients.
    pub packets_out: u64,
    /// Bytes from clients to the server.
    pub bytes_in: u64,
    /// Bytes from the server to clients.
    pub bytes_out: u64,
}

/// Output of `lb flows --json`.
#[derive(Debug, Clone, Deserialize)]
pub struct Flows {
    /// The connections, up to the limit of the command.
    pub flows: Vec<Flow>,
    /// Total number of connections.
    pub total: u64,
}

/// A connection in [`Flows`].
#[derive(Debug, Clone, Deserialize)]
pub struct Flow {
    /// Name of the service.
    pub service: String,
    /// Address and port of the client.
    pub client: String,
    /// Address and port that the server sees as its client.
    pub snat: String,
    /// Name of the server.
    pub server_name: String,
    /// Connection state in the kernel.
    pub state: String,
}

/// Output of `lb trace --json`: the predicted result for a connection.
#[derive(Clone, Debug, Deserialize)]
pub struct TraceResult {
    /// Exit code of the command.
    #[serde(default)]
    pub code: i32,
    /// `served`, `refused`, `dropped`, `passed` or `unknown`.
    pub outcome: String,
    /// Verdict reason, with the same name as in `lb stats`.
    pub reason: Option<String>,
    /// The server that would get the connection.
    pub server: Option<TraceServer>,
    /// The steps of the decision.
    pub steps: Vec<TraceStep>,
    /// Shares of the servers for other clients.
    pub shares: Vec<serde_json::Value>,
}

/// The server in [`TraceResult`].
#[derive(Clone, Debug, Deserialize)]
pub struct TraceServer {
    /// Name of the server.
    pub name: String,
    /// Address and port that the server would see as its client.
    pub snat: String,
}

/// A step of [`TraceResult`].
#[derive(Clone, Debug, Deserialize)]
pub struct TraceStep {
    /// Result of the step.
    pub found: String,
}
