//! Tests of the lab's SYN flood.

use std::net::SocketAddr;

use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, Spec};
use lb_tests::privileged;
use lb_tests::traffic::flood::{Flood, Plan};
use lb_tests::wait::wait_until;

use super::{PORT, SECOND};
use crate::fixture::WAIT_TIMEOUT;
use crate::fixture::received_frames;

/// Number of SYNs in a short flood.
const COUNT: u64 = 20_000;

#[test]
fn a_flood_has_the_planned_length_and_rate_and_gets_no_replies() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1).checksums_verified()).unwrap();
    for family in Family::BOTH {
        let plan = Plan {
            target: SocketAddr::new(family.vip(), PORT),
            rate: 40_000,
            count_max: COUNT,
            duration_max: WAIT_TIMEOUT,
            seed: 1,
        };
        let balancer_frames_before = received_frames(lab.balancer());
        let client_frames_before = received_frames(lab.client());
        let flood = Flood::start(lab.client(), lab.balancer(), &plan).unwrap();
        let report = flood.wait().unwrap();
        assert_eq!(report.sent, COUNT);
        assert!(report.rate() < 42_000.0, "{report:?}");
        let arrived = || received_frames(lab.balancer()) - balancer_frames_before;
        assert!(
            wait_until(WAIT_TIMEOUT, || arrived() >= COUNT),
            "{}",
            arrived()
        );
        assert!(received_frames(lab.client()) <= client_frames_before + 2);
    }
}

#[test]
fn a_flood_ends_after_its_duration() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let plan = Plan {
        target: SocketAddr::new(Family::V4.vip(), PORT),
        rate: 10_000,
        count_max: u64::MAX,
        duration_max: SECOND / 2,
        seed: 2,
    };
    let flood = Flood::start(lab.client(), lab.balancer(), &plan).unwrap();
    let report = flood.wait().unwrap();
    assert!(report.took >= plan.duration_max, "{report:?}");
    assert!(report.sent > 0, "{report:?}");
}
