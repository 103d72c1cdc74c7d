//! Tests of the queue in virtual time.

use std::net::IpAddr;

use super::*;

const SERVICE: SocketAddr = SocketAddr::new(IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1)), 80);

/// Servers with a number of free places.
#[derive(Debug, Default)]
struct Servers {
    free: usize,
    limited: Vec<SocketAddr>,
    denied: Vec<SocketAddr>,
    admitted: Vec<SocketAddr>,
    rejected: Vec<SocketAddr>,
    open: Vec<SocketAddr>,
    /// The state of clients that differ from the default: an admitted connection is open at once.
    stages: HashMap<SocketAddr, Stage>,
    timestamps: Vec<TimestampChange>,
    held_back: usize,
    /// If true, the servers are full instead of missing when none is `free`.
    are_full: bool,
}

impl Admitter for Servers {
    fn admit(
        &mut self,
        packet: &WaitingPacket,
        _: Duration,
        timestamp: TimestampChange,
    ) -> Attempt {
        let client = packet.connection.client;
        if self.denied.contains(&client) {
            return Attempt::Dropped;
        }
        if self.limited.contains(&client) {
            return Attempt::ClientLimited;
        }
        if self.free == 0 && self.are_full {
            return Attempt::Full;
        }
        if self.free == 0 {
            return Attempt::NoServer;
        }
        self.free -= 1;
        self.admitted.push(client);
        self.timestamps.push(timestamp);
        Attempt::Admitted
    }

    fn stage(&self, Connection { client, .. }: Connection) -> Stage {
        let is_open = self.open.contains(&client) || self.admitted.contains(&client);
        let default = if is_open { Stage::Open } else { Stage::Unknown };
        self.stages.get(&client).copied().unwrap_or(default)
    }

    fn reject(&mut self, packet: &WaitingPacket) {
        self.rejected.push(packet.connection.client);
    }

    fn hold_back(&mut self, _: SocketAddr) {
        self.held_back += 1;
    }
}

fn syn(client: SocketAddr) -> WaitingPacket {
    let service = SERVICE;
    WaitingPacket {
        connection: Connection { client, service },
        ifindex: 1,
        frame: Box::new([0; 54]),
        timestamp: None,
        is_rejected_silently: false,
    }
}

struct Test {
    start: Instant,
    queues: Queues,
    servers: Servers,
}

impl Test {
    fn new(timeout_ms: u64, length: usize) -> Self {
        Self::with(QueueLimits {
            timeout: Duration::from_millis(timeout_ms),
            full_timeout: Duration::ZERO,
            paused_until: None,
            length,
        })
    }

    fn with(limits: QueueLimits) -> Self {
        let mut queues = Queues::default();
        queues.set_limits(&[(SERVICE, limits)].into());
        Self {
            start: Instant::now(),
            queues,
            servers: Servers::default(),
        }
    }

    fn at(&self, ms: u64) -> Instant {
        self.start + Duration::from_millis(ms)
    }

    /// Adds a connection. Returns the client that loses its place.
    fn add(&mut self, ms: u64, client: SocketAddr) -> Option<SocketAddr> {
        let rejected = self.servers.rejected.len();
        let now = self.at(ms);
        self.queues.add(now, syn(client), &mut self.servers);
        self.servers.rejected.get(rejected).copied()
    }

    /// Runs a round. Returns the wait that it has ended.
    fn round(&mut self, ms: u64) -> Option<Wait> {
        let ended = self.queues.run_round(self.at(ms), &mut self.servers);
        ended.first().copied()
    }

    /// Lets `count` clients wait from the start, and makes a server available at `ms`.
    fn with_crowd(count: u16, ms: u64) -> Self {
        let mut test = Self::new(60_000, 10_000);
        for port in 1..=count {
            test.add(0, client(1, port));
        }
        test.round(0);
        test.servers.free = usize::MAX;
        test.round(ms);
        test
    }

    /// Runs rounds from `ms` on until the queue is empty. Returns the time of the last round.
    fn run_until_empty(&mut self, mut ms: u64) -> u64 {
        while !self.queues.is_empty() {
            ms += 2;
            self.round(ms);
        }
        ms
    }

    fn retry(&mut self, ms: u64, client: SocketAddr) {
        let (now, packet) = (self.at(ms), syn(client));
        let (connection, syn) = (packet.connection, || Some(packet));
        self.queues.retry(now, connection, syn, &mut self.servers);
    }

    fn status(&self, ms: u64) -> QueueStatus {
        self.queues.status(self.at(ms))[&SERVICE]
    }
}

