//! Tests of the lab that the other tests run in.

mod checksums;
mod datagram;
mod flood;
mod interactive;
mod networks;
mod sample_cluster;
mod strictness;
mod tunnel;

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Result;
use lb_tests::fake::{FakeNode, ReportedRole, Server};
use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, Spec, address, clean_up};
use lb_tests::traffic::bulk;
use lb_tests::traffic::connections::{count_answers, request_node_id_from_port};
use lb_tests::traffic::steady_load::SteadyLoad;
use lb_tests::wait::wait_until;
use lb_tests::{cluster, http, privileged};

pub use self::networks::path_mtu;
use crate::fixture::WAIT_TIMEOUT;
use crate::fixture::footprint::footprint;
use crate::fixture::received_frames;

const PORT: u16 = 7000;
const SECOND: Duration = Duration::from_secs(1);

/// Creates a lab with an echo server on each node, for both address families.
fn lab_with_echo(spec: Spec) -> Result<(Lab, Vec<Server>)> {
    let lab = Lab::new(&spec)?;
    let mut servers = Vec::new();
    for (id, node) in (1..).zip(lab.nodes()) {
        for family in Family::BOTH {
            servers.push(Server::echo(node, at(lab.node_address(family, id)))?);
        }
    }
    Ok((lab, servers))
}

fn at(address: IpAddr) -> SocketAddr {
    SocketAddr::new(address, PORT)
}

fn connects(target: IpAddr) -> bool {
    TcpStream::connect_timeout(&at(target), SECOND / 2).is_ok()
}

#[test]
fn all_hosts_reach_each_other() {
    privileged!();
    let (lab, _servers) = lab_with_echo(Spec::for_test(2).clients(2)).unwrap();
    let members = [lab.client(), &lab.clients()[1], lab.balancer(), lab.node(2)];
    for family in Family::BOTH {
        for from in members {
            assert!(
                from.enter(|| connects(family.node(1))),
                "{} cannot connect to node 1 with {family:?}",
                from.name()
            );
        }
        bulk::echo(lab.client(), at(family.node(2)), 1 << 20, 1).unwrap();
    }
}

#[test]
fn an_isolated_node_is_only_disconnected_from_the_other_nodes() {
    privileged!();
    let (lab, _servers) = lab_with_echo(Spec::for_test(2)).unwrap();
    for family in Family::BOTH {
        let (first_node, second_node) = (family.node(1), family.node(2));
        // Isolation must also interrupt open connections.
        let mut connection = lab
            .node(2)
            .enter(|| TcpStream::connect(at(first_node)).unwrap());
        assert!(echoes(&mut connection));

        lab.isolate(1).unwrap();
        let before = received_frames(lab.node(1));
        assert!(!lab.node(1).enter(|| connects(second_node)));
        assert!(!lab.node(2).enter(|| connects(first_node)));
        assert!(!echoes(&mut connection));
        // The isolated node does not even receive packets from the other node, except ARP requests
        // and neighbor solicitations.
        assert!(received_frames(lab.node(1)) <= before + 2);
        assert!(lab.client().enter(|| connects(first_node)));
        assert!(lab.balancer().enter(|| connects(first_node)));

        lab.end_isolation(1).unwrap();
        assert!(lab.node(1).enter(|| connects(second_node)));
        assert!(lab.node(2).enter(|| connects(first_node)));
    }
}

#[test]
fn two_isolated_nodes_rejoin_one_by_one() {
    privileged!();
    let (lab, _servers) = lab_with_echo(Spec::for_test(3)).unwrap();
    let reaches =
        |from, to| Family::BOTH.map(|family| lab.node(from).enter(|| connects(family.node(to))));
    lab.isolate(1).unwrap();
    lab.isolate(2).unwrap();
    lab.end_isolation(1).unwrap();
    assert_eq!(reaches(3, 1), [true; 2]);
    assert_eq!(reaches(1, 2), [false; 2]);
    lab.end_isolation(2).unwrap();
    assert_eq!(reaches(1, 2), [true; 2]);
}

/// Returns true if an echo server answers on `stream` within half a second.
fn echoes(stream: &mut TcpStream) -> bool {
    use std::io::{Read as _, Write as _};
    stream.set_read_timeout(Some(SECOND / 2)).unwrap();
    stream.write_all(b"x").is_ok() && stream.read_exact(&mut [0]).is_ok()
}

