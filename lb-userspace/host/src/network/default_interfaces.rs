//! Selects the NICs if the configuration names none: those that have the addresses of the services,
//! and those that lead to the servers.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use lb_config::{Config, Service};

use super::next_hops::{is_routable, route_to_client};
use super::nics::{Nic, Nics};

/// Returns the names of the NICs. The first one gets the VIPs.
pub async fn select(config: &Config, nics: &Nics) -> Vec<String> {
    let services = config.services.values();
    let vips = services.clone().filter_map(Service::vip);
    let vips: BTreeSet<IpAddr> = vips.filter(|vip| !vip.is_loopback()).collect();
    let servers = config.pools.values().flat_map(|pool| &pool.servers);
    let servers: BTreeSet<IpAddr> = servers.map(|server| server.address.ip()).collect();
    let mut selected = Vec::new();
    for &address in vips.iter().chain(&servers) {
        selected.push(nic_for(address, nics).await);
    }
    // The VIP may be on the loopback interface, as with BGP, or DNS may not have answered yet.
    let has_unknown_server = config.pools.values().any(|pool| pool.servers.is_empty());
    if has_unknown_server || selected[..vips.len()].contains(&None) {
        let families: BTreeSet<bool> = services
            .clone()
            .map(|service| service.listen.is_ipv4())
            .collect();
        for is_ipv4 in families {
            selected.push(nic_for(beyond_default_route(is_ipv4), nics).await);
        }
    }
    let wildcards = services.filter(|service| service.vip().is_none());
    let families: BTreeSet<bool> = wildcards.map(|service| service.listen.is_ipv4()).collect();
    let is_served = |address: IpAddr| is_routable(address) && families.contains(&address.is_ipv4());
    let with_address =
        ethernet(nics).filter(|nic| nic.addresses.iter().any(|net| is_served(net.addr())));
    let mut seen = BTreeSet::new();
    let names = selected
        .into_iter()
        .flatten()
        .chain(with_address)
        .map(|nic| nic.name.clone());
    names.filter(|name| seen.insert(name.clone())).collect()
}

/// Returns true if one of the `servers` is behind another NIC than `vip`.
pub async fn are_apart(vip: IpAddr, servers: &[IpAddr], nics: &Nics) -> bool {
    let own = nic_for(vip, nics).await;
    for &server in servers {
        if own
            .zip(nic_for(server, nics).await)
            .is_some_and(|(a, b)| a.name != b.name)
        {
            return true;
        }
    }
    false
}

/// Returns the NIC that has `address`, or that leads to it.
async fn nic_for(address: IpAddr, nics: &Nics) -> Option<&Nic> {
    let has_address = |nic: &&Nic| nic.addresses.iter().any(|net| net.addr() == address);
    if let Some(nic) = ethernet(nics).find(has_address) {
        return Some(nic);
    }
    let routed = route_to_client(address)
        .await
        .and_then(|route| nics.0.get(&route.nic));
    // There is no route while the link is down.
    let is_in_network = |nic: &&Nic| nic.addresses.iter().any(|net| net.contains(&address));
    routed
        .filter(|nic| nic.is_ethernet)
        .or_else(|| ethernet(nics).find(is_in_network))
}

fn ethernet(nics: &Nics) -> impl Iterator<Item = &Nic> {
    nics.0.values().filter(|nic| nic.is_ethernet)
}

/// Returns an address that is reserved for documentation. It is only used to look up a route.
fn beyond_default_route(is_ipv4: bool) -> IpAddr {
    match is_ipv4 {
        true => Ipv4Addr::new(203, 0, 113, 1).into(),
        false => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into(),
    }
}
