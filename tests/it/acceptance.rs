//! Tests the promises of the README as users run `lb`: from the package, under systemd, on Debian's
//! kernel, with a virtio NIC, and with clients behind a firewall and a NAT. The configuration and
//! the commands are read from the README.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use std::{fs, thread};

use lb_tests::balancer::WRITE_SERVICE;
use lb_tests::fake::{FakeNode, ReportedRole};
use lb_tests::http::Connection;
use lb_tests::lab::{Lab, Namespace, Spec, address, ip, join_result};
use lb_tests::machine::{Machine, VirtualHost};
use lb_tests::privileged;
use lb_tests::traffic::Failure;
use lb_tests::traffic::steady_load::SteadyLoad;
use lb_tests::wait::{pause, wait_for};
use serde_json::Value;

use crate::package::debian::{debian_package, package_file};
use crate::released;

const README: &str = include_str!("../../README.md");
/// Changes to the README's configuration: the addresses of the lab, and times that an emulated
/// processor can keep.
const CHANGES: [(&str, &str); 4] = [
    ("10.0.0.", "10.87.0."),
    ("interval = \"100ms\"", "interval = \"1s\""),
    ("timeout = \"100ms\"", "timeout = \"3s\""),
    ("queue_timeout = \"10s\"", "queue_timeout = \"100s\""),
];
/// The answers of an operator who upgrades: yes, and keep the edited configuration.
const APT_ANSWERS: &str = "APT::Get::Assume-Yes \"true\"; Dpkg::Options { \"--force-confold\"; };";
/// Directories in the virtual machine, each with `lb.toml` and a package in `target/package`.
const LAST_RELEASE: &str = "/srv/last-release";
const THIS_VERSION: &str = "/srv/this-version";
/// Number of connections of each client, both for open sessions and for the queue.
const CONNECTIONS: usize = 20;
const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn the_installed_package_keeps_the_promises_of_the_readme() {
    privileged!(alone);
    let Some(mut site) = Site::start() else {
        return;
    };
    site.step("installing the last release");
    site.install(LAST_RELEASE);
    let mut sessions = site.open_sessions();

    site.step("upgrading");
    let old_program = site.running_program();
    site.expect_no_interruption(&mut sessions, || site.install(THIS_VERSION));
    assert_ne!(site.running_program(), old_program);

    site.step("restarting");
    site.expect_no_interruption(&mut sessions, || _ = site.run("systemctl restart lb"));

    site.step("killing the leader");
    site.fail_over(sessions);

    site.step("rebooting");
    site.host.reboot().unwrap();
    site.expect_service();

    site.step("killing the next leader");
    site.fail_over(site.open_sessions());
    site.run("! dmesg | grep -E 'WARNING:|BUG:|Oops'");
    site.step("done");
}

/// A lab with three nodes, and a virtual machine as its balancer.
struct Site {
    /// Declared before the lab, so that it is dropped first.
    host: VirtualHost,
    nodes: Vec<FakeNode>,
    lab: Lab,
    /// The ID of the leading node, which is also its term.
    leader: usize,
    started: Instant,
}

impl Site {
    /// Boots the virtual machine. Returns `None` if the test must be skipped.
    fn start() -> Option<Self> {
        let started = Instant::now();
        let old_package = released::built_file(released::LAST, ".deb")?;
        let machine = Machine::with_oldest_kernel().unwrap();
        let lab = Lab::new(&Spec::for_test(3).without_peer_program()).unwrap();
        let node = |id: usize| {
            let role = match id {
                1 => ReportedRole::leader(1),
                _ => ReportedRole::replica(1),
            };
            FakeNode::start(lab.node(id), id as u64, address::node(id), role).unwrap()
        };
        let nodes = (1..=3).map(node).collect();

        let write = |name: &str, text: &str| {
            let path = lab.run_directory().join(name);
            fs::write(&path, text).unwrap();
            path
        };
        let configuration = write("lb.toml", &configuration());
        let answers = write("apt.conf", APT_ANSWERS);
        let mut files = vec![("/etc/apt/apt.conf".to_owned(), answers)];
        let name = debian_package();
        for (directory, package) in [
            (LAST_RELEASE, old_package),
            (THIS_VERSION, package_file(&name)),
        ] {
            files.push((format!("{directory}/target/package/{name}"), package));
            files.push((format!("{directory}/lb.toml"), configuration.clone()));
        }
        let host = VirtualHost::boot(&lab, &machine, &package_file("debian-12"), &files).unwrap();
        Some(Self {
            host,
            nodes,
            lab,
            leader: 1,
            started,
        })
    }

    fn step(&self, name: &str) {
        println!("{:3} s: {name}", self.started.elapsed().as_secs());
    }

    fn run(&self, commands: &str) -> String {
        let output = self.host.run(commands);
        output.unwrap_or_else(|error| panic!("{error:#}"))
    }

    /// Returns the client with a firewall and the client behind the NAT.
    fn clients(&self) -> [&Namespace; 2] {
        [self.lab.client(), self.lab.nat_client()]
    }

    /// Runs the README's commands with the package in `directory`.
    fn install(&self, directory: &str) {
        // The virtual machine has no Rust, and the package is already built.
        let commands = readme_block("cargo xtask package").lines().skip(1);
        for command in commands {
            self.run(&format!("cd {directory}\n{command}"));
        }
        self.expect_service();
    }

