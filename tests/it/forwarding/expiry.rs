//! Tests the expiry of idle connections, of unfinished handshakes, and of flows that have lost the
//! flow of their other direction, over IPv4 and IPv6.

use std::io::{self, ErrorKind, Read as _};
use std::sync::mpsc;
use std::time::Duration;

use lb_bench::flows::open_pinned_table;
use lb_common::tables::flow::{Direction, Flow, FlowKey};
use lb_common::wire::addr::{Address, Ipv4, Ipv6};
use lb_tests::lab::address::Family;
use lb_tests::privileged;
use lb_tests::traffic::Failure;
use lb_tests::traffic::flood::{Flood, Plan};
use lb_tests::wait::wait_until;

use crate::fixture::{Site, WAIT_TIMEOUT};

fn site(family: Family, top: &str, write_service: &str) -> Site {
    Site::builder().family(family).start_with(|lb| {
        lb.top = top.to_owned();
        lb.write_service = write_service.to_owned();
    })
}

/// Returns the number of connections in this state in `lb flows`.
fn count_in_state(site: &Site, state: &str) -> usize {
    let flows = site.balancer.flows().unwrap().flows;
    flows.iter().filter(|flow| flow.state == state).count()
}

#[test]
fn both_ends_of_an_idle_connection_are_reset() {
    privileged!();
    for family in Family::BOTH {
        let (sender, server_errors) = mpsc::channel();
        let site = Site::builder()
            .family(family)
            .leader_serves(move |mut stream| {
                let result = io::copy(&mut stream.try_clone()?, &mut stream);
                let _ = sender.send(result.map_err(|error| error.kind()));
                Ok(())
            })
            .start_with(|lb| lb.write_service = "idle_timeout = \"4s\"".to_owned());
        let mut idle = site.connect().unwrap();
        idle.ping().unwrap();
        // Neither end sends anything.
        let client = idle.stream().read(&mut [0]).map_err(|error| error.kind());
        assert_eq!(client, Err(ErrorKind::ConnectionReset));
        let server = server_errors.recv_timeout(WAIT_TIMEOUT).unwrap();
        assert_eq!(server, Err(ErrorKind::ConnectionReset));
        let is_removed = wait_until(WAIT_TIMEOUT, || count_in_state(&site, "stale") == 0);
        assert!(is_removed, "{:?}", site.balancer.flows());
    }
}

#[test]
fn unfinished_handshakes_expire_and_connections_do_not() {
    privileged!();
    const HANDSHAKES: u64 = 40;
    for family in Family::BOTH {
        let site = site(family, "", "");
        let mut open = site.connect().unwrap();
        open.ping().unwrap();
        let plan = Plan {
            target: family.write(),
            rate: 10_000,
            count_max: HANDSHAKES,
            duration_max: WAIT_TIMEOUT,
            seed: 3,
        };
        let flood = Flood::start(site.client(), site.lab.balancer(), &plan).unwrap();
        assert_eq!(flood.wait().unwrap().sent, HANDSHAKES);
        let opening = count_in_state(&site, "opening");
        assert_eq!(opening as u64, HANDSHAKES, "{:?}", site.balancer.flows());
        let mut configuration = site.configuration.clone();
        configuration.top = "timeouts = { half_open = \"1s\" }".to_owned();
        site.balancer.write(&configuration).unwrap();
        site.balancer.reload().unwrap();
        let has_expired = wait_until(WAIT_TIMEOUT, || count_in_state(&site, "opening") == 0);
        assert!(has_expired, "{:?}", site.balancer.flows());
        assert_eq!(count_in_state(&site, "established"), 1);
        open.ping().unwrap();
    }
}

#[test]
fn ports_of_closed_connections_are_reused_without_an_agent() {
    privileged!();
    const PORTS: usize = 100;
    let top = "snat = { ports = \"20000-20099\" }\ntimeouts = { fin = \"1s\" }";
    for family in Family::BOTH {
        let mut site = site(family, top, "");
        let mut open = site.connect().unwrap();
        site.balancer.kill().unwrap();
        for connection in 0..PORTS * 5 / 2 {
            let connected = site.connect().and_then(|mut echo| echo.ping());
            assert_eq!(connected, Ok(()), "connection {connection}");
            // With this delay, at most half of the ports are used within the `fin` timeout of 1 s.
            std::thread::sleep(Duration::from_millis(20));
        }
        open.ping().unwrap();
    }
}

/// Removes one flow of a connection, as if the agent had been killed after it removed the first of
/// the two flows.
fn remove_one_flow<A: Address>(family: Family, suffix: &str) {
    let site = site(family, "timeouts = { fin = \"1s\" }", "");
    let mut intact = site.connect().unwrap();
    let mut damaged = site.connect().unwrap();
    for echo in [&mut intact, &mut damaged] {
        echo.ping().unwrap();
    }
    let pins = site.balancer.pins().unwrap();
    let flows = open_pinned_table::<A, Flow<A>>(&pins, "FLOW", suffix).unwrap();
    let port = damaged.stream().local_addr().unwrap().port();
    let is_damaged_forward_flow = |key: &FlowKey<A>, flow: &Flow<A>| {
        flow.direction() == Direction::Forward && key.source_port.number() == port
    };
    let entries = || flows.iter().collect::<Vec<_>>();
    let all = entries();
    let (forward, _) = all
        .iter()
        .find(|(key, flow)| is_damaged_forward_flow(key, flow))
        .unwrap();
    assert_eq!(all.len(), 4);
    assert!(flows.remove(forward));

    let has_expired = wait_until(WAIT_TIMEOUT, || entries().len() == 2);
    assert!(has_expired, "{:?}", entries());
    // Wait longer than the timeout of an unpaired flow. The intact connection must survive this.
    std::thread::sleep(Duration::from_secs(2));
    intact.ping().unwrap();
    assert_eq!(damaged.ping().unwrap_err(), Failure::Reset);
}

mod variants {
    use super::*;

    #[test]
    fn an_idle_connection_can_be_removed_without_a_reset() {
        privileged!();
        for family in Family::BOTH {
            let write_service = "idle_timeout = \"4s\"\non_idle = \"remove\"";
            let mut site = site(family, "", write_service);
            let mut idle = site.connect().unwrap();
            let mut busy = site.connect().unwrap();
            idle.ping().unwrap();
            let is_listed = |site: &Site, client: &str| {
                let flows = site.balancer.flows().unwrap().flows;
                flows.iter().any(|flow| flow.client == client)
            };
            assert!(is_listed(&site, &idle.client()));
            let has_expired = wait_until(WAIT_TIMEOUT, || {
                busy.ping().unwrap();
                !is_listed(&site, &idle.client())
            });
            assert!(has_expired, "{:?}", site.balancer.flows());
            assert!(is_listed(&site, &busy.client()));
            let before = site.balancer.stats().unwrap().packets("unknown_flow");
            assert_eq!(idle.ping().unwrap_err(), Failure::Reset);
            let after = site.balancer.stats().unwrap().packets("unknown_flow");
            assert!(after > before);
            busy.ping().unwrap();
            assert!(site.balancer.terminate().unwrap().success());
        }
    }

    #[test]
    fn a_flow_without_its_pair_is_removed_and_complete_connections_are_not() {
        privileged!();
        remove_one_flow::<Ipv4>(Family::V4, "V4");
        remove_one_flow::<Ipv6>(Family::V6, "V6");
    }
}
