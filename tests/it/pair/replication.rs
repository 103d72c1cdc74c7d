//! Tests that connections survive the failure of their balancer, because they are replicated to the
//! other balancer.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{fs, slice};

use lb_tests::balancer::{Balancer, Hook, READ_SERVICE, Status, WRITE_SERVICE, unit};
use lb_tests::fake::{FakeNode, ReportedRole};
use lb_tests::lab::address::Family;
use lb_tests::lab::{AttachedProgram, Lab, NIC, Namespace, Spec, join_result};
use lb_tests::privileged;
use lb_tests::traffic::frames::mac_address;
use lb_tests::wait::wait_until;
use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};

use crate::fixture::{WAIT_TIMEOUT, ip, patient_configuration};

const SERVERS: usize = 2;
/// Port of the echo servers.
const ECHO_PORT: u16 = 9000;
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Makes an echo server close the connection.
const QUIT: u8 = b'q';

/// An echo server that polls all its connections in a single thread.
struct EchoServer {
    is_stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl EchoServer {
    fn start(node: &Namespace, address: SocketAddr) -> Self {
        let is_stopped = Arc::new(AtomicBool::new(false));
        let stop = Arc::clone(&is_stopped);
        let listener = node.enter(|| TcpListener::bind(address).unwrap());
        listener.set_nonblocking(true).unwrap();
        let thread = thread::spawn(move || {
            let mut streams: Vec<TcpStream> = Vec::new();
            while !stop.load(Ordering::Relaxed) {
                while let Ok((stream, _)) = listener.accept() {
                    stream.set_nonblocking(true).unwrap();
                    streams.push(stream);
                }
                streams.retain_mut(|stream| {
                    let mut bytes = [0; 64];
                    match stream.read(&mut bytes) {
                        Ok(0) => false,
                        Ok(_) if bytes[0] == QUIT => false,
                        Ok(count) => stream.write_all(&bytes[..count]).is_ok(),
                        Err(error) => error.kind() == ErrorKind::WouldBlock,
                    }
                });
                thread::sleep(POLL_INTERVAL);
            }
        });
        Self {
            is_stopped,
            thread: Some(thread),
        }
    }
}

impl Drop for EchoServer {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            join_result(thread.join());
        }
    }
}

/// Open connections of a client.
struct Connections {
    streams: Vec<TcpStream>,
}

impl Connections {
    fn open(client: &Namespace, service: SocketAddr, count: usize) -> Self {
        let connect = |_| {
            let stream = TcpStream::connect_timeout(&service, WAIT_TIMEOUT).unwrap();
            stream.set_nonblocking(true).unwrap();
            stream.set_nodelay(true).unwrap();
            stream
        };
        Self {
            streams: client.enter(|| (0..count).map(connect).collect()),
        }
    }

    /// Sends a byte on each connection.
    fn send(&mut self) {
        for stream in &mut self.streams {
            // An error is ignored here, because `count_answers` counts the connection as reset.
            let _ = stream.write(b"x");
        }
    }

