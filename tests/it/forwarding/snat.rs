//! Tests SNAT addresses and ports: several addresses, port ranges, and their exhaustion.

use std::collections::BTreeSet;
use std::process::Command;

use lb_tests::balancer::READ_SERVICE;
use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, NIC, Spec};
use lb_tests::privileged;
use lb_tests::traffic::Failure;
use lb_tests::wait::wait_until;

use crate::fixture::{ServerConnection, Site, WAIT_TIMEOUT};

/// Returns two additional addresses of the balancer.
fn addresses(family: Family) -> [String; 2] {
    match family {
        Family::V4 => ["10.87.0.201", "10.87.0.202"].map(str::to_owned),
        Family::V6 => ["fd87::201", "fd87::202"].map(str::to_owned),
    }
}

fn lab_with_addresses(family: Family) -> Lab {
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    for address in addresses(family) {
        let address = format!("{address}/{}", family.prefix_length());
        let mut command = Command::new("ip");
        command.args(["-n", lab.balancer().name(), "addr", "add", &address]);
        command.args(["dev", NIC]);
        if family == Family::V6 {
            command.arg("nodad");
        }
        assert!(command.status().unwrap().success());
    }
    lab
}

#[test]
fn every_source_address_is_used() {
    privileged!();
    for family in Family::BOTH {
        let addresses = addresses(family);
        let lab = lab_with_addresses(family);
        let site = Site::builder()
            .lab(lab)
            .family(family)
            .reads_from_all()
            .start_with(|configuration| {
                configuration.top = format!("snat = {{ addresses = {addresses:?} }}");
            });
        let mut held: Vec<ServerConnection> = (0..40).map(|_| site.open_read().unwrap()).collect();
        assert!(held.iter_mut().all(|connection| connection.ping().is_ok()));
        let flows = site.balancer.flows().unwrap().flows;
        let seen: BTreeSet<String> = flows
            .iter()
            .map(|flow| {
                let address: std::net::SocketAddr = flow.snat.parse().unwrap();
                address.ip().to_string()
            })
            .collect();
        assert_eq!(seen, BTreeSet::from(addresses));
    }
}

#[test]
fn exhausted_ports_are_counted_and_available_again_after_the_timeout() {
    privileged!();
    const PORTS: usize = 8;
    let site = Site::builder()
        .spec(Spec::for_test(1))
        .reads_from_all()
        .start_with(|configuration| {
            // A probe of the path check would hold one of the few ports for a moment.
            configuration.top = "path_check = false\nsnat = { ports = \"20000-20007\" }\n\
                             timeouts = { fin = \"1s\", reset = \"1s\", rest = \"1s\" }"
                .to_owned();
        });
    let mut refusals = 0;
    for end in [ServerConnection::abort, drop] {
        // Each client port is mapped to a different source port at the first attempt.
        let call_from_port =
            |port| site.open_read_from(site.client(), Family::V4.unspecified(), port);
        let mut held = Vec::new();
        for port in 0..PORTS as u16 {
            held.push(call_from_port(30_000 + port).unwrap());
        }
        for _ in 0..3 {
            assert_eq!(call_from_port(30_100).unwrap_err(), Failure::Refused);
            refusals += 1;
            let stats = site.balancer.stats().unwrap();
            assert_eq!(stats.packets("ports_exhausted"), refusals);
            assert_eq!(stats.service(READ_SERVICE).refused, refusals);
        }
        assert!(held.iter_mut().all(|connection| connection.ping().is_ok()));
        held.into_iter().for_each(end);
        site.wait_until_all_closed();
        // The table is empty after the timeouts, so no port has leaked.
        let is_table_empty = wait_until(WAIT_TIMEOUT, || site.balancer.flows().unwrap().total == 0);
        assert!(is_table_empty, "{:?}", site.balancer.flows());
    }
}
