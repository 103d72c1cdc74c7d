//! Rows for different ways to reach a server: with several SNAT addresses, through another NIC,
//! without address translation (dsr), and through a tunnel (ipip).

use std::net::IpAddr;

use lb_common::tables::flow::Progress;
use lb_common::tables::target::{Hop, Mode, Snat};
use lb_common::tables::verdict::Reason;
use lb_common::wire::addr::Ipv4;

use super::connections::new_handshake;
use super::family::Family as _;
use super::frame::{ACK, FIN, Leg, PSH, RST, SYN, Tcp, encapsulate, segment};
use super::table_state::{
    BALANCER_MAC, CLIENT, CLIENT_MAC, FROM_CLIENT, FROM_SERVER, NIC, SERVER, SERVER_MAC, SNAT,
    TARGET, TO_CLIENT, TO_SERVER, TUNNEL, TableState, hop,
};
use super::{Row, row};

/// The leg to the server without address translation.
pub(super) const TO_SERVER_DIRECTLY: Leg = Leg {
    from: BALANCER_MAC,
    to: SERVER_MAC,
    ..FROM_CLIENT
};

/// Progress of a closed connection if its replies do not pass through the balancer.
const CLOSED: Progress = Progress::CLIENT_FIN
    .with(Progress::SERVER_FIN)
    .with(Progress::END_SEEN);

pub(super) fn rows() -> Vec<Row> {
    [
        snats(),
        nics(),
        modes_without_replies(Mode::Dsr, "a DSR server"),
        modes_without_replies(Mode::Ipip, "an IPIP server"),
    ]
    .concat()
}

fn snats() -> Vec<Row> {
    let second_snat = (IpAddr::from([10, 0, 0, 102]), SNAT.1);
    let one_port = |address| Snat {
        address: Ipv4::map_address(address),
        first_port: SNAT.1,
        port_count: 1,
    };
    let to_server = Leg {
        source: second_snat,
        ..TO_SERVER
    };
    let syn = segment(FROM_CLIENT, SYN).numbers(1000, 0);
    let opened = |mut tables: TableState| {
        let (forward, reply) = tables.pair_via(TARGET, CLIENT, second_snat);
        let both = [forward, reply].map(new_handshake);
        tables.connections.pending.extend(both);
        tables
    };
    let mut second_snat_only = TableState::new().target(|target| target.first_snat = 1);
    second_snat_only.snats = [SNAT.0, second_snat.0].map(one_port).to_vec();
    let mut taken = TableState::new()
        .target(|target| target.snat_count = 2)
        .with_port_taken();
    taken.snats = [SNAT.0, second_snat.0].map(one_port).to_vec();
    let mut both_taken = taken.clone();
    let (forward, reply) =
        both_taken.pair_via(TARGET, (super::table_state::OTHER_CLIENT, 7), second_snat);
    both_taken.connections.flows.extend([forward, reply]);
    let refusal = segment(TO_CLIENT, RST | ACK).numbers(0, 1001).generated();
    vec![
        row(
            "a SYN uses an SNAT address of its target",
            second_snat_only.clone(),
            syn.build(),
        )
        .transmits(
            Reason::Opened,
            syn.clone().hop(to_server).build(),
            opened(second_snat_only),
        ),
        row(
            "a SYN uses the second SNAT address if the ports of the first one are in use",
            taken.clone(),
            syn.build(),
        )
        .transmits(
            Reason::Opened,
            syn.clone().hop(to_server).build(),
            opened(taken),
        ),
        row(
            "a SYN is refused if the ports of both SNAT addresses are in use",
            both_taken.clone(),
            syn.build(),
        )
        .resets(Reason::PortsExhausted, refusal.build(), both_taken),
    ]
}

/// Rows for clients and servers on different NICs.
fn nics() -> Vec<Row> {
    let on_other_nic = |hop| Hop { ifindex: 7, ..hop };
    let server_on_other_nic =
        || TableState::new().target(|target| target.hop = on_other_nic(target.hop));
    let mut client_on_other_nic = TableState::new().established();
    let (_, (reply, mut flow)) = client_on_other_nic.pair();
    flow.hop = on_other_nic(hop(CLIENT_MAC));
    client_on_other_nic.connections.flows.insert(reply, flow);
    let syn = segment(FROM_CLIENT, SYN).numbers(1000, 0);
    let request = segment(FROM_CLIENT, ACK).numbers(1001, 5001);
    let response = segment(FROM_SERVER, ACK).numbers(5001, 1001);
    let fin = segment(FROM_SERVER, FIN | ACK).numbers(5001, 1001);
    let mut closing = client_on_other_nic.clone();
    let (forward, _) = closing.pair();
    let server_first = Progress::SERVER_FIN
        .with(Progress::SERVER_CLOSED_FIRST)
        .with(Progress::END_SEEN);
    let flows = &mut closing.connections.flows;
    let flow = flows.get_mut(&forward.0).expect("the flow exists");
    *flow = flow.with_progress(server_first);
    let reset = segment(TO_CLIENT, RST).numbers(5001, 0).generated();
    assert_eq!(hop(SERVER_MAC).ifindex, NIC);
    vec![
        row(
            "a SYN leaves through the server's NIC",
            server_on_other_nic(),
            syn.build(),
        )
        .redirects(
            Reason::Opened,
            syn.hop(TO_SERVER).build(),
            server_on_other_nic().opened(),
        ),
        row(
            "a request leaves through the server's NIC",
            server_on_other_nic().established(),
            request.build(),
        )
        .redirects(
            Reason::Forward,
            request.clone().hop(TO_SERVER).build(),
            server_on_other_nic().established(),
        ),
        row(
            "a response leaves through the client's NIC",
            client_on_other_nic.clone(),
            response.build(),
        )
        .redirects(
            Reason::Reply,
            response.hop(TO_CLIENT).build(),
            client_on_other_nic.clone(),
        ),
        row(
            "a FIN leaves through the client's NIC",
            client_on_other_nic,
            fin.build(),
        )
        .redirects(Reason::Closing, fin.hop(TO_CLIENT).build(), closing),
        row(
            "a RST of the balancer leaves through the NIC on which the segment arrived",
            server_on_other_nic().established().connections_reset(),
            request.build(),
        )
        .resets(
            Reason::CutOff,
            reset.build(),
            server_on_other_nic().established().connections_reset(),
        ),
    ]
}

