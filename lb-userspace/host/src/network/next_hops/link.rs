//! Reads the properties of NICs.

use std::collections::BTreeMap;

use futures_util::TryStreamExt as _;
use lb_common::wire::addr::Mac;
use rtnetlink::Handle;
use rtnetlink::packet_route::link::{InfoPortKind, LinkAttribute, LinkFlags, LinkInfo};

use super::connect;
use crate::network::interface::Interface;

/// The MTU if the kernel does not report one.
const DEFAULT_MTU: u32 = 1500;

/// The properties of a NIC.
#[derive(Debug, PartialEq, Eq)]
pub struct LinkState {
    /// The MAC address, if it has one.
    pub mac: Option<Mac>,
    /// The MTU in bytes.
    pub mtu: u32,
    /// True if the interface is up.
    pub up: bool,
    /// True if the interface has a carrier.
    pub carrier: bool,
    /// The index of the VRF that it belongs to.
    pub vrf: Option<u32>,
}

impl LinkState {
    /// Returns the MAC address if other hosts can reach it.
    pub fn reachable_mac(&self) -> Option<Mac> {
        self.mac.filter(|_| self.up && self.carrier)
    }
}

/// Returns why the NIC `name` cannot send packets, and how to fix it. `link` is `None` if the NIC
/// does not exist.
pub fn explain_down(name: &str, link: Option<&LinkState>) -> Option<String> {
    match link {
        None => Some(format!("the interface {name} is gone")),
        Some(link) if !link.up => Some(format!(
            "the interface {name} is down; run `ip link set {name} up`"
        )),
        Some(link) if !link.carrier => Some(format!(
            "the interface {name} has no carrier: check its cable and its switch"
        )),
        Some(_) => None,
    }
}

/// Reads the properties of the NIC with this index. Returns `None` if there is no such NIC.
///
/// # Errors
/// The netlink request fails.
pub async fn read_link(handle: &Handle, index: u32) -> Result<Option<LinkState>, rtnetlink::Error> {
    if index == Interface::MISSING {
        return Ok(None);
    }
    let request = handle.link().dump().match_ifindex(index);
    let mut links = std::pin::pin!(request.execute());
    let link = match links.try_next().await {
        Ok(Some(link)) => link,
        Ok(None) => return Ok(None),
        Err(rtnetlink::Error::NetlinkError(error)) if error.code == -libc::ENODEV => {
            return Ok(None);
        }
        Err(error) => return Err(error),
    };
    let flags = link.header.flags;
    let mut state = LinkState {
        mac: None,
        mtu: DEFAULT_MTU,
        up: flags.contains(LinkFlags::Up),
        carrier: flags.contains(LinkFlags::LowerUp),
        vrf: None,
    };
    let is_vrf_port = |info: &LinkInfo| *info == LinkInfo::PortKind(InfoPortKind::Vrf);
    let is_in_vrf = link.attributes.iter().any(|attribute| match attribute {
        LinkAttribute::LinkInfo(infos) => infos.iter().any(is_vrf_port),
        _ => false,
    });
    for attribute in &link.attributes {
        match attribute {
            LinkAttribute::Controller(index) if is_in_vrf => state.vrf = Some(*index),
            LinkAttribute::Address(bytes) => state.mac = parse_mac(bytes),
            LinkAttribute::Mtu(mtu) => state.mtu = *mtu,
            _ => {}
        }
    }
    Ok(Some(state))
}

/// Returns the link type of each virtual interface, such as `veth` or `bridge`. Leaves out physical
/// interfaces, and interfaces for which netlink returns no data. A missing interface counts as
/// virtual, because physical devices are rarely removed.
pub async fn virtual_link_kinds(interfaces: &[String]) -> BTreeMap<String, String> {
    let mut kinds = BTreeMap::new();
    let Ok(handle) = connect() else {
        return kinds;
    };
    for name in interfaces {
        let request = handle.link().dump().match_name(name.clone());
        let mut links = std::pin::pin!(request.execute());
        let link = match links.try_next().await {
            Ok(Some(link)) => link,
            Err(rtnetlink::Error::NetlinkError(error)) if error.code == -libc::ENODEV => {
                kinds.insert(name.clone(), "missing".to_owned());
                continue;
            }
            Ok(None) | Err(_) => continue,
        };
        for attribute in link.attributes {
            let LinkAttribute::LinkInfo(infos) = attribute else {
                continue;
            };
            for info in infos {
                if let LinkInfo::Kind(kind) = info {
                    kinds.insert(name.clone(), kind.to_string());
                }
            }
        }
    }
    kinds
}

/// Parses a MAC address. Returns `None` for another kind of link-layer address.
pub(super) fn parse_mac(bytes: &[u8]) -> Option<Mac> {
    <[u8; 6]>::try_from(bytes).ok().map(Mac::from)
}
