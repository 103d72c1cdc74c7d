//! Unusual routes to servers: `lb` must use the same routes as the host, or report why it cannot.

use std::net::{IpAddr, SocketAddr};

use lb_tests::balancer::{Balancer, Configuration, Hook, ServerEntry, WRITE_SERVICE};
use lb_tests::cluster::API_PORT;
use lb_tests::fake::{FakeNode, ReportedRole, echo};
use lb_tests::lab::address::{self, Family};
use lb_tests::lab::{Lab, NIC, Spec};
use lb_tests::privileged;

use crate::connections::{Echo, Site, WAIT_TIMEOUT, ip, spec_for};

/// Address of a server that is only reachable through a route.
const BEHIND: &str = "10.99.0.1";

/// Starts a server on node 1 with an address outside of the network, and a balancer with these
/// `routes`. Checks that the server is reached.
fn check_routes(routes: &[&str]) {
    let lab = Lab::new(&spec_for(Hook::Tc)).unwrap();
    let node = lab.node(1);
    // Like a router, the node answers ARP only for its own address.
    node.set_sysctl("ipv4/conf/all/arp_ignore", "1").unwrap();
    ip(node, &format!("address add {BEHIND}/32 dev lo"));
    for route in routes {
        ip(lab.balancer(), route);
    }
    let at: IpAddr = BEHIND.parse().unwrap();
    let _server = FakeNode::start_with_api(node, 1, at, ReportedRole::leader(1), echo).unwrap();
    let mut configuration = Configuration::for_nodes(&lab);
    configuration.hook = Hook::Tc;
    configuration.servers = vec![ServerEntry::new("n1", SocketAddr::new(at, API_PORT))];
    let mut balancer = Balancer::start(&lab, &configuration).unwrap();
    balancer.wait_until_serving(WAIT_TIMEOUT).unwrap();
    let from = SocketAddr::new(Family::V4.unspecified(), 0);
    let connect = || Echo::connect(from, Family::V4.write());
    lab.client().enter(connect).unwrap().ping().unwrap();
    assert!(balancer.terminate().unwrap().success());
}

#[test]
fn an_ipv4_server_behind_an_ipv6_gateway_is_reached() {
    privileged!();
    let gateway = Family::V6.node(1);
    let route = format!("route add {BEHIND}/32 via inet6 {gateway} dev {NIC}");
    check_routes(&[&route]);
}

#[test]
fn source_based_routing_rules_are_used() {
    privileged!();
    // The route in the main table uses a node that does not forward packets.
    let (wrong, right) = (address::node(2), address::node(1));
    let rule = format!("rule add from {} lookup 100", address::BALANCER);
    check_routes(&[
        &format!("route add {BEHIND}/32 via {wrong} dev {NIC}"),
        &format!("route add {BEHIND}/32 via {right} dev {NIC} table 100"),
        &rule,
    ]);
}

#[test]
fn multipath_routes_are_used() {
    privileged!();
    let (one, same) = (address::node(1), Family::V6.node(1));
    let route = format!(
        "route add {BEHIND}/32 nexthop via {one} dev {NIC} nexthop via inet6 {same} dev {NIC}"
    );
    check_routes(&[&route]);
}

#[test]
fn replies_follow_a_gateway_that_fails_over() {
    privileged!();
    for hook in [Hook::Generic, Hook::Tc] {
        let site = Site::with(&spec_for(hook).remote_host(1400), hook, |_| {});
        let from = SocketAddr::new(Family::V4.unspecified(), 0);
        let connect = || Echo::connect(from, Family::V4.write()).unwrap();
        let mut open = site.lab.remote().enter(connect);
        open.ping().unwrap();
        // Another router takes over the address. With VRRP, it announces this.
        let router = site.lab.router();
        let notify = format!("ipv4/conf/{NIC}/arp_notify");
        for (last, announces) in [(1, true), (2, true), (3, false), (4, false)] {
            router
                .set_sysctl(&notify, if announces { "1" } else { "0" })
                .unwrap();
            ip(
                router,
                &format!("link set {NIC} address 02:00:00:00:77:0{last}"),
            );
            if !announces {
                ip(site.lab.balancer(), &format!("neighbour flush dev {NIC}"));
            }
            open.ping().unwrap();
        }
        site.lab.remote().enter(connect).ping().unwrap();
        site.connect().unwrap().ping().unwrap();
    }
}

#[test]
fn an_unreachable_server_is_not_used_and_the_reason_is_reported() {
    privileged!();
    // The host's route uses a NIC to which `lb` is not attached.
    let lab = Lab::new(&Hook::Tc.adapt_spec(Spec::for_test(1)).two_arms()).unwrap();
    let at = lab.node_address(Family::V4, 1);
    let _server =
        FakeNode::start_with_api(lab.node(1), 1, at, ReportedRole::leader(1), echo).unwrap();
    let mut configuration = Configuration::for_nodes(&lab);
    configuration.hook = Hook::Tc;
    let mut balancer = Balancer::start(&lab, &configuration).unwrap();
    let is_up = |state: &str| state == "UP";
    let status = balancer
        .wait_for_status("waiting for the server", WAIT_TIMEOUT, |status| {
            let server = &status.pools[0].servers[0];
            is_up(&server.state) && server.unreachable.is_some()
        })
        .unwrap();
    assert!(status.targets(WRITE_SERVICE).is_empty(), "{status:?}");
    let reason = "the host's route to it does not use eth0";
    assert!(balancer.output().contains(reason));
    for verb in [&["status"][..], &["explain", "n1"]] {
        let said = balancer.lb(verb).unwrap();
        assert!(said.contains(reason), "{said}");
    }
}
