//! Tests the queue, in which new connections wait for a server instead of being refused.

mod pauses;
mod real_hosts;
mod total_limit;

use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use lb_common::tables::queue::RecentSyns;
use lb_tests::balancer::{
    Balancer, DataPath, Hook, READ_SERVICE, ServerEntry, Stats, WRITE_SERVICE,
};
use lb_tests::cluster::API_PORT;
use lb_tests::deployment::Deployment;
use lb_tests::fake::{FakeNode, ReportedRole, Server, echo};
use lb_tests::http::Connection;
use lb_tests::lab::address::{self, Family, HOSTS_MAX};
use lb_tests::lab::{Lab, NIC, Spec, firewall};
use lb_tests::privileged;
use lb_tests::rows::frame::{Leg, MacAddress, SYN, segment};
use lb_tests::traffic::connections::{request_node_id, request_node_id_from_port};
use lb_tests::traffic::flood::{self, Flood};
use lb_tests::traffic::frames::{FrameReceiver, FrameSender, mac_address};
use lb_tests::traffic::writes::{Plan, WriteStream};
use lb_tests::traffic::{Failure, bulk};
use lb_tests::wait::wait_until;

use crate::fixture::{
    ServerConnection, Site, WAIT_TIMEOUT, ip, patient_configuration, test_each_data_path,
    test_each_hook_and_family,
};

/// The configuration line that gives a service a queue.
pub const QUEUE: &str = "queue_timeout = \"20s\"";

/// Clients that connect at the same time.
const CLIENTS: usize = 20;

/// Starts two nodes. The first one is the leader.
fn site(path: DataPath, hook: Hook, family: Family, write_service: &str) -> Site {
    Site::on(path)
        .restartable()
        .spec(Spec::for_test(2).checksums_verified())
        .hook(hook)
        .family(family)
        .start_with(|configuration| configuration.write_service = write_service.to_owned())
}

/// Like [`site`], and waits until the queue can admit connections.
fn site_with_queue(path: DataPath, hook: Hook, family: Family, write_service: &str) -> Site {
    let mut site = site(path, hook, family, write_service);
    site.wait_for_queue();
    site
}

impl Site {
    /// Makes both nodes replicas in `term`, and waits until the write service has no server.
    pub fn depose(&mut self, term: u64) {
        for id in [1, 2] {
            self.set_role(id, ReportedRole::replica(term));
        }
        self.wait_for_writer(None);
    }

    /// Waits until the queue can admit connections. Only then does it appear in `lb status`.
    pub fn wait_for_queue(&mut self) {
        self.wait_for_status("waiting for the queue", |status| {
            status
                .services
                .iter()
                .any(|service| service.queue.is_some())
        });
    }

    pub fn expect_no_refusals(&self) {
        let stats = self.balancer.stats().unwrap();
        assert_eq!(stats.service(WRITE_SERVICE).refused, 0);
    }

    /// Returns the addresses for packets from a forged client to the write service.
    fn forged_leg(&self) -> Leg {
        Leg {
            from: mac_address(self.lab.client()).unwrap(),
            to: mac_address(self.lab.balancer()).unwrap(),
            source: (address::client(HOSTS_MAX).into(), 9000),
            destination: (self.family().write().ip(), self.family().write().port()),
        }
    }

    /// From now on, a client only gets a connection if `lb` keeps its first SYN and sends it again.
    fn drop_retransmitted_syns(&self) {
        for client in [self.lab.client(), self.lab.nat_client()] {
            firewall::drop_retransmitted_syns(client).unwrap();
        }
    }

