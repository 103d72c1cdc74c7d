//! The whole configuration, and the settings that apply to all services.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use ipnet::IpNet;
use optfield::optfield;
use serde::Serialize;

use super::{HaproxySocket, LocalPath, Log, Mode, Peers, Pool, Service, Web, print};
use crate::base::name::{PoolName, ServiceName};
use crate::words;

/// The configuration of one agent.
#[optfield(pub FileKeys, doc = "The keys that a file sets.", attrs = add(derive(Default)), field_doc, field_attrs)]
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Config {
    /// The network interfaces to attach to. If the file names none, see
    /// [`Config::needs_default_interfaces`].
    #[serde(rename = "interface")]
    pub interfaces: Vec<String>,
    /// True if the agent has selected `interfaces`, so the file excludes no interface.
    #[serde(skip)]
    pub has_default_interfaces: bool,
    /// True if the tables have no room for some listeners of [`Config::expand_wildcards`].
    #[serde(skip)]
    pub omits_addresses: bool,
    /// The clients that `allow = "private"` admits, after [`Config::expand_private`].
    #[serde(skip)]
    pub private_clients: BTreeSet<IpNet>,
    /// The processes on this host that are balanced in `connect()`.
    #[serde(serialize_with = "print::cgroup")]
    pub cgroup: LocalClients,
    /// The hook in the kernel that the program is attached to.
    pub hook: Hook,
    /// Whether the host's firewall judges new connections.
    pub firewall: Firewall,
    /// Whether the agent probes the kernel path to each server.
    pub path_check: bool,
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
    /// The group of balancers that this one belongs to, or `None` if connections are not replicated.
    pub peers: Option<Peers>,
    /// The port for metrics, the web page and the API.
    pub web: Web,
    /// The socket with the commands of HAProxy.
    pub haproxy_socket: HaproxySocket,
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
    /// Returns true if the file lets programs in other network namespaces connect directly to a server.
    pub fn steers_containers(&self) -> bool {
        let is_direct =
            |it: &Service| !it.mode.is_proxy() && self.local_path(it) == LocalPath::Connect;
        self.cgroup.cgroup().is_some() && self.services.values().any(is_direct)
    }

    /// Returns how the file lets clients on this host reach the servers. An agent without an interface
    /// often runs in a pod, and the next pod cannot take over the connections of the proxy.
    pub fn local_path(&self, service: &Service) -> LocalPath {
        match service.local_clients {
            Some(path) => path,
            None if service.mode != Mode::Http && self.serves_only_local_clients() => {
                LocalPath::Connect
            }
            None => LocalPath::Proxy,
        }
    }

    /// Returns true if the agent must select the network interfaces. A cgroup without an interface
    /// means that all clients are on this host, unless a service listens on all addresses.
    pub fn needs_default_interfaces(&self) -> bool {
        // This is asked for each service, so the search comes last.
        let has_wildcard = || self.services.values().any(|it| it.vip().is_none());
        self.interfaces.is_empty() && (self.cgroup.cgroup().is_none() || has_wildcard())
    }

    /// Returns true if the hook `none` changes nothing on a host with these addresses and without an
    /// Ethernet interface: the proxy serves everything, and no VIP has to be added.
    pub fn can_run_without_interface(&self, host_addresses: &[IpAddr]) -> bool {
        let is_missing = |vip: IpAddr| !vip.is_loopback() && !host_addresses.contains(&vip);
        let mut vips = self.services.values().filter_map(Service::vip);
        let adds_vips = self.vips == Vips::Managed && vips.any(is_missing);
        let mut services = self.services.values();
        self.hook == Hook::Auto
            && self.peers.is_none()
            && self.cgroup.cgroup().is_none()
            && services.all(|service| service.mode.is_proxy())
            && !adds_vips
    }

    /// Returns true if source addresses are configured, and all of them are VIPs.
    pub fn sends_only_from_vips(&self) -> bool {
        let is_vip = |&address: &IpAddr| {
            let mut services = self.services.values();
            services.any(|service| service.vip() == Some(address))
        };
        !self.snat.addresses.is_empty() && self.snat.addresses.iter().all(is_vip)
    }

    /// Returns true if the kernel program lets the host's firewall judge new connections. Without
    /// an interface, the program gets no packet, so its services need no port of the host.
    pub fn obeys_firewall(&self) -> bool {
        self.firewall == Firewall::Obey && !self.serves_only_local_clients()
    }

    /// Returns true if the proxy serves the connections to `service` that the kernel path cannot take.
    /// Servers that see the client's address may rely on it, so their services must allow this.
    pub fn has_fallback(&self, service: &Service) -> bool {
        self.obeys_firewall() && service.proxy_fallback.unwrap_or(service.mode == Mode::Nat)
    }

    /// Returns true if `service` also has clients behind interfaces without the kernel program.
    pub fn serves_other_interfaces(&self, service: &Service) -> bool {
        service.mode.is_proxy() || self.has_default_interfaces && self.has_fallback(service)
    }

    /// Returns true if the proxy may take all new connections of a service of the kernel path. It would
    /// accept them on any interface.
    pub fn may_take_proxy(&self, service: &Service) -> bool {
        service.mode == Mode::Nat && self.serves_other_interfaces(service)
    }

    /// Returns a message for each pool whose clients go to the port of its cluster manager, such as
    /// Patroni's API. All checks pass then, but no client works.
    pub fn suspicious_ports(&self) -> impl Iterator<Item = String> {
        self.services.values().filter(|it| it.is_configured()).filter_map(|service| {
            let pool = self.pools.get(&service.pool)?;
            // Only such a manager has checks over HTTP, and sessions in another protocol.
            let is_managed = pool.sessions.is_some() && pool.check.kind.protocol().is_none();
            let hosts = pool.host_servers.iter().filter_map(|it| it.host.port());
            let mut ports = pool.servers.iter().map(|it| it.address.port()).chain(hosts);
            let port = pool.check.port.filter(|_| is_managed)?;
            ports.any(|own| service.server_port.unwrap_or(own) == port).then(|| {
                format!(
                    "the clients of {} go to port {port}, which only answers health checks; write the \
                     port of the database in the servers' addresses, or none",
                    service.name
                )
            })
        })
    }

    /// Returns true if only the proxy connects to the servers of the pool. The proxy reaches any
    /// address that this host reaches.
    pub fn is_proxied(&self, pool: &PoolName) -> bool {
        let is_proxy = |service: &Service| service.mode.is_proxy();
        let mut users = self
            .services
            .values()
            .filter(|service| service.pool == *pool);
        match users.next() {
            Some(first) => is_proxy(first) && users.all(is_proxy),
            None => self.services.values().all(is_proxy),
        }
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
        /// No program in the kernel: all services have the mode `proxy`. Needs no privileges.
        None = "none",
    }
}

