//! Connection counts. A connection is counted as open when its handshake ends. Its forward flow
//! stores its state as marks, the bits of [`Progress`]. Only the CPU that sets the mark that closes
//! the connection counts it as closed, so each connection is added and subtracted exactly once.

use crate::tables::flow::{Direction, Flow, FlowKey, Progress, Tick};
use crate::tables::service::{ServiceId, SourceKey};
use crate::tables::target::{Target, TargetId};
use crate::tables::{FlowEntry, Selection, SourceEntry, Tables};
use crate::wire::addr::Address;
use crate::wire::frame::Segment;

/// The numbers of open connections before a new connection was counted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PreviousCounts {
    /// All connections.
    pub total: u32,
    /// Connections of the service.
    pub service: u32,
    /// Connections from the client address to the service, or 0 if SOURCES has no entry for it.
    pub source: u32,
    /// Connections of the target.
    pub target: u32,
}

/// Counts a connection as open. Returns the previous counts.
#[inline(always)]
pub fn count_opened<A: Address, T: Selection<A>>(
    tables: &T,
    service: ServiceId,
    target: TargetId,
    client: A,
) -> PreviousCounts {
    let source = tables.find_source(&SourceKey::new(client, service));
    PreviousCounts {
        source: source.map_or(0, |source| source.add_connection()),
        total: tables.add_connection(TargetId::NONE),
        service: tables.add_service_connection(service),
        target: tables.add_connection(target),
    }
}

/// Counts a connection as closed.
#[inline(always)]
pub fn count_closed<A: Address, T: Selection<A>>(
    tables: &T,
    service: ServiceId,
    target: TargetId,
    client: A,
) {
    if let Some(source) = tables.find_source(&SourceKey::new(client, service)) {
        source.remove_connection();
    }
    tables.remove_connection(TargetId::NONE);
    tables.remove_service_connection(service);
    tables.remove_connection(target);
}

/// Returns true if `marks` are new and must be reported to another balancer. A removal
/// is not reported this way, because the connection is no longer in FLOWS when the agent reads the
/// changes.
#[inline(always)]
const fn is_reported_change(previous: Progress, marks: Progress) -> bool {
    !previous.contains(marks) && !marks.contains(Progress::REMOVED)
}

/// Sets marks in the connection's forward flow, and counts the connection as closed if these
/// marks close it. `flow` is either flow of the connection.
#[inline(always)]
pub fn update_progress<A: Address, T: Tables<A>>(
    tables: &T,
    (key, flow): (&FlowKey<A>, &Flow<A>),
    target: &Target<A>,
    entry: &T::FlowEntry,
    marks: impl FnOnce(Progress) -> Progress,
) {
    let (previous, marks) = match flow.direction() {
        Direction::Forward => {
            let marks = marks(flow.progress());
            let previous = entry.add_progress(marks);
            if is_reported_change(previous, marks) {
                entry.record_change();
            }
            (previous, marks)
        }
        Direction::Reply => {
            let forward_key = flow.pair_key(key, target);
            let Some(forward) = tables.flow(&forward_key) else {
                return;
            };
            let forward_flow = forward.get();
            // If the lookup of the forward key has found a reply flow, another connection has
            // reused the key. A reply flow stores no marks.
            if forward_flow.direction() == Direction::Reply {
                return;
            }
            let marks = marks(forward_flow.progress());
            let previous = forward.add_progress(marks);
            if is_reported_change(previous, marks) {
                forward.record_change();
            }
            (previous, marks)
        }
    };
    if !previous.is_closed() && previous.with(marks).is_closed() {
        count_closed(
            tables,
            target.service,
            flow.target(),
            flow.client_address(key),
        );
    }
}

/// Returns the number that [`mark_fin`] needs. For a FIN of the client, this is the number that will
/// acknowledge the FIN. For a FIN of the server, it is the number that the FIN acknowledges.
#[inline(always)]
pub fn fin_number<A>(fin: &Segment<A>, direction: Direction) -> u32 {
    match direction {
        Direction::Forward => fin.sequence.wrapping_add(fin.payload + 1),
        Direction::Reply => fin.acknowledgment,
    }
}

/// Sets the marks for a FIN in the connection's forward flow. `key` is the key of the flow that the
/// FIN belongs to, and `number` its [`fin_number`]. Returns false if the flow is not in FLOWS.
#[inline(always)]
pub fn mark_fin<A: Address, T: Tables<A>>(tables: &T, key: &FlowKey<A>, number: u32) -> bool {
    let Some(entry) = tables.flow(key) else {
        return false;
    };
    let flow = entry.get();
    let Some(target) = tables.target(flow.target()) else {
        return false;
    };
    let (direction, sees_replies) = (flow.direction(), target.mode().sees_replies());
    update_progress(tables, (key, &flow), &target, &entry, |progress| {
        fin_progress(direction, sees_replies, number, progress).with(Progress::END_SEEN)
    });
    true
}