    /// Waits for an answer on each connection. Returns how many connections got an answer, and how
    /// many were reset.
    fn count_answers(&mut self) -> (usize, usize) {
        let begun = Instant::now();
        let mut waiting: Vec<&mut TcpStream> = self.streams.iter_mut().collect();
        let (mut answered, mut reset) = (0, 0);
        while !waiting.is_empty() && begun.elapsed() < 2 * WAIT_TIMEOUT {
            waiting.retain_mut(|stream| match stream.read(&mut [0; 64]) {
                Ok(1..) => {
                    answered += 1;
                    false
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => true,
                Ok(_) | Err(_) => {
                    reset += 1;
                    false
                }
            });
            thread::sleep(POLL_INTERVAL);
        }
        (answered, reset)
    }
}

/// Two balancers that replicate their connections. The test decides which one has the VIP.
struct ReplicatingPair {
    // The fields are dropped in this order, so the lab must be last.
    balancers: Vec<Balancer>,
    nodes: Vec<FakeNode>,
    _echo_servers: Vec<EchoServer>,
    _tunnels: Vec<AttachedProgram>,
    lab: Lab,
    family: Family,
}

impl ReplicatingPair {
    fn start(hook: Hook, family: Family, mode: &str) -> Self {
        let lab = Lab::new(&hook.adapt_spec(Spec::for_test(SERVERS).balancers(2))).unwrap();
        let mut nodes = Vec::new();
        let mut echo_servers = Vec::new();
        let mut tunnels = Vec::new();
        for id in 1..=SERVERS {
            let (node, at) = (lab.node(id), lab.node_address(family, id));
            let role = match id {
                1 => ReportedRole::leader(1),
                _ => ReportedRole::replica(1),
            };
            nodes.push(FakeNode::start(node, id as u64, at, role).unwrap());
            let echo_address = match mode {
                "nat" => SocketAddr::new(at, ECHO_PORT),
                _ => {
                    lab.add_vips_to_loopback(id).unwrap();
                    family.read()
                }
            };
            echo_servers.push(EchoServer::start(node, echo_address));
            if mode == "ipip" {
                tunnels.push(lab.attach_decapsulation(id).unwrap());
            }
        }
        let key = write_key(&lab, "peers.key", "0123456789abcdef");
        let mut configuration = patient_configuration(&lab, family);
        configuration.hook = hook;
        // Only the neighbours know where the VIP is. In `database_hosts`, a host has the VIP.
        configuration.obeys_firewall = false;
        configuration.top = format!(
            "vips = \"external\"\npeers = {{ balancers = [\"{}\", \"{}\"], key_file = {key:?} }}",
            family.nth_balancer(1),
            family.nth_balancer(2),
        );
        configuration.read_route = "any";
        configuration.read_service =
            format!("mode = \"{mode}\"\nquiet_time = \"50ms\"\ndrain_timeout = \"10m\"");
        if mode == "nat" {
            configuration.read_service += &format!("\nserver_port = {ECHO_PORT}");
        }
        let mut balancers = Balancer::on_each(&lab, &configuration.to_toml()).unwrap();
        for balancer in &mut balancers {
            balancer.start_process().unwrap();
        }
        let mut pair = Self {
            balancers,
            nodes,
            _echo_servers: echo_servers,
            _tunnels: tunnels,
            lab,
            family,
        };
        pair.move_vip(0);
        for balancer in &mut pair.balancers {
            wait_until_connected(balancer);
        }
        pair
    }

    /// Moves the VIP to balancer `index`, for clients and servers.
    fn move_vip(&self, index: usize) {
        move_vip(&self.lab, self.lab.clients(), self.family, index);
        move_vip(&self.lab, self.lab.nodes(), self.family, index);
        move_vip(
            &self.lab,
            slice::from_ref(self.lab.nat()),
            self.family,
            index,
        );
    }

    fn open(&self, count: usize) -> Connections {
        Connections::open(self.lab.client(), self.family.read(), count)
    }

    /// Waits until `count` connections would survive a failure of balancer `index`.
    fn wait_until_replicated(&mut self, index: usize, count: usize) {
        let replicated = self.balancers[index].wait_for_status(
            &format!("{count} replicated connections"),
            WAIT_TIMEOUT,
            |status| {
                let peer = status.peer.as_ref();
                peer.is_some_and(|peer| peer.replicated == count as u64)
            },
        );
        replicated.unwrap();
    }

