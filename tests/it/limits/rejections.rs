//! Tests why connections are rejected: limits of servers, services and client addresses, and access
//! rules.

use std::net::{IpAddr, SocketAddr};
use std::thread;
use std::time::{Duration, Instant};

use lb_tests::balancer::{DataPath, READ_SERVICE};
use lb_tests::http::Connection;
use lb_tests::lab::address::Family;
use lb_tests::lab::{Spec, firewall};
use lb_tests::privileged;
use lb_tests::traffic::Failure;
use lb_tests::traffic::connections::request_node_id;
use lb_tests::wait::wait_until;

use crate::fixture::{ServerConnection, Site, WAIT_TIMEOUT, test_each_data_path};

/// Starts a site with these configuration lines for the read service and for each server.
fn site(path: DataPath, service: &str, servers: &str) -> Site {
    Site::on(path).reads_from_all().start_with(|configuration| {
        configuration.read_service = service.to_owned();
        for server in &mut configuration.servers {
            servers.clone_into(&mut server.keys);
        }
    })
}

fn open_connections(site: &Site, count: usize) -> Vec<ServerConnection> {
    (0..count).map(|_| site.open_read().unwrap()).collect()
}

/// Waits until a connection is accepted.
fn wait_for_connection(site: &Site) -> ServerConnection {
    let mut connection = None;
    wait_until(WAIT_TIMEOUT, || {
        connection = site.open_read().ok();
        connection.is_some()
    });
    connection.expect("the service has room again, but clients cannot connect")
}

fn refused_count(site: &Site) -> u64 {
    site.balancer.stats().unwrap().service(READ_SERVICE).refused
}

test_each_data_path!(
    full_servers_get_no_connections_and_clients_are_reset_if_all_are_full,
    parallel_connections_never_exceed_a_servers_limit,
    a_full_service_accepts_connections_again_when_one_ends,
    without_a_target_clients_are_reset_or_dropped,
    a_source_can_open_a_burst_of_connections_and_is_then_limited_to_its_rate,
    the_connection_limit_of_a_source_is_enforced,
    the_longest_matching_prefix_decides,
);

fn full_servers_get_no_connections_and_clients_are_reset_if_all_are_full(path: DataPath) {
    const LIMIT_PER_SERVER: usize = 4;
    for algorithm in ["maglev", "round-robin", "random", "least-connections"] {
        let service = format!("algorithm = \"{algorithm}\"");
        let site = site(
            path,
            &service,
            &format!("max_connections = {LIMIT_PER_SERVER}"),
        );
        let mut held = open_connections(&site, 3 * LIMIT_PER_SERVER);
        for server in 1..=3 {
            let at_server = held
                .iter()
                .filter(|connection| connection.server == server)
                .count();
            assert_eq!(at_server, LIMIT_PER_SERVER, "{algorithm}: n{server}");
        }
        for attempt in 1..=3 {
            assert_eq!(
                site.open_read().unwrap_err(),
                path.rejection(),
                "{algorithm}"
            );
            let stats = site.balancer.stats().unwrap();
            assert_eq!(stats.packets("servers_full"), attempt, "{algorithm}");
            assert_eq!(refused_count(&site), attempt, "{algorithm}");
        }
        // The closed connection only frees room on its own server.
        for end in [ServerConnection::abort, drop] {
            let closed = held.remove(0);
            let server = closed.server;
            end(closed);
            let replacement = wait_for_connection(&site);
            assert_eq!(replacement.server, server, "{algorithm}");
            held.push(replacement);
        }
        assert_eq!(
            site.open_read().unwrap_err(),
            path.rejection(),
            "{algorithm}"
        );
        assert!(held.iter_mut().all(|connection| connection.ping().is_ok()));
    }
}

fn parallel_connections_never_exceed_a_servers_limit(path: DataPath) {
    const LIMIT_PER_SERVER: usize = 4;
    const CLIENTS: usize = 40;
    let site = site(path, "", &format!("max_connections = {LIMIT_PER_SERVER}"));
    for _ in 0..3 {
        let held: Vec<ServerConnection> = thread::scope(|scope| {
            let connections: Vec<_> = (0..CLIENTS)
                .map(|_| scope.spawn(|| site.open_read()))
                .collect();
            let connections = connections
                .into_iter()
                .map(|connection| connection.join().unwrap());
            connections.filter_map(Result::ok).collect()
        });
        for server in 1..=3 {
            let at_server = held
                .iter()
                .filter(|connection| connection.server == server)
                .count();
            assert_eq!(at_server, LIMIT_PER_SERVER, "n{server}");
            assert_eq!(site.target(server as usize).open, LIMIT_PER_SERVER as u64);
        }
        drop(held);
        site.wait_until_all_closed();
    }
}

