//! Services whose lease has ended.

use lb_common::fake::FakeTables;
use lb_common::tables::service::{Options, ServiceId};
use lb_common::tables::target::{Mode, TargetId};
use lb_common::tables::verdict::{PacketAction, Reason};
use lb_common::wire::tcp::Flags;

use super::fixtures::*;

const SERVICE: ServiceId = ServiceId(3);

fn send<A: Family>(tables: &FakeTables<A>, flags: Flags) -> Reason {
    let frame = segment(&key::<A>(), flags, (101, 501), 0);
    receive(tables, &frame).0.verdict.reason
}

fn a_new_connection_is_refused_instead_of_queued<A: Family>() {
    for slot in [ID, TargetId::NONE] {
        let mut tables = tables::<A>(Mode::Nat);
        tables.slots.insert(0, slot);
        for service in tables.services.values_mut() {
            service.options = Options::QUEUE;
        }
        tables.without_agent.insert(SERVICE);
        let syn = segment(&key::<A>(), Flags::SYN, (100, 0), 0);
        let verdict = receive(&tables, &syn).0.verdict;
        assert_eq!(verdict.reason, Reason::NoAgent);
        assert_eq!(verdict.action(), PacketAction::Reset);
    }
}

fn an_open_connection_stalls_and_continues<A: Family>() {
    for mode in [Mode::Nat, Mode::Local, Mode::Dsr, Mode::Ipip] {
        let (mut tables, _) = established::<A>(mode);
        tables.without_agent.insert(ServiceId(4));
        assert_eq!(send(&tables, Flags::ACK), Reason::Forward);
        tables.without_agent.insert(SERVICE);
        assert_eq!(send(&tables, Flags::ACK), Reason::Stalled);
        tables.without_agent.clear();
        assert_eq!(send(&tables, Flags::ACK), Reason::Forward);
    }
}

fn replies_and_resets_pass<A: Family>() {
    let (mut tables, to_server) = established::<A>(Mode::Nat);
    tables.without_agent.insert(SERVICE);
    let reply = segment(&to_server.reversed(), Flags::ACK, (501, 101), 10);
    assert_eq!(receive(&tables, &reply).0.verdict.reason, Reason::Reply);
    assert_eq!(send(&tables, Flags::RST), Reason::ResetRelayed);
}

fn another_balancer_still_reaches_a_server_on_this_host<A: Family>() {
    for (mode, reason) in [(Mode::Local, Reason::Forward), (Mode::Nat, Reason::Stalled)] {
        let (mut tables, _) = established::<A>(mode);
        tables.without_agent.insert(SERVICE);
        tables.peer_macs.insert(TO_SERVER.destination);
        assert_eq!(send(&tables, Flags::ACK), Reason::Stalled);
        tables.peer_macs.insert(TO_CLIENT.destination);
        assert_eq!(send(&tables, Flags::ACK), reason);
    }
}

on_both_families! {
    a_new_connection_is_refused_instead_of_queued
    an_open_connection_stalls_and_continues
    replies_and_resets_pass
    another_balancer_still_reaches_a_server_on_this_host
}
