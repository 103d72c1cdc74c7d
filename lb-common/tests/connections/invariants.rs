//! The invariants, one function for each.

use std::collections::{BTreeMap, BTreeSet};

use lb_common::tables::flow::{Direction, Flow, FlowKey, HalfOpenFlow, Progress};
use lb_common::tables::layout::bytes_of;
use lb_common::tables::service::{ServiceId, SourceKey};
use lb_common::tables::target::TargetId;
use lb_common::tables::tried::PackedServers;
use lb_common::tables::verdict::{PacketAction, Reason};
use lb_common::tables::{Selection as _, SharedSelection as _, SourceEntry as _};
use lb_common::wire::tcp::Flags;
use proptest::prelude::*;
use proptest::test_runner::TestCaseError;

use super::frame::{Family, checksums_valid};
use super::model::{ALL_TARGETS, Acknowledgment, Event, Model, PacketTrace};

type CheckResult = Result<(), TestCaseError>;

/// FLOWS, PENDING and the connection counts at one moment.
pub struct Snapshot<A> {
    flows: BTreeMap<FlowKey<A>, Flow<A>>,
    pending: BTreeMap<FlowKey<A>, HalfOpenFlow<A>>,
    /// Open connections of each target. The total is under [`TargetId::NONE`].
    connections: BTreeMap<TargetId, u32>,
    service_connections: BTreeMap<ServiceId, u32>,
    source_connections: BTreeMap<SourceKey<A>, u32>,
}

impl<A: Family> Snapshot<A> {
    pub fn of(model: &Model<A>) -> Self {
        let tables = &model.tables;
        let targets = (0..=ALL_TARGETS).map(TargetId);
        let services = tables.services.values().map(|service| service.id);
        let sources = tables.sources.borrow();
        Self {
            flows: model.flows().into_iter().collect(),
            pending: tables.half_open.borrow().clone(),
            connections: targets.map(|id| (id, tables.connections_of(id))).collect(),
            service_connections: services
                .map(|id| (id, tables.service_connections(id)))
                .collect(),
            source_connections: sources
                .iter()
                .map(|(key, source)| (*key, source.get().connections))
                .collect(),
        }
    }

    /// Returns true if the connection of `flow` is closed or stale.
    fn is_closed_or_stale(&self, model: &Model<A>, key: &FlowKey<A>, flow: &Flow<A>) -> bool {
        let forward = match flow.direction() {
            Direction::Forward => *key,
            Direction::Reply => model.pair_key(key, flow),
        };
        let closed = self.flows.get(&forward).map(|f| f.progress().is_closed());
        closed == Some(true) || model.generation(flow.target()) != flow.generation
    }

    /// Returns the flow under `key` in either table.
    fn find(&self, key: &FlowKey<A>) -> Option<Flow<A>> {
        let pending = || self.pending.get(key).map(|pending| pending.flow);
        self.flows.get(key).copied().or_else(pending)
    }
}

/// Keys of half-open flows that have no pair (the flow for the opposite direction), because the
/// pair was evicted.
#[derive(Default)]
pub struct Orphans<A>(BTreeSet<FlowKey<A>>);

impl<A: Family> Orphans<A> {
    /// Adds the pair of each flow that this event has evicted, and removes the keys of orphans that
    /// were removed or replaced.
    pub fn update(
        &mut self,
        model: &Model<A>,
        event: &Event,
        before: &Snapshot<A>,
        after: &Snapshot<A>,
    ) {
        if let Event::Evict(_) = event {
            for (key, pending) in &before.pending {
                if !after.pending.contains_key(key) && model.sees_replies(&pending.flow) {
                    self.0.insert(model.pair_key(key, &pending.flow));
                }
            }
        }
        self.0.retain(|key| match after.pending.get(key) {
            Some(new_entry) => before.pending.get(key).is_some_and(|old_entry| {
                model.pair_key(key, &old_entry.flow) == model.pair_key(key, &new_entry.flow)
            }),
            None => false,
        });
    }
}

