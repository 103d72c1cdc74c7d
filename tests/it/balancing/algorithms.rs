//! Tests server selection with each algorithm.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, TcpStream};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use lb_tests::balancer::{Configuration, DataPath, READ_SERVICE};
use lb_tests::cluster::API_PORT;
use lb_tests::lab::address::Family;
use lb_tests::lab::{NIC, Namespace, address};
use lb_tests::traffic::congestion::Congestion;
use lb_tests::traffic::steady_load::SteadyLoad;
use lb_tests::wait::wait_until;

use crate::fixture::{ServerConnection, Site, WAIT_TIMEOUT, test_each_data_path};

fn site(path: DataPath, service: &str, weights: [u32; 3]) -> Site {
    Site::on(path)
        .reads_from_all()
        .start_with(|configuration| set_weights(configuration, service, weights))
}

fn set_weights(configuration: &mut Configuration, service: &str, weights: [u32; 3]) {
    configuration.read_service = service.to_owned();
    for (server, weight) in configuration.servers.iter_mut().zip(weights) {
        server.keys = format!("weight = {weight}");
    }
}

test_each_data_path!(
    round_robin_follows_the_weights_exactly,
    random_follows_the_weights_approximately,
    source_hash_selects_the_same_server_for_all_ports_of_a_client,
    affinity_keeps_clients_on_their_server_until_it_expires,
    least_connections_prefers_servers_with_fewer_connections,
    least_latency_uses_every_server,
    least_latency_prefers_faster_servers: Tbf
);

