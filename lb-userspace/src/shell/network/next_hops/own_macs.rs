//! Finds the Ethernet addresses of frames for this host.

use std::collections::BTreeSet;

use futures_util::TryStreamExt as _;
use lb_common::wire::addr::Mac;
use rtnetlink::Handle;
use rtnetlink::packet_route::link::LinkAttribute;

use super::link::parse_mac;
use super::route::is_routable;
use crate::shell::network::interface::Interface;
use crate::shell::network::vips::addresses;

/// Returns the Ethernet addresses of `interfaces`, and of all interfaces with an IP address.
///
/// These may be a bridge or bond above our NIC, or an interface with the virtual address of VRRP. On
/// the standby, the latter only has a link-local address, and frames for it belong to the other
/// machine.
pub(super) async fn read_own_macs(
    handle: &Handle,
    interfaces: &[Interface],
) -> Result<BTreeSet<Mac>, rtnetlink::Error> {
    let assigned = addresses(handle, None).await?;
    let with_address = assigned
        .iter()
        .filter(|assigned| is_routable(assigned.address))
        .map(|assigned| assigned.message.header.index);
    let ours: BTreeSet<u32> = interfaces
        .iter()
        .map(|interface| interface.index)
        .chain(with_address)
        .collect();
    let mut macs = BTreeSet::new();
    let mut links = std::pin::pin!(handle.link().get().execute());
    while let Some(link) = links.try_next().await? {
        if ours.contains(&link.header.index) {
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