#[test]
fn a_fake_node_reports_its_role() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let node = FakeNode::start(lab.node(1), 7, address::node(1), ReportedRole::leader(3)).unwrap();
    let ask = |path| {
        let answer = lab
            .client()
            .enter(|| http::get(cluster::health_address(1), path, WAIT_TIMEOUT).unwrap());
        (answer.status, answer.json()["term"].as_u64())
    };
    assert_eq!(ask("/primary"), (200, Some(3)));
    assert_eq!(ask("/replica"), (503, Some(3)));
    node.set_role(ReportedRole::replica(4));
    assert_eq!(ask("/primary"), (503, Some(4)));
    assert_eq!(ask("/replica"), (200, Some(4)));
    node.set_role(ReportedRole::none());
    assert_eq!(ask("/primary"), (503, None));
    assert_eq!(ask("/replica"), (503, None));
    let answers = count_answers(lab.client(), cluster::api_address(1), 10, 2);
    assert_eq!(answers.by_node, BTreeMap::from([(7, 10)]));
    let port = 20_000;
    for _ in 0..3 {
        let node = lab
            .client()
            .enter(|| request_node_id_from_port(cluster::api_address(1), port));
        assert_eq!(node, Ok(7));
    }
}

#[test]
fn a_fake_node_can_use_ipv6() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let address = Family::V6.node(1);
    let _node = FakeNode::start(lab.node(1), 6, address, ReportedRole::leader(3)).unwrap();
    let health = SocketAddr::new(address, cluster::HEALTH_PORT);
    let answer = lab
        .client()
        .enter(|| http::get(health, "/primary", WAIT_TIMEOUT));
    assert_eq!(answer.unwrap().status, 200);
    let api = SocketAddr::new(address, cluster::API_PORT);
    let answers = count_answers(lab.client(), api, 10, 2);
    assert_eq!(answers.by_node, BTreeMap::from([(6, 10)]));
    let steady = SteadyLoad::start(lab.client(), api, 1);
    assert!(steady.wait_for_more(3, WAIT_TIMEOUT));
    assert_eq!(steady.stop().failures, BTreeMap::new());
    for _ in 0..3 {
        let node = lab
            .client()
            .enter(|| request_node_id_from_port(api, 20_000));
        assert_eq!(node, Ok(6));
    }
}

#[test]
fn a_new_lab_has_no_background_traffic() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(2)).unwrap();
    // A new link sends some frames at first.
    std::thread::sleep(SECOND / 10);
    let before = received_frames(lab.balancer());
    std::thread::sleep(3 * SECOND);
    assert_eq!(received_frames(lab.balancer()), before);
}

#[test]
fn a_dropped_lab_leaves_nothing_behind() {
    privileged!();
    assert_eq!(leftovers_of(std::process::id()), Vec::<String>::new());
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let mut sleep = Command::new("sleep");
    sleep.arg("1000");
    let process = lab
        .node(1)
        .spawn(sleep, &lab.run_directory().join("sleep.log"))
        .unwrap();
    for part in ["switch", "bpf", "sleep", ".json", "/var/tmp"] {
        // The environment of a new process is not readable immediately.
        let leftovers = || leftovers_of(std::process::id());
        let exists = || leftovers().iter().any(|entry| entry.contains(part));
        assert!(
            wait_until(WAIT_TIMEOUT, exists),
            "no {part}: {:?}",
            leftovers()
        );
    }
    drop(process);
    drop(lab);
    assert_eq!(leftovers_of(std::process::id()), Vec::<String>::new());
}

#[test]
fn the_last_lab_leaves_the_directory_of_the_namespaces_to_other_programs() {
    privileged!();
    // In a private /run, no other lab keeps the directory in use.
    let script = r#"mount -t tmpfs -o mode=755 none /run
        "$0" --exact lab::a_dropped_lab_leaves_nothing_behind
        test -d /run/netns"#;
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-ec", script]);
    let output = command
        .arg(std::env::current_exe().unwrap())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn a_test_without_its_kernel_feature_is_skipped_except_in_ci() {
    privileged!();
    // Without the feature, `ss --kill` does nothing, too.
    let programs = tempfile::tempdir().unwrap();
    for (name, program) in [("ss", "/bin/true"), ("sh", "/bin/sh")] {
        std::os::unix::fs::symlink(program, programs.path().join(name)).unwrap();
    }
    let mut test = Command::new(std::env::current_exe().unwrap());
    test.args([
        "--nocapture",
        "local_clients::an_operator_can_reset_a_single_connection",
    ]);
    let output = test
        .env("PATH", programs.path())
        .env_remove("CI")
        .output()
        .unwrap();
    let line = "SKIPPED: this test requires a kernel with CONFIG_INET_DIAG_DESTROY";
    let is_skipped = String::from_utf8_lossy(&output.stderr).contains(line);
    assert!(output.status.success() && is_skipped, "{output:?}");
    assert!(!test.env("CI", "true").output().unwrap().status.success());
}

#[test]
fn a_process_without_environment_is_killed_with_its_lab() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let mut shell = Command::new("sh");
    shell.args(["-c", "env -i sleep 1000 & echo $!"]);
    let log = lab.run_directory().join("shell.log");
    let shell = lab.node(1).spawn(shell, &log).unwrap();
    assert!(wait_until(WAIT_TIMEOUT, || shell.output().ends_with('\n')));
    let command_line = format!("/proc/{}/cmdline", shell.output().trim());
    // The file is empty during `exec` and after the process has ended.
    let is_running = || fs::read(&command_line).is_ok_and(|line| line.starts_with(b"sleep"));
    assert!(wait_until(WAIT_TIMEOUT, is_running));
    drop(shell);
    assert!(is_running());
    drop(lab);
    assert!(!is_running());
}

