//! Tests of handshakes with retransmissions, refusals, draining targets and limits.

use lb_common::tables::flow::Progress;
use lb_common::tables::service::{Algorithm, ServiceId};
use lb_common::tables::target::{Mode, TargetId};
use lb_common::tables::verdict::{PacketAction, Reason, Verdict};
use lb_common::wire::addr::Ipv4;
use lb_common::wire::tcp::Flags;

use super::invariants::{Orphans, Snapshot, check_connection_counts, check_tables};
use super::model::{Acknowledgment, Event, Setup};

type Model = super::model::Model<Ipv4>;

const SYN_ACK: Event = Event::Server(0, Flags(0x12));

/// Returns a model in which the first target has all slots.
fn with_one_target_in_all_slots(setup: Setup) -> Model {
    let slots: Vec<_> = (0..4)
        .map(|slot| Event::Slot(ServiceId(1), slot, 1))
        .collect();
    Model::after(setup, &slots)
}

fn send_from_client(model: &mut Model, client: u8, flags: Flags) -> Verdict {
    let segment = Event::Client(client, flags, Acknowledgment::Right);
    model
        .apply(&segment)
        .expect("the event is a packet")
        .verdict
}

fn move_slots_to_second_target(model: &mut Model) {
    for slot in 0..4 {
        model.apply(&Event::Slot(ServiceId(1), slot, 2));
    }
}

fn assert_consistent(model: &Model) {
    let snapshot = Snapshot::of(model);
    check_tables(model, &snapshot, &Orphans::default()).expect("the tables are consistent");
    check_connection_counts(model, &snapshot).expect("the connection counts are correct");
}

#[test]
fn frames_for_another_machine_are_ignored() {
    let mut model = with_one_target_in_all_slots(Setup::default());
    assert!(model.connect(0).is_some());
    let own = [1; 6].into();
    model.tables.macs = [(own, own)].into();
    for (number, flags) in [(0, Flags::ACK), (0, Flags::RST), (1, Flags::SYN)] {
        // Client 0 has an open connection, but its frames are ignored, too.
        model.apply(&Event::Reroute(number, 7));
        let verdict = send_from_client(&mut model, number, flags);
        assert_eq!(verdict.reason, Reason::NotOurs, "{flags:?}");
    }
    assert_eq!(model.flows().len(), 2);
}

#[test]
fn a_retransmitted_syn_keeps_its_target_with_every_algorithm() {
    for number in 0..6 {
        let mut model = Model::new(Setup {
            algorithm: Algorithm::from_number(number),
            ..Setup::default()
        });
        let opened = send_from_client(&mut model, 0, Flags::SYN);
        for _ in 0..10 {
            let again = send_from_client(&mut model, 0, Flags::SYN);
            assert_eq!(again.reason, Reason::SynUnanswered);
            assert_eq!(again.target, opened.target);
        }
        model.apply(&SYN_ACK);
        let again = send_from_client(&mut model, 0, Flags::SYN);
        assert_eq!(again.reason, Reason::SynRetransmitted);
        assert_eq!(again.target, opened.target);
        assert_consistent(&model);
    }
}

/// Returns for each flow in PENDING whether it only reserves a source port, in ascending order.
fn abandoned_flows(model: &Model) -> Vec<bool> {
    let half_open = model.tables.half_open.borrow();
    let mut flows: Vec<_> = half_open.values().map(|flow| flow.is_abandoned()).collect();
    flows.sort_unstable();
    flows
}

#[test]
fn a_retransmitted_syn_gets_a_new_target_if_the_old_one_drains() {
    let mut model = with_one_target_in_all_slots(Setup::default());
    assert_eq!(
        send_from_client(&mut model, 0, Flags::SYN).target,
        TargetId(1)
    );
    move_slots_to_second_target(&mut model);
    let again = send_from_client(&mut model, 0, Flags::SYN);
    assert_eq!(
        again.reason,
        Reason::SynUnanswered,
        "the slot is not read again"
    );
    assert_eq!(again.target, TargetId(1));
    model.apply(&Event::Accept(1, false));
    let again = send_from_client(&mut model, 0, Flags::SYN);
    assert_eq!((again.reason, again.target), (Reason::Opened, TargetId(2)));
    assert_eq!(abandoned_flows(&model), [false, false, true]);
    assert_consistent(&model);
}

#[test]
fn an_answered_handshake_finishes_while_its_target_drains() {
    let mut model = with_one_target_in_all_slots(Setup::default());
    let _ = send_from_client(&mut model, 0, Flags::SYN);
    model.apply(&SYN_ACK);
    model.apply(&Event::Accept(1, false));
    move_slots_to_second_target(&mut model);
    let again = send_from_client(&mut model, 0, Flags::SYN);
    assert_eq!(again.reason, Reason::SynRetransmitted);
    let ack = send_from_client(&mut model, 0, Flags::ACK);
    assert_eq!((ack.reason, ack.target), (Reason::Established, TargetId(1)));
}

