//! Tests of replication between two balancers. The first balancer processes random events and
//! reports its connections to the second one, with a delay. Then the second balancer takes over the
//! connections.

use std::collections::{BTreeMap, HashMap, VecDeque};

use lb_common::policy::context::PacketContext;
use lb_common::policy::replicate::{add_replicated, make_room, replicate, update_replicated};
use lb_common::tables::SharedSelection as _;
use lb_common::tables::flow::{Direction, Flow, FlowKey, TargetVersion, Tick};
use lb_common::tables::replication::{ReplicaMark, ReplicationResult, reported_progress};
use lb_common::tables::target::{Generation, TargetId};
use lb_common::tables::verdict::PacketAction;
use lb_common::wire::addr::Ipv4;
use lb_common::wire::tcp::Flags;
use proptest::prelude::*;
use proptest::test_runner::TestCaseError;

use super::model::{ALL_TARGETS, Acknowledgment, CLIENTS, Event, Setup, client_key, event, setup};

type Model = super::model::Model<Ipv4>;
type Connections = BTreeMap<FlowKey<Ipv4>, Flow<Ipv4>>;

/// Identifies the connection table of the first balancer.
const ORIGIN: u32 = 7;

/// Returns the forward flows that the first balancer reports.
fn connections(model: &Model) -> Connections {
    let flows = model.flows().into_iter();
    let flows = flows.filter(|(_, flow)| {
        flow.direction() == Direction::Forward && model.generation(flow.target()) == flow.generation
    });
    flows.collect()
}

/// The second balancer.
struct Standby {
    model: Model,
    /// Maps a target and its generation on the first balancer to the generation that the target had
    /// on this balancer when the first such connection was reported.
    generations: HashMap<(TargetId, Generation), Generation>,
    /// See [`ReplicaMark::by_active`].
    by_active: bool,
}

impl Standby {
    fn new(setup: Setup) -> Self {
        let mut model = Model::new(setup);
        model.tables.flows_max = usize::MAX;
        model.tables.connections_max = u32::MAX;
        Self {
            model,
            generations: HashMap::new(),
            by_active: false,
        }
    }

    fn generation_for(&mut self, flow: &Flow<Ipv4>) -> Generation {
        let current = self.model.generation(flow.target());
        let known = self.generations.entry((flow.target(), flow.generation));
        *known.or_insert(current)
    }

    /// Returns true if the connections of the flow's target were reset on this balancer after the
    /// report.
    fn has_reset(&self, flow: &Flow<Ipv4>) -> bool {
        self.generations.get(&(flow.target(), flow.generation))
            != Some(&self.model.generation(flow.target()))
    }

    fn receive(&mut self, key: FlowKey<Ipv4>, flow: &Flow<Ipv4>) -> ReplicationResult {
        let generation = self.generation_for(flow);
        let target = self.model.tables.targets[&flow.target()];
        let rewritten = flow.rewritten_key(&key, &target);
        let version = TargetVersion {
            target: flow.target(),
            generation,
        };
        let mark = ReplicaMark {
            origin: ORIGIN,
            reported: self.model.now,
            by_active: self.by_active,
        };
        let new = |key: &_, rewritten: &_, direction, hop| {
            Flow::new(key, rewritten, direction, version, hop, flow.last_seen)
        };
        let mut context = PacketContext::default();
        context.segment.key = key;
        context.half_open.flow = new(&key, &rewritten, Direction::Forward, mark.to_hop())
            .with_progress(reported_progress(flow.progress()));
        let (reply, reply_rewritten) = (rewritten.reversed(), key.reversed());
        context.half_open_pair.flow = new(
            &reply,
            &reply_rewritten,
            Direction::Reply,
            Default::default(),
        );
        let tables = &self.model.tables;
        replicate(
            || update_replicated(tables, &context),
            || make_room(tables, &context),
            || add_replicated(tables, &context),
        )
    }