/// Checks FLOWS and PENDING after each event.
pub fn check_tables<A: Family>(
    model: &Model<A>,
    after: &Snapshot<A>,
    orphans: &Orphans<A>,
) -> CheckResult {
    for (key, flow) in &after.flows {
        prop_assert!(
            !after.pending.contains_key(key),
            "{key:?} is in both tables"
        );
        if !model.sees_replies(flow) {
            prop_assert_eq!(flow.direction(), Direction::Forward);
            continue;
        }
        let pair = after.flows.get(&model.pair_key(key, flow));
        prop_assert!(pair.is_some(), "{key:?} in FLOWS has no pair");
        check_pair(model, key, flow, pair.expect("the entry exists"))?;
    }
    for (key, pending) in &after.pending {
        if !model.sees_replies(&pending.flow) || pending.is_abandoned() {
            continue;
        }
        let pair_key = model.pair_key(key, &pending.flow);
        let pair = after.pending.get(&pair_key);
        match pair.filter(|pair| model.pair_key(&pair_key, &pair.flow) == *key) {
            Some(pair) => check_pair(model, key, &pending.flow, &pair.flow)?,
            // The handshake is over, so another connection may have taken its source port.
            None if model.generation(pending.flow.target()) != pending.flow.generation => {}
            None => prop_assert!(
                orphans.0.contains(key),
                "{key:?} in PENDING has no pair, although nothing was evicted"
            ),
        }
    }
    Ok(())
}

/// Checks that both flows of a pair belong to the same connection.
fn check_pair<A: Family>(
    model: &Model<A>,
    key: &FlowKey<A>,
    flow: &Flow<A>,
    pair: &Flow<A>,
) -> CheckResult {
    let pair_of_pair = model.pair_key(&model.pair_key(key, flow), pair);
    prop_assert_eq!(
        pair_of_pair,
        *key,
        "the pair key belongs to another connection"
    );
    prop_assert_ne!(flow.direction(), pair.direction());
    prop_assert_eq!(flow.target_version(), pair.target_version());
    Ok(())
}

/// Checks the connection counts: they are equal to the number of open connections in FLOWS, in
/// total and for each target, service and client address. No count is above its limit.
pub fn check_connection_counts<A: Family>(model: &Model<A>, after: &Snapshot<A>) -> CheckResult {
    let mut open = BTreeMap::<_, u32>::new();
    let mut services = BTreeMap::<_, u32>::new();
    let mut sources = BTreeMap::<_, u32>::new();
    for (key, flow) in &after.flows {
        if flow.direction() == Direction::Forward && !flow.progress().is_closed() {
            *open.entry(flow.target()).or_default() += 1;
            *open.entry(TargetId::NONE).or_default() += 1;
            *services
                .entry(model.tables.targets[&flow.target()].service)
                .or_default() += 1;
            let source = SourceKey::new(key.source, model.tables.targets[&flow.target()].service);
            *sources.entry(source).or_default() += 1;
        }
    }
    let actual = |count: Option<&u32>| count.copied().unwrap_or(0);
    for (id, counted) in &after.connections {
        prop_assert_eq!(*counted, actual(open.get(id)), "connections of {:?}", id);
    }
    for (id, counted) in &after.service_connections {
        prop_assert_eq!(
            *counted,
            actual(services.get(id)),
            "connections of {:?}",
            id
        );
    }
    for (key, counted) in &after.source_connections {
        prop_assert_eq!(
            *counted,
            actual(sources.get(key)),
            "connections of {:?}",
            key
        );
    }
    let limited = model.setup.source_max != 0 || model.setup.source_interval != 0;
    for key in sources.keys() {
        let has_entry = after.source_connections.contains_key(key);
        prop_assert_eq!(has_entry, limited, "an entry of {:?} in SOURCES", key);
    }
    let is_within = |limit: u32, open: u32| limit == 0 || open <= limit;
    let setup = model.setup;
    for id in (1..=ALL_TARGETS).map(TargetId) {
        prop_assert!(
            is_within(setup.target_max, after.connections[&id]),
            "{id:?} is above its limit"
        );
    }
    prop_assert!(is_within(
        setup.connections_max,
        after.connections[&TargetId::NONE]
    ));
    for open in after.service_connections.values() {
        prop_assert!(
            is_within(setup.service_max, *open),
            "a service is above its limit"
        );
    }
    for open in after.source_connections.values() {
        prop_assert!(
            is_within(setup.source_max, *open),
            "a client address is above its limit"
        );
    }
    Ok(())
}

/// Checks that an established flow keeps its target, and is only removed for a reason.
pub fn check_established<A: Family>(
    model: &Model<A>,
    before: &Snapshot<A>,
    after: &Snapshot<A>,
    event: &Event,
) -> CheckResult {
    for (key, old) in &before.flows {
        let Some(new) = after.flows.get(key) else {
            let reaped = matches!(event, Event::Reap | Event::ReapOne(_));
            prop_assert!(
                reaped || before.is_closed_or_stale(model, key, old),
                "{key:?} was removed"
            );
            continue;
        };
        prop_assert_eq!(
            old.target_version(),
            new.target_version(),
            "{:?} has another target",
            key
        );
        let rewritten_key = |flow| model.rewrite(key, flow);
        prop_assert_eq!(
            rewritten_key(old),
            rewritten_key(new),
            "{:?} is rewritten in another way",
            key
        );
        let progress = new.progress();
        prop_assert!(progress.contains(old.progress()), "{key:?} lost a mark");
    }
    Ok(())
}

