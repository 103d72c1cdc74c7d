//! Tests retries: if one server refuses a connection or does not answer, the connection is sent to
//! another server during the same `connect()`.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use lb_tests::balancer::{DataPath, Stats, Status};
use lb_tests::cluster::HEALTH_PORT;
use lb_tests::fake::Server;
use lb_tests::lab::address::Family;
use lb_tests::lab::{NIC, firewall};
use lb_tests::privileged;
use lb_tests::traffic::Failure;
use lb_tests::wait::wait_until;

use crate::checks::kernel_reports::{CLOSED_PORT, ignore_syns};
use crate::fixture::{Echo, Site, WAIT_TIMEOUT, ip, test_each_data_path};

/// Port of the service.
const PORT: u16 = 8090;

/// Starts a site with a service that has `servers` servers. The servers are UP even if their
/// service port is closed.
fn site(path: DataPath, servers: usize) -> Site {
    let name = |id| format!("p{id}");
    let names: Vec<String> = (1..=servers).map(name).collect();
    let mut site = Site::on(path).start_with(|configuration| {
        let server = |id| {
            let address = SocketAddr::new(Family::V4.node(id), CLOSED_PORT);
            format!(r#"{{ name = "{}", address = "{address}" }}"#, name(id))
        };
        let servers: Vec<String> = (1..=servers).map(server).collect();
        configuration.read_service = format!(
            r#"
[pool.some]
check = {{ type = "tcp", port = {HEALTH_PORT}, service_port = false }}
server = [{}]
[service.some]
listen = "{}"
pool = "some"
route = "any"
"#,
            servers.join(", "),
            vip(),
        );
    });
    let has_all_targets = |status: &Status| status.targets("some") == names;
    site.balancer
        .wait_for_status("waiting for all servers", WAIT_TIMEOUT, has_all_targets)
        .unwrap();
    site
}

fn vip() -> SocketAddr {
    SocketAddr::new(Family::V4.vip(), PORT)
}

fn server_address(site: &Site, id: usize) -> SocketAddr {
    SocketAddr::new(site.lab.node_address(Family::V4, id), CLOSED_PORT)
}

fn listen(site: &Site, id: usize) -> Server {
    Server::echo(site.lab.node(id), server_address(site, id)).unwrap()
}

fn connect(site: &Site) -> Result<Echo, Failure> {
    let any_address = SocketAddr::new(Family::V4.unspecified(), 0);
    let mut echo = site.client().enter(|| Echo::connect(any_address, vip()))?;
    echo.ping()?;
    Ok(echo)
}

/// Checks how many RSTs of servers the kernel has kept from clients. The proxy's clients never get
/// a packet of a server.
fn expect_withheld_refusals(path: DataPath, stats: &Stats, count: u64) {
    if path == DataPath::Kernel {
        assert_eq!(stats.packets("refusal_withheld"), count);
    }
}

test_each_data_path!(
    no_connection_fails_when_one_of_two_servers_dies,
    an_unanswered_connection_is_retried_on_the_other_server,
    a_connection_that_every_server_refuses_is_refused,
);

fn no_connection_fails_when_one_of_two_servers_dies(path: DataPath) {
    let site = site(path, 2);
    let mut first_listener = Some(listen(&site, 1));
    let _second_listener = listen(&site, 2);
    let mut open = Vec::new();
    let mut slowest = Duration::ZERO;
    for number in 0..40 {
        if number == 10 {
            first_listener = None;
        }
        let start = Instant::now();
        open.push(connect(&site).unwrap_or_else(|error| panic!("{number}: {error:?}")));
        slowest = slowest.max(start.elapsed());
    }
    assert!(first_listener.is_none());
    let stats = site.balancer.stats().unwrap();
    let retried = stats.packets("redispatched");
    println!(
        "{retried} of 40 connections were retried on the second server; the slowest took {slowest:?}"
    );
    assert!(retried > 0, "no connection was retried");
    expect_withheld_refusals(path, &stats, retried);
    assert_eq!(stats.packets("backend_refused"), 0);
    assert_eq!(stats.service("some").connections, 40);
}

fn an_unanswered_connection_is_retried_on_the_other_server(path: DataPath) {
    let site = site(path, 2);
    let _ignored = ignore_syns(site.lab.node(1), server_address(&site, 1));
    let _second_listener = listen(&site, 2);
    let site = &site;
    let outcomes = thread::scope(|scope| {
        let clients: Vec<_> = (0..16).map(|_| scope.spawn(|| connect(site))).collect();
        let outcomes = clients.into_iter().map(|client| client.join().unwrap());
        outcomes.collect::<Vec<_>>()
    });
    for outcome in outcomes {
        outcome.unwrap();
    }
    let stats = site.balancer.stats().unwrap();
    assert!(
        stats.packets("redispatched") > 0,
        "no connection was retried"
    );
}

fn a_connection_that_every_server_refuses_is_refused(path: DataPath) {
    let site = site(path, 3);
    let start = Instant::now();
    assert_eq!(connect(&site).unwrap_err(), path.rejection());
    println!("refused by all three servers within {:?}", start.elapsed());
    let stats = site.balancer.stats().unwrap();
    expect_withheld_refusals(path, &stats, 2);
    assert_eq!(stats.packets("redispatched"), 2);
    assert_eq!(stats.packets("backend_refused"), 1);
}

#[test]
fn a_client_behind_a_nat_gets_the_retry_and_the_last_refusal() {
    privileged!();
    let site = site(DataPath::Kernel, 2);
    let rules = format!(
        "add rule inet lab input tcp dport {CLOSED_PORT} reject with icmpx admin-prohibited"
    );
    firewall::load(site.lab.node(1), &rules).unwrap();
    site.lab
        .node(1)
        .set_sysctl("ipv4/icmp_ratelimit", "0")
        .unwrap();
    let connect = || {
        let connect = || TcpStream::connect_timeout(&vip(), WAIT_TIMEOUT);
        site.lab.nat_client().enter(connect)
    };
    let listener = listen(&site, 2);
    for _ in 0..20 {
        connect().unwrap();
    }
    assert!(site.balancer.stats().unwrap().packets("redispatched") > 0);
    // Now one server refuses by ICMP and the other by RST. Either may be the last one.
    drop(listener);
    for _ in 0..10 {
        let error = connect().unwrap_err().kind();
        let refusals = [ErrorKind::ConnectionRefused, ErrorKind::HostUnreachable];
        assert!(refusals.contains(&error), "{error}");
    }
    assert_eq!(
        site.balancer.stats().unwrap().packets("backend_refused"),
        10
    );
}

/// The firewall of the first server has seen the SYNs that its full listen queue has dropped. It
/// rejects a later connection from the same source port if its sequence number is lower. Half of
/// the ports are retried, and sequence numbers are random, so all ports escape this less than once in
/// 10^12 runs.
#[test]
fn the_source_port_of_a_retried_connection_works_for_the_next_client() {
    const PORTS: usize = 100;
    privileged!();
    let site = site(DataPath::Kernel, 2);
    let connect_all = |source: IpAddr| -> Vec<Echo> {
        let clients = (20_000..).take(PORTS).map(|port| {
            let connect = move || Echo::connect(SocketAddr::new(source, port), vip());
            site.client().background(connect)
        });
        let clients: Vec<_> = clients.collect();
        let connections = clients.into_iter().map(|client| client.join().unwrap());
        connections.map(Result::unwrap).collect()
    };
    let bind = |id| {
        let address = server_address(&site, id);
        site.lab
            .node(id)
            .enter(|| TcpListener::bind(address).unwrap())
    };
    let (node, listener, _second_listener) = (site.lab.node(1), bind(1), bind(2));
    rustix::net::listen(&listener, 0).unwrap();
    let _in_listen_queue = node.enter(|| TcpStream::connect(server_address(&site, 1)).unwrap());
    let _retried = connect_all(Family::V4.client(1));
    let stats = site.balancer.stats().unwrap();
    assert!(stats.packets("redispatched") > 0);
    site.lb_output(&["set", "some/p2", "state", "drain"]);
    let has_one_target = || site.balancer.status().unwrap().targets("some") == ["p1"];
    assert!(wait_until(WAIT_TIMEOUT, has_one_target));

    listener.accept().unwrap();
    rustix::net::listen(&listener, 128).unwrap();
    listener.set_nonblocking(true).unwrap();
    let next_client = Family::V4.client(2);
    ip(
        site.client(),
        &format!("address add {next_client}/32 dev {NIC}"),
    );
    let dropped = || firewall::dropped_packets(node).unwrap();
    assert_eq!(dropped(), 0);
    let _next = connect_all(next_client);
    let mut accepted = Vec::new();
    assert!(wait_until(WAIT_TIMEOUT, || {
        accepted.extend(listener.incoming().map_while(Result::ok));
        accepted.len() == PORTS || dropped() > 0
    }));
    assert_eq!((accepted.len(), dropped()), (PORTS, 0));
}