    /// Receives all connections of the first balancer again, and removes the replicated connections
    /// that are not among them.
    fn synchronize(&mut self, all: &Connections) -> Result<(), TestCaseError> {
        self.model.now.0 += 1;
        let start = self.model.now;
        for (key, flow) in all {
            let result = self.receive(*key, flow);
            prop_assert_ne!(result, ReplicationResult::Conflict, "{:?}", flow);
        }
        for (key, flow) in self.model.flows() {
            if ReplicaMark::of(&flow).is_some_and(|mark| start.is_after(mark.reported)) {
                self.model
                    .tables
                    .remove_if_idle(&key, self.model.now.with_low_bit(true));
            }
        }
        Ok(())
    }
}

fn run(setup: Setup, history: &[(Event, u8, u8)]) -> Result<(), TestCaseError> {
    let mut first = Model::new(setup);
    let mut second = Standby::new(setup);
    let mut reported = Connections::new();
    let mut in_transit = VecDeque::new();
    for (event, reports_delivered, reset_target) in history {
        first.apply(event);
        let current = connections(&first);
        let state = |flow: &Flow<Ipv4>| (*flow).with_progress(reported_progress(flow.progress()));
        for (key, flow) in &current {
            if reported.get(key).map(state) != Some(state(flow)) {
                in_transit.push_back((*key, *flow));
            }
        }
        reported = current;
        second.model.now = first.now;
        if (1..=ALL_TARGETS as u8).contains(reset_target) {
            let id = TargetId(u32::from(*reset_target));
            second.model.tables.reset_connections(id);
        }
        for (key, flow) in in_transit.drain(..in_transit.len().min((*reports_delivered).into())) {
            second.receive(key, &flow);
            check_tables(&second.model)?;
        }
    }
    for (key, flow) in in_transit {
        second.receive(key, &flow);
        check_tables(&second.model)?;
    }
    second.synchronize(&reported)?;
    check_tables(&second.model)?;
    check_connections(&second, &reported)?;
    check_failover(&mut second, &reported)
}

/// Checks that both flows of each connection are in the table, and that each open connection is
/// counted once.
fn check_tables(model: &Model) -> Result<(), TestCaseError> {
    let mut open = BTreeMap::<TargetId, u32>::new();
    for (key, flow) in model.flows() {
        if model.sees_replies(&flow) {
            let pair = model.tables.flow_at(&model.pair_key(&key, &flow));
            prop_assert!(pair.is_some(), "{key:?} has no pair");
        }
        if flow.direction() == Direction::Forward && !flow.progress().is_closed() {
            *open.entry(flow.target()).or_default() += 1;
            *open.entry(TargetId::NONE).or_default() += 1;
        }
    }
    for id in (0..=ALL_TARGETS).map(TargetId) {
        let expected = open.get(&id).copied().unwrap_or(0);
        prop_assert_eq!(model.tables.load(id).connections, expected, "{:?}", id);
    }
    Ok(())
}

/// Checks that the second balancer has exactly the open connections of the first balancer, except
/// for those that the second balancer has reset.
fn check_connections(second: &Standby, first: &Connections) -> Result<(), TestCaseError> {
    let is_open = |flow: &Flow<Ipv4>| !flow.progress().is_closed();
    let known = connections(&second.model);
    for (key, flow) in known.iter().filter(|(_, flow)| is_open(flow)) {
        let original = first.get(key);
        prop_assert!(original.is_some_and(is_open), "{flow:?} has ended");
    }
    for (key, flow) in first.iter().filter(|(_, flow)| is_open(flow)) {
        prop_assert_eq!(
            known.contains_key(key),
            !second.has_reset(flow),
            "{:?}",
            flow
        );
    }
    Ok(())
}

