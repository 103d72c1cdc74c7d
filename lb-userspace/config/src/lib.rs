//! The validated configuration. The engine and the `shell` use it without further checks.
//!
//! A [`Config`] that was read from a file follows all rules of `docs/configuration.md`: all
//! references between tables exist, addresses are usable, listeners are unique, durations are in
//! range, and everything fits the kernel's tables. This crate only reads the configuration file
//! itself. `cli` applies the options of the command line.

mod byte_escapes;
mod change;
mod check;
mod check_settings;
mod condition;
mod credentials;
mod cross_checks;
mod discover;
mod endpoint;
mod environment;
mod fields;
mod file;
mod host;
mod limits;
mod listen;
mod log;
mod misplaced_key;
mod name;
mod other_balancers;
mod overrides;
mod pauses;
mod peers;
mod policy;
mod pool;
pub mod print;
mod problem;
mod response_condition;
mod role;
pub mod secrets;
mod service;
pub mod slot_count;
mod syntax;
pub mod text;
pub mod toml_text;
pub mod value;
mod web;
pub mod word;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

pub use change::Change;
pub use check_settings::{
    AgentCheck, Breaker, Check, CheckKind, InitState, Method, Observe, RoleCheck, RolePage,
    RoleRequest, RoleSource, ServerCheck, StatusRange,
};
pub use credentials::{
    FileReference, Header, HeaderSource, RESERVED_HEADERS, Tls, parse_header_value,
};
pub use discover::{Discover, HostLookups, MEMBERS_MAX, Member, Template};
pub use endpoint::Endpoint;
pub use host::{Host, HostServers, ResolvedAddresses, ResolvedHosts};
use ipnet::IpNet;
pub use limits::{FILE_MAX, read_file};
pub use log::{Facility, LineFormat, LineHeader, Log, LogOutput, LoggedConnections};
pub use name::{NAME_LENGTH_MAX, PoolName, ServerName, ServiceName, is_valid_name};
pub use other_balancers::Program;
pub use overrides::{Clock, Override, Overrides, ServerKey};
pub use pauses::{Pause, Pauses};
pub use peers::{ActiveBalancers, Peers};
pub use policy::{
    Access, AdminState, Algorithm, ConnectionAction, Mode, OnIdle, QueueWhen, Rate, RejectAction,
    Route, SourceLimits,
};
pub use problem::{LoadError, Problem, explain_io_error};
pub use response_condition::{
    Condition, Expected, Extractor, JsonTest, ParsedResponse, Pattern, Regex,
};
pub use secrets::Secrets;
use serde::Serialize;
pub use web::{Certificate, Web};

/// The configuration of one agent.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Config {
    /// The network interfaces to attach to. If empty, the command line has to name them, or
    /// `cgroup` selects local clients.
    #[serde(rename = "interface")]
    pub interfaces: Vec<String>,
    /// The processes on this host that are balanced in `connect()`.
    #[serde(serialize_with = "print::cgroup")]
    pub cgroup: LocalClients,
    /// The hook in the kernel that the program is attached to.
    pub hook: Hook,
    /// Which program adds the VIPs to the host.
    pub vips: Vips,
    /// What happens to the data path when the agent is stopped.
    pub on_stop: OnStop,
    /// The sizes of the kernel's connection tables.
    pub limits: Limits,
    /// When the kernel's connection tables remove connections that are not open.
    pub timeouts: Timeouts,
    /// The source addresses and ports of connections to the servers.
    pub snat: Snat,
    /// The pair of balancers that this one belongs to, or `None` if connections are not replicated.
    pub peers: Option<Peers>,
    /// The port for metrics, the web page and the API.
    pub web: Web,
    /// The connection log.
    pub log: Log,
    /// The named sets of servers.
    #[serde(rename = "pool")]
    pub pools: BTreeMap<PoolName, Pool>,
    /// The services that clients connect to. Never empty.
    #[serde(rename = "service")]
    pub services: BTreeMap<ServiceName, Service>,
}

