//! Tests the agent with the settings of `lb.service`: running as an unprivileged user with few
//! capabilities, restarts without interruption, and `lb detach`.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::process::{Command, Output};

use lb_tests::balancer::Hook;
use lb_tests::balancer::unit::{USER, settings};
use lb_tests::lab::address;
use lb_tests::traffic::steady_load::SteadyLoad;
use lb_tests::{binaries, privileged};

use crate::fixture::{Site, WAIT_TIMEOUT, spec_for};

/// Starts and stops agents in the same way as systemd.
struct Service {
    site: Site,
    /// Receives the agent's `sd_notify` messages.
    notices: UnixDatagram,
}

impl Service {
    /// Prepares `site` to start agents with the unit's user and capabilities. The site's first
    /// agent, which ran as root, must have stopped.
    fn new(mut site: Site) -> Self {
        let socket = site.lab.run_directory().join("notify");
        let notices = UnixDatagram::bind(&socket).unwrap();
        notices.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        fs::set_permissions(&socket, fs::Permissions::from_mode(0o777)).unwrap();

        let balancer = &mut site.balancer;
        balancer.run_restricted().unwrap();
        balancer.set_variable("NOTIFY_SOCKET", socket.to_str().unwrap());
        balancer.set_variable("WATCHDOG_USEC", "1000000");
        let exec_start = settings("ExecStart").next().unwrap();
        let arguments = exec_start.strip_prefix("/usr/bin/lb run").unwrap();
        for argument in arguments.split_whitespace() {
            balancer.add_argument(argument);
        }
        Self { site, notices }
    }

    /// Runs the unit's `ExecStartPre` commands in the lab, then starts the agent.
    fn start(&mut self) {
        let bpffs = self.site.lab.bpffs().display().to_string();
        for exec_start_pre in settings("ExecStartPre") {
            let command = exec_start_pre.strip_prefix("-+").unwrap();
            let command = command.replace("/sys/fs/bpf", &bpffs);
            let command = command.replace("lb:lb", &format!("{USER}:{USER}"));
            let command = command.replace(" lb ", &format!(" {USER} "));
            let run = || Command::new("sh").args(["-c", &command]).status().unwrap();
            let done = self.site.lab.balancer().enter(run);
            // A kernel without iptables-legacy lacks the files in `/proc/net`.
            assert!(done.success() || command.contains("/proc/net"), "{command}");
        }
        self.site.balancer.start_process().unwrap();
        self.wait_for("READY=1");
    }

    fn stop(&mut self) {
        assert!(self.site.balancer.terminate().unwrap().success());
        self.wait_for("STOPPING=1");
    }

    fn wait_for(&self, notice: &str) {
        let mut buffer = [0; 4096];
        loop {
            let length = self.notices.recv(&mut buffer).unwrap_or_else(|error| {
                panic!("no {notice}: {error}\n{}", self.site.balancer.output())
            });
            let message = String::from_utf8_lossy(&buffer[..length]);
            if message.lines().any(|line| line == notice) {
                return;
            }
        }
    }

    /// Returns a value from the agent's `/proc/PID/status`.
    fn process_status(&self, key: &str) -> String {
        let pid = self.site.balancer.pid().unwrap();
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix(key));
        line.unwrap().trim().to_owned()
    }

    fn detach(&self) -> Output {
        let mut command = Command::new(binaries::find("lb").unwrap());
        command.arg("detach");
        command.arg("--bpffs").arg(self.site.lab.bpffs());
        command.arg("--run-dir").arg(self.site.lab.run_directory());
        let output = self.site.lab.balancer().enter(move || command.output());
        output.unwrap()
    }

    fn is_attached(&self) -> bool {
        let addresses = self.site.nic("ip", &["address", "show", "dev"]);
        let link = self.site.nic("ip", &["link", "show"]);
        let found = [
            addresses.contains("10.87.0.100"),
            link.contains("prog/xdp"),
            self.pins().exists(),
        ];
        assert!(found == [found[0]; 3], "only partly attached: {found:?}");
        found[0]
    }

    fn pins(&self) -> PathBuf {
        self.site.lab.bpffs().join("lb")
    }
}

/// Starts an agent as root that leaves the data path attached when it stops.
fn site() -> Site {
    let spec = spec_for(Hook::Native).agent_as_root("the service adopts the pins of a root agent");
    Site::builder().spec(spec).start_with(|configuration| {
        configuration.top = r#"on_stop = "leave""#.to_owned();
    })
}