    /// Connects with many clients at the same time, and calls `meanwhile` when `lb` has seen their
    /// SYNs. Half of the clients are behind the NAT. Returns the answers.
    fn connect_during(&self, meanwhile: impl FnOnce()) -> Vec<Result<u64, Failure>> {
        let syns = |stats: &Stats| stats.packets("queued") + stats.packets("opened");
        let before = syns(&self.balancer.stats().unwrap());
        let service = self.family().write();
        let hosts = [self.lab.client(), self.lab.nat_client()]
            .into_iter()
            .cycle();
        let clients = hosts
            .take(CLIENTS)
            .map(|host| host.background(move || request_node_id(service)));
        let clients: Vec<_> = clients.collect();
        self.wait_for_stats("the SYNs", |stats| syns(stats) >= before + CLIENTS as u64);
        meanwhile();
        clients
            .into_iter()
            .map(|client| client.join().unwrap())
            .collect()
    }
}

test_each_hook_and_family!(new_connections_wait_for_a_leader, |hook, family, what| {
    check_leader_changes(DataPath::Kernel, hook, family, what)
});

#[test]
fn new_connections_wait_for_a_leader_in_the_proxy() {
    privileged!();
    for family in Family::BOTH {
        check_leader_changes(DataPath::Proxy, Hook::Tc, family, &format!("{family:?}"));
    }
}

fn check_leader_changes(path: DataPath, hook: Hook, family: Family, what: &str) {
    let mut site = site(path, hook, family, QUEUE);
    // The first failover may be slow: when `lb` begins to serve, it may still be loading
    // the program that admits waiting connections.
    for (leader, term, is_ready) in [(2, 2, false), (1, 3, true)] {
        if is_ready {
            site.wait_for_queue();
            site.drop_retransmitted_syns();
        }
        site.depose(term);
        let answers = site.connect_during(|| {
            site.set_role(leader, ReportedRole::leader(term));
        });
        let log = site.balancer.output();
        assert_eq!(answers, vec![Ok(leader as u64); CLIENTS], "{what}\n{log}");
    }
    site.expect_no_refusals();
}

