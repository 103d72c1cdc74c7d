//! Rows for connections that were reset by incrementing their target's generation: each packet that
//! is not itself a RST is answered with a valid RST.

use lb_common::tables::flow::Progress;
use lb_common::tables::verdict::Reason;

use super::frame::{ACK, FIN, HEADERS, Leg, PSH, RST, SYN, Tcp, segment};
use super::table_state::{
    FROM_CLIENT, FROM_SERVER, TO_CLIENT, TO_SECOND_SERVER, TO_SERVER, TableState,
};
use super::{Row, row};

fn client(flags: u8) -> Tcp {
    segment(FROM_CLIENT, flags).numbers(1001, 5001)
}

fn server(flags: u8) -> Tcp {
    segment(FROM_SERVER, flags).numbers(5001, 1001)
}

/// Returns the RST that answers a packet with ACK. The RST has the sequence number that its
/// receiver expects next, so it is accepted.
fn reset_with_sequence(leg: Leg, sequence: u32) -> Vec<u8> {
    let frame = segment(leg, RST).numbers(sequence, 0).generated().build();
    assert_eq!(frame.len(), HEADERS);
    frame
}

/// Returns the RST that answers a packet without ACK. It acknowledges the packet.
fn reset_with_ack(leg: Leg, acknowledgment: u32) -> Vec<u8> {
    segment(leg, RST | ACK)
        .numbers(0, acknowledgment)
        .generated()
        .build()
}

pub(super) fn rows() -> Vec<Row> {
    [established(), half_open(), reopened()].concat()
}

fn established() -> Vec<Row> {
    let stale = || TableState::new().established().connections_reset();
    let answered = |description, packet: Tcp, frame| {
        row(description, stale(), packet.build()).resets(Reason::CutOff, frame, stale())
    };
    let dropped = |description, packet: Tcp, progress| {
        let after = TableState::new().progressed(progress).connections_reset();
        row(description, stale(), packet.build()).drops(Reason::StrayReset, after)
    };
    vec![
        answered(
            "a client gets a RST with the right numbers after its target's connections were reset",
            client(ACK),
            reset_with_sequence(TO_CLIENT, 5001),
        ),
        answered(
            "a server gets a RST with the right numbers after its connections were reset",
            server(ACK),
            reset_with_sequence(TO_SERVER, 1001),
        ),
        answered(
            "the RST does not copy the data, options or padding of the segment that it answers",
            client(ACK | PSH)
                .options(&[1, 1, 8, 10, 0, 0, 0, 1, 0, 0, 0, 2])
                .payload(&[7; 500])
                .padding(2),
            reset_with_sequence(TO_CLIENT, 5001),
        ),
        answered(
            "a FIN of a reset connection is answered",
            client(FIN | ACK),
            reset_with_sequence(TO_CLIENT, 5001),
        ),
        answered(
            "a segment of a reset connection with a TTL of 1 is answered, with a new TTL",
            client(ACK).ttl(1),
            reset_with_sequence(TO_CLIENT, 5001),
        ),
        answered(
            "on a reset connection, a FIN without the ACK flag gets a RST that acknowledges it",
            segment(FROM_CLIENT, FIN)
                .numbers(u32::MAX - 2, 0)
                .payload(b"data"),
            reset_with_ack(TO_CLIENT, 2),
        ),
        answered(
            "a server's retransmitted SYN+ACK of a reset connection is answered",
            server(SYN | ACK),
            reset_with_sequence(TO_SERVER, 1001),
        ),
        dropped(
            "a client's RST of a reset connection is not answered",
            client(RST),
            Progress::CLIENT_GONE,
        ),
        dropped(
            "a server's RST of a reset connection is not answered",
            server(RST | ACK),
            Progress::SERVER_GONE,
        ),
    ]
}

fn half_open() -> Vec<Row> {
    let stale = || TableState::new().answered(5000).connections_reset();
    vec![
        row(
            "the ACK of a reset handshake is answered, and its entries are removed",
            stale(),
            client(ACK).build(),
        )
        .resets(
            Reason::CutOff,
            reset_with_sequence(TO_CLIENT, 5001),
            TableState::new(),
        ),
        row(
            "the SYN+ACK of a reset handshake is answered, and its entries are removed",
            stale(),
            segment(FROM_SERVER, SYN | ACK).numbers(5000, 1001).build(),
        )
        .resets(
            Reason::CutOff,
            reset_with_sequence(TO_SERVER, 1001),
            TableState::new(),
        ),
        row(
            "a RST of a reset handshake is not answered",
            stale(),
            server(RST | ACK).build(),
        )
        .drops(Reason::StrayReset, TableState::new()),
    ]
}

fn reopened() -> Vec<Row> {
    let syn = segment(FROM_CLIENT, SYN).numbers(1000, 0);
    let to_new_target = |description, given: TableState| {
        row(
            description,
            given.connections_reset().leader_changed(),
            syn.build(),
        )
        .transmits(
            Reason::Opened,
            syn.clone().hop(TO_SECOND_SERVER).build(),
            TableState::new().opened_to_second_server(),
        )
    };
    let refused = |description, given: TableState| {
        row(
            description,
            given.connections_reset().without_leader(),
            syn.build(),
        )
        .resets(
            Reason::NoTarget,
            reset_with_ack(TO_CLIENT, 1001),
            TableState::new(),
        )
    };
    vec![
        to_new_target(
            "a SYN of a reset connection uses the new target",
            TableState::new().established(),
        ),
        to_new_target(
            "a SYN of a half-closed connection that was reset uses the new target",
            TableState::new().progressed(Progress::CLIENT_FIN),
        ),
        row(
            "a retransmitted SYN of a reset handshake uses the new target",
            TableState::new()
                .opened()
                .connections_reset()
                .leader_changed(),
            syn.build(),
        )
        .transmits(
            Reason::Opened,
            syn.clone().hop(TO_SECOND_SERVER).build(),
            TableState::new()
                .opened_to_second_server()
                .with_port_abandoned(),
        ),
        refused(
            "a SYN of a reset connection is refused if there is no target",
            TableState::new().established(),
        ),
        refused(
            "a retransmitted SYN of a reset handshake is refused if there is no target",
            TableState::new().answered(5000),
        ),
        row(
            "a SYN from a server of a reset connection passes to the host",
            TableState::new().established().connections_reset(),
            segment(FROM_SERVER, SYN).numbers(1, 0).build(),
        )
        .passes_and_changes(Reason::NotOurs, TableState::new()),
    ]
}
