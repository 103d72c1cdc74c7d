//! Tests the queue, in which new connections wait for a server instead of being refused.

mod real_hosts;

use std::net::{SocketAddr, TcpStream};
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use lb_tests::balancer::{Balancer, Configuration, Hook, READ_SERVICE, ServerEntry, WRITE_SERVICE};
use lb_tests::cluster::API_PORT;
use lb_tests::deployment::Deployment;
use lb_tests::fake::{FakeNode, ReportedRole, Server, echo};
use lb_tests::http::Connection;
use lb_tests::lab::address::{self, Family, HOSTS_MAX};
use lb_tests::lab::{Lab, NIC, Spec};
use lb_tests::privileged;
use lb_tests::rows::frame::{Leg, MacAddress, SYN, segment};
use lb_tests::traffic::connections::{request_node_id, request_node_id_from_port};
use lb_tests::traffic::flood::{self, Flood};
use lb_tests::traffic::frames::{FrameReceiver, FrameSender, mac_address};
use lb_tests::traffic::writes::{Plan, WriteStream};
use lb_tests::traffic::{Failure, bulk};
use lb_tests::wait::wait_until;

use crate::failover::ip;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The configuration line that gives a service a queue.
const QUEUE: &str = "queue_timeout = \"20s\"";

/// Linux retransmits a lost SYN after one second. A connection that takes less than this time
/// needed no retransmission.
const BEFORE_RETRANSMISSION: Duration = Duration::from_millis(900);

/// Clients that connect at the same time.
const CLIENTS: usize = 20;

/// Two nodes with `lb` in front of them. The first node is the leader.
struct Pair {
    /// Declared before the lab, so that it is dropped first.
    balancer: Balancer,
    nodes: [FakeNode; 2],
    lab: Lab,
    service: SocketAddr,
    /// The current term. `depose` increments it, and the next leader reports the new value.
    term: u64,
}

impl Pair {
    fn start(hook: Hook, family: Family, write_service: &str) -> Self {
        let lab = Lab::new(&hook.adapt_spec(Spec::for_test(2).checksums_verified())).unwrap();
        let node = |id: usize, role| {
            let address = lab.node_address(family, id);
            FakeNode::start(lab.node(id), id as u64, address, role).unwrap()
        };
        let nodes = [
            node(1, ReportedRole::leader(1)),
            node(2, ReportedRole::replica(1)),
        ];
        let mut configuration = Configuration::for_family(&lab, family);
        configuration.hook = hook;
        configuration.write_service = write_service.to_owned();
        let mut balancer = Balancer::start(&lab, &configuration).unwrap();
        balancer.wait_until_serving(WAIT_TIMEOUT).unwrap();
        Self {
            balancer,
            nodes,
            lab,
            service: family.write(),
            term: 1,
        }
    }

    /// Like [`start`](Self::start), and waits until the queue can admit connections.
    fn start_with_queue(hook: Hook, family: Family, write_service: &str) -> Self {
        let mut pair = Self::start(hook, family, write_service);
        pair.wait_for_queue();
        pair
    }

    /// Makes both nodes replicas in a new term, and waits until the write service has no server.
    fn depose(&mut self) {
        self.term += 1;
        for node in &self.nodes {
            node.set_role(ReportedRole::replica(self.term));
        }
        let waiting = "waiting until there is no leader";
        let status = self
            .balancer
            .wait_for_status(waiting, WAIT_TIMEOUT, |status| {
                status.targets(WRITE_SERVICE).is_empty()
            });
        status.unwrap();
    }

    /// Waits until the queue can admit connections. Only then does it appear in `lb status`.
    fn wait_for_queue(&mut self) {
        let waiting = "waiting for the queue";
        let status = self
            .balancer
            .wait_for_status(waiting, WAIT_TIMEOUT, |status| {
                status
                    .services
                    .iter()
                    .any(|service| service.queue.is_some())
            });
        status.unwrap();
    }

