//! Tests refused connections (no service, no source port, full table), and half-closed connections.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr};
use std::sync::{Mutex, mpsc};

use lb_tests::balancer::{DataPath, Hook, READ_SERVICE, WRITE_SERVICE};
use lb_tests::lab::address::{self, Family};
use lb_tests::privileged;
use lb_tests::traffic::{Failure, bulk};
use lb_tests::wait::wait_until;

use crate::fixture::{Echo, Site, WAIT_TIMEOUT, spec_for, test_each_data_path};

#[test]
fn a_vip_port_without_a_service_is_refused_by_the_host() {
    privileged!();
    let site = Site::start(|_| {});
    let target = SocketAddr::new(Family::V4.vip(), 8082);
    let any_address = SocketAddr::new(Family::V4.unspecified(), 0);
    let before = site.balancer.stats().unwrap();
    let outcome = site.client().enter(|| Echo::connect(any_address, target));
    assert_eq!(outcome.unwrap_err(), Failure::Refused);
    let after = site.balancer.stats().unwrap();
    assert!(after.packets("not_ours") > before.packets("not_ours"));
    for service in [WRITE_SERVICE, READ_SERVICE] {
        assert_eq!(after.service(service), before.service(service));
    }
}

#[test]
fn connections_are_refused_while_all_source_ports_are_in_use() {
    privileged!();
    let mut site = Site::start(|configuration| {
        // A probe of the path check would hold one of the few ports for a moment.
        configuration.top = "path_check = false\nsnat = { ports = \"20000-20003\" }".to_owned();
        // This timeout also limits how long the port of a reset connection is kept.
        configuration.write_service = "idle_timeout = \"5s\"".to_owned();
    });
    // Each client port is mapped to a different source port.
    let mut connections: Vec<Echo> = (30_000..30_004)
        .map(|port| site.connect_from(port).unwrap())
        .collect();
    for attempt in 1..=3 {
        assert_eq!(site.connect_from(30_004).unwrap_err(), Failure::Refused);
        let stats = site.balancer.stats().unwrap();
        assert_eq!(stats.packets("ports_exhausted"), attempt);
        assert_eq!(stats.service(WRITE_SERVICE).refused, attempt);
    }
    assert!(connections.iter_mut().all(|open| open.ping().is_ok()));

    // The same client port can be reused immediately.
    connections.remove(0).abort();
    site.connect_from(30_000).unwrap().abort();
    // Another client can use the source port after the timeout.
    let freed = wait_until(WAIT_TIMEOUT, || {
        assert!(connections.iter_mut().all(|open| open.ping().is_ok()));
        site.connect_from(30_004)
            .is_ok_and(|mut open| open.ping().is_ok())
    });
    assert!(freed, "the port of a closed connection was not released");
    assert!(site.balancer.terminate().unwrap().success());
}

#[test]
fn a_full_table_refuses_new_connections_and_keeps_established_ones() {
    privileged!();
    const TABLE_SIZE: u16 = 16;
    let site = Site::start(|configuration| {
        configuration.top = format!("limits = {{ connections = {TABLE_SIZE} }}");
    });
    let expect_logged_once = |notice| site.balancer.expect_log_count(notice, 1);
    let mut open: Vec<Echo> = (30_000..30_000 + TABLE_SIZE)
        .map(|port| site.connect_from(port).unwrap())
        .collect();
    assert!(open.iter_mut().all(|open| open.ping().is_ok()));
    expect_logged_once("connection table is nearly full");
    for attempt in 1..=5 {
        // `lb` may only reject the last ACK of the handshake. The client has then already received
        // the SYN+ACK, and sees a reset instead of a refusal.
        let outcome = site.connect().and_then(|mut one_more| one_more.ping());
        assert!(
            matches!(outcome, Err(Failure::Refused | Failure::Reset)),
            "{outcome:?}"
        );
        let stats = site.balancer.stats().unwrap();
        assert_eq!(stats.packets("table_full"), attempt);
        let write = stats.service(WRITE_SERVICE);
        assert_eq!(
            (write.connections, write.refused),
            (TABLE_SIZE.into(), attempt)
        );
    }
    assert!(open.iter_mut().all(|open| open.ping().is_ok()));

    // The same client port can be reused immediately, with the same table entry.
    open.remove(0).abort();
    site.connect_from(30_000).unwrap().ping().unwrap();

    expect_logged_once("connection table is full, and new connections are refused");
    site.balancer
        .expect_log_count("connection table has room again", 0);
    open.into_iter().for_each(Echo::abort);
    expect_logged_once("connection table has room again");
    expect_logged_once("connection table is nearly full");
}

test_each_data_path!(
    a_client_that_has_finished_sending_still_receives,
    a_server_that_has_finished_sending_still_receives,
);

fn a_client_that_has_finished_sending_still_receives(path: DataPath) {
    let site = Site::on(path).start();
    let echo = site.connect().unwrap();
    let mut stream = echo.stream();
    stream.write_all(b"all that I have").unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    let mut received = String::new();
    stream.read_to_string(&mut received).unwrap();
    assert_eq!(received, "all that I have");
    bulk::echo(site.client(), address::WRITE, 1 << 20, 1).unwrap();
}

fn a_server_that_has_finished_sending_still_receives(path: DataPath) {
    let (sender, received) = mpsc::channel();
    let sender = Mutex::new(sender);
    let greet_and_listen = move |mut stream: std::net::TcpStream| {
        stream.write_all(b"speak")?;
        stream.shutdown(Shutdown::Write)?;
        let mut text = String::new();
        let length = stream.read_to_string(&mut text)?;
        let _ = sender.lock().unwrap().send((length, text));
        Ok(())
    };
    let spec = spec_for(Hook::Native);
    let site = Site::on(path)
        .spec(spec)
        .leader_serves(greet_and_listen)
        .start();
    let any_address = SocketAddr::new(Family::V4.unspecified(), 0);
    let client = site
        .client()
        .enter(|| Echo::connect(any_address, Family::V4.write()))
        .unwrap();
    let mut stream = client.stream();
    let mut greeting = String::new();
    stream.read_to_string(&mut greeting).unwrap();
    assert_eq!(greeting, "speak");
    let message = "word ".repeat(20_000);
    stream.write_all(message.as_bytes()).unwrap();
    let state = |site: &Site| {
        let flows = site.balancer.flows().unwrap().flows;
        let mut own_flows = flows
            .into_iter()
            .filter(|flow| flow.client == client.client());
        own_flows.next().map(|flow| flow.state)
    };
    assert_eq!(state(&site).as_deref(), Some("closing"));
    stream.shutdown(Shutdown::Write).unwrap();
    let (length, text) = received.recv_timeout(WAIT_TIMEOUT).unwrap();
    assert_eq!(length, message.len());
    assert!(text == message);
    // Only the kernel keeps an entry for late packets.
    let last_state = (path == DataPath::Kernel).then_some("closed");
    assert!(wait_until(WAIT_TIMEOUT, || state(&site).as_deref() == last_state));
}
