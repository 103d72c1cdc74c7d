//! Reclaims expired entries: if a new connection finds no source port or no room in a table, it can
//! replace an expired connection. Usually, the agent has already removed the expired connections.

use crate::policy::admit::reply_key;
use crate::policy::connection_count;
use crate::policy::context::PacketContext;
use crate::tables::flow::{FlowKey, Tick};
use crate::tables::timeouts::CloseKind;
use crate::tables::{FlowEntry, Tables};
use crate::wire::addr::Address;

/// Called if a new connection has found no source port or no room. Removes the connection or
/// handshake that occupies the source port for this `attempt`, if it has expired. Returns false if
/// nothing was removed.
#[inline(always)]
pub fn reclaim<A: Address, T: Tables<A>>(
    tables: &T,
    context: &PacketContext<A>,
    attempt: u32,
) -> bool {
    let Some(target) = tables.target(context.half_open.flow.target()) else {
        return false;
    };
    let Some(key) = reply_key(tables, &target, &context.segment.key, attempt) else {
        return false;
    };
    reclaim_handshake(tables, &key, context.now) || reclaim_connection(tables, &key, context.now)
}

/// Returns the cutoff time: a connection without a packet after this time has expired. Returns
/// `None` if the agent has not set the timeout yet: then nothing is reclaimed.
#[inline(always)]
fn idle_since(now: Tick, timeout: u32) -> Option<Tick> {
    (timeout != 0).then(|| now.minus(timeout))
}

/// Removes a handshake from PENDING, if it has expired or only reserves its source port. `key` is the
/// key of its reply flow.
#[inline(always)]
fn reclaim_handshake<A: Address, T: Tables<A>>(tables: &T, key: &FlowKey<A>, now: Tick) -> bool {
    // Otherwise, a few seconds without answers could use up the ports of a server for minutes.
    let is_reservation = tables.half_open(key).is_some_and(|reply| {
        let is_stale = tables.generation(reply.flow.target()) != reply.flow.generation;
        reply.is_abandoned() || (is_stale && reply.must_keep_port(key))
    });
    if is_reservation {
        tables.remove_half_open(key);
        return true;
    }
    idle_since(now, tables.timeouts().half_open)
        .is_some_and(|since| connection_count::remove_idle_handshake(tables, key, since))
}

/// Removes a connection from FLOWS, if it is closed and has expired. `key` is the key of its reply
/// flow.
#[inline(always)]
fn reclaim_connection<A: Address, T: Tables<A>>(tables: &T, key: &FlowKey<A>, now: Tick) -> bool {
    let Some(entry) = tables.flow(key) else {
        return false;
    };
    let flow = entry.get();
    let Some(target) = tables.target(flow.target()) else {
        return false;
    };
    let timeouts = tables.timeouts();
    let timeout = if tables.generation(flow.target()) != flow.generation {
        timeouts.reset
    } else {
        let Some(forward) = tables.flow(&flow.pair_key(key, &target)) else {
            return false;
        };
        match CloseKind::of(forward.get().progress()) {
            Some(CloseKind::Reset) => timeouts.reset,
            Some(CloseKind::ServerFirst) => timeouts.rest,
            Some(CloseKind::ClientFirst) => timeouts.fin,
            None => return false,
        }
    };
    idle_since(now, timeout)
        .is_some_and(|since| connection_count::remove_idle_connection(tables, key, since, |_| {}))
}
