//! Resets the connections that end with the data path. Without a RST, their clients would hang, and
//! their servers would keep transactions and locks.

use std::io;
use std::path::Path;

use aya::maps::{HashMap, Map, MapData};
use lb_common::tables::flow::Direction;
use lb_common::tables::replication::ReplicaMark;
use lb_common::tables::target::{Generation, Mode};
use lb_common::wire::addr::{Ipv4, Ipv6, Mac};
use lb_host::network::frame_socket::FrameSocket;

use super::known_peers::KnownPeers;
use super::outbox::{Outbox, Sender};
use super::probes::add_resets;
use super::table::FamilyFlows;
use crate::peer_tables::ALL_ABSENT;
use crate::tables::Family;

/// Makes one attempt to reset each connection that no other balancer can take over. `pins` is the
/// directory of the data path. Returns the number of segments.
///
/// # Errors
/// A socket cannot be opened, or a table cannot be read.
pub fn reset_abandoned(pins: &Path) -> anyhow::Result<usize> {
    // Earlier releases have no such map.
    let Ok(macs) = MapData::from_pin(pins.join("PEER_MACS")) else {
        return Ok(0);
    };
    let macs: HashMap<_, u64, u8> = Map::from_map_data(macs)?.try_into()?;
    let macs = macs.iter().collect::<Result<Vec<_>, _>>()?;
    let is_alone = macs.iter().all(|&(_, value)| value == ALL_ABSENT);
    let peers = KnownPeers::new(!macs.is_empty());
    peers.set_macs(macs.iter().map(|&(key, _)| Mac::from_key(key)).collect());
    let sender = Sender::new(FrameSocket::open()?)?;
    let v4 = reset_family::<Ipv4>(&FamilyFlows::from_pins(pins)?, &peers, is_alone, &sender)?;
    let v6 = reset_family::<Ipv6>(&FamilyFlows::from_pins(pins)?, &peers, is_alone, &sender)?;
    Ok(v4 + v6)
}

fn reset_family<A: Family>(
    flows: &FamilyFlows<A>,
    peers: &KnownPeers,
    is_alone: bool,
    sender: &Sender,
) -> io::Result<usize> {
    let (mut walk, mut targets, mut sent) = (flows.walk(), flows.targets(), 0);
    while let Some(entries) = walk.next_slice()? {
        let mut outbox = Outbox::default();
        for (key, flow) in entries
            .iter()
            .filter(|(_, it)| it.direction() == Direction::Forward)
        {
            let target = targets.get(flow.target())?;
            let is_own = ReplicaMark::of(flow).is_none();
            let is_abandoned = match target.mode() {
                // The replies of a hosted connection need this program, whichever host has the VIP.
                Mode::Local => is_own && (is_alone || flow.is_hosted(key, target)),
                // With peers, the ends only get probes. Their answers go to the host with the VIP, so
                // a standby resets nothing, but a successor resets the idle replicas that it carries.
                Mode::Nat | Mode::Dsr | Mode::Ipip => is_alone,
            };
            if is_abandoned {
                // The program answers each packet of a stale connection with an exact RST.
                let keys = [*key, flow.pair_key(key, target)];
                flows.replace_generation(&keys, flow.generation, Generation::OPERATOR_RESET);
                add_resets(flows, (key, flow), target, (0, peers), &mut outbox)?;
            }
        }
        sent += outbox.len();
        sender.send(&outbox);
    }
    Ok(sent)
}
