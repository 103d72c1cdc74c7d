//! Reads the kernel's neighbour table.

use std::collections::BTreeMap;
use std::net::IpAddr;

use lb_common::wire::addr::Mac;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use rtnetlink::{Handle, NeighbourMessageBuilder};

use super::link::parse_mac;
use crate::network::dump;

/// The index of a NIC, and the IP address of a neighbour there.
pub(super) type NeighbourKey = (u32, IpAddr);

/// A neighbour in the kernel's table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Neighbour {
    /// The MAC address, if it is valid.
    pub(super) mac: Option<Mac>,
    /// True if the kernel has confirmed the MAC address.
    pub(super) is_confirmed: bool,
    /// True if the neighbour did not answer the kernel.
    pub(super) has_failed: bool,
}

/// Returns all neighbours of the host.
pub(super) async fn read_neighbours(
    handle: &Handle,
) -> Result<BTreeMap<NeighbourKey, Neighbour>, rtnetlink::Error> {
    let mut table = BTreeMap::new();
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let entries =
            dump::whole(|| handle.neighbour().dump().match_family(family).execute()).await?;
        table.extend(entries.iter().filter_map(parse_entry));
    }
    Ok(table)
}

/// Parses an entry of the neighbour table.
pub(super) fn parse_entry(entry: &NeighbourMessage) -> Option<(NeighbourKey, Neighbour)> {
    let (mut address, mut mac) = (None, None);
    for attribute in &entry.attributes {
        match attribute {
            NeighbourAttribute::Destination(NeighbourAddress::Inet(v4)) => {
                address = Some(IpAddr::V4(*v4));
            }
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(v6)) => {
                address = Some(IpAddr::V6(*v6));
            }
            NeighbourAttribute::LinkLayerAddress(bytes) => mac = parse_mac(bytes),
            _ => {}
        }
    }
    let (is_valid, is_confirmed) = match entry.header.state {
        NeighbourState::Reachable | NeighbourState::Permanent | NeighbourState::NoArp => {
            (true, true)
        }
        NeighbourState::Stale | NeighbourState::Delay | NeighbourState::Probe => (true, false),
        _ => (false, false),
    };
    let neighbour = Neighbour {
        mac: mac.filter(|_| is_valid),
        is_confirmed,
        has_failed: entry.header.state == NeighbourState::Failed,
    };
    Some(((entry.header.ifindex, address?), neighbour))
}

/// Asks the kernel to resolve a neighbour, as if it had a packet to send there.
pub(super) async fn request_resolution(
    handle: &Handle,
    (index, address): NeighbourKey,
) -> Result<(), rtnetlink::Error> {
    let message = NeighbourMessageBuilder::new()
        .ifindex(index)
        .destination(address)
        .state(NeighbourState::None)
        .flags(NeighbourFlags::Use);
    handle.neighbour().replace(message.build()).execute().await
}
