//! The source port of a SYN without an answer stays reserved, because the server's firewall may
//! still track that SYN.

use lb_common::fake::{FakePacket, FakeTables, process};
use lb_common::packet::nat::PartialChecksum;
use lb_common::tables::flow::{FlowKey, Tick};
use lb_common::tables::target::{Mode, Target, TargetId};
use lb_common::tables::verdict::Reason;
use lb_common::wire::tcp::Flags;

use super::fixtures::*;

const SECOND: TargetId = TargetId(8);

/// Sends a SYN two seconds after the first one. Returns its reason, and its key at the server.
fn later_syn<A: Family>(tables: &FakeTables<A>, key: &FlowKey<A>) -> (Reason, FlowKey<A>) {
    let mut packet = FakePacket::new(&segment(key, Flags::SYN, (100, 0), 0));
    let result = process(&mut packet, tables, PartialChecksum::Finish, Tick(2000));
    (result.verdict.reason, headers::<A>(&packet.bytes()).key())
}

/// Returns tables in which a client has left the first server, and the key of its SYN to that server.
fn after_retry<A: Family>(is_refused: bool) -> (FakeTables<A>, FlowKey<A>) {
    let mut tables = tables::<A>(Mode::Nat);
    let second = Target {
        server: A::address(SERVER + 10),
        ..tables.targets[&ID]
    };
    tables.targets.insert(SECOND, second);
    tables.slots.insert(2, SECOND);
    for service in tables.services.values_mut() {
        (service.member_count, service.options) = (2, service.options.with_retries(1));
    }
    let _ = receive(&tables, &segment(&key::<A>(), Flags::SYN, (100, 0), 0));
    let first = rewritten(&tables, &key());
    if is_refused {
        let refusal = segment(&first.reversed(), Flags::RST | Flags::ACK, (0, 101), 0);
        let _ = receive(&tables, &refusal);
    }
    assert_eq!(later_syn(&tables, &key()).0, Reason::Redispatched);
    (tables, first)
}

/// Returns the key of a client that prefers the same source port.
fn other_client<A: Family>() -> FlowKey<A> {
    FlowKey {
        source: A::address(CLIENT + 10),
        ..key()
    }
}

fn the_next_client_gets_the_port_only_after_a_refusal<A: Family>() {
    for is_refused in [false, true] {
        let (tables, first) = after_retry::<A>(is_refused);
        let (reason, next) = later_syn(&tables, &other_client());
        assert_eq!(reason, Reason::Opened);
        assert_eq!(next.destination, first.destination);
        assert_eq!(next == first, is_refused);
    }
}

fn a_reserved_port_is_used_if_there_is_no_other<A: Family>() {
    let (mut tables, first) = after_retry::<A>(false);
    (tables.snats[0].first_port, tables.snats[0].port_count) = (first.source_port.number(), 1);
    assert_eq!(later_syn(&tables, &other_client()), (Reason::Opened, first));
}

fn a_late_answer_of_the_first_server_does_not_reach_the_client<A: Family>() {
    let (tables, first) = after_retry::<A>(false);
    let answer = segment(&first.reversed(), Flags::SYN | Flags::ACK, (500, 101), 0);
    assert_eq!(receive(&tables, &answer).0.verdict.reason, Reason::NotOurs);
}

on_both_families! {
    the_next_client_gets_the_port_only_after_a_refusal
    a_reserved_port_is_used_if_there_is_no_other
    a_late_answer_of_the_first_server_does_not_reach_the_client
}
