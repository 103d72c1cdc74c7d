//! Parses addresses of other load balancers, and selects the addresses of the listeners.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;

use ipnet::IpNet;

use super::line::Line;
use super::mapping::SHARED_LIMIT;
use super::model::{Notes, ServerAddress, SourceConfig};
use super::{ImportError, ImportOptions};

/// Remark for a server of keepalived with a loopback address.
pub(super) const LOOPBACK_SERVER: &str =
    "a loopback address: write the address that this host has on the network";

/// An address in the notation of another load balancer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AddressSpec {
    /// The host without brackets. Empty or `*` means any address.
    pub(super) host: String,
    /// The text after the last colon. Empty if there is none.
    pub(super) port: String,
}

impl AddressSpec {
    /// Parses `ipv4@10.0.0.1:80`, `[::1]:80`, `:::80` and similar notations.
    pub(super) fn parse(word: &str) -> Self {
        let families = ["ipv4@", "ipv6@", "ip@", "tcp4@", "tcp6@", "tcp@"];
        let without_family = families.iter().find_map(|family| word.strip_prefix(family));
        let without_family = without_family.unwrap_or(word);
        let (host, port) = match without_family
            .strip_prefix('[')
            .and_then(|rest| rest.split_once(']'))
        {
            Some((host, rest)) => (host, rest.trim_start_matches(':')),
            None => without_family
                .rsplit_once(':')
                .unwrap_or((without_family, "")),
        };
        let is_ipv6 = word.starts_with("ipv6@") || word.starts_with("tcp6@");
        let host = match host {
            "" | "*" if is_ipv6 => "::",
            host => host,
        };
        Self {
            host: host.to_owned(),
            port: port.to_owned(),
        }
    }

    /// Returns the IP address, or `None` if the host is a name other than `localhost`.
    pub(super) fn address(&self) -> Option<IpAddr> {
        match self.host.eq_ignore_ascii_case("localhost") {
            true => Some(Ipv4Addr::LOCALHOST.into()),
            false => self.host.parse().ok(),
        }
    }

    /// Returns true for the wildcard address: empty, `*`, `0.0.0.0` or `::`.
    pub(super) fn is_any(&self) -> bool {
        self.host.is_empty()
            || self.host == "*"
            || self
                .address()
                .is_some_and(|address| address.is_unspecified())
    }

    /// Returns true for an IPv6 address.
    pub(super) fn is_ipv6(&self) -> bool {
        self.host.parse::<Ipv6Addr>().is_ok()
    }
}

/// Returns true if a word names a socket without a network address, or a QUIC socket.
pub(super) fn is_local_socket(word: &str) -> bool {
    let prefixes = [
        "/",
        "unix@",
        "unix:",
        "uxst@",
        "abns@",
        "abnsz@",
        "fd@",
        "sockpair@",
        "quic4@",
        "quic6@",
        "rev@",
    ];
    prefixes.iter().any(|start| word.starts_with(start))
}

/// Parses a port such as `5000`, or a range such as `5000-5010`.
pub(super) fn parse_ports(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last): (u16, u16) = (first.parse().ok()?, last.parse().ok()?);
    (first > 0 && first <= last).then_some(first..=last)
}

/// Returns the name of an address family.
pub(super) const fn family_name(is_ipv4: bool) -> &'static str {
    if is_ipv4 { "IPv4" } else { "IPv6" }
}

/// Returns the remark for a listener whose address family differs from that of the servers.
pub(super) fn other_family(clients_are_ipv4: bool) -> String {
    format!(
        "{} clients cannot connect: the servers have {} addresses, so they need a service with mode = \
         \"proxy\"",
        family_name(clients_are_ipv4),
        family_name(!clients_are_ipv4)
    )
}

