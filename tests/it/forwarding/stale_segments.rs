//! Tests RSTs and FINs whose numbers the receiver does not accept.

use std::io::{ErrorKind, Read as _};
use std::net::TcpStream;

use lb_bench::flows::open_pinned_table;
use lb_common::tables::flow::{Direction, Flow};
use lb_common::wire::addr::Ipv4;
use lb_tests::balancer::Hook;
use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, firewall};
use lb_tests::privileged;
use lb_tests::rows::frame::{ACK, ETH, FIN, Leg, RST, segment};
use lb_tests::wait::wait_until;
use rustix::net::{self, AddressFamily, SendFlags, SocketType, ipproto, sockopt};

use super::idle_ends::{EchoService, connect, exchange_data};
use crate::fixture::{WAIT_TIMEOUT, strict_lab};

const SHORT_TIMEOUTS: &str = "timeouts = { reset = \"1s\", fin = \"1s\" }";
/// Added to a valid number, this gives one that is outside of any window.
const FAR: u32 = 1 << 30;

fn start(lab: &Lab, mode: &str) -> EchoService {
    EchoService::start_with(lab, Family::V4, mode, SHORT_TIMEOUTS, None)
}

/// Returns the last acknowledgment number in this direction of the only connection, or 0.
fn acknowledgment(service: &EchoService, direction: Direction) -> u32 {
    let pins = service.balancer.pins().unwrap();
    let flows = open_pinned_table::<Ipv4, Flow<Ipv4>>(&pins, "FLOW", "V4").unwrap();
    let found = flows.iter().find(|(_, flow)| flow.direction() == direction);
    found.map_or(0, |(key, _)| flows.acknowledgment(&key).unwrap())
}

/// Returns the addresses of the client's packets.
fn leg_of(stream: &TcpStream) -> Leg {
    let [source, destination] = [stream.local_addr(), stream.peer_addr()].map(Result::unwrap);
    Leg {
        from: [0; 6],
        to: [0; 6],
        source: (source.ip(), source.port()),
        destination: (destination.ip(), destination.port()),
    }
}

/// Sends a segment from the client's host. Its numbers are `offset` ahead of the right ones.
fn send(lab: &Lab, service: &EchoService, leg: Leg, flags: u8, offset: u32) {
    let [sequence, acknowledged] = [Direction::Reply, Direction::Forward]
        .map(|direction| acknowledgment(service, direction).wrapping_add(offset));
    let frame = segment(leg, flags).numbers(sequence, acknowledged).build();
    lab.client().enter(|| {
        let raw = net::socket(AddressFamily::INET, SocketType::RAW, Some(ipproto::RAW)).unwrap();
        net::sendto(raw, &frame[ETH..], SendFlags::empty(), &Family::V4.read()).unwrap();
    });
}

fn abort(stream: TcpStream) {
    sockopt::set_socket_linger(&stream, Some(std::time::Duration::ZERO)).unwrap();
}

#[test]
fn a_session_survives_a_stale_rst_and_a_stale_fin() {
    privileged!();
    for mode in ["nat", "dsr"] {
        let lab = strict_lab(Hook::Tc);
        let service = start(&lab, mode);
        let mut session = connect(lab.client(), Family::V4);
        for flags in [RST, RST | ACK, FIN | ACK] {
            send(&lab, &service, leg_of(&session), flags, FAR);
        }
        // This connection ends later, so it expires later than the session would.
        abort(connect(lab.client(), Family::V4));
        let flows = || service.balancer.flows().unwrap().flows;
        assert!(wait_until(WAIT_TIMEOUT, || flows().len() < 2), "{mode}");
        let states: Vec<_> = flows().into_iter().map(|flow| flow.state).collect();
        assert_eq!(states, ["established"], "{mode}");
        exchange_data(&mut session);
    }
}

#[test]
fn a_client_that_has_gone_with_a_doubtful_rst_is_asked_and_its_server_is_reset() {
    privileged!();
    let lab = strict_lab(Hook::Tc);
    let service = start(&lab, "nat");
    let session = connect(lab.client(), Family::V4);
    let leg = leg_of(&session);
    let drop_abort = "table inet abort { chain output {
        type filter hook output priority -300; tcp flags & (rst | ack) == rst | ack drop; }; }";
    firewall::load(lab.client(), drop_abort).unwrap();
    abort(session);
    send(&lab, &service, leg, RST, FAR);
    let error = service.errors.recv_timeout(WAIT_TIMEOUT);
    assert_eq!(error, Ok(ErrorKind::ConnectionReset));
    service.wait_until_removed();
}

#[test]
fn both_ends_are_reset_if_only_the_balancer_has_accepted_a_rst() {
    privileged!();
    let lab = strict_lab(Hook::Tc);
    let service = start(&lab, "nat");
    let mut session = connect(lab.client(), Family::V4);
    send(&lab, &service, leg_of(&session), RST, 100_000);
    let error = service.errors.recv_timeout(WAIT_TIMEOUT);
    assert_eq!(error, Ok(ErrorKind::ConnectionReset));
    let error = session.read(&mut [0]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}
