//! Tests of the queue in virtual time.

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
    challenged: Vec<SocketAddr>,
}

impl Admitter for Servers {
    fn admit(&mut self, packet: &WaitingPacket, _: Duration) -> Attempt {
        let client = packet.connection.client;
        if self.denied.contains(&client) {
            return Attempt::Dropped;
        }
        if self.limited.contains(&client) {
            return Attempt::ClientLimited;
        }
        if self.free == 0 {
            return Attempt::NoServer;
        }
        self.free -= 1;
        self.admitted.push(client);
        Attempt::Admitted
    }

    fn is_open(&self, connection: Connection) -> bool {
        self.open.contains(&connection.client)
    }

    fn reject(&mut self, packet: &WaitingPacket) {
        self.rejected.push(packet.connection.client);
    }

    fn challenge(&mut self, packet: &WaitingPacket) {
        self.challenged.push(packet.connection.client);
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
        let service = SERVICE;
        let packet = WaitingPacket {
            connection: Connection { client, service },
            ifindex: 1,
            frame: Box::default(),
        };
        let rejected = self.servers.rejected.len();
        let now = self.at(ms);
        self.queues.add(now, packet, &mut self.servers);
        self.servers.rejected.get(rejected).copied()
    }

    /// Runs a round. Returns the wait that it has ended.
    fn round(&mut self, ms: u64) -> Option<Wait> {
        let ended = self.queues.run_round(self.at(ms), &mut self.servers);
        ended.first().copied()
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
    test.add(1000, clients[0]);
    test.servers.free = 2;
    test.round(1200);
    assert_eq!(test.servers.admitted, clients[..2]);
    test.servers.free = 2;
    test.round(1205);
    assert_eq!(test.servers.admitted, clients);
    let status = test.status(1205);
    assert_eq!((status.waiting, status.waiting_max), (0, 3));
    assert_eq!((status.admitted, status.rejected), (3, 0));
    assert_eq!(status.average_ms, 1201);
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
    test.add(100, client(1, 1));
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
    let challenged: Vec<_> = (6..=10).map(|host| client(host, 1)).collect();
    assert_eq!(test.servers.challenged, challenged);
    // This client is real: it repeats its SYN after the challenge.
    test.add(10, client(6, 1));
    assert_eq!(test.add(199, client(11, 1)), Some(client(11, 1)));
    for host in 11..=14 {
        assert_eq!(test.add(200, client(host, 1)), None);
    }
    assert_eq!(test.add(200, client(15, 1)), Some(client(15, 1)));
    let status = test.status(200);
    assert_eq!((status.waiting, status.abandoned), (10, 4));
    test.servers.free = 10;
    test.round(205);
    assert!(test.servers.admitted.contains(&client(6, 1)));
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
fn clients_that_do_not_repeat_their_syn_are_removed() {
    let mut test = Test::new(60_000, 100);
    let [forged, waiting] = [client(1, 1), client(2, 1)];
    test.add(0, forged);
    // The real client retransmits its SYN at the same times as Linux before version 6.5.
    for ms in [0, 1000, 3000, 7000, 15_000, 31_000] {
        test.round(ms);
        test.add(ms, waiting);
    }
    test.round(55_000);
    let status = test.status(55_000);
    assert_eq!((status.waiting, status.abandoned), (1, 1));
    test.servers.free = 10;
    test.round(55_005);
    assert_eq!(test.servers.admitted, [waiting]);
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
