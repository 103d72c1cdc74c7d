//! Tests starts of `lb` that must fail, and changes to the host while the agent is running. The
//! error must describe the problem and how to fix it, and nothing may be left behind.

use std::fs::{self, Permissions};
use std::net::SocketAddrV4;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;

use lb_tests::balancer::{Balancer, Configuration, Hook, ServerEntry, unit};
use lb_tests::fake::{FakeNode, ReportedRole};
use lb_tests::lab::{Lab, NIC, Spec, address};
use lb_tests::wait::wait_until;
use lb_tests::{binaries, privileged};

use crate::fixture::{Site, WAIT_TIMEOUT, attach_new_nic, ip, nic, spec_for};

/// The settings for a start of `lb` that must fail, and the lab in which it runs.
struct Start {
    lab: Lab,
    interface: &'static str,
    run_dir: PathBuf,
    bpffs: PathBuf,
    /// A user without capabilities, instead of the user of `lb.service`.
    user: Option<u32>,
    /// Lines at the end of the configuration.
    extra_configuration: &'static str,
    /// Maximum number of open files.
    open_files_max: u32,
}

impl Start {
    /// Returns valid settings. Each test then changes them so that the start fails.
    fn new() -> Self {
        Self::in_lab(&Spec::for_test(1))
    }

    fn in_lab(spec: &Spec) -> Self {
        let lab = Lab::new(spec).unwrap();
        Self {
            interface: NIC,
            run_dir: lab.run_directory().to_owned(),
            bpffs: lab.bpffs().to_owned(),
            user: None,
            extra_configuration: "",
            open_files_max: 1024,
            lab,
        }
    }

    /// Runs `lb` with these settings and checks that it exits with code 1.
    fn expect_failure(self) -> FailedStart {
        let Self {
            lab,
            interface,
            run_dir,
            bpffs,
            user,
            extra_configuration,
            open_files_max,
        } = self;
        let toml = Configuration::for_nodes(&lab).to_toml() + extra_configuration;
        let balancer = Balancer::with_configuration(&lab, &toml).unwrap();
        // The user may have no access to the build directory.
        let program = lab.run_directory().join("lb");
        fs::copy(binaries::find("lb").unwrap(), &program).unwrap();
        let mut command = Command::new("prlimit");
        command
            .arg(format!("--nofile={open_files_max}"))
            .arg(program);
        command.args(["run", "--interface", interface, "--config"]);
        command
            .arg(balancer.configuration())
            .arg("--run-dir")
            .arg(run_dir);
        command.arg("--bpffs").arg(bpffs);
        if let Some(user) = user {
            command.uid(user).gid(user);
        } else {
            unit::restrict(&mut command).unwrap();
        }
        let output = lab.balancer().enter(move || command.output()).unwrap();
        let output_text = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{output_text}");
        FailedStart { lab, output_text }
    }
}

/// The output of a failed start, and its lab.
struct FailedStart {
    lab: Lab,
    output_text: String,
}

impl FailedStart {
    /// Checks that the output is a single line with all `texts`, and that nothing is left behind.
    #[track_caller]
    fn expect_line(&self, texts: &[&str]) {
        assert_eq!(self.output_text.lines().count(), 1, "{}", self.output_text);
        self.expect_last_line(texts);
    }

    /// Same as [`Self::expect_line`], for the last line of the output.
    #[track_caller]
    fn expect_last_line(&self, texts: &[&str]) {
        let Self { lab, output_text } = self;
        let last = output_text.lines().last().unwrap_or_default();
        for text in texts {
            assert!(last.contains(text), "{text:?} is not in: {output_text}");
        }
        assert!(!lab.bpffs().join("lb").exists());
        assert!(!lab.run_directory().join("lb.sock").exists());
        // The kernel releases a link a moment after its pin is removed, which can be after the exit.
        let is_detached = || !nic(lab, "ip", &["link", "show"]).contains("prog/xdp");
        assert!(wait_until(WAIT_TIMEOUT, is_detached));
        let vip = address::VIP.to_string();
        assert!(!nic(lab, "ip", &["address", "show", "dev"]).contains(&vip));
    }
}

#[test]
fn the_error_for_an_unknown_interface_lists_the_existing_ones() {
    privileged!();
    let mut start = Start::new();
    start.interface = "eth7";
    let failed_start = start.expect_failure();
    failed_start.expect_line(&["there is no interface eth7", "there are: lo, eth0"]);
}