/// Returns tables for a server with this mode, which answers clients directly.
fn direct(mode: Mode) -> TableState {
    TableState::new().mode(mode)
}

/// Returns tables with an established connection that has this progress. The connection only has a
/// forward flow, which does not change addresses.
pub(super) fn open(mode: Mode, progress: Progress) -> TableState {
    let mut tables = direct(mode);
    let (key, flow) = forward_flow(mode);
    tables
        .connections
        .flows
        .insert(key, flow.with_progress(progress));
    tables
}

fn opened(mode: Mode) -> TableState {
    let mut tables = direct(mode);
    tables
        .connections
        .pending
        .extend([new_handshake(forward_flow(mode))]);
    tables
}

fn forward_flow(mode: Mode) -> super::connections::Entry {
    use lb_common::tables::flow::{Direction, Flow, Tick};
    let (key, flow) = direct(mode).pair().0;
    let (version, hop) = (flow.target_version(), hop(CLIENT_MAC));
    let flow = Flow::new(&key, &key, Direction::Forward, version, hop, Tick(0));
    (key, flow)
}

/// Returns the expected frame for a packet to a server that answers clients directly.
fn expected_frame(mode: Mode, packet: Tcp) -> Vec<u8> {
    let frame = packet.hop(TO_SERVER_DIRECTLY).build();
    match mode {
        Mode::Ipip => encapsulate(&frame, (TUNNEL, SERVER.0)),
        Mode::Nat | Mode::Local | Mode::Dsr => frame,
    }
}

fn modes_without_replies(mode: Mode, server: &str) -> Vec<Row> {
    let step = |description: &str, given: TableState, packet: Tcp, reason, then| {
        let description = description.replace("the server", server);
        row(description, given, packet.build()).transmits(
            reason,
            expected_frame(mode, packet),
            then,
        )
    };
    let client = |flags| segment(FROM_CLIENT, flags).numbers(1001, 5001);
    let syn = || segment(FROM_CLIENT, SYN).numbers(1000, 0);
    let (direct, opened) = (|| direct(mode), || opened(mode));
    let open = |progress| open(mode, progress);
    let no_marks = Progress::default();
    let reset = segment(TO_CLIENT, RST).numbers(5001, 0).generated();
    vec![
        step(
            "a SYN to the server keeps its addresses",
            direct(),
            syn(),
            Reason::Opened,
            opened(),
        ),
        step(
            "a retransmitted SYN to the server is forwarded",
            opened(),
            syn(),
            Reason::SynRetransmitted,
            opened(),
        ),
        step(
            "the first ACK to the server completes the handshake without a check",
            opened(),
            client(ACK),
            Reason::Established,
            open(no_marks),
        ),
        step(
            "a first ACK with a FIN to the server closes the connection",
            opened(),
            client(FIN | ACK),
            Reason::Established,
            open(CLOSED),
        ),
        step(
            "a request to the server keeps its addresses",
            open(no_marks),
            client(ACK | PSH).payload(b"GET"),
            Reason::Forward,
            open(no_marks),
        ),
        step(
            "the DSCP and ECN of a request to the server are kept",
            open(no_marks),
            client(ACK | PSH).payload(b"GET").traffic_class(0xba),
            Reason::Forward,
            open(no_marks),
        ),
        step(
            "VLAN tags of a request to the server are kept",
            open(no_marks),
            client(ACK | PSH)
                .payload(b"GET")
                .tags(&[[0x88, 0xa8, 0, 7], [0x81, 0, 0xa0, 42]]),
            Reason::Forward,
            open(no_marks),
        ),
        step(
            "a client's FIN to the server counts for both directions",
            open(no_marks),
            client(FIN | ACK),
            Reason::Closing,
            open(CLOSED),
        ),
        step(
            "a client's RST ends a connection to the server",
            open(no_marks),
            client(RST | ACK),
            Reason::ResetRelayed,
            open(Progress::RESET.with(Progress::END_SEEN)),
        ),
        step(
            "a SYN with the ports of a closed connection to the server opens a new one",
            open(CLOSED),
            syn(),
            Reason::Opened,
            opened(),
        ),
        step(
            "a client resets a handshake with the server",
            opened(),
            client(RST),
            Reason::ResetRelayed,
            direct(),
        ),
        step(
            "after a reset by lb, the client's RST also resets the server",
            open(no_marks).connections_reset(),
            client(RST),
            Reason::ResetRelayed,
            open(Progress::CLIENT_GONE).connections_reset(),
        ),
        row(
            format!("after a reset of the connections of {server}, the client gets a RST with the right numbers"),
            open(no_marks).connections_reset(),
            client(ACK).build(),
        )
        .resets(Reason::CutOff, reset.build(), open(no_marks)),
    ]
}
