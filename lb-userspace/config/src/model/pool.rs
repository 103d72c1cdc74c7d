//! Pools and their servers.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use lb_common::wire::proxy_header::Version;
use serde::Serialize;

use super::{
    AccessRules, AdminState, Check, Discover, Host, HostServers, IdentityCheck, Kubernetes,
    ResolvedHosts, RoleCheck, ServerCheck, Sessions, print,
};
use crate::base::name::{PoolName, ServerName};
use crate::words;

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
    /// How the servers report their identity.
    pub identity: Option<IdentityCheck>,
    /// How the servers report which sessions are idle.
    pub sessions: Option<Sessions>,
    /// The header of the PROXY protocol with which each connection to a server begins. `None`: no
    /// header.
    pub send_proxy: Option<ProxyVersion>,
    /// Slow start: how long a recovered server takes to reach its full share of new connections.
    /// `None`: no slow start.
    #[serde(serialize_with = "print::duration")]
    pub slow_start: Option<Duration>,
    /// Maximum time between two DNS lookups of a host name.
    #[serde(serialize_with = "print::duration")]
    pub dns_interval: Duration,
    /// Whether a DNS answer has all addresses of its name.
    pub dns_answers: DnsAnswers,
    /// How to get the member list from the cluster. If it is `None`, the pool uses the servers in
    /// the configuration file.
    pub discover: Option<Discover>,
    /// The Service of Kubernetes with the servers. `None`: they are in the configuration file.
    pub kubernetes: Option<Kubernetes>,
    /// The servers, in the order of the configuration file. Names and addresses are unique. The
    /// list is only empty if no host name has been resolved yet, or if no pod is known.
    #[serde(skip)]
    pub servers: Vec<Server>,
    /// The configured servers that have a host name as their address.
    #[serde(skip)]
    pub host_servers: Vec<HostServers>,
    /// What `lb status` tells the operator.
    #[serde(skip_serializing_if = "super::Advice::is_empty")]
    pub advice: super::Advice,
}

words! {
    /// Whether a DNS answer has all addresses of its name.
    #[derive(Default)]
    pub enum DnsAnswers {
        /// The answers show it.
        #[default]
        Auto = "auto",
        /// It has, so a missing address is removed at once.
        Complete = "complete",
    }
}

words! {
    /// A version of the PROXY protocol.
    pub enum ProxyVersion {
        /// A line of text.
        V1 = "v1",
        /// The binary format.
        V2 = "v2",
    }
}

impl From<ProxyVersion> for Version {
    fn from(version: ProxyVersion) -> Self {
        match version {
            ProxyVersion::V1 => Self::V1,
            ProxyVersion::V2 => Self::V2,
        }
    }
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
    /// If true, the server is in maintenance until an operator sets another state.
    pub disabled: bool,
    /// `POOL/SERVER`: a server whose drain or maintenance also applies to this server.
    pub track: Option<String>,
    /// Settings that differ from the health check of the pool.
    #[serde(flatten)]
    pub check: ServerCheck,
    /// The administrative state, set by `disabled`, or by an operator at run time.
    #[serde(skip)]
    pub admin: AdminState,
    /// With [`AdminState::Drain`]: when it began, and its deadline.
    #[serde(skip)]
    pub drain: Option<Drain>,
    /// True for a pod that is terminating or not ready. It only gets new connections if no other
    /// server can take them.
    #[serde(skip)]
    pub is_leaving: bool,
    /// Why the server is in its pool.
    #[serde(skip)]
    pub origin: Origin,
}

/// Why a server is in its pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The file, an operator or Kubernetes names it.
    Configured,
    /// The file names it, but the last member list of the cluster lacks it.
    Unlisted,
    /// Only the cluster has named it.
    Discovered,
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
            disabled: false,
            track: None,
            check: ServerCheck::default(),
            admin: AdminState::Ready,
            drain: None,
            is_leaving: false,
            origin: Origin::Configured,
        }
    }

    /// Returns the pool and the server that `track` names.
    pub(crate) fn tracked(&self) -> Option<(&str, &str)> {
        self.track.as_ref()?.split_once('/')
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

impl Pool {
    /// Returns true if the pool has servers, and all are known to be public. A name must have addresses
    /// in `hosts`, and none of them may be private.
    pub(crate) fn is_public(&self, hosts: &ResolvedHosts) -> bool {
        let is_public = |address: SocketAddr| !AccessRules::is_private(address.ip());
        let is_public_name = |name: &HostServers| {
            let addresses = hosts.get(&name.host).filter(|it| !it.is_empty());
            addresses.is_some_and(|all| all.iter().all(|(_, it)| is_public(it)))
        };
        !(self.servers.is_empty() && self.host_servers.is_empty())
            && self.servers.iter().all(|it| is_public(it.address))
            && self.host_servers.iter().all(is_public_name)
    }

    /// Default of `dns_interval`.
    pub const DNS_INTERVAL: Duration = Duration::from_secs(60);

    /// Returns true if the configuration file does not show which addresses the servers have.
    pub const fn has_unknown_addresses(&self) -> bool {
        self.kubernetes.is_some() || !self.host_servers.is_empty()
    }

    /// Returns the header of the PROXY protocol for connections to the check port of `server`.
    ///
    /// As in HAProxy, a separate check port only gets a header if the check asks for it. That header
    /// has version 1 if the pool has no `send_proxy`.
    pub fn check_proxy_version(&self, server: &Server) -> Option<ProxyVersion> {
        match self.check.send_proxy {
            Some(true) => self.send_proxy.or(Some(ProxyVersion::V1)),
            Some(false) => None,
            None => self
                .send_proxy
                .filter(|_| server.check_address == server.address),
        }
    }
}

/// The weights of a server that gets new connections.
pub(crate) const WEIGHT_RANGE: RangeInclusive<u32> = 1..=256;