/// Simulates a failure of the first balancer, and checks that the second balancer forwards or
/// resets a packet of each open connection.
fn check_failover(second: &mut Standby, first: &Connections) -> Result<(), TestCaseError> {
    for client in 0..CLIENTS {
        let key = client_key(client);
        let Some(flow) = first.get(&key).filter(|flow| !flow.progress().is_closed()) else {
            continue;
        };
        let packet = Event::Client(client, Flags::ACK, Acknowledgment::Right);
        let trace = second.model.apply(&packet).expect("it is a packet");
        if second.has_reset(flow) {
            prop_assert_eq!(trace.verdict.action(), PacketAction::Reset);
            continue;
        }
        prop_assert_eq!(trace.verdict.action(), PacketAction::Transmit);
        let target = second.model.tables.targets[&flow.target()];
        prop_assert_eq!(trace.after.key(), flow.rewritten_key(&key, &target));
        let stored_flow = second
            .model
            .tables
            .flow_at(&key)
            .expect("the connection is open");
        prop_assert_eq!(ReplicaMark::of(&stored_flow), None);
    }
    Ok(())
}

#[test]
fn a_standby_balancer_no_longer_owns_the_connections_that_the_active_one_reports() {
    let mut balancer = Standby::new(Setup::default());
    let key = client_key(0);
    balancer.model.connect(0).expect("there are servers");
    let flow = |balancer: &Standby| {
        balancer
            .model
            .tables
            .flow_at(&key)
            .expect("the connection is open")
    };
    for by_active in [false, true] {
        balancer.by_active = by_active;
        let reported = flow(&balancer);
        assert_eq!(balancer.receive(key, &reported), ReplicationResult::Updated);
        assert_eq!(ReplicaMark::of(&flow(&balancer)).is_some(), by_active);
    }
    let packet = Event::Client(0, Flags::ACK, Acknowledgment::Right);
    balancer.model.apply(&packet);
    assert_eq!(ReplicaMark::of(&flow(&balancer)), None);
}

#[test]
fn an_older_report_does_not_replace_the_mark_of_a_newer_one() {
    let mut balancer = Standby::new(Setup::default());
    let key = client_key(0);
    balancer.model.connect(0).expect("there are servers");
    let flow = |balancer: &Standby| balancer.model.tables.flow_at(&key).unwrap();
    let (reported, start) = (flow(&balancer), balancer.model.now.0);
    balancer.by_active = true;
    for (time, expected) in [(100, 100), (50, 100), (200, 200)] {
        balancer.model.now = Tick(start + time);
        assert_eq!(balancer.receive(key, &reported), ReplicationResult::Updated);
        let mark = ReplicaMark::of(&flow(&balancer)).unwrap();
        assert_eq!(mark.reported, Tick(start + expected));
    }
}

#[test]
fn the_balancer_with_the_newest_packet_of_the_client_owns_a_connection() {
    let mut balancer = Standby::new(Setup::default());
    let key = client_key(0);
    balancer.model.connect(0).expect("there are servers");
    let flow = balancer
        .model
        .tables
        .flow_at(&key)
        .expect("the connection is open");
    for (seconds, is_moved) in [(0, false), (2, true)] {
        let mut reported = flow;
        reported.last_seen.0 += Tick::from_nanoseconds(seconds * 1_000_000_000).0;
        balancer.receive(key, &reported);
        let stored = balancer
            .model
            .tables
            .flow_at(&key)
            .expect("the connection is open");
        assert_eq!(ReplicaMark::of(&stored).is_some(), is_moved);
        assert_eq!(stored.last_seen, reported.last_seen.with_low_bit(false));
    }
}

proptest! {
    #![proptest_config(super::cases(300))]

    #[test]
    fn the_other_balancer_continues_all_connections_that_no_balancer_has_reset(
        setup in setup(),
        history in proptest::collection::vec((event(), 0_u8..4, 0_u8..60), 1..120),
    ) {
        run(setup, &history)?;
    }
}

mod endurance {
    use super::*;

    proptest! {
        #![proptest_config(crate::connections::cases(3000))]

        #[test]
        #[ignore = "takes long: cargo xtask test endurance"]
        fn the_other_balancer_continues_its_connections_in_many_histories(
            setup in setup(),
            history in proptest::collection::vec((event(), 0_u8..4, 0_u8..60), 1..120),
        ) {
            run(setup, &history)?;
        }
    }
}
