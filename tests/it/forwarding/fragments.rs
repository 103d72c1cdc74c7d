//! Tests connections through a router that fragments their packets.

use lb_tests::balancer::Hook;
use lb_tests::lab::Spec;
use lb_tests::lab::address::Family;
use lb_tests::privileged;
use lb_tests::traffic::bulk;

use crate::fixture::Site;

#[test]
fn a_client_without_path_mtu_discovery_can_send_large_requests() {
    privileged!();
    for hook in Hook::ALL {
        let spec = Spec::for_test(3).remote_host(1400).checksums_verified();
        let site = Site::builder().spec(spec).hook(hook).start();
        let client = site.lab.remote();
        // The client's packets then lack the flag "do not fragment".
        client.set_sysctl("ipv4/ip_no_pmtu_disc", "1").unwrap();
        let outcome = bulk::echo(client, Family::V4.write(), 200_000, 1);
        let stats = site.balancer.stats().unwrap();
        assert!(outcome.is_ok(), "{hook:?}: {outcome:?}\n{stats:?}");
    }
}
