//! Replies are sent to the MAC address that the client's last packet came from. If a gateway fails
//! over or a client moves, this module updates this MAC address in open connections, so that
//! replies also reach clients that send nothing. Likewise, it updates the index of a recreated NIC.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use lb_common::tables::flow::{Direction, Flow, FlowKey};
use lb_common::tables::target::TargetId;
use lb_common::wire::addr::Mac;
use lb_host::network::next_hops::{Move, NeighbourMove, Way};

use super::table::{FamilyFlows, FlowMaps};
use crate::tables::Family;

/// Returns true if this is a reply flow that has to use the new MAC address: the client has
/// moved, or it is behind a gateway that has moved. Clients in a network that is directly
/// connected to the NIC are not behind a gateway.
fn affects<A: Family>(moved: &NeighbourMove, key: &FlowKey<A>, flow: &Flow<A>) -> bool {
    let client: IpAddr = flow.client_address(key).into();
    let is_neighbour = || {
        moved
            .link_networks
            .iter()
            .any(|link| link.contains(&client))
    };
    flow.direction() == Direction::Reply
        && (flow.hop.ifindex, flow.hop.destination) == (moved.nic, moved.from)
        && (client == moved.address || !is_neighbour())
}

/// Returns the new NIC and MAC address for a flow that `change` affects.
fn new_hop<A: Family>(change: &Move, key: &FlowKey<A>, flow: &Flow<A>) -> Option<(u32, Mac)> {
    let hop = (flow.direction() == Direction::Reply).then_some(flow.hop)?;
    let nic = match change {
        Move::Neighbour(moved) => {
            return affects(moved, key, flow).then_some((moved.nic, moved.to));
        }
        Move::Gateways(gateways) => {
            let (way, client) = (
                (hop.ifindex, hop.destination),
                flow.client_address(key).into(),
            );
            return Some((hop.ifindex, *gateways.get(&(way, client))?));
        }
        Move::Nic { from, to } => (hop.ifindex == *from).then_some(*to),
        Move::Start(nics) if nics.iter().any(|&(index, _)| index == hop.ifindex) => None,
        Move::Start(nics) => nics
            .iter()
            .find_map(|&(index, mac)| (mac == hop.source).then_some(index)),
    };
    Some((nic?, hop.destination))
}

/// Clients behind routers, each with a target that it uses, by the way of their replies.
pub type RoutedClients = BTreeMap<Way, BTreeMap<IpAddr, TargetId>>;

/// Each client needs a lookup of its route. The next search gets to the remaining ones.
const CLIENTS_PER_WAY: usize = 2048;

/// Returns the clients outside of the host's own `networks`.
pub(super) fn routed_clients(table: &FlowMaps, networks: &[IpNet]) -> io::Result<RoutedClients> {
    let mut clients = RoutedClients::new();
    add_routed_clients(&table.v4, networks, &mut clients)?;
    add_routed_clients(&table.v6, networks, &mut clients)?;
    Ok(clients)
}

fn add_routed_clients<A: Family>(
    flows: &FamilyFlows<A>,
    networks: &[IpNet],
    found: &mut RoutedClients,
) -> io::Result<()> {
    let mut walk = flows.walk();
    while let Some(entries) = walk.next_slice()? {
        for (key, flow) in entries.iter() {
            let client: IpAddr = flow.client_address(key).into();
            if flow.direction() == Direction::Reply
                && !networks.iter().any(|it| it.contains(&client))
            {
                let clients = found
                    .entry((flow.hop.ifindex, flow.hop.destination))
                    .or_default();
                if clients.len() < CLIENTS_PER_WAY {
                    clients.insert(client, flow.target());
                }
            }
        }
    }
    Ok(())
}

/// Updates the next hop of open connections. Returns the number of updated flows.
pub(super) fn redirect(table: &mut FlowMaps, change: &Move) -> io::Result<usize> {
    Ok(redirect_family(&mut table.v4, change)? + redirect_family(&mut table.v6, change)?)
}

fn redirect_family<A: Family>(flows: &mut FamilyFlows<A>, change: &Move) -> io::Result<usize> {
    let mut affected_keys = Vec::new();
    let mut walk = flows.walk();
    while let Some(entries) = walk.next_slice()? {
        let affected = entries
            .iter()
            .filter(|(key, flow)| new_hop(change, key, flow).is_some());
        affected_keys.extend(affected.map(|(key, _)| *key));
    }
    for key in &affected_keys {
        // Read the flow again, because packets may have changed it in the meantime.
        if let Some(hop) = flows
            .flow(key)?
            .and_then(|flow| new_hop(change, key, &flow))
        {
            flows.set_next_hop(key, hop)?;
        }
    }
    Ok(affected_keys.len())
}

#[cfg(test)]
mod tests {

    use lb_common::tables::flow::{TargetVersion, Tick};
    use lb_common::tables::target::Hop;
    use lb_common::wire::addr::{Ipv4, Port};

    use super::*;

    #[test]
    fn clients_behind_a_gateway_move_with_it_and_neighbours_do_not() {
        let gateway = Mac::from([2, 0, 0, 0, 0, 1]);
        let neighbour_move = NeighbourMove {
            nic: 2,
            address: [10, 0, 0, 1].into(),
            from: gateway,
            to: Mac::from([2, 0, 0, 0, 0, 2]),
            link_networks: vec!["10.0.0.0/24".parse().unwrap()],
        };
        let is_affected = |client: [u8; 4], destination, ifindex, direction| {
            let key = |source: [u8; 4], destination: [u8; 4]| FlowKey {
                source: Ipv4::from(std::net::Ipv4Addr::from(source)),
                destination: Ipv4::from(std::net::Ipv4Addr::from(destination)),
                source_port: Port::new(80),
                destination_port: Port::new(5000),
            };
            let (incoming_key, outgoing_key) = (
                key([10, 0, 0, 11], [10, 0, 0, 10]),
                key([10, 0, 0, 100], client),
            );
            let hop = Hop {
                destination,
                ifindex,
                ..Hop::default()
            };
            let flow = Flow::new(
                &incoming_key,
                &outgoing_key,
                direction,
                TargetVersion::default(),
                hop,
                Tick(0),
            );
            affects(&neighbour_move, &incoming_key, &flow)
        };
        let other_mac = Mac::from([2, 0, 0, 0, 0, 9]);
        assert!(is_affected([192, 0, 2, 7], gateway, 2, Direction::Reply));
        assert!(is_affected([10, 0, 0, 1], gateway, 2, Direction::Reply));
        assert!(!is_affected([10, 0, 0, 7], gateway, 2, Direction::Reply));
        assert!(!is_affected([192, 0, 2, 7], other_mac, 2, Direction::Reply));
        assert!(!is_affected([192, 0, 2, 7], gateway, 3, Direction::Reply));
        assert!(!is_affected([192, 0, 2, 7], gateway, 2, Direction::Forward));
    }
}
