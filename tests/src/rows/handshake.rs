//! Rows for new connections.

use lb_common::tables::flow::Progress;
use lb_common::tables::verdict::Reason;

use super::frame::{ACK, FIN, Leg, PSH, RST, SYN, Tcp, segment};
use super::table_state::{
    FROM_CLIENT, FROM_SERVER, SECOND_PORT, SERVER, SNAT, TO_CLIENT, TO_SERVER, TableState,
};
use super::{Row, row};

/// Sequence number of the server's SYN+ACK.
const ISN: u32 = 5000;

const ECE_CWR: u8 = 0xc0;

/// Maximum segment size 1460, selective acknowledgments, window scale 7.
pub(super) const SYN_OPTIONS: [u8; 12] = [2, 4, 5, 0xb4, 1, 1, 4, 2, 1, 3, 3, 7];

/// The options in a Multipath TCP SYN from Linux: maximum segment size, selective acknowledgments,
/// timestamp, window scale, and MP_CAPABLE.
pub(super) const MULTIPATH_OPTIONS: [u8; 24] = [
    2, 4, 5, 0xb4, 4, 2, 8, 10, 1, 2, 3, 4, 0, 0, 0, 0, 1, 3, 3, 7, 30, 4, 0x01, 0x81,
];

/// Returns `options` with the option at `position` changed to an experimental kind, which the
/// server ignores.
pub(super) fn hidden(mut options: Vec<u8>, position: usize) -> Vec<u8> {
    options[position] = 253;
    options
}

fn syn() -> Tcp {
    segment(FROM_CLIENT, SYN)
        .numbers(1000, 0)
        .options(&SYN_OPTIONS)
}

fn syn_ack(sequence: u32) -> Tcp {
    segment(FROM_SERVER, SYN | ACK)
        .numbers(sequence, 1001)
        .options(&SYN_OPTIONS)
}

fn ack(acknowledgment: u32) -> Tcp {
    segment(FROM_CLIENT, ACK).numbers(1001, acknowledgment)
}

pub(super) fn rows() -> Vec<Row> {
    [
        opening(),
        multipath(),
        establishing(),
        aborting(),
        one_half_lost(),
        probes(),
    ]
    .concat()
}

/// Rows for the source port of a probe of the path check.
fn probes() -> Vec<Row> {
    let probed = || TableState::new().with_probe(1001, Progress(0));
    let answered = TableState::new().with_probe(1001, Progress::ANSWERED);
    let other_answer = segment(FROM_SERVER, SYN | ACK).numbers(ISN, 1002);
    let refusal = segment(FROM_SERVER, RST | ACK).numbers(0, 1001);
    vec![
        row(
            "the answer to a probe is recorded",
            probed(),
            syn_ack(ISN).build(),
        )
        .drops(Reason::Probe, answered),
        row(
            "a SYN+ACK for another SYN answers no probe",
            probed(),
            other_answer.build(),
        )
        .passes(Reason::NotOurs),
        row("a RST answers no probe", probed(), refusal.build()).passes(Reason::NotOurs),
        row(
            "a client does not get the source port of a probe",
            probed(),
            syn().build(),
        )
        .transmits(
            Reason::Opened,
            syn()
                .hop(Leg {
                    source: (SNAT.0, SECOND_PORT),
                    ..TO_SERVER
                })
                .build(),
            probed().opened_from(SECOND_PORT),
        ),
    ]
}