fn client(host: u8, port: u16) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, host], port))
}

#[test]
fn connections_are_admitted_in_the_order_of_their_arrival() {
    let mut test = Test::new(5000, 100);
    let clients = [client(3, 1), client(1, 1), client(2, 1)];
    for client in clients {
        assert_eq!(test.add(0, client), None);
    }
    test.round(5);
    assert_eq!(test.servers.admitted, []);
    assert_eq!(test.status(100).longest_ms, 100);
    // The first client repeats its SYN and keeps its place.
    test.add(100, clients[0]);
    test.servers.free = 2;
    test.round(200);
    assert_eq!(test.servers.admitted, clients[..2]);
    test.servers.free = 2;
    test.round(205);
    assert_eq!(test.servers.admitted, clients);
    let status = test.status(205);
    assert_eq!((status.waiting, status.waiting_max), (0, 3));
    assert_eq!((status.admitted, status.rejected), (3, 0));
    assert_eq!(status.average_ms, 201);
    assert!(test.queues.is_empty());
}

#[test]
fn many_connections_are_admitted_at_a_limited_pace() {
    let mut test = Test::new(5000, 1000);
    for port in 1..=50 {
        test.add(0, client(1, port));
    }
    test.servers.free = 1000;
    for (round, admitted) in [20, 40, 50].into_iter().enumerate() {
        test.round(round as u64 * 2);
        assert_eq!(test.servers.admitted.len(), admitted);
    }
}

#[test]
fn a_client_that_is_connected_does_not_wait_any_more() {
    let mut test = Test::new(5000, 100);
    let clients = [client(1, 1), client(2, 1), client(3, 1)];
    for client in clients {
        test.add(0, client);
    }
    test.round(5);
    // The repeated SYN of this client has found a server.
    test.servers.open = vec![clients[1]];
    test.round(1000);
    assert_eq!(test.status(1000).waiting, 2);
    assert_eq!(test.status(1000).average_ms, 1000);
    test.servers.open.push(clients[0]);
    test.servers.free = 10;
    test.round(1005);
    test.round(1007);
    assert_eq!(test.servers.admitted, [clients[2]]);
    let status = test.status(1005);
    assert_eq!((status.waiting, status.admitted), (0, 3));
}

#[test]
fn the_end_of_a_wait_for_a_server_is_reported() {
    let mut test = Test::new(300, 100);
    test.servers.free = 1;
    test.add(0, client(1, 1));
    assert_eq!(test.round(5), None, "there was a server");
    test.add(100, client(1, 2));
    assert_eq!(test.round(105), None);
    test.add(300, client(2, 1));
    assert_eq!(test.round(400), None);
    test.servers.free = 1;
    let wait = |resumed, longest, connections, rejected| Wait {
        service: SERVICE,
        resumed_after: Some(Duration::from_millis(resumed)),
        longest: Duration::from_millis(longest),
        connections,
        rejected,
        unanswered: 0,
        abandoned: 0,
    };
    assert_eq!(test.round(450), Some(wait(350, 300, 2, 1)));
    test.add(500, client(2, 2));
    test.round(510);
    test.servers.free = 1;
    assert_eq!(test.round(600), Some(wait(100, 100, 1, 0)));
}

#[test]
fn a_service_without_a_server_is_reported_once_a_minute() {
    let mut test = Test::new(300, 100);
    // One client connects every second.
    let mut reject = |second: u64| {
        test.add(second * 1000, client(1, second as u16));
        test.round(second * 1000 + 300)
    };
    let first = reject(1).unwrap();
    assert_eq!((first.resumed_after, first.rejected), (None, 1));
    for second in 2..61 {
        assert_eq!(reject(second), None);
    }
    let next = reject(61).unwrap();
    assert_eq!((next.connections, next.rejected), (60, 60));
    assert_eq!(reject(62), None);
    // This connection arrives much later, so it starts a new wait.
    test.add(200_000, client(2, 1));
    test.round(200_010);
    test.servers.free = 1;
    let later = test.round(200_100).unwrap();
    assert_eq!(later.resumed_after, Some(Duration::from_millis(100)));
    assert_eq!((later.connections, later.rejected), (1, 0));
}