#[test]
fn a_syn_after_a_refusal_gets_a_new_target() {
    let mut model = with_one_target_in_all_slots(Setup::default());
    let _ = send_from_client(&mut model, 0, Flags::SYN);
    let refusal = Event::Server(0, Flags::RST | Flags::ACK);
    let refused = model.apply(&refusal).expect("a packet").verdict;
    assert_eq!(refused.reason, Reason::BackendRefused);
    assert!(model.tables.half_open.borrow().is_empty());
    move_slots_to_second_target(&mut model);
    let again = send_from_client(&mut model, 0, Flags::SYN);
    assert_eq!((again.reason, again.target), (Reason::Opened, TargetId(2)));
}

#[test]
fn the_client_gets_a_rst_after_every_server_has_refused() {
    let refusal = Event::Server(0, Flags::RST | Flags::ACK);
    for number in 0..6 {
        let mut model = Model::new(Setup {
            algorithm: Algorithm::from_number(number),
            affinity: u32::MAX,
            source_interval: u32::MAX,
            retries: 3,
            ..Setup::default()
        });
        let mut tried = Vec::new();
        for is_last in [false, false, true] {
            let syn = send_from_client(&mut model, 0, Flags::SYN);
            let reason = if tried.is_empty() {
                Reason::Opened
            } else {
                Reason::Redispatched
            };
            assert_eq!(syn.reason, reason);
            assert!(!tried.contains(&syn.target), "{:?} twice", syn.target);
            tried.push(syn.target);
            let refused = model.apply(&refusal).expect("a packet").verdict;
            let reason = if is_last {
                Reason::BackendRefused
            } else {
                Reason::RefusalWithheld
            };
            assert_eq!((refused.reason, refused.target), (reason, syn.target));
            assert_consistent(&model);
        }
        assert!(model.tables.half_open.borrow().is_empty());
    }
}

#[test]
fn a_refused_connection_waits_for_another_server_if_there_is_a_queue() {
    let refusal = Event::Server(0, Flags::RST | Flags::ACK);
    let refused = || {
        let mut model = with_one_target_in_all_slots(Setup {
            queue: true,
            retries: 3,
            ..Setup::default()
        });
        for target in [2, 3] {
            model.apply(&Event::Accept(target, false));
        }
        assert_eq!(
            send_from_client(&mut model, 0, Flags::SYN).reason,
            Reason::Opened
        );
        let withheld = model.apply(&refusal).expect("a packet").verdict;
        assert_eq!(withheld.reason, Reason::RefusalWithheld);
        let waiting = send_from_client(&mut model, 0, Flags::SYN);
        assert_eq!(
            (waiting.reason, waiting.refusal, waiting.action()),
            (Reason::Queued, Reason::NoTarget, PacketAction::Drop)
        );
        model
    };
    let mut model = refused();
    model.apply(&Event::Accept(2, true));
    let second = send_from_client(&mut model, 0, Flags::SYN);
    assert_eq!(
        (second.reason, second.target),
        (Reason::Redispatched, TargetId(2))
    );
    assert_consistent(&model);

    // The server may have refused only because it was restarting, so it is tried again after a
    // while.
    let mut model = refused();
    model.apply(&Event::Wait(1_000_000));
    let again = send_from_client(&mut model, 0, Flags::SYN);
    assert_eq!((again.reason, again.target), (Reason::Opened, TargetId(1)));
    assert_consistent(&model);
}

#[test]
fn after_a_second_without_an_answer_another_server_is_tried() {
    let mut model = with_one_target_in_all_slots(Setup {
        retries: 1,
        ..Setup::default()
    });
    let first = send_from_client(&mut model, 0, Flags::SYN);
    model.apply(&Event::Wait(800_000));
    assert_eq!(
        send_from_client(&mut model, 0, Flags::SYN).reason,
        Reason::SynUnanswered
    );
    model.apply(&Event::Wait(200_000));
    let second = send_from_client(&mut model, 0, Flags::SYN);
    assert_eq!(second.reason, Reason::Redispatched);
    assert_ne!(second.target, first.target);
    model.apply(&SYN_ACK);
    let ack = send_from_client(&mut model, 0, Flags::ACK);
    assert_eq!(
        (ack.reason, ack.target),
        (Reason::Established, second.target)
    );
    assert_eq!(model.tables.connections_of(first.target), 0);
    assert_consistent(&model);
}

#[test]
fn a_retransmitted_syn_is_rejected_if_all_targets_drain() {
    let mut model = with_one_target_in_all_slots(Setup::default());
    let _ = send_from_client(&mut model, 0, Flags::SYN);
    for target in 1..=3 {
        model.apply(&Event::Accept(target, false));
    }
    let again = send_from_client(&mut model, 0, Flags::SYN);
    assert_eq!(
        (again.reason, again.action()),
        (Reason::NoTarget, PacketAction::Reset)
    );
    assert_eq!(abandoned_flows(&model), [true]);
}