    /// Checks that `lb` is ready, and that it uses the driver's XDP hook.
    fn expect_service(&self) {
        let is_ready = || {
            self.host
                .run("lb ready --service kv-write --service kv-read")
                .ok()
        };
        wait_for(TIMEOUT, is_ready).expect("lb is not ready");
        let status = self.run("lb status");
        assert!(status.contains("xdp-native"), "{status}");
    }

    /// Returns the inode of the running agent's executable.
    fn running_program(&self) -> String {
        self.run("stat -L -c %i /proc/$(systemctl show -P MainPID lb)/exe")
    }

    /// Opens connections to the leader from both clients.
    fn open_sessions(&self) -> Vec<Connection> {
        let open = |client: &Namespace| client.enter(|| Connection::open(address::WRITE, TIMEOUT));
        let clients = self.clients().repeat(CONNECTIONS).into_iter();
        let mut sessions: Vec<_> = clients.map(|client| open(client).unwrap()).collect();
        self.expect_leader(&mut sessions);
        sessions
    }

    /// Checks that the leader answers on each connection.
    fn expect_leader(&self, sessions: &mut [Connection]) {
        for session in sessions {
            let answer = session.request("GET", "/whoami", None).unwrap();
            assert_eq!(answer.json()["node"], self.leader);
        }
    }

    /// Checks that open sessions survive `change`, and that no new connection fails meanwhile.
    fn expect_no_interruption(&self, sessions: &mut [Connection], change: impl FnOnce() + Send) {
        let loads = self.start_loads();
        thread::scope(|scope| {
            let change = scope.spawn(change);
            while !change.is_finished() {
                self.expect_leader(sessions);
                pause(Duration::from_secs(1));
            }
        });
        self.expect_leader(sessions);
        for load in loads {
            assert!(load.wait_for_more(20, TIMEOUT));
            assert_eq!(load.stop().failures, BTreeMap::new());
        }
    }

    /// Starts short connections to the write service from both clients.
    fn start_loads(&self) -> [SteadyLoad; 2] {
        self.clients().map(|client| {
            let load = SteadyLoad::start(client, address::WRITE, 1);
            assert!(load.wait_for_more(20, TIMEOUT));
            load
        })
    }

    /// Kills the leader under load. Checks that its `sessions` are reset, that new connections wait
    /// for the next leader, and that no connection is refused.
    fn fail_over(&mut self, sessions: Vec<Connection>) {
        let loads = self.start_loads();
        // As after a power failure, the leader's kernel cannot close its connections.
        let unplug = format!("link set n{} down", self.leader);
        ip::batch(self.lab.switch().name(), &[unplug]).unwrap();
        expect_resets(sessions);

        let connect = || Connection::open(address::WRITE, TIMEOUT);
        let clients = self.clients().repeat(CONNECTIONS).into_iter();
        let waiting: Vec<_> = clients.map(|client| client.background(connect)).collect();
        self.wait_for_queue("waiting", waiting.len());
        assert!(!waiting.iter().any(thread::JoinHandle::is_finished));

        self.leader += 1;
        let term = self.leader as u64;
        for replica in &self.nodes[self.leader..] {
            replica.set_role(ReportedRole::replica(term));
        }
        self.nodes[self.leader - 1].set_role(ReportedRole::leader(term));
        let admitted = waiting.into_iter().map(|client| join_result(client.join()));
        let mut admitted: Vec<_> = admitted.map(Result::unwrap).collect();
        self.expect_leader(&mut admitted);
        // Without a queue, the clients would also get through, by repeating their SYN.
        self.wait_for_queue("admitted", admitted.len());
        for load in loads {
            assert!(load.wait_for_more(20, TIMEOUT));
            let answers = load.stop();
            assert!(answers.by_node.contains_key(&term), "{answers:?}");
            assert_eq!(answers.failures.get(&Failure::Refused), None);
        }
    }

    /// Waits until a number of the write service's queue in `lb status` has reached `count`.
    fn wait_for_queue(&self, field: &str, count: usize) {
        let reached = wait_for(TIMEOUT / 2, || {
            pause(Duration::from_millis(200));
            let status: Value = serde_json::from_str(&self.run("lb status --json")).unwrap();
            let mut services = status["services"].as_array()?.iter();
            let service = services.find(|service| service["name"] == WRITE_SERVICE)?;
            (service["queue"][field].as_u64()? >= count as u64).then_some(())
        });
        assert!(reached.is_some(), "fewer than {count} clients are {field}");
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if thread::panicking() {
            let state = "lb status || true; journalctl -n 60 -u lb -u lb-datapath";
            let state = self.host.run(state).unwrap_or_else(|_| self.host.console());
            eprintln!("{state}");
        }
    }
}

/// Checks that each client gets a reset. The clients only read, so their own packets cannot cause
/// the reset.
fn expect_resets(sessions: Vec<Connection>) {
    for (number, mut session) in sessions.into_iter().enumerate() {
        let failure = session.receive().err().map(Failure::from);
        assert_eq!(failure, Some(Failure::Reset), "session {number}");
    }
}

/// Returns the README's configuration with [`CHANGES`].
fn configuration() -> String {
    let mut text = readme_block("interface = ").to_owned();
    for (old, new) in CHANGES {
        assert!(text.contains(old), "the README's lb.toml has no {old}");
        text = text.replace(old, new);
    }
    text
}

/// Returns the README's code block that begins with `start`.
fn readme_block(start: &str) -> &'static str {
    let blocks = README.split("```").skip(1).step_by(2);
    let mut blocks = blocks.filter_map(|block| Some(block.split_once('\n')?.1));
    let block = blocks.find(|block| block.starts_with(start));
    block.unwrap_or_else(|| panic!("no code block of the README begins with {start}"))
}
