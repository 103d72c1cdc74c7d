//! Tests of races between two CPUs. The first CPU is interrupted before one of its table accesses,
//! and the second CPU processes a whole packet in the meantime. This is repeated for each table
//! access of the first CPU.

use std::cell::{Cell, RefCell};

use lb_common::fake::{FakePacket, process};
use lb_common::packet::nat::PartialChecksum;
use lb_common::tables::flow::Tick;
use lb_common::tables::service::ServiceId;
use lb_common::tables::target::{Mode, TargetId};
use lb_common::tables::verdict::{PacketAction, Reason, Verdict};
use lb_common::tables::{SharedSelection as _, Tables};
use lb_common::wire::addr::{Ipv4, Mac};
use lb_common::wire::tcp::Flags;

use super::frame::{Segment, frame, segment};
use super::interrupted::Interrupted;
use super::invariants::{Orphans, Snapshot, check_connection_counts, check_tables};
use super::model::{Acknowledgment, Event, Setup, client_key};

type Model = super::model::Model<Ipv4>;

/// The verdicts of two CPUs, and the model after both have finished.
struct Outcome {
    model: Model,
    first: Verdict,
    second: Verdict,
}

pub fn handle<T: Tables<Ipv4>>(tables: &T, packet: &Segment<Ipv4>) -> Verdict {
    let mut buffer = FakePacket::new(&frame::<Ipv4>(packet, Mac::default()));
    process(&mut buffer, tables, PartialChecksum::Finish, Tick(9)).verdict
}

/// The situation before a race: the settings of the model, and the events that have happened.
pub struct Scenario {
    pub setup: Setup,
    events: Vec<Event>,
}

impl Scenario {
    /// Creates a scenario in which the first target has all slots, because the selected target does
    /// not matter here.
    pub fn new(history: &[Event]) -> Self {
        let slot_changes = (0..4).map(|slot| Event::Slot(ServiceId(1), slot, 1));
        Self {
            setup: Setup::default(),
            events: slot_changes.chain(history.iter().cloned()).collect(),
        }
    }

    pub fn model(&self) -> Model {
        Model::after(self.setup, &self.events)
    }

    /// Processes `first` repeatedly, and interrupts it with `second` before another table access
    /// each time. Returns the outcome of each run.
    fn interleavings(&self, first: &Segment<Ipv4>, second: &Segment<Ipv4>) -> Vec<Outcome> {
        let no_reset = Cell::new(None);
        let mut outcomes = Vec::new();
        for steps in 0.. {
            let model = self.model();
            let verdict = Cell::new(None);
            let interrupted = Interrupted {
                tables: &model.tables,
                steps_left: Cell::new(steps),
                interruption: RefCell::new(Some(Box::new(|| {
                    verdict.set(Some(handle(&model.tables, second)));
                }))),
                reset_target: &no_reset,
                view: None,
            };
            let first = handle(&interrupted, first);
            drop(interrupted);
            let Some(second) = verdict.get() else {
                break;
            };
            outcomes.push(Outcome {
                model,
                first,
                second,
            });
        }
        assert!(outcomes.len() > 1, "there is nothing to interrupt");
        outcomes
    }
}

/// Checks that no flow has lost its pair, no key belongs to two connections, and the connection
/// counts are correct.
fn assert_consistent(model: &Model) {
    let snapshot = Snapshot::of(model);
    check_tables(model, &snapshot, &Orphans::default()).expect("the tables are consistent");
    check_connection_counts(model, &snapshot).expect("the connection counts are correct");
}

const OPENED: Event = Event::Client(0, Flags::SYN, Acknowledgment::Right);

pub fn answered() -> [Event; 2] {
    [OPENED, Event::Server(0, Flags(0x12))]
}

pub fn established() -> Vec<Event> {
    let ack = Event::Client(0, Flags::ACK, Acknowledgment::Right);
    answered().into_iter().chain([ack]).collect()
}

pub fn from_client(client: u8, flags: Flags) -> Segment<Ipv4> {
    segment::<Ipv4>(&client_key(client), flags, 1001, 8 << 20)
}

