//! Selects the hook for `hook = "auto"`.
//!
//! Native XDP is faster, but it changes the whole NIC: many drivers take the link down to attach it, and
//! switch receive offloads off. So it is only selected for a host that does nothing but balance.

use std::collections::BTreeMap;
use std::net::IpAddr;

use lb_config::{Config, Hook, Mode};

use super::next_hops::{is_routable, virtual_link_kinds};
use super::nics::{Nic, Nics};
use super::{driver, lro};

/// What native XDP does to a NIC.
pub const LINK_WARNING: &str = "many drivers take the link down for seconds when native XDP is \
                                attached or detached; hook = \"tc\" avoids this";

/// The best hook for a configuration on this host.
#[derive(Clone, Debug)]
pub struct HookAdvice {
    /// [`Hook::XdpNative`] or [`Hook::Tc`].
    pub hook: Hook,
    /// Why, for the log.
    pub reason: String,
    /// False for a veth and for loopback, whose links stay up with XDP.
    pub has_card: bool,
    /// The link type of each virtual interface.
    pub virtual_links: BTreeMap<String, String>,
}

/// The properties of a physical NIC.
#[derive(Clone, Debug, Default)]
struct Card {
    name: String,
    driver: String,
    mtu: u32,
    has_lro: bool,
    has_hardware_gro: bool,
}

impl HookAdvice {
    /// Examines the interfaces of `config`. With `prefers_xdp`, the operator accepts the side effects.
    pub async fn read(config: &Config, nics: &Nics, prefers_xdp: bool) -> Self {
        let virtual_links = virtual_link_kinds(&config.interfaces).await;
        let (hook, reason) = match virtual_links.first_key_value() {
            Some((name, kind)) => (
                Hook::Tc,
                format!("{name} is a virtual interface ({kind}), where TC is faster than XDP"),
            ),
            None => {
                let cards = nics.named(&config.interfaces).map(|(_, nic)| Card {
                    name: nic.name.clone(),
                    driver: driver::name(&nic.name).unwrap_or_default(),
                    mtu: nic.mtu,
                    has_lro: driver::has_feature(&nic.name, driver::LRO),
                    has_hardware_gro: driver::has_feature(&nic.name, driver::HARDWARE_GRO),
                });
                let cards: Vec<Card> = cards.collect();
                select(&cards, other_use(config, nics), prefers_xdp)
            }
        };
        Self {
            hook,
            reason,
            has_card: virtual_links.values().all(|kind| kind != "veth")
                && (nics.named(&config.interfaces)).any(|(_, nic)| !nic.is_loopback),
            virtual_links,
        }
    }
}

/// Returns true if the NIC is a bridge.
#[must_use]
pub fn is_bridge(nic: &str) -> bool {
    driver::name(nic).is_ok_and(|name| name == "bridge")
}

fn select(cards: &[Card], other_use: Option<String>, prefers_xdp: bool) -> (Hook, String) {
    let name_if = |test: fn(&Card) -> bool| cards.iter().find(|it| test(it)).map(|it| &it.name);
    // Only an attempt shows whether a driver takes XDP with its MTU. If the NICs are alike, the first
    // attempt decides for all, so no link goes down in vain.
    let differs = |pair: &[Card]| (&pair[0].driver, pair[0].mtu) != (&pair[1].driver, pair[1].mtu);
    if cards.windows(2).any(differs) {
        let reason = "the interfaces differ in driver or MTU, so only some of them may take XDP";
        (Hook::Tc, reason.to_owned())
    } else if let Some(name) = name_if(|card| card.has_lro && lro::prevents_xdp(&card.driver)) {
        (Hook::Tc, format!("{name} refuses XDP while LRO is on"))
    } else if let Some(name) =
        name_if(|card| card.has_lro && !lro::is_disabled_by_auto(&card.driver))
    {
        let reason = format!("{name} merges packets (LRO), which TC cannot forward");
        (Hook::XdpNative, reason)
    } else if prefers_xdp {
        (Hook::XdpNative, "--prefer-xdp".to_owned())
    } else if cards.len() > 1 {
        // mlx5 and i40e cannot send on a CPU whose number is not below the number of their queues.
        let reason = "some drivers lose the packets that XDP redirects between interfaces";
        (Hook::Tc, reason.to_owned())
    } else if let Some(name) = name_if(|card| card.driver == driver::NETVSC) {
        (Hook::Tc, format!("{name} would copy each packet for XDP"))
    } else if let Some(name) = name_if(|card| card.has_hardware_gro) {
        let reason = format!("XDP would switch off the receive offloads of {name}");
        (Hook::Tc, reason)
    } else if let Some(other_use) = other_use {
        let reason = format!("{other_use}, and XDP may take the link down");
        (Hook::Tc, reason)
    } else {
        let reason = "all services have VIPs, and no server is on this host";
        (Hook::XdpNative, reason.to_owned())
    }
}