    /// Simulates a power failure of balancer `index`, and moves the VIP to the other balancer.
    fn fail(&mut self, index: usize) {
        self.lab.unplug_balancer(index + 1).unwrap();
        self.balancers[index].kill().unwrap();
        self.move_vip(1 - index);
    }
}

/// Points the neighbour entry for the VIP on `hosts` at balancer `index`, as gratuitous ARP does.
pub fn move_vip(lab: &Lab, hosts: &[Namespace], family: Family, index: usize) {
    let mac = mac_address(&lab.balancers()[index]).unwrap();
    let mac = mac.map(|octet| format!("{octet:02x}")).join(":");
    let vip = family.vip();
    for host in hosts {
        let entry = format!("neighbour replace {vip} lladdr {mac} dev {NIC} nud permanent");
        ip(host, &entry);
    }
}

/// Writes a key for the connection between the balancers, and returns the path of its file.
pub fn write_key(lab: &Lab, name: &str, text: &str) -> PathBuf {
    let path = lab.run_directory().join(name);
    fs::write(&path, text.repeat(4)).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
    unit::give_to_user(&path).unwrap();
    path
}

/// Returns the number of open connections of all services.
pub fn open_connections(status: &Status) -> u64 {
    let targets = status.services.iter().flat_map(|service| &service.targets);
    targets.map(|target| target.connections).sum()
}

/// Waits until a balancer knows all servers and the connections of the other balancer.
fn wait_until_connected(balancer: &mut Balancer) {
    let ready = balancer.wait_for_status("all servers and the peer", WAIT_TIMEOUT, |status| {
        let peer = status.peer.as_ref();
        status.targets(READ_SERVICE).len() == SERVERS
            && status.targets(WRITE_SERVICE).len() == 1
            && peer.is_some_and(|peer| peer.connected && peer.synced)
    });
    ready.unwrap();
}

/// Waits until a balancer reports a problem with its peer, with `text` in the description.
fn wait_for_problem(balancer: &mut Balancer, text: &str) {
    let reported = balancer.wait_for_status(text, WAIT_TIMEOUT, |status| {
        let problem = status.peer.as_ref().and_then(|peer| peer.problem.as_ref());
        problem.is_some_and(|problem| problem.contains(text))
    });
    reported.unwrap();
}

fn check_failover(hook: Hook, family: Family, mode: &str, count: usize) {
    let mut pair = ReplicatingPair::start(hook, family, mode);
    let mut connections = pair.open(count);
    connections.send();
    assert_eq!(connections.count_answers(), (count, 0));
    pair.wait_until_replicated(0, count);
    // The balancer fails while packets are in flight.
    connections.send();
    let failed_at = Instant::now();
    pair.fail(0);
    let what = format!("{hook:?} {family:?} {mode}");
    assert_eq!(connections.count_answers(), (count, 0), "{what}");
    println!(
        "{what}: {count} connections continue after {:?}",
        failed_at.elapsed()
    );
    connections.send();
    assert_eq!(connections.count_answers(), (count, 0), "{what}");
    let flows = pair.balancers[1].flows().unwrap();
    assert_eq!(flows.total, count as u64, "{what}");
    let is_established = |state: &str| state == "established";
    assert!(
        flows.flows.iter().all(|flow| is_established(&flow.state)),
        "{what}"
    );
    // All connections end, and are counted once.
    drop(connections);
    let counted =
        pair.balancers[1].wait_for_status("no open connections", WAIT_TIMEOUT, |status| {
            open_connections(status) == 0
        });
    counted.unwrap();
}

#[test]
fn connections_survive_a_failed_balancer_in_each_mode() {
    privileged!();
    check_failover(Hook::Tc, Family::V6, "nat", 100);
    check_failover(Hook::Tc, Family::V4, "dsr", 100);
    check_failover(Hook::Native, Family::V6, "ipip", 100);
}

#[test]
fn all_connections_to_a_former_leader_are_reset_if_its_balancer_fails_at_the_same_time() {
    privileged!();
    const COUNT: usize = 200;
    let mut pair = ReplicatingPair::start(Hook::Native, Family::V4, "nat");
    let mut idle = Connections::open(pair.lab.nat_client(), pair.family.write(), COUNT);
    pair.wait_until_replicated(0, COUNT);
    pair.nodes[0].set_role(ReportedRole::replica(2));
    pair.nodes[1].set_role(ReportedRole::leader(2));
    pair.fail(0);
    // The clients send nothing.
    assert_eq!(idle.count_answers(), (0, COUNT));
}

#[test]
fn a_drain_closes_quiet_connections_on_both_balancers() {
    privileged!();
    const COUNT: usize = 20;
    let mut pair = ReplicatingPair::start(Hook::Native, Family::V4, "nat");
    let mut connections = pair.open(COUNT);
    connections.send();
    assert_eq!(connections.count_answers(), (COUNT, 0));
    pair.wait_until_replicated(0, COUNT);
    let flows = pair.balancers[0].flows().unwrap().flows;
    let to_n1 = flows.iter().filter(|flow| flow.server_name == "n1").count();
    pair.balancers[1].lb(&["drain", "kv/n1", "--wait"]).unwrap();
    let streams = connections.streams.iter();
    let closed = streams.filter(|stream| matches!(stream.peek(&mut [0]), Ok(0)));
    assert_eq!(closed.count(), to_n1);
    pair.fail(0);
    connections.send();
    assert_eq!(connections.count_answers(), (COUNT - to_n1, to_n1));
}

#[test]
fn a_drain_ends_connections_that_the_server_has_closed_on_both_balancers() {
    privileged!();
    const COUNT: usize = 20;
    let mut pair = ReplicatingPair::start(Hook::Native, Family::V4, "nat");
    let mut connections = pair.open(COUNT);
    pair.wait_until_replicated(0, COUNT);
    for stream in &mut connections.streams {
        stream.write_all(&[QUIT]).unwrap();
    }
    assert_eq!(connections.count_answers(), (0, COUNT));
    let begun = Instant::now();
    let drain = ["drain", "kv/n1", "--wait", "--deadline", "30s"];
    pair.balancers[0].lb(&drain).unwrap();
    assert!(begun.elapsed() < Duration::from_secs(25));
}

#[test]
fn a_handover_loses_no_connection() {
    privileged!();
    /// Number of connections that are opened before the handover, and again after it.
    const COUNT: usize = 50;
    let pair = ReplicatingPair::start(Hook::Native, Family::V4, "nat");
    let (client, service) = (pair.lab.client().clone(), pair.family.read());
    let (is_stopped, opened) = (AtomicBool::new(false), AtomicUsize::new(0));
    let mut connections = thread::scope(|scope| {
        let clients = scope.spawn(|| {
            let mut streams = Vec::new();
            while !is_stopped.load(Ordering::Relaxed) {
                streams.extend(Connections::open(&client, service, 1).streams);
                opened.store(streams.len(), Ordering::Relaxed);
                thread::sleep(POLL_INTERVAL);
            }
            Connections { streams }
        });
        let wait_for = |count| {
            let is_reached = || opened.load(Ordering::Relaxed) >= count;
            assert!(wait_until(WAIT_TIMEOUT, is_reached));
        };
        wait_for(COUNT);
        let begun = Instant::now();
        let output = pair.balancers[0].lb(&["handover"]).unwrap();
        assert!(output.contains("connections continue on"), "{output}");
        pair.move_vip(1);
        wait_for(opened.load(Ordering::Relaxed) + COUNT);
        println!("new connections after {:?}", begun.elapsed());
        is_stopped.store(true, Ordering::Relaxed);
        join_result(clients.join())
    });
    let count = connections.streams.len();
    connections.send();
    assert_eq!(connections.count_answers(), (count, 0));
}

mod variants {
    use super::*;

