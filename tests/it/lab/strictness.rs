//! A lab is as strict as a production network. Otherwise, the other tests would pass with faults
//! that every user sees.

use std::fs::{self, Permissions};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::process::Command;

use lb_tests::balancer::unit::{self, USER};
use lb_tests::balancer::{Balancer, Configuration};
use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, NIC, Spec, firewall};
use lb_tests::rows::frame::{ACK, Leg, SYN, segment};
use lb_tests::traffic::frames::{FrameSender, mac_address};
use lb_tests::wait::wait_until;
use lb_tests::{binaries, privileged};

use super::{PORT, at};
use crate::fixture::WAIT_TIMEOUT;

#[test]
fn the_agent_is_restricted_even_if_only_root_can_reach_its_program() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let home = lab.data_directory();
    fs::set_permissions(home, Permissions::from_mode(0o700)).unwrap();
    symlink(binaries::find("lb").unwrap(), home.join("lb")).unwrap();
    let toml = Configuration::for_nodes(&lab).to_toml();
    let mut balancer = Balancer::with_configuration(&lab, &toml).unwrap();
    balancer.set_program(home.join("lb"));
    balancer.start_process().unwrap();
    let status = balancer.wait_for_status("the start", WAIT_TIMEOUT, |_| true);
    status.unwrap();

    let status = fs::read_to_string(format!("/proc/{}/status", balancer.pid().unwrap())).unwrap();
    // The bits are CAP_NET_BIND_SERVICE, CAP_NET_ADMIN, CAP_NET_RAW, CAP_PERFMON and CAP_BPF.
    let capabilities = 1_u64 << 10 | 1 << 12 | 1 << 13 | 1 << 38 | 1 << 39;
    for line in [
        format!("Uid:\t{USER}\t{USER}\t{USER}\t{USER}"),
        format!("CapPrm:\t{capabilities:016x}"),
        "NoNewPrivs:\t1".to_owned(),
        "Seccomp:\t2".to_owned(),
        "Umask:\t0077".to_owned(),
    ] {
        assert!(status.contains(&line), "no {line} in {status}");
    }
}

#[test]
fn a_system_call_that_the_unit_forbids_fails() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(0)).unwrap();
    unit::give_to_user(lab.data_directory()).unwrap();
    // Without a filter, a user may give its own file to itself.
    let mut chown = Command::new("chown");
    chown.arg(USER.to_string()).arg(lab.data_directory());
    unit::restrict(chown.env("LC_ALL", "C")).unwrap();
    let error = String::from_utf8(chown.output().unwrap().stderr).unwrap();
    assert!(error.contains("Operation not permitted"), "{error}");
}

#[test]
fn clients_and_nodes_drop_invalid_packets() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let sender = FrameSender::open(lab.balancer(), NIC).unwrap();
    for (sent, family) in (1..).zip(Family::BOTH) {
        for (host, address) in [
            (lab.client(), family.client(1)),
            (lab.node(1), family.node(1)),
        ] {
            let leg = Leg {
                from: mac_address(lab.balancer()).unwrap(),
                to: mac_address(host).unwrap(),
                source: (family.balancer(), PORT),
                destination: (address, PORT),
            };
            // The host has not sent a SYN.
            sender.send(&segment(leg, SYN | ACK).build()).unwrap();
            let is_dropped = || firewall::dropped_packets(host).unwrap() == sent;
            assert!(wait_until(WAIT_TIMEOUT, is_dropped), "{address}");
        }
    }
}

#[test]
fn the_nat_changes_the_address_and_the_port_of_its_client() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    for family in Family::BOTH {
        let server = at(family.node(1));
        let listener = lab.node(1).enter(|| TcpListener::bind(server)).unwrap();
        let is_port_changed = || {
            let connect = || TcpStream::connect_timeout(&server, WAIT_TIMEOUT);
            let client = lab.nat_client().enter(connect).unwrap();
            let (_, peer) = listener.accept().unwrap();
            assert_eq!(peer.ip(), family.nat());
            peer.port() != client.local_addr().unwrap().port()
        };
        // A random port can be the client's own port.
        assert!((0..3).any(|_| is_port_changed()));
    }
}