#[test]
fn a_connection_is_rejected_after_the_timeout() {
    let mut test = Test::new(300, 100);
    test.add(0, client(1, 1));
    test.add(200, client(2, 1));
    test.round(299);
    assert_eq!(test.servers.rejected, []);
    test.round(300);
    assert_eq!(test.servers.rejected, [client(1, 1)]);
    // A server that becomes available in the last round is still used.
    test.servers.free = 1;
    test.round(500);
    assert_eq!(test.servers.admitted, [client(2, 1)]);
    assert_eq!(test.status(500).rejected, 1);
}

#[test]
fn the_timeout_does_not_run_during_a_pause() {
    let limits = |paused_until| QueueLimits {
        timeout: Duration::from_millis(300),
        full_timeout: Duration::ZERO,
        paused_until,
        length: 100,
    };
    let pause_end = Instant::now() + Duration::from_secs(10);
    let mut test = Test::with(limits(Some(pause_end)));
    test.add(0, client(1, 1));
    test.round(3000);
    // The service resumes before the planned end of its pause.
    test.queues.set_limits(&[(SERVICE, limits(None))].into());
    test.round(3299);
    assert_eq!(test.servers.rejected, []);
    test.round(3300);
    assert_eq!(test.servers.rejected, [client(1, 1)]);
}

#[test]
fn a_limited_client_does_not_delay_others_and_a_denied_one_is_removed() {
    let mut test = Test::new(5000, 100);
    let clients = [client(1, 1), client(2, 1), client(3, 1)];
    for client in clients {
        test.add(0, client);
    }
    test.servers.limited = vec![clients[0]];
    test.servers.denied = vec![clients[1]];
    test.servers.free = 10;
    test.round(5);
    assert_eq!(test.servers.admitted, [clients[2]]);
    assert_eq!(test.status(5).waiting, 1);
    test.servers.limited.clear();
    test.round(10);
    assert_eq!(test.servers.admitted, [clients[2], clients[0]]);
}

#[test]
fn many_connections_of_a_limited_client_do_not_delay_others() {
    let mut test = Test::new(5000, 100);
    for port in 1..=40 {
        test.add(0, client(1, port));
        test.servers.limited.push(client(1, port));
    }
    test.add(0, client(2, 1));
    test.servers.free = 10;
    for round in 1..=3 {
        test.round(round * 5);
    }
    assert_eq!(test.servers.admitted, [client(2, 1)]);
    // The next round begins with the first connection again.
    test.servers.limited.clear();
    test.round(20);
    assert_eq!(test.servers.admitted[1], client(1, 1));
}

#[test]
fn no_source_fills_the_queue_alone() {
    let mut test = Test::new(5000, 10);
    for port in 1..=10 {
        assert_eq!(test.add(0, client(1, port)), None);
    }
    // The queue is full. Its only source gets no more places, but loses half of its places to a
    // second source.
    assert_eq!(test.add(1, client(1, 11)), Some(client(1, 11)));
    for port in 1..=5 {
        let displaced = Some(client(1, 11 - port));
        assert_eq!(test.add(1, client(2, port)), displaced);
    }
    assert_eq!(test.add(1, client(2, 6)), Some(client(2, 6)));
    let status = test.status(1);
    assert_eq!((status.waiting, status.rejected), (10, 7));
}

#[test]
fn forged_clients_do_not_fill_the_queue() {
    let mut test = Test::new(5000, 10);
    for host in 1..=10 {
        assert_eq!(test.add(0, client(host, 1)), None);
    }
    // This client is real: it repeats its SYN.
    test.add(1000, client(6, 1));
    assert_eq!(test.add(1199, client(11, 1)), Some(client(11, 1)));
    // The flood is so fast that it replaces its own connections before they count as silent.
    for host in 11..=110 {
        assert_eq!(test.add(1200, client(host, 1)), None);
    }
    let status = test.status(1200);
    assert_eq!((status.waiting, status.abandoned), (10, 100));
    test.servers.free = 10;
    test.round(1205);
    assert_eq!(test.servers.admitted[0], client(6, 1));
}

#[test]
fn an_ipv6_network_is_one_source() {
    let mut test = Test::new(5000, 2);
    let client =
        |network: u16, host| SocketAddr::from(([0x2001, 0xdb8, 0, network, 0, 0, 0, host], 1));
    test.add(0, client(1, 1));
    test.add(0, client(1, 2));
    assert_eq!(test.add(0, client(1, 3)), Some(client(1, 3)));
    assert_eq!(test.add(0, client(2, 1)), Some(client(1, 2)));
}

