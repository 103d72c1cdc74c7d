//! Tests clients and servers that are behind different NICs of the balancer.

use std::collections::BTreeMap;

use lb_tests::balancer::READ_SERVICE;
use lb_tests::lab::address::Family;
use lb_tests::lab::{BACK_NIC, NIC, Spec};
use lb_tests::privileged;
use lb_tests::traffic::ping::ping;

use super::Stage;

#[test]
fn clients_reach_servers_on_another_nic() {
    privileged!();
    for family in Family::BOTH {
        for spec in [
            Spec::for_test(2).two_arms(),
            Spec::for_test(2).two_arms().checksums_verified(),
        ] {
            let stage = Stage::with(&spec, family, |configuration| {
                configuration.interfaces = vec![NIC, BACK_NIC];
                configuration.read_service = r#"algorithm = "round-robin""#.to_owned();
            });
            assert_eq!(
                stage.connections_by_server(40),
                BTreeMap::from([(1, 20), (2, 20)])
            );
            let mut connection = stage.connect().unwrap();
            for _ in 0..100 {
                connection.ping().unwrap();
            }
            let flows = stage.balancer.flows().unwrap().flows;
            let flow = flows.iter().find(|flow| flow.client == connection.client());
            let flow = flow.expect("a flow of the open connection");
            // SNAT must use the source address that the host itself would use for this server,
            // which is in the server's network.
            let server_address = stage.lab.node_address(family, 1).to_string();
            let network = server_address.trim_end_matches("11");
            assert!(flow.snat.contains(network), "{}", flow.snat);
            ping(stage.client(), family.vip(), 56).unwrap();
            drop(connection);
            stage.wait_until_all_closed();
            let service = stage.balancer.stats().unwrap().service(READ_SERVICE);
            assert_eq!((service.connections, service.refused), (41, 0));
        }
    }
}
