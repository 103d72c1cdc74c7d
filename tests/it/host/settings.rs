//! Settings and files of the host that other programs change or remove.

use std::net::SocketAddr;
use std::time::Duration;
use std::{fs, thread};

use lb_tests::balancer::{Balancer, Configuration, Hook};
use lb_tests::fake::{FakeNode, ReportedRole};
use lb_tests::lab::Lab;
use lb_tests::lab::address::Family;
use lb_tests::privileged;
use lb_tests::wait::wait_until;

use crate::fixture::{Echo, Site, WAIT_TIMEOUT, spec_for};

const RESERVED: &str = "/proc/sys/net/ipv4/ip_local_reserved_ports";

#[test]
fn source_ports_of_clients_are_reserved_if_the_host_would_use_them() {
    privileged!();
    let lab = Lab::new(&spec_for(Hook::Tc)).unwrap();
    let host = lab.balancer();
    host.set_sysctl("ipv4/ip_local_port_range", "1024 65535")
        .unwrap();
    host.set_sysctl("ipv4/ip_local_reserved_ports", "40000")
        .unwrap();
    let mut configuration = Configuration::for_nodes(&lab);
    configuration.hook = Hook::Tc;
    let mut balancer = Balancer::start(&lab, &configuration).unwrap();
    let reserved = || host.enter(|| fs::read_to_string(RESERVED)).unwrap();
    let is_reserved = || reserved().trim() == "1024-32767,40000";
    assert!(wait_until(WAIT_TIMEOUT, is_reserved), "{}", reserved());
    assert!(balancer.terminate().unwrap().success());
    assert_eq!(reserved().trim(), "40000");
}

#[test]
fn removed_files_of_the_run_directory_are_restored() {
    privileged!();
    let mut site = Site::builder().hook(Hook::Tc).start();
    site.balancer.lb(&["set", "kv/n2", "weight", "5"]).unwrap();
    let run_directory = site.balancer.socket().parent().unwrap().to_owned();
    let files = ["lb.sock", "overrides.json", "events.json"];
    let files_exist = || files.iter().all(|file| run_directory.join(file).exists());
    assert!(wait_until(WAIT_TIMEOUT, files_exist));
    // The agent looks for the files once per second.
    thread::sleep(Duration::from_secs(2));
    for file in files {
        fs::remove_file(run_directory.join(file)).unwrap();
    }
    assert!(
        wait_until(WAIT_TIMEOUT, files_exist),
        "{}",
        site.balancer.output()
    );
    let events = site.balancer.lb(&["events"]).unwrap();
    assert!(events.contains("overrides.json was removed"), "{events}");
    site.balancer.kill().unwrap();
    site.balancer.start_process().unwrap();
    site.wait_for_all_targets();
    let status = site.balancer.lb(&["status"]).unwrap();
    assert!(status.contains("weight 5"), "{status}");
}

#[test]
fn a_hook_that_loses_packets_is_a_problem() {
    privileged!();
    // Native XDP on a veth loses packets if its peer has no XDP program.
    let spec = spec_for(Hook::Native).without_peer_program();
    let lab = Lab::new(&spec).unwrap();
    let node_address = lab.node_address(Family::V4, 1);
    let leader = ReportedRole::leader(1);
    let _node = FakeNode::start(lab.node(1), 1, node_address, leader).unwrap();
    let balancer = Balancer::start(&lab, &Configuration::for_nodes(&lab)).unwrap();
    let problem = || balancer.lb(&["ready"]).err().map(|error| error.to_string());
    let is_reported = || {
        let from = SocketAddr::new(Family::V4.unspecified(), 0);
        let to = Family::V4.write();
        let connect = || Echo::connect(from, to);
        let _ = lab.client().enter(connect);
        problem().is_some_and(|problem| problem.contains("loses those that lb sends"))
    };
    assert!(wait_until(WAIT_TIMEOUT, is_reported), "{:?}", problem());
}
