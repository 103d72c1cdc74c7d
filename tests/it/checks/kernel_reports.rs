//! Tests that the kernel program reports refused and unanswered SYNs to the agent, which writes each
//! report to its debug log.

use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use lb_tests::balancer::Configuration;
use lb_tests::http::Connection;
use lb_tests::lab::address::{self, Family};
use lb_tests::lab::{NIC, Namespace};
use lb_tests::privileged;
use lb_tests::rows::frame::{Leg, SYN, segment};
use lb_tests::traffic::Failure;
use lb_tests::traffic::flood::{Flood, Plan};
use lb_tests::traffic::frames::{FrameSender, mac_address};
use lb_tests::wait::wait_until;
use rustix::net::{self, SocketType};

use crate::fixture::{Echo, Site, WAIT_TIMEOUT};

/// The kernel program limits the number of events in each interval of this length.
const BUDGET_WINDOW: Duration = Duration::from_millis(67);
/// SYNs in each test.
const SYNS: u16 = 20;
/// The first client port.
const FIRST_PORT: u16 = 30_000;
/// A port on which no node listens.
pub const CLOSED_PORT: u16 = 8999;

/// Starts a site that forwards connections to `port` of the leader. Its agent logs every kernel
/// event.
fn site(port: u16, change: impl FnOnce(&mut Configuration)) -> Site {
    Site::builder()
        .log_filter("info,lb_kernel::events=debug")
        .start_with(|configuration| {
            configuration.servers[0].address.set_port(port);
            configuration.check.push_str(", service_port = false");
            change(configuration);
        })
}

/// Waits until the agent has logged an event with `reason` in which `field` has the value
/// `endpoint`.
fn wait_for_report(site: &Site, reason: &str, field: &str, endpoint: SocketAddr) {
    let parts = [
        format!("reason=\"{reason}\""),
        format!(" {field}={endpoint} "),
    ];
    let is_report = |line: &str| parts.iter().all(|part| line.contains(part));
    let is_logged = wait_until(WAIT_TIMEOUT, || {
        site.balancer.output().lines().any(is_report)
    });
    assert!(
        is_logged,
        "no event {parts:?} in:\n{}",
        site.balancer.output()
    );
}

/// Port of a service with a single server, which is DOWN.
const PORT_WITHOUT_TARGET: u16 = 8090;

#[test]
fn a_refused_syn_is_reported_while_a_service_without_a_server_is_flooded() {
    privileged!();
    let closed = SocketAddr::new(Family::V4.node(1), CLOSED_PORT);
    let flooded = SocketAddr::new(Family::V4.vip(), PORT_WITHOUT_TARGET);
    let site = site(CLOSED_PORT, |configuration| {
        configuration.read_service = format!(
            r#"
[pool.deserted]
check = {{ type = "tcp" }}
server = [{{ name = "d1", address = "{closed}" }}]
[service.deserted]
listen = "{flooded}"
pool = "deserted"
route = "any"
"#
        );
    });
    // Start one flood for each CPU that may receive the RST, because each CPU has its own event
    // budget.
    let floods = (0..thread::available_parallelism().unwrap().get() as u64).map(|seed| {
        let plan = Plan {
            target: flooded,
            rate: 10_000,
            count_max: u64::MAX,
            duration_max: WAIT_TIMEOUT,
            seed,
        };
        Flood::start(site.client(), site.lab.balancer(), &plan).unwrap()
    });
    let floods: Vec<Flood> = floods.collect();
    assert!(wait_until(WAIT_TIMEOUT, || {
        site.balancer.stats().unwrap().packets("no_target") > 10_000
    }));
    let clients = (FIRST_PORT..FIRST_PORT + SYNS).map(|port| {
        let from = SocketAddr::new(Family::V4.unspecified(), port);
        let outcome = site
            .client()
            .enter(|| Echo::connect(from, Family::V4.write()));
        assert_eq!(outcome.unwrap_err(), Failure::Refused);
        thread::sleep(BUDGET_WINDOW / 8);
        SocketAddr::new(Family::V4.client(1), port)
    });
    let clients: Vec<SocketAddr> = clients.collect();
    let sent: u64 = floods.into_iter().map(|f| f.stop().unwrap().sent).sum();
    println!("{sent} SYNs for services without a server");
    for client in clients {
        wait_for_report(&site, "backend_refused", "to", client);
    }
}

/// Creates a listener on the node that ignores every SYN, because a connection that is never
/// accepted fills its accept queue. The returned values must be kept alive.
pub fn ignore_syns(node: &Namespace, at: SocketAddr) -> (rustix::fd::OwnedFd, Connection) {
    node.enter(|| {
        let listener = net::socket(Family::V4.address_family(), SocketType::STREAM, None).unwrap();
        net::bind(&listener, &at).unwrap();
        net::listen(&listener, 0).unwrap();
        (listener, Connection::open(at, WAIT_TIMEOUT).unwrap())
    })
}

#[test]
fn an_unanswered_syn_is_reported_after_its_retransmission() {
    privileged!();
    let site = site(CLOSED_PORT, |_| {});
    let at = SocketAddr::new(site.lab.node_address(Family::V4, 1), CLOSED_PORT);
    let _ignored = ignore_syns(site.lab.node(1), at);
    let sender = FrameSender::open(site.client(), NIC).unwrap();
    let from = mac_address(site.client()).unwrap();
    let to = mac_address(site.lab.balancer()).unwrap();
    // The event has the address after SNAT. In this test, SNAT keeps the client's port.
    for port in FIRST_PORT..FIRST_PORT + SYNS {
        let leg = Leg {
            from,
            to,
            source: (Family::V4.client(1), port),
            destination: (Family::V4.vip(), address::WRITE.port()),
        };
        let syn = segment(leg, SYN).numbers(1000, 0).build();
        sender.send(&syn).unwrap();
        thread::sleep(Duration::from_millis(5));
        sender.send(&syn).unwrap();
        let snat_address = SocketAddr::new(Family::V4.balancer(), port);
        wait_for_report(&site, "syn_unanswered", "from", snat_address);
    }
}
