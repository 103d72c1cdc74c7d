//! Finds the Ethernet addresses at which this host receives frames.

use std::collections::BTreeSet;

use futures_util::TryStreamExt as _;
use lb_common::wire::addr::Mac;
use rtnetlink::Handle;
use rtnetlink::packet_route::link::LinkAttribute;

use super::link::parse_mac;
use super::route::is_routable;
use crate::network::interface::Interface;
use crate::network::vips::addresses;

/// Returns the Ethernet addresses of `interfaces`, and of all interfaces with an IP address.
///
/// An interface with an IP address may be a bridge or bond above our NIC, or an interface with the
/// virtual MAC address of VRRP. Link-local addresses do not count: on the standby, the VRRP
/// interface only has a link-local address, and frames for it belong to the other machine.
pub(super) async fn read_own_macs(
    handle: &Handle,
    interfaces: &[Interface],
) -> Result<BTreeSet<Mac>, rtnetlink::Error> {
    let assigned = addresses(handle, None).await?;
    let with_address = assigned
        .iter()
        .filter(|assigned| is_routable(assigned.address))
        .map(|assigned| assigned.message.header.index);
    let own_indexes: BTreeSet<u32> = interfaces
        .iter()
        .map(|interface| interface.index)
        .chain(with_address)
        .collect();
    let mut macs = BTreeSet::new();
    let mut links = std::pin::pin!(handle.link().get().execute());
    while let Some(link) = links.try_next().await? {
        if own_indexes.contains(&link.header.index) {
            macs.extend(
                link.attributes
                    .iter()
                    .find_map(|attribute| match attribute {
                        LinkAttribute::Address(bytes) => parse_mac(bytes),
                        _ => None,
                    }),
            );
        }
    }
    Ok(macs)
}
