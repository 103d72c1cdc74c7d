//! Writes the maps with which the kernel program sends packets to other balancers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use aya::maps::{Array, MapData, MapError};
use lb_common::tables::peers::{NextPeer, Tag};
use lb_common::tables::service::Listener;
use lb_common::tables::target::TargetId;
use lb_common::wire::addr::{Ipv6, Mac, Port};

use crate::load::{Datapath, OpenError};
use crate::mirror::Mirror;

/// The value in PEER_MACS while no other balancer could take over. It is 1 otherwise. The kernel
/// program only reads the keys; the value is for `lb detach`, which runs without an agent.
pub(crate) const ALL_ABSENT: u8 = 2;

/// The ways to the other balancers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerWays {
    /// PEER_MACS.
    pub macs: BTreeSet<Mac>,
    /// The elements of DELIVERIES that have a tag.
    pub deliveries: BTreeMap<TargetId, Tag>,
    /// NEXT_PEERS.
    pub next_peers: BTreeMap<u32, NextPeer>,
}

/// The maps PEER_MACS, DELIVERIES, NEXT_PEERS and NAT_ENDS.
pub struct PeerTables {
    macs: Mirror<u64, u8>,
    deliveries: Array<MapData, Tag>,
    delivered: BTreeMap<TargetId, Tag>,
    next_peers: Mirror<u32, NextPeer>,
    nat_ends: Mirror<Listener<Ipv6>, u8>,
}

impl PeerTables {
    /// Opens the maps. Also returns what the previous agent has left in them for these `targets`.
    ///
    /// # Errors
    /// A map does not exist.
    pub fn open(
        datapath: &Datapath,
        targets: impl Iterator<Item = TargetId>,
    ) -> Result<(Self, PeerWays), OpenError> {
        let deliveries: Array<MapData, Tag> = datapath.reopen_typed_map("DELIVERIES")?;
        let tags = targets.filter_map(|id| Some((id, deliveries.get(&id.0, 0).ok()?)));
        let tables = Self {
            macs: Mirror::open(datapath, "PEER_MACS")?,
            delivered: tags.filter(|(_, tag)| *tag != Tag::NONE).collect(),
            deliveries,
            next_peers: Mirror::open(datapath, "NEXT_PEERS")?,
            nat_ends: Mirror::open(datapath, "NAT_ENDS")?,
        };
        let adopted = PeerWays {
            macs: tables
                .macs
                .content
                .keys()
                .map(|&key| Mac::from_key(key))
                .collect(),
            deliveries: tables.delivered.clone(),
            next_peers: BTreeMap::new(),
        };
        Ok((tables, adopted))
    }

    /// Replaces the ways to the other balancers. `is_alone` is true if all of them are absent.
    ///
    /// # Errors
    /// A map cannot be written.
    pub fn set_ways(&mut self, ways: PeerWays, is_alone: bool) -> Result<(), MapError> {
        let value = if is_alone { ALL_ABSENT } else { 1 };
        self.macs
            .replace(ways.macs.iter().map(|mac| (mac.key(), value)).collect())?;
        for id in self.delivered.keys().chain(ways.deliveries.keys()) {
            let tag = ways.deliveries.get(id);
            if tag != self.delivered.get(id) {
                self.deliveries
                    .set(id.0, &tag.copied().unwrap_or_default(), 0)?;
            }
        }
        self.delivered = ways.deliveries;
        self.next_peers.replace(ways.next_peers)
    }

    /// Replaces the servers, and with the port 0, the source addresses for NAT.
    ///
    /// # Errors
    /// A map cannot be written.
    pub fn set_nat_ends(&mut self, ends: &BTreeSet<SocketAddr>) -> Result<(), MapError> {
        let entry = |end: &SocketAddr| {
            let address = match end.ip() {
                IpAddr::V4(address) => address.to_ipv6_mapped(),
                IpAddr::V6(address) => address,
            };
            (Listener::new(address.into(), Port::new(end.port())), 1)
        };
        self.nat_ends.replace(ends.iter().map(entry).collect())
    }
}