/// Checks that two of three handshakes finish. All three SYNs are admitted, because no connection
/// is open yet. The third handshake is then rejected for the reason `refusal`.
fn assert_two_of_three_handshakes_finish(setup: Setup, refusal: Reason) {
    let mut model = with_one_target_in_all_slots(setup);
    for client in 0..3 {
        model.apply(&Event::Client(client, Flags::SYN, Acknowledgment::Right));
        model.apply(&Event::Server(client, Flags(0x12)));
    }
    let reasons = [0, 1, 2].map(|n| send_from_client(&mut model, n, Flags::ACK).reason);
    let [first, second, third] = reasons;
    assert_eq!([first, second], [Reason::Established; 2]);
    assert_eq!(third, refusal);
    assert_eq!(model.tables.connections_of(TargetId(1)), 2);
    assert_eq!(model.flows().len(), 4);
    assert!(model.tables.half_open.borrow().is_empty());
    assert_consistent(&model);
}

#[test]
fn a_handshake_waits_for_room_if_there_is_a_queue() {
    let mut model = with_one_target_in_all_slots(Setup {
        queue: true,
        target_max: 1,
        ..Setup::default()
    });
    for client in 0..2 {
        model.apply(&Event::Client(client, Flags::SYN, Acknowledgment::Right));
        model.apply(&Event::Server(client, Flags(0x12)));
    }
    let ack = |model: &mut Model| send_from_client(model, 1, Flags::ACK).reason;
    assert_eq!(
        send_from_client(&mut model, 0, Flags::ACK).reason,
        Reason::Established
    );
    let full = send_from_client(&mut model, 1, Flags::ACK);
    assert_eq!(
        (full.reason, full.refusal, ack(&mut model)),
        (Reason::Queued, Reason::ServersFull, Reason::Queued)
    );
    assert_consistent(&model);
    let _ = send_from_client(&mut model, 0, Flags::RST);
    assert_eq!(ack(&mut model), Reason::Established);
    assert_consistent(&model);
}

#[test]
fn limits_are_checked_again_at_the_end_of_the_handshake() {
    let no_limits = Setup::default();
    for (setup, refusal) in [
        (
            Setup {
                target_max: 2,
                ..no_limits
            },
            Reason::ServersFull,
        ),
        (
            Setup {
                service_max: 2,
                ..no_limits
            },
            Reason::ServiceFull,
        ),
        (
            Setup {
                connections_max: 2,
                ..no_limits
            },
            Reason::TableFull,
        ),
    ] {
        assert_two_of_three_handshakes_finish(setup, refusal);
    }
}

#[test]
fn the_limit_of_a_source_is_checked_again_at_the_end_of_the_handshake() {
    let mut model = with_one_target_in_all_slots(Setup {
        source_max: 1,
        ..Setup::default()
    });
    // Clients 0 and 4 have the same address.
    for client in [0, 4] {
        model.apply(&Event::Client(client, Flags::SYN, Acknowledgment::Right));
        model.apply(&Event::Server(client, Flags(0x12)));
    }
    let reasons = [0, 4].map(|n| send_from_client(&mut model, n, Flags::ACK).reason);
    assert_eq!(reasons, [Reason::Established, Reason::SourceFull]);
    assert_consistent(&model);
}

#[test]
fn the_handshake_time_is_measured_once_and_only_if_the_algorithm_uses_it() {
    for (algorithm, time_us) in [(Algorithm::LeastLatency, 250), (Algorithm::Maglev, 0)] {
        let mut model = with_one_target_in_all_slots(Setup {
            algorithm,
            ..Setup::default()
        });
        model.apply(&Event::Wait(10_000));
        let _ = send_from_client(&mut model, 0, Flags::SYN);
        model.apply(&Event::Wait(250));
        model.apply(&SYN_ACK);
        model.apply(&Event::Wait(9000));
        model.apply(&SYN_ACK);
        let load = model.tables.loads.borrow().get(&TargetId(1)).copied();
        assert_eq!(load.unwrap_or_default().handshake_time_us, time_us);
    }
}

#[test]
fn a_fin_with_the_last_handshake_ack_half_closes_the_connection() {
    let mut model = with_one_target_in_all_slots(Setup::default());
    let _ = send_from_client(&mut model, 0, Flags::SYN);
    model.apply(&SYN_ACK);
    let _ = send_from_client(&mut model, 0, Flags::FIN | Flags::ACK);
    let progress = model.progress(0).expect("a connection");
    assert!(progress.contains(Progress::CLIENT_FIN) && !progress.is_closed());
    assert_eq!(model.tables.connections_of(TargetId(1)), 1);
}

#[test]
fn a_fin_with_the_last_handshake_ack_closes_a_connection_with_unseen_replies() {
    let mut model = with_one_target_in_all_slots(Setup {
        modes: [Mode::Dsr; 3],
        ..Setup::default()
    });
    let _ = send_from_client(&mut model, 0, Flags::SYN);
    let _ = send_from_client(&mut model, 0, Flags::FIN | Flags::ACK);
    assert!(model.progress(0).expect("the flow exists").is_closed());
    assert_eq!(model.tables.connections_of(TargetId(1)), 0);
    assert_consistent(&model);
}
