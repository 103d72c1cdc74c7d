//! Selects `mode = "proxy"` for the services whose servers the kernel program cannot reach.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use super::model::{Host, Pool, Service, SourceConfig};

/// Returns the servers of `pool` that have a loopback address.
fn loopback_servers(pool: &Pool) -> impl Iterator<Item = SocketAddr> {
    pool.servers.iter().filter_map(|server| {
        let Host::Address(ip) = server.address.host else {
            return None;
        };
        ip.is_loopback()
            .then_some(SocketAddr::new(ip, server.address.port))
    })
}

/// Returns true if only clients on this host reach `listen`, and if they are balanced in `connect()`.
pub(super) fn is_balanced_in_connect(listen: IpAddr, pool: &Pool) -> bool {
    listen.is_loopback()
        && loopback_servers(pool).next().is_none()
        && pool.is_ipv4() != Some(listen.is_ipv6())
}

/// Removes the services that pass their connections to another listener of the file. `lb` rejects
/// that as a loop.
pub(super) fn remove_chains(source: &mut SourceConfig) {
    let listeners: BTreeSet<SocketAddr> = source.services.iter().map(|it| it.listen).collect();
    let is_listener = |server: &SocketAddr| {
        let wildcard = match server.ip() {
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        listeners.contains(server) || listeners.contains(&SocketAddr::new(wildcard, server.port()))
    };
    let pools = source.pools.iter();
    let chained =
        pools.filter_map(|pool| Some((&pool.name, loopback_servers(pool).find(is_listener)?)));
    let chained: BTreeMap<&String, SocketAddr> = chained.collect();
    let notes = &mut source.notes;
    source.services.retain(|service| {
        let Some(server) = chained.get(&service.pool) else {
            return true;
        };
        let reason =
            format!("not imported, because its server {server} is a listener of this file");
        notes.warn(service.line, format!("service {}", service.name), reason);
        false
    });
}

/// Sets the mode of the services with loopback servers, or with servers of another address family.
pub(super) fn select(source: &mut SourceConfig) {
    let pools = source.pools.iter();
    // Host names count as IPv4, unless all clients have IPv6.
    let services = source.services.iter().filter(|it| it.listen.is_ipv4());
    let with_ipv4: BTreeSet<String> = services.map(|it| it.pool.clone()).collect();
    let is_ipv4 = |pool: &Pool| {
        pool.is_ipv4()
            .or(with_ipv4.contains(&pool.name).then_some(true))
    };
    let pools = pools.map(|pool| (&pool.name, (loopback_servers(pool).next(), is_ipv4(pool))));
    let pools: BTreeMap<&String, _> = pools.collect();
    let needs_proxy = |service: &Service| match pools.get(&service.pool)? {
        (Some(_), _) => Some("a server has a loopback address"),
        (_, is_ipv4) if *is_ipv4 == Some(service.listen.is_ipv6()) => {
            Some("the servers have another address family")
        }
        _ => None,
    };
    for service in source.services.iter_mut().filter(|it| !it.is_http()) {
        if let Some(reason) = needs_proxy(service) {
            service.use_proxy();
            let reason = format!("mode = \"proxy\", because {reason}");
            source.notes.info(service.line, "forwarding", reason);
        }
    }
}
