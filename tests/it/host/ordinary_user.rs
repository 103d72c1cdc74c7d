//! `lb run URL` and `lb init` for a user without privileges, and for servers that only the proxy
//! reaches. The ports of a URL are fixed, so these tests need a network namespace.

use std::fs;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use lb_tests::cluster::{self, RaftCluster};
use lb_tests::lab::{Lab, Namespace, Process, Spec, address};
use lb_tests::traffic::connections::request_node_id;
use lb_tests::wait::wait_until;
use lb_tests::{binaries, http, privileged};

use crate::fixture::{WAIT_TIMEOUT, ip};

const NOBODY: u32 = 65_534;
const WRITE_PORT: u16 = 5000;

/// Returns a command of a user without capabilities, with a run directory in the lab.
fn lb(lab: &Lab, arguments: &[&str]) -> Command {
    let home = lab.run_directory().join("user");
    if fs::create_dir(&home).is_ok() {
        fs::set_permissions(&home, fs::Permissions::from_mode(0o700)).unwrap();
        chown(&home, Some(NOBODY), Some(NOBODY)).unwrap();
        // The user may have no access to the build directory.
        fs::copy(binaries::find("lb").unwrap(), home.join("program")).unwrap();
    }
    let mut command = Command::new(home.join("program"));
    command.args(arguments).env("XDG_RUNTIME_DIR", &home);
    command.current_dir(home).uid(NOBODY).gid(NOBODY);
    command
}

fn start(lab: &Lab, name: &str, command: Command) -> Process {
    let log = lab.run_directory().join(name);
    lab.balancer().spawn(command, &log).unwrap()
}

#[track_caller]
fn expect_node(agent: &Process, client: &Namespace, balancer: Ipv4Addr) {
    let service = SocketAddrV4::new(balancer, WRITE_PORT);
    let is_served = || client.enter(|| request_node_id(service)) == Ok(1);
    assert!(wait_until(WAIT_TIMEOUT, is_served), "{}", agent.output());
}

#[track_caller]
fn expect_log(agent: &Process, text: &str) {
    let is_logged = wait_until(WAIT_TIMEOUT, || agent.output().contains(text));
    assert!(is_logged, "{}", agent.output());
}

#[test]
fn a_url_without_privileges_uses_the_proxy_and_says_so() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let cluster = RaftCluster::start(&lab).unwrap();
    cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
    let url = format!("raft-node://{}", address::node(1));
    let agent = start(&lab, "run.log", lb(&lab, &["run", &url]));
    expect_node(&agent, lab.client(), address::BALANCER);
    expect_node(&agent, lab.balancer(), Ipv4Addr::LOCALHOST);
    expect_log(
        &agent,
        "using hook = \"none\", because this process has no privileges",
    );
    assert!(lb(&lab, &["status"]).output().unwrap().status.success());
    expect_log(
        &agent,
        "service write listens on 0.0.0.0:5000: route leader",
    );

    // With a private /run, root finds no agent of this machine.
    let script = r#"mount -t tmpfs none /run
        mkdir -p /run/user/$SUDO_UID
        mount --no-canonicalize --bind . /run/user/$SUDO_UID
        ./program stats"#;
    let mut sudo = Command::new("unshare");
    sudo.args(["--mount", "sh", "-ec", script]);
    sudo.current_dir(lab.run_directory().join("user"));
    let output = sudo.env("SUDO_UID", NOBODY.to_string()).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("run this command without sudo"), "{error}");

    // A file may be for another user, so it only gets a hint.
    let init = lab
        .balancer()
        .enter(|| lb(&lab, &["init", &url]).output().unwrap());
    assert!(!String::from_utf8_lossy(&init.stdout).contains("hook"));
    assert!(String::from_utf8_lossy(&init.stderr).contains("add hook = \"none\""));
}

#[test]
fn a_server_on_localhost_is_served_to_this_host_only() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let peer = cluster::peer_argument(1).replace(&address::node(1).to_string(), "127.0.0.1");
    let mut node = Command::new(binaries::find("raft-node").unwrap());
    node.args(["serve", "--id", "1", "--peer", &peer, "--data"]);
    node.arg(lab.data_directory());
    let _node = start(&lab, "node.log", node);
    let health = SocketAddrV4::new(Ipv4Addr::LOCALHOST, cluster::HEALTH_PORT);
    let leads = || http::get(health, "/primary", WAIT_TIMEOUT).is_ok_and(|it| it.status == 200);
    assert!(lab.balancer().enter(|| wait_until(WAIT_TIMEOUT, leads)));

    let init = lab
        .balancer()
        .enter(|| lb(&lab, &["init", "localhost"]).output().unwrap());
    assert!(init.status.success(), "{init:?}");
    fs::write(lab.run_directory().join("user/lb.toml"), init.stdout).unwrap();
    for arguments in [
        &["run", "-f", "lb.toml"][..],
        &["run", "raft-node://localhost"],
    ] {
        let agent = start(&lab, "run.log", lb(&lab, arguments));
        expect_node(&agent, lab.balancer(), Ipv4Addr::LOCALHOST);
        let from_network = SocketAddrV4::new(address::BALANCER, WRITE_PORT);
        assert!(
            lab.client()
                .enter(|| request_node_id(from_network))
                .is_err()
        );
    }
}

#[test]
fn a_url_with_a_server_behind_a_tunnel_uses_the_proxy() {
    privileged!(Tun);
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    ip(lab.balancer(), "tuntap add tun0 mode tun");
    ip(lab.balancer(), "address add 10.90.0.1/24 dev tun0");
    ip(lab.balancer(), "link set tun0 up");
    let agent = start(&lab, "run.log", lb(&lab, &["run", "raft-node://10.90.0.2"]));
    expect_log(&agent, "the kernel program cannot reach these servers");
}
