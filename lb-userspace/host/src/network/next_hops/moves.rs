//! Detects neighbours with a new MAC address, such as a gateway that failed over or a virtual
//! machine that moved.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use lb_common::wire::addr::Mac;

use super::NextHopWatcher;
use super::neighbour_table::{Neighbour, NeighbourKey};
use crate::network::vips::addresses;

/// If `last_macs` has more entries than this, the entries of neighbours that the kernel has removed
/// are dropped.
const LAST_MACS_MAX: usize = 1 << 14;

/// A change of the way to clients.
#[derive(Clone, Debug)]
pub enum Move {
    /// See [`NeighbourMove`].
    Neighbour(NeighbourMove),
    /// The result of [`find_gateways`](super::find_gateways).
    Gateways(BTreeMap<(super::Way, IpAddr), Mac>),
    /// A NIC was created again, as a bond, bridge or VLAN is by a restart of the network.
    Nic {
        /// Its previous index.
        from: u32,
        /// Its new index.
        to: u32,
    },
    /// The agent has started, and has these NICs. Any other NIC with one of their MAC addresses was
    /// replaced meanwhile.
    Start(Vec<(u32, Mac)>),
}

/// A neighbour has a new MAC address.
#[derive(Clone, Debug)]
pub struct NeighbourMove {
    /// The index of the NIC.
    pub nic: u32,
    /// The IP address of the neighbour.
    pub address: IpAddr,
    /// The previous MAC address.
    pub from: Mac,
    /// The new MAC address.
    pub to: Mac,
    /// The networks that are directly connected to the NIC. Other clients are behind a gateway.
    pub link_networks: Vec<IpNet>,
}

impl NextHopWatcher {
    /// Stores the MAC address of a neighbour, and records a change.
    pub(super) fn record_neighbour(&mut self, key: NeighbourKey, neighbour: Neighbour) {
        if let Some(new_mac) = neighbour.mac
            && let Some(old_mac) = self.last_macs.insert(key, new_mac)
            && old_mac != new_mac
        {
            self.moved.push((key, old_mac, new_mac));
        }
    }

    /// Updates open connections to neighbours that have a new MAC address since the last refresh.
    pub(super) async fn report_moves(&mut self) -> Result<(), rtnetlink::Error> {
        // A neighbour may be removed from the kernel's table and return with another MAC address.
        // So its last MAC address is kept until there are too many entries.
        if self.last_macs.len() > LAST_MACS_MAX {
            self.last_macs
                .retain(|key, _| self.neighbours.contains_key(key));
        }
        for ((nic, address), from, to) in std::mem::take(&mut self.moved) {
            let assigned = addresses(&self.handle, Some(nic)).await?;
            let link_networks = assigned.iter().filter_map(|assigned| {
                let length = assigned.message.header.prefix_len;
                IpNet::new(assigned.address, length).ok()
            });
            let neighbour_move = NeighbourMove {
                nic,
                address,
                from,
                to,
                link_networks: link_networks.collect(),
            };
            (self.callbacks.on_move)(Move::Neighbour(neighbour_move));
        }
        Ok(())
    }
}
