//! Tests the promises of the README as users run `lb`: from the package, under systemd, on Debian's
//! kernel, with a virtio NIC, and with clients behind a firewall and a NAT. The commands are read
//! from the README, and the configuration from the manual.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use lb_tests::balancer::{Status, WRITE_SERVICE};
use lb_tests::fake::{FakeNode, ReportedRole, Server};
use lb_tests::http::Connection;
use lb_tests::lab::{Lab, Namespace, Spec, address, ip, join_result};
use lb_tests::machine::{Machine, VirtualHost};
use lb_tests::privileged;
use lb_tests::traffic::Failure;
use lb_tests::traffic::connections::request_node_id;
use lb_tests::wait::{pause, wait_for};
use serde_json::{Value, json};

use super::debian::{debian_package, package_file};
use super::released;

const README: &str = include_str!("../../../README.md");
const SYSTEMS: &str = include_str!("../../../docs/reference/systems.md");
/// The README's command that writes the configuration.
const INIT: &str = "lb init db1 > /etc/lb/lb.toml";
/// Changes to the manual's configuration: the addresses of the lab, and times that an emulated
/// processor can keep.
const CHANGES: [(&str, &str); 4] = [
    ("10.0.0.", "10.87.0."),
    (
        "interval = \"100ms\"",
        "interval = \"1s\", fast_interval = \"1s\"",
    ),
    ("timeout = \"100ms\"", "timeout = \"3s\""),
    ("queue_timeout = \"10s\"", "queue_timeout = \"100s\""),
];
/// Settings of apt: ask nothing, keep the edited configuration, and install a package even if the
/// version number has not changed since the last release.
const APT_SETTINGS: &str = r#"
APT::Get::Assume-Yes "true";
APT::Get::ReInstall "true";
Dpkg::Options { "--force-confold"; };
"#;
/// Directories in the virtual machine, each with `lb.toml` and a package in `target/package`.
const LAST_RELEASE: &str = "/srv/last-release";
const THIS_VERSION: &str = "/srv/this-version";
/// Number of connections of each client, both for open sessions and for the queue.
const CONNECTIONS: usize = 20;
/// Pause between the connections of the load. More load would starve an emulated processor.
const LOAD_PAUSE: Duration = Duration::from_millis(100);
const PATRONI_NODES: [usize; 2] = [1, 2];
const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn the_installed_package_keeps_the_promises_of_the_readme() {
    privileged!();
    let Some(old_package) = released::built_file(released::LAST, ".deb") else {
        return;
    };
    let mut installation = Installation::start(Some(old_package));
    installation.step("installing the last release");
    installation.install(LAST_RELEASE);
    let mut sessions = installation.open_sessions();

    installation.step("upgrading");
    let old_program = installation.running_program();
    installation.expect_no_interruption(&mut sessions, || installation.install(THIS_VERSION));
    assert_ne!(installation.running_program(), old_program);

    installation.step("restarting");
    installation.expect_no_interruption(&mut sessions, || {
        _ = installation.run("systemctl restart lb")
    });

    installation.step("killing the leader");
    installation.fail_over(sessions);

    installation.step("rebooting");
    installation.run("grep '\"term\": *[1-9]' /var/lib/lb/clusters.json");
    installation.host.reboot().unwrap();
    installation.expect_service();

    installation.step("killing the next leader");
    installation.fail_over(installation.open_sessions());

    installation.step("starting with lb init");
    installation.start_with_init();

    installation.step("enabling ufw");
    installation.obey_ufw();

    installation.step("restarting the proxy");
    installation.restart_proxy();
    installation.run("! dmesg | grep -E 'WARNING:|BUG:|Oops'");
    installation.step("done");
}

