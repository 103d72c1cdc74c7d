//! Tests that a drain and `lb rebalance` close connections between two requests.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant};

use lb_tests::balancer::{DataPath, POOL, READ_SERVICE, WRITE_SERVICE};
use lb_tests::fake::ReportedRole;
use lb_tests::lab::address::Family;
use lb_tests::lab::{Namespace, firewall, join_result};
use lb_tests::privileged;

use crate::fixture::{Builder, Site, WAIT_TIMEOUT, test_each_data_path};

test_each_data_path!(
    a_drain_closes_each_connection_after_its_answer,
    each_request_that_reaches_the_server_is_answered,
    the_deadline_and_a_new_leader_still_reset_connections,
    a_rebalance_closes_just_enough_connections,
    a_drain_does_not_wait_for_a_silent_client_of_a_closed_connection,
    a_pause_does_not_take_a_closed_connection_for_work,
);

/// A site whose test has the server's end of each connection to the write service.
struct Service {
    site: Site,
    accepted: Receiver<TcpStream>,
}

/// Both ends of a connection.
struct Ends {
    client: TcpStream,
    server: TcpStream,
}

impl Service {
    fn start(builder: Builder, quiet_time: &str) -> Self {
        let (sender, accepted) = mpsc::channel();
        let keys = format!("quiet_time = \"{quiet_time}\"\ndrain_timeout = \"10m\"");
        let site = builder
            .leader_serves(move |stream| {
                drop(sender.send(stream));
                Ok(())
            })
            .start_with(|lb| lb.write_service = keys);
        Self { site, accepted }
    }

    fn connect(&self, from: &Namespace) -> Ends {
        let service = self.site.family().write();
        let client = from.enter(|| TcpStream::connect(service).unwrap());
        let server = self.accepted.recv_timeout(WAIT_TIMEOUT).unwrap();
        for end in [&client, &server] {
            end.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        }
        Ends { client, server }
    }

    fn drain(&self, options: &[&str]) {
        let server = format!("{POOL}/n1");
        self.site
            .lb_output(&[&["drain", &server][..], options].concat());
    }
}

fn send(mut from: &TcpStream, mut to: &TcpStream) {
    from.write_all(b"x").unwrap();
    to.read_exact(&mut [0]).unwrap();
}

fn read(mut end: &TcpStream) -> Result<usize, ErrorKind> {
    end.read(&mut [0]).map_err(|error| error.kind())
}

impl Ends {
    fn request(self) -> Self {
        send(&self.client, &self.server);
        self
    }

    fn answer(self) -> Self {
        send(&self.server, &self.client);
        self
    }

    #[track_caller]
    fn expect_fins(&self) {
        assert_eq!([&self.client, &self.server].map(read), [Ok(0), Ok(0)]);
    }
}

fn check_drain(service: &Service, from: &Namespace) {
    let first_request = service.connect(from).request();
    let second_request = service.connect(from).request().answer().request();
    let unread = service.connect(from).request();
    unread.server.set_nonblocking(true).unwrap();
    let blocks = std::iter::from_fn(|| (&unread.server).write(&[0; 4096]).ok());
    let answer_length: usize = blocks.sum();
    unread.server.set_nonblocking(false).unwrap();
    // If the other connections were taken for quiet, they would be closed before these two.
    let idle = service.connect(from).request().answer();
    let later = service.connect(from).request();
    service.drain(&[]);
    idle.expect_fins();
    later.answer().expect_fins();
    first_request.answer().expect_fins();
    second_request.answer().expect_fins();
    let read = (&unread.client).read_to_end(&mut Vec::new());
    assert_eq!(read.unwrap(), answer_length);
    service.drain(&["--wait"]);
    let stats = service.site.balancer.stats().unwrap();
    assert!(stats.targets.iter().all(|target| target.open == 0));
}

fn a_drain_closes_each_connection_after_its_answer(path: DataPath) {
    let service = Service::start(Site::on(path), "50ms");
    check_drain(&service, service.site.client());
}

/// Much shorter than the deadlines of these tests.
const SOON: Duration = Duration::from_secs(25);