/// Returns the marks for a FIN. If the server answers the client directly, the balancer never sees
/// the server's FIN, so the client's FIN sets the marks for both ends.
///
/// The server keeps TIME_WAIT unless its FIN acknowledges the client's FIN. The order of the FINs at
/// the balancer does not show this, because they can cross between balancer and server.
#[inline(always)]
const fn fin_progress(
    direction: Direction,
    sees_replies: bool,
    number: u32,
    progress: Progress,
) -> Progress {
    match direction {
        Direction::Forward if sees_replies => Progress::client_fin(number),
        Direction::Forward => Progress::CLIENT_FIN.with(Progress::SERVER_FIN),
        Direction::Reply if progress.is_client_fin_acknowledged_by(number) => Progress::SERVER_FIN,
        Direction::Reply => Progress::SERVER_FIN.with(Progress::SERVER_CLOSED_FIRST),
    }
}

/// Removes a connection from FLOWS. `flow` is either of its flows.
///
/// If an earlier removal has removed only one of the flows, the key of that flow may belong to
/// another connection by now. The entry of that connection is not removed.
#[inline(always)]
pub fn remove_connection<A: Address, T: Tables<A>>(
    tables: &T,
    (key, flow): (&FlowKey<A>, &Flow<A>),
    target: &Target<A>,
    entry: &T::FlowEntry,
) {
    update_progress(tables, (key, flow), target, entry, |_| Progress::REMOVED);
    let pair = flow.pair_key(key, target);
    if target.mode().sees_replies()
        && let Some(other) = tables.flow(&pair)
        && flow.is_paired_with(key, target, &other.get())
    {
        tables.remove_flow(&pair);
    }
    tables.remove_flow(key);
}

/// Removes an idle connection for the agent. `key` is the key of either flow. If the key is not in
/// FLOWS, or PENDING only reserves it, removes the half-open flow with this key. Returns false if neither table has
/// the key, or if a packet has passed after `idle_since`, in either direction.
#[inline(always)]
pub fn remove_if_idle<A: Address, T: Tables<A>>(
    tables: &T,
    key: &FlowKey<A>,
    idle_since: Tick,
) -> bool {
    // Another balancer may have given the reserved port to a connection, which must stay.
    let is_reserved = tables
        .half_open(key)
        .is_some_and(|flow| flow.is_abandoned());
    if is_reserved || tables.flow(key).is_none() {
        return remove_idle_handshake(tables, key, idle_since);
    }
    remove_idle_connection(tables, key, idle_since, |flow| {
        // The agent passes the key of a reply flow only if its forward flow is missing. Then the
        // connection is already logged.
        if flow.direction() == Direction::Forward && tables.log_sampling().tracks_connections() {
            tables.log_removed_connection(key);
        }
    })
}

/// Removes one flow of a handshake from PENDING. Returns false if the flow does not exist, or if
/// its SYN arrived after `idle_since`.
#[inline(always)]
pub fn remove_idle_handshake<A: Address, T: Tables<A>>(
    tables: &T,
    key: &FlowKey<A>,
    idle_since: Tick,
) -> bool {
    let is_expired = tables
        .half_open(key)
        .is_some_and(|pending| !pending.flow.last_seen.is_after(idle_since));
    if is_expired {
        tables.remove_half_open(key);
    }
    is_expired
}

/// Removes an idle connection from FLOWS, and calls `before_removal` just before the removal.
/// Returns false if the connection does not exist, or if a packet has passed after `idle_since`, in
/// either direction.
#[inline(always)]
pub fn remove_idle_connection<A: Address, T: Tables<A>>(
    tables: &T,
    key: &FlowKey<A>,
    idle_since: Tick,
    before_removal: impl FnOnce(&Flow<A>),
) -> bool {
    let Some(entry) = tables.flow(key) else {
        return false;
    };
    let flow = entry.get();
    let Some(target) = tables.target(flow.target()) else {
        return false;
    };
    if flow.last_seen.is_after(idle_since) {
        return false;
    }
    if target.mode().sees_replies()
        && let Some(other) = tables.flow(&flow.pair_key(key, &target))
    {
        let other = other.get();
        if flow.is_paired_with(key, &target, &other) && other.last_seen.is_after(idle_since) {
            return false;
        }
    }
    before_removal(&flow);
    remove_connection(tables, (key, &flow), &target, &entry);
    true
}