fn a_full_service_accepts_connections_again_when_one_ends(path: DataPath) {
    let site = site(path, "max_connections = 5", "");
    let mut held = open_connections(&site, 5);
    for attempt in 1..=3 {
        assert_eq!(site.open_read().unwrap_err(), path.rejection());
        let stats = site.balancer.stats().unwrap();
        assert_eq!(stats.packets("service_full"), attempt);
    }
    drop(held.pop());
    held.push(wait_for_connection(&site));
    assert_eq!(site.open_read().unwrap_err(), path.rejection());
    assert!(held.iter_mut().all(|connection| connection.ping().is_ok()));
    drop(held);
    site.wait_until_all_closed();
    assert_eq!(open_connections(&site, 5).len(), 5);
}

/// Returns true if the SYN of a new connection is dropped.
fn is_syn_dropped(site: &Site) -> bool {
    let target = Family::V4.read();
    site.client().enter(|| {
        // Time out before the SYN is retransmitted after one second.
        let attempt = Connection::open(target, Duration::from_millis(500));
        attempt.is_err_and(|error| Failure::from(error) == Failure::TimedOut)
    })
}

#[test]
fn with_on_full_drop_a_client_connects_when_there_is_room() {
    privileged!();
    let site = site(
        DataPath::Kernel,
        "max_connections = 2\non_full = \"drop\"",
        "",
    );
    let mut held = open_connections(&site, 2);
    assert!(is_syn_dropped(&site));
    let dropped = refused_count(&site);
    assert!(dropped >= 1);
    // The client retransmits its SYN and is accepted.
    thread::scope(|scope| {
        let waiting = scope.spawn(|| site.open_read());
        site.wait_for_stats("another SYN", |stats| {
            stats.packets("service_full") > dropped
        });
        drop(held.pop());
        waiting.join().unwrap().unwrap();
    });
}

fn without_a_target_clients_are_reset_or_dropped(path: DataPath) {
    for drops_syns in [false, true] {
        let keys = if drops_syns {
            "on_no_target = \"drop\""
        } else {
            ""
        };
        let mut site = site(path, keys, "");
        for id in 1..=3 {
            site.stop_server(id);
        }
        site.wait_for_readers(&[]);
        // The proxy gets a connection after the handshake, so it cannot drop the SYN.
        if drops_syns && path == DataPath::Kernel {
            assert!(is_syn_dropped(&site));
        } else {
            assert_eq!(site.open_read().unwrap_err(), path.rejection());
        }
        let stats = site.balancer.stats().unwrap();
        assert!(stats.packets("no_target") >= 1);
    }
}

/// Returns true if `lb` admits a connection from the calling thread's namespace. Each attempt must
/// send one SYN, so a long `syn_timeout` needs [`firewall::drop_retransmitted_syns`].
fn is_admitted(path: DataPath, target: SocketAddr, syn_timeout: Duration) -> bool {
    match path {
        DataPath::Kernel => Connection::open(target, syn_timeout).is_ok(),
        DataPath::Proxy => request_node_id(target).is_ok(),
    }
}

fn a_source_can_open_a_burst_of_connections_and_is_then_limited_to_its_rate(path: DataPath) {
    const BURST: u64 = 10;
    const RATE: u64 = 5;
    let site = Site::on(path)
        .spec(Spec::for_test(1).clients(2))
        .reads_from_all()
        .start_with(|configuration| {
            configuration.read_service = format!("source = {{ rate = {RATE}, burst = {BURST} }}");
        });
    let (clients, target) = (site.lab.clients(), Family::V4.read());
    for client in clients {
        firewall::drop_retransmitted_syns(client).unwrap();
    }
    let expect_burst = |client: usize| {
        for number in 1..=BURST {
            let is_open = clients[client].enter(|| is_admitted(path, target, WAIT_TIMEOUT));
            assert!(is_open, "connection {number} of client {client}");
        }
    };
    let begun = Instant::now();
    expect_burst(0);

    // Parallel attempts exceed the rate even if each one is slow. A late answer only lowers the
    // count, for which there is no lower bound.
    let mut opened = BURST;
    let is_limited = wait_until(WAIT_TIMEOUT, || {
        let open = move || is_admitted(path, target, Duration::from_millis(200));
        let attempts = Vec::from_iter((0..3 * BURST).map(|_| clients[0].background(open)));
        for attempt in attempts {
            opened += u64::from(attempt.join().unwrap());
        }
        site.balancer.stats().unwrap().packets("source_rate") > 0
    });
    let took = begun.elapsed();
    let opened_max = BURST + RATE * took.as_secs() + RATE;
    assert!(
        is_limited && opened <= opened_max,
        "{opened} connections in {took:?}"
    );

    // Other clients have their own limit.
    expect_burst(1);
    // After a pause, a full burst is possible again.
    thread::sleep(Duration::from_millis(1000 * BURST / RATE));
    expect_burst(0);
}