    fn expect_no_refusals(&self) {
        let stats = self.balancer.stats().unwrap();
        assert_eq!(stats.service(WRITE_SERVICE).refused, 0);
    }

    /// Returns the addresses for packets from a forged client to the write service.
    fn forged_leg(&self) -> Leg {
        Leg {
            from: mac_address(self.lab.client()).unwrap(),
            to: mac_address(self.lab.balancer()).unwrap(),
            source: (address::client(HOSTS_MAX).into(), 9000),
            destination: (self.service.ip(), self.service.port()),
        }
    }

    /// Connects with many clients at the same time, and calls `meanwhile` soon after that. Half of
    /// the clients are behind the NAT. Returns the answers, and how long the slowest client has
    /// waited.
    fn connect_during(&self, meanwhile: impl FnOnce()) -> (Vec<Result<u64, Failure>>, Duration) {
        let begun = Instant::now();
        let service = self.service;
        let hosts = [self.lab.client(), self.lab.nat_client()]
            .into_iter()
            .cycle();
        let clients = hosts
            .take(CLIENTS)
            .map(|host| host.background(move || request_node_id(service)));
        let clients: Vec<_> = clients.collect();
        thread::sleep(Duration::from_millis(200));
        meanwhile();
        let answers = clients.into_iter().map(|client| client.join().unwrap());
        (answers.collect(), begun.elapsed())
    }
}

#[test]
fn new_connections_wait_for_a_leader_with_every_hook() {
    privileged!();
    for hook in Hook::ALL {
        for family in Family::BOTH {
            let mut pair = Pair::start(hook, family, QUEUE);
            // The first failover may be slow: when `lb` begins to serve, it may still be loading
            // the program that admits waiting connections.
            for (leader, is_ready) in [(2, false), (1, true)] {
                if is_ready {
                    pair.wait_for_queue();
                }
                pair.depose();
                let (answers, slowest) = pair.connect_during(|| {
                    pair.nodes[leader - 1].set_role(ReportedRole::leader(pair.term));
                });
                let log = pair.balancer.output();
                let what = format!("{hook:?} {family:?}: {slowest:?}\n{log}");
                assert_eq!(answers, vec![Ok(leader as u64); CLIENTS], "{what}");
                assert!(slowest < BEFORE_RETRANSMISSION || !is_ready, "{what}");
            }
            pair.expect_no_refusals();
        }
    }
}

/// A selection of combinations that covers every hook and both address families.
const HOOKS: [(Hook, Family); 4] = [
    (Hook::Native, Family::V4),
    (Hook::Generic, Family::V6),
    (Hook::Tc, Family::V4),
    (Hook::Tc, Family::V6),
];

/// Starts `lb` in this mode with a single server, a replica. Checks that a connection waits until
/// the server leads. If `is_local` is true, the server runs on the balancer's host.
fn check_mode(mode: &str, (hook, family): (Hook, Family), is_local: bool) {
    let what = format!("{mode} {hook:?} {family:?}");
    let lab = Lab::new(&hook.adapt_spec(Spec::for_test(1).checksums_verified())).unwrap();
    let (host, address) = match is_local {
        true => (lab.balancer(), family.balancer()),
        false => (lab.node(1), lab.node_address(family, 1)),
    };
    let node = FakeNode::start_with_api(host, 1, address, ReportedRole::replica(1), echo).unwrap();
    // In the modes `dsr` and `ipip`, the server has the VIP.
    let has_vip = !is_local && mode != "nat";
    let _at_vip = has_vip.then(|| {
        lab.add_vips_to_loopback(1).unwrap();
        let port = family.write().port();
        Server::echo(host, SocketAddr::new(family.unspecified(), port)).unwrap()
    });
    let _tunnel = (mode == "ipip").then(|| lab.attach_decapsulation(1).unwrap());
    let mut configuration = Configuration::for_family(&lab, family);
    configuration.hook = hook;
    let port = if has_vip {
        family.write().port()
    } else {
        API_PORT
    };
    configuration.servers = vec![ServerEntry::new("n1", (address, port))];
    configuration.write_service = format!("mode = \"{mode}\"\n{QUEUE}");
    let mut balancer = Balancer::start(&lab, &configuration).unwrap();
    let status = balancer.wait_for_status("waiting for the replica", WAIT_TIMEOUT, |status| {
        !status.targets(READ_SERVICE).is_empty()
    });
    status.unwrap();
    let (outcome, took) = thread::scope(|scope| {
        let begun = Instant::now();
        let client = scope.spawn(|| bulk::echo(lab.client(), family.write(), 100_000, 1));
        let queued = wait_until(WAIT_TIMEOUT, || {
            balancer.stats().unwrap().packets("queued") > 0
        });
        assert!(queued, "{what}: the connection does not wait");
        node.set_role(ReportedRole::leader(2));
        (client.join().unwrap(), begun.elapsed())
    });
    let log = balancer.output();
    assert!(outcome.is_ok(), "{what}: {outcome:?} after {took:?}\n{log}");
    assert!(balancer.terminate().unwrap().success());
}

