//! Finds the Ethernet addresses at which this host receives frames.

use std::collections::BTreeSet;

use lb_common::wire::addr::Mac;
use rtnetlink::Handle;

use super::route::is_routable;
use crate::network::interface::Interface;
use crate::network::nics::Nics;

/// The Ethernet addresses of this host.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct HostMacs {
    /// Those of the interfaces of lb, and of all interfaces with an IP address.
    ///
    /// An interface with an IP address may be a bridge or bond above our NIC, or an interface with
    /// the virtual MAC address of VRRP. Link-local addresses do not count: on the standby, the VRRP
    /// interface only has a link-local address, and frames for it belong to the other machine.
    pub own: BTreeSet<Mac>,
    /// Those of all macvlans, with or without an IP address.
    pub macvlans: BTreeSet<Mac>,
}

pub(super) async fn read_own_macs(
    handle: &Handle,
    interfaces: &[Interface],
) -> Result<HostMacs, rtnetlink::Error> {
    let mut macs = HostMacs::default();
    for (index, nic) in Nics::request(handle).await?.0 {
        let is_attached = interfaces.iter().any(|interface| interface.index == index);
        let has_address = nic.addresses.iter().any(|net| is_routable(net.addr()));
        let has_mac = nic.is_ethernet || nic.is_loopback;
        if has_mac && (is_attached || has_address) {
            macs.own.insert(nic.mac);
        }
        if nic.is_macvlan {
            macs.macvlans.insert(nic.mac);
        }
    }
    Ok(macs)
}