#[test]
fn the_error_for_an_interface_without_native_xdp_suggests_another_hook() {
    privileged!();
    let mut start = Start::new();
    start.interface = "lo";
    let failed_start = start.expect_failure();
    failed_start.expect_line(&["the program to lo as xdp-native", "xdp-generic"]);
}

#[test]
fn a_tunnel_interface_is_rejected() {
    privileged!(Tun);
    let mut start = Start::new();
    ip(start.lab.balancer(), "tuntap add tun0 mode tun");
    start.interface = "tun0";
    let failed_start = start.expect_failure();
    failed_start.expect_line(&[
        "tun0 is a tunnel without Ethernet frames",
        "Set an Ethernet interface",
        "mode = \"proxy\"",
    ]);
}

#[test]
fn the_error_for_a_too_large_mtu_describes_the_fix() {
    privileged!();
    // Omit the XDP program on the veth peer, because it would limit the peer's MTU.
    let start = Start::in_lab(&Spec::for_test(1).without_peer_program());
    ip(start.lab.switch(), "link set balancer mtu 9000");
    let failed_start = start.expect_failure();
    failed_start.expect_line(&["cannot attach the program to eth0", "its MTU"]);
}

#[test]
fn the_error_without_root_names_the_missing_privileges() {
    privileged!();
    const UNPRIVILEGED_USER: u32 = 65534;
    let mut start = Start::new();
    start.user = Some(UNPRIVILEGED_USER);
    let failed_start = start.expect_failure();
    failed_start.expect_line(&["lb.sock", "run lb as root"]);

    let mut start = Start::new();
    start.user = Some(UNPRIVILEGED_USER);
    fs::set_permissions(&start.run_dir, Permissions::from_mode(0o777)).unwrap();
    start
        .expect_failure()
        .expect_line(&["needs root", "CAP_BPF", "hook = \"none\""]);
}

#[test]
fn if_a_vip_cannot_be_added_the_others_are_removed() {
    privileged!();
    let mut start = Start::new();
    start.extra_configuration = "[pool.six]\nserver = [{ name = \"s1\", address = \"[fd87::9]:80\" }]\n\
                  [service.six]\nlisten = \"[fd87::100]:80\"\npool = \"six\"\nroute = \"any\"\n";
    let no_ipv6 = format!("ipv6/conf/{NIC}/disable_ipv6");
    start.lab.balancer().set_sysctl(&no_ipv6, "1").unwrap();
    let failed_start = start.expect_failure();
    failed_start.expect_last_line(&["cannot add the VIPs", "fd87::100", "disable_ipv6=0"]);
}

#[test]
fn a_failed_start_leaves_nothing_behind() {
    privileged!();
    // Each step of the start opens files, so each limit makes the start fail at a different step.
    for open_files_max in [20, 40, 64, 66, 69, 72, 80] {
        let mut start = Start::new();
        start.open_files_max = open_files_max;
        let failed_start = start.expect_failure();
        failed_start.expect_last_line(&["Too many open files", "LimitNOFILE="]);
    }
}

#[test]
fn a_nic_name_can_contain_a_dot() {
    privileged!();
    let lab = Lab::new(&spec_for(Hook::Tc)).unwrap();
    // VLAN interfaces usually have such a name.
    let dotted_name = format!("{NIC}.7");
    let pair = format!("link add {dotted_name} up type veth peer name other");
    ip(lab.balancer(), &pair);
    let mut configuration = Configuration::for_nodes(&lab);
    configuration.hook = Hook::Tc;
    let toml = configuration.to_toml();
    let toml = toml.replacen(&format!("[\"{NIC}\"]"), &format!("[\"{dotted_name}\"]"), 1);
    let mut balancer = Balancer::with_configuration(&lab, &toml).unwrap();
    for adopted in ["adopted=false", "adopted=true"] {
        balancer.start_process().unwrap();
        // The log is written in the background, and would be lost if the agent were killed without
        // this wait.
        balancer.expect_log(adopted);
        balancer.kill().unwrap();
    }
    balancer.start_process().unwrap();
    assert!(wait_until(WAIT_TIMEOUT, || balancer.status().is_ok()));
    assert!(balancer.terminate().unwrap().success());
    assert!(!lab.bpffs().join("lb").exists());
}