impl Config {
    /// Returns true if a network interface or a cgroup is configured. With neither, `lb` gets no
    /// connections.
    pub fn has_clients(&self) -> bool {
        !self.interfaces.is_empty() || self.cgroup.cgroup().is_some()
    }
}

/// The processes on the balancer's own host that are balanced in `connect()`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum LocalClients {
    /// All processes in the balancer's network namespace, provided that this is the host's own
    /// namespace and that the kernel can balance and reset their connections.
    #[default]
    SameNetwork,
    /// None.
    None,
    /// The processes in the cgroup with this path in `/proc/PID/cgroup`, in any network namespace.
    Cgroup(String),
}

impl LocalClients {
    /// Returns the path of the configured cgroup.
    pub fn cgroup(&self) -> Option<&str> {
        match self {
            Self::Cgroup(path) => Some(path),
            Self::SameNetwork | Self::None => None,
        }
    }
}

words! {
    /// The hook in the kernel that the program is attached to. If the driver does not support the
    /// configured hook, that is an error: there is no silent fallback.
    #[derive(Default)]
    pub enum Hook {
        /// The agent selects the fastest hook that works, and logs which one and why.
        #[default]
        Auto = "auto",
        /// In the driver, before a socket buffer is allocated. The fastest hook.
        XdpNative = "xdp-native",
        /// In the receive path of the network stack, for drivers without native XDP.
        XdpGeneric = "xdp-generic",
        /// At TC ingress. The fastest hook for virtual interfaces.
        Tc = "tc",
    }
}

words! {
    /// Which program adds the VIPs to the host, announces them and removes them.
    #[derive(Default)]
    pub enum Vips {
        /// The agent, while it runs.
        #[default]
        Managed = "managed",
        /// Another program that decides which balancer has them, such as keepalived or a routing
        /// daemon. Packets to the VIPs are balanced even if this host does not have the addresses.
        External = "external",
    }
}

words! {
    /// What happens to the data path when the agent is stopped.
    #[derive(Default)]
    pub enum OnStop {
        /// It is detached, and all connections are lost.
        #[default]
        Detach = "detach",
        /// It continues to forward packets, and the next agent adopts it. Used for upgrades.
        Leave = "leave",
    }
}

/// The sizes of the kernel's connection tables. They cannot change while the maps exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Limits {
    /// Open connections. If the table is full, new connections are rejected. No open connection is
    /// evicted.
    pub connections: u32,
    /// Unfinished handshakes. If the table is full, the oldest are replaced.
    pub half_open: u32,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections: 131_072,
            half_open: 16_384,
        }
    }
}

/// How long the kernel's connection tables keep connections that are not open. For open ones,
/// see `idle_timeout` of the service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Timeouts {
    /// An unfinished handshake. Linux gives up on a SYN after 127 to 131 s, and retransmits it
    /// for the last time after half of that time.
    #[serde(serialize_with = "print::duration")]
    pub half_open: Duration,
    /// A connection that the client closed first. Packets may still arrive late.
    #[serde(serialize_with = "print::duration")]
    pub fin: Duration,
    /// A connection that was reset. Packets restart the timeout, because the RST may be forged
    /// and ignored by both ends.
    #[serde(serialize_with = "print::duration")]
    pub reset: Duration,
    /// A connection that the server closed first. A Linux server keeps the connection in TIME_WAIT
    /// for this time, and the source port cannot be reused until then.
    #[serde(serialize_with = "print::duration")]
    pub rest: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            half_open: Duration::from_secs(130),
            fin: Duration::from_secs(10),
            reset: Duration::from_secs(10),
            rest: Duration::from_secs(60),
        }
    }
}

/// The source addresses and ports of connections to the servers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Snat {
    /// The IPv4 and IPv6 source addresses, in the order of the configuration file. If there is none
    /// for an address family, the balancer uses the address that the host itself would use to reach
    /// the server.
    pub addresses: Vec<IpAddr>,
    /// Source ports. The default is below Linux's ephemeral range (32768 to 60999), which remains
    /// free for the host's own connections.
    #[serde(serialize_with = "print::port_range")]
    pub ports: RangeInclusive<u16>,
}

