//! Tests with `loom` that the policy reads the tables in the right order, on a CPU that may reorder
//! loads. Another CPU changes the tables step by step, with a barrier after each step.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;

use lb_common::base::order;
use lb_common::fake::FakeTables;
use lb_common::policy::admit::open;
use lb_common::policy::choose::free_target;
use lb_common::policy::context::PacketContext;
use lb_common::policy::delivery::admit_delivered;
use lb_common::tables::peers::Tag;
use lb_common::tables::target::{Generation, Mode, TargetId};
use lb_common::tables::tried::TriedServers;
use lb_common::tables::verdict::PacketAction;
use lb_common::wire::tcp::Flags;
use loom::sync::atomic::AtomicUsize;

use super::interrupted::{Interrupted, Map};
use super::model::client_key;
use super::races::{Scenario, answered, established, from_client, handle};
use crate::fences::{assert_needs_each_call, holds_in_all_orders};

const TARGET: TargetId = TargetId(1);

/// A change of one map.
type Step = (Map, fn(&mut FakeTables));

const STOP_ACCEPTING: Step = (Map::Targets, |tables| {
    tables.targets.get_mut(&TARGET).unwrap().accepts_connections = 0;
});
const REPLACE_IN_SLOTS: Step = (Map::Slots, |tables| {
    tables.slots.values_mut().for_each(|id| *id = TargetId(2));
});
const RESET: Step = (Map::Generations, |tables| tables.reset_connections(TARGET));

/// Returns true if `read` returns true, whenever it sees each of the `steps`.
fn holds_during(
    scenario: fn() -> Scenario,
    steps: &'static [Step],
    read: fn(&Interrupted<'_>) -> bool,
) -> bool {
    let reader = move || {
        let after = |count| {
            let mut tables = scenario().model().tables;
            for (_, change) in &steps[..count] {
                change(&mut tables);
            }
            tables
        };
        let states: Vec<FakeTables> = (0..=steps.len()).map(after).collect();
        // For each map, the number of the last step that has changed it.
        let versions = Rc::new([(); Map::COUNT].map(|()| AtomicUsize::new(0)));
        let written = Rc::clone(&versions);
        let writer = loom::thread::spawn(move || {
            for (number, &(map, _)) in (1..).zip(steps) {
                written[map as usize].store(number, Relaxed);
                order::barrier();
            }
        });
        let holds = read(&Interrupted {
            tables: &states[0],
            steps_left: Cell::new(0),
            interruption: RefCell::new(None),
            reset_target: &Cell::new(None),
            view: Some(&|map| &states[versions[map as usize].load(Relaxed)]),
        });
        writer.join().unwrap();
        holds
    };
    holds_in_all_orders(move || {
        // The first thread of a model has 32 KiB of stack, which is too little for the policy.
        let thread = loom::thread::Builder::new().stack_size(1 << 15);
        thread.spawn(reader).unwrap().join().unwrap()
    })
}

fn empty() -> Scenario {
    Scenario::new(&[])
}

/// Returns true if the reset reaches all connections that were opened to the target.
fn none_escapes(tables: &Interrupted<'_>) -> bool {
    let half_open = tables.tables.half_open.borrow();
    let mut flows = half_open.values().map(|pending| pending.flow);
    flows.all(|flow| flow.target() != TARGET || flow.generation == Generation(0))
}

fn no_syn_escapes(tables: &Interrupted<'_>) -> bool {
    let _ = handle(tables, &from_client(0, Flags::SYN));
    none_escapes(tables)
}

fn no_delivered_syn_escapes(tables: &Interrupted<'_>) -> bool {
    let mut context = PacketContext::default();
    (context.segment.key, context.tag) = (client_key(0), Tag::delivery(TARGET));
    if admit_delivered(tables, &mut context) {
        assert!(open(tables, &mut context, 0));
    }
    none_escapes(tables)
}

fn no_retry_escapes(tables: &Interrupted<'_>) -> bool {
    let slot = tables.tables.slots.iter().find(|(_, id)| **id == TARGET);
    let found = free_target(tables, *slot.unwrap().0, &TriedServers::default());
    found.is_none_or(|version| version.generation == Generation(0))
}

#[test]
fn no_connection_escapes_the_reset_of_a_stopped_target() {
    let local = || {
        let mut scenario = empty();
        scenario.setup.modes.fill(Mode::Local);
        scenario
    };
    let steps = &[STOP_ACCEPTING, RESET];
    assert_needs_each_call("choose.rs", || holds_during(empty, steps, no_syn_escapes));
    assert_needs_each_call("choose.rs", || holds_during(empty, steps, no_retry_escapes));
    assert_needs_each_call("choose.rs", || {
        holds_during(local, steps, no_delivered_syn_escapes)
    });
}

#[test]
fn no_connection_escapes_the_reset_of_an_old_leader() {
    assert_needs_each_call("admit.rs", || {
        holds_during(empty, &[REPLACE_IN_SLOTS, RESET], no_syn_escapes)
    });
}

#[test]
fn a_connection_that_moves_to_flows_gets_no_rst() {
    const ADD: Step = (Map::Flows, |tables| {
        tables.flows = Scenario::new(&established()).model().tables.flows;
    });
    const REMOVE_REPLY: Step = (Map::HalfOpen, |tables| {
        let half_open = tables.half_open.get_mut();
        half_open.retain(|key, _| *key == client_key(0));
    });
    const REMOVE_BOTH: Step = (Map::HalfOpen, |tables| tables.half_open.get_mut().clear());
    for steps in [&[ADD, REMOVE_REPLY], &[ADD, REMOVE_BOTH]] {
        assert_needs_each_call("handshake.rs", || {
            holds_during(
                || Scenario::new(&answered()),
                steps,
                |tables| {
                    handle(tables, &from_client(0, Flags::ACK)).action() == PacketAction::Transmit
                },
            )
        });
    }
}