#[test]
fn connections_wait_in_local_mode() {
    privileged!();
    for combination in HOOKS {
        check_mode("local", combination, true);
    }
}

#[test]
fn connections_wait_in_dsr_mode() {
    privileged!();
    for combination in HOOKS {
        check_mode("dsr", combination, false);
    }
}

#[test]
fn connections_wait_in_ipip_mode() {
    privileged!();
    for combination in HOOKS {
        check_mode("ipip", combination, false);
    }
}

/// The SYNs are first sent to the old leader, and are lost because its link is down.
#[test]
fn connections_to_an_unreachable_leader_are_opened_at_the_next_one() {
    privileged!();
    for family in Family::BOTH {
        let pair = Pair::start_with_queue(Hook::Tc, family, QUEUE);
        ip(pair.lab.switch(), "link set n1 down");
        let (answers, slowest) = pair.connect_during(|| {
            pair.nodes[1].set_role(ReportedRole::leader(pair.term + 1));
        });
        let what = format!("{family:?}: {slowest:?}\n{}", pair.balancer.output());
        assert_eq!(answers, vec![Ok(2); CLIENTS], "{what}");
        assert!(slowest < BEFORE_RETRANSMISSION, "{what}");
    }
}

#[test]
fn after_the_timeout_a_connection_is_refused() {
    privileged!();
    let mut pair = Pair::start(Hook::Tc, Family::V4, "queue_timeout = \"500ms\"");
    pair.depose();
    let (answers, slowest) = pair.connect_during(|| ());
    assert_eq!(answers, vec![Err(Failure::Refused); CLIENTS]);
    assert!(slowest >= Duration::from_millis(500), "{slowest:?}");
}

#[test]
fn the_timeout_applies_while_other_clients_keep_connecting() {
    privileged!();
    let mut pair = Pair::start(Hook::Tc, Family::V4, "queue_timeout = \"500ms\"");
    pair.depose();
    let (service, is_answered) = (pair.service, AtomicBool::new(false));
    let begun = Instant::now();
    let answer = pair.lab.client().enter(|| {
        thread::scope(|scope| {
            for _ in 0..5 {
                // These clients give up after a millisecond and try again.
                scope.spawn(|| {
                    while !is_answered.load(Ordering::Relaxed) {
                        let _ = TcpStream::connect_timeout(&service, Duration::from_millis(1));
                    }
                });
            }
            let answer = request_node_id(service);
            is_answered.store(true, Ordering::Relaxed);
            answer
        })
    });
    assert_eq!(answer, Err(Failure::Refused));
    assert!(begun.elapsed() >= Duration::from_millis(500));
}

