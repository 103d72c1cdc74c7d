//! Selects the NICs if the configuration names none: those that have the addresses of the services,
//! and those that lead to the servers.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use lb_config::{Config, Service};

use super::next_hops::{is_routable, route_to_client};
use super::nics::{Nic, Nics};

/// Returns the names of the NICs. The first one gets the VIPs.
pub async fn select(config: &Config, nics: &Nics) -> Vec<String> {
    let services = config.listening_services();
    let wildcards = services.filter(|service| service.vip().is_none());
    let families: BTreeSet<bool> = wildcards.map(|service| service.listen.is_ipv4()).collect();
    let is_served = |address: IpAddr| is_routable(address) && families.contains(&address.is_ipv4());
    let with_address =
        ethernet(nics).filter(|nic| nic.addresses.iter().any(|net| is_served(net.addr())));
    let mut seen = BTreeSet::new();
    let names = find_needed(config, nics)
        .await
        .into_iter()
        .chain(with_address.map(|nic| below_vrrp(nic, nics)))
        .map(|nic| nic.name.clone());
    names.filter(|name| seen.insert(name.clone())).collect()
}

/// Returns the selected NICs of `config` that are only there for a wildcard. They come and go, as the
/// bridges of Docker Compose do.
pub async fn find_optional(config: &Config, nics: &Nics) -> BTreeSet<String> {
    if !config.has_default_interfaces {
        return BTreeSet::new();
    }
    let mut optional = BTreeSet::from_iter(config.interfaces.iter().cloned());
    for nic in find_needed(config, nics).await {
        optional.remove(&nic.name);
    }
    optional
}

/// Returns the NICs that get the packets for a VIP or lead to a server, with duplicates.
async fn find_needed<'a>(config: &Config, nics: &'a Nics) -> Vec<&'a Nic> {
    let services = config.services.values();
    let vips = services.clone().filter_map(Service::vip);
    let vips: BTreeSet<IpAddr> = vips.filter(|vip| !vip.is_loopback()).collect();
    let servers = config.pools.values().flat_map(|pool| &pool.servers);
    let servers: BTreeSet<IpAddr> = servers.map(|server| server.address.ip()).collect();
    let mut selected = Vec::new();
    for &vip in &vips {
        selected.push(nic_for_vip(vip, nics).await);
    }
    for &server in &servers {
        selected.push(nic_for(server, nics).await);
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
    selected.into_iter().flatten().collect()
}

/// Returns true if `vip` is in another network than the NIC that leads to one of the `servers`.
pub async fn are_apart(vip: IpAddr, servers: &[IpAddr], balancers: &[IpAddr], nics: &Nics) -> bool {
    let vip_nic = nic_for_vip(vip, nics).await;
    for &server in servers {
        let Some(nic) = nic_for(server, nics).await else {
            continue;
        };
        if has_subnet_of(nic, vip) {
            continue;
        }
        // The subnets of a workstation say nothing, and the hosts of some clouds have none.
        let mut hosts = balancers.iter().chain([&server]);
        let knows_subnet = hosts.any(|&host| has_subnet_of(nic, host));
        if knows_subnet || vip_nic.is_some_and(|other| other.name != nic.name) {
            return true;
        }
    }
    false
}

fn has_subnet_of(nic: &Nic, address: IpAddr) -> bool {
    let mut subnets = (nic.addresses.iter()).filter(|net| net.prefix_len() < net.max_prefix_len());
    subnets.any(|subnet| subnet.contains(&address))
}

/// Returns the NIC on which the packets for `vip` arrive.
async fn nic_for_vip(vip: IpAddr, nics: &Nics) -> Option<&Nic> {
    let nic = nic_for(vip, nics).await?;
    Some(below_vrrp(nic, nics))
}

/// Replaces a macvlan with a virtual MAC address (RFC 9568, 7.3) by its parent, because keepalived
/// removes the macvlan when it stops.
fn below_vrrp<'a>(nic: &'a Nic, nics: &'a Nics) -> &'a Nic {
    let is_vrrp = nic.is_macvlan && matches!(<[u8; 6]>::from(nic.mac), [0, 0, 0x5e, 0, 1 | 2, _]);
    let parent = nic.lower.first().and_then(|index| nics.0.get(index));
    parent.filter(|_| is_vrrp).unwrap_or(nic)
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

#[cfg(test)]
mod tests {
    use super::*;

    const VRRP: u32 = 1_000_001;

    /// Returns two NICs with these addresses. Their indexes match no route of the test's host.
    fn host(first: &str, second: &str) -> Nics {
        let nics =
            [(VRRP - 1, "eth0", first), (VRRP, "second", second)].map(|(index, name, list)| {
                let nic = Nic {
                    name: name.to_owned(),
                    is_ethernet: true,
                    addresses: list
                        .split_whitespace()
                        .map(|net| net.parse().unwrap())
                        .collect(),
                    ..Nic::default()
                };
                (index, nic)
            });
        Nics(nics.into())
    }

    #[tokio::test]
    async fn the_subnets_decide_whether_a_vip_is_apart() {
        let servers = ["10.0.0.11".parse().unwrap()];
        for (first, second, vip, expected) in [
            ("10.0.0.5/24", "", "10.0.0.100", false),
            ("10.0.0.5/24", "10.0.0.100/32", "10.0.0.100", false),
            ("10.0.0.5/24 192.0.2.5/24", "", "192.0.2.100", false),
            ("10.0.0.11/32", "", "10.0.0.100", false),
            ("10.0.0.5/24", "", "192.0.2.100", true),
            ("10.0.0.5/24", "192.0.2.5/24", "192.0.2.100", true),
            ("10.0.0.11/32", "192.0.2.5/24", "192.0.2.100", true),
        ] {
            let is_apart =
                are_apart(vip.parse().unwrap(), &servers, &[], &host(first, second)).await;
            assert_eq!(is_apart, expected, "{first}; {second}; {vip}");
        }
    }

    #[tokio::test]
    async fn the_macvlan_of_keepalived_is_not_selected() {
        let mut nics = host("10.0.0.5/24", "10.0.0.100/32");
        for listen in ["10.0.0.100", "*"] {
            let file = format!(
                "pool.db.server = ['10.0.0.11:5432']
                service.s = {{ listen = '{listen}:5000', pool = 'db', route = 'any' }}"
            );
            let config = Config::parse(&file).unwrap();
            for (mac, is_selected) in [([0, 0, 0x5e, 0, 1, 100], false), ([2; 6], true)] {
                let macvlan = nics.0.get_mut(&VRRP).unwrap();
                (macvlan.is_macvlan, macvlan.mac) = (true, mac.into());
                macvlan.lower = vec![VRRP - 1];
                let selected = select(&config, &nics).await;
                assert_eq!(selected != ["eth0"], is_selected, "{listen}: {selected:?}");
            }
        }
    }
}