#[test]
fn the_lab_of_a_killed_process_is_cleaned_up_by_the_next_one() {
    privileged!();
    let mut owner = Command::new(std::env::current_exe().unwrap())
        .args([
            "--exact",
            "lab::helper_lab_that_is_orphaned_by_another_test",
            "--ignored",
        ])
        .env(ORPHAN_VARIABLE, "1")
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let pid = owner.id();
    let has_sleep_process = || {
        leftovers_of(pid)
            .iter()
            .any(|entry| entry.contains("sleep"))
    };
    let was_created = wait_until(WAIT_TIMEOUT, has_sleep_process);
    // While the owner is running, its lab is not removed.
    clean_up().unwrap();
    let was_kept = has_sleep_process();
    owner.kill().unwrap();
    owner.wait().unwrap();
    assert!(was_created, "the other process created no lab");
    assert!(was_kept, "the lab of a running process was removed");

    clean_up().unwrap();
    // The lab of another test may have begun to remove it.
    let is_removed = wait_until(WAIT_TIMEOUT, || leftovers_of(pid).is_empty());
    assert!(is_removed, "{:?}", leftovers_of(pid));
}

/// Returns everything that remains of the labs of test process `pid`.
fn leftovers_of(pid: u32) -> Vec<String> {
    footprint(|lab| lab.starts_with(&format!("lbt{pid}x")))
}

/// The helper test below only creates its lab if this environment variable is set.
const ORPHAN_VARIABLE: &str = "LB_TEST_ORPHAN";

#[test]
#[ignore = "started by another test, which kills it"]
fn helper_lab_that_is_orphaned_by_another_test() {
    if std::env::var_os(ORPHAN_VARIABLE).is_none() {
        return;
    }
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let mut sleep = Command::new("sleep");
    sleep.arg("1000");
    let _process = lab
        .node(1)
        .spawn(sleep, &lab.run_directory().join("sleep.log"))
        .unwrap();
    std::thread::sleep(60 * SECOND);
}

#[test]
fn a_running_lab_cannot_be_started_twice() {
    privileged!();
    let spec = Spec::for_test(1);
    let lab = Lab::new(&spec).unwrap();
    let error = Lab::new(&spec).unwrap_err().to_string();
    assert!(error.contains("is already running"), "{error}");
    assert!(lab.node(1).path().exists());
}

/// The lab attaches an XDP program to the peer of the balancer's veth, because native XDP needs it.
#[test]
fn the_peer_program_is_attached_if_needed() {
    privileged!();
    let has_program = |spec: Spec| {
        let lab = Lab::new(&spec).unwrap();
        let shown = Command::new("ip")
            .args(["-n", lab.switch().name(), "link", "show", "balancer"])
            .output()
            .unwrap();
        String::from_utf8_lossy(&shown.stdout).contains("prog/xdp")
    };
    assert!(has_program(Spec::for_test(1)));
    assert!(!has_program(Spec::for_test(1).without_peer_program()));
}

#[test]
fn a_wait_ends_with_the_log_of_a_server_that_has_failed() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let start = |script: &str| {
        let mut shell = Command::new("sh");
        shell.args(["-c", script]);
        let log = lab.run_directory().join("server.log");
        lab.node(1).spawn_server(shell, &log).unwrap()
    };
    let _stopped = [start("exit 0"), start("kill -KILL $$")];
    assert!(!wait_until(Duration::from_millis(300), || false));

    let _failed = start("echo no library; exit 1");
    let panic = std::panic::catch_unwind(|| wait_until(WAIT_TIMEOUT, || false)).unwrap_err();
    let message = panic.downcast::<String>().unwrap();
    assert!(
        message.contains("code 1") && message.contains("no library"),
        "{message}"
    );
}
