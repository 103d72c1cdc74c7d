//! Expiry of idle connections, unfinished handshakes and single flows, over IPv4 and IPv6.

use std::io::{self, ErrorKind, Read as _};
use std::sync::mpsc;
use std::time::Duration;

use lb_bench::flows::open_pinned_table;
use lb_common::tables::flow::{Direction, Flow, FlowKey};
use lb_common::wire::addr::{Address, Ipv4, Ipv6};
use lb_tests::balancer::Hook;
use lb_tests::lab::address::Family;
use lb_tests::privileged;
use lb_tests::traffic::Failure;
use lb_tests::traffic::flood::{Flood, Plan};
use lb_tests::wait::wait_until;

use super::{Site, WAIT_TIMEOUT, spec_for};

fn site(family: Family, top: &str, write_service: &str) -> Site {
    Site::in_family(family, &spec_for(Hook::Native), Hook::Native, |lb| {
        lb.top = top.to_owned();
        lb.write_service = write_service.to_owned();
    })
}

/// Returns the number of connections in this state in `lb flows`.
fn listed(site: &Site, state: &str) -> usize {
    let flows = site.balancer.flows().unwrap().flows;
    flows.iter().filter(|flow| flow.state == state).count()
}

#[test]
fn both_ends_of_an_idle_connection_are_reset() {
    privileged!();
    for family in Family::BOTH {
        let (sender, server_errors) = mpsc::channel();
        let site = Site::in_family_with_leader(
            family,
            |lb| lb.write_service = "idle_timeout = \"1s\"".to_owned(),
            move |mut stream| {
                let result = io::copy(&mut stream.try_clone()?, &mut stream);
                let _ = sender.send(result.map_err(|error| error.kind()));
                Ok(())
            },
        );
        let mut idle = site.connect().unwrap();
        idle.ping().unwrap();
        // Neither end sends anything.
        let client = idle.stream().read(&mut [0]).map_err(|error| error.kind());
        assert_eq!(client, Err(ErrorKind::ConnectionReset));
        let server = server_errors.recv_timeout(WAIT_TIMEOUT).unwrap();
        assert_eq!(server, Err(ErrorKind::ConnectionReset));
        let is_removed = wait_until(WAIT_TIMEOUT, || listed(&site, "stale") == 0);
        assert!(is_removed, "{:?}", site.balancer.flows());
    }
}

#[test]
fn an_idle_connection_can_be_removed_without_a_reset() {
    privileged!();
    for family in Family::BOTH {
        let write_service = "idle_timeout = \"1s\"\non_idle = \"remove\"";
        let mut site = site(family, "", write_service);
        let mut idle = site.connect().unwrap();
        let mut busy = site.connect().unwrap();
        idle.ping().unwrap();
        let listed = |site: &Site, client: &str| {
            let flows = site.balancer.flows().unwrap().flows;
            flows.iter().any(|flow| flow.client == client)
        };
        assert!(listed(&site, &idle.client()));
        let forgotten = wait_until(WAIT_TIMEOUT, || {
            busy.ping().unwrap();
            !listed(&site, &idle.client())
        });
        assert!(forgotten, "{:?}", site.balancer.flows());
        assert!(listed(&site, &busy.client()));
        let before = site.balancer.stats().unwrap().packets("unknown_flow");
        assert_eq!(idle.ping().unwrap_err(), Failure::Reset);
        let after = site.balancer.stats().unwrap().packets("unknown_flow");
        assert!(after > before);
        busy.ping().unwrap();
        assert!(site.balancer.terminate().unwrap().success());
    }
}

#[test]
fn unfinished_handshakes_expire_and_connections_do_not() {
    privileged!();
    const HANDSHAKES: u64 = 40;
    for family in Family::BOTH {
        let site = site(family, "timeouts = { half_open = \"1s\" }", "");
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
        let opening = listed(&site, "opening");
        assert_eq!(opening as u64, HANDSHAKES, "{:?}", site.balancer.flows());
        let forgotten = wait_until(WAIT_TIMEOUT, || listed(&site, "opening") == 0);
        assert!(forgotten, "{:?}", site.balancer.flows());
        assert_eq!(listed(&site, "established"), 1);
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
            // With this delay, one second has half as many connections as there are ports.
            std::thread::sleep(Duration::from_millis(20));
        }
        open.ping().unwrap();
    }
}

#[test]
fn a_flow_without_its_pair_is_removed_and_complete_connections_are_not() {
    privileged!();
    remove_one_flow::<Ipv4>(Family::V4, "V4");
    remove_one_flow::<Ipv6>(Family::V6, "V6");
}

/// Removes one flow of a connection, as if the agent was killed between the removal of the two.
fn remove_one_flow<A: Address>(family: Family, suffix: &str) {
    let site = site(family, "timeouts = { fin = \"1s\" }", "");
    let mut whole = site.connect().unwrap();
    let mut halved = site.connect().unwrap();
    for echo in [&mut whole, &mut halved] {
        echo.ping().unwrap();
    }
    let pins = site.balancer.pins().unwrap();
    let flows = open_pinned_table::<A, Flow<A>>(&pins, "FLOW", suffix).unwrap();
    let port = halved.stream().local_addr().unwrap().port();
    let of_halved = |key: &FlowKey<A>, flow: &Flow<A>| {
        flow.direction() == Direction::Forward && key.source_port.number() == port
    };
    let entries = || flows.iter().collect::<Vec<_>>();
    let all = entries();
    let (forward, _) = all.iter().find(|(key, flow)| of_halved(key, flow)).unwrap();
    assert_eq!(all.len(), 4);
    assert!(flows.remove(forward));

    let forgotten = wait_until(WAIT_TIMEOUT, || entries().len() == 2);
    assert!(forgotten, "{:?}", entries());
    // Longer than the timeout of a single flow.
    std::thread::sleep(Duration::from_secs(2));
    whole.ping().unwrap();
    assert_eq!(halved.ping().unwrap_err(), Failure::Reset);
}
