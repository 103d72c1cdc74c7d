//! Rows for frames with VLAN tags. The tags do not change.

use lb_common::tables::target::Mode;
use lb_common::tables::verdict::Reason;

use super::frame::{ACK, PSH, RST, SYN, Tcp, segment};
use super::local::FROM_LOCAL_SERVER;
use super::table_state::{FROM_CLIENT, FROM_SERVER, TO_CLIENT, TO_SERVER, TableState};
use super::{Row, row};

/// VLAN 42, priority 5.
const CUSTOMER: [u8; 4] = [0x81, 0x00, 0xa0, 42];
/// Provider VLAN 7 (802.1ad).
const PROVIDER: [u8; 4] = [0x88, 0xa8, 0x00, 7];

pub(super) fn rows() -> Vec<Row> {
    [
        rows_with("a VLAN tag", &[CUSTOMER]),
        rows_with("two VLAN tags", &[PROVIDER, CUSTOMER]),
    ]
    .concat()
}

fn rows_with(what: &str, tags: &[[u8; 4]]) -> Vec<Row> {
    let open = || TableState::new().established();
    let tagged = |packet: &Tcp| packet.clone().tags(tags).build();
    let name = |rest: &str| format!("{what} {rest}");
    let syn = segment(FROM_CLIENT, SYN).numbers(1000, 0);
    let request = segment(FROM_CLIENT, ACK | PSH)
        .numbers(1001, 5001)
        .payload(b"GET");
    let response = segment(FROM_SERVER, ACK | PSH)
        .numbers(5001, 1001)
        .payload(b"200 OK");
    let local = || TableState::new().mode(Mode::Local).established();
    let local_response = segment(FROM_LOCAL_SERVER, ACK | PSH)
        .numbers(5001, 1001)
        .payload(b"200 OK");
    let reset = segment(TO_CLIENT, RST).numbers(5001, 0).generated();
    vec![
        row(name("stays on a SYN"), TableState::new(), tagged(&syn)).transmits(
            Reason::Opened,
            tagged(&syn.hop(TO_SERVER)),
            TableState::new().opened(),
        ),
        row(name("stays on a request"), open(), tagged(&request)).transmits(
            Reason::Forward,
            tagged(&request.clone().hop(TO_SERVER)),
            open(),
        ),
        row(name("stays on a response"), open(), tagged(&response)).transmits(
            Reason::Reply,
            tagged(&response.hop(TO_CLIENT)),
            open(),
        ),
        row(
            name("stays on the RST for a segment"),
            open().connections_reset(),
            tagged(&request),
        )
        .resets(Reason::CutOff, tagged(&reset), open().connections_reset()),
        row(
            name("stays on a response of a local server"),
            local(),
            tagged(&local_response),
        )
        .delivers(
            Reason::Reply,
            tagged(&local_response.clone().with_leg(TO_CLIENT)),
            local(),
        )
        .at_egress(),
    ]
}
