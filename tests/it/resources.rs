//! An agent on a host without enough resources: a full disk for its log, too few file descriptors,
//! or a very large configuration. It must still follow the leader.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

use lb_tests::balancer::{Balancer, Configuration, Status, WRITE_SERVICE};
use lb_tests::fake::{FakeNode, ReportedRole};
use lb_tests::lab::{Lab, Spec, address};
use lb_tests::traffic::connections::request_node_id;
use lb_tests::wait::wait_until;
use lb_tests::{binaries, privileged};
use rustix::fs::{Mode, OFlags};
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

use crate::failover::WAIT_TIMEOUT;

/// Address of the web port.
const WEB: &str = "127.0.0.1:8404";

/// Three servers with n1 as the leader, and `lb`.
struct Host {
    balancer: Balancer,
    nodes: Vec<FakeNode>,
    term: u64,
    lab: Lab,
}

impl Host {
    /// Does not start `lb`.
    fn new() -> Self {
        let lab = Lab::new(&Spec::for_test(3)).unwrap();
        let toml = Configuration::for_nodes(&lab).to_toml();
        let node = |id: usize| {
            let claim = if id == 1 {
                ReportedRole::leader(1)
            } else {
                ReportedRole::replica(1)
            };
            FakeNode::start(lab.node(id), id as u64, address::node(id), claim).unwrap()
        };
        Self {
            balancer: Balancer::with_configuration(&lab, &toml).unwrap(),
            nodes: (1..=3).map(node).collect(),
            term: 1,
            lab,
        }
    }

    /// Starts `lb` from a shell script that runs `before` first. Redirects the log to `to`.
    fn start(&mut self, before: &str, to: &Path) {
        let (lb, to) = (binaries::find("lb").unwrap(), to.display());
        let script = format!("#!/bin/sh\n{before}\nexec {} \"$@\" 2>{to}\n", lb.display());
        let wrapper = self.lab.run_directory().join("wrapper");
        fs::write(&wrapper, script).unwrap();
        fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).unwrap();
        self.balancer.set_program(wrapper);
        self.balancer.start_again().unwrap();
    }

    fn wait_for_writer(&mut self, id: usize) {
        let what = format!("n{id} gets the writes");
        let leads = |status: &Status| status.targets(WRITE_SERVICE) == [format!("n{id}")];
        self.balancer
            .wait_for_status(&what, WAIT_TIMEOUT, leads)
            .unwrap();
        let answer = self.lab.client().enter(|| request_node_id(address::WRITE));
        assert_eq!(answer, Ok(id as u64));
    }

    /// Makes another server the leader, and checks that clients reach it.
    fn change_leader(&mut self, id: usize) {
        self.term += 1;
        for (number, node) in (1..).zip(&self.nodes) {
            node.set_role(match number == id {
                true => ReportedRole::leader(self.term),
                false => ReportedRole::replica(self.term),
            });
        }
        self.wait_for_writer(id);
    }

    fn pipe(&self) -> PathBuf {
        let pipe = self.lab.run_directory().join("pipe");
        let made = Command::new("mkfifo").arg(&pipe).status().unwrap();
        assert!(made.success());
        pipe
    }

    /// Waits until `lb status` shows this problem of the log.
    fn wait_for_log_problem(&self, why: &str) {
        let status = || self.balancer.lb(&["status"]).unwrap_or_default();
        let told = || status().contains("agent log: ") && status().contains(why);
        assert!(wait_until(WAIT_TIMEOUT, told), "{}", status());
    }
}

#[test]
fn the_leader_is_followed_while_the_disk_of_the_log_is_full() {
    privileged!();
    let mut host = Host::new();
    host.start("", Path::new("/dev/full"));
    host.wait_for_writer(1);
    host.change_leader(2);
    host.wait_for_log_problem("No space left on device");
    host.change_leader(3);
    assert!(host.balancer.terminate().unwrap().success());
}

#[test]
fn the_leader_is_followed_when_the_log_pipe_is_closed() {
    privileged!();
    let mut host = Host::new();
    let pipe = host.pipe();
    host.start("", &pipe);
    let mut log = BufReader::new(File::open(&pipe).unwrap());
    let mut line = String::new();
    log.read_line(&mut line).unwrap();
    assert!(line.contains("INFO"), "{line}");
    drop(log);
    host.wait_for_writer(1);
    host.change_leader(2);
    host.wait_for_log_problem("Broken pipe");
    host.change_leader(3);
    assert!(host.balancer.terminate().unwrap().success());
}