#[test]
fn a_silent_client_is_only_removed_if_the_queue_needs_room() {
    let mut test = Test::new(60_000, 3);
    let [silent, late, waiting] = [client(1, 1), client(2, 1), client(3, 1)];
    test.add(0, silent);
    // This is the client's fourth SYN, so its next one comes after 8 s.
    test.add(1, late);
    // This client retransmits its SYN at the same times as Linux before version 6.5.
    for ms in [2, 1000, 3000, 7000] {
        test.round(ms);
        test.add(ms, waiting);
    }
    assert_eq!(test.status(7000).waiting, 3);
    assert_eq!(test.add(7500, client(4, 1)), None);
    assert_eq!(test.status(7500).abandoned, 1);
    test.servers.free = 10;
    test.run_until_empty(7500);
    assert_eq!(test.servers.admitted, [late, waiting, client(4, 1)]);
}

#[test]
fn a_queue_that_is_turned_off_takes_no_more_connections() {
    let mut test = Test::new(5000, 100);
    test.add(0, client(1, 1));
    test.queues.set_limits(&BTreeMap::new());
    assert_eq!(test.add(1, client(2, 1)), Some(client(2, 1)));
    test.servers.free = 10;
    test.round(5);
    assert_eq!(test.servers.admitted, [client(1, 1)]);
}

#[test]
fn an_open_connection_is_not_rejected_at_its_timeout() {
    let mut test = Test::new(300, 100);
    test.add(0, client(1, 1));
    test.add(0, client(2, 1));
    test.round(5);
    test.servers.open = vec![client(2, 1)];
    test.round(300);
    assert_eq!(test.servers.rejected, [client(1, 1)]);
    assert_eq!(test.status(300).admitted, 1);
}

#[test]
fn the_timeout_starts_when_a_service_without_a_queue_resumes() {
    let mut test = Test::with(QueueLimits {
        timeout: Duration::from_secs(1),
        full_timeout: Duration::ZERO,
        paused_until: Some(Instant::now() + Duration::from_secs(3600)),
        length: 100,
    });
    test.add(0, client(1, 1));
    test.round(2000);
    test.queues.set_limits(&BTreeMap::new());
    test.round(2999);
    assert_eq!(test.servers.rejected, []);
    test.round(3000);
    assert_eq!(test.servers.rejected, [client(1, 1)]);
}

#[test]
fn a_syn_is_repeated_until_the_server_answers() {
    let mut test = Test::new(5000, 100);
    let client = client(1, 1);
    test.add(0, client);
    test.round(2);
    test.servers.stages.insert(client, Stage::Unanswered);
    test.servers.free = 100;
    for ms in (100..=500).step_by(2) {
        assert_eq!(test.round(ms), None);
    }
    assert_eq!(test.servers.admitted.len(), 4);
    let status = test.status(500);
    assert_eq!((status.waiting, status.admitted), (1, 0));
    test.servers.stages.insert(client, Stage::Answered);
    assert_eq!(test.round(1000), None);
    assert_eq!(test.servers.admitted.len(), 4);
    test.servers.stages.clear();
    assert_eq!(test.round(1002).unwrap().longest.as_millis(), 1002);
    assert_eq!(test.status(1002).admitted, 1);
}

#[test]
fn unanswered_handshakes_are_limited() {
    let mut test = Test::new(5000, 1000);
    for port in 1..=200 {
        test.add(0, client(1, port));
        test.servers
            .stages
            .insert(client(1, port), Stage::Unanswered);
    }
    test.servers.free = 1000;
    for round in 0..20 {
        test.round(round * 2);
    }
    assert_eq!(test.servers.admitted.len(), 64);
    test.servers.stages.remove(&client(1, 1));
    test.round(40);
    test.round(42);
    assert_eq!(test.servers.admitted.len(), 65);
}

#[test]
fn the_report_has_the_connections_that_were_not_established() {
    let mut test = Test::new(2000, 100);
    let stages = [
        Stage::Closed,
        Stage::Unanswered,
        Stage::Answered,
        Stage::Unknown,
    ];
    for (port, stage) in (1..).zip(stages) {
        test.add(0, client(1, port));
        test.servers.stages.insert(client(1, port), stage);
    }
    test.round(2);
    test.servers.free = 100;
    assert_eq!(test.round(100), None);
    let wait = test.round(2000).unwrap();
    assert_eq!((wait.rejected, wait.unanswered, wait.abandoned), (0, 1, 2));
    assert_eq!(test.status(2000).admitted, 1);
}

