//! Parses addresses of other load balancers, and replaces the wildcard address with a VIP from
//! `--address`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;

use ipnet::IpNet;

use super::line::Line;
use super::model::{Notes, ServerAddress, Service, SourceConfig};
use super::{ImportError, ImportOptions};

/// Remark for a server with a loopback address.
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
        Self {
            host: host.to_owned(),
            port: port.to_owned(),
        }
    }

    /// Returns the IP address, or `None` if the host is not written as an IP address.
    pub(super) fn address(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }

    /// Returns true for the wildcard address: empty, `*`, `0.0.0.0` or `::`.
    pub(super) fn is_any(&self) -> bool {
        self.host.is_empty()
            || self.host == "*"
            || self
                .address()
                .is_some_and(|address| address.is_unspecified())
    }

    /// Returns true for a loopback address.
    pub(super) fn is_loopback(&self) -> bool {
        self.host.eq_ignore_ascii_case("localhost")
            || self.address().is_some_and(|address| address.is_loopback())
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

impl AddressSpec {
    /// Returns the VIP for a listener. `servers_are_ipv4` is `None` if the address family of the
    /// servers is not known. Returns `None` and reports the reason if the listener cannot be used.
    pub(super) fn resolve_listener(
        &self,
        line: &Line,
        servers_are_ipv4: Option<bool>,
        options: &ImportOptions,
        notes: &mut Notes,
    ) -> Result<Option<IpAddr>, ImportError> {
        const OTHER_FAMILY: &str = "the servers have the other address family, and `lb` does not \
                             translate between IPv4 and IPv6";
        let own_address = match self.host.eq_ignore_ascii_case("localhost") {
            true => Some(IpAddr::V4(Ipv4Addr::LOCALHOST)),
            false => self.address().filter(|_| !self.is_any()),
        };
        if let Some(address) = own_address {
            let has_other_family =
                servers_are_ipv4.is_some_and(|are_ipv4| are_ipv4 != address.is_ipv4());
            if has_other_family {
                line.warn(OTHER_FAMILY, notes);
            }
            return Ok(Some(address).filter(|_| !has_other_family));
        }
        if !self.is_any() {
            let reason = "a host name is not supported here: write its address, and import again";
            line.warn(reason, notes);
            return Ok(None);
        }
        if self.is_ipv6() && servers_are_ipv4 == Some(true) {
            line.warn(OTHER_FAMILY, notes);
        }
        let problem = format!("`{}` has no address", line.summary());
        // If the address family of the servers is unknown and there is no IPv6 VIP, a listener on
        // `::` gets the IPv4 VIP.
        let has_ipv6_vip = options.addresses.iter().any(IpAddr::is_ipv6);
        let ipv4 = servers_are_ipv4.unwrap_or(!self.is_ipv6() || !has_ipv6_vip);
        options.find_vip(ipv4, line.number, &problem).map(Some)
    }
}

impl ImportOptions {
    fn find_vip(&self, ipv4: bool, line: usize, problem: &str) -> Result<IpAddr, ImportError> {
        let mut addresses = self.addresses.iter();
        let found = addresses.find(|address| address.is_ipv4() == ipv4);
        found.copied().ok_or_else(|| ImportError::NoAddress {
            line,
            what: match ipv4 {
                true => problem.to_owned(),
                false => format!("{problem} for IPv6"),
            },
        })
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

/// Removes unused pools, and services that repeat the address and port of an earlier service. If
/// all services listen on loopback addresses, these addresses are kept. Otherwise, each loopback
/// address is replaced with a VIP.
pub(super) fn resolve_listeners(
    source: &mut SourceConfig,
    options: &ImportOptions,
) -> Result<(), ImportError> {
    let services = source.services.iter();
    let used_pools: BTreeSet<&String> = services.map(|service| &service.pool).collect();
    let notes = &mut source.notes;
    source.pools.retain(|pool| {
        let is_used = used_pools.contains(&pool.name);
        // A pool without servers has already been reported as not imported.
        if !is_used && !pool.servers.is_empty() {
            let reason = "not imported, because no service uses it";
            notes.info(pool.line, &pool.name, reason);
        }
        is_used
    });
    let is_local = |service: &Service| service.listen.ip().is_loopback();
    source.serves_local_clients = source.services.iter().any(is_local);
    source.serves_remote_clients = !source.services.iter().all(is_local);
    let remote_services = source.services.iter().filter(|service| !is_local(service));
    let remote_listeners: BTreeSet<SocketAddr> =
        remote_services.map(|service| service.listen).collect();
    let mut used_listeners = BTreeMap::new();
    let mut kept = Vec::new();
    for mut service in std::mem::take(&mut source.services) {
        let name = format!("service {}", service.name);
        if is_local(&service) && source.serves_remote_clients {
            let problem = format!(
                "{} is a loopback address, but other services are for remote clients",
                service.listen
            );
            let vip = options.find_vip(service.listen.is_ipv4(), service.line, &problem)?;
            service.listen.set_ip(vip);
            // Programs on this host connect from the VIP. Only the VIP is allowed, so that remote
            // clients still cannot connect.
            (service.allow, service.deny) = (vec![vip.into()], Vec::new());
            let reason = format!(
                "programs on this host have to connect to {vip}, because other services are for \
                 remote clients"
            );
            source.notes.warn(service.line, &name, reason);
            // Skip this service if a service for remote clients already has this VIP and port.
            if remote_listeners.contains(&service.listen) {
                continue;
            }
        }
        match used_listeners.insert(service.listen, service.pool.clone()) {
            None => kept.push(service),
            Some(pool) if pool == service.pool => {}
            Some(pool) => {
                let reason = format!(
                    "{} is already used by a service with the pool {pool}",
                    service.listen
                );
                used_listeners.insert(service.listen, pool);
                source.notes.warn(service.line, &name, reason);
            }
        }
    }
    source.services = kept;
    Ok(())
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
