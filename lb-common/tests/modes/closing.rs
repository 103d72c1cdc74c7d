//! Which segments close a connection, and how long its source port rests.

use lb_common::fake::FakeTables;
use lb_common::tables::flow::Progress;
use lb_common::tables::target::Mode;
use lb_common::tables::timeouts::CloseKind;
use lb_common::wire::tcp::Flags;

use super::fixtures::*;

fn fins_that_cross_behind_the_balancer_count_as_closed_by_the_server<A: Family>() {
    let fin = Flags::FIN | Flags::ACK;
    // The client's FIN has 9 bytes of data from 101 on, so 111 acknowledges the FIN.
    for (acknowledged, expected) in [
        (111, CloseKind::ClientFirst),
        (110, CloseKind::ServerFirst),
        (101, CloseKind::ServerFirst),
    ] {
        let (tables, to_server) = established::<A>(Mode::Nat);
        let _ = receive(&tables, &segment(&key::<A>(), fin, (101, 501), 9));
        let server_fin = segment(&to_server.reversed(), fin, (501, acknowledged), 0);
        let _ = receive(&tables, &server_fin);
        let progress = tables.flow_at(&key()).expect("a flow").progress();
        assert_eq!(CloseKind::of(progress), Some(expected), "{acknowledged}");
        assert_eq!(tables.connections_of(ID), 0);
    }
}

fn progress<A: Family>(tables: &FakeTables<A>) -> Progress {
    tables.flow_at(&key()).expect("a flow").progress()
}

fn a_stale_rst_or_fin_is_forwarded_but_closes_nothing<A: Family>() {
    let all_flags = [Flags::RST, Flags::RST | Flags::ACK, Flags::FIN | Flags::ACK];
    for mode in [Mode::Nat, Mode::Dsr] {
        for offset in [1_u32 << 21, 1 << 30, u32::MAX - 1000] {
            let (tables, to_server) = established::<A>(mode);
            let ends = [(key(), (101, 501)), (to_server.reversed(), (501, 101))];
            for (from, (sequence, acknowledged)) in &ends[..1 + usize::from(mode.sees_replies())] {
                let numbers = (
                    offset.wrapping_add(*sequence),
                    offset.wrapping_add(*acknowledged),
                );
                // The second copy shows that the first one has not changed the stored numbers.
                for flags in all_flags.repeat(2) {
                    let (result, _) = receive(&tables, &segment(from, flags, numbers, 0));
                    assert!(result.verdict.reason.is_forwarded());
                    assert_eq!(progress(&tables), Progress::DOUBTED, "{mode:?} {flags:?}");
                }
            }
            assert_eq!(tables.connections_of(ID), 1);
        }
    }
}

fn one_matching_number_of_a_rst_closes_the_connection<A: Family>() {
    let with_ack = Flags::RST | Flags::ACK;
    for (mode, flags, numbers, expected) in [
        (Mode::Nat, Flags::RST, (101, 0), Progress::RESET),
        (Mode::Nat, Flags::RST, (9000, 0), Progress::INEXACT_RESET),
        (Mode::Nat, with_ack, (1 << 24, 501), Progress::RESET),
        (Mode::Dsr, with_ack, (1 << 24, 501), Progress::RESET),
        (Mode::Dsr, with_ack, (1 << 24, 900), Progress::INEXACT_RESET),
    ] {
        let (tables, _) = established::<A>(mode);
        let _ = receive(&tables, &segment(&key::<A>(), flags, numbers, 0));
        let expected = expected.with(Progress::END_SEEN);
        assert_eq!(progress(&tables), expected, "{mode:?} {numbers:?}");
        assert_eq!(tables.connections_of(ID), 0);
    }
}

/// A replicated connection has no numbers, so the agent's challenge has the acknowledgment number 0.
fn without_numbers_only_the_answer_to_a_challenge_closes_the_connection<A: Family>() {
    let (tables, _) = established::<A>(Mode::Nat);
    tables.acknowledgments.borrow_mut().clear();
    let _ = receive(&tables, &segment(&key::<A>(), Flags::RST, (1 << 30, 0), 0));
    assert_eq!(progress(&tables), Progress::DOUBTED);
    let _ = receive(&tables, &segment(&key::<A>(), Flags::RST, (0, 0), 0));
    assert!(progress(&tables).contains(Progress::INEXACT_RESET));
}

on_both_families! {
    a_stale_rst_or_fin_is_forwarded_but_closes_nothing
    one_matching_number_of_a_rst_closes_the_connection
    without_numbers_only_the_answer_to_a_challenge_closes_the_connection
    fins_that_cross_behind_the_balancer_count_as_closed_by_the_server
}