/// Checks that the packet after processing matches its verdict, and that no packet of a stale
/// connection is forwarded.
pub fn check_packet<A: Family>(
    model: &Model<A>,
    before: &Snapshot<A>,
    trace: &PacketTrace<A>,
) -> CheckResult {
    let PacketTrace {
        before: packet,
        verdict,
        after: frame,
        ..
    } = trace;
    let key = packet.key();
    match verdict.action() {
        PacketAction::Pass | PacketAction::Drop => {
            let untouched = bytes_of(packet) == bytes_of(frame);
            prop_assert!(untouched, "the packet was changed");
        }
        PacketAction::Reset => {
            prop_assert!(
                !packet.tcp.flags.intersects(Flags::RST),
                "a RST is answered"
            );
            prop_assert!(checksums_valid::<A>(frame));
            prop_assert_eq!(frame.key(), key.reversed());
        }
        PacketAction::Transmit => {
            prop_assert!(checksums_valid::<A>(frame));
            check_transmitted(model, before, trace)?;
        }
        PacketAction::Deliver => prop_assert!(false, "no server is on this host"),
        PacketAction::Notify => prop_assert!(false, "no server is behind a tunnel"),
    }
    if let Some(old) = before.find(&key) {
        let stale = model.generation(old.target()) != old.generation;
        let may_forward =
            !stale || verdict.reason == Reason::Opened || resets_direct_server(model, trace, &old);
        let is_forwarded = verdict.action() == PacketAction::Transmit;
        prop_assert!(
            may_forward || !is_forwarded,
            "a packet of a stale connection was forwarded"
        );
    }
    Ok(())
}

/// Returns true for a RST to a server that answers clients directly. This is the only packet of a
/// stale connection that is forwarded.
fn resets_direct_server<A: Family>(
    model: &Model<A>,
    trace: &PacketTrace<A>,
    flow: &Flow<A>,
) -> bool {
    trace.before.tcp.flags.intersects(Flags::RST) && !model.sees_replies(flow)
}

/// Checks that a forwarded packet goes to the address from which the other direction comes.
fn check_transmitted<A: Family>(
    model: &Model<A>,
    before: &Snapshot<A>,
    trace: &PacketTrace<A>,
) -> CheckResult {
    let (packet, frame) = (trace.before.key(), trace.after.key());
    let after = Snapshot::of(model);
    let find = |key| after.find(key).or_else(|| before.find(key));
    let Some(flow) = find(&packet) else {
        prop_assert!(false, "{packet:?} was forwarded without a flow");
        return Ok(());
    };
    prop_assert_eq!(model.rewrite(&packet, &flow), frame);
    prop_assert!(
        model.generation(flow.target()) == flow.generation
            || resets_direct_server(model, trace, &flow),
        "forwarded to a target after a reset"
    );
    prop_assert_eq!(trace.verdict.target, flow.target());
    if !model.sees_replies(&flow) {
        prop_assert_eq!(frame, packet, "only Ethernet addresses change");
        return Ok(());
    }
    let Some(pair) = find(&frame.reversed()) else {
        prop_assert!(false, "{packet:?} was forwarded without a pair");
        return Ok(());
    };
    let pair_of_pair = model.pair_key(&frame.reversed(), &pair);
    prop_assert_eq!(pair_of_pair, packet, "replies go to another client");
    if trace.verdict.direction == Direction::Forward {
        let server = model.tables.targets[&flow.target()].server;
        prop_assert_eq!(frame.destination, server);
    }
    Ok(())
}

/// Checks that a new connection was only admitted below all limits, to a target that accepts
/// connections.
pub fn check_admission<A: Family>(
    model: &Model<A>,
    before: &Snapshot<A>,
    trace: &PacketTrace<A>,
) -> CheckResult {
    let verdict = trace.verdict;
    if !matches!(verdict.reason, Reason::Opened | Reason::Redispatched) {
        return Ok(());
    }
    let setup = model.setup;
    let key = trace.before.key();
    // If the SYN replaces an open connection, that connection does not count toward the limits.
    let replaced = u32::from(
        before
            .flows
            .get(&key)
            .is_some_and(|flow| !flow.progress().is_closed()),
    );
    let below = |limit: u32, open: u32| limit == 0 || open < limit + replaced;
    let source = SourceKey::new(key.source, verdict.service);
    let open_of_source = before.source_connections.get(&source).copied();
    prop_assert_ne!(model.tables.targets[&verdict.target].accepts_connections, 0);
    prop_assert!(below(setup.target_max, before.connections[&verdict.target]));
    prop_assert!(below(
        setup.connections_max,
        before.connections[&TargetId::NONE]
    ));
    prop_assert!(below(
        setup.service_max,
        before.service_connections[&verdict.service]
    ));
    prop_assert!(below(setup.source_max, open_of_source.unwrap_or(0)));
    Ok(())
}

