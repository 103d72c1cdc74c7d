//! With `lb`'s cgroup programs, processes on the balancer's own host can reach the services without
//! any configuration. The cgroup programs affect the whole host, so this test only runs in a
//! virtual machine, which `cargo xtask test oldest-kernel` starts.

use std::fs;
use std::process::{Child, Command};

use lb_tests::balancer::{Balancer, Hook};
use lb_tests::fake::{FakeNode, ReportedRole};
use lb_tests::lab::address::{Family, WRITE};
use lb_tests::lab::{Lab, Spec};
use lb_tests::machine::Machine;
use lb_tests::traffic::connections::request_node_id;
use lb_tests::wait::wait_until;

use crate::fixture::{WAIT_TIMEOUT, patient_configuration};

/// The first Linux version where the cgroup `connect` program can set the call's return value.
const OLDEST_KERNEL: (u32, u32) = (5, 18);

/// Names of the veth pair between the host and the server: the host's end, then the server's end.
const LINK: [&str; 2] = ["lb-host", "lb-server"];

#[test]
#[ignore = "affects the whole host; `oldest-kernel` starts a virtual machine for it"]
fn programs_of_the_host_reach_the_services_and_containers_are_not_affected() {
    assert!(Machine::is_inside(), "only in a virtual machine");
    if kernel_version() < OLDEST_KERNEL {
        eprintln!("SKIPPED: Linux before 5.18 does not support the cgroup program");
        return;
    }
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let server = lab.node(1);
    let [host_end, server_end] = LINK;
    ip(&format!(
        "link add {host_end} type veth peer name {server_end} netns {}",
        server.name()
    ));
    ip(&format!("address add 10.98.0.1/24 dev {host_end}"));
    ip(&format!("link set {host_end} up"));
    ip(&format!(
        "-n {} address add 10.98.0.2/24 dev {server_end}",
        server.name()
    ));
    ip(&format!("-n {} link set {server_end} up", server.name()));
    let node = FakeNode::start(server, 1, [10, 98, 0, 2], ReportedRole::leader(1)).unwrap();

    let mut configuration = patient_configuration(&lab, Family::V4);
    configuration.interfaces = vec![host_end];
    configuration.hook = Hook::Tc;
    configuration.servers[0]
        .address
        .set_ip([10, 98, 0, 2].into());
    let balancer = Balancer::with_configuration(&lab, &configuration.to_toml()).unwrap();
    let mut agent = Agent(balancer.command().unwrap().spawn().unwrap());
    let reached = wait_until(WAIT_TIMEOUT, || request_node_id(WRITE) == Ok(1));
    assert!(reached, "{:?}", balancer.status());
    let status = balancer.status().unwrap();
    assert_eq!(status.cgroup.as_deref(), Some("/"));
    let packets = || balancer.stats().unwrap().targets[0].packets_in;
    assert_eq!(packets(), 0, "no packets may arrive on the NIC");

    // The client has its own network namespace, and no route to the server.
    assert!(lab.client().enter(|| request_node_id(WRITE)).is_err());
    let connections = balancer.stats().unwrap().service("kv-write").connections;
    assert!(request_node_id(WRITE).is_ok());
    let connections_after = balancer.stats().unwrap().service("kv-write").connections;
    assert_eq!(connections_after, connections + 1);

    drop(node);
    let refused = wait_until(WAIT_TIMEOUT, || request_node_id(WRITE).is_err());
    assert!(refused, "{:?}", balancer.status());
    agent.stop();
}

/// Returns the version of the running kernel: 6.1 for `6.1.0-40-amd64`.
fn kernel_version() -> (u32, u32) {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    let mut numbers = release.split('.').map(|part| part.parse().unwrap());
    (numbers.next().unwrap(), numbers.next().unwrap())
}

/// The process `lb run`, which is killed and reaped when this value is dropped.
struct Agent(Child);

impl Agent {
    fn stop(&mut self) {
        let pid = rustix::process::Pid::from_child(&self.0);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
        assert!(self.0.wait().unwrap().success());
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn ip(arguments: &str) {
    let output = Command::new("ip")
        .args(arguments.split(' '))
        .output()
        .unwrap();
    assert!(output.status.success(), "ip {arguments}: {output:?}");
}
