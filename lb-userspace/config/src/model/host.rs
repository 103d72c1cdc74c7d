//! Servers with a host name as address: parses host names, and converts resolved addresses to
//! servers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::{Config, MEMBERS_MAX, Pool, Server};
use crate::base::address::check_server_ip;
use crate::base::name::PoolName;

/// Maximum length of a DNS name, and of a label in it, in bytes.
const LENGTH_MAX: usize = 253;
const LABEL_MAX: usize = 63;

/// The address that Debian writes into `/etc/hosts` for the host's own name. Few servers listen on
/// it.
const OWN_NAME_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 1, 1));

/// A DNS name for servers: a host name with a port, such as `db.example:5432`, or the name of SRV
/// records, which contain the ports, such as `_postgresql._tcp.db.example`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Host {
    name: String,
    port: Option<u16>,
}

impl Host {
    /// Parses a host name with a port, or the name of SRV records.
    ///
    /// # Errors
    /// The reason why `text` is invalid, and how to fix it.
    pub fn parse(text: &str) -> Result<Self, String> {
        let (name, port) = match text.rsplit_once(':') {
            Some((name, port)) => (name, Some(port)),
            None => (text, None),
        };
        check_host_name(name)?;
        let name = name.to_ascii_lowercase();
        match (name.starts_with('_'), port) {
            (true, None) => Ok(Self { name, port: None }),
            (true, Some(_)) => Err(format!(
                "\"{name}\" is the name of SRV records, which contain the port; write \"{name}\""
            )),
            (false, None) => Err(format!("\"{text}\" has no port; write \"{text}:PORT\"")),
            (false, Some(port)) => match port.parse() {
                Ok(port @ 1..) => Ok(Self {
                    name,
                    port: Some(port),
                }),
                Ok(0) | Err(_) => Err(format!("\"{port}\" is not a port; write 1 to 65535")),
            },
        }
    }

    /// Returns the DNS name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the port of all servers. Returns `None` for SRV records, which contain their own
    /// ports.
    pub const fn port(&self) -> Option<u16> {
        self.port
    }
}

impl fmt::Display for Host {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.port {
            Some(port) => write!(out, "{}:{port}", self.name),
            None => write!(out, "{}", self.name),
        }
    }
}

impl TryFrom<String> for Host {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        Self::parse(&text)
    }
}

impl From<Host> for String {
    fn from(host: Host) -> Self {
        host.to_string()
    }
}

/// Returns true for the name of the loopback address, which RFC 6761 keeps away from DNS.
pub(super) fn is_localhost(name: &str) -> bool {
    let bare_name = name.strip_suffix('.').unwrap_or(name);
    bare_name.eq_ignore_ascii_case("localhost")
}

/// Checks that `name` is a valid host name and not an IP address.
fn check_host_name(name: &str) -> Result<(), String> {
    let bare_name = name.strip_suffix('.').unwrap_or(name);
    let is_number = |label: &str| !label.is_empty() && label.bytes().all(|b| b.is_ascii_digit());
    if bare_name.rsplit('.').next().is_some_and(is_number) {
        return Err(format!(
            "\"{name}\" is not a valid IP address or host name; write for example \
             \"10.0.0.1:8080\" or \"db.example:8080\""
        ));
    }
    if !name.is_ascii() {
        return Err(format!(
            "\"{name}\" has characters that DNS does not allow; write the ASCII form, which \
             begins with \"xn--\""
        ));
    }
    if is_localhost(name) {
        return Err(format!("\"{name}\" is not looked up; write \"127.0.0.1\""));
    }
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let is_label = |label: &str| {
        (1..=LABEL_MAX).contains(&label.len())
            && label.bytes().all(allowed)
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    if bare_name.len() > LENGTH_MAX || !bare_name.split('.').all(is_label) {
        return Err(format!(
            "\"{name}\" is not a valid IP address or host name; write for example \
             \"10.0.0.1:8080\", \"[fd00::1]:8080\" or \"db.example:8080\""
        ));
    }
    Ok(())
}

/// The resolved addresses of a host name. An address keeps its index as long as it is resolved,
/// even if other addresses are added or removed. The names of the servers depend on this index, so
/// they do not change. There is one exception: if a single address remains, it moves to index 0, so
/// its server gets the name without a number.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolvedAddresses {
    v4: Vec<Option<SocketAddr>>,
    v6: Vec<Option<SocketAddr>>,
}

