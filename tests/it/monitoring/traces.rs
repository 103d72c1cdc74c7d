//! `lb trace` must predict the result of a connection, for each reason for which a new connection
//! can be rejected.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use lb_tests::balancer::{Balancer, TraceResult};
use lb_tests::http::Connection;
use lb_tests::lab::address::Family;
use lb_tests::lab::{Spec, firewall};
use lb_tests::privileged;
use lb_tests::traffic::Failure;
use lb_tests::wait::wait_until;

use crate::fixture::{ServerConnection, Site, WAIT_TIMEOUT};

const READ: &str = "kv-read";
/// A client port that the kernel does not assign to other connections in these tests.
const PORT: u16 = 20_000;

/// Starts a site with one server and additional configuration lines: `top` at the top level,
/// `service` for the read service, and `server` for the server.
fn site(top: &str, service: &str, server: &str) -> Site {
    Site::builder()
        .spec(Spec::for_test(1))
        .reads_from_all()
        .start_with(|configuration| {
            configuration.top = top.to_owned();
            configuration.read_service = service.to_owned();
            configuration.servers[0].keys = server.to_owned();
        })
}

fn client() -> IpAddr {
    Family::V4.client(1)
}

fn trace(balancer: &Balancer, port: u16) -> TraceResult {
    let client = SocketAddr::new(client(), port);
    balancer.trace(&client.to_string(), READ).unwrap()
}

/// Opens a real connection.
fn connect(site: &Site) -> Result<(), Failure> {
    let open = || Connection::open(Family::V4.read(), Duration::from_millis(500));
    site.client().enter(open).map(drop).map_err(Failure::from)
}

#[test]
fn a_drop_by_the_rate_limit_is_predicted() {
    privileged!();
    let site = site("", "source = { rate = 1, burst = 1 }", "");
    // The limit ends after a second, so each trace follows a connection that has just used it up.
    let is_predicted = wait_until(WAIT_TIMEOUT, || {
        let _ = connect(&site);
        let traced = trace(&site.balancer, PORT);
        (traced.reason.as_deref(), &traced.outcome[..]) == (Some("source_rate"), "dropped")
    });
    assert!(is_predicted);
    let is_dropped = wait_until(WAIT_TIMEOUT, || connect(&site) == Err(Failure::TimedOut));
    assert!(is_dropped);
    assert!(site.balancer.stats().unwrap().packets("source_rate") > 0);
}

#[test]
fn the_server_and_source_port_are_predicted() {
    privileged!();
    for algorithm in ["maglev", "source-hash", "round-robin"] {
        let mut site = Site::builder()
            .reads_from_all()
            .start_with(|configuration| {
                configuration.read_service = format!("algorithm = \"{algorithm}\"");
            });
        for port in PORT..PORT + 6 {
            let traced = trace(&site.balancer, port);
            assert_eq!(traced.code, 0, "{traced:?}");
            let connection = site
                .open_read_from(&site.client().clone(), client(), port)
                .unwrap();
            let server = traced.server.as_ref().unwrap();
            assert_eq!(
                server.name,
                format!("n{}", connection.server),
                "{algorithm}: {traced:?}"
            );
            let flows = site.balancer.flows().unwrap().flows;
            let flow = flows
                .iter()
                .find(|flow| flow.client == connection.client())
                .unwrap();
            assert_eq!(flow.snat, server.snat, "{algorithm}");
            // The same client and port now have a connection.
            let second_trace = trace(&site.balancer, port);
            assert_eq!(
                second_trace.reason.as_deref(),
                Some("forward"),
                "{second_trace:?}"
            );
            assert_eq!(second_trace.server.unwrap().name, server.name);
        }
        let without_port = site.balancer.trace(&client().to_string(), READ).unwrap();
        let servers = if algorithm == "maglev" { 3 } else { 0 };
        assert_eq!(
            without_port.shares.len(),
            servers,
            "{algorithm}: {without_port:?}"
        );

        for id in 1..=3 {
            site.stop_server(id);
        }
        site.wait_for_readers(&[]);
        let traced = trace(&site.balancer, PORT + 6);
        assert_eq!(traced.reason.as_deref(), Some("no_target"), "{traced:?}");
        let has_step = |name| traced.steps.iter().any(|step| step.found.starts_with(name));
        assert!(
            ["n1: DOWN", "n2: DOWN", "n3: DOWN"].iter().all(has_step),
            "{traced:?}"
        );
        assert_eq!(connect(&site).unwrap_err(), Failure::Refused);
    }
}

#[test]
fn packets_for_the_host_are_predicted_as_passed() {
    privileged!();
    let site = site("", "", "");
    let host_port = SocketAddr::new(Family::V4.vip(), 22).to_string();
    for (client, service) in [
        (client().to_string(), host_port.as_str()),
        (Family::V4.balancer().to_string(), READ),
    ] {
        let traced = site.balancer.trace(&client, service).unwrap();
        assert_eq!(
            (&traced.outcome[..], traced.code),
            ("passed", 1),
            "{traced:?}"
        );
    }
    let ipv6_trace = site.balancer.trace(&Family::V6.client(1).to_string(), READ);
    let error = ipv6_trace.unwrap_err().to_string();
    assert!(error.contains("which is an IPv4 address"), "{error}");
}

mod variants {
    use super::*;

    #[test]
    fn each_refusal_is_predicted_without_side_effects() {
        privileged!();
        let deny = format!("deny = [\"{}/32\"]", client());
        let allow_others = "allow = [\"192.0.2.0/24\"]";
        let (refused, dropped) = (Failure::Refused, Failure::TimedOut);
        for (top, service, server, held, reason, outcome) in [
            ("", "max_connections = 2", "", 2, "service_full", &refused),
            (
                "",
                "max_connections = 1\non_full = \"drop\"",
                "",
                1,
                "service_full",
                &dropped,
            ),
            (
                "",
                "source = { connections = 2 }",
                "",
                2,
                "source_full",
                &refused,
            ),
            ("", "", "max_connections = 2", 2, "servers_full", &refused),
            ("", &deny, "", 0, "denied", &dropped),
            ("", allow_others, "", 0, "denied", &dropped),
            (
                "limits = { connections = 16 }",
                "",
                "",
                16,
                "table_full",
                &refused,
            ),
            (
                // A probe of the path check would hold one of the few ports for a moment.
                "path_check = false\nsnat = { ports = \"1024-1025\" }",
                "",
                "",
                2,
                "ports_exhausted",
                &refused,
            ),
        ] {
            let what = format!("{top} {service} {server}");
            let site = site(top, service, server);
            firewall::drop_retransmitted_syns(site.client()).unwrap();
            let _held: Vec<ServerConnection> =
                (0..held).map(|_| site.open_read().unwrap()).collect();
            for _ in 0..2 {
                let traced = trace(&site.balancer, PORT);
                assert_eq!(traced.reason.as_deref(), Some(reason), "{what}: {traced:?}");
                let expected_outcome = if *outcome == dropped {
                    "dropped"
                } else {
                    "refused"
                };
                assert_eq!(
                    (&traced.outcome[..], traced.code),
                    (expected_outcome, 1),
                    "{what}: {traced:?}"
                );
            }
            let counted = || site.balancer.stats().unwrap().packets(reason);
            assert_eq!(counted(), 0, "{what}: a trace changed the counters");
            assert_eq!(connect(&site).unwrap_err(), *outcome, "{what}");
            assert_eq!(counted(), 1, "{what}");
        }
    }
}
