//! Resets the connections that this balancer delivers for others, before its program is detached.
//! The host would drop their packets without an answer, so their clients would hang.

use std::io;
use std::path::Path;

use aya::maps::{HashMap, Map, MapData};
use lb_common::tables::flow::Direction;
use lb_common::wire::addr::{Ipv4, Ipv6, Mac};
use lb_host::network::frame_socket::FrameSocket;

use super::known_peers::KnownPeers;
use super::outbox::{Outbox, Sender};
use super::probes::add_resets;
use super::table::FamilyFlows;
use crate::tables::Family;

/// Sends a RST to both ends of each of these connections, once. `pins` is the directory of the data
/// path.
///
/// # Errors
/// A socket cannot be opened, or a table cannot be read.
pub fn reset_delivered(pins: &Path) -> anyhow::Result<()> {
    // Earlier releases have no such map.
    let Ok(macs) = MapData::from_pin(pins.join("PEER_MACS")) else {
        return Ok(());
    };
    let macs: HashMap<_, u64, u8> = Map::from_map_data(macs)?.try_into()?;
    let peers = KnownPeers::new(true);
    peers.set_macs(macs.keys().flatten().map(Mac::from_key).collect());
    if peers.macs().is_empty() {
        return Ok(());
    }
    let sender = Sender::new(FrameSocket::open()?)?;
    reset_family::<Ipv4>(&FamilyFlows::from_pins(pins)?, &peers, &sender)?;
    Ok(reset_family::<Ipv6>(
        &FamilyFlows::from_pins(pins)?,
        &peers,
        &sender,
    )?)
}

fn reset_family<A: Family>(
    flows: &FamilyFlows<A>,
    peers: &KnownPeers,
    sender: &Sender,
) -> io::Result<()> {
    let (peer_macs, mut targets) = (peers.macs(), flows.targets());
    let mut walk = flows.walk();
    while let Some(entries) = walk.next_slice()? {
        let mut outbox = Outbox::default();
        for (key, flow) in entries {
            let target = targets.get(flow.target())?;
            if flow.direction() == Direction::Forward
                && flow.is_hosted(key, target)
                && peer_macs.contains(&flow.hop.destination)
            {
                add_resets(flows, (key, flow), target, (0, peers), &mut outbox)?;
            }
        }
        sender.send(&outbox);
    }
    Ok(())
}