/// Only an agent in a machine's first network namespace steers local clients without `cgroup`.
#[test]
fn a_local_client_waits_through_a_power_loss_with_the_file_of_lb_init() {
    privileged!();
    let installation = Installation::start(None);
    installation.step("installing");
    // Of all systems, Patroni has the times that suit an emulated processor best.
    let leader = Arc::new(AtomicUsize::new(1));
    let _apis = PATRONI_NODES.map(|id| start_patroni(&installation.lab, id, Arc::clone(&leader)));
    let first = address::node(1);
    installation.run(&format!(
        "dpkg -i {THIS_VERSION}/target/package/*.deb
         lb init patroni://{first} > /etc/lb/lb.toml
         systemctl start lb"
    ));
    let is_ready = || installation.host.run("lb ready --service write").ok();
    wait_for(TIMEOUT, is_ready).expect("lb is not ready");
    let status = installation.run("lb status");
    assert!(status.contains("cgroup /"), "{status}");

    installation.step("cutting the power");
    // An emulated shell starts too slowly to connect before a check fails. So it waits for the end of
    // a connection to the test.
    let operator = address::client(1);
    let listener = installation
        .lab
        .client()
        .enter(|| TcpListener::bind((operator, 7000)))
        .unwrap();
    listener.set_nonblocking(true).unwrap();
    let script = format!(
        r#"bash -c 'read < /dev/tcp/{operator}/7000
            exec 3<> /dev/tcp/127.0.0.1/5000
            printf "GET /whoami HTTP/1.0\r\n\r\n" >&3
            read -d }} answer <&3
            echo $answer'"#
    );
    let answer = thread::scope(|scope| {
        let client = scope.spawn(|| installation.run(&script));
        let start_signal = wait_for(TIMEOUT, || listener.accept().ok()).expect("no client");
        installation.unplug(1);
        drop(start_signal);
        let waits = wait_for(TIMEOUT, || {
            let status: Status =
                serde_json::from_str(&installation.run("lb status --json")).unwrap();
            (status.waiting() == 1).then_some(())
        });
        assert!(waits.is_some(), "{:?}", client.join());
        leader.store(2, Ordering::Relaxed);
        join_result(client.join())
    });
    assert!(answer.contains("\"node\":2"), "{answer}");
    installation.step("done");
}

/// Starts Patroni's API for node `id`. `leader` is the ID of the leading node, and also the timeline.
fn start_patroni(lab: &Lab, id: usize, leader: Arc<AtomicUsize>) -> Server {
    let members = PATRONI_NODES.map(|id| {
        let (name, host) = (format!("n{id}"), address::node(id));
        let api_url = format!("http://{host}:8008/patroni");
        json!({ "name": name, "host": host, "port": 8081, "api_url": api_url })
    });
    let server = Server::start(
        lab.node(id),
        (address::node(id), 8008),
        move |mut stream| {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let request: String = lines.take_while(|line| !line.is_empty()).collect();
            let leader = leader.load(Ordering::Relaxed);
            let (role, other_path) = match leader == id {
                true => ("primary", "/replica"),
                false => ("replica", "/primary"),
            };
            let status = if request.contains(other_path) {
                503
            } else {
                200
            };
            let body = json!({
                "role": role,
                "timeline": leader,
                "members": members,
                "database_system_identifier": "1",
                "patroni": { "scope": "db", "name": format!("n{id}") },
            });
            stream.write_all(format!("HTTP/1.0 {status} -\r\n\r\n{body}").as_bytes())
        },
    );
    server.unwrap()
}

/// A lab with three nodes, and a virtual machine as its balancer.
struct Installation {
    /// Declared before the lab, so that it is dropped first.
    host: VirtualHost,
    nodes: Vec<FakeNode>,
    lab: Lab,
    /// The ID of the leading node, which is also its term.
    leader: usize,
    started: Instant,
}

impl Installation {
    /// Boots the virtual machine, with the package of this version and `old_package`.
    fn start(old_package: Option<PathBuf>) -> Self {
        let started = Instant::now();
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
        let apt_settings = write("apt.conf", APT_SETTINGS);
        let mut files = vec![("/etc/apt/apt.conf".to_owned(), apt_settings)];
        let name = debian_package();
        let mut packages = vec![(THIS_VERSION, package_file(&name))];
        packages.extend(old_package.map(|package| (LAST_RELEASE, package)));
        for (directory, package) in packages {
            files.push((format!("{directory}/target/package/{name}"), package));
            files.push((format!("{directory}/lb.toml"), configuration.clone()));
        }
        let host = VirtualHost::boot(&lab, &machine, &package_file("debian-12"), &files).unwrap();
        Self {
            host,
            nodes,
            lab,
            leader: 1,
            started,
        }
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
        let commands = code_block(README, "cargo xtask package");
        // An emulated processor needs other times, so `start_with_init` tests `lb init` separately.
        assert!(commands.contains(INIT), "the README has no {INIT}");
        let commands = commands.replace(INIT, "cp lb.toml /etc/lb/");
        for command in commands.lines().skip(1) {
            self.run(&format!("cd {directory}\n{command}"));
        }
        self.expect_service();
    }

