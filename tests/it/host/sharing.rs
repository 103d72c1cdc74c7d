//! Other programs on the same host or NIC: containers that share a bpffs, agents that still run,
//! and foreign programs on the NIC. Exactly one agent must forward packets.

use std::fs;
use std::net::SocketAddr;

use lb_tests::balancer::{Balancer, Hook};
use lb_tests::lab::Spec;
use lb_tests::lab::address::{self, Family};
use lb_tests::privileged;
use lb_tests::wait::wait_until;

use super::filters::without_links;
use crate::fixture::{Echo, Site, WAIT_TIMEOUT, nic};

/// VIP of the second container.
const OTHER_VIP: &str = "10.87.0.101";

fn connect_to_other(site: &Site) -> Result<Echo, lb_tests::traffic::Failure> {
    let from = SocketAddr::new(Family::V4.unspecified(), 0);
    let vip = SocketAddr::new(OTHER_VIP.parse().unwrap(), address::WRITE.port());
    site.client().enter(|| Echo::connect(from, vip))
}

/// Two hosts have a NIC with the same name and share a bpffs. The second agent is started while the
/// first agent is not running. Then both agents are restarted.
fn check_two_containers(hook: Hook, obeys_firewall: bool) {
    let mut site = Site::builder()
        .spec(Spec::for_test(3).balancers(2))
        .hook(hook)
        .start_with(|configuration| configuration.obeys_firewall = obeys_firewall);
    let mut idle = site.connect().unwrap();
    idle.ping().unwrap();
    site.balancer.kill().unwrap();

    let toml = fs::read_to_string(site.balancer.configuration()).unwrap();
    let toml = toml.replace(&address::VIP.to_string(), OTHER_VIP);
    let host = &site.lab.balancers()[1];
    let mut second = Balancer::on_host(&site.lab, host, "second", &toml).unwrap();
    second.set_bpffs(site.lab.bpffs());
    second.start_process().unwrap();
    second.wait_until_serving(WAIT_TIMEOUT).unwrap();
    second.expect_log("adopted=false");
    connect_to_other(&site).unwrap().ping().unwrap();
    idle.ping().unwrap();
    site.connect().unwrap().ping().unwrap();

    // Each agent must find its own pins again.
    let mut other_idle = connect_to_other(&site).unwrap();
    second.kill().unwrap();
    site.balancer.start_process().unwrap();
    second.start_process().unwrap();
    site.wait_for_all_targets();
    second.wait_until_serving(WAIT_TIMEOUT).unwrap();
    for balancer in [&site.balancer, &second] {
        balancer.expect_log_count("adopted=true", 1);
    }
    idle.ping().unwrap();
    other_idle.ping().unwrap();
    assert!(site.balancer.terminate().unwrap().success());
    other_idle.ping().unwrap();
    assert!(second.terminate().unwrap().success());
    assert!(!site.lab.bpffs().join("lb").exists());
}

#[test]
fn lb_is_attached_before_a_tc_program_that_accepts_everything() {
    privileged!();
    let hook = Hook::Tc;
    let mut site = Site::builder().hook(hook).start();
    site.connect().unwrap().ping().unwrap();
    assert!(site.balancer.terminate().unwrap().success());
    let _foreign_program = site.lab.attach_foreign_tc_program().unwrap();
    site.balancer.start_process().unwrap();
    site.wait_for_all_targets();
    site.connect().unwrap().ping().unwrap();
}

#[test]
fn an_xdp_program_that_takes_packets_is_reported() {
    privileged!();
    let mut site = Site::builder().hook(Hook::Tc).start();
    assert!(site.balancer.terminate().unwrap().success());
    let _foreign_program = site.lab.attach_foreign_xdp_program().unwrap();
    site.balancer
        .run_as_root("examining another program needs CAP_SYS_ADMIN");
    site.balancer.start_process().unwrap();
    let ended = wait_until(WAIT_TIMEOUT, || site.balancer.exit_status().is_some());
    let output = site.balancer.output();
    assert!(ended, "{output}");
    for part in ["\"lab_bounce\" on eth0 redirects packets", "xdp off"] {
        assert!(output.contains(part), "{output}");
    }
    let addresses = nic(&site.lab, "ip", &["address", "show", "dev"]);
    assert!(
        !addresses.contains(&address::VIP.to_string()),
        "{addresses}"
    );
}

mod variants {
    use super::*;

    #[test]
    fn containers_that_share_a_bpffs_are_separate_balancers() {
        privileged!();
        check_two_containers(Hook::Generic, true);
        check_two_containers(Hook::Tc, true);
    }

    #[test]
    fn an_agent_with_another_bpffs_is_only_replaced_if_it_is_dead() {
        privileged!();
        for (first_hook, second_hook) in [
            (Hook::Generic, "tc"),
            (Hook::Tc, "tc"),
            (Hook::Tc, "xdp-generic"),
        ] {
            let mut site = Site::builder().hook(first_hook).start();
            let toml = fs::read_to_string(site.balancer.configuration()).unwrap();
            let hook = format!("hook = \"{}\"", first_hook.name());
            let toml = toml.replace(&hook, &format!("hook = \"{second_hook}\""));
            let host = site.lab.balancer();
            let mut second = Balancer::on_host(&site.lab, host, "second", &toml).unwrap();
            second.start_process().unwrap();
            assert!(wait_until(WAIT_TIMEOUT, || second.exit_status().is_some()));
            let output = second.output();
            let error = "another agent already serves eth0, with its pins on another bpffs";
            assert!(output.contains(error), "{output}");
            site.connect().unwrap().ping().unwrap();

            site.balancer.kill().unwrap();
            second.take_exit_status().unwrap();
            second.run_as_root("detaching a link without its pin needs CAP_SYS_ADMIN");
            second.start_process().unwrap();
            second.wait_until_serving(WAIT_TIMEOUT).unwrap();
            second.expect_log("detached the program of a dead agent");
            site.connect().unwrap().ping().unwrap();
            assert!(second.terminate().unwrap().success());
        }
    }

    #[test]
    fn containers_that_share_a_bpffs_are_separate_without_bpf_links() {
        privileged!();
        without_links(|| check_two_containers(Hook::Tc, false));
    }
}
