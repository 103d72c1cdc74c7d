//! Tests an agent on a host without enough resources: a full disk for its log, too few file
//! descriptors, or a very large configuration. The agent must still send writes to the current
//! leader.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

use lb_tests::balancer::{Balancer, Configuration, Status, WRITE_SERVICE, unit};
use lb_tests::fake::{FakeNode, ReportedRole};
use lb_tests::lab::{Lab, Spec, address};
use lb_tests::traffic::connections::request_node_id;
use lb_tests::wait::wait_until;
use lb_tests::{binaries, privileged};
use rustix::fs::{Mode, OFlags, inotify};

use crate::fixture::WAIT_TIMEOUT;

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
    /// Creates the lab and starts the servers, but does not start `lb`.
    fn new() -> Self {
        let lab = Lab::new(&Spec::for_test(3)).unwrap();
        let toml = Configuration::for_nodes(&lab).to_toml();
        let node = |id: usize| {
            let role = if id == 1 {
                ReportedRole::leader(1)
            } else {
                ReportedRole::replica(1)
            };
            FakeNode::start(lab.node(id), id as u64, address::node(id), role).unwrap()
        };
        Self {
            balancer: Balancer::with_configuration(&lab, &toml).unwrap(),
            nodes: (1..=3).map(node).collect(),
            term: 1,
            lab,
        }
    }

    /// Starts `lb` from a shell script that runs `shell_command` first. Redirects the log to
    /// `log_path`.
    fn start(&mut self, shell_command: &str, log_path: &Path) {
        // The script runs as the agent's user, which may have no access to the build directory.
        let lb = self.lab.run_directory().join("lb");
        fs::copy(binaries::find("lb").unwrap(), &lb).unwrap();
        let log_path = log_path.display();
        let script = format!(
            "#!/bin/sh\n{shell_command}\nexec {} \"$@\" 2>{log_path}\n",
            lb.display()
        );
        let wrapper = self.lab.run_directory().join("wrapper");
        fs::write(&wrapper, script).unwrap();
        fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).unwrap();
        self.balancer.set_program(wrapper);
        self.balancer.start_process().unwrap();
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
        let exit_status = Command::new("mkfifo").arg(&pipe).status().unwrap();
        assert!(exit_status.success());
        unit::give_to_user(&pipe).unwrap();
        pipe
    }

    /// Waits until `lb status` shows this problem of the log.
    fn wait_for_log_problem(&self, reason: &str) {
        let status = || self.balancer.lb(&["status"]).unwrap_or_default();
        let is_shown = || status().contains("agent log: ") && status().contains(reason);
        assert!(wait_until(WAIT_TIMEOUT, is_shown), "{}", status());
    }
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
fn an_agent_without_file_descriptors_continues_and_reports_the_limit() {
    privileged!();
    let mut host = Host::new();
    host.balancer.start_process().unwrap();
    host.wait_for_writer(1);
    let pid = host.balancer.pid().unwrap();
    let limit = |files| host.balancer.limit_open_files(files).unwrap();
    // The agent already has more than 16 open files.
    limit(Some(16));
    host.balancer.expect_log("reached its limit of");
    // Keep connecting for longer than it takes for `fall` checks to fail.
    for _ in 0..20 {
        let answer = host.lab.client().enter(|| request_node_id(address::WRITE));
        assert_eq!(answer, Ok(1), "{}", host.balancer.last_lines(20));
        thread::sleep(Duration::from_millis(100));
    }
    // No descriptor is free below this limit, even if a check has just closed its socket.
    limit(Some(3));
    let error = format!("{:#}", host.balancer.lb(&["status"]).unwrap_err());
    assert!(error.contains("its limit of 3 open files"), "{error}");
    limit(None);
    host.wait_for_writer(1);
    host.change_leader(2);
    assert_eq!(host.balancer.pid(), Some(pid));
    assert_eq!(down_servers(&host.balancer), "");
}

