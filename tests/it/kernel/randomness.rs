//! Tests results of the kernel program that depend on random numbers or on time. They cannot be
//! compared with a run of the same code in user space.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::thread;
use std::time::Duration;

use lb_common::packet::nat::PartialChecksum;
use lb_common::tables::service::Algorithm;
use lb_common::tables::target::TargetId;
use lb_common::tables::verdict::Reason;
use lb_tests::privileged;
use lb_tests::rows::frame::{Leg, SYN, segment};
use lb_tests::rows::kernel::Kernel;
use lb_tests::rows::table_state::{
    FROM_CLIENT, SECOND_SERVER, SECOND_TARGET, SERVER, SLOT, TARGET, TableState,
};

const CONNECTIONS: u16 = 400;

fn load_kernel(tables: &TableState) -> Kernel {
    let mut kernel = Kernel::load(PartialChecksum::Finish).expect("the program loads");
    kernel.install(tables).expect("the tables can be written");
    kernel
}

/// Returns a SYN from the client port `port`.
fn syn(port: u16) -> Vec<u8> {
    let leg = Leg {
        source: (FROM_CLIENT.source.0, port),
        ..FROM_CLIENT
    };
    segment(leg, SYN).numbers(1000, 0).build()
}

/// Returns tables with one slot for each of two servers. The first server has `open_connections`
/// connections, the second has twice the weight.
fn two_servers(algorithm: Algorithm, open_connections: u32) -> TableState {
    let mut tables = TableState::new()
        .with_open_connections(open_connections)
        .service(|service| {
            service.first_slot = SLOT + 1;
            service.slot_count = 2;
            service.algorithm = algorithm as u8;
        });
    tables
        .targets
        .get_mut(&SECOND_TARGET)
        .expect("the target exists")
        .weight = 2;
    tables
}

/// Returns how often each target is selected for [`CONNECTIONS`] new connections.
fn count_selections(tables: &TableState) -> BTreeMap<TargetId, u16> {
    let mut kernel = load_kernel(tables);
    let mut selections = BTreeMap::new();
    for port in 0..CONNECTIONS {
        let observed = kernel
            .run_ingress(&syn(2000 + port))
            .expect("the program runs");
        assert_eq!(observed.reason, Reason::Opened);
        let frame = observed.frame.expect("the SYN is forwarded");
        let to = IpAddr::from([frame[30], frame[31], frame[32], frame[33]]);
        let id = if to == SERVER.0 {
            TARGET
        } else {
            SECOND_TARGET
        };
        assert!(to == SERVER.0 || to == SECOND_SERVER.0);
        *selections.entry(id).or_default() += 1;
    }
    selections
}

#[test]
fn random_selects_both_slots() {
    privileged!();
    let selections = count_selections(&two_servers(Algorithm::Random, 0));
    assert!((130..=270).contains(&selections[&TARGET]), "{selections:?}");
}

#[test]
fn least_connections_avoids_the_target_with_more_connections_per_weight() {
    privileged!();
    // The algorithm compares two random targets, so the busy target is only selected if it is drawn
    // twice.
    let when_busy = count_selections(&two_servers(Algorithm::LeastConnections, 10));
    assert!((50..=150).contains(&when_busy[&TARGET]), "{when_busy:?}");
    // If neither target has connections, the second target wins because of its higher weight.
    let when_idle = count_selections(&two_servers(Algorithm::LeastConnections, 0));
    assert!((50..=150).contains(&when_idle[&TARGET]), "{when_idle:?}");
}

#[test]
fn least_latency_uses_connection_counts_without_measurements() {
    privileged!();
    let selections = count_selections(&two_servers(Algorithm::LeastLatency, 10));
    assert!((50..=150).contains(&selections[&TARGET]), "{selections:?}");
}

#[test]
fn the_rate_limit_of_a_source_is_enforced() {
    privileged!();
    let interval = Duration::from_secs(3);
    let tables = TableState::new().service(|service| {
        service.source_interval_us = interval.as_micros() as u32;
        service.source_burst = 3;
    });
    let mut kernel = load_kernel(&tables);
    let mut reason = |port| {
        kernel
            .run_ingress(&syn(port))
            .expect("the program runs")
            .reason
    };
    let burst = [1, 2, 3].map(&mut reason);
    assert_eq!(burst, [Reason::Opened; 3]);
    assert_eq!(reason(4), Reason::SourceRate);
    thread::sleep(interval);
    assert_eq!(reason(5), Reason::Opened);
    assert_eq!(reason(6), Reason::SourceRate);
}