/// Rows for SYNs with the option for Multipath TCP.
fn multipath() -> Vec<Row> {
    let syn = |options: &[u8]| segment(FROM_CLIENT, SYN).numbers(1000, 0).options(options);
    let opened = |description, options: &[u8], position| {
        let hidden = hidden(options.to_vec(), position);
        row(description, TableState::new(), syn(options).build()).transmits(
            Reason::Opened,
            syn(&hidden).hop(TO_SERVER).build(),
            TableState::new().opened(),
        )
    };
    let first_version = [[30, 12, 0x00, 0x81].as_slice(), &[7; 8]].concat();
    let shifted = [1, 30, 4, 1, 0x81, 1, 1, 1];
    let last_option = [[1; 36].as_slice(), &[30, 4, 1, 0x81]].concat();
    let join_option = [30, 12, 0x10, 1, 1, 2, 3, 4, 5, 6, 7, 8];
    let ack = ack(ISN + 1).options(&first_version);
    vec![
        opened(
            "the server does not see that the client supports Multipath TCP",
            &MULTIPATH_OPTIONS,
            20,
        ),
        opened(
            "the option of the first version of Multipath TCP is hidden, too",
            &first_version,
            0,
        ),
        opened(
            "the option for Multipath TCP is hidden at an odd position",
            &shifted,
            1,
        ),
        opened(
            "the option for Multipath TCP is hidden after the largest number of other options",
            &last_option,
            36,
        ),
        opened(
            "a second path of a Multipath TCP connection becomes a connection of its own",
            &join_option,
            0,
        ),
        row(
            "a retransmitted SYN does not show the option for Multipath TCP, either",
            TableState::new().answered(ISN),
            syn(&MULTIPATH_OPTIONS).build(),
        )
        .transmits(
            Reason::SynRetransmitted,
            syn(&hidden(MULTIPATH_OPTIONS.to_vec(), 20))
                .hop(TO_SERVER)
                .build(),
            TableState::new().answered(ISN),
        ),
        row(
            "the options after the SYN are not changed",
            TableState::new().answered(ISN),
            ack.build(),
        )
        .transmits(
            Reason::Established,
            ack.hop(TO_SERVER).build(),
            TableState::new().established(),
        ),
    ]
}

fn opening() -> Vec<Row> {
    let from_second_port = Leg {
        source: (SNAT.0, SECOND_PORT),
        ..TO_SERVER
    };
    let syn_from_server = segment(
        Leg {
            source: SERVER,
            ..FROM_CLIENT
        },
        SYN,
    );
    let ecn = segment(FROM_CLIENT, SYN | ECE_CWR).numbers(1000, 0);
    let fast_open = syn().payload(b"early data");
    vec![
        row(
            "a SYN opens a connection to the slot's target",
            TableState::new(),
            syn().build(),
        )
        .transmits(
            Reason::Opened,
            syn().hop(TO_SERVER).build(),
            TableState::new().opened(),
        ),
        row(
            "a SYN with ECN bits opens a connection",
            TableState::new(),
            ecn.build(),
        )
        .transmits(
            Reason::Opened,
            ecn.hop(TO_SERVER).build(),
            TableState::new().opened(),
        ),
        row(
            "the data in a SYN is forwarded",
            TableState::new(),
            fast_open.build(),
        )
        .transmits(
            Reason::Opened,
            fast_open.hop(TO_SERVER).build(),
            TableState::new().opened(),
        ),
        row(
            "a retransmitted SYN uses the same target and port, even if the slot has changed",
            TableState::new().opened().leader_changed(),
            syn().build(),
        )
        .transmits(
            Reason::SynUnanswered,
            syn().hop(TO_SERVER).build(),
            TableState::new().opened(),
        ),
        row(
            "a retransmitted SYN uses the same target and port after the server's answer",
            TableState::new().answered(ISN).leader_changed(),
            syn().build(),
        )
        .transmits(
            Reason::SynRetransmitted,
            syn().hop(TO_SERVER).build(),
            TableState::new().answered(ISN),
        ),
        row(
            "a SYN gets another port if a handshake of another client has reserved the first one",
            TableState::new().with_port_reserved(),
            syn().build(),
        )
        .transmits(
            Reason::Opened,
            syn().hop(from_second_port).build(),
            TableState::new()
                .with_port_reserved()
                .opened_from(SECOND_PORT),
        ),
        row(
            "a SYN gets another port if a connection of another client uses the first one",
            TableState::new().with_port_taken(),
            syn().build(),
        )
        .transmits(
            Reason::Opened,
            syn().hop(from_second_port).build(),
            TableState::new().with_port_taken().opened_from(SECOND_PORT),
        ),
        row(
            "a SYN is dropped if its reply flow would have the key of its forward flow",
            TableState::new().with_vip_as_snat(),
            syn_from_server.numbers(1000, 0).build(),
        )
        .drops(Reason::SynLost, TableState::new()),
    ]
}