impl ResolvedAddresses {
    /// Returns true if the host name has not been resolved yet.
    pub const fn is_empty(&self) -> bool {
        self.v4.is_empty() && self.v6.is_empty()
    }

    /// Returns the addresses after a lookup. `found` contains the addresses in the answer. If it
    /// contains no address of one family, the old addresses of that family are kept: IPv4 and IPv6
    /// are separate queries, and one query may have failed.
    #[must_use]
    pub fn update(&self, found: &BTreeSet<SocketAddr>) -> Self {
        let (v4, v6) = found.iter().partition(|address| address.is_ipv4());
        Self {
            v4: update_family(&self.v4, &v4),
            v6: update_family(&self.v6, &v6),
        }
    }

    /// Returns the addresses without `removed`.
    #[must_use]
    pub fn without(&self, removed: &BTreeSet<SocketAddr>) -> Self {
        let family = |slots: &Vec<Option<SocketAddr>>| {
            let keep =
                |slot: &Option<SocketAddr>| slot.filter(|address| !removed.contains(address));
            trim(slots.iter().map(keep).collect())
        };
        Self {
            v4: family(&self.v4),
            v6: family(&self.v6),
        }
    }

    /// Returns all addresses with their indices.
    pub fn iter(&self) -> impl Iterator<Item = (usize, SocketAddr)> {
        let slots = self.v4.iter().enumerate().chain(self.v6.iter().enumerate());
        slots.filter_map(|(index, address)| Some((index, (*address)?)))
    }
}

/// Updates the addresses of one family. New addresses get the first free indices.
fn update_family(
    old: &[Option<SocketAddr>],
    found: &BTreeSet<SocketAddr>,
) -> Vec<Option<SocketAddr>> {
    if found.is_empty() {
        return old.to_vec();
    }
    let keep_if_found = |slot: &Option<SocketAddr>| slot.filter(|address| found.contains(address));
    let mut slots: Vec<_> = old.iter().map(keep_if_found).collect();
    for &address in found
        .iter()
        .filter(|new_address| !old.contains(&Some(**new_address)))
    {
        match slots.iter().position(Option::is_none) {
            Some(index) => slots[index] = Some(address),
            None if slots.len() < MEMBERS_MAX => slots.push(Some(address)),
            None => break,
        }
    }
    if let [last] = slots.iter().flatten().collect::<Vec<_>>()[..] {
        return vec![Some(*last)];
    }
    trim(slots)
}

/// Removes the free indices at the end.
fn trim(mut slots: Vec<Option<SocketAddr>>) -> Vec<Option<SocketAddr>> {
    while slots.last() == Some(&None) {
        slots.pop();
    }
    slots
}

impl fmt::Display for ResolvedAddresses {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all: Vec<String> = self
            .iter()
            .map(|(_, address)| address.ip().to_string())
            .collect();
        write!(out, "{}", all.join(", "))
    }
}

/// The last known addresses of all host names.
pub type ResolvedHosts = BTreeMap<Host, ResolvedAddresses>;

/// A server entry in the configuration file with a host name as address. It expands to one server
/// per resolved address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostServers {
    /// The host name.
    pub host: Host,
    /// How many servers with an IP address come before this entry in the configuration file.
    pub position: usize,
    /// A server with the settings from the configuration file. Its addresses are placeholders.
    pub template: Server,
    /// The port for health checks, if it differs from the port for clients' connections.
    pub check_port: Option<u16>,
    /// The port for agent checks.
    pub agent_port: Option<u16>,
    /// The last known addresses. Empty until the host name has been resolved.
    pub addresses: ResolvedAddresses,
}

impl HostServers {
    /// Returns the placeholder for an address that is not resolved yet.
    pub fn unresolved_address(host: &Host) -> SocketAddr {
        let unspecified = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
        SocketAddr::new(unspecified, host.port.unwrap_or_default())
    }

