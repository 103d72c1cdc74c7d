//! Rows for servers on the balancer's host: packets to them are passed to the host's own network
//! stack, and their replies are rewritten when they leave the host.

use lb_common::tables::flow::Progress;
use lb_common::tables::target::Mode;
use lb_common::tables::verdict::{PacketAction, Reason};

use super::frame::{ACK, FIN, Leg, PSH, RST, SYN, Tcp, segment};
use super::table_state::{
    BALANCER_MAC, CLIENT, CLIENT_MAC, FROM_CLIENT, FROM_SERVER, SERVER, TO_CLIENT, TableState,
};
use super::{Row, row};

/// The leg to the server. The frame is still addressed to this host.
pub(super) const TO_LOCAL_SERVER: Leg = Leg {
    destination: SERVER,
    ..FROM_CLIENT
};
/// The leg from the server, as the host's network stack sends the frame.
pub(super) const FROM_LOCAL_SERVER: Leg = Leg {
    from: BALANCER_MAC,
    to: CLIENT_MAC,
    source: SERVER,
    destination: CLIENT,
};

fn local_tables() -> TableState {
    TableState::new().mode(Mode::Local)
}

/// Returns tables with the connection in this state.
fn progressed(progress: Progress) -> TableState {
    local_tables().progressed(progress)
}

pub(super) fn rows() -> Vec<Row> {
    [arriving(), leaving()].concat()
}

fn arriving() -> Vec<Row> {
    let open = || local_tables().established();
    let client = |flags| segment(FROM_CLIENT, flags).numbers(1001, 5001);
    let syn = segment(FROM_CLIENT, SYN).numbers(1000, 0);
    let delivered = |description: &str, given, packet: Tcp, reason, then| {
        let frame = packet.clone().with_leg(TO_LOCAL_SERVER).build();
        row(description, given, packet.build()).delivers(reason, frame, then)
    };
    let reset = segment(TO_CLIENT, RST).numbers(5001, 0).generated();
    vec![
        delivered(
            "a SYN reaches a local server",
            local_tables(),
            syn.clone(),
            Reason::Opened,
            local_tables().opened(),
        ),
        delivered(
            "a retransmitted SYN reaches a local server",
            local_tables().opened(),
            syn,
            Reason::SynUnanswered,
            local_tables().opened(),
        ),
        delivered(
            "the ACK that completes the handshake reaches a local server",
            local_tables().answered(5000),
            client(ACK),
            Reason::Established,
            open(),
        ),
        delivered(
            "a request reaches a local server",
            open(),
            client(ACK | PSH).payload(b"GET"),
            Reason::Forward,
            open(),
        ),
        delivered(
            "a packet with a TTL of 1 reaches a local server",
            open(),
            client(ACK).ttl(1),
            Reason::Forward,
            open(),
        ),
        delivered(
            "a client's FIN reaches a local server",
            open(),
            client(FIN | ACK),
            Reason::Closing,
            progressed(Progress::client_fin(1002)),
        ),
        delivered(
            "a client's RST reaches a local server",
            open(),
            client(RST),
            Reason::ResetRelayed,
            progressed(Progress::RESET.with(Progress::END_SEEN)),
        ),
        row(
            "after a reset of the connections of a local server, the client gets a RST with the right numbers",
            open().connections_reset(),
            client(ACK).build(),
        )
        .resets(Reason::CutOff, reset.build(), open().connections_reset()),
    ]
}

fn leaving() -> Vec<Row> {
    let open = || local_tables().established();
    let server = |flags| segment(FROM_LOCAL_SERVER, flags).numbers(5001, 1001);
    let answered = |description: &str, given, packet: Tcp, reason, then| {
        let frame = packet.clone().with_leg(TO_CLIENT).build();
        let row = row(description, given, packet.build()).delivers(reason, frame, then);
        row.at_egress()
    };
    let server_first = Progress::SERVER_FIN
        .with(Progress::SERVER_CLOSED_FIRST)
        .with(Progress::END_SEEN);
    let untouched = |description: &str, given: TableState, packet: Tcp| {
        let row = row(description, given, packet.build()).passes(Reason::NotOurs);
        row.at_egress()
    };
    vec![
        answered(
            "a SYN+ACK of a local server gets the VIP as its source",
            local_tables().opened(),
            segment(FROM_LOCAL_SERVER, SYN | ACK).numbers(5000, 1001),
            Reason::Handshake,
            local_tables().answered(5000),
        ),
        answered(
            "a response of a local server gets the VIP as its source",
            open(),
            server(ACK | PSH).payload(b"200 OK"),
            Reason::Reply,
            open(),
        ),
        answered(
            "a response of a local server with a TTL of 1 is sent",
            open(),
            server(ACK).ttl(1),
            Reason::Reply,
            open(),
        ),
        answered(
            "a FIN of a local server gets the VIP as its source",
            open(),
            server(FIN | ACK),
            Reason::Closing,
            progressed(server_first),
        ),
        answered(
            "a local server refuses a connection",
            local_tables().opened(),
            segment(FROM_LOCAL_SERVER, RST | ACK).numbers(0, 1001),
            Reason::BackendRefused,
            local_tables(),
        ),
        row(
            "after a reset of the connections of a local server, its response is dropped",
            open().connections_reset(),
            server(ACK | PSH).payload(b"200 OK").build(),
        )
        .finish(
            PacketAction::Drop,
            Reason::CutOff,
            None,
            open().connections_reset(),
        )
        .at_egress(),
        untouched(
            "other packets of a local server are not changed",
            open(),
            segment(
                Leg {
                    destination: (CLIENT.0, CLIENT.1 + 1),
                    ..FROM_LOCAL_SERVER
                },
                ACK,
            ),
        ),
        untouched(
            "packets of a local client to a VIP are not changed",
            open(),
            segment(FROM_CLIENT, ACK).numbers(1001, 5001),
        ),
        untouched(
            "responses of a remote server are not changed at egress",
            TableState::new().established(),
            segment(FROM_SERVER, ACK).numbers(5001, 1001),
        ),
    ]
}
