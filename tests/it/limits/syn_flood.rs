//! Tests a SYN flood with ten times as many SYNs as the half-open table has entries. Open
//! connections must not be affected, and nearly all new connections must succeed.

use std::collections::BTreeMap;

use lb_tests::lab::Spec;
use lb_tests::lab::address::Family;
use lb_tests::privileged;
use lb_tests::traffic::connections::{Answers, count_answers};
use lb_tests::traffic::flood::{Flood, Plan};
use lb_tests::wait::wait_until;

use crate::fixture::{ServerConnection, Site, WAIT_TIMEOUT};

/// Size of the half-open table.
const HALF_OPEN: u64 = 512;
/// Minimum number of SYNs during the test.
const SYNS: u64 = 10 * HALF_OPEN;
/// Minimum number of regular connections during the flood.
const CONNECTIONS: usize = 400;
/// Number of regular connections per round.
const ROUND: usize = 50;

#[test]
fn a_syn_flood_does_not_affect_connections() {
    privileged!();
    for family in Family::BOTH {
        check_flood(family);
    }
}

fn check_flood(family: Family) {
    let spec = Spec::for_test(3).clients(2);
    let site = Site::builder()
        .spec(spec)
        .family(family)
        .reads_from_all()
        .start_with(|configuration| {
            configuration.top = format!("limits = {{ half_open = {HALF_OPEN} }}");
        });
    let mut established: Vec<ServerConnection> =
        (0..50).map(|_| site.open_read().unwrap()).collect();
    let plan = Plan {
        target: family.read(),
        rate: 20_000,
        count_max: u64::MAX,
        // The flood must continue until the test stops it.
        duration_max: 3 * WAIT_TIMEOUT,
        seed: 7,
    };
    let flood = Flood::start(&site.lab.clients()[1], site.lab.balancer(), &plan).unwrap();
    // The flood must have filled the table before the first regular connection.
    assert!(wait_until(WAIT_TIMEOUT, || flood.sent() >= 2 * HALF_OPEN));
    let opened = || site.balancer.stats().unwrap().packets("opened");
    let (before, mut answers) = (opened(), Answers::default());
    let enough = wait_until(WAIT_TIMEOUT, || {
        answers.merge(count_answers(site.client(), family.read(), ROUND, 4));
        for connection in &mut established {
            connection.ping().unwrap();
        }
        let flood_syns = (opened() - before).saturating_sub(answers.total() as u64);
        flood_syns >= SYNS && answers.total() >= CONNECTIONS
    });
    let flood_report = flood.stop().unwrap();
    println!("{family:?}: {flood_report:?}; {answers:?}");
    assert!(enough, "the flood is too slow");
    assert!(
        flood_report.took < plan.duration_max,
        "the flood ended too early"
    );
    let total = answers.total();
    let succeeded: usize = answers.by_node.values().sum();
    assert!(succeeded * 100 >= total * 95, "{succeeded} of {total}");
    assert!(
        answers.stalled * 100 <= total * 5,
        "{} of {total}",
        answers.stalled
    );
    // After the flood, everything works as before.
    let after = count_answers(site.client(), family.read(), 100, 2);
    assert_eq!(after.failures, BTreeMap::new());
    for connection in &mut established {
        connection.ping().unwrap();
    }
    drop(established);
    site.wait_until_all_closed();
}