    /// Checks that `lb` is ready, and that it avoids XDP on a NIC that would lose its offloads.
    fn expect_service(&self) {
        let is_ready = || {
            self.host
                .run("lb ready --service kv-write --service kv-read")
                .ok()
        };
        wait_for(TIMEOUT, is_ready).expect("lb is not ready");
        let status = self.run("lb status");
        assert!(status.contains("(tc)"), "{status}");
    }

    /// Replaces the configuration with that of `lb init`, which has a wildcard and no interface.
    /// Checks that the clients and a program on the host reach the leader.
    fn start_with_init(&self) {
        let leader = address::node(self.leader);
        self.run(&format!(
            "lb init raft-node://{leader} > /etc/lb/lb.toml
             sed -i '/^system/a check = {{ interval = \"1s\", fast_interval = \"1s\", timeout = \"3s\" }}' /etc/lb/lb.toml
             systemctl restart lb"
        ));
        let is_ready = || self.host.run("lb ready --service write").ok();
        wait_for(TIMEOUT, is_ready).expect("lb is not ready");
        for client in self.clients() {
            let node = client.enter(|| request_node_id((address::BALANCER, 5000)));
            assert_eq!(node, Ok(self.leader as u64));
        }
        self.run("bash -c 'exec 3<>/dev/tcp/127.0.0.1/5000'");
    }