    #[test]
    fn a_standby_with_a_recreated_nic_answers_waiting_clients() {
        privileged!();
        let mut pair = ReplicatingPair::start(Hook::Tc, Family::V4, "nat");
        pair.move_vip(1);
        let host = pair.lab.balancer();
        let mac = lb_tests::traffic::frames::mac_address(host).unwrap();
        let mac = mac.map(|octet| format!("{octet:02x}")).join(":");
        ip(host, &format!("link del {NIC}"));
        crate::fixture::attach_new_nic(&pair.lab);
        ip(host, &format!("link set {NIC} address {mac}"));
        let mut connections = pair.open(4);
        let on_servers = |lab: &Lab, rules| {
            (1..=SERVERS)
                .for_each(|id| lb_tests::lab::firewall::load(lab.node(id), rules).unwrap());
        };
        // The requests are acknowledged, so after the failover only the servers send.
        let hold = format!(
            "table ip hold {{ chain out {{ type filter hook output priority 0; tcp sport {ECHO_PORT} tcp flags psh drop; }}; }}"
        );
        on_servers(&pair.lab, &hold);
        connections.send();
        std::thread::sleep(Duration::from_secs(2));
        pair.wait_until_replicated(1, 4);
        pair.fail(1);
        on_servers(&pair.lab, "delete table ip hold");
        assert_eq!(connections.count_answers(), (4, 0));
    }