impl Default for Snat {
    fn default() -> Self {
        Self {
            addresses: Vec::new(),
            ports: 1024..=32_767,
        }
    }
}

/// A named set of servers, with their health checks.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Pool {
    /// The pool's name: `kv` in `[pool.kv]`.
    #[serde(skip)]
    pub name: PoolName,
    /// The health check.
    pub check: Check,
    /// How the servers report their role.
    pub role: Option<RoleCheck>,
    /// Slow start: how long a recovered server takes to reach its full share of new connections.
    /// `None`: no slow start.
    #[serde(serialize_with = "print::duration")]
    pub slow_start: Option<Duration>,
    /// Maximum time between two DNS lookups of a host name.
    #[serde(serialize_with = "print::duration")]
    pub dns_interval: Duration,
    /// How to get the member list from the cluster. If it is `None`, the pool uses the servers in
    /// the configuration file.
    pub discover: Option<Discover>,
    /// The servers, in the order of the configuration file. Names and addresses are unique. The
    /// list is only empty if none of the host names has been resolved yet.
    #[serde(skip)]
    pub servers: Vec<Server>,
    /// The configured servers that have a host name as their address.
    #[serde(skip)]
    pub host_servers: Vec<HostServers>,
}

/// A server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Server {
    /// Unique within the pool.
    pub name: ServerName,
    /// The destination of clients' connections.
    pub address: SocketAddr,
    /// The host name that was resolved to this address, or `None` if the address was given as an IP
    /// address.
    #[serde(skip)]
    pub host: Option<Host>,
    /// The destination of health checks.
    #[serde(rename = "check_port", serialize_with = "print::port")]
    pub check_address: SocketAddr,
    /// The address for agent checks. `None`: no agent checks.
    #[serde(rename = "agent_port", serialize_with = "print::port")]
    pub agent_address: Option<SocketAddr>,
    /// Its share of new connections, relative to other servers. Default 1.
    pub weight: u32,
    /// Maximum number of open connections, for each service that uses the server. `None`: no limit.
    pub max_connections: Option<u32>,
    /// If true, the server is only used if no other server is available.
    pub backup: bool,
    /// Settings that differ from the health check of the pool.
    #[serde(flatten)]
    pub check: ServerCheck,
    /// The administrative state, set by an operator at run time.
    #[serde(skip)]
    pub admin: AdminState,
    /// With [`AdminState::Drain`]: when it began, and its deadline.
    #[serde(skip)]
    pub drain: Option<Drain>,
}

/// An operator's command to drain a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Drain {
    /// When the command was given.
    pub since: Instant,
    /// How long open connections may continue. Defaults to the service's `drain_timeout`.
    pub deadline: Option<Duration>,
}

impl Server {
    /// Default of `weight`.
    pub const WEIGHT: u32 = 1;

    /// Returns a server with this name and address and the default settings.
    pub fn new(
        name: ServerName,
        address: SocketAddr,
        check_port: Option<u16>,
        agent_port: Option<u16>,
    ) -> Self {
        Self {
            name,
            address,
            host: None,
            check_address: SocketAddr::new(address.ip(), check_port.unwrap_or(address.port())),
            agent_address: agent_port.map(|port| SocketAddr::new(address.ip(), port)),
            weight: Self::WEIGHT,
            max_connections: None,
            backup: false,
            check: ServerCheck::default(),
            admin: AdminState::Ready,
            drain: None,
        }
    }

    /// Returns the server with another name and address, and the same settings.
    #[must_use]
    pub fn with_address(
        self,
        name: ServerName,
        address: SocketAddr,
        check_port: Option<u16>,
        agent_port: Option<u16>,
    ) -> Self {
        let resolved = Self::new(name, address, check_port, agent_port);
        Self {
            name: resolved.name,
            address: resolved.address,
            check_address: resolved.check_address,
            agent_address: resolved.agent_address,
            ..self
        }
    }
}

