//! Adds a replicated connection to FLOWS, or updates it: see [`crate::tables::replication`].
//!
//! The connection is passed in the packet context, in the fields that otherwise describe an
//! unfinished handshake: the key is in `segment`, the forward flow in `half_open`, and the reply
//! flow in `half_open_pair`. Each function is a step with its own stack in the kernel program.

use crate::policy::context::PacketContext;
use crate::policy::{connection_count, handshake};
use crate::tables::flow::{Direction, Flow, FlowKey, Progress, Tick};
use crate::tables::flow_buckets::UNKNOWN_ACKNOWLEDGMENT;
use crate::tables::replication::{
    ReplicaMark, ReplicationResult, is_replicated, is_reported_by_active, reported_progress,
};
use crate::tables::target::Mode;
use crate::tables::verdict::Reason;
use crate::tables::{FlowEntry, Tables};
use crate::wire::addr::Address;

/// A connection has moved to the other balancer if the client's last packet there is more than this
/// many ticks newer than its last packet here. The margin must be longer than a report takes to
/// arrive, because a delayed report makes the reported packet look more recent than it is.
const MOVED_AFTER: u32 = Tick::from_nanoseconds(1_000_000_000).0;

/// Runs the three steps below: updates the connection, or makes room for it and adds it.
#[inline(always)]
pub fn replicate(
    update: impl FnOnce() -> ReplicationResult,
    make_room: impl FnOnce() -> bool,
    add: impl FnOnce() -> bool,
) -> ReplicationResult {
    match update() {
        ReplicationResult::Missing if make_room() && add() => ReplicationResult::Added,
        ReplicationResult::Missing => ReplicationResult::Conflict,
        result => result,
    }
}

/// First step: updates the connection, if it is in FLOWS. Its progress and the time of its last
/// packet only increase, so a connection may be reported several times, and by both balancers.
#[inline(always)]
pub fn update_replicated<A: Address, T: Tables<A>>(
    tables: &T,
    context: &PacketContext<A>,
) -> ReplicationResult {
    let (key, reported) = (&context.segment.key, &context.half_open.flow);
    let Some(target) = tables.target(reported.target()) else {
        return ReplicationResult::Ended;
    };
    if !target.is_installed() || tables.generation(reported.target()) != reported.generation {
        return ReplicationResult::Ended;
    }
    let missing = match reported.progress().is_closed() {
        true => ReplicationResult::Ended,
        false => ReplicationResult::Missing,
    };
    let Some(entry) = tables.flow(key) else {
        // The handshake must end here, too, because it may insert a header of the PROXY protocol.
        let is_delivering = target.mode() == Mode::Local && tables.half_open(key).is_some();
        return if is_delivering {
            ReplicationResult::Ended
        } else {
            missing
        };
    };
    let flow = entry.get();
    // Only this balancer knows the source port of such a connection.
    let is_hosted = flow.is_hosted(key, &target)
        && reported.is_hosted(key, &target)
        && flow.target_version() == reported.target_version();
    if !is_hosted && !flow.is_same_connection(reported) {
        return missing;
    }
    // Both balancers may be active, and a router may send the client's packets to the other
    // balancer now.
    let has_moved = reported
        .last_seen
        .minus(MOVED_AFTER)
        .is_after(flow.last_seen);
    if is_replicated(&flow) || (!is_hosted && (is_reported_by_active(reported) || has_moved)) {
        if reported.last_seen.is_after(flow.last_seen) {
            entry.touch(reported.last_seen);
        }
        // A copy that a third balancer passes on has an old time. With that time, the connection
        // would seem to be missing from the active balancer's full sync, and would be removed.
        let has_newer_mark = is_replicated(&flow)
            && ReplicaMark::time_of(&flow).is_after(ReplicaMark::time_of(reported));
        if !has_newer_mark {
            entry.set_client_hop(reported.hop);
        }
    }
    let progress = reported_progress(reported.progress());
    if progress != Progress(0) {
        connection_count::update_progress(tables, (key, &flow), &target, &entry, |_| progress);
    }
    ReplicationResult::Updated
}

/// Second step: removes connections with the same key or source port that have ended, or that are
/// replicated themselves, so that a new report replaces an old report. Returns false if a
/// connection with this key or source port is open and forwarded by this balancer.
#[inline(always)]
pub fn make_room<A: Address, T: Tables<A>>(tables: &T, context: &PacketContext<A>) -> bool {
    let (key, flow) = (&context.segment.key, &context.half_open.flow);
    let Some(target) = tables.target(flow.target()) else {
        return false;
    };
    remove_replaceable(tables, key)
        && (!target.mode().sees_replies()
            || remove_replaceable(tables, &flow.pair_key(key, &target)))
}

/// Removes a connection, if a report may replace it. `key` is the key of either of its flows.
/// Returns false if the connection must stay.
#[inline(always)]
fn remove_replaceable<A: Address, T: Tables<A>>(tables: &T, key: &FlowKey<A>) -> bool {
    let Some(entry) = tables.flow(key) else {
        return true;
    };
    let flow = entry.get();
    let Some(target) = tables.target(flow.target()) else {
        return false;
    };
    let is_replaceable =
        |forward: &Flow<A>| forward.progress().is_closed() || is_replicated(forward);
    let is_stale = tables.generation(flow.target()) != flow.generation;
    let may_remove = is_stale
        || match flow.direction() {
            Direction::Forward => is_replaceable(&flow),
            Direction::Reply => tables
                .flow(&flow.pair_key(key, &target))
                .is_none_or(|forward| is_replaceable(&forward.get())),
        };
    if may_remove {
        connection_count::remove_connection(tables, (key, &flow), &target, &entry);
    }
    may_remove
}

/// Last step: adds both flows and counts the connection, but does not check the limits, because the
/// connection is already open. Returns false if FLOWS is full.
#[inline(always)]
pub fn add_replicated<A: Address, T: Tables<A>>(tables: &T, context: &PacketContext<A>) -> bool {
    let flow = &context.half_open.flow;
    let Some(target) = tables.target(flow.target()) else {
        return false;
    };
    let reply = &context.half_open_pair.flow;
    let reason = handshake::insert_pair(
        tables,
        &context.segment.key,
        flow,
        &target,
        reply,
        // The numbers change with each packet, so the balancers do not report them.
        |_| UNKNOWN_ACKNOWLEDGMENT,
        |_, _| None,
    );
    reason == Reason::Established
}
