//! Tests large transfers on one connection, and small ones on many connections.

use std::collections::BTreeMap;
use std::fs;

use lb_tests::balancer::Hook;
use lb_tests::lab::{Namespace, Spec, address};
use lb_tests::privileged;
use lb_tests::traffic::connections::count_answers;
use lb_tests::traffic::{Failure, bulk};

use crate::fixture::{Site, spec_for};

const MEGABYTE: usize = 1_000_000;
const CONNECTIONS: usize = 20_000;
const CLIENTS: usize = 8;

#[test]
fn five_megabytes_arrive_both_ways_with_native_xdp() {
    privileged!();
    check_transfer(&spec_for(Hook::Native), Hook::Native);
}

#[test]
fn five_megabytes_arrive_both_ways_with_native_xdp_at_endpoints_that_verify_checksums() {
    privileged!();
    check_transfer(&spec_for(Hook::Native).checksums_verified(), Hook::Native);
}

#[test]
fn five_megabytes_arrive_both_ways_with_generic_xdp() {
    privileged!();
    check_transfer(&spec_for(Hook::Generic), Hook::Generic);
}

#[test]
fn five_megabytes_arrive_both_ways_with_generic_xdp_at_endpoints_that_verify_checksums() {
    privileged!();
    check_transfer(&spec_for(Hook::Generic).checksums_verified(), Hook::Generic);
}

fn check_transfer(spec: &Spec, hook: Hook) {
    let site = Site::builder().spec(spec.clone()).hook(hook).start();
    let took = bulk::echo(site.client(), address::WRITE, 5 * MEGABYTE, 5).unwrap();
    let wrong_checksums = counter_sum(&site, "Tcp:InCsumErrors");
    println!("5 MB in both directions in {took:?}, {wrong_checksums} wrong checksums");
    // One in 65536 complete checksums looks like a partial checksum. Generic XDP cannot tell the
    // two apart, so the packet gets a wrong checksum. It is dropped and retransmitted with another
    // timestamp. A transfer has about 15000 packets for which this may happen.
    let tolerated = match hook {
        Hook::Native => 0,
        Hook::Generic | Hook::Tc => 4,
    };
    assert!(
        wrong_checksums <= tolerated,
        "the hosts received {wrong_checksums} wrong checksums"
    );
}

#[test]
fn twenty_thousand_short_connections_succeed_with_native_xdp() {
    privileged!();
    check_short_connections(&Site::start(|_| {}));
}

#[test]
fn twenty_thousand_short_connections_succeed_with_generic_xdp() {
    privileged!();
    check_short_connections(&Site::builder().hook(Hook::Generic).start());
}

fn check_short_connections(site: &Site) {
    let answers = count_answers(site.client(), address::READ, CONNECTIONS, CLIENTS);
    println!("{CONNECTIONS} connections, {} stalled", answers.stalled);
    let endpoints = [site.client(), site.lab.node(2), site.lab.node(3)];
    for name in STALL_COUNTERS {
        let counts = endpoints.map(|endpoint| counter(endpoint, name));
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
        .map(|server| counter(server, "Tcp:OutRsts").unwrap())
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

/// Returns the sum of a counter over the client and all nodes.
fn counter_sum(site: &Site, name: &str) -> u64 {
    let endpoints = [site.client()].into_iter().chain(site.lab.nodes());
    endpoints
        .map(|endpoint| counter(endpoint, name).unwrap())
        .sum()
}

/// Returns a TCP counter of a namespace, with a name such as `Tcp:InErrs` from `/proc/net/snmp` or
/// `/proc/net/netstat`. Returns `None` if the kernel does not have it.
fn counter(namespace: &Namespace, name: &str) -> Option<u64> {
    let (table, name) = name.split_once(':').unwrap();
    namespace.enter(|| {
        let read = |file| fs::read_to_string(format!("/proc/thread-self/net/{file}")).unwrap();
        let text = read("snmp") + &read("netstat");
        let mut rows = text
            .lines()
            .filter_map(|line| line.split_once(": "))
            .filter(|(row_table, _)| *row_table == table)
            .map(|(_, row)| row.split(' '));
        let (names, values) = (rows.next().unwrap(), rows.next().unwrap());
        let mut pairs = names.zip(values);
        let (_, value) = pairs.find(|(column, _)| *column == name)?;
        Some(value.parse().unwrap())
    })
}