/// Returns a sign that the host does more than to balance, if there is one.
fn other_use(config: &Config, nics: &Nics) -> Option<String> {
    let mut servers = config.pools.values().flat_map(|pool| &pool.servers);
    let is_local = |address: IpAddr| address.is_loopback() || nics.has_address(address);
    if servers.any(|server| is_local(server.address.ip()))
        || (config.services.values()).any(|service| service.mode == Mode::Local)
    {
        return Some("a server is on this host".to_owned());
    }
    let is_own = |address| (nics.named(&config.interfaces)).any(|(_, nic)| needs(nic, address));
    let mut services = config.services.values();
    let service = services.find(|service| service.vip().is_none_or(is_own))?;
    let name = service.name.without_address();
    Some(format!("service {name} listens on the host's own address"))
}

/// Returns true if `address` is the only address of its family on the NIC, and so is no VIP.
fn needs(nic: &Nic, address: IpAddr) -> bool {
    let addresses = nic.addresses.iter().map(ipnet::IpNet::addr);
    let in_family = addresses.filter(|&it| is_routable(it) && it.is_ipv4() == address.is_ipv4());
    in_family.eq([address])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn native_xdp_is_only_selected_where_it_harms_nothing_or_tc_cannot_forward() {
        let card = |driver: &str, has_lro, has_hardware_gro| Card {
            driver: driver.to_owned(),
            has_lro,
            has_hardware_gro,
            ..Card::default()
        };
        let igb = || card("igb", false, false);
        let virtio = || card("virtio_net", false, true);
        let jumbo = Card { mtu: 9000, ..igb() };
        let (xdp, tc) = (Hook::XdpNative, Hook::Tc);
        // On a host that only balances, on any other host, and with `prefers_xdp`.
        for (cards, expected) in [
            (vec![igb()], [xdp, tc, xdp]),
            (vec![igb(), igb()], [tc, tc, xdp]),
            (vec![virtio()], [tc, tc, xdp]),
            (vec![card("vmxnet3", true, false)], [xdp, tc, xdp]),
            (vec![card("atlantic", true, false)], [xdp, xdp, xdp]),
            (vec![card("atlantic", true, false); 2], [xdp, xdp, xdp]),
            (vec![card("mlx5_core", true, false)], [tc, tc, tc]),
            (vec![card("mlx5_core", false, false)], [xdp, tc, xdp]),
            (vec![card("hv_netvsc", true, false)], [tc, tc, tc]),
            (vec![card("hv_netvsc", false, false)], [tc, tc, xdp]),
            (vec![igb(), card("e1000", false, false)], [tc, tc, tc]),
            (vec![igb(), jumbo], [tc, tc, tc]),
        ] {
            let found = [(false, false), (true, false), (true, true)]
                .map(|(is_used, prefers)| select(&cards, is_used.then(String::new), prefers).0);
            assert_eq!(found, expected, "{cards:?}");
        }
    }

    #[test]
    fn a_host_only_balances_if_it_has_vips_and_no_server() {
        let has_other_use = |listen: &str, server: &str, addresses: &[&str]| {
            let text = format!(
                "interface = 'eth0'\npool.p.server = '{server}:80'\n\
                 service.s = {{ listen = '{listen}:5000', pool = 'p', route = 'any' }}"
            );
            let nic = Nic {
                name: "eth0".to_owned(),
                addresses: addresses.iter().map(|it| it.parse().unwrap()).collect(),
                ..Nic::default()
            };
            other_use(&Config::parse(&text).unwrap(), &Nics([(2, nic)].into())).is_some()
        };
        let (own, vip) = ("10.0.0.5/24", "10.0.0.100/32");
        assert!(!has_other_use("10.0.0.100", "10.0.0.11", &[own]));
        assert!(!has_other_use("10.0.0.100", "10.0.0.11", &[own, vip]));
        assert!(has_other_use("10.0.0.100", "10.0.0.5", &[own]));
        assert!(has_other_use("10.0.0.5", "10.0.0.11", &[own]));
        assert!(has_other_use("*", "10.0.0.11", &[own, vip]));
    }
}
