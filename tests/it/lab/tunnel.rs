//! Tests nodes that accept tunneled packets and packets to the VIP.

use std::net::{SocketAddr, UdpSocket};
use std::process::Command;

use lb_tests::fake::Server;
use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, NIC, Spec};
use lb_tests::privileged;
use lb_tests::traffic::bulk;
use lb_tests::traffic::frames::mac_address;

use super::datagram::{Datagram, send};
use super::{SECOND, at, connects};

#[test]
fn a_node_can_decapsulate_tunneled_packets() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1).checksums_verified()).unwrap();
    lab.add_vips_to_loopback(1).unwrap();
    for family in Family::BOTH {
        assert!(
            !arrives(&lab, family),
            "{family:?}, before the program is attached"
        );
        let program = lab.attach_decapsulation(1).unwrap();
        assert!(arrives(&lab, family), "{family:?}");
        // The program does not touch packets without a tunnel header.
        let server = Server::echo(lab.node(1), at(family.node(1))).unwrap();
        bulk::echo(lab.client(), at(family.node(1)), 1 << 20, 1).unwrap();
        drop(server);
        drop(program);
        assert!(
            !arrives(&lab, family),
            "{family:?}, after the program is detached"
        );
    }
}

/// Sends a datagram to the VIP through a tunnel from the balancer to node 1. Returns true if it
/// arrives.
fn arrives(lab: &Lab, family: Family) -> bool {
    let datagram = Datagram::new(family.client(1), family.vip());
    let target = SocketAddr::new(family.vip(), datagram.port());
    let receiver = lab.node(1).enter(|| UdpSocket::bind(target).unwrap());
    receiver.set_read_timeout(Some(SECOND / 2)).unwrap();
    let (from, to) = (family.balancer(), family.node(1));
    send(lab.balancer(), &datagram.tunnelled(from, to), to);
    let received = receiver.recv_from(&mut [0; 16]);
    received.is_ok_and(|(_, sender)| sender.ip() == family.client(1))
}

#[test]
fn a_node_serves_the_vip_without_announcing_it() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    lab.add_vips_to_loopback(1).unwrap();
    for family in Family::BOTH {
        let vip = family.vip();
        let _server = Server::echo(lab.node(1), at(vip)).unwrap();
        assert!(
            !lab.client().enter(|| connects(vip)),
            "{family:?}: a host answered for {vip}"
        );
        // With a static neighbor entry, the client reaches the node, which replies from the VIP.
        let mac = mac_address(lab.node(1)).unwrap();
        let mac = mac.map(|octet| format!("{octet:02x}")).join(":");
        let status = Command::new("ip")
            .args(["-n", lab.client().name(), "neigh", "replace"])
            .args([&vip.to_string(), "lladdr", &mac, "dev", NIC])
            .status();
        assert!(status.unwrap().success());
        bulk::echo(lab.client(), at(vip), 1 << 20, 1).unwrap();
    }
}