#[test]
fn the_leader_is_followed_while_the_log_pipe_is_full() {
    privileged!();
    let mut host = Host::new();
    host.balancer.set_log_filter("trace");
    let pipe = host.pipe();
    // Keep the pipe open without reading.
    let log = rustix::fs::open(&pipe, OFlags::RDONLY | OFlags::NONBLOCK, Mode::empty()).unwrap();
    host.start("", &pipe);
    host.wait_for_writer(1);
    host.wait_for_log_problem("its reader is blocked");
    host.change_leader(2);
    host.change_leader(3);
    assert!(host.balancer.terminate().unwrap().success());
    drop(log);
}

#[test]
fn an_agent_without_file_descriptors_continues_and_reports_the_limit() {
    privileged!();
    let mut host = Host::new();
    host.balancer.start_again().unwrap();
    host.wait_for_writer(1);
    let pid = host.balancer.pid().unwrap();
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    let limit = |current| {
        let limit = Rlimit { current, maximum };
        prlimit(Pid::from_raw(pid as i32), Resource::Nofile, limit).unwrap();
    };
    // The agent already has more open files.
    limit(Some(16));
    let told = || host.balancer.output().contains("reached its limit of");
    assert!(
        wait_until(WAIT_TIMEOUT, told),
        "{}",
        host.balancer.last_lines(20)
    );
    // Longer than `fall` checks.
    for _ in 0..20 {
        let answer = host.lab.client().enter(|| request_node_id(address::WRITE));
        assert_eq!(answer, Ok(1), "{}", host.balancer.last_lines(20));
        thread::sleep(Duration::from_millis(100));
    }
    // No descriptor is free below this limit, even if a check has just closed its socket.
    limit(Some(3));
    let error = format!("{:#}", host.balancer.lb(&["status"]).unwrap_err());
    assert!(error.contains("its limit of 3 open files"), "{error}");
    limit(maximum);
    host.wait_for_writer(1);
    host.change_leader(2);
    assert_eq!(host.balancer.pid(), Some(pid));
    assert_eq!(down_servers(&host.balancer), "");
}

#[test]
fn a_queue_without_file_descriptors_is_reported_until_it_has_the_documented_number() {
    privileged!();
    let mut host = Host::new();
    host.balancer.start_again().unwrap();
    host.wait_for_writer(1);
    let pid = host.balancer.pid().unwrap();
    let set_limit = |files: usize| {
        let limit = Rlimit {
            current: Some(files as u64),
            ..getrlimit(Resource::Nofile)
        };
        prlimit(Pid::from_raw(pid as i32), Resource::Nofile, limit).unwrap();
    };
    // Enough for checks and commands, but not for the maps of the queue.
    set_limit(fs::read_dir(format!("/proc/{pid}/fd")).unwrap().count() + 30);
    let mut configuration = Configuration::for_nodes(&host.lab);
    configuration.write_service += "\nqueue_timeout = \"5s\"\n";
    fs::write(host.balancer.configuration(), configuration.to_toml()).unwrap();
    host.balancer.reload().unwrap();
    let status = || host.balancer.lb(&["status"]).unwrap_or_default();
    let warning = "The queue does not work: lb has reached its limit of";
    assert!(
        wait_until(WAIT_TIMEOUT, || status().contains(warning)),
        "{}",
        status()
    );

    set_limit(448 + aya::util::nr_cpus().unwrap());
    assert!(
        wait_until(WAIT_TIMEOUT, || status().contains("WAITING")),
        "{}",
        status()
    );
    assert!(!status().contains(warning));
    host.balancer
        .lb(&["trace", "10.0.0.50", WRITE_SERVICE])
        .unwrap();
}

#[test]
fn idle_clients_do_not_use_up_the_file_descriptors() {
    privileged!();
    const IDLE: usize = 600;
    let mut host = Host::new();
    let log = host.lab.run_directory().join("limited.log");
    host.start("ulimit -n 512", &log);
    host.wait_for_writer(1);
    let web = || host.lab.balancer().enter(|| TcpStream::connect(WEB));
    let admin = || UnixStream::connect(host.balancer.socket());
    let web_clients: Vec<_> = (0..IDLE).map(|_| web().unwrap()).collect();
    let admin_clients: Vec<_> = (0..IDLE).map(|_| admin().unwrap()).collect();
    for path in ["/healthz", "/metrics"] {
        let mut stream = web().unwrap();
        let request =
            format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    }
    host.change_leader(2);
    assert_eq!(down_servers(&host.balancer), "");
    let log = fs::read_to_string(&log).unwrap();
    assert!(!log.contains("reached its limit of"), "{log}");
    drop((web_clients, admin_clients));
}