/// An address and port that clients connect to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Service {
    /// The service's name: `kv-write` in `[service.kv-write]`.
    #[serde(skip)]
    pub name: ServiceName,
    /// The VIP and port. They are unique among all services, and never the address of a server.
    pub listen: SocketAddr,
    /// The destination port of connections to the servers. Defaults to the port in each server's
    /// address.
    pub server_port: Option<u16>,
    /// A key of [`Config::pools`].
    pub pool: PoolName,
    /// The servers of the pool that the service may use. All routes except `any` need a pool with
    /// roles.
    pub route: Route,
    /// How a server is selected for a new connection. Not used with the route `leader`, which has
    /// only one server.
    pub algorithm: Algorithm,
    /// How long a returning client is sent to the same server, even if the set of servers has
    /// changed. Only with `source-hash`.
    #[serde(serialize_with = "print::duration")]
    pub affinity: Option<Duration>,
    /// For services with one server at a time: whether a preferred server takes over again after it
    /// has recovered. Default true.
    pub failback: bool,
    /// How packets are forwarded to the servers.
    pub mode: Mode,
    /// Maximum number of open connections. `None`: no limit.
    pub max_connections: Option<u32>,
    /// How new connections are rejected if no server is available. Default `reset`.
    pub on_no_target: RejectAction,
    /// How new connections are rejected if a limit is reached or a table is full.
    pub on_full: RejectAction,
    /// How long a new connection waits if no server is available or a limit is reached. If this is
    /// zero, the connection is rejected immediately.
    #[serde(serialize_with = "print::duration")]
    pub queue_timeout: Duration,
    /// When new connections wait. Default `unavailable`.
    pub queue_when: QueueWhen,
    /// How many connections may wait at the same time.
    pub max_queue: u32,
    /// How many other servers are tried if a server refuses a connection or does not respond:
    /// 0 to 3.
    pub retries: u8,
    /// Limits for each client address.
    pub source: SourceLimits,
    /// Which clients may connect. The longest matching prefix decides. All prefixes have the
    /// address family of the service.
    #[serde(flatten, serialize_with = "print::rules")]
    pub rules: BTreeMap<IpNet, Access>,
    /// What happens to connections to a server that no longer has the role for the route. Default:
    /// `reset` for `leader`, else `keep`.
    pub on_change: ConnectionAction,
    /// What happens to connections to a server that is DOWN. Default `reset`.
    pub on_down: ConnectionAction,
    /// How long connections to a draining server may continue before they are reset.
    #[serde(serialize_with = "print::duration")]
    pub drain_timeout: Duration,
    /// A connection expires if it has no packets for this time. Default 350 s, as in other network
    /// load balancers.
    #[serde(serialize_with = "print::duration")]
    pub idle_timeout: Duration,
    /// What happens to an expired connection. Default `reset`.
    pub on_idle: OnIdle,
    /// The pause that an operator has set at run time, or `None` if the service is not paused.
    #[serde(skip)]
    pub pause: Option<Pause>,
}

impl Service {
    /// Default of `idle_timeout`.
    pub const IDLE_TIMEOUT: Duration = Duration::from_secs(350);

    /// Default of `drain_timeout`.
    pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

    /// Maximum of `queue_timeout`. Clients give up earlier: Linux after about two minutes.
    pub const QUEUE_TIMEOUT_MAX: Duration = Duration::from_mins(10);

    /// Default of `max_queue`.
    pub const MAX_QUEUE: u32 = 10_000;

    /// Default and maximum of `retries`. HAProxy has the same default. The kernel program can only
    /// remember this many servers that a connection has already tried.
    pub const RETRIES: u8 = 3;

    /// Returns the destination of the service's connections to the server with this address.
    pub fn server_address(&self, address: SocketAddr) -> SocketAddr {
        let port = self.server_port.unwrap_or(address.port());
        SocketAddr::new(address.ip(), port)
    }

    /// Returns the access of clients that match no rule: denied if any rule allows a prefix, else
    /// allowed. `None` if there are no rules.
    pub fn default_access(&self) -> Option<Access> {
        let mut rules = self.rules.values();
        let default = match rules.any(|&access| access == Access::Allow) {
            true => Access::Deny,
            false => Access::Allow,
        };
        (!self.rules.is_empty()).then_some(default)
    }
}