    /// Checks that the service of `lb init` is closed, until ufw allows its clients, and again for a
    /// banned client. The other client is also served without an agent.
    fn obey_ufw(&self) {
        let [client, nat_client] = self.clients();
        let request =
            |client: &Namespace| client.enter(|| request_node_id((address::BALANCER, 5000)));
        let leader = Ok(self.leader as u64);
        // The machine has no modules for IPv6 and for the log. Port 23 is the test's shell.
        self.run(
            "sed -i 's/^IPV6=.*/IPV6=no/' /etc/default/ufw
             sed -i 's/^LOGLEVEL=.*/LOGLEVEL=off/' /etc/ufw/ufw.conf
             sed -i '/-j LOG/d' /etc/ufw/*.rules
             ufw allow 23/tcp
             ufw --force enable",
        );
        assert!(request(client).is_err());
        let status = self.run("lb status");
        let blocked = format!("blocked a connection from {}", address::client(1));
        assert!(status.contains(&blocked), "{status}");

        self.run("ufw allow from 10.87.0.0/24 to any port 5000:5001 proto tcp");
        assert_eq!(request(client), leader);
        // This is the ban of fail2ban's action for ufw, for the one port.
        let banned = address::client(1);
        self.run(&format!(
            "ufw prepend reject from {banned} to any port 5000"
        ));
        assert_eq!(request(client), Err(Failure::Refused));
        assert_eq!(request(nat_client), leader);

        self.run(
            "mkdir -p /run/systemd/system/lb.service.d
             printf '[Service]\\nRestartSec=600\\n' > /run/systemd/system/lb.service.d/late.conf
             systemctl daemon-reload
             systemctl kill --signal=KILL lb
             while grep -q ':1388 0*:0000 0A' /proc/net/tcp; do sleep 1; done",
        );
        assert_eq!(request(client), Err(Failure::Refused));
        assert_eq!(request(nat_client), leader);
        self.run("ufw disable; rm -r /run/systemd/system/lb.service.d; systemctl daemon-reload");
    }

    /// Lets the proxy serve the manual's configuration. Checks that systemd keeps its connections
    /// and its listeners during a restart.
    fn restart_proxy(&self) {
        self.run(&format!(
            "sed '1i hook = \"none\"' {THIS_VERSION}/lb.toml > /etc/lb/lb.toml
             systemctl restart lb"
        ));
        let is_ready = || self.host.run("lb ready --service kv-write").ok();
        wait_for(TIMEOUT, is_ready).expect("lb is not ready");
        let mut sessions = self.open_sessions();
        self.expect_no_interruption(&mut sessions, || _ = self.run("systemctl restart lb"));
        let status: Status = serde_json::from_str(&self.run("lb status --json")).unwrap();
        assert!(status.proxied >= sessions.len() as u64, "{status:?}");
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
        let answers = self.under_load(|| {
            thread::scope(|scope| {
                let change = scope.spawn(change);
                // The nodes close idle connections.
                while !change.is_finished() {
                    self.expect_leader(sessions);
                    pause(Duration::from_secs(5));
                }
            });
        });
        self.expect_leader(sessions);
        let failures: Vec<_> = answers.into_iter().filter_map(Result::err).collect();
        assert_eq!(failures, []);
    }

    /// Runs `work` while both clients open short connections to the write service. Returns the node
    /// that has answered on each connection.
    fn under_load(&self, work: impl FnOnce() + Send) -> Vec<Result<u64, Failure>> {
        let is_done = AtomicBool::new(false);
        let is_proxied = self
            .run("cat /etc/lb/lb.toml")
            .lines()
            .any(|line| line == "hook = \"none\"");
        let request = || match is_proxied {
            // The proxy's clients wait for the next agent, whose start is slow in an emulator.
            true => {
                let answer =
                    Connection::open(address::WRITE, TIMEOUT)?.request("GET", "/whoami", None)?;
                answer.json()["node"]
                    .as_u64()
                    .ok_or(Failure::Status(answer.status))
            }
            false => request_node_id(address::WRITE),
        };
        let load = || {
            let mut answers = Vec::new();
            while !is_done.load(Ordering::Relaxed) {
                answers.push(request());
                pause(LOAD_PAUSE);
            }
            answers.push(request());
            answers
        };
        thread::scope(|scope| {
            let loads = self
                .clients()
                .map(|client| scope.spawn(|| client.enter(load)));
            // In its own thread, a panic of `work` cannot leave the load running.
            let result = scope.spawn(work).join();
            is_done.store(true, Ordering::Relaxed);
            join_result(result);
            loads.map(|load| join_result(load.join())).concat()
        })
    }

    /// Kills the leader under load. Checks that its `sessions` are reset, that new connections wait
    /// for the next leader, and that no connection is refused.
    fn fail_over(&mut self, sessions: Vec<Connection>) {
        let old_leader = self.leader;
        self.leader += 1;
        let answers = self.under_load(|| {
            self.kill(old_leader);
            self.elect_while_clients_wait();
            // The clients only read, so their own packets cannot cause the reset.
            for (number, mut session) in sessions.into_iter().enumerate() {
                let failure = session.receive().err().map(Failure::from);
                assert_eq!(failure, Some(Failure::Reset), "session {number}");
            }
        });
        assert_eq!(answers.last(), Some(&Ok(self.leader as u64)));
        assert!(!answers.contains(&Err(Failure::Refused)), "{answers:?}");
    }

    /// Unplugs a node. As after a power failure, its kernel cannot close its connections.
    fn unplug(&self, node: usize) {
        ip::batch(
            self.lab.switch().name(),
            &[format!("link set n{node} down")],
        )
        .unwrap();
    }

    /// Unplugs the leader, and waits until it gets no new connections.
    fn kill(&self, node: usize) {
        self.unplug(node);
        let noticed = wait_for(TIMEOUT, || {
            let status: Status = serde_json::from_str(&self.run("lb status --json")).unwrap();
            let mut services = status.services.into_iter();
            services.find(|service| service.name == WRITE_SERVICE && service.targets.is_empty())
        });
        assert!(noticed.is_some(), "n{node} still gets the writes");
    }

    /// Checks that new connections wait until the next leader reports its role, and then reach it.
    fn elect_while_clients_wait(&self) {
        let connect = || Connection::open(address::WRITE, TIMEOUT);
        let clients = self.clients().repeat(CONNECTIONS).into_iter();
        let waiting: Vec<_> = clients.map(|client| client.background(connect)).collect();
        self.wait_for_queue("waiting", waiting.len());
        assert!(!waiting.iter().any(thread::JoinHandle::is_finished));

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

impl Drop for Installation {
    fn drop(&mut self) {
        if thread::panicking() {
            let state = "lb status || true; journalctl -n 60 -u lb -u lb-datapath";
            let state = self.host.run(state).unwrap_or_else(|_| self.host.console());
            eprintln!("{state}");
        }
    }
}

/// Returns the manual's configuration with [`CHANGES`].
fn configuration() -> String {
    let mut text = code_block(SYSTEMS, "interface = ").to_owned();
    for (old, new) in CHANGES {
        assert!(text.contains(old), "the manual's lb.toml has no {old}");
        text = text.replace(old, new);
    }
    text
}

/// Returns the code block of `page` that begins with `start`.
fn code_block(page: &'static str, start: &str) -> &'static str {
    let blocks = page.split("```").skip(1).step_by(2);
    let mut blocks = blocks.filter_map(|block| Some(block.split_once('\n')?.1));
    let block = blocks.find(|block| block.starts_with(start));
    block.unwrap_or_else(|| panic!("no code block begins with {start}"))
}