/// Returns the log lines about servers that were DOWN.
fn down_servers(balancer: &Balancer) -> String {
    let events = balancer.lb(&["events"]).unwrap();
    let lines = events.lines().filter(|line| line.contains("is DOWN"));
    lines.collect::<Vec<_>>().join("\n")
}

#[test]
fn servers_stay_up_while_the_interface_has_no_carrier() {
    privileged!();
    let mut host = Host::new();
    host.balancer.start_again().unwrap();
    host.wait_for_writer(1);
    host.lab.unplug_balancer(1).unwrap();
    let is_reported = || {
        let status = host.balancer.lb(&["status"]).unwrap();
        status.contains("SOCKERR") && status.contains("no carrier")
    };
    assert!(wait_until(WAIT_TIMEOUT, is_reported));
    // Longer than `fall` checks.
    thread::sleep(Duration::from_secs(2));
    host.lab.plug_balancer(1).unwrap();
    host.wait_for_writer(1);
    assert_eq!(down_servers(&host.balancer), "");
}

#[test]
fn unresponsive_servers_do_not_use_up_the_file_descriptors() {
    privileged!();
    const DARK: u16 = 300;
    let mut host = Host::new();
    let good = fs::read_to_string(host.balancer.configuration()).unwrap();
    let dark = address::node(3);
    let server = |port| format!("{{ name = \"d{port}\", address = \"{dark}:{port}\" }},\n");
    let servers: String = (20_000..20_000 + DARK).map(server).collect();
    let rack = format!(
        "[pool.rack]\ncheck = {{ type = \"tcp\", interval = \"1s\" }}\nserver = [{servers}]\n"
    );
    fs::write(host.balancer.configuration(), good + &rack).unwrap();
    // This server receives SYNs, but its replies are dropped.
    let away = format!("{}/32", address::BALANCER);
    let gone = host.lab.node(3).enter(|| {
        let mut ip = Command::new("ip");
        ip.args(["route", "add", "blackhole", &away]).status()
    });
    assert!(gone.unwrap().success());

    let log = host.lab.run_directory().join("limited.log");
    host.start("ulimit -n 256", &log);
    let serving = |status: &Status| status.targets(WRITE_SERVICE) == ["n1"];
    let patience = 3 * WAIT_TIMEOUT;
    host.balancer
        .wait_for_status("n1 gets the writes", patience, serving)
        .unwrap();
    for _ in 0..50 {
        let answer = host.lab.client().enter(|| request_node_id(address::WRITE));
        assert_eq!(answer, Ok(1), "{}", fs::read_to_string(&log).unwrap());
        thread::sleep(Duration::from_millis(100));
    }
    host.change_leader(2);
    let log = fs::read_to_string(&log).unwrap();
    assert!(log.contains("are aborted early"), "{log}");
    assert!(!log.contains("reached its limit of"), "{log}");
}

#[test]
fn the_leader_is_followed_while_a_large_configuration_is_rejected() {
    privileged!();
    let mut host = Host::new();
    host.balancer.start_again().unwrap();
    host.wait_for_writer(1);
    let file = host.balancer.configuration().to_owned();
    let good = fs::read_to_string(&file).unwrap();
    let server = |number: usize| {
        let (block, host) = (number / 250, number % 250 + 1);
        let padding = "#".repeat(150);
        format!(
            "{{ name = \"x{number}\", address = \"10.1.{block}.{host}:80\", adress = 1 }}, {padding}\n"
        )
    };
    let servers: String = (0..20_000).map(server).collect();
    let bad =
        format!("{good}\n[pool.large]\ncheck = {{ type = \"tcp\" }}\nserver = [\n{servers}]\n");
    fs::write(&file, bad).unwrap();

    let reload = thread::scope(|scope| {
        let socket = host.balancer.socket();
        let reload = scope.spawn(move || {
            let mut lb = Command::new(binaries::find("lb").unwrap());
            lb.args(["reload", "--socket"])
                .arg(socket)
                .output()
                .unwrap()
        });
        host.change_leader(2);
        assert!(
            !reload.is_finished(),
            "the reload ended before the leader changed"
        );
        reload.join().unwrap()
    });
    let said = String::from_utf8(reload.stderr).unwrap();
    assert_eq!(reload.status.code(), Some(1), "{said}");
    assert_eq!(said.lines().count(), 21, "{said}");
    assert!(said.contains("19980 more problems"), "{said}");
    host.change_leader(3);
    fs::write(&file, good).unwrap();
    host.balancer.reload().unwrap();
}
