//! Rows for packets that do not open a connection.

use std::net::IpAddr;

use lb_common::tables::service::{Options, Service};
use lb_common::tables::target::TargetId;
use lb_common::tables::verdict::Reason;
use lb_common::wire::addr::Port;

use super::frame::{ACK, FIN, Leg, PSH, RST, SYN, Tcp, segment};
use super::table_state::{
    FROM_CLIENT, FROM_SERVER, SLOT, SNAT, TARGET, TO_CLIENT, TableState, VIP,
};
use super::{Row, row};

const URG: u8 = 0x20;

fn refusal(acknowledgment: u32) -> Vec<u8> {
    segment(TO_CLIENT, RST | ACK)
        .numbers(0, acknowledgment)
        .generated()
        .build()
}

pub(super) fn rows() -> Vec<Row> {
    [no_target(), no_port(), unknown(), not_ours()].concat()
}

fn no_target() -> Vec<Row> {
    let refused = |description, given: TableState, syn: Tcp, acknowledgment| {
        row(description, given.clone(), syn.build()).resets(
            Reason::NoTarget,
            refusal(acknowledgment),
            given,
        )
    };
    let syn = |sequence| segment(FROM_CLIENT, SYN).numbers(sequence, 0);
    let mut slot_missing = TableState::new();
    slot_missing.slots.clear();
    let mut target_missing = TableState::new();
    target_missing.slots.insert(SLOT, TargetId(9));
    let mut out_of_range = TableState::new();
    out_of_range.slots.insert(SLOT, TargetId(u32::MAX));
    let mut without_port = TableState::new();
    let target = without_port
        .targets
        .get_mut(&TARGET)
        .expect("the target exists");
    target.port = Port(0);
    let mut with_target_zero = TableState::new().without_leader();
    let target = with_target_zero.targets[&TARGET];
    with_target_zero.targets.insert(TargetId::NONE, target);
    let queue = |service: &mut Service| {
        service.options = service.options.with(Options::QUEUE, true);
    };
    let waiting = TableState::new().without_leader().service(queue);
    vec![
        row(
            "a SYN waits if the slot is empty and the service has a queue",
            waiting.clone(),
            syn(1000).build(),
        )
        .drops(Reason::Queued, waiting),
        refused(
            "a SYN is refused if the slot is empty, even if there is a target with ID 0",
            with_target_zero,
            syn(1000),
            1001,
        ),
        refused(
            "a SYN is refused if the slot is empty",
            TableState::new().without_leader(),
            syn(1000),
            1001,
        ),
        refused(
            "the RST acknowledges the data in the SYN",
            TableState::new().without_leader(),
            syn(1000).payload(b"early"),
            1006,
        ),
        refused(
            "the RST acknowledges a SYN at the end of the sequence space",
            TableState::new().without_leader(),
            syn(u32::MAX),
            0,
        ),
        refused(
            "the RST does not acknowledge padding",
            TableState::new().without_leader(),
            syn(1000).padding(6),
            1001,
        ),
        refused(
            "a SYN is refused if the slot was never written",
            slot_missing,
            syn(1000),
            1001,
        ),
        refused(
            "a SYN is refused if the slot's target does not exist",
            target_missing,
            syn(1000),
            1001,
        ),
        refused(
            "a SYN is refused if the slot's target has no port",
            without_port,
            syn(1000),
            1001,
        ),
        refused(
            "a SYN is refused if the slot contains an invalid target ID",
            out_of_range,
            syn(1000),
            1001,
        ),
    ]
}

fn no_port() -> Vec<Row> {
    let exhausted = |description, given: TableState| {
        let syn = segment(FROM_CLIENT, SYN).numbers(1000, 0).build();
        row(description, given.clone(), syn).resets(Reason::PortsExhausted, refusal(1001), given)
    };
    let ports = |count, mut tables: TableState| {
        let snat = &mut tables.snats[0];
        (snat.first_port, snat.port_count) = (SNAT.1, count);
        tables
    };
    vec![
        exhausted(
            "a SYN is refused if a handshake uses the only port",
            ports(1, TableState::new().with_port_reserved()),
        ),
        exhausted(
            "a SYN is refused if a connection uses the only port, and reserves nothing",
            ports(1, TableState::new().with_port_taken()),
        ),
        exhausted(
            "a SYN is refused if the target has no SNAT ports",
            ports(0, TableState::new()),
        ),
        exhausted(
            "a SYN is refused if the target has no SNAT address",
            TableState::new().target(|target| target.first_snat = 9),
        ),
    ]
}

