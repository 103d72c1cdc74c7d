//! Finds interfaces that receive packets for the VIPs although lb is not attached to them.
//!
//! Linux answers ARP requests for each of its addresses on every interface. If two interfaces are
//! in the same network, clients may find the VIP at either of them.

use std::fs;

use ipnet::IpNet;
use lb_api::{Concern, Urgency};

use super::Settings;
use crate::network::nics::{Nic, Nics};

/// Returns a message for each interface that lb is not attached to, but that answers ARP requests
/// in the same network as one of lb's interfaces.
pub(super) fn check(nics: &Nics, settings: &Settings) -> Vec<Concern> {
    if !settings
        .exclusive_listeners
        .iter()
        .any(|listen| listen.is_ipv4())
    {
        return Vec::new();
    }
    let is_other =
        |nic: &Nic| nic.is_up && !nic.is_loopback && !settings.interfaces.contains(&nic.name);
    let mut concerns = Vec::new();
    for (index, other) in nics.0.iter().filter(|(_, nic)| is_other(nic)) {
        let shared = nics
            .named(&settings.interfaces)
            .find_map(|(our_index, our_nic)| {
                // The same packets pass through two stacked interfaces.
                let is_stacked = other.lower.contains(&our_index) || our_nic.lower.contains(index);
                let network =
                    networks(our_nic).find(|ours| networks(other).any(|network| network == *ours));
                network.filter(|_| !is_stacked)
            });
        if let Some(network) = shared
            && answers_for_other_interfaces(&other.name)
        {
            concerns.push(concern(settings, &other.name, &network));
        }
    }
    concerns
}

/// Returns the IPv4 networks that are directly connected to a NIC.
fn networks(nic: &Nic) -> impl Iterator<Item = IpNet> {
    let addresses = nic.addresses.iter();
    let networks =
        addresses.filter(|network| network.addr().is_ipv4() && network.prefix_len() < 32);
    networks.map(IpNet::trunc)
}

fn concern(settings: &Settings, other: &str, network: &IpNet) -> Concern {
    let mut interfaces = settings.interfaces.clone();
    interfaces.push(other.to_owned());
    // In the name of a sysctl, the dot in the name of a VLAN interface is written as a slash.
    let sysctl_name = other.replace('.', "/");
    Concern {
        urgency: Urgency::Soon,
        what: format!(
            "Clients in {network} may send their packets to {other}, where lb does not run."
        ),
        mend: format!(
            "Set `interface = {interfaces:?}`, or run `sysctl \
             net.ipv4.conf.{sysctl_name}.arp_ignore=1`, so that {other} does not answer ARP \
             requests for the VIPs."
        ),
        manual: "guides/network.md#interfaces".to_owned(),
    }
}

/// Returns true if an interface answers ARP requests for addresses of other interfaces.
fn answers_for_other_interfaces(nic: &str) -> bool {
    let is_set = |name| {
        ["all", nic].into_iter().any(|of| {
            let value = fs::read_to_string(format!("/proc/sys/net/ipv4/conf/{of}/{name}"));
            value.is_ok_and(|value| value.trim() != "0")
        })
    };
    !is_set("arp_ignore") && !is_set("arp_filter")
}
