//! Tests TC filters. `lb` attaches its programs with a filter if the kernel has no BPF links for
//! TC, as before Linux 6.6.
//!
//! Such a kernel returns EINVAL for `BPF_LINK_CREATE`. For agents started in [`without_links`], a
//! seccomp filter returns the same error.

use std::collections::BTreeMap;
use std::process::Command;
use std::{fs, thread};

use lb_tests::balancer::{Balancer, Hook, ServerEntry};
use lb_tests::cluster::API_PORT;
use lb_tests::fake::{FakeNode, ReportedRole, echo};
use lb_tests::lab::address::{self, Family};
use lb_tests::lab::{Lab, NIC};
use lb_tests::privileged;
use lb_tests::traffic::bulk;
use lb_tests::traffic::steady_load::SteadyLoad;
use lb_tests::wait::wait_until;
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule, apply_filter,
};

use crate::fixture::{Site, WAIT_TIMEOUT, nic, patient_configuration, spec_for};

/// Runs `work` with a seccomp filter that prevents the creation of BPF links. The filter also
/// applies to processes that `work` starts.
pub fn without_links<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    const BPF_LINK_CREATE: u64 = 28;
    without_bpf_command(BPF_LINK_CREATE, work)
}

/// Runs `work` with a seccomp filter that answers this command of bpf(2) with EINVAL.
pub fn without_bpf_command<T: Send>(command: u64, work: impl FnOnce() -> T + Send) -> T {
    // Number of the system call bpf(2) on x86-64, and on all newer architectures.
    const BPF: i64 = if cfg!(target_arch = "x86_64") {
        321
    } else {
        280
    };
    let command = SeccompCondition::new(0, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, command);
    let rule = SeccompRule::new(vec![command.unwrap()]).unwrap();
    const EINVAL: u32 = 22;
    let filter = SeccompFilter::new(
        BTreeMap::from([(BPF, vec![rule])]),
        SeccompAction::Allow,
        SeccompAction::Errno(EINVAL),
        std::env::consts::ARCH.try_into().unwrap(),
    );
    let program: BpfProgram = filter.unwrap().try_into().unwrap();
    thread::scope(|scope| {
        let filtered = scope.spawn(|| {
            apply_filter(&program).unwrap();
            work()
        });
        filtered.join().unwrap()
    })
}

/// Starts `lb` with a filter. It bypasses the firewall, because seccomp cannot allow the link for socket
/// lookups, which those kernels have. The acceptance test obeys the firewall on such a kernel.
fn start_with_filter() -> Site {
    without_links(|| {
        Site::builder()
            .hook(Hook::Tc)
            .start_with(|configuration| configuration.obeys_firewall = false)
    })
}

/// Returns the ingress or egress filters of the balancer's NIC, as `tc` prints them.
fn filters(lab: &Lab, direction: &str) -> String {
    nic(lab, "tc", &["filter", "show", direction, "dev"])
}

fn qdiscs(lab: &Lab) -> String {
    nic(lab, "tc", &["qdisc", "show", "dev"])
}

/// Checks that `lb` has left nothing on the NIC and no pinned maps.
#[track_caller]
fn assert_cleaned_up(lab: &Lab) {
    for direction in ["ingress", "egress"] {
        assert_eq!(filters(lab, direction), "");
    }
    assert!(!qdiscs(lab).contains("clsact"), "{}", qdiscs(lab));
    assert!(!lab.bpffs().join("lb").exists());
}

#[test]
fn replies_of_local_servers_pass_the_egress_filter() {
    privileged!();
    let lab = Lab::new(&spec_for(Hook::Generic)).unwrap();
    let (host, own_address) = (lab.balancer(), Family::V4.balancer());
    let _node =
        FakeNode::start_with_api(host, 1, own_address, ReportedRole::leader(1), echo).unwrap();
    let mut configuration = patient_configuration(&lab, Family::V4);
    configuration.hook = Hook::Tc;
    configuration.obeys_firewall = false;
    configuration.servers = vec![ServerEntry::new("n1", (own_address, API_PORT))];
    configuration.write_service = "mode = \"local\"".to_owned();
    configuration.read_service = "mode = \"local\"".to_owned();
    let mut balancer = without_links(|| Balancer::start(&lab, &configuration)).unwrap();
    balancer.wait_until_serving(WAIT_TIMEOUT).unwrap();
    bulk::echo(lab.client(), Family::V4.write(), 500_000, 1).unwrap();
    assert!(filters(&lab, "egress").contains(" lb_egress "));
    assert!(balancer.terminate().unwrap().success());
    assert_cleaned_up(&lab);
}

#[test]
fn foreign_filters_and_their_qdisc_are_not_removed() {
    privileged!();
    let mut site = start_with_filter();
    // A filter that matches no packet.
    let filter = ["bpf", "bytecode", "1,6 0 0 0"];
    let position = ["dev", NIC, "ingress", "pref", "50000"];
    tc(
        &site.lab,
        &[&["filter", "add"], &position[..], &filter].concat(),
    );
    site.connect().unwrap().ping().unwrap();
    assert!(site.balancer.terminate().unwrap().success());
    let remaining_filters = filters(&site.lab, "ingress");
    assert!(
        remaining_filters.contains("pref 50000") && !remaining_filters.contains("lb_tc"),
        "{remaining_filters}"
    );

    // A `clsact` qdisc that existed before `lb` was started must not be removed, even if it has no
    // filters.
    tc(&site.lab, &[&["filter", "del"], &position[..]].concat());
    let balancer = &mut site.balancer;
    without_links(|| balancer.start_process()).unwrap();
    site.wait_for_all_targets();
    assert!(site.balancer.terminate().unwrap().success());
    assert_eq!(filters(&site.lab, "ingress"), "");
    assert!(qdiscs(&site.lab).contains("clsact"));
}

