//! Finds the Ethernet addresses at which this host receives frames.

use std::collections::{BTreeMap, BTreeSet};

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
    /// Those of the ports of bonds, each with that of its bond.
    pub bond_ports: BTreeMap<Mac, Mac>,
}

pub(super) async fn read_own_macs(
    handle: &Handle,
    interfaces: &[Interface],
) -> Result<HostMacs, rtnetlink::Error> {
    Ok(find_own_macs(&Nics::request(handle).await?, interfaces))
}

fn find_own_macs(nics: &Nics, interfaces: &[Interface]) -> HostMacs {
    let mut macs = HostMacs::default();
    for (&index, nic) in &nics.0 {
        let is_attached = interfaces.iter().any(|interface| interface.index == index);
        let has_address = nic.addresses.iter().any(|net| is_routable(net.addr()));
        let has_mac = nic.is_ethernet || nic.is_loopback;
        if has_mac && (is_attached || has_address) {
            macs.own.insert(nic.mac);
        }
        if nic.is_macvlan {
            macs.macvlans.insert(nic.mac);
        }
        // `balance-alb` tells some neighbours the address of another port, and with `fail_over_mac`,
        // the bond takes it over. The ports of a bridge receive nothing at their own addresses.
        if nic.is_bond {
            let ports = nic.lower.iter().filter_map(|port| nics.0.get(port));
            macs.bond_ports
                .extend(ports.map(|port| (port.mac, nic.mac)));
        }
    }
    macs
}

#[test]
fn the_ports_of_a_bond_count_but_not_those_of_a_bridge() {
    use crate::network::nics::Nic;
    let mac = |number| Mac::from([2, 0, 0, 0, 0, number]);
    let port = |number| Nic {
        is_ethernet: true,
        mac: mac(number),
        ..Nic::default()
    };
    for (is_bond, answered_from) in [(true, Some(&mac(1))), (false, None)] {
        let controller = Nic {
            is_bond,
            lower: vec![1, 2],
            addresses: vec!["10.0.0.5/24".parse().unwrap()],
            ..port(1)
        };
        let nics = Nics([(1, port(1)), (2, port(2)), (3, controller)].into());
        let macs = find_own_macs(&nics, &[]);
        assert_eq!(macs.bond_ports.get(&mac(2)), answered_from);
        assert_eq!(Vec::from_iter(macs.own), [mac(1)]);
    }
}