    /// Returns one server per address. The first server has the configured name, such as `db`.
    /// Further servers are named `db.2`, `db.3` and so on.
    pub(crate) fn servers(&self) -> impl Iterator<Item = Server> {
        self.addresses.iter().map(|(index, address)| {
            let name = match index {
                0 => self.template.name.clone(),
                _ => format!("{}.{}", self.template.name, index + 1).into(),
            };
            Server {
                host: Some(self.host.clone()),
                ..self.template.clone().with_address(
                    name,
                    address,
                    self.check_port,
                    self.agent_port,
                )
            }
        })
    }
}

impl Config {
    /// Returns the servers with a host name, of all pools.
    pub fn host_servers(&self) -> impl Iterator<Item = &HostServers> {
        self.pools.values().flat_map(|pool| &pool.host_servers)
    }

    /// Returns the configuration with one server per resolved address.
    #[must_use]
    pub fn resolve_hosts(&self, answers: &ResolvedHosts) -> Self {
        let mut config = self.clone();
        for pool in config
            .pools
            .values_mut()
            .filter(|pool| !pool.host_servers.is_empty())
        {
            for host_servers in &mut pool.host_servers {
                host_servers.addresses =
                    answers.get(&host_servers.host).cloned().unwrap_or_default();
            }
            pool.servers = self.expand_servers(pool);
        }
        config
    }

    /// Returns the servers of `pool` in the order of the configuration file. A resolved address is
    /// skipped if the file already lists a server with this IP address and port.
    fn expand_servers(&self, pool: &Pool) -> Vec<Server> {
        let mut static_servers = pool.servers.iter().cloned();
        let mut servers: Vec<Server> = Vec::new();
        let mut position = 0;
        for host_servers in &pool.host_servers {
            servers.extend(
                static_servers
                    .by_ref()
                    .take(host_servers.position - position),
            );
            position = host_servers.position;
            let family = self.family_for_proxy(&pool.name, &host_servers.addresses);
            let is_used = |server: &Server| family.is_none_or(|v4| v4 == server.address.is_ipv4());
            for server in host_servers.servers().filter(is_used) {
                let mut known_servers = pool.servers.iter().chain(&servers);
                let is_duplicate =
                    |other: &Server| other.address == server.address || other.name == server.name;
                if !known_servers.any(is_duplicate)
                    && self
                        .check_server_address(&pool.name, server.address)
                        .is_ok()
                {
                    servers.push(server);
                }
            }
        }
        servers.extend(static_servers);
        servers
    }

    /// Returns the family of `addresses` that the proxy uses, true for IPv4, or `None` if there is
    /// no choice. With both families, a server would be in the pool twice, and a leader would
    /// conflict with itself.
    fn family_for_proxy(&self, pool: &PoolName, addresses: &ResolvedAddresses) -> Option<bool> {
        if addresses.v4.is_empty() || addresses.v6.is_empty() || !self.is_proxied(pool) {
            return None;
        }
        let mut services = self.services.values();
        Some(services.any(|service| service.pool == *pool && service.listen.is_ipv4()))
    }

    /// Returns true if only processes on this host are balanced. These can reach loopback
    /// addresses.
    #[must_use]
    pub fn serves_only_local_clients(&self) -> bool {
        self.interfaces.is_empty() && !self.needs_default_interfaces()
    }

