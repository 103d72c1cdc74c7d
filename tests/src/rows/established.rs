//! Rows for established connections, and for the end of connections.

use lb_common::tables::flow::Progress;
use lb_common::tables::target::{Generation, Hop};
use lb_common::tables::verdict::Reason;

use super::frame::{ACK, FIN, Leg, PSH, RST, SYN, Tcp, segment};
use super::table_state::{
    FROM_CLIENT, FROM_SERVER, SECOND_SERVER_MAC, TO_CLIENT, TO_SECOND_SERVER, TO_SERVER,
    TableState, hop,
};
use super::{Row, row};

/// Nothing has happened since the handshake.
const OPEN: Progress = Progress(0);
/// The client has sent a FIN.
const CLIENT_FIN: Progress = Progress::client_fin(1002);
/// The server has sent a FIN, before the client.
const SERVER_FIN_FIRST: Progress = Progress::SERVER_FIN
    .with(Progress::SERVER_CLOSED_FIRST)
    .with(Progress::END_SEEN);
/// Both have sent a FIN, the client first.
const CLOSED: Progress = CLIENT_FIN.with(Progress::SERVER_FIN);
/// Both have sent a FIN, the server first.
const CLOSED_BY_SERVER: Progress = CLIENT_FIN.with(SERVER_FIN_FIRST);
/// One end has sent a RST.
const RESET: Progress = Progress::RESET.with(Progress::END_SEEN);

/// TCP options: two NOPs and a timestamp, as in nearly all packets.
const TIMESTAMP: [u8; 12] = [1, 1, 8, 10, 0, 1, 2, 3, 4, 5, 6, 7];

fn client(flags: u8) -> Tcp {
    segment(FROM_CLIENT, flags).numbers(1001, 5001)
}

fn server(flags: u8) -> Tcp {
    segment(FROM_SERVER, flags).numbers(5001, 1001)
}

pub(super) fn rows() -> Vec<Row> {
    [forwarding(), hops(), closing(), quiet(), reopening()].concat()
}

/// Returns a row in which `packet` is forwarded on `leg`, and the progress of the connection
/// changes from `before` to `after`.
fn step(
    description: &str,
    reason: Reason,
    [before, after]: [Progress; 2],
    packet: Tcp,
    leg: Leg,
) -> Row {
    row(
        description,
        TableState::new().progressed(before),
        packet.build(),
    )
    .transmits(
        reason,
        packet.hop(leg).build(),
        TableState::new().progressed(after),
    )
}

fn forwarding() -> Vec<Row> {
    let to_server = |description, packet| {
        step(
            description,
            Reason::Forward,
            [OPEN, OPEN],
            packet,
            TO_SERVER,
        )
    };
    let to_client =
        |description, packet| step(description, Reason::Reply, [OPEN, OPEN], packet, TO_CLIENT);
    vec![
        to_server("an ACK reaches the server", client(ACK)),
        to_client("an ACK reaches the client", server(ACK)),
        to_server(
            "a request reaches the server",
            client(ACK | PSH)
                .options(&TIMESTAMP)
                .payload(b"PUT /kv\r\n"),
        ),
        to_client(
            "a response reaches the client",
            server(ACK | PSH).options(&TIMESTAMP).payload(b"200 OK\r\n"),
        ),
        to_server(
            "the padding of a short frame is not changed",
            client(ACK).padding(6),
        ),
        to_server(
            "padding is not part of the checksum",
            client(ACK | PSH).payload(b"odd").padding(3),
        ),
        to_server(
            "a full-sized segment reaches the server",
            client(ACK).payload(&[0xa5; 1460]),
        ),
        to_server("a segment with invalid flags is forwarded", client(0)),
        to_server(
            "a SYN in an open connection is forwarded",
            segment(FROM_CLIENT, SYN).numbers(77, 0),
        ),
        to_client(
            "a SYN+ACK that is retransmitted after the handshake reaches the client",
            server(SYN | ACK),
        ),
        row(
            "a segment of an open connection needs no service and no slot",
            without_services(TableState::new().established().without_leader()),
            client(ACK).build(),
        )
        .transmits(
            Reason::Forward,
            client(ACK).hop(TO_SERVER).build(),
            TableState::new().established(),
        ),
    ]
}

/// Removes all services.
fn without_services(mut state: TableState) -> TableState {
    state.services.clear();
    state
}