#[test]
fn connections_wait_for_a_full_server() {
    privileged!();
    let service = format!("max_connections = 5\n{QUEUE}");
    let pair = Pair::start_with_queue(Hook::Tc, Family::V4, &service);
    // Each client closes its connection when it has an answer, so that the next one is admitted.
    let (answers, slowest) = pair.connect_during(|| ());
    assert_eq!(answers, vec![Ok(1); CLIENTS]);
    assert!(slowest < BEFORE_RETRANSMISSION, "{slowest:?}");
    pair.expect_no_refusals();
}

#[test]
fn all_free_capacity_of_a_server_is_used_at_once() {
    privileged!();
    let service = format!("max_connections = {}\n{QUEUE}", CLIENTS + 1);
    let pair = Pair::start_with_queue(Hook::Tc, Family::V4, &service);
    let connect = || {
        let mut connection = Connection::open(pair.service, WAIT_TIMEOUT).unwrap();
        connection.request("GET", "/whoami", None).unwrap();
        connection
    };
    let open: Vec<_> = pair
        .lab
        .client()
        .enter(|| (0..=CLIENTS).map(|_| connect()).collect());
    let (start_barrier, connected_barrier) = (Barrier::new(CLIENTS + 1), Barrier::new(CLIENTS + 1));
    // The first SYN in the queue is from a client that does not exist, so its handshake never
    // finishes.
    let sender = FrameSender::open(pair.lab.switch(), "balancer").unwrap();
    sender
        .send(&segment(pair.forged_leg(), SYN).build())
        .unwrap();
    let slowest = pair.lab.client().enter(|| {
        thread::scope(|scope| {
            let client = || {
                start_barrier.wait();
                let begun = Instant::now();
                let connection = connect();
                // No client closes its connection before all clients are connected.
                connected_barrier.wait();
                drop(connection);
                begun.elapsed()
            };
            let clients: Vec<_> = (0..CLIENTS).map(|_| scope.spawn(client)).collect();
            start_barrier.wait();
            thread::sleep(Duration::from_millis(100));
            drop(open);
            connected_barrier.wait();
            clients
                .into_iter()
                .map(|client| client.join().unwrap())
                .max()
        })
    });
    let log = pair.balancer.output();
    assert!(slowest < Some(BEFORE_RETRANSMISSION), "{slowest:?}\n{log}");
    pair.expect_no_refusals();
}

/// The connection table still has the previous connection from this port.
#[test]
fn a_connection_waits_even_if_it_reuses_the_port_of_a_closed_connection() {
    privileged!();
    let mut pair = Pair::start_with_queue(Hook::Tc, Family::V4, QUEUE);
    let client = pair.lab.client().clone();
    let service = pair.service;
    let connect = || client.enter(|| request_node_id_from_port(service, 20_000));
    assert_eq!(connect(), Ok(1));
    pair.depose();
    let begun = Instant::now();
    let answer = thread::scope(|scope| {
        let waiting = scope.spawn(connect);
        thread::sleep(Duration::from_millis(200));
        pair.nodes[1].set_role(ReportedRole::leader(pair.term));
        waiting.join().unwrap()
    });
    assert_eq!(answer, Ok(2));
    assert!(
        begun.elapsed() < BEFORE_RETRANSMISSION,
        "{:?}",
        begun.elapsed()
    );
}

#[test]
fn a_waiting_connection_keeps_its_vlan_tag() {
    privileged!();
    let mut pair = Pair::start_with_queue(Hook::Tc, Family::V4, QUEUE);
    pair.depose();
    let mut syn = segment(pair.forged_leg(), SYN).build();
    let tag = [0x81, 0, 0, 42];
    let tag_offset = 2 * size_of::<MacAddress>();
    syn.splice(tag_offset..tag_offset, tag);
    let receiver = FrameReceiver::open(pair.lab.balancer(), NIC).unwrap();
    let sender = FrameSender::open(pair.lab.switch(), "balancer").unwrap();
    sender.send(&syn).unwrap();
    let is_queued = || pair.balancer.stats().unwrap().packets("queued") > 0;
    assert!(
        wait_until(WAIT_TIMEOUT, is_queued),
        "the connection does not wait"
    );
    pair.nodes[1].set_role(ReportedRole::leader(pair.term));
    let node_mac = mac_address(pair.lab.node(2)).unwrap();
    let is_admitted_syn =
        |frame: &[u8]| frame.starts_with(&node_mac) && frame[tag_offset..].starts_with(&tag);
    let begun = Instant::now();
    while !is_admitted_syn(&receiver.receive().unwrap()) {
        assert!(begun.elapsed() < WAIT_TIMEOUT, "no SYN with a VLAN tag");
    }
}