fn unknown() -> Vec<Row> {
    let answered = |description, packet: Tcp, frame| {
        row(description, TableState::new(), packet.build()).resets(
            Reason::UnknownFlow,
            frame,
            TableState::new(),
        )
    };
    let exact_reset = || segment(TO_CLIENT, RST).numbers(5001, 0).generated().build();
    let client = |flags| segment(FROM_CLIENT, flags).numbers(1001, 5001);
    let stray = |description, packet: Tcp| {
        row(description, TableState::new(), packet.build())
            .drops(Reason::StrayReset, TableState::new())
    };
    vec![
        answered(
            "an ACK without a connection gets a RST with the right numbers",
            client(ACK),
            exact_reset(),
        ),
        answered(
            "data without a connection gets a RST with the right numbers",
            client(ACK | PSH).payload(b"PUT"),
            exact_reset(),
        ),
        answered(
            "a FIN without a connection gets a RST with the right numbers",
            client(FIN | ACK),
            exact_reset(),
        ),
        answered(
            "a SYN+ACK without a connection gets a RST with the right numbers",
            client(SYN | ACK),
            exact_reset(),
        ),
        answered(
            "a FIN without ACK and without a connection gets a RST that acknowledges it",
            client(FIN),
            refusal(1002),
        ),
        answered(
            "a SYN with a FIN opens no connection, and the RST acknowledges both",
            client(SYN | FIN),
            refusal(1003),
        ),
        answered(
            "a segment without flags gets a RST that acknowledges it",
            client(0).payload(b"null"),
            refusal(1005),
        ),
        answered(
            "an urgent segment without ACK gets a RST that acknowledges it",
            client(URG | PSH | FIN),
            refusal(1002),
        ),
        answered(
            "the RST for a segment with a low TTL has a new TTL",
            client(ACK).ttl(1),
            exact_reset(),
        ),
        stray("a RST without a connection is not answered", client(RST)),
        stray(
            "a RST with ACK and without a connection is not answered",
            client(RST | ACK),
        ),
        stray(
            "a RST with SYN and without a connection is not answered",
            client(RST | SYN),
        ),
    ]
}

fn not_ours() -> Vec<Row> {
    let passes = |description, leg, flags| {
        let packet = segment(leg, flags).numbers(1, 2).payload(b"x").build();
        row(description, TableState::new(), packet).passes(Reason::NotOurs)
    };
    let other_port = Leg {
        destination: (VIP.0, 22),
        ..FROM_CLIENT
    };
    let other_address = Leg {
        destination: (IpAddr::from([10, 0, 0, 1]), VIP.1),
        ..FROM_CLIENT
    };
    vec![
        passes(
            "a SYN to another port of the VIP passes to the host",
            other_port,
            SYN,
        ),
        passes(
            "a RST to another port of the VIP passes to the host",
            other_port,
            RST,
        ),
        passes(
            "a SYN to the service's port of another address passes to the host",
            other_address,
            SYN,
        ),
        passes(
            "a server's segment without a connection passes to the host",
            FROM_SERVER,
            ACK,
        ),
        passes(
            "a server's SYN+ACK without a connection passes to the host",
            FROM_SERVER,
            SYN | ACK,
        ),
        row(
            "a segment for the host with a TTL of 1 passes to the host",
            TableState::new(),
            segment(other_port, ACK).ttl(1).build(),
        )
        .passes(Reason::NotOurs),
        {
            let mut without_service = TableState::new();
            without_service.services.clear();
            row(
                "a SYN to a removed service passes to the host",
                without_service,
                segment(FROM_CLIENT, SYN).build(),
            )
            .passes(Reason::NotOurs)
        },
    ]
}