fn hops() -> Vec<Row> {
    let expired = |description, packet: Tcp| {
        row(description, TableState::new().established(), packet.build())
            .drops(Reason::TtlExpired, TableState::new().established())
    };
    let with_hop = |hop| {
        TableState::new()
            .established()
            .target(|target| target.hop = hop)
    };
    let moved = with_hop(hop(SECOND_SERVER_MAC));
    let to_new_hop = Leg {
        to: SECOND_SERVER_MAC,
        ..TO_SERVER
    };
    let unresolved = with_hop(Hop::default());
    let without_macs = Leg {
        from: [0; 6],
        to: [0; 6],
        ..TO_SERVER
    };
    let from_new_router = Leg {
        from: SECOND_SERVER_MAC,
        ..FROM_CLIENT
    };
    let rerouted = |flags| segment(from_new_router, flags).numbers(1001, 5001);
    let with_new_router = |progress| {
        let mut tables = TableState::new().progressed(progress);
        for flow in tables.connections.flows.values_mut() {
            flow.hop.destination = SECOND_SERVER_MAC.into();
        }
        tables
    };
    vec![
        row(
            "replies follow the client to another router",
            TableState::new().established(),
            rerouted(ACK).build(),
        )
        .transmits(
            Reason::Forward,
            rerouted(ACK).hop(TO_SERVER).build(),
            with_new_router(OPEN),
        ),
        row(
            "replies follow the client to another router, even if its first packet is a FIN",
            TableState::new().established(),
            rerouted(FIN | ACK).build(),
        )
        .transmits(
            Reason::Closing,
            rerouted(FIN | ACK).hop(TO_SERVER).build(),
            with_new_router(CLIENT_FIN),
        ),
        step(
            "a segment with a TTL of 2 is forwarded",
            Reason::Forward,
            [OPEN, OPEN],
            client(ACK).ttl(2),
            TO_SERVER,
        ),
        expired("a segment with a TTL of 1 is dropped", client(ACK).ttl(1)),
        expired("a segment with a TTL of 0 is dropped", server(ACK).ttl(0)),
        row(
            "a connection follows its target's next hop",
            moved,
            client(ACK).build(),
        )
        .transmits(
            Reason::Forward,
            client(ACK).hop(to_new_hop).build(),
            TableState::new().established(),
        ),
        row(
            "without the MAC address of the next hop, the kernel resolves it",
            unresolved,
            client(ACK).build(),
        )
        .redirects(
            Reason::Forward,
            client(ACK).hop(without_macs).build(),
            TableState::new().established(),
        ),
    ]
}

/// Rows for a connection that the agent closes at a quiet moment.
fn quiet() -> Vec<Row> {
    let state = |generation, progress| {
        let mut tables = TableState::new().progressed(progress);
        for flow in tables.connections.flows.values_mut() {
            flow.generation = generation;
        }
        tables
    };
    let held = || state(Generation::HELD, OPEN);
    let closed = |progress| state(Generation::CLOSED_QUIETLY, progress);
    let request = || client(ACK | PSH).payload(b"PUT").build();
    vec![
        row(
            "the request of a held connection is dropped",
            held(),
            request(),
        )
        .drops(Reason::QuietClose, held()),
        row(
            "the server's segment of a held connection is dropped",
            held(),
            server(ACK).build(),
        )
        .drops(Reason::QuietClose, held()),
        row(
            "the client confirms the FIN of a quiet connection with its ACK",
            closed(OPEN),
            client(ACK).numbers(1001, 5077).build(),
        )
        .drops(Reason::QuietClose, closed(Progress::CLIENT_GONE)),
        row(
            "a request that crosses the FIN is answered with a RST",
            closed(OPEN),
            request(),
        )
        .resets(
            Reason::CutOff,
            segment(TO_CLIENT, RST).numbers(5001, 0).generated().build(),
            closed(OPEN),
        ),
    ]
}

