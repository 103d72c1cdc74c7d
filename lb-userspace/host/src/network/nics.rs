//! All NICs of the host, with their addresses and with how they are stacked.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use lb_common::wire::addr::Mac;
use rtnetlink::packet_route::link::{
    InfoKind, LinkAttribute, LinkFlags, LinkInfo, LinkLayerType, LinkMessage,
};
use rtnetlink::{Handle, MulticastGroup};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use super::dump;
use super::next_hops::{NetlinkChanges, connect};
use super::vips::addresses;

/// Time between two reads if no notification arrives.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// The pause after a read is this many times as long as the read took. This limits the CPU time on
/// hosts with many containers.
const PAUSE_FACTOR: u32 = 10;

/// A NIC of the host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Nic {
    /// The name, such as `eth0`.
    pub name: String,
    /// True if the NIC is up and has a carrier.
    pub is_up: bool,
    /// True for the loopback interface.
    pub is_loopback: bool,
    /// True if the NIC has Ethernet frames.
    pub is_ethernet: bool,
    /// True for a macvlan, such as the interface with the virtual MAC address of VRRP.
    pub is_macvlan: bool,
    /// True for a bond.
    pub is_bond: bool,
    /// The Ethernet address, or zeros.
    pub mac: Mac,
    /// The MTU in bytes.
    pub mtu: u32,
    /// The NICs that receive the frames of this NIC first: the ports of a bridge or bond, or the
    /// parent of a VLAN.
    pub lower: Vec<u32>,
    /// The addresses, each with the length of its network's prefix.
    pub addresses: Vec<IpNet>,
}

/// How many of the packets that arrive on a NIC pass the hook of lb.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Coverage {
    /// lb is attached to the NIC, or to all NICs below it.
    Full,
    /// lb is attached to some of the NICs below it.
    Partial,
    /// No packet passes the hook.
    None,
}

/// The NICs of the host, by index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Nics(pub BTreeMap<u32, Nic>);

/// The current NICs of the host.
pub type NicUpdates = watch::Receiver<Arc<Nics>>;

impl Nics {
    /// Reads the NICs, and starts a task that reads them again after each change. The task ends when
    /// all receivers are dropped.
    ///
    /// # Errors
    /// Netlink is not available.
    pub async fn watch() -> io::Result<NicUpdates> {
        use MulticastGroup::{Ipv4Ifaddr, Ipv6Ifaddr, Link};
        let mut changes = NetlinkChanges::subscribe(&[Link, Ipv4Ifaddr, Ipv6Ifaddr])?;
        let (sender, receiver) = watch::channel(Arc::new(Self::read().await?));
        tokio::spawn(async move {
            while !sender.is_closed() {
                let _ = timeout(REFRESH_INTERVAL, changes.wait()).await;
                let started = Instant::now();
                match Self::read().await {
                    Ok(nics) if nics != **sender.borrow() => {
                        sender.send_replace(Arc::new(nics));
                    }
                    Ok(_) => {}
                    Err(error) => warn!(%error, "cannot read the interfaces of this host"),
                }
                sleep((started.elapsed() * PAUSE_FACTOR).min(REFRESH_INTERVAL)).await;
            }
        });
        Ok(receiver)
    }

    /// Reads the NICs once.
    ///
    /// # Errors
    /// Netlink is not available.
    pub async fn read() -> io::Result<Self> {
        let nics = timeout(REFRESH_INTERVAL, Self::request(&connect()?)).await?;
        nics.map_err(io::Error::other)
    }

    pub(super) async fn request(handle: &Handle) -> Result<Self, rtnetlink::Error> {
        let mut nics = BTreeMap::new();
        let mut ports = Vec::new();
        for link in dump::whole(|| handle.link().dump().execute()).await? {
            let index = link.header.index;
            let (nic, controller) = parse_link(link);
            ports.extend(controller.map(|controller| (controller, index)));
            nics.insert(index, nic);
        }
        for (controller, port) in ports {
            if let Some(nic) = nics.get_mut(&controller) {
                nic.lower.push(port);
            }
        }
        for assigned in addresses(handle, None).await? {
            let header = &assigned.message.header;
            if let Some(nic) = nics.get_mut(&header.index) {
                nic.addresses
                    .extend(IpNet::new(assigned.address, header.prefix_len).ok());
            }
        }
        Ok(Self(nics))
    }

