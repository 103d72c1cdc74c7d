//! Rows for the reuse of source ports and table entries of closed connections.

use lb_common::tables::flow::Progress;
use lb_common::tables::verdict::Reason;

use super::frame::{ACK, RST, SYN, segment};
use super::table_state::{
    CLIENT, FROM_CLIENT, OTHER_CLIENT, SNAT, TARGET, TO_CLIENT, TO_SERVER, TableState,
};
use super::{Row, row};

const CLOSED: Progress = Progress::CLIENT_FIN.with(Progress::SERVER_FIN);

/// Limits the SNAT address to this port, and lets closed connections expire immediately.
fn with_only_port(port: u16, tables: TableState) -> TableState {
    let mut tables = tables.with_short_timeouts();
    let snat = &mut tables.snats[0];
    (snat.first_port, snat.port_count) = (port, 1);
    tables
}

pub(super) fn rows() -> Vec<Row> {
    let syn = segment(FROM_CLIENT, SYN).numbers(1000, 0);
    let reuses_port = |description, given: TableState, then: TableState| {
        let hop = syn.clone().hop(TO_SERVER).build();
        row(
            description,
            with_only_port(SNAT.1, given),
            syn.clone().build(),
        )
        .transmits(Reason::Opened, hop, then)
    };
    let refused = |description, given: TableState| {
        let refusal = segment(TO_CLIENT, RST | ACK)
            .numbers(0, 1001)
            .generated()
            .build();
        let given = with_only_port(SNAT.1, given);
        row(description, given.clone(), syn.clone().build()).resets(
            Reason::PortsExhausted,
            refusal,
            given,
        )
    };
    vec![
        reuses_port(
            "a SYN reuses the only source port if both ends closed the connection that has it",
            TableState::new().with_port_taken_and_progress(CLOSED),
            TableState::new().opened(),
        ),
        reuses_port(
            "a SYN reuses the only source port if the connection that has it was reset",
            TableState::new().with_port_taken_and_progress(Progress::RESET),
            TableState::new().opened(),
        ),
        reuses_port(
            "a SYN reuses the only source port if only an unfinished handshake has it",
            TableState::new().with_port_reserved(),
            TableState::new().with_port_reserved().opened(),
        ),
        refused(
            "a SYN does not reuse the port of an open connection, even if it is idle",
            TableState::new().with_port_taken(),
        ),
        refused(
            "a SYN does not reuse the port of a half-closed connection",
            TableState::new().with_port_taken_and_progress(Progress::CLIENT_FIN),
        ),
        full_table(),
    ]
}

fn full_table() -> Row {
    let mut full = TableState::new().answered(5000);
    let other_port = SNAT.1 + 1;
    let (mut forward, reply) = full.pair_of(TARGET, (OTHER_CLIENT, CLIENT.1), other_port);
    forward.1 = forward.1.with_progress(CLOSED);
    full.connections.flows.extend([forward, reply]);
    let ack = segment(FROM_CLIENT, ACK).numbers(1001, 5001);
    row(
        "a handshake reuses the entries of a closed connection if the connection table is full",
        with_only_port(other_port, full.with_room_for(0)),
        ack.clone().build(),
    )
    .transmits(
        Reason::Established,
        ack.hop(TO_SERVER).build(),
        TableState::new().with_room_for(2).established(),
    )
}