words! {
    /// Whether the host's firewall applies to the connections of the kernel program. It always applies
    /// to those of the proxy.
    #[derive(Default)]
    pub enum Firewall {
        /// To the host, a service is like a listening socket.
        #[default]
        Obey = "obey",
        /// The host does not see the connections.
        Bypass = "bypass",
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

/// Limits for all services together. The sizes of the kernel's connection tables cannot change while
/// the maps exist.
#[optfield(pub LimitKeys, doc = "The keys that a file sets.", attrs = add(derive(Default)), field_doc, field_attrs)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Limits {
    /// Open connections. If the table is full, new connections are rejected. No open connection is
    /// evicted.
    pub connections: u32,
    /// Unfinished handshakes. If the table is full, the oldest are replaced.
    pub half_open: u32,
    /// Open connections of all services together. If the limit is reached, new connections are
    /// treated as if their service were full. `None`: only `connections` applies.
    pub max_connections: Option<u32>,
    /// The bytes of requests and answers that the mode `http` may hold. A reload can change it.
    #[serde(serialize_with = "print::size")]
    pub http_memory: usize,
}

impl Limits {
    /// Returns how many connections may be open.
    pub fn open_connections(self) -> u32 {
        self.max_connections.unwrap_or(self.connections)
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections: 131_072,
            half_open: 16_384,
            max_connections: None,
            http_memory: 512 << 20,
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
#[optfield(pub SnatKeys, doc = "The keys that a file sets.", attrs = add(derive(Default)), field_doc, field_attrs)]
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

/// The value of the key `cgroup` that selects no cgroup.
pub(crate) const NO_CGROUP: &str = "none";

/// Allowed values of `limits.connections`. The maximum is limited by memory: a connection has two
/// flows with more than 100 bytes each.
pub(crate) const CONNECTIONS_RANGE: RangeInclusive<u32> = 16..=4_194_304;

/// Allowed values of `max_connections`.
pub(crate) const MAX_CONNECTIONS_RANGE: RangeInclusive<u32> = 1..=*CONNECTIONS_RANGE.end();

/// Allowed values of `limits.http_memory`, in bytes.
pub(crate) const HTTP_MEMORY_RANGE: RangeInclusive<usize> = 16 << 20..=1 << 40;