    /// Returns the NICs with these names, and their indexes.
    pub fn named<'a>(&'a self, names: &'a [String]) -> impl Iterator<Item = (u32, &'a Nic)> {
        let nics = self.0.iter().map(|(&index, nic)| (index, nic));
        nics.filter(|(_, nic)| names.contains(&nic.name))
    }

    /// Returns the coverage of the NIC with this index, if lb is attached to `interfaces`.
    #[must_use]
    pub fn coverage(&self, index: u32, interfaces: &[String]) -> Coverage {
        let Some(nic) = self.0.get(&index) else {
            return Coverage::None;
        };
        if interfaces.contains(&nic.name) {
            return Coverage::Full;
        }
        // The recursion ends, because the kernel allows no cycle of stacked NICs.
        let lower = nic.lower.iter();
        let lower = lower.map(|&lower| self.coverage(lower, interfaces));
        let combined = lower.reduce(|a, b| if a == b { a } else { Coverage::Partial });
        combined.unwrap_or(Coverage::None)
    }

    /// Returns true if the host has this address.
    #[must_use]
    pub fn has_address(&self, address: IpAddr) -> bool {
        let mut assigned = self.0.values().flat_map(|nic| &nic.addresses);
        assigned.any(|assigned| assigned.addr() == address)
    }
}

/// Returns a NIC without its addresses and ports, and the index of its bridge, bond or VRF.
fn parse_link(link: LinkMessage) -> (Nic, Option<u32>) {
    let flags = link.header.flags;
    let mut nic = Nic {
        is_up: flags.contains(LinkFlags::Up | LinkFlags::LowerUp),
        is_loopback: flags.contains(LinkFlags::Loopback),
        is_ethernet: link.header.link_layer_type == LinkLayerType::Ether,
        ..Nic::default()
    };
    // Other kinds have a link, too, but do not share its frames: the peer of a veth, or the NIC that
    // a tunnel is bound to.
    let shares_frames = |info: &LinkInfo| {
        use InfoKind::{IpVlan, MacVlan, MacVtap, Vlan};
        matches!(info, LinkInfo::Kind(Vlan | MacVlan | MacVtap | IpVlan))
    };
    let (mut controller, mut parent, mut is_stacked, mut is_foreign) = (None, None, false, false);
    for attribute in link.attributes {
        match attribute {
            LinkAttribute::IfName(name) => nic.name = name,
            LinkAttribute::Address(bytes) => {
                nic.mac = <[u8; 6]>::try_from(bytes).unwrap_or_default().into()
            }
            LinkAttribute::Mtu(mtu) => nic.mtu = mtu,
            LinkAttribute::Controller(index) => controller = Some(index),
            LinkAttribute::Link(index) => parent = Some(index),
            LinkAttribute::LinkInfo(infos) => {
                is_stacked = infos.iter().any(shares_frames);
                nic.is_macvlan = infos.contains(&LinkInfo::Kind(InfoKind::MacVlan));
                nic.is_bond = infos.contains(&LinkInfo::Kind(InfoKind::Bond));
            }
            // The parent is in another namespace, where NICs have their own indexes.
            LinkAttribute::LinkNetNsId(_) => is_foreign = true,
            _ => {}
        }
    }
    nic.lower
        .extend(parent.filter(|_| is_stacked && !is_foreign));
    (nic, controller)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stacked_nic_is_covered_by_the_nics_below_it() {
        let stack: [(&str, &[u32]); 5] = [
            ("eth0", &[]),
            ("eth1", &[]),
            ("bond0", &[1, 2]),
            ("bond0.7", &[3]),
            ("docker0", &[]),
        ];
        let nics = stack.map(|(name, lower)| Nic {
            name: name.to_owned(),
            lower: lower.to_vec(),
            ..Nic::default()
        });
        let nics = Nics((1..).zip(nics).collect());
        let coverage = |index, interfaces: &[&str]| {
            let interfaces: Vec<String> = interfaces.iter().map(|&name| name.into()).collect();
            nics.coverage(index, &interfaces)
        };
        assert_eq!(coverage(4, &["eth0", "eth1"]), Coverage::Full);
        assert_eq!(coverage(4, &["bond0"]), Coverage::Full);
        assert_eq!(coverage(4, &["eth0"]), Coverage::Partial);
        assert_eq!(coverage(5, &["bond0"]), Coverage::None);
    }
}
