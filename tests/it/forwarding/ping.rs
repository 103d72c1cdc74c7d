//! Tests that a VIP answers pings.

use lb_tests::lab::Spec;
use lb_tests::lab::address::Family;
use lb_tests::privileged;
use lb_tests::traffic::ping::ping;

use crate::fixture::Site;

#[test]
fn a_vip_answers_a_ping() {
    privileged!();
    for family in Family::BOTH {
        let site = Site::builder()
            .spec(Spec::for_test(1))
            .family(family)
            .reads_from_all()
            .start();
        for payload in [0, 56, 1400] {
            ping(site.client(), family.vip(), payload).unwrap();
            ping(site.client(), family.balancer(), payload).unwrap();
        }
    }
}