fn a_drain_does_not_wait_for_a_silent_client_of_a_closed_connection(path: DataPath) {
    let service = Service::start(Site::on(path), "auto");
    let [pooled, unread, upload] =
        [(); 3].map(|()| service.connect(service.site.client()).request());
    drop(pooled.server);
    let start = Instant::now();
    service.drain(&["--deadline", "1m"]);
    (&unread.server).write_all(b"answer").unwrap();
    drop(unread.server);
    upload.server.shutdown(Shutdown::Write).unwrap();
    for _ in 0..14 {
        send(&upload.client, &upload.server);
        thread::sleep(Duration::from_millis(500));
    }
    service.drain(&["--wait", "--deadline", "30s"]);
    assert!(start.elapsed() < SOON);
    let mut answer = [0; 6];
    (&unread.client).read_exact(&mut answer).unwrap();
    assert_eq!(&answer, b"answer");
}

fn a_pause_does_not_take_a_closed_connection_for_work(path: DataPath) {
    let service = Service::start(Site::on(path), "auto");
    let pooled = service.connect(service.site.client()).request().answer();
    drop(pooled.server);
    let start = Instant::now();
    let pause = [
        "pause",
        WRITE_SERVICE,
        "--drain",
        "--wait",
        "--timeout",
        "1m",
    ];
    service.site.lb_output(&pause);
    assert!(start.elapsed() < SOON);
}

#[test]
fn the_fin_passes_a_nat_over_ipv6() {
    privileged!();
    let service = Service::start(Site::builder().family(Family::V6), "50ms");
    check_drain(&service, service.site.lab.nat_client());
}

#[test]
fn a_lost_fin_is_repeated_for_each_end() {
    privileged!();
    const DROP_FIRST_FIN: &str = "table inet lossy {
        set seen {
            typeof tcp sequence
            flags dynamic
        }
        chain input {
            type filter hook input priority filter
            tcp flags fin tcp sequence != @seen add @seen { tcp sequence } drop
        }
    }";
    let service = Service::start(Site::builder(), "50ms");
    let site = &service.site;
    for host in [site.client(), site.lab.node(1)] {
        firewall::load(host, DROP_FIRST_FIN).unwrap();
    }
    let idle = service.connect(site.client()).request().answer();
    service.drain(&[]);
    idle.expect_fins();
    site.wait_until_all_closed();
}

/// The client cannot confirm its FIN, so the connection stays in the table for seconds.
#[test]
fn a_connection_counts_as_closed_with_its_fin() {
    privileged!();
    const DROP_ALL: &str = "table inet deaf {
        chain input {
            type filter hook input priority filter
            tcp flags & (fin | rst) != 0 drop
        }
    }";
    let service = Service::start(Site::builder(), "50ms");
    let site = &service.site;
    firewall::load(site.client(), DROP_ALL).unwrap();
    let idle = service.connect(site.client()).request().answer();
    service.drain(&["--wait"]);
    let client = idle.client.local_addr().unwrap().to_string();
    assert!(site.lb_output(&["flows"]).contains(&client));
}

/// The pauses of the clients grow until they are as long as `quiet_time`, so many requests cross a
/// FIN.
fn each_request_that_reaches_the_server_is_answered(path: DataPath) {
    let service = Service::start(Site::on(path), "10ms");
    let connections = (0..20).map(|_| service.connect(service.site.client()));
    let connections: Vec<Ends> = connections.map(Ends::request).collect();
    service.drain(&[]);
    thread::scope(|scope| {
        let counts = connections.iter().map(|Ends { client, server }| {
            let requests = scope.spawn(move || {
                let mut server = server;
                (1..).find(|_| server.write_all(b"x").is_err() || read(server) != Ok(1))
            });
            let answers = scope.spawn(move || {
                let mut client = client;
                (0..).find(|&answers| {
                    let has_ended = read(client) != Ok(1);
                    thread::sleep(Duration::from_micros(5000 + 300 * answers));
                    drop(client.write_all(b"x"));
                    has_ended
                })
            });
            (requests, answers)
        });
        for (requests, answers) in counts.collect::<Vec<_>>() {
            assert_eq!(join_result(requests.join()), join_result(answers.join()));
        }
    });
    service.site.wait_until_all_closed();
}