    #[test]
    fn a_standby_that_has_lost_its_peer_resets_nothing_when_it_stops() {
        privileged!();
        let mut pair = ReplicatingPair::start(Hook::Tc, Family::V4, "nat");
        let mut connections = pair.open(3);
        pair.wait_until_replicated(0, 3);
        pair.balancers[0].kill().unwrap();
        // After 5 s, the standby counts its peer as absent. No status shows that moment.
        thread::sleep(Duration::from_secs(7));
        pair.balancers[1].terminate().unwrap();
        connections.send();
        assert_eq!(connections.count_answers(), (3, 0));
    }

    #[test]
    fn only_the_stop_of_the_last_balancer_resets_the_connections() {
        privileged!();
        let mut pair = ReplicatingPair::start(Hook::Tc, Family::V4, "nat");
        let mut connections = pair.open(3);
        pair.wait_until_replicated(0, 3);
        // A busy agent reads the last message of its peer together with the end of the connection.
        pair.balancers[1].signal(Signal::STOP).unwrap();
        pair.balancers[0].terminate().unwrap();
        pair.balancers[1].signal(Signal::CONT).unwrap();
        let is_alone = |status: &Status| status.peer.as_ref().is_some_and(|peer| !peer.connected);
        let waited = pair.balancers[1].wait_for_status("no peer", WAIT_TIMEOUT, is_alone);
        waited.unwrap();
        pair.move_vip(1);
        connections.send();
        assert_eq!(connections.count_answers(), (3, 0));
        pair.balancers[1].terminate().unwrap();
        assert_eq!(connections.count_answers(), (0, 3));
    }

    #[test]
    fn a_returning_balancer_gets_all_connections_before_it_is_ready() {
        privileged!();
        const COUNT: usize = 200;
        let mut pair = ReplicatingPair::start(Hook::Native, Family::V4, "nat");
        let mut connections = pair.open(COUNT);
        pair.wait_until_replicated(0, COUNT);
        pair.fail(0);
        // Only half of the clients send something meanwhile. The others are idle.
        let mut busy = Connections {
            streams: connections.streams.split_off(COUNT / 2),
        };
        busy.send();
        assert_eq!(busy.count_answers(), (COUNT / 2, 0));
        // After a loss of power, the pinned tables are gone.
        let pins = pair.balancers[0].pins().unwrap();
        fs::remove_dir_all(pins).unwrap();
        pair.lab.plug_balancer(1).unwrap();
        pair.balancers[0].start_process().unwrap();
        let is_ready = wait_until(WAIT_TIMEOUT, || pair.balancers[0].lb(&["ready"]).is_ok());
        assert!(is_ready, "{}", pair.balancers[0].last_lines(20));
        let flows = pair.balancers[0].flows().unwrap();
        assert_eq!(flows.total, COUNT as u64);
        // The VIP moves back.
        pair.move_vip(0);
        for half in [&mut connections, &mut busy] {
            half.send();
            assert_eq!(half.count_answers(), (COUNT / 2, 0));
        }
    }