    /// Returns the addresses in `found` that at least one pool with this host name can use.
    ///
    /// # Errors
    /// The reason why no address can be used.
    pub fn usable_addresses(
        &self,
        host: &Host,
        found: &[SocketAddr],
    ) -> Result<BTreeSet<SocketAddr>, String> {
        let pools = self.pools.values();
        let pools = pools.filter(|pool| {
            pool.host_servers
                .iter()
                .any(|host_servers| host_servers.host == *host)
        });
        let pools: Vec<&Pool> = pools.collect();
        let mut usable = BTreeSet::new();
        let mut last_error = "it has no address".to_owned();
        // `/etc/hosts` can list a loopback address for this host, in addition to its address in the
        // network. If all clients are on this host, only the loopback addresses are used.
        // Otherwise, only the network addresses are used. The proxy can use both, and follows
        // `/etc/hosts`, unless the name is that of this host in a cluster.
        let is_loopback = |address: &SocketAddr| address.ip().is_loopback();
        let is_alias = pools.iter().all(|pool| {
            pool.discover
                .as_ref()
                .is_none_or(|list| list.regex.is_some())
        }) && found.iter().all(|address| address.ip() != OWN_NAME_ADDRESS);
        let proxy_uses_loopback = pools.iter().all(|pool| self.is_proxied(&pool.name))
            && (is_alias || found.iter().all(is_loopback));
        let use_loopback = (self.serves_only_local_clients() || proxy_uses_loopback)
            && found.iter().any(is_loopback);
        let found = found
            .iter()
            .filter(|address| !use_loopback || is_loopback(address));
        for &address in found {
            let pool_check = |pool: &&Pool| self.check_server_address(&pool.name, address);
            let pool_check = pools.iter().map(pool_check).reduce(Result::or);
            match check_server_ip(address.ip(), use_loopback).and(pool_check.unwrap_or(Ok(()))) {
                Ok(()) => drop(usable.insert(address)),
                Err(reason) => last_error = reason,
            }
        }
        match usable.is_empty() {
            true => Err(last_error),
            false => Ok(usable),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_host_names_are_accepted() {
        for (text, name, port) in [
            ("db1:5432", "db1", Some(5432)),
            ("DB-1.Example.org:5432", "db-1.example.org", Some(5432)),
            ("db.example.:5432", "db.example.", Some(5432)),
            ("my_db:5432", "my_db", Some(5432)),
            ("4db.4.example:1", "4db.4.example", Some(1)),
            (
                "xn--bcher-kva.example:80",
                "xn--bcher-kva.example",
                Some(80),
            ),
            ("_kv._tcp.example", "_kv._tcp.example", None),
        ] {
            let host = Host::parse(text).unwrap();
            assert_eq!((host.name(), host.port()), (name, port), "{text}");
            assert_eq!(Host::parse(&host.to_string()), Ok(host));
        }
    }

    #[test]
    fn invalid_host_names_are_rejected() {
        let long = format!("{}.example:80", "a".repeat(64));
        for text in [
            "10.0.0.300:80",
            "10.0.0:80",
            "1234:80",
            "db:0",
            "db:",
            "db:80:80",
            "db 1:80",
            "-db:80",
            "db-:80",
            ".db:80",
            "db..:80",
            "*.example:80",
            "db/5432",
            "localhost.:80",
            "",
            &long,
        ] {
            assert!(Host::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn an_address_keeps_its_index() {
        let addresses_of = |hosts: &[u8]| -> BTreeSet<SocketAddr> {
            let address = |&host: &u8| SocketAddr::from(([10, 0, 0, host], 80));
            hosts.iter().map(address).collect()
        };
        let indices = |addresses: &ResolvedAddresses| -> Vec<(usize, u8)> {
            let last = |address: SocketAddr| address.ip().to_string()[7..].parse().unwrap();
            let indices = addresses.iter();
            indices
                .map(|(index, address)| (index, last(address)))
                .collect()
        };
        let first = ResolvedAddresses::default().update(&addresses_of(&[3, 1, 2]));
        assert_eq!(indices(&first), [(0, 1), (1, 2), (2, 3)]);
        let second = first.update(&addresses_of(&[3, 9]));
        assert_eq!(indices(&second), [(0, 9), (2, 3)]);
        let third = second.update(&addresses_of(&[9]));
        assert_eq!(indices(&third), [(0, 9)]);
        assert_eq!(third.update(&addresses_of(&[])), third);
        let many: Vec<u8> = (1..=200).collect();
        let all = third.update(&addresses_of(&many));
        assert_eq!(indices(&all).len(), MEMBERS_MAX);

        let v6: SocketAddr = "[fd00::1]:80".parse().unwrap();
        let both = first.update(&[v6].into());
        assert!(both.iter().eq(first.iter().chain([(0, v6)])));
    }
}