fn the_deadline_and_a_new_leader_still_reset_connections(path: DataPath) {
    let mut service = Service::start(Site::on(path), "1h");
    let ends = service.connect(service.site.client()).request();
    service.drain(&["--deadline", "200ms"]);
    assert_eq!(read(&ends.client), Err(ErrorKind::ConnectionReset));
    service.site.lb_output(&["clear"]);
    service.site.wait_for_writer(Some(1));
    let ends = service.connect(service.site.client()).request().answer();
    service.drain(&[]);
    service.site.set_role(1, ReportedRole::replica(2));
    assert_eq!(read(&ends.client), Err(ErrorKind::ConnectionReset));
}

#[test]
fn the_socket_of_a_local_client_is_closed_after_its_answer() {
    privileged!(LocalClients);
    /// Longer than a jiffy, so that the kernel knows the order of request and answer.
    const WORK: Duration = Duration::from_millis(30);
    let service = Service::start(Site::builder().local_clients_only(), "50ms");
    let host = service.site.lab.balancer();
    let second_request = service.connect(host).request().answer().request();
    let idle = service.connect(host).request();
    thread::sleep(WORK);
    let idle = idle.answer();
    service.drain(&[]);
    assert_eq!(read(&idle.client), Err(ErrorKind::ConnectionAborted));
    let answered = second_request.answer();
    assert_eq!(read(&answered.client), Err(ErrorKind::ConnectionAborted));
    assert_eq!(read(&answered.server), Err(ErrorKind::ConnectionReset));
}

fn a_rebalance_closes_just_enough_connections(path: DataPath) {
    let algorithm = "algorithm = \"least-connections\"\nquiet_time = \"50ms\"";
    let mut site = Site::on(path).start_with(|lb| lb.read_service = algorithm.to_owned());
    site.lb_output(&["drain", &format!("{POOL}/n3")]);
    site.wait_for_readers(&[2]);
    let _pool: Vec<_> = (0..10).map(|_| site.open_read().unwrap()).collect();
    site.lb_output(&["clear"]);
    site.wait_for_readers(&[2, 3]);
    let rebalance =
        |options: &[&str]| site.lb_output(&[&["rebalance", READ_SERVICE][..], options].concat());
    let output = |action| format!("n2: 10 open, share 5, {action}\nn3: 0 open, share 5\n");
    assert_eq!(rebalance(&["--dry-run"]), output("would close 5"));
    assert_eq!(rebalance(&[]), output("closed 5 of 5"));
    site.wait_for_stats("half of the connections are closed", |stats| {
        stats.targets.iter().map(|target| target.open).sum::<u64>() == 5
    });
    let _reconnected: Vec<_> = (0..5).map(|_| site.open_read().unwrap()).collect();
    assert_eq!(site.target(2).open + site.target(3).open, 10);
    assert!(site.lb_output(&["events"]).contains("closed 5 connections"));
    for (service, cause) in [
        (WRITE_SERVICE, "only uses the leader"),
        ("x", "no service x"),
    ] {
        let error = site.balancer.lb(&["rebalance", service]).unwrap_err();
        assert!(format!("{error:#}").contains(cause), "{error:#}");
    }
}

mod variants {
    use super::*;

    #[test]
    fn a_rebalance_that_can_close_nothing_fails_and_names_the_setting() {
        privileged!();
        let mut site = Site::start(|_| {});
        site.lb_output(&["drain", &format!("{POOL}/n3")]);
        site.wait_for_readers(&[2]);
        let _pool: Vec<_> = (0..4).map(|_| site.open_read().unwrap()).collect();
        site.lb_output(&["clear"]);
        site.wait_for_readers(&[2, 3]);
        site.lb_output(&["rebalance", READ_SERVICE, "--dry-run"]);
        let error = site.balancer.lb(&["rebalance", READ_SERVICE]).unwrap_err();
        assert!(format!("{error:#}").contains("`quiet_time`"), "{error:#}");
    }

    #[test]
    fn the_proxy_counts_the_silence_from_the_delivery_of_a_large_answer() {
        privileged!();
        let service = Service::start(Site::on(DataPath::Proxy), "4s");
        let ends = service.connect(service.site.client()).request();
        // It exceeds the client's receive buffer, so its end waits in the proxy's send buffer.
        let mut answer = vec![0; 200_000];
        (&ends.server).write_all(&answer).unwrap();
        service.drain(&[]);
        thread::sleep(Duration::from_secs(4));
        (&ends.client).read_exact(&mut answer).unwrap();
        thread::sleep(Duration::from_millis(500));
        ends.request().answer().expect_fins();
    }
}
