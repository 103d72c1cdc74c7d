//! Rows for retries on another server, after a refusal or without a response.

use lb_common::tables::flow::Progress;
use lb_common::tables::service::Service;
use lb_common::tables::target::{Mode, TargetId};
use lb_common::tables::verdict::Reason;

use super::connections::FAR_FUTURE;
use super::frame::{ACK, Leg, RST, SYN, Tcp, segment};
use super::limits::with_source_state;
use super::local::FROM_LOCAL_SERVER;
use super::table_state::{
    FROM_CLIENT, FROM_SECOND_SERVER, FROM_SERVER, SECOND_TARGET, TARGET, TO_CLIENT,
    TO_SECOND_SERVER, TO_SERVER, TableState,
};
use super::{Row, row};

/// A server that no longer exists.
const REMOVED_TARGET: TargetId = TargetId(9);

/// Returns tables with two servers and enough retries for a connection to try both.
fn two_servers() -> TableState {
    TableState::new().with_retries(3)
}

/// Returns tables in which the server has refused the client's connection.
fn refused() -> TableState {
    two_servers().pending(Progress::REFUSED, 0)
}

fn syn() -> Tcp {
    segment(FROM_CLIENT, SYN).numbers(1000, 0)
}

fn refusal(leg: Leg) -> Tcp {
    segment(leg, RST | ACK).numbers(0, 1001)
}

pub(super) fn rows() -> Vec<Row> {
    [refusals(), retransmissions()].concat()
}

fn refusals() -> Vec<Row> {
    let relayed = |description: &str, given: TableState, then: TableState| {
        row(description, given, refusal(FROM_SERVER).build()).transmits(
            Reason::BackendRefused,
            refusal(FROM_SERVER).hop(TO_CLIENT).build(),
            then,
        )
    };
    let local = || two_servers().mode(Mode::Local);
    vec![
        row(
            "a RST in answer to a SYN is dropped if there is another server",
            two_servers().opened(),
            refusal(FROM_SERVER).build(),
        )
        .drops(Reason::RefusalWithheld, refused()),
        row(
            "a second RST, for a SYN that was retransmitted before the first one, is dropped, too",
            refused(),
            refusal(FROM_SERVER).build(),
        )
        .drops(Reason::RefusalWithheld, refused()),
        row(
            "a RST of a local server is dropped if there is another server",
            local().opened(),
            refusal(FROM_LOCAL_SERVER).build(),
        )
        .drops(
            Reason::RefusalWithheld,
            local().pending(Progress::REFUSED, 0),
        )
        .at_egress(),
        row(
            "the RST of the last server reaches the client",
            two_servers().opened_to_second_server().tried(&[TARGET]),
            refusal(FROM_SECOND_SERVER).build(),
        )
        .transmits(
            Reason::BackendRefused,
            refusal(FROM_SECOND_SERVER).hop(TO_CLIENT).build(),
            two_servers(),
        ),
        relayed(
            "a RST reaches the client if the service has no retries",
            TableState::new().opened(),
            TableState::new(),
        ),
        relayed(
            "a RST reaches the client after the service's maximum number of retries",
            TableState::new()
                .with_retries(1)
                .opened()
                .tried(&[REMOVED_TARGET]),
            TableState::new(),
        ),
        relayed(
            "a RST reaches the client if the other server gets no connections",
            without_other_server().opened(),
            TableState::new(),
        ),
        relayed(
            "a RST after a SYN+ACK reaches the client",
            two_servers().answered(5000),
            TableState::new(),
        ),
    ]
}

/// Returns tables in which the second server gets no connections.
fn without_other_server() -> TableState {
    let mut tables = two_servers();
    let second_target = tables
        .targets
        .get_mut(&SECOND_TARGET)
        .expect("the target exists");
    second_target.accepts_connections = 0;
    tables
}

fn retransmissions() -> Vec<Row> {
    let uses_other_server = |description: &str, given: TableState| {
        row(description, given, syn().build()).transmits(
            Reason::Redispatched,
            syn().hop(TO_SECOND_SERVER).build(),
            two_servers().opened_to_second_server().tried(&[TARGET]),
        )
    };
    let uses_same_server = |description: &str, given: TableState| {
        row(description, given.clone(), syn().build()).transmits(
            Reason::SynUnanswered,
            syn().hop(TO_SERVER).build(),
            given,
        )
    };
    let limit_rate = |service: &mut Service| service.source_interval_us = u32::MAX;
    let late_answer = segment(FROM_SERVER, SYN | ACK).numbers(5000, 1001);
    let client_reset = segment(FROM_CLIENT, RST).numbers(1001, 0);
    vec![
        uses_other_server(
            "a retransmitted SYN after a RST uses another server",
            refused(),
        ),
        row(
            "a SYN without an answer for some time uses another server, and its port stays reserved",
            two_servers().opened(),
            syn().build(),
        )
        .transmits(
            Reason::Redispatched,
            syn().hop(TO_SECOND_SERVER).build(),
            two_servers().opened_to_second_server().tried(&[TARGET]).with_port_abandoned(),
        ),
        row(
            "a retransmitted SYN after a RST does not count for the rate of its source",
            with_source_state(refused().service(limit_rate), FAR_FUTURE, 0),
            syn().build(),
        )
        .transmits(
            Reason::Redispatched,
            syn().hop(TO_SECOND_SERVER).build(),
            with_source_state(
                two_servers().opened_to_second_server().tried(&[TARGET]),
                FAR_FUTURE,
                0,
            ),
        ),
        uses_same_server(
            "a retransmitted SYN after a RST uses the same server if there is no other one",
            without_other_server().pending(Progress::REFUSED, 0),
        ),
        uses_same_server(
            "a retransmitted SYN uses the same server after the service's maximum number of retries",
            TableState::new()
                .with_retries(1)
                .opened()
                .tried(&[REMOVED_TARGET]),
        ),
        row(
            "a late answer of the first server after a retry passes to the host",
            two_servers().opened_to_second_server().tried(&[TARGET]).with_port_abandoned(),
            late_answer.build(),
        )
        .passes(Reason::NotOurs),
        row(
            "a client can reset the handshake after a RST",
            refused(),
            client_reset.build(),
        )
        .transmits(
            Reason::ResetRelayed,
            client_reset.hop(TO_SERVER).build(),
            two_servers(),
        ),
    ]
}