/// Returns a packet from the server to client 0. It has the sequence number of the server's first
/// packet, so a SYN+ACK is a retransmission.
pub fn from_server(model: &Model, flags: Flags) -> Segment<Ipv4> {
    let pending = model.tables.half_open.borrow();
    let pending = pending.get(&client_key(0)).map(|pending| pending.flow);
    let flow = pending.or_else(|| model.tables.flow_at(&client_key(0)));
    let key = model.pair_key(&client_key(0), &flow.expect("the flow exists"));
    let sequence = (8 << 20) - u32::from(flags.intersects(Flags::SYN));
    segment::<Ipv4>(&key, flags, sequence, 1001)
}

#[test]
fn one_syn_on_two_cpus_opens_one_connection() {
    let syn = from_client(0, Flags::SYN);
    for Outcome {
        model,
        first,
        second,
    } in Scenario::new(&[]).interleavings(&syn, &syn)
    {
        assert_consistent(&model);
        assert_eq!(model.tables.half_open.borrow().len(), 2);
        let opened = [first.reason, second.reason]
            .into_iter()
            .filter(|reason| *reason == Reason::Opened);
        assert_eq!(opened.count(), 1);
    }
}

#[test]
fn two_clients_on_two_cpus_never_share_a_port() {
    let (first, second) = (from_client(0, Flags::SYN), from_client(1, Flags::SYN));
    for Outcome { model, .. } in Scenario::new(&[]).interleavings(&first, &second) {
        assert_consistent(&model);
        assert_eq!(model.tables.half_open.borrow().len(), 4);
    }
}

#[test]
fn a_segment_that_races_the_last_handshake_ack_gets_no_rst() {
    let scenario = Scenario::new(&answered());
    let ack = from_client(0, Flags::ACK);
    let data = from_client(0, Flags::ACK | Flags::PSH);
    let syn_ack = from_server(&scenario.model(), Flags::SYN | Flags::ACK);
    for (first, second) in [
        (&ack, &data),
        (&data, &ack),
        (&ack, &syn_ack),
        (&syn_ack, &ack),
        (&ack, &ack),
    ] {
        for Outcome {
            model,
            first,
            second,
        } in scenario.interleavings(first, second)
        {
            assert_consistent(&model);
            assert_eq!(model.tables.flows.borrow().len(), 2);
            assert!(model.tables.half_open.borrow().is_empty());
            for verdict in [first, second] {
                assert_eq!(
                    verdict.action(),
                    PacketAction::Transmit,
                    "{:?}",
                    verdict.reason
                );
            }
        }
    }
}

#[test]
fn one_ack_on_two_cpus_opens_one_connection_with_unseen_replies() {
    let scenario = Scenario {
        setup: Setup {
            modes: [Mode::Dsr; 3],
            ..Setup::default()
        },
        ..Scenario::new(&[OPENED])
    };
    let ack = from_client(0, Flags::ACK);
    for Outcome {
        model,
        first,
        second,
    } in scenario.interleavings(&ack, &ack)
    {
        assert_consistent(&model);
        assert_eq!(model.tables.flows.borrow().len(), 1);
        for verdict in [first, second] {
            assert_eq!(
                verdict.action(),
                PacketAction::Transmit,
                "{:?}",
                verdict.reason
            );
        }
    }
}

#[test]
fn an_answer_that_races_a_retry_keeps_the_invariants() {
    let scenario = Scenario {
        setup: Setup {
            retries: 1,
            ..Setup::default()
        },
        ..Scenario::new(&[OPENED])
    };
    let syn = from_client(0, Flags::SYN);
    let refusal = Event::Server(0, Flags::RST | Flags::ACK);
    let refused = Scenario {
        setup: scenario.setup,
        events: scenario.events.iter().cloned().chain([refusal]).collect(),
    };
    for answer in [Flags::SYN | Flags::ACK, Flags::RST | Flags::ACK] {
        let answer = from_server(&scenario.model(), answer);
        for (first, second) in [(&syn, &answer), (&answer, &syn)] {
            for Outcome { model, .. } in refused.interleavings(first, second) {
                assert_consistent(&model);
            }
        }
    }
}