    #[test]
    fn idle_connections_behind_a_nat_stay_open_when_they_are_probed_after_a_failover() {
        privileged!();
        const COUNT: usize = 20;
        let mut pair = ReplicatingPair::start(Hook::Native, Family::V4, "nat");
        let _idle = Connections::open(pair.lab.nat_client(), pair.family.read(), COUNT);
        pair.wait_until_replicated(0, COUNT);
        pair.fail(0);
        let mut busy = Connections::open(pair.lab.client(), pair.family.write(), 1);
        let stats = || pair.balancers[1].stats().unwrap();
        let have_answered = wait_until(WAIT_TIMEOUT, || {
            // Only a balancer that forwards packets sends probes.
            busy.send();
            let targets = stats().targets.into_iter();
            let targets = targets.filter(|target| target.service == READ_SERVICE);
            targets.map(|target| target.packets_in).sum::<u64>() >= COUNT as u64
        });
        assert!(have_answered);
        assert_eq!(stats().packets("reset_relayed"), 0);
        let status = pair.balancers[1].status().unwrap();
        assert_eq!(open_connections(&status), COUNT as u64 + 1);
    }

    #[test]
    fn connections_that_the_other_balancer_resets_do_not_survive() {
        privileged!();
        const COUNT: usize = 100;
        let mut pair = ReplicatingPair::start(Hook::Native, Family::V4, "nat");
        let mut connections = pair.open(COUNT);
        pair.wait_until_replicated(0, COUNT);
        let flows = pair.balancers[0].flows().unwrap().flows;
        let to_n1 = flows.iter().filter(|flow| flow.server_name == "n1").count();
        assert!((1..COUNT).contains(&to_n1));
        // Only the standby balancer considers n1 unusable.
        pair.balancers[1]
            .lb(&["set", "kv/n1", "state", "maint", "--local"])
            .unwrap();
        pair.wait_until_replicated(0, COUNT - to_n1);
        connections.send();
        assert_eq!(connections.count_answers(), (COUNT, 0));
        pair.fail(0);
        connections.send();
        assert_eq!(connections.count_answers(), (COUNT - to_n1, to_n1));
    }

    #[test]
    fn the_active_balancer_learns_of_fins_that_only_pass_the_standby() {
        privileged!();
        /// The roles follow the sweeps and the status messages, which each come once a second.
        const ROLE_TIME: Duration = Duration::from_secs(3);
        let mut pair = ReplicatingPair::start(Hook::Tc, Family::V4, "nat");
        let mut connections = pair.open(4);
        pair.wait_until_replicated(0, 4);
        thread::sleep(ROLE_TIME);
        move_vip(&pair.lab, pair.lab.nodes(), pair.family, 1);
        connections.send();
        assert_eq!(connections.count_answers(), (4, 0));
        drop(connections);
        for balancer in &mut pair.balancers {
            let have_ended = |status: &Status| open_connections(status) == 0;
            let status = balancer.wait_for_status("no connection", WAIT_TIMEOUT, have_ended);
            status.unwrap();
        }
    }

    #[test]
    fn connections_that_end_unnoticed_are_not_counted_after_a_failover() {
        privileged!();
        const COUNT: usize = 100;
        let mut pair = ReplicatingPair::start(Hook::Native, Family::V4, "nat");
        let mut connections = pair.open(COUNT);
        pair.wait_until_replicated(0, COUNT);
        // Interrupt the replication, so that the second balancer does not learn that half of the
        // connections end.
        let peer = pair.family.nth_balancer(2);
        ip(
            pair.lab.balancer(),
            &format!("route add blackhole {peer}/32"),
        );
        wait_for_problem(&mut pair.balancers[1], "");
        drop(connections.streams.split_off(COUNT / 2));
        let have_ended = |status: &Status| open_connections(status) == COUNT as u64 / 2;
        pair.balancers[0]
            .wait_for_status(
                "the end of half of the connections",
                WAIT_TIMEOUT,
                have_ended,
            )
            .unwrap();
        pair.fail(0);
        assert_eq!(pair.balancers[1].flows().unwrap().total, COUNT as u64);
        let is_exact = wait_until(WAIT_TIMEOUT, || {
            connections.send();
            assert_eq!(connections.count_answers(), (COUNT / 2, 0));
            open_connections(&pair.balancers[1].status().unwrap()) == COUNT as u64 / 2
        });
        assert!(is_exact, "{:?}", pair.balancers[1].status());
    }
}

mod endurance {
    use super::*;

