//! Tests what a restart of the agent does to proxied connections, with and without a descriptor
//! store.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::Shutdown;
use std::time::Duration;

use lb_tests::balancer::{DataPath, WRITE_SERVICE};
use lb_tests::fake::ReportedRole;
use lb_tests::http::Connection;
use lb_tests::lab::address::{READ, VIP, WRITE};
use lb_tests::privileged;
use lb_tests::traffic::Failure;
use lb_tests::traffic::bulk::Transfer;
use lb_tests::traffic::steady_load::SteadyLoad;
use lb_tests::wait::wait_until;

use super::PROXY_MODE;
use crate::fixture::{Site, WAIT_TIMEOUT};
use crate::queue::QUEUE;

fn site(write_service: &str) -> Site {
    Site::on(DataPath::Proxy)
        .with_descriptor_store()
        .start_with(|configuration| configuration.write_service = write_service.to_owned())
}

/// Connects to the write service and sends a request, but does not wait for the response.
fn send_request(site: &Site) -> Connection {
    let connection = site
        .client()
        .enter(|| Connection::open(WRITE, WAIT_TIMEOUT));
    let mut connection = connection.unwrap();
    connection.send("GET", "/whoami", None).unwrap();
    connection
}

#[test]
fn restarts_under_load_lose_no_connection_and_refuse_none() {
    privileged!();
    let mut site = site("");
    let mut idle = site.connect().unwrap();
    let steady = SteadyLoad::start(site.client(), READ, 2);
    let transfer = Transfer::start(site.client(), WRITE, 1);
    for restart in 0..=3 {
        if restart > 0 {
            site.restart();
        }
        let received = transfer.received();
        assert!(steady.wait_for_more(20, WAIT_TIMEOUT));
        assert!(wait_until(WAIT_TIMEOUT, || transfer.received() > received));
        assert_eq!(idle.ping(), Ok(()), "restart {restart}");
    }
    transfer.stop().unwrap();
    assert_eq!(
        steady.stop().failures,
        BTreeMap::new(),
        "{}",
        site.balancer.output()
    );
    site.wait_for_proxied(1);
    let flows = site.lb_output(&["flows", "--service", WRITE_SERVICE]);
    assert!(flows.contains(&idle.client()), "{flows}");
    // A copy in the store would keep a connection open after the agent has closed it.
    idle.stream().shutdown(Shutdown::Write).unwrap();
    assert_eq!(idle.stream().read(&mut [0]).unwrap(), 0);
    site.wait_until_all_closed();
    assert!(wait_until(WAIT_TIMEOUT, || site
        .balancer
        .stored_descriptors()
        == 0));
}

/// The client sends without reading until all buffers in both directions are full, including those
/// of the proxy.
#[test]
fn a_restart_keeps_the_bytes_that_the_proxy_has_read_and_cannot_write() {
    privileged!();
    /// A prime, so that a lost or repeated block changes all later bytes.
    const PERIOD: usize = 251;
    const BYTES_MAX: usize = 1 << 28;
    let mut site = site("");
    for host in [site.client(), site.lab.balancer(), site.lab.node(1)] {
        for buffer in ["ipv4/tcp_rmem", "ipv4/tcp_wmem"] {
            host.set_sysctl(buffer, "4096 65536 131072").unwrap();
        }
    }
    let echo = site.connect().unwrap();
    let mut stream = echo.stream();
    let pattern: Vec<u8> = (0..PERIOD * 256).map(|at| (at % PERIOD) as u8).collect();
    stream
        .set_write_timeout(Some(Duration::from_millis(500)))
        .unwrap();
    let mut sent = 0;
    loop {
        match stream.write(&pattern[sent % PERIOD..]) {
            Ok(length) => sent += length,
            Err(error) if error.kind() == ErrorKind::WouldBlock => break,
            Err(error) => panic!("{error}"),
        }
        assert!(sent < BYTES_MAX, "the proxy buffers without a limit");
    }
    stream.shutdown(Shutdown::Write).unwrap();
    site.restart();
    site.restart();
    let mut received = Vec::new();
    stream.read_to_end(&mut received).unwrap();
    assert_eq!(received.len(), sent);
    let is_wrong = |(at, &byte): (usize, &u8)| byte != (at % PERIOD) as u8;
    assert_eq!(received.iter().enumerate().position(is_wrong), None);
}

#[test]
fn clients_that_wait_or_connect_during_a_restart_reach_the_next_leader() {
    privileged!();
    let mut site = site(QUEUE);
    site.depose(2);
    let waiting = send_request(&site);
    site.wait_for_status("the client waits", |status| status.waiting() == 1);
    site.stop_for_restart();
    let without_agent = send_request(&site);
    site.balancer.start_process().unwrap();
    site.wait_for_status("both clients wait", |status| status.waiting() == 2);
    site.set_role(2, ReportedRole::leader(2));
    for mut client in [waiting, without_agent] {
        assert_eq!(client.receive().unwrap().json()["node"], 2);
    }
}

#[test]
fn the_next_agent_resets_connections_to_a_leader_that_was_deposed_during_the_restart() {
    privileged!();
    let mut site = site("");
    let (writer, mut reader) = (site.connect().unwrap(), site.open_read().unwrap());
    site.stop_for_restart();
    site.set_role(1, ReportedRole::replica(2));
    site.set_role(2, ReportedRole::leader(2));
    site.balancer.start_process().unwrap();
    let read = writer.stream().read(&mut [0]);
    assert_eq!(read.map_err(Failure::from), Err(Failure::Reset));
    reader.ping().unwrap();
}

#[test]
fn connections_that_a_restart_has_kept_count_against_the_limits() {
    privileged!();
    let mut site = site("max_connections = 2");
    let [first, _second] = [(); 2].map(|()| site.connect().unwrap());
    site.restart();
    site.wait_for_all_targets();
    assert_eq!(site.connect().err(), Some(Failure::Reset));
    first.abort();
    assert!(wait_until(WAIT_TIMEOUT, || site.connect().is_ok()));
}

#[test]
fn the_vip_stays_for_the_next_agent_until_lb_detach_removes_it() {
    privileged!();
    let mut site = site("");
    let has_vip = |site: &Site| {
        site.nic("ip", &["address", "show", "dev"])
            .contains(&format!("{VIP}/32"))
    };
    site.restart();
    site.stop_for_restart();
    assert!(has_vip(&site));
    site.balancer.detach().unwrap();
    assert!(!has_vip(&site));
}

#[test]
fn beside_the_kernel_proxied_connections_survive_a_restart_but_not_a_kill() {
    privileged!();
    let mut site = Site::builder()
        .with_descriptor_store()
        .start_with(|configuration| configuration.write_service = PROXY_MODE.to_owned());
    let (mut proxied, mut in_kernel) = (site.connect().unwrap(), site.open_read().unwrap());
    proxied.ping().unwrap();
    assert!(site.balancer.terminate().unwrap().success());
    site.balancer.start_process().unwrap();
    site.wait_for_all_targets();
    proxied.ping().unwrap();
    in_kernel.ping().unwrap();

    assert!(wait_until(WAIT_TIMEOUT, || site
        .balancer
        .stored_descriptors()
        == 0));
    site.balancer.kill().unwrap();
    assert_eq!(proxied.ping(), Err(Failure::Reset));
    in_kernel.ping().unwrap();
    site.balancer.start_process().unwrap();
    site.wait_for_all_targets();
    site.connect().unwrap().ping().unwrap();
    site.wait_for_stats("only the kernel's connection is open", |stats| {
        stats.targets.iter().map(|target| target.open).sum::<u64>() == 1
    });
}