/// Checks that a connection is only retried on another server if its server has not answered, and
/// that the client only gets a RST if no other server can be tried.
pub fn check_retry<A: Family>(
    model: &Model<A>,
    before: &Snapshot<A>,
    trace: &PacketTrace<A>,
) -> CheckResult {
    let (packet, verdict) = (trace.before.key(), trace.verdict);
    let Some(pending) = before.pending.get(&packet) else {
        return Ok(());
    };
    let pair = before.pending.get(&model.pair_key(&packet, &pending.flow));
    let failed = pending.flow.target();
    match verdict.reason {
        Reason::Redispatched => {
            let reply = pair.expect("both flows exist");
            prop_assert!(!reply.progress.contains(Progress::ANSWERED));
            prop_assert_ne!(verdict.target, failed);
            prop_assert_ne!(model.setup.retries, 0);
        }
        Reason::RefusalWithheld => {
            let other_targets = model.tables.targets.iter().filter(|(id, target)| {
                **id != failed
                    && target.service == verdict.service
                    && target.accepts_connections != 0
            });
            prop_assert_ne!(other_targets.count(), 0, "there is no other server");
            prop_assert_ne!(model.setup.retries, 0);
            prop_assert_eq!(verdict.action(), PacketAction::Drop);
        }
        Reason::BackendRefused => {
            prop_assert_eq!(trace.after.tcp.acknowledgment(), 1001);
            let answered = pending.progress.contains(Progress::ANSWERED);
            let tried = pair.map_or(0, |pair| PackedServers(pair.server_sequence).count());
            let retries_may_be_exhausted =
                model.setup.target_max != 0 || tried >= model.setup.retries.into();
            let other_targets = model.tables.targets.iter().filter(|(id, target)| {
                **id != failed
                    && target.service == verdict.service
                    && target.accepts_connections != 0
            });
            let may_be_accepted =
                retries_may_be_exhausted || answered || other_targets.count() <= tried as usize;
            prop_assert!(may_be_accepted, "another server was not tried");
        }
        _ => {}
    }
    Ok(())
}

/// Checks that replies are sent to the next hop that the client's last packet came from.
pub fn check_next_hop<A: Family>(model: &Model<A>, trace: &PacketTrace<A>) -> CheckResult {
    if trace.verdict.reason == Reason::Reply {
        let client = trace.after.key().reversed();
        prop_assert_eq!(trace.next_hop, model.last_routers[&client]);
    }
    Ok(())
}

/// Checks that an ACK with a wrong number does not finish a handshake. This only applies if the
/// server's packets pass through the balancer.
pub fn check_handshake_ack<A: Family>(event: &Event, trace: &PacketTrace<A>) -> CheckResult {
    if let Event::Client(_, _, Acknowledgment::Wrong(number)) = event
        && trace.verdict.mode.sees_replies()
    {
        let reason = trace.verdict.reason;
        prop_assert_ne!(
            reason,
            Reason::Established,
            "with the wrong number {}",
            number
        );
    }
    Ok(())
}

/// Checks that a packet restarts the idle time of its connection, unless that is stale.
pub fn check_last_seen<A: Family>(
    model: &Model<A>,
    after: &Snapshot<A>,
    trace: &PacketTrace<A>,
) -> CheckResult {
    if let Some(flow) = after.flows.get(&trace.before.key())
        && trace.verdict.action() == PacketAction::Transmit
        && trace.verdict.reason != Reason::Established
        && model.generation(flow.target()) == flow.generation
    {
        prop_assert_eq!(flow.last_seen, model.now.with_low_bit(flow.spoke_last()));
    }
    Ok(())
}

/// Checks that all connection counts are 0 after the agent has removed every flow.
pub fn check_counts_after_removal<A: Family>(model: &mut Model<A>) -> CheckResult {
    while !model.flows().is_empty() {
        model.apply(&Event::ReapOne(0));
    }
    check_connection_counts(model, &Snapshot::of(model))?;
    prop_assert_eq!(model.tables.load(TargetId::NONE).connections, 0);
    let sources = model.tables.sources.borrow();
    for key in sources.keys() {
        let source_entry = model.tables.find_source(key).expect("the entry exists");
        prop_assert_eq!(source_entry.get().connections, 0);
    }
    Ok(())
}