#[test]
fn a_refused_connection_gets_another_server_or_waits_or_is_rejected() {
    let mut test = Test::new(300, 100);
    let clients = [client(1, 1), client(2, 1), client(3, 1)];
    test.servers.stages = clients.map(|client| (client, Stage::Refused)).into();
    test.servers.free = 1;
    test.retry(0, clients[0]);
    assert_eq!(test.servers.admitted, [clients[0]]);
    assert!(test.queues.is_empty());
    // The server refuses this connection a second time, which does not restart its timeout.
    test.retry(0, clients[1]);
    test.servers.free = 1;
    test.round(200);
    test.retry(201, clients[1]);
    assert_eq!(test.status(201).waiting, 1);
    test.round(300);
    assert_eq!(test.servers.rejected, [clients[1]]);
    test.queues.set_limits(&BTreeMap::new());
    test.retry(400, clients[2]);
    assert_eq!(test.servers.rejected, clients[1..]);
}

#[test]
fn after_an_election_there_is_no_pace() {
    let mut test = Test::with_crowd(140, 350);
    assert_eq!(test.run_until_empty(350), 362);
}

#[test]
fn after_a_long_wait_only_some_clients_work_at_a_time() {
    let mut test = Test::with_crowd(300, 30_000);
    let (mut ms, mut admission_times) = (30_000, Vec::new());
    while !test.queues.is_empty() {
        admission_times.resize(test.servers.admitted.len(), ms);
        ms += 2;
        // Each client works for half a second.
        let ended = admission_times.partition_point(|admitted| admitted + 500 <= ms);
        let closed = test.servers.admitted[..ended].iter();
        test.servers.stages = closed.map(|&client| (client, Stage::Closed)).collect();
        test.round(ms);
        assert!(test.servers.admitted.len() - ended <= 64, "at {ms}");
    }
    assert!(ms < 32_500, "{ms}");
    assert!(test.servers.held_back > 0);
}

#[test]
fn the_pace_ends_even_if_all_connections_stay_open() {
    let ms = Test::with_crowd(400, 22_000).run_until_empty(22_000);
    assert!((25_000..=26_000).contains(&ms), "{ms}");
}

#[test]
fn the_pace_neither_lets_the_queue_grow_nor_rejects_a_connection() {
    let mut test = Test::with_crowd(200, 59_900);
    let waiting = test.status(59_900).waiting;
    for port in 1..=10 {
        test.add(59_900, client(2, port));
    }
    test.round(59_900);
    assert_eq!(test.status(59_900).waiting, waiting);
    test.round(60_000);
    assert_eq!(test.servers.rejected, []);
    assert_eq!(test.servers.admitted.len(), 200);
}

#[test]
fn an_old_timestamp_is_advanced_if_the_clock_of_the_client_is_known() {
    use TimestampChange::{Advance, Keep, Remove};
    let change = |syns: &[(u64, u32)], admitted_ms| {
        let mut test = Test::new(60_000, 100);
        for &(ms, timestamp) in syns {
            let packet = WaitingPacket {
                timestamp: Some(timestamp),
                ..syn(client(1, 1))
            };
            test.queues.add(test.at(ms), packet, &mut test.servers);
        }
        test.servers.free = 1;
        test.round(admitted_ms);
        test.servers.timestamps[0]
    };
    assert_eq!(change(&[(0, 7)], 350), Keep);
    assert_eq!(change(&[(0, 7)], 5000), Remove);
    assert_eq!(change(&[(0, u32::MAX), (1000, 1020)], 6120), Advance(5090));
    assert_eq!(change(&[(0, 7), (1000, 107)], 6000), Remove);
}

impl Test {
    fn add_proxied(&mut self, ms: u64, client: SocketAddr) {
        let entry = WaitingPacket::proxied(syn(client).connection);
        self.queues.add(self.at(ms), entry, &mut self.servers);
    }
}

#[test]
fn a_full_queue_evicts_a_silent_syn_but_no_client_of_the_proxy() {
    let mut test = Test::new(60_000, 2);
    test.add_proxied(0, client(1, 1));
    test.add(1, client(2, 1));
    assert_eq!(test.add(10_000, client(3, 1)), None);
    test.servers.free = 3;
    test.round(10_000);
    test.run_until_empty(10_000);
    assert_eq!(test.servers.admitted, [client(1, 1), client(3, 1)]);
}

#[test]
fn a_client_of_the_proxy_that_gives_up_leaves_the_queue_without_a_server() {
    let mut test = Test::new(60_000, 10);
    test.add_proxied(0, client(1, 1));
    test.round(2);
    test.queues.abandon(syn(client(1, 1)).connection);
    let wait = test.round(4).expect("the last client has left");
    assert_eq!((wait.abandoned, wait.rejected), (1, 0));
    assert_eq!(wait.longest.as_millis(), 4);
    assert!(test.queues.is_empty());
}

