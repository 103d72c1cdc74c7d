//! Tests clients and servers that are behind different NICs of the balancer.

use std::collections::BTreeMap;

use lb_tests::balancer::READ_SERVICE;
use lb_tests::lab::address::Family;
use lb_tests::lab::{BACK_NIC, NIC, Spec};
use lb_tests::privileged;
use lb_tests::traffic::ping::ping;

use crate::fixture::Site;

#[test]
fn clients_reach_servers_on_another_nic() {
    privileged!();
    for family in Family::BOTH {
        for spec in [
            Spec::for_test(2).two_arms(),
            Spec::for_test(2).two_arms().checksums_verified(),
        ] {
            let site = Site::builder()
                .spec(spec)
                .family(family)
                .reads_from_all()
                .start_with(|configuration| {
                    configuration.interfaces = vec![NIC, BACK_NIC];
                    configuration.read_service = r#"algorithm = "round-robin""#.to_owned();
                });
            assert_eq!(
                site.connections_by_server(40),
                BTreeMap::from([(1, 20), (2, 20)])
            );
            let mut connection = site.open_read().unwrap();
            for _ in 0..100 {
                connection.ping().unwrap();
            }
            let flows = site.balancer.flows().unwrap().flows;
            let flow = flows.iter().find(|flow| flow.client == connection.client());
            let flow = flow.expect("a flow of the open connection");
            // SNAT must use the source address that the host itself would use for this server,
            // which is in the server's network.
            let server_address = site.lab.node_address(family, 1).to_string();
            let network = server_address.trim_end_matches("11");
            assert!(flow.snat.contains(network), "{}", flow.snat);
            ping(site.client(), family.vip(), 56).unwrap();
            drop(connection);
            site.wait_until_all_closed();
            let service = site.balancer.stats().unwrap().service(READ_SERVICE);
            assert_eq!((service.connections, service.refused), (41, 0));
        }
    }
}