impl AddressSpec {
    /// Returns the addresses for a listener: for a wildcard, one for each family of its clients, that of
    /// the servers first. `is_dual_stack` is true if `::` also accepts IPv4 clients. `servers_are_ipv4`
    /// is `None` if their family is not known. Reports why a listener cannot be used.
    pub(super) fn resolve_listener(
        &self,
        line: &Line,
        is_dual_stack: bool,
        servers_are_ipv4: Option<bool>,
        options: &ImportOptions,
        notes: &mut Notes,
    ) -> Result<Vec<IpAddr>, ImportError> {
        let own_address = self.address().filter(|_| !self.is_any());
        if let Some(address) = own_address.map(|address| address.to_canonical()) {
            return Ok(vec![address]);
        }
        if !self.is_any() {
            let reason = "a host name is not supported here: write its address, and import again";
            line.warn(reason, notes);
            return Ok(Vec::new());
        }
        let accepts = |ipv4: bool| match ipv4 {
            true => !self.is_ipv6() || is_dual_stack,
            false => self.is_ipv6(),
        };
        let first = servers_are_ipv4.unwrap_or(true);
        let (mut addresses, mut missing) = (Vec::new(), None);
        for ipv4 in [first, !first].into_iter().filter(|&ipv4| accepts(ipv4)) {
            let mut vips = options.addresses.iter();
            match vips.find(|address| address.is_ipv4() == ipv4) {
                Some(&vip) => addresses.push(vip),
                None if !options.addresses.is_empty() => {
                    missing = missing.or(Some(family_name(ipv4)))
                }
                None if ipv4 => addresses.push(Ipv4Addr::UNSPECIFIED.into()),
                None => addresses.push(Ipv6Addr::UNSPECIFIED.into()),
            }
        }
        match missing {
            Some(family) if addresses.is_empty() && accepts(first) => Err(ImportError::NoAddress {
                line: line.number,
                what: format!("`{}` has no address for {family}", line.summary()),
            }),
            Some(family) => {
                line.warn_minor(
                    format!("{family} clients cannot connect: add an --address for them"),
                    notes,
                );
                Ok(addresses)
            }
            None => Ok(addresses),
        }
    }
}

/// Reports a connection limit that the other program applies to all of these listeners together.
pub(super) fn report_shared_limit(
    listeners: impl IntoIterator<Item = SocketAddr>,
    (line, directive): (usize, String),
    notes: &mut Notes,
) {
    let listeners: BTreeSet<SocketAddr> = listeners.into_iter().collect();
    if listeners.len() > 1 {
        notes.warn_minor(line, directive, SHARED_LIMIT);
    } else if listeners.iter().any(|listen| listen.ip().is_unspecified()) {
        let reason = "if clients connect to several addresses of this host, each address has this \
                      limit";
        notes.info(line, directive, reason);
    }
}

/// Parses a prefix such as `10.0.0.0/8` or `10.0.0.0/255.0.0.0`, or a single address.
pub(super) fn parse_prefix(word: &str) -> Option<IpNet> {
    if let Some((address, mask)) = word.split_once('/')
        && let Ok(mask) = mask.parse()
    {
        return Some(
            IpNet::with_netmask(address.parse().ok()?, mask)
                .ok()?
                .trunc(),
        );
    }
    let address = word.parse::<IpAddr>().map(IpNet::from).ok();
    Some(word.parse::<IpNet>().ok().or(address)?.trunc())
}

/// The addresses of the servers of a pool.
#[derive(Clone, Debug, Default)]
pub(super) struct ServerAddresses {
    /// The number of servers that were added before each address.
    positions: HashMap<ServerAddress, usize>,
    /// `None` if all servers have host names.
    is_ipv4: Option<bool>,
}

impl ServerAddresses {
    pub(super) fn position(&self, address: &ServerAddress) -> Option<usize> {
        self.positions.get(address).copied()
    }

