//! Creates the `lb.toml` of a lab.

use std::fmt::Write as _;
use std::net::SocketAddr;

use crate::cluster;
use crate::lab::address::Family;
use crate::lab::{Lab, NIC, Spec};
use crate::traffic::Failure;

/// Name of the pool in every lab's configuration.
pub const POOL: &str = "kv";
/// Name of the write service.
pub const WRITE_SERVICE: &str = "kv-write";
/// Name of the read service.
pub const READ_SERVICE: &str = "kv-read";
/// The hook that `lb` attaches to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    /// Native XDP: in the driver.
    Native,
    /// Generic XDP: after the driver, on socket buffers.
    Generic,
    /// TC ingress.
    Tc,
}

impl Hook {
    /// All hooks.
    pub const ALL: [Self; 3] = [Self::Native, Self::Generic, Self::Tc];

    /// Returns the value of `hook` in `lb.toml`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Native => "xdp-native",
            Self::Generic => "xdp-generic",
            Self::Tc => "tc",
        }
    }

    /// Returns `spec` with the changes that this hook needs.
    pub fn adapt_spec(self, spec: Spec) -> Spec {
        match self {
            Self::Native => spec,
            Self::Generic | Self::Tc => spec.without_peer_program(),
        }
    }
}

/// The part of `lb` that forwards the connections of all services.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DataPath {
    /// The kernel program.
    Kernel,
    /// The agent's proxy, with `hook = "none"`.
    Proxy,
}

impl DataPath {
    /// Returns how a request fails if `lb` rejects its connection. The proxy can only reject a
    /// connection that the host has already accepted.
    pub fn rejection(self) -> Failure {
        match self {
            Self::Kernel => Failure::Refused,
            Self::Proxy => Failure::Reset,
        }
    }
}

/// The configuration of a lab's `lb`: one pool, a write service for its leader and a read service
/// for its replicas.
#[derive(Debug, Clone)]
pub struct Configuration {
    /// The NICs to attach to. May be empty if `top` has a `cgroup`.
    pub interfaces: Vec<&'static str>,
    /// The data path of all services.
    pub data_path: DataPath,
    /// The hook on these NICs, if the data path is the kernel.
    pub hook: Hook,
    /// False sets `firewall = "bypass"`. True leaves out the key, so a release up to 0.7.0 bypasses it.
    pub obeys_firewall: bool,
    /// Address family of the VIP.
    pub family: Family,
    /// The servers, in the order of the nodes.
    pub servers: Vec<ServerEntry>,
    /// Keys of the pool's `check`, without `type` and `port`.
    pub check: String,
    /// Keys of the pool's `role`.
    pub role: &'static str,
    /// Additional lines for the pool.
    pub pool: String,
    /// Additional lines for the write service.
    pub write_service: String,
    /// Value of `route` of the read service.
    pub read_route: &'static str,
    /// Additional lines for the read service.
    pub read_service: String,
    /// Additional lines at the top level of `lb.toml`, before the first table.
    pub top: String,
}

/// A server of the pool.
#[derive(Debug, Clone)]
pub struct ServerEntry {
    /// Name of the server.
    pub name: String,
    /// Service address. The port for health checks is always [`cluster::HEALTH_PORT`].
    pub address: SocketAddr,
    /// Additional keys, for example `weight = 3, max_connections = 5`.
    pub keys: String,
}

impl ServerEntry {
    /// Creates a server without additional keys.
    pub fn new(name: impl Into<String>, address: impl Into<SocketAddr>) -> Self {
        Self {
            name: name.into(),
            address: address.into(),
            keys: String::new(),
        }
    }
}

impl Configuration {
    /// Creates a configuration for the lab's nodes over IPv4, with a check every 100 ms. The
    /// checks wait for a node that has to wait for a CPU.
    pub fn for_nodes(lab: &Lab) -> Self {
        Self::for_family(lab, Family::V4)
    }

    /// Same as [`for_nodes`](Self::for_nodes), over IPv4 or IPv6.
    pub fn for_family(lab: &Lab, family: Family) -> Self {
        let server = |id| {
            let address = SocketAddr::new(lab.node_address(family, id), cluster::API_PORT);
            ServerEntry::new(format!("n{id}"), address)
        };
        Self {
            interfaces: vec![NIC],
            data_path: DataPath::Kernel,
            hook: Hook::Native,
            obeys_firewall: true,
            family,
            servers: (1..=lab.nodes().len()).map(server).collect(),
            check: r#"interval = "100ms", timeout = "1s", rise = 1, fall = 2"#.to_owned(),
            role: r#"leader = "/primary", replica = "/replica""#,
            pool: String::new(),
            write_service: String::new(),
            read_route: "replicas-first",
            read_service: String::new(),
            top: String::new(),
        }
    }

    /// Returns the content of `lb.toml`.
    pub fn to_toml(&self) -> String {
        let Self {
            interfaces,
            data_path,
            hook,
            obeys_firewall,
            family,
            servers,
            check,
            role,
            pool,
            write_service,
            read_route,
            read_service,
            top,
        } = self;
        let hook = match data_path {
            DataPath::Kernel => hook.name(),
            DataPath::Proxy => "none",
        };
        let interface_line = match interfaces.is_empty() {
            true => String::new(),
            false => format!("interface = {interfaces:?}"),
        };
        let firewall_line = match obeys_firewall {
            true => "",
            false => "firewall = \"bypass\"",
        };
        let mut server_lines = String::new();
        for ServerEntry {
            name,
            address,
            keys,
        } in servers
        {
            let comma = if keys.is_empty() { "" } else { ", " };
            let _ = writeln!(
                server_lines,
                "  {{ name = \"{name}\", address = \"{address}\"{comma}{keys} }},"
            );
        }
        format!(
            r#"{interface_line}
hook = "{hook}"
{firewall_line}
{top}
[pool.{POOL}]
check = {{ type = "http", port = {port}, {check} }}
role = {{ {role} }}
server = [
{server_lines}]
{pool}
[service.{WRITE_SERVICE}]
listen = "{write}"
pool = "{POOL}"
route = "leader"
{write_service}
[service.{READ_SERVICE}]
listen = "{read}"
pool = "{POOL}"
route = "{read_route}"
{read_service}"#,
            port = cluster::HEALTH_PORT,
            write = family.write(),
            read = family.read(),
        )
    }
}