#[test]
fn a_full_table_on_two_cpus_leaves_no_flow_without_its_pair() {
    let ack = from_client(0, Flags::ACK);
    for capacity in 0..3 {
        let mut history = answered().to_vec();
        history.push(Event::FlowsMax(capacity));
        for Outcome { model, .. } in Scenario::new(&history).interleavings(&ack, &ack) {
            assert_consistent(&model);
        }
    }
}

#[test]
fn the_limit_of_a_target_holds_on_two_cpus() {
    let mut history = answered().to_vec();
    history.push(Event::Client(1, Flags::SYN, Acknowledgment::Right));
    history.push(Event::Server(1, Flags(0x12)));
    let scenario = Scenario {
        setup: Setup {
            target_max: 1,
            ..Setup::default()
        },
        ..Scenario::new(&history)
    };
    let (first, second) = (from_client(0, Flags::ACK), from_client(1, Flags::ACK));
    for Outcome {
        model,
        first,
        second,
    } in scenario.interleavings(&first, &second)
    {
        assert_consistent(&model);
        let reasons = [first.reason, second.reason];
        assert!(reasons.contains(&Reason::Established), "{reasons:?}");
        assert!(reasons.contains(&Reason::ServersFull), "{reasons:?}");
    }
}

#[test]
fn a_connection_closed_on_two_cpus_is_counted_once() {
    let scenario = Scenario::new(&established());
    let client = |flags| from_client(0, flags);
    let server = |flags| from_server(&scenario.model(), flags);
    let fin = Flags::FIN | Flags::ACK;
    for (first, second) in [
        (client(fin), server(fin)),
        (server(fin), client(fin)),
        (client(Flags::RST), server(Flags::RST)),
        (server(Flags::RST), client(fin)),
        (client(Flags::RST), server(fin)),
    ] {
        for Outcome { model, .. } in scenario.interleavings(&first, &second) {
            assert_consistent(&model);
            assert!(model.progress(0).expect("not expired").is_closed());
        }
    }
}

#[test]
fn a_syn_on_two_cpus_replaces_a_closed_connection_once() {
    let mut history = established();
    history.push(Event::Client(0, Flags::RST, Acknowledgment::Right));
    let syn = from_client(0, Flags::SYN);
    for Outcome { model, .. } in Scenario::new(&history).interleavings(&syn, &syn) {
        assert_consistent(&model);
        assert!(model.tables.flows.borrow().is_empty());
        assert_eq!(model.tables.half_open.borrow().len(), 2);
    }
}

#[test]
fn a_syn_on_two_cpus_replaces_a_stale_connection_once() {
    let mut history = established();
    history.push(Event::ResetConnections(1));
    let syn = from_client(0, Flags::SYN);
    for Outcome { model, .. } in Scenario::new(&history).interleavings(&syn, &syn) {
        assert_consistent(&model);
        assert!(model.tables.flows.borrow().is_empty());
        assert_eq!(model.tables.half_open.borrow().len(), 2);
    }
}

/// To reset connections, the agent first empties the slot, and then increments the generation. A
/// SYN that has read the old slot must not get the new generation.
#[test]
fn no_connection_opened_during_a_reset_survives_it() {
    let syn = from_client(0, Flags::SYN);
    let target = TargetId(1);
    for steps in 0.. {
        let model = Scenario::new(&[]).model();
        let reset_target = Cell::new(None);
        let interrupted = Interrupted {
            tables: &model.tables,
            steps_left: Cell::new(steps),
            interruption: RefCell::new(Some(Box::new(|| reset_target.set(Some(target))))),
            reset_target: &reset_target,
            view: None,
        };
        let _ = handle(&interrupted, &syn);
        if reset_target.get().is_none() {
            assert!(steps > 1, "there is nothing to interrupt");
            break;
        }
        let generation = interrupted.generation(target);
        for pending in model.tables.half_open.borrow().values() {
            assert_ne!(pending.flow.generation, generation, "after {steps} steps");
        }
    }
}
