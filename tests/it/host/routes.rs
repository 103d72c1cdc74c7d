//! Unusual routes to servers: `lb` must use the same routes as the host, or report why it cannot.

use std::net::{IpAddr, SocketAddr};

use lb_tests::balancer::{Balancer, Hook, ServerEntry, WRITE_SERVICE};
use lb_tests::cluster::API_PORT;
use lb_tests::fake::{FakeNode, ReportedRole, echo};
use lb_tests::lab::address::{self, Family};
use lb_tests::lab::{Lab, NIC, Spec};
use lb_tests::privileged;

use crate::fixture::{Echo, Site, WAIT_TIMEOUT, ip, patient_configuration, spec_for};

/// Address of a server that is only reachable through a route.
const ROUTED_SERVER: &str = "10.99.0.1";

/// Starts a server on node 1 with an address outside of the network, and a balancer with these
/// `routes`. Checks that the server is reached.
fn check_routes(routes: &[&str]) {
    let lab = Lab::new(&spec_for(Hook::Tc)).unwrap();
    let node = lab.node(1);
    // Like a router, the node answers ARP only for its own address.
    node.set_sysctl("ipv4/conf/all/arp_ignore", "1").unwrap();
    ip(node, &format!("address add {ROUTED_SERVER}/32 dev lo"));
    for route in routes {
        ip(lab.balancer(), route);
    }
    let server_ip: IpAddr = ROUTED_SERVER.parse().unwrap();
    let _server =
        FakeNode::start_with_api(node, 1, server_ip, ReportedRole::leader(1), echo).unwrap();
    let mut configuration = patient_configuration(&lab, Family::V4);
    configuration.hook = Hook::Tc;
    configuration.servers = vec![ServerEntry::new("n1", SocketAddr::new(server_ip, API_PORT))];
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
    let route = format!("route add {ROUTED_SERVER}/32 via inet6 {gateway} dev {NIC}");
    check_routes(&[&route]);
}

#[test]
fn source_based_routing_rules_are_used() {
    privileged!();
    // The route in the main table uses a node that does not forward packets.
    let (wrong_gateway, right_gateway) = (address::node(2), address::node(1));
    let rule = format!("rule add from {} lookup 100", address::BALANCER);
    check_routes(&[
        &format!("route add {ROUTED_SERVER}/32 via {wrong_gateway} dev {NIC}"),
        &format!("route add {ROUTED_SERVER}/32 via {right_gateway} dev {NIC} table 100"),
        &rule,
    ]);
}

#[test]
fn multipath_routes_are_used() {
    privileged!();
    let (ipv4_gateway, ipv6_gateway) = (address::node(1), Family::V6.node(1));
    let route = format!(
        "route add {ROUTED_SERVER}/32 nexthop via {ipv4_gateway} dev {NIC} nexthop via inet6 {ipv6_gateway} dev {NIC}"
    );
    check_routes(&[&route]);
}

#[test]
fn replies_follow_a_gateway_that_fails_over() {
    privileged!();
    for hook in [Hook::Generic, Hook::Tc] {
        let site = Site::builder()
            .spec(Spec::for_test(3).remote_host(1400))
            .hook(hook)
            .start();
        let from = SocketAddr::new(Family::V4.unspecified(), 0);
        let connect = || Echo::connect(from, Family::V4.write()).unwrap();
        let mut connection = site.lab.remote().enter(connect);
        connection.ping().unwrap();
        // Simulate that another router takes over the gateway's IP address: the MAC address
        // changes. A router with VRRP announces the change.
        let router = site.lab.router();
        let notify = format!("ipv4/conf/{NIC}/arp_notify");
        for (last_digit, announces) in [(1, true), (2, true), (3, false), (4, false)] {
            router
                .set_sysctl(&notify, if announces { "1" } else { "0" })
                .unwrap();
            ip(
                router,
                &format!("link set {NIC} address 02:00:00:00:77:0{last_digit}"),
            );
            if !announces {
                ip(site.lab.balancer(), &format!("neighbour flush dev {NIC}"));
            }
            connection.ping().unwrap();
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
    let server_ip = lab.node_address(Family::V4, 1);
    let _server =
        FakeNode::start_with_api(lab.node(1), 1, server_ip, ReportedRole::leader(1), echo).unwrap();
    let mut configuration = patient_configuration(&lab, Family::V4);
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
    balancer.expect_log(reason);
    for arguments in [&["status"][..], &["explain", "n1"]] {
        let output = balancer.lb(arguments).unwrap();
        assert!(output.contains(reason), "{output}");
    }
}

#[test]
fn replies_go_to_the_virtual_mac_address_of_the_gateway() {
    privileged!(Macvlan);
    let site = Site::builder()
        .spec(Spec::for_test(3).remote_host(1400))
        .hook(Hook::Tc)
        .start();
    let (router, shared, mac) = (
        site.lab.router(),
        Family::V4.nth_balancer(2),
        "00:00:5e:00:01:07",
    );
    ip(
        router,
        &format!("link add vrrp link {NIC} address {mac} up type macvlan"),
    );
    ip(router, &format!("address add {shared}/32 dev vrrp"));
    router.set_sysctl("ipv4/conf/vrrp/rp_filter", "2").unwrap();
    ip(
        site.lab.balancer(),
        &format!("neighbour replace {shared} lladdr {mac} dev {NIC}"),
    );
    ip(
        site.lab.balancer(),
        &format!("route replace {} via {shared}", Family::V4.remote()),
    );
    let from = SocketAddr::new(Family::V4.unspecified(), 0);
    let mut connection = site
        .lab
        .remote()
        .enter(|| Echo::connect(from, Family::V4.write()).unwrap());
    let rules = format!(
        "table inet dead {{ chain through {{ type filter hook forward priority 0; iifname {NIC} drop; }}; }}"
    );
    lb_tests::lab::firewall::load(router, &rules).unwrap();
    // A search runs every 3 s, and a retransmission covers a late one.
    std::thread::sleep(std::time::Duration::from_secs(4));
    connection.ping().unwrap();
}