#[test]
fn clients_that_were_served_in_another_way_have_not_given_up() {
    let [short, moved] = [1, 2].map(|port| SocketAddr::new(SERVICE.ip(), port));
    let mut test = Test::new(10_000, 10);
    test.add(0, short);
    test.round(1);
    test.servers.stages.insert(short, Stage::Closed);
    test.servers.free = 1;
    assert_eq!(test.round(2).unwrap().abandoned, 0);
    assert_eq!(test.servers.admitted, []);

    test.servers.free = 0;
    test.add(3, moved);
    test.round(4);
    test.queues.abandon_packets(SERVICE);
    assert_eq!(test.round(5).unwrap().abandoned, 0);
}

#[test]
fn the_listeners_of_a_wildcard_have_one_queue() {
    let (mut test, other) = (Test::new(1000, 2), SocketAddr::from(([127, 0, 0, 1], 80)));
    let limits = test.queues.queues[&SERVICE].limits;
    test.queues
        .set_wildcards([(wildcard_of(SERVICE), vec![SERVICE, other])].into());
    test.queues
        .set_limits(&[(SERVICE, limits), (other, limits)].into());
    for (port, service) in [(1, other), (2, SERVICE), (3, other)] {
        let mut packet = syn(client(1, port));
        packet.connection.service = service;
        test.queues.add(test.start, packet, &mut test.servers);
    }
    assert_eq!(test.servers.rejected, [client(1, 3)]);
    assert_eq!(test.status(0).waiting, 2);
    test.servers.free = 1;
    test.round(10);
    assert_eq!(test.servers.admitted, [client(1, 1)]);
}

#[test]
fn the_longer_timeout_only_applies_while_the_servers_are_full() {
    // The time until which the servers are full, and the time of the rejection.
    for (full_until_ms, rejected_ms) in [(0, 3000), (20_000, 22_900), (90_000, 60_000)] {
        let mut test = Test::with(QueueLimits {
            timeout: Duration::from_secs(3),
            full_timeout: Duration::from_secs(60),
            paused_until: None,
            length: 10,
        });
        test.add(0, client(1, 1));
        let rejection = (0..90_000).step_by(100).find(|&ms| {
            test.servers.are_full = ms < full_until_ms;
            test.round(ms);
            !test.servers.rejected.is_empty()
        });
        assert_eq!(rejection, Some(rejected_ms), "{full_until_ms}");
    }
}

#[test]
fn a_free_place_is_filled_between_two_rounds_but_a_new_leader_is_not() {
    let mut test = Test::new(60_000, 100);
    for port in 1..=50 {
        test.add_proxied(0, client(1, port));
    }
    let fill = |test: &mut Test, free| {
        test.servers.free = free;
        test.queues.fill_places(test.at(1), &mut test.servers);
        test.servers.admitted.len()
    };
    test.servers.are_full = true;
    test.round(0);
    assert_eq!([1, 0, 2].map(|free| fill(&mut test, free)), [1, 1, 3]);
    assert_eq!(test.servers.admitted, [1, 2, 3].map(|it| client(1, it)));

    test.servers.are_full = false;
    assert_eq!([0, 100].map(|free| fill(&mut test, free)), [3, 3]);
    test.round(2);
    assert_eq!(fill(&mut test, 100), 3 + ADMISSIONS_PER_ROUND);
}

#[test]
fn a_place_of_a_shared_limit_goes_to_the_queue_with_the_longest_wait() {
    let (mut test, other) = (Test::new(1000, 10), SocketAddr::new(SERVICE.ip(), 81));
    let limits = test.queues.queues[&SERVICE].limits;
    test.queues
        .set_limits(&[(SERVICE, limits), (other, limits)].into());
    for (port, service) in [(1, other), (2, SERVICE), (3, other), (4, SERVICE)] {
        let client = client(1, port);
        let entry = WaitingPacket::proxied(Connection { client, service });
        test.queues
            .add(test.at(port.into()), entry, &mut test.servers);
    }
    test.servers.are_full = true;
    test.round(5);
    for _ in 0..4 {
        test.servers.free = 1;
        test.queues.fill_places(test.at(6), &mut test.servers);
    }
    assert_eq!(test.servers.admitted, [1, 2, 3, 4].map(|it| client(1, it)));
}