fn establishing() -> Vec<Row> {
    let finished = |description: &str, packet: Tcp| {
        row(description, TableState::new().answered(ISN), packet.build()).transmits(
            Reason::Established,
            packet.hop(TO_SERVER).build(),
            TableState::new().established(),
        )
    };
    let unfinished = |description: &str, given: TableState, packet: Tcp| {
        row(description, given.clone(), packet.build()).transmits(
            Reason::Handshake,
            packet.hop(TO_SERVER).build(),
            given,
        )
    };
    let answer = |description: &str, given: TableState, sequence: u32| {
        row(description, given, syn_ack(sequence).build()).transmits(
            Reason::Handshake,
            syn_ack(sequence).hop(TO_CLIENT).build(),
            TableState::new().answered(sequence),
        )
    };
    let challenge = segment(FROM_SERVER, ACK).numbers(5000, 1001);
    let fin = segment(FROM_CLIENT, FIN | ACK).numbers(1001, ISN + 1);
    let data = segment(FROM_CLIENT, ACK | PSH)
        .numbers(1001, ISN + 1)
        .payload(b"GET");
    vec![
        answer(
            "a SYN+ACK reaches the client and is stored",
            TableState::new().opened(),
            ISN,
        ),
        answer(
            "a retransmitted SYN+ACK changes nothing",
            TableState::new().answered(ISN),
            ISN,
        ),
        answer(
            "the last one of two SYN+ACKs is used",
            TableState::new().answered(ISN),
            ISN + 77,
        ),
        row(
            "other segments of the server do not count as an answer to a SYN",
            TableState::new().opened(),
            challenge.build(),
        )
        .transmits(
            Reason::Handshake,
            challenge.hop(TO_CLIENT).build(),
            TableState::new().opened(),
        ),
        finished("the correct ACK completes the handshake", ack(ISN + 1)),
        finished("the first data completes the handshake", data),
        finished(
            "an ACK for data that the server sent early completes the handshake",
            ack(ISN + 1 + 0xffff),
        ),
        row(
            "an ACK with a FIN completes the handshake and starts the end",
            TableState::new().answered(ISN),
            fin.build(),
        )
        .transmits(
            Reason::Established,
            fin.hop(TO_SERVER).build(),
            TableState::new().progressed(Progress::client_fin(1002)),
        ),
        row(
            "the correct ACK completes the handshake if the sequence number wraps around",
            TableState::new().answered(u32::MAX),
            ack(0).build(),
        )
        .transmits(
            Reason::Established,
            ack(0).hop(TO_SERVER).build(),
            TableState::new().established(),
        ),
        unfinished(
            "an ACK number that is one too low does not complete the handshake",
            TableState::new().answered(ISN),
            ack(ISN),
        ),
        unfinished(
            "an ACK number that is much too high does not complete the handshake",
            TableState::new().answered(ISN),
            ack(ISN + 1 + 0x1_0000),
        ),
        unfinished(
            "a forged SYN and ACK without an answer of the server do not complete a handshake",
            TableState::new().opened(),
            ack(1),
        ),
        unfinished(
            "a client's segment without ACK does not complete the handshake",
            TableState::new().answered(ISN),
            segment(FROM_CLIENT, PSH).numbers(1001, 0).payload(b"x"),
        ),
    ]
}

