//! Tests a VIP and servers with IPv6 addresses.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::net::SocketAddr;
use std::process::Command;

use lb_tests::balancer::{Status, WRITE_SERVICE};
use lb_tests::cluster::API_PORT;
use lb_tests::fake::ReportedRole;
use lb_tests::http::Connection;
use lb_tests::lab::address::Family;
use lb_tests::privileged;
use lb_tests::traffic::Failure;
use lb_tests::traffic::connections::count_answers;
use lb_tests::wait::wait_until;

use crate::fixture::{Echo, Site, WAIT_TIMEOUT, nic};

const VIP: &str = "fd87::100/128";

fn site() -> Site {
    Site::builder().family(Family::V6).start()
}

#[test]
fn reads_spread_over_both_replicas() {
    privileged!();
    let site = site();
    let answers = count_answers(site.client(), Family::V6.read(), 1000, 4);
    assert_eq!(answers.failures, BTreeMap::new());
    assert_eq!(answers.by_node.keys().collect::<Vec<_>>(), [&2, &3]);
    assert!(answers.imbalance() < 0.35, "{answers:?}");
}

#[test]
fn when_the_leader_changes_its_idle_clients_are_reset() {
    privileged!();
    let mut site = site();
    let mut idle: Vec<Echo> = (0..5).map(|_| site.connect().unwrap()).collect();
    for echo in &mut idle {
        echo.ping().unwrap();
    }
    site.set_role(1, ReportedRole::replica(2));
    site.set_role(2, ReportedRole::leader(2));
    for echo in &idle {
        // The clients do not send anything, but the RST must arrive.
        let read_error = echo.stream().read(&mut [0]).unwrap_err();
        assert_eq!(Failure::from(read_error), Failure::Reset);
    }
    let new_leader = |status: &Status| status.targets(WRITE_SERVICE) == ["n2"];
    site.balancer
        .wait_for_status("a new leader", WAIT_TIMEOUT, new_leader)
        .unwrap();
    let answers = count_answers(site.client(), Family::V6.write(), 20, 2);
    assert_eq!(answers.by_node, BTreeMap::from([(2, 20)]));
}

#[test]
fn status_flows_and_stats_show_addresses_in_brackets() {
    privileged!();
    let mut site = site();
    let mut open = site.connect().unwrap();
    open.ping().unwrap();
    let one_open = |status: &Status| {
        let mut services = status.services.iter();
        let write = services
            .find(|service| service.name == WRITE_SERVICE)
            .unwrap();
        write.targets[0].connections == 1
    };
    site.balancer
        .wait_for_status("an open connection", WAIT_TIMEOUT, one_open)
        .unwrap();

    let flows = site.balancer.flows().unwrap();
    assert_eq!(flows.total, 1);
    let flow = &flows.flows[0];
    assert_eq!(flow.client, open.client());
    assert!(flow.snat.starts_with("[fd87::10]:"), "{}", flow.snat);
    assert_eq!(
        (&*flow.service, &*flow.server_name, &*flow.state),
        (WRITE_SERVICE, "n1", "established")
    );
    let stats = site.balancer.stats().unwrap();
    let mut targets = stats.targets.iter();
    let at_leader = targets.find(|target| target.service == WRITE_SERVICE && target.server == "n1");
    let at_leader = at_leader.unwrap();
    assert_eq!((at_leader.open, at_leader.connections), (1, 1));
    for (subcommand, expected) in [
        ("status", "[fd87::100]:8080"),
        ("status", "[fd87::11]:8081"),
        ("stats", "[fd87::100]:8080"),
        ("flows", &open.client()),
    ] {
        let table = site.lb_output(&[subcommand]);
        assert!(
            table.contains(expected),
            "lb {subcommand}: {expected} is not in\n{table}"
        );
    }
}

#[test]
fn the_vip_is_added_to_the_nic_and_removed_again() {
    privileged!();
    let mut site = site();
    let addresses = |site: &Site| nic(&site.lab, "ip", &["-6", "addr", "show", "dev"]);
    assert!(addresses(&site).contains(VIP), "{}", addresses(&site));
    assert!(
        !addresses(&site).contains("tentative"),
        "{}",
        addresses(&site)
    );
    site.balancer.kill().unwrap();
    assert!(addresses(&site).contains(VIP), "{}", addresses(&site));
    site.balancer.start_process().unwrap();
    site.wait_for_all_targets();
    assert!(site.balancer.terminate().unwrap().success());
    assert!(!addresses(&site).contains(VIP), "{}", addresses(&site));
}

#[test]
fn the_host_itself_does_not_send_from_the_vip() {
    privileged!();
    let site = site();
    let server = SocketAddr::new(Family::V6.node(1), API_PORT);
    let connection = site
        .lab
        .balancer()
        .enter(|| Connection::open(server, WAIT_TIMEOUT));
    let from = connection.unwrap().local_address().unwrap();
    assert_eq!(from.ip(), Family::V6.balancer());
}

#[test]
fn the_vip_is_announced_after_it_moves_to_another_host() {
    privileged!();
    let mut site = site();
    site.connect().unwrap().ping().unwrap();
    assert!(site.balancer.terminate().unwrap().success());
    // Give the client a wrong neighbor entry, as if another balancer had had the VIP before.
    let client = site.client().name().to_owned();
    let set_wrong_entry = "neigh replace fd87::100 lladdr 02:00:00:00:00:99 dev eth0 nud stale";
    let mut command = Command::new("ip");
    command
        .args(["-n", &client])
        .args(set_wrong_entry.split(' '));
    assert!(command.status().unwrap().success());
    site.balancer.start_process().unwrap();
    site.wait_for_all_targets();
    let advertised = wait_until(WAIT_TIMEOUT, || {
        let mut command = Command::new("ip");
        command.args(["-n", &client, "-6", "neigh", "show", "fd87::100"]);
        let shown = String::from_utf8(command.output().unwrap().stdout).unwrap();
        !shown.contains("02:00:00:00:00:99")
    });
    assert!(advertised, "the VIP was not announced");
    site.connect().unwrap().ping().unwrap();
}
