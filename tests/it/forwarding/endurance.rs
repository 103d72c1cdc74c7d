//! Tests many short connections.

use std::collections::BTreeMap;

use lb_tests::balancer::Hook;
use lb_tests::lab::address;
use lb_tests::privileged;
use lb_tests::traffic::Failure;
use lb_tests::traffic::connections::count_answers;

use crate::fixture::{Site, tcp_counter};

const CONNECTIONS: usize = 20_000;
const CLIENTS: usize = 8;

#[test]
fn twenty_thousand_short_connections_succeed_with_native_xdp() {
    privileged!();
    check_short_connections(&Site::start(|_| {}));
}

fn check_short_connections(site: &Site) {
    let answers = count_answers(site.client(), address::READ, CONNECTIONS, CLIENTS);
    println!("{CONNECTIONS} connections, {} stalled", answers.stalled);
    let endpoints = [site.client(), site.lab.node(2), site.lab.node(3)];
    for name in STALL_COUNTERS {
        let counts = endpoints.map(|endpoint| tcp_counter(endpoint, name));
        println!("{name} of the client and both servers: {counts:?}");
    }
    let stats = site.balancer.stats().unwrap();
    let log = site.balancer.output();
    // On a busy machine, a server's kernel resets about one in several hundred thousand
    // connections. `lb` only forwards this RST.
    let mut failures = answers.failures.clone();
    let resets = failures.remove(&Failure::Reset).unwrap_or_default();
    let sent = endpoints[1..].iter();
    let sent: u64 = sent
        .map(|server| tcp_counter(server, "Tcp:OutRsts").unwrap())
        .sum();
    let relayed = stats.packets("reset_relayed");
    assert!(
        resets <= 1 && resets as u64 <= sent.min(relayed),
        "{resets} resets, {sent} sent, {relayed} forwarded\n{log}"
    );
    assert_eq!(failures, BTreeMap::new(), "{log}");
    assert_eq!(answers.total(), CONNECTIONS);
    assert_eq!(stats.packets("established"), CONNECTIONS as u64);
    assert_eq!(stats.packets("unknown_flow"), 0);
}

/// Counters that show why a connection had to wait for a retransmission.
const STALL_COUNTERS: [&str; 6] = [
    "Tcp:RetransSegs",
    "Tcp:OutRsts",
    "TcpExt:TCPTimeouts",
    "TcpExt:TCPSynRetrans",
    "TcpExt:PAWSTimewait",
    "TcpExt:ListenDrops",
];

mod extended {
    use super::*;

    #[test]
    fn twenty_thousand_short_connections_succeed_with_generic_xdp() {
        privileged!();
        check_short_connections(&Site::builder().hook(Hook::Generic).start());
    }
}
