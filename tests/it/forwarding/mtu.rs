//! Tests path MTU discovery: the ICMP error of a router must reach the sender, both for clients and
//! for servers.

use lb_tests::balancer::{Balancer, Hook, ServerEntry, Status, WRITE_SERVICE};
use lb_tests::cluster::API_PORT;
use lb_tests::fake::{FakeNode, ReportedRole, echo};
use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, Spec};
use lb_tests::traffic::bulk;

use crate::fixture::{Site, WAIT_TIMEOUT, patient_configuration, test_each_hook_and_family};
use crate::lab::path_mtu;

const MTU: u16 = 1400;
const BYTES: usize = 1 << 20;

fn spec(hook: Hook, nodes: usize) -> Spec {
    hook.adapt_spec(Spec::for_test(nodes).remote_host(MTU).checksums_verified())
}

test_each_hook_and_family!(
    a_server_learns_the_path_mtu_to_a_client,
    check_remote_client
);

fn check_remote_client(hook: Hook, family: Family, what: &str) {
    let site = Site::builder()
        .spec(spec(hook, 3))
        .hook(hook)
        .family(family)
        .start();
    let client = site.lab.remote();
    let outcome = bulk::echo(client, family.write(), BYTES, 1);
    let stats = site.balancer.stats().unwrap();
    assert!(outcome.is_ok(), "{what}: {outcome:?}\n{stats:?}");
    assert!(stats.packets("icmp_translated") > 0, "{what}: {stats:?}");
    // Because of SNAT, the server learns the MTU for the balancer's address.
    let learned = path_mtu(site.lab.node(1), family.balancer());
    assert_eq!(learned, Some(MTU), "{what}");
}

test_each_hook_and_family!(
    a_client_learns_the_path_mtu_to_a_server,
    check_remote_server
);

fn check_remote_server(hook: Hook, family: Family, what: &str) {
    let lab = Lab::new(&spec(hook, 1)).unwrap();
    let server = family.remote();
    let _node =
        FakeNode::start_with_api(lab.remote(), 1, server, ReportedRole::leader(1), echo).unwrap();
    let mut configuration = patient_configuration(&lab, family);
    configuration.hook = hook;
    configuration.servers = vec![ServerEntry::new("n1", (server, API_PORT))];
    let mut balancer = Balancer::start(&lab, &configuration).unwrap();
    let serving = |status: &Status| status.targets(WRITE_SERVICE) == ["n1"];
    balancer
        .wait_for_status("waiting for the server", WAIT_TIMEOUT, serving)
        .unwrap();
    let outcome = bulk::echo(lab.client(), family.write(), BYTES, 2);
    let stats = balancer.stats().unwrap();
    assert!(outcome.is_ok(), "{what}: {outcome:?}\n{stats:?}");
    assert!(stats.packets("icmp_translated") > 0, "{what}: {stats:?}");
    let learned = path_mtu(lab.client(), family.vip());
    assert_eq!(learned, Some(MTU), "{what}");
}