    /// Raises the limit of open files. Returns how many connections the limit allows, up to `count`.
    /// Each connection needs two files, because this process has both of its ends.
    fn prepare_connections(count: usize) -> usize {
        /// Files that are reserved for everything except these connections.
        const OTHER_FILES: usize = 500;
        let maximum = getrlimit(Resource::Nofile).maximum;
        let limit = Rlimit {
            current: maximum,
            maximum,
        };
        setrlimit(Resource::Nofile, limit).unwrap();
        let files = maximum.map_or(usize::MAX, |maximum| maximum as usize);
        count.min(files.saturating_sub(OTHER_FILES) / 2)
    }

    #[test]
    fn all_connections_survive_when_the_active_balancer_loses_its_power() {
        privileged!();
        check_failover(Hook::Native, Family::V4, "nat", prepare_connections(10_000));
    }

    fn check_every_mode_and_family(hook: Hook) {
        let count = prepare_connections(1000);
        for family in Family::BOTH {
            for mode in ["nat", "dsr", "ipip"] {
                check_failover(hook, family, mode, count);
            }
        }
    }

    #[test]
    fn a_handover_fails_if_the_other_balancer_has_just_reset_connections() {
        privileged!();
        const COUNT: usize = 100;
        let mut pair = ReplicatingPair::start(Hook::Native, Family::V4, "nat");
        let mut connections = pair.open(COUNT);
        for _ in 0..5 {
            pair.wait_until_replicated(0, COUNT);
            let maintenance = ["set", "kv/n1", "state", "maint", "--local"];
            pair.balancers[1].lb(&maintenance).unwrap();
            let error = pair.balancers[0].lb(&["handover"]).unwrap_err();
            let error = format!("{error:#}");
            assert!(error.contains("connections would be lost"), "{error}");
            pair.balancers[1].lb(&["clear", "--local"]).unwrap();
        }
        let is_possible = wait_until(WAIT_TIMEOUT, || pair.balancers[0].lb(&["handover"]).is_ok());
        assert!(is_possible, "{:?}", pair.balancers[0].status());
        pair.move_vip(1);
        connections.send();
        assert_eq!(connections.count_answers(), (COUNT, 0));
    }

    #[test]
    fn a_balancer_that_hangs_or_has_another_key_only_prevents_the_replication() {
        privileged!();
        const COUNT: usize = 100;
        let mut pair = ReplicatingPair::start(Hook::Native, Family::V4, "nat");
        pair.balancers[1].signal(Signal::STOP).unwrap();
        let mut connections = pair.open(COUNT);
        connections.send();
        assert_eq!(connections.count_answers(), (COUNT, 0));
        wait_for_problem(&mut pair.balancers[0], "no answer");
        pair.balancers[0].lb(&["handover"]).unwrap_err();
        pair.balancers[1].signal(Signal::CONT).unwrap();
        pair.wait_until_replicated(0, COUNT);

        pair.balancers[1].terminate().unwrap();
        let configuration = pair.balancers[1].configuration();
        let toml = fs::read_to_string(configuration).unwrap();
        fs::write(configuration, toml.replace("peers.key", "other.key")).unwrap();
        write_key(&pair.lab, "other.key", "fedcba9876543210");
        pair.balancers[1].start_process().unwrap();
        wait_for_problem(&mut pair.balancers[0], "different keys");
        let mut new_connections = pair.open(COUNT);
        for connections in [&mut connections, &mut new_connections] {
            connections.send();
            assert_eq!(connections.count_answers(), (COUNT, 0));
        }
        assert_eq!(pair.balancers[1].flows().unwrap().total, 0);
    }

    mod extended {
        use super::*;

        #[test]
        fn connections_survive_in_every_mode_with_tc() {
            privileged!();
            check_every_mode_and_family(Hook::Tc);
        }

        #[test]
        fn connections_survive_in_every_mode_with_xdp() {
            privileged!();
            check_every_mode_and_family(Hook::Native);
        }
    }
}