#[test]
fn clients_are_admitted_during_a_flood() {
    privileged!();
    let mut pair = Pair::start_with_queue(Hook::Tc, Family::V4, QUEUE);
    pair.depose();
    let plan = flood::Plan {
        target: pair.service,
        rate: 10_000,
        count_max: 100_000,
        duration_max: WAIT_TIMEOUT,
        seed: 1,
    };
    let (client, balancer) = (pair.lab.client(), pair.lab.balancer());
    let flood = Flood::start(client, balancer, &plan).unwrap();
    let (answers, _) = pair.connect_during(|| {
        assert!(wait_until(WAIT_TIMEOUT, || flood.sent() > 15_000));
        pair.nodes[1].set_role(ReportedRole::leader(pair.term));
    });
    flood.stop().unwrap();
    assert_eq!(answers, vec![Ok(2); CLIENTS]);
}

#[test]
fn connections_survive_a_restart_of_the_agent_while_they_wait() {
    privileged!();
    let mut pair = Pair::start(Hook::Tc, Family::V4, QUEUE);
    pair.depose();
    let (client, service) = (pair.lab.client(), pair.service);
    let answer = thread::scope(|scope| {
        let waiting = scope.spawn(|| client.enter(|| request_node_id(service)));
        thread::sleep(Duration::from_millis(100));
        pair.balancer.kill().unwrap();
        pair.nodes[1].set_role(ReportedRole::leader(pair.term));
        pair.balancer.start_process().unwrap();
        waiting.join().unwrap()
    });
    assert_eq!(answer, Ok(2));
}

#[test]
fn no_connection_is_refused_when_the_leader_fails() {
    privileged!();
    let mut deployment = Deployment::start_with(
        &Spec::for_test(3),
        |configuration| configuration.write_service = QUEUE.to_owned(),
        |_| {},
    )
    .unwrap();
    let stream = WriteStream::start(
        deployment.lab.nat_client(),
        address::WRITE,
        &Plan::steady("queue"),
    );
    let expect_writes = |after: &str| {
        assert!(
            stream.wait_for_more(50, WAIT_TIMEOUT),
            "no write after {after}"
        );
    };
    expect_writes("the start");

    let leader = deployment.cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
    deployment.cluster.kill(leader).unwrap();
    deployment.cluster.start_node(leader).unwrap();
    // The restarted node may win the election again.
    let next = deployment
        .cluster
        .wait_for_leader(None, WAIT_TIMEOUT)
        .unwrap();
    deployment.cluster.kill(next).unwrap();
    deployment.cluster.start_node(next).unwrap();
    expect_writes("two elections in a row");

    let leader = deployment.cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
    deployment.cluster.suspend(leader).unwrap();
    expect_writes("the leader was frozen");
    deployment.cluster.resume(leader).unwrap();

    let leader = deployment.cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
    deployment.lab.isolate(leader).unwrap();
    expect_writes("the leader was isolated");
    deployment.lab.end_isolation(leader).unwrap();
    deployment.cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();

    let report = stream.stop();
    let refused = report
        .failures()
        .filter(|(_, failure)| **failure == Failure::Refused);
    let refused: Vec<_> = refused.collect();
    assert!(refused.is_empty(), "{refused:?}");
    deployment.shut_down().unwrap();
}