fn closing() -> Vec<Row> {
    let fin = |description, progress, packet, leg| {
        step(description, Reason::Closing, progress, packet, leg)
    };
    let reset = |description, packet, leg| {
        step(
            description,
            Reason::ResetRelayed,
            [OPEN, RESET],
            packet,
            leg,
        )
    };
    vec![
        fin(
            "a client's FIN is stored",
            [OPEN, CLIENT_FIN],
            client(FIN | ACK),
            TO_SERVER,
        ),
        fin(
            "a server's FIN before the client's is stored as the first one",
            [OPEN, SERVER_FIN_FIRST],
            server(FIN | ACK),
            TO_CLIENT,
        ),
        fin(
            "a server's FIN after the client's closes the connection",
            [CLIENT_FIN, CLOSED],
            server(FIN | ACK).numbers(5001, 1002),
            TO_CLIENT,
        ),
        fin(
            "a server's FIN that has crossed the client's is stored as the first one",
            [CLIENT_FIN, CLOSED_BY_SERVER],
            server(FIN | ACK),
            TO_CLIENT,
        ),
        fin(
            "a client's FIN after the server's closes the connection",
            [SERVER_FIN_FIRST, CLOSED_BY_SERVER],
            client(FIN | ACK),
            TO_SERVER,
        ),
        fin(
            "a retransmitted FIN of the server does not change the order",
            [CLOSED_BY_SERVER, CLOSED_BY_SERVER],
            server(FIN | ACK),
            TO_CLIENT,
        ),
        fin(
            "a FIN without an ACK number is stored, too",
            [OPEN, CLIENT_FIN],
            client(FIN),
            TO_SERVER,
        ),
        fin(
            "a FIN with data is forwarded",
            [OPEN, Progress::client_fin(1005)],
            client(FIN | ACK | PSH).payload(b"bye"),
            TO_SERVER,
        ),
        reset("a client's RST is forwarded", client(RST), TO_SERVER),
        reset("a server's RST is forwarded", server(RST | ACK), TO_CLIENT),
        reset(
            "a RST with a FIN counts as a RST",
            client(RST | FIN),
            TO_SERVER,
        ),
        step(
            "a RST outside of the window is forwarded, but closes nothing",
            Reason::ResetRelayed,
            [OPEN, Progress::DOUBTED],
            client(RST).numbers(1 << 30, 0),
            TO_SERVER,
        ),
        step(
            "a FIN outside of the window is forwarded, but closes nothing",
            Reason::Reply,
            [OPEN, Progress::DOUBTED],
            server(FIN | ACK).numbers(1 << 30, 1 << 31),
            TO_CLIENT,
        ),
        step(
            "the server may ignore a RST that is ahead of its last ACK",
            Reason::ResetRelayed,
            [OPEN, Progress::INEXACT_RESET.with(Progress::END_SEEN)],
            client(RST).numbers(2001, 0),
            TO_SERVER,
        ),
        step(
            "the last ACK of a closed connection still reaches the server",
            Reason::Forward,
            [CLOSED, CLOSED],
            client(ACK),
            TO_SERVER,
        ),
        step(
            "a late segment of a reset connection still reaches the client",
            Reason::Reply,
            [RESET, RESET],
            server(ACK),
            TO_CLIENT,
        ),
        orphaned_reply(),
    ]
}

/// Returns a row for a reply flow without its forward flow. This happens if the agent is killed
/// after it has removed only one of the two flows.
fn orphaned_reply() -> Row {
    let mut state = TableState::new().established();
    let (forward, _) = state.pair();
    state.connections.flows.remove(&forward.0);
    let packet = server(FIN | ACK);
    row(
        "a FIN is forwarded even if the forward flow does not exist",
        state.clone(),
        packet.build(),
    )
    .transmits(Reason::Closing, packet.hop(TO_CLIENT).build(), state)
}

fn reopening() -> Vec<Row> {
    let syn = segment(FROM_CLIENT, SYN).numbers(90_000, 0);
    let reopens = |description, progress| {
        row(
            description,
            TableState::new().progressed(progress).leader_changed(),
            syn.build(),
        )
        .transmits(
            Reason::Opened,
            syn.clone().hop(TO_SECOND_SERVER).build(),
            TableState::new().opened_to_second_server(),
        )
    };
    vec![
        reopens(
            "a SYN with the ports of a closed connection opens a new one",
            CLOSED,
        ),
        reopens(
            "a SYN with the ports of a reset connection opens a new one",
            RESET,
        ),
        step(
            "a SYN in a half-closed connection is forwarded",
            Reason::Forward,
            [CLIENT_FIN, CLIENT_FIN],
            syn.clone(),
            TO_SERVER,
        ),
        row(
            "a SYN with the ports of a closed connection does not remove the reply flow of another connection",
            with_reply_key_reused(TableState::new().progressed(CLOSED)),
            syn.build(),
        )
        .transmits(
            Reason::Opened,
            syn.hop(Leg {
                source: (TO_SERVER.source.0, super::table_state::SECOND_PORT),
                ..TO_SERVER
            })
            .build(),
            {
                let mut then = with_reply_key_reused(TableState::new().progressed(CLOSED));
                let (forward, _) = then.pair();
                then.connections.flows.remove(&forward.0);
                then.opened_from(super::table_state::SECOND_PORT)
            },
        ),
    ]
}

/// Replaces the client's reply flow with that of another client, which uses the same key.
fn with_reply_key_reused(state: TableState) -> TableState {
    state.with_port_taken()
}