fn aborting() -> Vec<Row> {
    let client_reset = segment(FROM_CLIENT, RST).numbers(1001, 0);
    let server_reset = segment(FROM_SERVER, RST | ACK).numbers(0, 1001);
    let answered_with_free_entries =
        |free_entries: usize| TableState::new().answered(ISN).with_room_for(free_entries);
    let only_free_entries = |free_entries: usize| TableState::new().with_room_for(free_entries);
    let refusal = segment(TO_CLIENT, RST).numbers(ISN + 1, 0).generated();
    vec![
        row(
            "a client can reset a handshake",
            TableState::new().answered(ISN),
            client_reset.build(),
        )
        .transmits(
            Reason::ResetRelayed,
            client_reset.hop(TO_SERVER).build(),
            TableState::new(),
        ),
        row(
            "a server's RST reaches the client and releases the port",
            TableState::new().opened(),
            server_reset.build(),
        )
        .transmits(
            Reason::BackendRefused,
            server_reset.hop(TO_CLIENT).build(),
            TableState::new(),
        ),
        row(
            "a handshake is reset if the connection table is full",
            answered_with_free_entries(0),
            ack(ISN + 1).build(),
        )
        .resets(Reason::TableFull, refusal.build(), only_free_entries(0)),
        row(
            "a handshake is reset if only one of its flows fits into the connection table",
            answered_with_free_entries(1),
            ack(ISN + 1).build(),
        )
        .resets(Reason::TableFull, refusal.build(), only_free_entries(1)),
        row(
            "a handshake is completed if exactly its two flows fit into the connection table",
            answered_with_free_entries(2),
            ack(ISN + 1).build(),
        )
        .transmits(
            Reason::Established,
            ack(ISN + 1).hop(TO_SERVER).build(),
            only_free_entries(2).established(),
        ),
    ]
}

/// Rows for handshakes that have lost one of their two entries. PENDING evicts old entries, and a
/// flood may evict only one of the two entries of a handshake.
fn one_half_lost() -> Vec<Row> {
    let refusal = segment(TO_CLIENT, RST).numbers(ISN + 1, 0).generated();
    let without_reply = || TableState::new().answered(ISN).without_reply_half();
    // Another client's handshake uses the port now.
    let port_reused = || without_reply().with_port_reserved();
    let refusal_to_server = segment(TO_SERVER, RST).numbers(1001, 0).generated();
    let reset = segment(FROM_CLIENT, RST).numbers(1001, 0);
    let from_second_port = Leg {
        source: (SNAT.0, SECOND_PORT),
        ..TO_SERVER
    };
    vec![
        row(
            "an ACK of a handshake without its reply entry is reset",
            without_reply(),
            ack(ISN + 1).build(),
        )
        .resets(Reason::HandshakeLost, refusal.build(), TableState::new()),
        row(
            "an ACK of a handshake is reset if another client uses its port, and the other client is not affected",
            port_reused(),
            ack(ISN + 1).build(),
        )
        .resets(
            Reason::HandshakeLost,
            refusal.build(),
            TableState::new().with_port_reserved(),
        ),
        row(
            "a SYN of a handshake without its reply entry opens it again",
            without_reply(),
            syn().build(),
        )
        .transmits(
            Reason::Opened,
            syn().hop(TO_SERVER).build(),
            TableState::new().opened(),
        ),
        row(
            "a SYN of a handshake gets another port if another client uses the first one",
            port_reused(),
            syn().build(),
        )
        .transmits(
            Reason::Opened,
            syn().hop(from_second_port).build(),
            TableState::new().with_port_reserved().opened_from(SECOND_PORT),
        ),
        row(
            "a RST of a handshake is dropped if another client uses its port",
            port_reused(),
            reset.build(),
        )
        .drops(Reason::StrayReset, TableState::new().with_port_reserved()),
        row(
            "a SYN+ACK of a handshake without its forward entry is reset",
            TableState::new().opened().without_forward_half(),
            syn_ack(ISN).build(),
        )
        .resets(
            Reason::HandshakeLost,
            refusal_to_server.build(),
            TableState::new(),
        ),
        row(
            "a RST for a handshake without its forward entry is dropped",
            TableState::new().opened().without_forward_half(),
            segment(FROM_SERVER, RST | ACK).numbers(0, 1001).build(),
        )
        .drops(Reason::StrayReset, TableState::new()),
    ]
}