fn the_connection_limit_of_a_source_is_enforced(path: DataPath) {
    let mut site = Site::on(path)
        .spec(Spec::for_test(2).clients(2))
        .reads_from_all()
        .start_with(|configuration| {
            configuration.read_service = "source = { connections = 3 }".to_owned();
        });
    let any_address = Family::V4.unspecified();
    for end in [ServerConnection::abort, drop] {
        let mut held = open_connections(&site, 3);
        // A restarted agent must still count the open connections, which only the kernel keeps.
        if path == DataPath::Kernel {
            site.balancer.kill().unwrap();
            site.balancer.start_process().unwrap();
            site.wait_for_readers(&[1, 2]);
        }
        assert_eq!(site.open_read().unwrap_err(), path.rejection());
        let other_client = &site.lab.clients()[1];
        for _ in 0..3 {
            held.push(site.open_read_from(other_client, any_address, 0).unwrap());
        }
        assert_eq!(
            site.open_read_from(other_client, any_address, 0)
                .unwrap_err(),
            path.rejection()
        );
        end(held.remove(0));
        held.push(wait_for_connection(&site));
        assert_eq!(site.open_read().unwrap_err(), path.rejection());
        assert!(held.iter_mut().all(|connection| connection.ping().is_ok()));
        held.into_iter().for_each(end);
        site.wait_until_all_closed();
    }
    let rejected = site.balancer.stats().unwrap().packets("source_full");
    assert!(rejected >= 6, "{rejected}");
}

fn the_longest_matching_prefix_decides(path: DataPath) {
    for family in Family::BOTH {
        let (first, second) = (family.client(1), family.client(2));
        let host = |ip: IpAddr| format!("{ip}/{}", family.host_prefix_length());
        let network = match family {
            Family::V4 => "10.87.0.0/24",
            Family::V6 => "fd87::/64",
        };
        let (first_prefix, second_prefix) = (host(first), host(second));
        let site = Site::on(path)
            .spec(Spec::for_test(1).clients(2))
            .family(family)
            .start();
        for client in site.lab.clients() {
            firewall::drop_retransmitted_syns(client).unwrap();
        }
        for (keys, allowed) in [
            (format!("allow = [\"{first_prefix}\"]"), [true, false]),
            (format!("deny = [\"{first_prefix}\"]"), [false, true]),
            (
                format!("deny = [\"{network}\"]\nallow = [\"{second_prefix}\"]"),
                [false, true],
            ),
            (
                format!("allow = [\"{network}\"]\ndeny = [\"{second_prefix}\"]"),
                [true, false],
            ),
        ] {
            let mut configuration = site.configuration.clone();
            configuration.read_service.clone_from(&keys);
            site.balancer.write(&configuration).unwrap();
            site.balancer.reload().unwrap();
            let denied = || site.balancer.stats().unwrap().packets("denied");
            let before = denied();
            for (client, is_allowed) in site.lab.clients().iter().zip(allowed) {
                let target = family.read();
                let connected =
                    client.enter(|| is_admitted(path, target, Duration::from_millis(500)));
                assert_eq!(connected, is_allowed, "{keys}");
            }
            assert_eq!(denied(), before + 1, "{keys}");
            let message = format!(
                "have refused the client {}.",
                if allowed[0] { second } else { first }
            );
            let is_named = || site.balancer.lb(&["status"]).unwrap().contains(&message);
            assert!(wait_until(WAIT_TIMEOUT, is_named), "{keys}");
        }
    }
}
