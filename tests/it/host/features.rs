//! `lb check --host` shows what works with this kernel. Seccomp filters stand in for kernels that
//! lack a feature. `cargo xtask test kernels` runs the first test on real older kernels.

use std::fs;
use std::process::Command;

use lb_tests::kernel_features::Feature;
use lb_tests::lab::in_new_namespace;
use lb_tests::{binaries, privileged};

use super::filters::without_bpf_command;

pub(super) const BPF_PROG_LOAD: u64 = 5;
const BPF_PROG_RUN: u64 = 10;

/// Runs the command after the `wrapper` of the shell. Returns its exit code and all its output.
fn check_host(wrapper: &str, hook: &str) -> (Option<i32>, String) {
    let toml = format!(
        "hook = \"{hook}\"\n[pool.p]\nserver = \"192.0.2.1:80\"\n\
         [service.s]\nlisten = \"192.0.2.2:80\"\npool = \"p\"\nroute = \"any\""
    );
    let check = format!("echo \"$1\" | {wrapper} \"$0\" check --host -f /proc/self/fd/0 2>&1");
    let mut command = Command::new("sh");
    command.args(["-c", &check]);
    command.arg(binaries::find("lb").unwrap()).arg(toml);
    let output = in_new_namespace(|| {
        // The command also needs an interface that leads to the server, which this machine may lack.
        for arguments in [
            "link add eth0 up type veth peer eth1",
            "link set eth1 up",
            "address add 192.0.2.3/24 dev eth0",
        ] {
            let status = Command::new("ip").args(arguments.split(' ')).status()?;
            assert!(status.success(), "ip {arguments}: {status}");
        }
        Ok(command.output()?)
    });
    let output = output.unwrap();
    (
        output.status.code(),
        String::from_utf8(output.stdout).unwrap(),
    )
}

#[test]
fn on_each_kernel_the_features_of_its_version_are_found() {
    privileged!();
    let (code, text) = check_host("", "auto");
    assert_eq!(code, Some(0), "{text}");
    assert!(
        text.contains("  forwarding: works\n  queue: works\n"),
        "{text}"
    );
    assert!(text.contains("  firewall: works\n"), "{text}");
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    let has_cgroups = fs::read_to_string("/proc/self/mountinfo")
        .unwrap()
        .contains(" - cgroup2 ");
    let expected = match (release.starts_with("5.15."), has_cgroups) {
        (true, _) => "local clients: does not work: the kernel rejects the programs for cgroups",
        (false, false) => "local clients: does not work: no cgroup2 file system is mounted",
        (false, true) => "local clients: works",
    };
    let cannot_reset =
        text.contains("no CONFIG_INET_DIAG_DESTROY") && Feature::LocalClients.probe().is_err();
    assert!(text.contains(expected) || cannot_reset, "{text}");
}

#[test]
fn a_missing_feature_has_a_reason_and_only_forwarding_is_required() {
    privileged!();
    let (code, text) = without_bpf_command(BPF_PROG_RUN, || check_host("", "auto"));
    assert_eq!(code, Some(0), "{text}");
    assert!(text.contains("forwarding: works"), "{text}");
    assert!(
        text.contains("queue: does not work: the kernel cannot run an XDP program"),
        "{text}"
    );

    for (hook, expected) in [("auto", 1), ("none", 0)] {
        let (code, text) = without_bpf_command(BPF_PROG_LOAD, || check_host("", hook));
        assert_eq!(code, Some(expected), "{text}");
        assert!(
            text.contains("forwarding: does not work: the kernel"),
            "{text}"
        );
        assert_eq!(
            text.contains("set hook = \"none\" to use the proxy"),
            expected == 1,
            "{text}"
        );
    }
}

#[test]
fn without_privileges_the_features_are_unknown_and_no_error() {
    privileged!();
    let (code, text) = check_host("setpriv --bounding-set=-all", "auto");
    assert_eq!(code, Some(0), "{text}");
    assert_eq!(
        text.matches("unknown: this process may not load eBPF")
            .count(),
        4,
        "{text}"
    );
}
