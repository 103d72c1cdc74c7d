//! Options of services: which servers they use, how one is selected, how packets are forwarded,
//! and how connections are rejected.

use serde::Serialize;

use crate::words;

words! {
    /// Which servers of the pool a service may use.
    pub enum Route {
        /// The leader.
        Leader = "leader",
        /// The replicas.
        Replicas = "replicas",
        /// The replicas, or the leader if no replica is UP.
        ReplicasFirst = "replicas-first",
        /// Every server that is UP, with any role.
        Any = "any",
        /// The leader, or replicas that forward writes if the leader cannot be used.
        LeaderFirst = "leader-first",
    }
}

words! {
    /// The administrative state of a server.
    #[derive(Default)]
    pub enum AdminState {
        /// The server is used if its health checks pass.
        #[default]
        Ready = "ready",
        /// The server gets no new connections. Open ones may finish until a deadline.
        Drain = "drain",
        /// Maintenance: the server gets no new connections. `on_down` applies to open ones.
        Maint = "maint",
    }
}

words! {
    /// How a server is selected for a new connection.
    #[derive(Default)]
    pub enum Algorithm {
        /// Consistent hashing of the addresses and ports of client and service. Balancers with the
        /// same servers select the same one.
        #[default]
        Maglev = "maglev",
        /// Consistent hashing of the client address.
        SourceHash = "source-hash",
        /// Each server in turn.
        RoundRobin = "round-robin",
        /// A random server.
        Random = "random",
        /// Of two random servers, the one with fewer open connections.
        LeastConnections = "least-connections",
        /// Of two random servers, the one with the lower product of handshake time and load.
        LeastLatency = "least-latency",
        /// The first available server in the order of the configuration file. Only one server is
        /// used at a time.
        First = "first",
    }
}

impl Algorithm {
    /// Returns true for consistent hashing. For other algorithms, the table is a sequence in which
    /// each server appears in proportion to its weight.
    pub const fn is_consistent_hash(self) -> bool {
        match self {
            Self::Maglev | Self::SourceHash => true,
            Self::RoundRobin
            | Self::Random
            | Self::LeastConnections
            | Self::LeastLatency
            | Self::First => false,
        }
    }
}

words! {
    /// How packets are forwarded to the server.
    #[derive(Default)]
    pub enum Mode {
        /// Source and destination are translated. Works with any server.
        #[default]
        Nat = "nat",
        /// The server runs on the balancer's own host.
        Local = "local",
        /// Direct server return: only the Ethernet addresses change. The server has the VIP and
        /// answers the client directly.
        Dsr = "dsr",
        /// IP-in-IP tunnel. The server has the VIP and answers the client directly.
        Ipip = "ipip",
        /// The agent accepts the connection, and opens another one to the server. Works on any
        /// network path.
        Proxy = "proxy",
        /// The agent reads HTTP requests, and selects a server for each one. The targets of such a
        /// service have the mode `proxy`.
        Http = "http",
    }
}

impl Mode {
    /// Returns true if the agent accepts all connections.
    pub const fn is_proxy(self) -> bool {
        matches!(self, Self::Proxy | Self::Http)
    }

    /// Returns the mode that a service gets on a host without the kernel program.
    #[must_use]
    pub const fn without_kernel(self) -> Self {
        if self.is_proxy() { self } else { Self::Proxy }
    }

    /// Returns the mode of a service's targets.
    #[must_use]
    pub const fn of_targets(self) -> Self {
        if self.is_proxy() { Self::Proxy } else { self }
    }

    /// Returns true if the port of the server may differ from that of the service.
    pub const fn translates_ports(self) -> bool {
        match self {
            Self::Nat | Self::Local | Self::Proxy | Self::Http => true,
            Self::Dsr | Self::Ipip => false,
        }
    }
}

words! {
    /// How a new connection is rejected.
    #[derive(Default)]
    pub enum RejectAction {
        /// With a RST.
        #[default]
        Reset = "reset",
        /// The SYN is dropped. The client retransmits it after 1 s.
        Drop = "drop",
    }
}

words! {
    /// When new connections wait in the queue of a service.
    #[derive(Default)]
    pub enum QueueWhen {
        /// If no server is available or a limit is reached.
        #[default]
        Unavailable = "unavailable",
        /// Only if a limit is reached. Without a server, connections are rejected immediately.
        Full = "full",
    }
}

words! {
    /// Whether clients in a prefix may connect.
    pub enum Access {
        /// They may connect.
        Allow = "allow",
        /// They are rejected.
        Deny = "deny",
    }
}

words! {
    /// What happens to connections to a server that has lost the required role (`on_change`), or
    /// that is DOWN or in maintenance (`on_down`).
    pub enum ConnectionAction {
        /// They are reset immediately, including idle connections.
        Reset = "reset",
        /// They may continue for `drain_timeout` and are reset after that.
        Drain = "drain",
        /// They may continue without a limit.
        Keep = "keep",
        /// They continue until another server could have taken them for a grace time, and are then
        /// drained.
        Move = "move",
        /// The same, but only idle ones are closed, and none is reset.
        MoveIdle = "move-idle",
    }
}

/// The values of `on_down`, where `None` lets the cause decide.
impl crate::word::Word for Option<ConnectionAction> {
    const ALL: &'static [Self] = {
        use ConnectionAction::{Drain, Keep, Move, MoveIdle, Reset};
        &[
            None,
            Some(Reset),
            Some(Drain),
            Some(Keep),
            Some(Move),
            Some(MoveIdle),
        ]
    };

    fn word(self) -> &'static str {
        self.map_or("auto", ConnectionAction::word)
    }
}

words! {
    /// What happens to a connection when `idle_timeout` expires.
    pub enum OnIdle {
        /// Both ends are reset.
        Reset = "reset",
        /// It is removed from the connection table. Each end notices when it sends the next packet.
        Remove = "remove",
    }
}

words! {
    /// How clients on the balancer's own host reach the servers.
    pub enum LocalPath {
        /// `connect()` gets the address of a server. Only clients that wait use the proxy.
        Connect = "connect",
        /// Through the proxy, which tries another server or waits if the server does not answer.
        Proxy = "proxy",
    }
}

/// Limits for each client address of a service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct SourceLimits {
    /// New connections per second. `None`: no limit.
    #[serde(flatten)]
    pub rate: Option<Rate>,
    /// Open connections. `None`: no limit.
    pub connections: Option<u32>,
}

/// A token bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Rate {
    /// Average number of new connections per second.
    #[serde(rename = "rate")]
    pub per_second: u32,
    /// Number of connections that can be opened at once after an idle period.
    pub burst: u32,
}

impl ConnectionAction {
    /// Returns the default `on_change` for this route. Writes would fail on a former leader, so
    /// their connections are reset. Reads can continue, but the connection pool of a database client
    /// would never leave the server by itself. Only a limit that the operator has added or
    /// tightened justifies a reset of readers.
    pub(crate) const fn default_on_change(
        route: Route,
        is_known_system: bool,
        (has_max_lag, has_own_max_lag): (bool, bool),
    ) -> Self {
        match route {
            Route::Leader => Self::Reset,
            Route::Replicas | Route::ReplicasFirst | Route::Any if has_own_max_lag => Self::Move,
            Route::Replicas | Route::ReplicasFirst if is_known_system => Self::MoveIdle,
            Route::Any if has_max_lag => Self::MoveIdle,
            Route::Replicas | Route::ReplicasFirst | Route::Any | Route::LeaderFirst => Self::Keep,
        }
    }
}