    /// Adds an address, or returns the reason why the pool cannot have a server with it.
    pub(super) fn add(&mut self, address: &ServerAddress) -> Result<(), &'static str> {
        if address.port == 0 && !address.host.has_srv_records() {
            return Err("the port is not valid");
        }
        let families = self.is_ipv4.zip(address.is_ipv4());
        if families.is_some_and(|(pool_family, own_family)| pool_family != own_family) {
            return Err("the other servers of the pool have another address family");
        }
        if self.positions.contains_key(address) {
            return Err("another server has the same address: add up their weights");
        }
        self.is_ipv4 = self.is_ipv4.or(address.is_ipv4());
        self.positions.insert(address.clone(), self.positions.len());
        Ok(())
    }
}

/// A listener of the original on a specific address. It takes that address from a wildcard.
#[derive(Debug)]
pub(super) struct OwnAddress {
    address: IpAddr,
    ports: RangeInclusive<u16>,
    line: Line,
}

impl OwnAddress {
    /// Returns `None` for a wildcard, and for anything but an IP address with ports.
    pub(super) fn of(spec: &AddressSpec, line: &Line) -> Option<Self> {
        let address = spec.host.parse().ok();
        Some(Self {
            address: address.filter(|it: &IpAddr| !it.is_unspecified())?,
            ports: parse_ports(&spec.port)?,
            line: line.clone(),
        })
    }
}

/// Reports each listener that has no service, and whose clients a service on a wildcard would get.
pub(super) fn report_opened_addresses(source: &mut SourceConfig) {
    let listeners: BTreeSet<SocketAddr> = source.services.iter().map(|it| it.listen).collect();
    for own in &source.own_addresses {
        let wildcard = |port| lb_config::wildcard_of(SocketAddr::new(own.address, port));
        let wildcards = listeners.range(wildcard(*own.ports.start())..=wildcard(*own.ports.end()));
        let mut opened = wildcards.map(|it| SocketAddr::new(own.address, it.port()));
        if opened.any(|it| !listeners.contains(&it)) {
            let reason = "not imported, so the service on all addresses gets its clients";
            own.line.warn_about_access(reason, &mut source.notes);
        }
    }
}

/// Removes the services that `lb` would reject because of their listener, and then unused pools.
pub(super) fn remove_unusable_listeners(source: &mut SourceConfig) {
    let notes = &mut source.notes;
    let mut used_listeners = BTreeMap::new();
    source.services.retain(|service| {
        let tls = (service.keys.tls.clone(), service.keys.server_tls.clone());
        let rules = (service.allow.clone(), service.deny.clone(), tls);
        let Some((pool, used_rules)) = used_listeners.get(&service.listen) else {
            used_listeners.insert(service.listen, (service.pool.clone(), rules));
            return true;
        };
        let name = format!("service {}", service.name);
        let reason = format!(
            "{} is already used by a service with the pool {pool}",
            service.listen
        );
        if rules != *used_rules && rules != Default::default() {
            let reason = format!("{reason}, which has other access rules or other TLS");
            notes.warn_about_access(service.line, name, reason);
        } else if *pool != service.pool {
            notes.warn(service.line, name, reason);
        }
        false
    });
    let used_pools: BTreeSet<&String> = used_listeners.values().map(|(pool, _)| pool).collect();
    source.pools.retain(|pool| {
        let is_used = used_pools.contains(&pool.name);
        // A pool without servers has already been reported as not imported.
        if !is_used && !pool.servers.is_empty() {
            let reason = "not imported, because no service uses it";
            notes.info(pool.line, &pool.name, reason);
        }
        is_used
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_parsed_in_every_notation() {
        for (word, host, port) in [
            ("*:80", "*", "80"),
            (":80", "", "80"),
            ("ipv6@:::80", "::", "80"),
            ("ipv6@:80", "::", "80"),
            ("[fd00::1]:80", "fd00::1", "80"),
            ("fd00::1:80", "fd00::1", "80"),
            ("db.example.com", "db.example.com", ""),
            ("10.0.0.1:+5", "10.0.0.1", "+5"),
        ] {
            let spec = AddressSpec::parse(word);
            assert_eq!((spec.host.as_str(), spec.port.as_str()), (host, port));
        }
    }
}