#[test]
fn a_queue_without_file_descriptors_is_reported_until_the_limit_has_the_documented_value() {
    privileged!();
    let mut host = Host::new();
    // With retries, the agent would load the program of the queue at its start.
    let mut configuration = Configuration::for_nodes(&host.lab);
    configuration.read_service += "\nretries = 0\n";
    host.balancer.write(&configuration).unwrap();
    host.balancer.start_process().unwrap();
    host.wait_for_writer(1);
    let pid = host.balancer.pid().unwrap();
    let set_limit = |files: usize| host.balancer.limit_open_files(Some(files as u64)).unwrap();
    // This limit is enough for checks and commands, but not for the maps of the queue.
    set_limit(fs::read_dir(format!("/proc/{pid}/fd")).unwrap().count() + 30);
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

    // The number of file descriptors that `lb` reserves according to `docs/reference/cli.md`.
    set_limit(480);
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
    const IDLE_CLIENTS: usize = 600;
    let mut host = Host::new();
    let log = host.lab.run_directory().join("limited.log");
    host.start("ulimit -n 512", &log);
    host.wait_for_writer(1);
    let web = || host.lab.balancer().enter(|| TcpStream::connect(WEB));
    let admin = || UnixStream::connect(host.balancer.socket());
    let web_clients: Vec<_> = (0..IDLE_CLIENTS).map(|_| web().unwrap()).collect();
    let admin_clients: Vec<_> = (0..IDLE_CLIENTS).map(|_| admin().unwrap()).collect();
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

/// Returns the lines of `lb events` about servers that went DOWN.
fn down_servers(balancer: &Balancer) -> String {
    let events = balancer.lb(&["events"]).unwrap();
    let lines = events.lines().filter(|line| line.contains("is DOWN"));
    lines.collect::<Vec<_>>().join("\n")
}

#[test]
fn servers_stay_up_while_the_interface_has_no_carrier() {
    privileged!();
    let mut host = Host::new();
    // Two checks time out in less time than ARP needs after the carrier has returned.
    let mut configuration = Configuration::for_nodes(&host.lab);
    configuration.check = r#"interval = "100ms", timeout = "250ms", rise = 1, fall = 2"#.to_owned();
    fs::write(host.balancer.configuration(), configuration.to_toml()).unwrap();
    host.balancer.start_process().unwrap();
    host.wait_for_writer(1);
    host.lab.unplug_balancer(1).unwrap();
    let is_reported = || {
        let status = host.balancer.lb(&["status"]).unwrap();
        status.contains("SOCKERR") && status.contains("no carrier")
    };
    assert!(wait_until(WAIT_TIMEOUT, is_reported));
    // Wait longer than it takes for `fall` checks to fail.
    thread::sleep(Duration::from_secs(2));
    host.lab.plug_balancer(1).unwrap();
    host.wait_for_writer(1);
    // The checks get no answer until the kernel repeats its ARP requests.
    let are_checked = || !host.balancer.lb(&["status"]).unwrap().contains("SOCKERR");
    assert!(wait_until(WAIT_TIMEOUT, are_checked));
    assert_eq!(down_servers(&host.balancer), "");
}

#[test]
fn unresponsive_servers_do_not_use_up_the_file_descriptors() {
    privileged!();
    const UNRESPONSIVE_SERVERS: u16 = 300;
    let mut host = Host::new();
    // The limit of this test is too low to load the program for retries.
    let mut configuration = Configuration::for_nodes(&host.lab);
    configuration.read_service += "\nretries = 0\n";
    let valid = configuration.to_toml();
    let unresponsive_address = address::node(3);
    let server =
        |port| format!("{{ name = \"d{port}\", address = \"{unresponsive_address}:{port}\" }},\n");
    let servers: String = (20_000..20_000 + UNRESPONSIVE_SERVERS)
        .map(server)
        .collect();
    let unresponsive_pool = format!(
        "[pool.rack]\ncheck = {{ type = \"tcp\", interval = \"1s\" }}\nserver = [{servers}]\n"
    );
    fs::write(host.balancer.configuration(), valid + &unresponsive_pool).unwrap();
    // This server receives SYNs, but its replies are dropped.
    let balancer_prefix = format!("{}/32", address::BALANCER);
    let route_status = host.lab.node(3).enter(|| {
        let mut ip = Command::new("ip");
        ip.args(["route", "add", "blackhole", &balancer_prefix])
            .status()
    });
    assert!(route_status.unwrap().success());

    let log = host.lab.run_directory().join("limited.log");
    host.start("ulimit -n 288", &log);
    let serving = |status: &Status| status.targets(WRITE_SERVICE) == ["n1"];
    let timeout = 3 * WAIT_TIMEOUT;
    host.balancer
        .wait_for_status("n1 gets the writes", timeout, serving)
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

mod variants {
    use super::*;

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
    fn the_leader_is_followed_while_the_log_pipe_is_full() {
        privileged!();
        let mut host = Host::new();
        host.balancer.set_log_filter("trace");
        let pipe = host.pipe();
        // Keep the pipe open without reading.
        let log =
            rustix::fs::open(&pipe, OFlags::RDONLY | OFlags::NONBLOCK, Mode::empty()).unwrap();
        host.start("", &pipe);
        host.wait_for_writer(1);
        host.wait_for_log_problem("its reader is blocked");
        host.change_leader(2);
        host.change_leader(3);
        assert!(host.balancer.terminate().unwrap().success());
        drop(log);
    }
}

mod endurance {
    use super::*;

    #[test]
    fn the_leader_is_followed_while_a_large_configuration_is_rejected() {
        privileged!();
        let mut host = Host::new();
        host.balancer.start_process().unwrap();
        host.wait_for_writer(1);
        let file = host.balancer.configuration().to_owned();
        let valid = fs::read_to_string(&file).unwrap();
        let server = |number: usize| {
            let (block, host) = (number / 250, number % 250 + 1);
            let padding = "#".repeat(150);
            format!(
                "{{ name = \"x{number}\", address = \"10.1.{block}.{host}:80\", adress = 1 }}, {padding}\n"
            )
        };
        let servers: String = (0..20_000).map(server).collect();
        let invalid = format!(
            "{valid}\n[pool.large]\ncheck = {{ type = \"tcp\" }}\nserver = [\n{servers}]\n"
        );
        fs::write(&file, invalid).unwrap();
        let reads = inotify::init(inotify::CreateFlags::NONBLOCK).unwrap();
        inotify::add_watch(&reads, &file, inotify::WatchFlags::CLOSE_NOWRITE).unwrap();

        let reload = thread::scope(|scope| {
            let socket = host.balancer.socket();
            let reload = scope.spawn(move || {
                let mut lb = Command::new(binaries::find("lb").unwrap());
                lb.args(["reload", "--socket"])
                    .arg(socket)
                    .output()
                    .unwrap()
            });
            // The agent parses the file as soon as it has closed it.
            let is_read = || rustix::io::read(&reads, &mut [0; 64]).is_ok();
            assert!(
                wait_until(WAIT_TIMEOUT, is_read),
                "the reload has not begun"
            );
            host.change_leader(2);
            assert!(
                !reload.is_finished(),
                "the reload ended before the leader changed"
            );
            reload.join().unwrap()
        });
        let stderr = String::from_utf8(reload.stderr).unwrap();
        assert_eq!(reload.status.code(), Some(1), "{stderr}");
        assert_eq!(stderr.lines().count(), 21, "{stderr}");
        assert!(stderr.contains("19980 more problems"), "{stderr}");
        host.change_leader(3);
        fs::write(&file, valid).unwrap();
        host.balancer.reload().unwrap();
    }
}
