//! The host judges each connection once, and with all its means: rate limits, connection limits and
//! routes.

use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use lb_tests::balancer::{Balancer, Hook, ServerEntry, WRITE_SERVICE};
use lb_tests::cluster::API_PORT;
use lb_tests::fake::{FakeNode, ReportedRole, echo};
use lb_tests::http::Connection;
use lb_tests::lab::address::{self, Family};
use lb_tests::lab::{Lab, NIC, Spec, firewall};
use lb_tests::privileged;
use lb_tests::traffic::{Failure, bulk};
use lb_tests::wait::wait_until;

use crate::fixture::{
    Site, WAIT_TIMEOUT, ip, patient_configuration, tcp_counter, test_each_hook_and_family,
};

/// Rejects the SYNs for the write service that match `condition`.
fn reject(site: &Site, condition: &str) {
    let port = site.family().write().port();
    let rules = format!(
        "table inet limits {{ chain input {{
            type filter hook input priority filter - 1
            tcp dport {port} ct state new {condition} reject with tcp reset
        }}; }}"
    );
    firewall::load(site.lab.balancer(), &rules).unwrap();
}

#[test]
fn a_waiting_client_counts_once_against_a_rate_limit() {
    privileged!();
    let site = Site::start(|it| it.write_service = "queue_timeout = \"1m\"".to_owned());
    reject(&site, "limit rate over 1/hour burst 1 packets");
    site.lb_output(&["pause", WRITE_SERVICE, "--timeout", "1m"]);
    thread::scope(|scope| {
        let client = scope.spawn(|| site.connect());
        let has_repeated = || tcp_counter(site.client(), "TcpExt:TCPSynRetrans") > Some(0);
        assert!(wait_until(WAIT_TIMEOUT, has_repeated));
        site.lb_output(&["resume", WRITE_SERVICE]);
        client.join().unwrap().unwrap().ping().unwrap();
    });
    assert_eq!(site.connect().err(), Some(Failure::Refused));
}

test_each_hook_and_family!(a_connection_limit_counts_open_connections, check_limit);

fn check_limit(hook: Hook, family: Family, what: &str) {
    let mut site = Site::builder().hook(hook).family(family).start();
    reject(&site, "ct count over 2");
    site.set_role(1, ReportedRole::replica(1));
    site.wait_for_writer(None);
    for _ in 0..3 {
        assert_eq!(site.connect().err(), Some(Failure::Refused), "{what}");
    }
    site.set_role(1, ReportedRole::leader(2));
    site.wait_for_writer(Some(1));
    for _ in 0..3 {
        let mut open = Vec::new();
        let has_both = || {
            open.extend(site.connect());
            open.len() == 2
        };
        assert!(wait_until(WAIT_TIMEOUT, has_both), "{what}");
        assert_eq!(site.connect().err(), Some(Failure::Refused), "{what}");
        open.pop().unwrap().abort();
    }
}

test_each_hook_and_family!(a_null_route_bans_a_client, check_null_route);

fn check_null_route(hook: Hook, family: Family, what: &str) {
    let site = Site::builder().hook(hook).family(family).start();
    let (host, client) = (site.lab.balancer(), family.client(1));
    for nic in ["all", NIC] {
        host.set_sysctl(&format!("ipv4/conf/{nic}/rp_filter"), "0")
            .unwrap();
    }
    let is_served = || {
        let open = || Connection::open(family.write(), Duration::from_millis(300));
        site.client().enter(open).is_ok()
    };
    for kind in ["blackhole", "unreachable"] {
        assert!(wait_until(WAIT_TIMEOUT, is_served), "{what}");
        ip(host, &format!("route add {kind} {client}"));
        assert!(
            wait_until(WAIT_TIMEOUT, || !is_served() && !is_served()),
            "{what}"
        );
        ip(host, &format!("route del {kind} {client}"));
    }
    assert!(site.balancer.stats().unwrap().packets("firewall") >= 4);
}

#[test]
fn a_leader_on_this_host_is_served_behind_a_bridge_with_netfilter() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let (host, own) = (lab.balancer(), Family::V4.balancer());
    for command in [
        "link add br1 up type bridge forward_delay 0".to_owned(),
        format!("address flush dev {NIC}"),
        format!("link set {NIC} master br1"),
        format!("address add {own}/{} dev br1", address::PREFIX_LENGTH),
    ] {
        ip(host, &command);
    }
    if host
        .set_sysctl("bridge/bridge-nf-call-iptables", "1")
        .is_err()
    {
        eprintln!("the module br_netfilter is not loaded, so only the bridge is tested");
    }
    firewall::deny_by_default(host).unwrap();
    let _node = FakeNode::start_with_api(host, 1, own, ReportedRole::leader(1), echo).unwrap();
    let mut configuration = patient_configuration(&lab, Family::V4);
    (configuration.interfaces, configuration.hook) = (vec!["br1"], Hook::Tc);
    configuration.servers = vec![ServerEntry::new("n1", SocketAddr::new(own, API_PORT))];
    let mut balancer = Balancer::start(&lab, &configuration).unwrap();
    balancer.wait_until_serving(WAIT_TIMEOUT).unwrap();
    let outcome = bulk::echo(lab.client(), Family::V4.write(), 500_000, 1);
    assert!(outcome.is_ok(), "{outcome:?}\n{}", balancer.output());
}