#[test]
fn lb_is_attached_before_a_filter_that_accepts_everything() {
    privileged!();
    let mut site = start_with_filter();
    // This filter accepts all packets.
    let filter = ["bpf", "da", "bytecode", "1,6 0 0 0"];
    let position = ["dev", NIC, "ingress", "pref", "10"];
    tc(
        &site.lab,
        &[&["filter", "add"], &position[..], &filter].concat(),
    );
    assert!(site.connect().is_err());
    for _ in 0..2 {
        site.balancer.kill().unwrap();
        without_links(|| site.balancer.start_process()).unwrap();
        site.wait_for_all_targets();
        site.connect().unwrap().ping().unwrap();
        let shown = filters(&site.lab, "ingress");
        assert_eq!(shown.matches("lb_tc direct-action").count(), 1, "{shown}");
    }
    assert!(site.balancer.terminate().unwrap().success());
    let remaining_filters = filters(&site.lab, "ingress");
    assert!(
        remaining_filters.contains("pref 10 ") && !remaining_filters.contains("lb_tc"),
        "{remaining_filters}"
    );
}

#[test]
fn another_hook_can_replace_a_filter() {
    privileged!();
    let mut site = start_with_filter();
    let mut idle = site.connect().unwrap();
    site.balancer.kill().unwrap();
    let file = site.balancer.configuration().to_owned();
    let toml = fs::read_to_string(&file).unwrap();
    fs::write(&file, toml.replacen("\"tc\"", "\"xdp-generic\"", 1)).unwrap();
    site.balancer.start_process().unwrap();
    site.wait_for_all_targets();
    idle.ping().unwrap();
    assert_eq!(filters(&site.lab, "ingress"), "");
    assert!(!qdiscs(&site.lab).contains("clsact"));
    assert!(site.balancer.terminate().unwrap().success());
    assert_cleaned_up(&site.lab);
}

#[test]
fn a_filter_without_pins_is_replaced_if_its_agent_is_dead() {
    privileged!();
    let mut site = start_with_filter();
    let toml = fs::read_to_string(site.balancer.configuration()).unwrap();
    let host = site.lab.balancer();
    // The second agent has its own bpffs, as it would in a container.
    let mut second = Balancer::on_host(&site.lab, host, "second", &toml).unwrap();
    without_links(|| second.start_process()).unwrap();
    assert!(wait_until(WAIT_TIMEOUT, || second.exit_status().is_some()));
    let output = second.output();
    assert!(
        output.contains("another agent already serves eth0"),
        "{output}"
    );
    site.connect().unwrap().ping().unwrap();

    site.balancer.kill().unwrap();
    fs::remove_dir_all(site.balancer.pins().unwrap()).unwrap();
    second.take_exit_status().unwrap();
    without_links(|| second.start_process()).unwrap();
    second.wait_until_serving(WAIT_TIMEOUT).unwrap();
    site.connect().unwrap().ping().unwrap();
    let shown = filters(&site.lab, "ingress");
    assert_eq!(shown.matches("direct-action").count(), 1, "{shown}");
    assert!(second.terminate().unwrap().success());
    assert_eq!(filters(&site.lab, "ingress"), "");
}

/// Runs `tc` in the balancer's namespace.
fn tc(lab: &Lab, arguments: &[&str]) {
    let mut tc = Command::new("tc");
    tc.args(arguments);
    let status = lab.balancer().enter(move || tc.status());
    assert!(status.unwrap().success(), "{arguments:?}");
}

mod variants {
    use super::*;

    #[test]
    fn connections_survive_a_killed_agent_and_its_filter_is_adopted() {
        privileged!();
        let mut site = start_with_filter();
        site.balancer.expect_log("attaching a TC filter");
        let mut idle = site.connect().unwrap();
        idle.ping().unwrap();
        let steady = SteadyLoad::start(site.client(), address::READ, 3);
        // At the last restart, links are available, but the agent must continue to use the filter.
        for (restart, has_links) in (1..).zip([false, false, true]) {
            assert!(steady.wait_for_more(100, WAIT_TIMEOUT));
            site.balancer.kill().unwrap();
            assert!(steady.wait_for_more(200, WAIT_TIMEOUT));
            let before = filters(&site.lab, "ingress");
            let balancer = &mut site.balancer;
            if has_links {
                balancer.start_process().unwrap();
            } else {
                without_links(|| balancer.start_process()).unwrap();
            }
            site.wait_for_all_targets();
            assert!(steady.wait_for_more(100, WAIT_TIMEOUT));
            idle.ping().unwrap();
            let after = filters(&site.lab, "ingress");
            assert_eq!(after.matches("direct-action").count(), 1, "{after}");
            assert_ne!(before, after, "the old program is still attached");
            site.balancer.expect_log_count("adopted=true", restart);
        }
        let output = site.balancer.output();
        assert_eq!(steady.stop().failures, BTreeMap::new(), "{output}");
        let stats = site.balancer.stats().unwrap();
        for reason in ["cut_off", "unknown_flow", "handshake_lost", "no_target"] {
            assert_eq!(stats.packets(reason), 0, "{reason}");
        }
        assert!(site.balancer.terminate().unwrap().success());
        assert_cleaned_up(&site.lab);
    }
}
