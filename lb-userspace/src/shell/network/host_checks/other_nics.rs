//! Finds interfaces that receive packets for the VIPs although lb is not attached to them.
//!
//! Linux answers ARP requests for each of its addresses on every interface. If two interfaces are
//! in the same network, clients may find the VIP at either of them.

use std::collections::BTreeMap;
use std::fs;

use futures_util::TryStreamExt as _;
use ipnet::IpNet;
use rtnetlink::Handle;
use rtnetlink::packet_route::link::{LinkAttribute, LinkFlags};

use super::Settings;
use crate::api::{Concern, Urgency};
use crate::shell::network::vips::addresses;

/// An interface of the host.
#[derive(Debug, Default)]
struct Nic {
    name: String,
    is_up: bool,
    /// The interfaces that are stacked above or below this interface, such as its bridge or the
    /// parent of a VLAN. The same packets pass through both interfaces.
    related: Vec<u32>,
    /// The IPv4 networks that are directly connected.
    networks: Vec<IpNet>,
}

/// Returns a message for each interface that lb is not attached to, but that answers ARP requests
/// in the same network as one of lb's interfaces.
pub(super) async fn check(
    handle: &Handle,
    settings: &Settings,
) -> Result<Vec<Concern>, rtnetlink::Error> {
    if !settings.listeners.iter().any(|listen| listen.is_ipv4()) {
        return Ok(Vec::new());
    }
    let nics = read_nics(handle).await?;
    let is_ours = |nic: &Nic| settings.interfaces.contains(&nic.name);
    let mut concerns = Vec::new();
    for (index, other) in nics.iter().filter(|(_, nic)| nic.is_up && !is_ours(nic)) {
        let shared = nics.iter().find_map(|(our_index, our_nic)| {
            let is_related = other.related.contains(our_index) || our_nic.related.contains(index);
            let mut networks = our_nic.networks.iter();
            let network = networks.find(|network| other.networks.contains(network));
            network.filter(|_| is_ours(our_nic) && !is_related)
        });
        if let Some(network) = shared
            && answers_for_other_interfaces(&other.name)
        {
            concerns.push(concern(settings, &other.name, network));
        }
    }
    Ok(concerns)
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
    }
}

async fn read_nics(handle: &Handle) -> Result<BTreeMap<u32, Nic>, rtnetlink::Error> {
    let mut nics = BTreeMap::new();
    let mut links = std::pin::pin!(handle.link().get().execute());
    while let Some(link) = links.try_next().await? {
        let flags = link.header.flags;
        let mut nic = Nic {
            is_up: flags.contains(LinkFlags::Up | LinkFlags::LowerUp)
                && !flags.contains(LinkFlags::Loopback),
            ..Nic::default()
        };
        // The other end of a veth pair can be in another namespace, where interfaces have their own
        // numbers.
        let is_foreign =
            |attribute: &LinkAttribute| matches!(attribute, LinkAttribute::LinkNetNsId(_));
        let has_foreign_link = link.attributes.iter().any(is_foreign);
        for attribute in link.attributes {
            match attribute {
                LinkAttribute::IfName(name) => nic.name = name,
                LinkAttribute::Link(_) if has_foreign_link => {}
                LinkAttribute::Controller(index) | LinkAttribute::Link(index) => {
                    nic.related.push(index);
                }
                _ => {}
            }
        }
        nics.insert(link.header.index, nic);
    }
    for assigned in addresses(handle, None).await? {
        let header = &assigned.message.header;
        if let Some(nic) = nics.get_mut(&header.index)
            && assigned.address.is_ipv4()
            && header.prefix_len < 32
            && let Ok(network) = IpNet::new(assigned.address, header.prefix_len)
        {
            nic.networks.push(network.trunc());
        }
    }
    Ok(nics)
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