#[test]
fn the_error_for_an_invalid_run_directory_names_it() {
    privileged!();
    let mut start = Start::new();
    start.run_dir = "/proc/version".into();
    let failed_start = start.expect_failure();
    failed_start.expect_line(&["/proc/version/lb.sock", "set another --run-dir"]);
}

#[test]
fn the_error_for_an_invalid_bpffs_names_it() {
    privileged!();
    let mut start = Start::new();
    start.bpffs = "/proc/version".into();
    let failed_start = start.expect_failure();
    failed_start.expect_line(&["/proc/version is not a BPF file system", "mount -t bpf"]);
}

#[test]
fn unreachable_servers_and_unknown_source_addresses_are_logged() {
    privileged!();
    let mut site = Site::start(|configuration| {
        let unreachable = SocketAddrV4::new([172, 31, 9, 9].into(), 8081);
        configuration
            .servers
            .push(ServerEntry::new("n4", unreachable));
    });
    let output = site
        .balancer
        .expect_log("the server is unreachable server=172.31.9.9");
    assert!(output.contains("the host has no route to it"), "{output}");
    assert!(site.balancer.terminate().unwrap().success());

    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let role = ReportedRole::leader(1);
    let _node = FakeNode::start(lab.node(1), 1, address::node(1), role).unwrap();
    let mut configuration = Configuration::for_nodes(&lab);
    configuration.top = "snat = { address = \"10.87.0.99\" }".to_owned();
    let mut balancer = Balancer::start(&lab, &configuration).unwrap();
    // The missing source address is only a warning, because another balancer may have it at the
    // moment. This balancer must still find a route to the server.
    balancer.wait_until_serving(WAIT_TIMEOUT).unwrap();
    balancer.expect_log("this host does not have this source address");
    balancer.expect_log("address=10.87.0.99");
    assert!(balancer.terminate().unwrap().success());
}

#[test]
fn the_agent_exits_when_its_interface_is_removed_and_the_next_one_adopts_the_connections() {
    privileged!();
    let mut site = Site::builder().hook(Hook::Generic).start();
    drop(site.connect().unwrap());
    nic(&site.lab, "ip", &["link", "del"]);
    assert!(wait_until(WAIT_TIMEOUT, || site
        .balancer
        .exit_status()
        .is_some()));
    let status = site.balancer.exit_status().unwrap();
    assert_eq!(status.code(), Some(1));
    let output = site.balancer.output();
    let expected_error = "the interface eth0 is gone; start lb again when it is back";
    assert!(output.contains(expected_error), "{output}");

    attach_new_nic(&site.lab);
    site.balancer.kill().unwrap();
    site.balancer.start_process().unwrap();
    site.wait_for_all_targets();
    site.balancer.expect_log("adopted=true");
    site.connect().unwrap().ping().unwrap();
    assert!(site.balancer.terminate().unwrap().success());
}

#[test]
fn an_agent_that_cannot_start_with_its_file_does_not_leave_the_old_leader_in_the_kernel() {
    privileged!();
    let mut site = Site::builder().restartable().start();
    let path = site.balancer.configuration().to_owned();
    let valid = fs::read_to_string(&path).unwrap();
    let mistakes = [
        (valid.replace("route =", "rout ="), "rout", 2, 1, 100),
        (valid.replace(NIC, "eht0"), "eht0", 1, 2, 101),
    ];
    for (text, error, leader, replica, term) in mistakes {
        fs::write(&path, text).unwrap();
        site.restart();
        site.set_role(replica, ReportedRole::replica(term));
        site.set_role(leader, ReportedRole::leader(term));
        site.wait_for_writer(Some(leader));
        let status = site.lb_output(&["status"]);
        let first_line = status.lines().next().unwrap();
        assert!(
            first_line.contains("last valid file") && first_line.contains(error),
            "{status}"
        );
    }

    site.stop_for_restart();
    site.balancer.detach().unwrap();
    site.balancer.start_process().unwrap();
    assert!(wait_until(WAIT_TIMEOUT, || site
        .balancer
        .exit_status()
        .is_some()));
    assert_eq!(site.balancer.take_exit_status().unwrap().code(), Some(1));
}