fn round_robin_follows_the_weights_exactly(path: DataPath) {
    for weights in [[3, 2, 1], [5, 3, 2]] {
        let site = site(path, r#"algorithm = "round-robin""#, weights);
        let cycle: u32 = weights.iter().sum();
        let cycles = 30;
        let exact_shares = (1..).zip(weights.map(|weight| weight as usize * cycles));
        let shares = site.connections_by_server(cycle as usize * cycles);
        assert_eq!(shares, exact_shares.collect::<BTreeMap<_, _>>());
    }
}

fn random_follows_the_weights_approximately(path: DataPath) {
    const CALLS: usize = 600;
    let site = site(path, r#"algorithm = "random""#, [3, 2, 1]);
    let mut order = Vec::new();
    for _ in 0..CALLS {
        let connection = site.open_read().unwrap();
        order.push(connection.server);
        connection.abort();
    }
    for (server, weight) in [(1, 3), (2, 2), (3, 1)] {
        let expected = CALLS * weight / 6;
        let count = order.iter().filter(|&&selected| selected == server).count();
        // The tolerance is five standard deviations of the largest share.
        assert!(count.abs_diff(expected) < 62, "n{server}: {count}");
    }
    // Unlike with round robin, the order must not repeat.
    let (first, second) = order.split_at(CALLS / 2);
    assert_ne!(first, second);
}

/// The last octets of additional client addresses.
const SOURCES: [u8; 24] = {
    let mut sources = [0; 24];
    let mut index = 0;
    while index < sources.len() {
        sources[index] = 150 + index as u8;
        index += 1;
    }
    sources
};

fn source(last_octet: u8) -> IpAddr {
    Ipv4Addr::new(10, 87, 0, last_octet).into()
}

fn add_client_addresses(client: &Namespace) {
    for last_octet in SOURCES {
        let address = format!("{}/24", source(last_octet));
        let mut command = Command::new("ip");
        command.args(["-n", client.name(), "addr", "add", &address, "dev", NIC]);
        assert!(command.status().unwrap().success());
    }
}

/// Returns the server for each source address. Each connection uses a new port.
fn servers_by_source(site: &Site) -> BTreeMap<u8, u64> {
    let server_of = |last_octet| {
        let connection = site
            .open_read_from(site.client(), source(last_octet), 0)
            .unwrap();
        let server = connection.server;
        connection.abort();
        (last_octet, server)
    };
    SOURCES.into_iter().map(server_of).collect()
}

fn source_hash_selects_the_same_server_for_all_ports_of_a_client(path: DataPath) {
    let mut site = site(path, r#"algorithm = "source-hash""#, [1, 1, 1]);
    add_client_addresses(site.client());
    let initial = servers_by_source(&site);
    for _ in 0..5 {
        assert_eq!(servers_by_source(&site), initial);
    }
    for server in [1, 2, 3] {
        let clients = initial
            .values()
            .filter(|&&selected| selected == server)
            .count();
        assert!(clients > 0, "n{server} gets no connections: {initial:?}");
    }

    site.stop_server(3);
    site.wait_for_readers(&[1, 2]);
    let without_n3 = servers_by_source(&site);
    let needlessly_moved = initial
        .iter()
        .filter(|(client, server)| **server != 3 && without_n3[*client] != **server);
    assert!(
        needlessly_moved.count() <= 1,
        "before: {initial:?}, after: {without_n3:?}"
    );

    site.start_server(3);
    site.wait_for_readers(&[1, 2, 3]);
    assert_eq!(servers_by_source(&site), initial);
}

fn affinity_keeps_clients_on_their_server_until_it_expires(path: DataPath) {
    let service = |affinity: &str| format!("algorithm = 'source-hash'\naffinity = '{affinity}'");
    let mut site = site(path, &service("5m"), [1, 1, 1]);
    add_client_addresses(site.client());
    let initial = servers_by_source(&site);
    assert!(initial.values().any(|&server| server == 3), "{initial:?}");

    // Clients are moved if their server is down.
    site.stop_server(3);
    site.wait_for_readers(&[1, 2]);
    let without_n3 = servers_by_source(&site);
    assert!(
        without_n3.values().all(|&server| server != 3),
        "{without_n3:?}"
    );
    site.start_server(3);
    site.wait_for_readers(&[1, 2, 3]);
    assert_eq!(servers_by_source(&site), without_n3);

    let set_affinity = |affinity| {
        let mut configuration = site.configuration.clone();
        configuration.read_service = service(affinity);
        site.balancer.write(&configuration).unwrap();
        site.balancer.reload().unwrap();
    };
    // The affinity ends with its timeout, and not with the reload that shortens the timeout.
    set_affinity("1m");
    assert_eq!(servers_by_source(&site), without_n3);
    set_affinity("1s");
    thread::sleep(Duration::from_millis(1500));
    assert_eq!(servers_by_source(&site), initial);
}

fn least_connections_prefers_servers_with_fewer_connections(path: DataPath) {
    const HELD: usize = 40;
    const CALLS: usize = 180;
    let site = site(path, r#"algorithm = "least-connections""#, [1, 1, 1]);
    let mut held: Vec<ServerConnection> = Vec::new();
    while held.len() < HELD {
        let connection = site.open_read().unwrap();
        if connection.server == 1 {
            held.push(connection);
        } else {
            connection.abort();
        }
    }
    site.wait_for_stats("only the held connections are open", |stats| {
        stats.targets.iter().map(|target| target.open).sum::<u64>() == HELD as u64
    });
    assert_eq!(site.target(1).open, HELD as u64);
    let shares = site.connections_by_server(CALLS);
    // The algorithm compares two random servers, so the busy server gets one in nine connections.
    // With a random selection, it would get one in three.
    let at_busy_server = shares.get(&1).copied().unwrap_or(0);
    assert!(at_busy_server < CALLS * 2 / 9, "{shares:?}");
    assert!(held.iter_mut().all(|connection| connection.ping().is_ok()));
    drop(held);
    site.wait_until_all_closed();
}

fn connection_counts_return_to_zero_after_servers_go_down_and_up(path: DataPath) {
    const CONNECTIONS: usize = 1500;
    let mut site = site(path, r#"algorithm = "least-connections""#, [3, 2, 1]);
    let load = SteadyLoad::start(site.client(), address::READ, 4);
    let mut held: Vec<ServerConnection> = Vec::new();
    for server in [1, 2, 3, 1, 2, 3] {
        let other_servers: Vec<usize> = (1..=3).filter(|&id| id != server).collect();
        held.extend((0..20).filter_map(|_| site.open_read().ok()));
        assert!(load.wait_for_more(CONNECTIONS / 6, WAIT_TIMEOUT));
        site.stop_server(server);
        site.wait_for_readers(&other_servers);
        assert!(load.wait_for_more(CONNECTIONS / 6, WAIT_TIMEOUT));
        site.start_server(server);
        site.wait_for_readers(&[1, 2, 3]);
    }
    let answers = load.stop();
    println!(
        "{} short connections: {:?}",
        answers.total(),
        answers.failures
    );
    // Connections that were not reset are still open and must be counted.
    held.retain_mut(|connection| connection.ping().is_ok());
    let alive = held.len() as u64;
    site.wait_for_stats(&format!("{alive} open connections"), |stats| {
        stats.targets.iter().map(|target| target.open).sum::<u64>() == alive
    });
    drop(held);
    site.wait_until_all_closed();
    let service = site.balancer.stats().unwrap().service(READ_SERVICE);
    assert!(service.connections >= CONNECTIONS as u64, "{service:?}");
}

fn least_latency_uses_every_server(path: DataPath) {
    let site = site(path, r#"algorithm = "least-latency""#, [1, 1, 1]);
    let all_are_used = wait_until(WAIT_TIMEOUT, || site.connections_by_server(30).len() == 3);
    assert!(all_are_used, "a server gets no connections");
    site.wait_until_all_closed();
}

/// Returns the median time in which a server accepts a direct connection.
fn median_connect_time(site: &Site, id: usize) -> Duration {
    let at = site.lab.node_address(Family::V4, id);
    let time_connect = |_| {
        let begun = Instant::now();
        let accepted = TcpStream::connect((at, API_PORT));
        assert!(accepted.is_ok(), "{accepted:?}");
        begun.elapsed()
    };
    let mut took: Vec<_> = site.client().enter(|| (0..9).map(time_connect).collect());
    took.sort();
    took[took.len() / 2]
}

fn least_latency_prefers_faster_servers(path: DataPath) {
    const CALLS: usize = 180;
    let site = Site::on(path).reads_from_all().start_with(|configuration| {
        configuration.read_service = r#"algorithm = "least-latency""#.to_owned();
        // Allow for slow checks through a congested link.
        configuration.check = r#"interval = "2s", timeout = "2s", rise = 1, fall = 10"#.to_owned();
    });
    let client = Family::V4.client(1);
    let congestion = Congestion::start(site.lab.node(1), client).unwrap();
    // Wait until the link's queue has filled. Compare n1 with n2 instead of a fixed time, because
    // all servers are slow to accept connections on a busy machine.
    let congested = wait_until(WAIT_TIMEOUT, || {
        let [slow, quick] = [1, 2].map(|id| median_connect_time(&site, id));
        println!("n1 accepts after {slow:?}, n2 after {quick:?}");
        slow > quick * 4
    });
    assert!(congested, "n1 is not slower than n2");
    // `lb` uses the latency from before the congestion until a connection to n1 gives it a new
    // measurement.
    let is_used = wait_until(WAIT_TIMEOUT, || {
        site.connections_by_server(10).contains_key(&1)
    });
    assert!(is_used, "n1 gets no connections");
    // The algorithm compares two random servers, so the slow server gets one in nine connections.
    // With a random selection, it would get one in three, and practically never fewer than one in
    // six. Repeat the measurement, because another server may have been slow for a moment on a busy
    // machine.
    let avoided = wait_until(WAIT_TIMEOUT, || {
        let shares = site.connections_by_server(CALLS);
        println!("{shares:?}");
        shares.get(&1).copied().unwrap_or(0) < CALLS / 6
    });
    assert!(
        avoided,
        "n1 is slow, but gets as many connections as the others"
    );

    // The server is used again when it is as fast as the others.
    drop(congestion);
    let is_used = wait_until(WAIT_TIMEOUT, || {
        let shares = site.connections_by_server(30);
        shares.get(&1).is_some_and(|&share| share >= 7)
    });
    assert!(
        is_used,
        "n1 is as fast as the others, but gets fewer connections"
    );
}

mod variants {
    use super::*;

    test_each_data_path!(connection_counts_return_to_zero_after_servers_go_down_and_up);
}