/// Starts `lb` in this mode with a single server, a replica. Checks that a connection waits until
/// the server leads.
fn check_mode(mode: &str, hook: Hook, family: Family, what: &str) {
    let is_local = mode == "local";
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
    let mut configuration = patient_configuration(&lab, family);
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

test_each_hook_and_family!(connections_wait_in_local_mode, |hook, family, what| {
    check_mode("local", hook, family, what)
});

test_each_hook_and_family!(connections_wait_in_dsr_mode, |hook, family, what| {
    check_mode("dsr", hook, family, what)
});

test_each_hook_and_family!(connections_wait_in_ipip_mode, |hook, family, what| {
    check_mode("ipip", hook, family, what)
});

test_each_data_path!(
    connections_to_an_unreachable_leader_are_opened_at_the_next_one,
    after_the_timeout_a_connection_is_refused,
    the_timeout_applies_while_other_clients_keep_connecting,
    connections_wait_for_a_full_server,
    connections_survive_a_restart_of_the_agent_while_they_wait,
    no_connection_is_refused_when_the_leader_fails,
);

/// The SYNs are first sent to the old leader, and are lost because its link is down.
fn connections_to_an_unreachable_leader_are_opened_at_the_next_one(path: DataPath) {
    for family in Family::BOTH {
        let site = site_with_queue(path, Hook::Tc, family, QUEUE);
        site.drop_retransmitted_syns();
        ip(site.lab.switch(), "link set n1 down");
        let answers = site.connect_during(|| site.set_role(2, ReportedRole::leader(2)));
        let what = format!("{family:?}\n{}", site.balancer.output());
        assert_eq!(answers, vec![Ok(2); CLIENTS], "{what}");
    }
}

/// The client's port selects where the kernel program stores the copy of a SYN.
#[test]
fn clients_with_the_same_port_are_all_opened_at_the_next_leader() {
    privileged!();
    let site = site_with_queue(DataPath::Kernel, Hook::Native, Family::V4, QUEUE);
    site.drop_retransmitted_syns();
    ip(site.lab.switch(), "link set n1 down");
    let clients = (0..RecentSyns::LENGTH).map(|number| {
        let source = address::client(HOSTS_MAX - number);
        ip(site.client(), &format!("address add {source}/32 dev {NIC}"));
        let connect =
            move || ServerConnection::connect((source, 20_000).into(), Family::V4.write());
        site.client().background(move || Ok(connect()?.server))
    });
    let clients: Vec<_> = clients.collect();
    site.wait_for_packets("opened", RecentSyns::LENGTH as u64);
    site.set_role(2, ReportedRole::leader(2));
    let answers = clients.into_iter().map(|client| client.join().unwrap());
    let answers: Vec<Result<u64, Failure>> = answers.collect();
    assert_eq!(answers, vec![Ok(2); RecentSyns::LENGTH]);
}

fn after_the_timeout_a_connection_is_refused(path: DataPath) {
    let mut site = site(path, Hook::Tc, Family::V4, "queue_timeout = \"500ms\"");
    site.depose(2);
    let begun = Instant::now();
    let answers = site.connect_during(|| ());
    assert_eq!(answers, vec![Err(path.rejection()); CLIENTS]);
    assert!(begun.elapsed() >= Duration::from_millis(500));
}

fn the_timeout_applies_while_other_clients_keep_connecting(path: DataPath) {
    let mut site = site(path, Hook::Tc, Family::V4, "queue_timeout = \"500ms\"");
    site.depose(2);
    let (service, is_answered) = (site.family().write(), AtomicBool::new(false));
    let begun = Instant::now();
    let answer = site.lab.client().enter(|| {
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
    assert_eq!(answer, Err(path.rejection()));
    assert!(begun.elapsed() >= Duration::from_millis(500));
}

fn connections_wait_for_a_full_server(path: DataPath) {
    let service = format!("max_connections = 5\n{QUEUE}");
    let site = site_with_queue(path, Hook::Tc, Family::V4, &service);
    site.drop_retransmitted_syns();
    // Each client closes its connection when it has an answer, so that the next one is admitted.
    let answers = site.connect_during(|| ());
    assert_eq!(answers, vec![Ok(1); CLIENTS]);
    site.expect_no_refusals();
}

#[test]
fn all_free_capacity_of_a_server_is_used_despite_an_unfinished_handshake() {
    privileged!();
    let service = format!("max_connections = {}\n{QUEUE}", CLIENTS + 1);
    let site = site_with_queue(DataPath::Kernel, Hook::Tc, Family::V4, &service);
    let connect = || {
        let mut connection = Connection::open(site.family().write(), WAIT_TIMEOUT).unwrap();
        connection.request("GET", "/whoami", None).unwrap();
        connection
    };
    let open: Vec<_> = site
        .lab
        .client()
        .enter(|| (0..=CLIENTS).map(|_| connect()).collect());
    let connected = AtomicUsize::new(0);
    // The first SYN in the queue is from a client that does not exist, so its handshake never
    // finishes.
    let sender = FrameSender::open(site.lab.switch(), "balancer").unwrap();
    sender
        .send(&segment(site.forged_leg(), SYN).build())
        .unwrap();
    site.drop_retransmitted_syns();
    site.lab.client().enter(|| {
        thread::scope(|scope| {
            let client = || {
                let connection = connect();
                // No client closes its connection before all clients are connected.
                connected.fetch_add(1, Ordering::Relaxed);
                assert!(wait_until(WAIT_TIMEOUT, || connected
                    .load(Ordering::Relaxed)
                    == CLIENTS));
                drop(connection);
            };
            for _ in 0..CLIENTS {
                scope.spawn(client);
            }
            site.wait_for_packets("queued", CLIENTS as u64 + 1);
            drop(open);
        });
    });
    site.expect_no_refusals();
}

/// The connection table still has the previous connection from this port.
#[test]
fn a_connection_waits_even_if_it_reuses_the_port_of_a_closed_connection() {
    privileged!();
    let mut site = site_with_queue(DataPath::Kernel, Hook::Tc, Family::V4, QUEUE);
    let client = site.lab.client().clone();
    let service = site.family().write();
    let connect = || client.enter(|| request_node_id_from_port(service, 20_000));
    assert_eq!(connect(), Ok(1));
    site.depose(2);
    site.drop_retransmitted_syns();
    let answer = thread::scope(|scope| {
        let waiting = scope.spawn(connect);
        site.wait_for_packets("queued", 1);
        site.set_role(2, ReportedRole::leader(2));
        waiting.join().unwrap()
    });
    assert_eq!(answer, Ok(2));
}

#[test]
fn a_waiting_connection_keeps_its_vlan_tag() {
    privileged!();
    let builder = Site::builder().spec(Spec::for_test(2).checksums_verified());
    let mut site = builder.hook(Hook::Tc).start_with(|configuration| {
        configuration.write_service = QUEUE.to_owned();
        // The host has no interface in this VLAN, so it would not accept the SYN.
        configuration.obeys_firewall = false;
    });
    site.wait_for_queue();
    site.depose(2);
    let mut syn = segment(site.forged_leg(), SYN).build();
    let tag = [0x81, 0, 0, 42];
    let tag_offset = 2 * size_of::<MacAddress>();
    syn.splice(tag_offset..tag_offset, tag);
    let receiver = FrameReceiver::open(site.lab.balancer(), NIC).unwrap();
    let sender = FrameSender::open(site.lab.switch(), "balancer").unwrap();
    sender.send(&syn).unwrap();
    let is_queued = || site.balancer.stats().unwrap().packets("queued") > 0;
    assert!(
        wait_until(WAIT_TIMEOUT, is_queued),
        "the connection does not wait"
    );
    site.set_role(2, ReportedRole::leader(2));
    let node_mac = mac_address(site.lab.node(2)).unwrap();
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
    let mut site = site_with_queue(DataPath::Kernel, Hook::Tc, Family::V4, QUEUE);
    site.depose(2);
    let plan = flood::Plan {
        target: site.family().write(),
        rate: 10_000,
        count_max: 100_000,
        duration_max: WAIT_TIMEOUT,
        seed: 1,
    };
    let (client, balancer) = (site.lab.client(), site.lab.balancer());
    let flood = Flood::start(client, balancer, &plan).unwrap();
    let answers = site.connect_during(|| {
        assert!(wait_until(WAIT_TIMEOUT, || flood.sent() > 15_000));
        site.set_role(2, ReportedRole::leader(2));
    });
    flood.stop().unwrap();
    assert_eq!(answers, vec![Ok(2); CLIENTS]);
}

fn connections_survive_a_restart_of_the_agent_while_they_wait(path: DataPath) {
    let mut site = site(path, Hook::Tc, Family::V4, QUEUE);
    site.depose(2);
    let (client, service) = (site.lab.client().clone(), site.family().write());
    let answer = thread::scope(|scope| {
        let waiting = scope.spawn(|| client.enter(|| request_node_id(service)));
        site.wait_for_packets("queued", 1);
        site.stop_for_restart();
        site.set_role(2, ReportedRole::leader(2));
        site.balancer.start_process().unwrap();
        waiting.join().unwrap()
    });
    assert_eq!(answer, Ok(2));
}

fn no_connection_is_refused_when_the_leader_fails(path: DataPath) {
    let mut deployment = Deployment::start_with(
        &Spec::for_test(3).data_in_memory(),
        |configuration| {
            configuration.data_path = path;
            configuration.write_service = QUEUE.to_owned();
        },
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
    // A client cannot distinguish a rejection by the proxy from the reset of an open connection.
    if path == DataPath::Proxy {
        let stats = deployment.balancer.stats().unwrap();
        assert_eq!(stats.service(WRITE_SERVICE).refused, 0, "{stats:?}");
        let services = deployment.balancer.status().unwrap().services;
        let mut queues = services.iter().flat_map(|service| &service.queue);
        assert!(queues.all(|queue| queue.rejected == 0), "{services:?}");
    }
    deployment.shut_down().unwrap();
}