#[test]
fn detach_removes_the_data_path_only_if_no_agent_is_running() {
    privileged!();
    let mut site = site();
    site.balancer.terminate().unwrap();
    let mut service = Service::new(site);
    service.start();
    let mut open = service.site.connect().unwrap();
    open.ping().unwrap();

    let refused = service.detach();
    let printed = String::from_utf8(refused.stderr).unwrap();
    assert_eq!(printed, "lb: an agent is running on eth0; stop it first\n");
    assert_eq!(refused.status.code(), Some(1));
    open.ping().unwrap();
    assert!(service.is_attached());

    for end in [Service::stop, |service: &mut Service| {
        service.site.balancer.kill().unwrap();
    }] {
        end(&mut service);
        open.ping().unwrap();
        assert!(service.is_attached());
        let done = service.detach();
        assert!(done.status.success(), "{done:?}");
        let printed = String::from_utf8(done.stdout).unwrap();
        assert_eq!(printed, "eth0: detached, 10.87.0.100 removed\n");
        assert!(!service.is_attached());
        assert!(!service.site.balancer.socket().exists());
        service.start();
        service.site.wait_for_all_targets();
        open = service.site.connect().unwrap();
        open.ping().unwrap();
    }
    service.stop();
    assert!(service.detach().status.success());
    let again = service.detach();
    assert_eq!(again.stdout, b"nothing is attached\n");
    assert!(again.status.success());
}

/// Stands for `systemctl` and `sleep`. Each `list-jobs` prints the next line of the file `lists`, in
/// which `;` separates the jobs.
const FAKE_SYSTEMD: &str = r#"sleep() { :; }
systemctl() {
    [ "$1" = list-jobs ] || { echo "$STATE"; return; }
    echo "1 lb.service stop running;2 lb-datapath.service stop waiting;$(head -n 1 lists)" | tr ';' '\n'
    sed -i 1d lists
}"#;

#[test]
fn a_shutdown_also_waits_between_two_stop_jobs() {
    let command = settings("ExecStop").next().unwrap();
    let script = command.strip_prefix("-+sh -c ").unwrap().trim_matches('\'');
    let script = script.replace("$$", "$").replace("%n", "lb.service");
    let lists = "3 a.service stop waiting;4 b.service stop waiting;5 c.scope stop waiting
        4 b.service stop waiting;5 c.scope stop waiting
        4 b.service stop running;5 c.scope stop waiting
        4 b.service stop running;5 c.scope stop waiting
        5 c.scope stop waiting
        5 c.scope stop running
";
    for (state, remaining_lists) in [("stopping", ""), ("running", lists)] {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("lists");
        fs::write(&file, lists).unwrap();
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("{FAKE_SYSTEMD}\n{script}")]);
        shell.env("STATE", state).current_dir(&directory);
        assert!(shell.status().unwrap().success());
        assert_eq!(fs::read_to_string(file).unwrap(), remaining_lists);
    }
}

mod variants {
    use super::*;

    #[test]
    fn restarts_of_an_unprivileged_agent_lose_no_connection() {
        privileged!();
        let mut site = site();
        let mut open = site.connect().unwrap();
        open.ping().unwrap();
        let steady = SteadyLoad::start(site.client(), address::READ, 2);
        assert!(site.balancer.terminate().unwrap().success());
        // From now on, `on_stop` must come from the unit's arguments, not from the configuration file.
        let file = site.balancer.configuration().to_owned();
        let toml = fs::read_to_string(&file).unwrap();
        fs::write(&file, toml.replace("on_stop = \"leave\"\n", "")).unwrap();
        let mut service = Service::new(site);
        for _ in 0..3 {
            service.start();
            assert_eq!(
                service.process_status("Uid:"),
                format!("{USER}\t{USER}\t{USER}\t{USER}")
            );
            // The bits are CAP_NET_BIND_SERVICE, CAP_NET_ADMIN, CAP_NET_RAW, CAP_PERFMON and CAP_BPF.
            let capability_mask = format!(
                "{:016x}",
                1_u64 << 10 | 1 << 12 | 1 << 13 | 1 << 38 | 1 << 39
            );
            assert_eq!(service.process_status("CapEff:"), capability_mask);
            assert_eq!(service.process_status("CapBnd:"), capability_mask);
            service.site.wait_for_all_targets();
            service.wait_for("WATCHDOG=1");
            assert!(steady.wait_for_more(100, WAIT_TIMEOUT));
            open.ping().unwrap();
            service.stop();
            assert!(steady.wait_for_more(100, WAIT_TIMEOUT));
            open.ping().unwrap();
        }
        let log = service.site.balancer.output();
        assert_eq!(log.matches("adopted=true").count(), 3, "{log}");
        assert_eq!(steady.stop().failures, BTreeMap::new(), "{log}");
    }
}
