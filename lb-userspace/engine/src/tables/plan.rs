//! Computes the steps from the installed tables to the desired ones. The agent may stop after any
//! step, and the tables are still valid.
//!
//! The order of the steps:
//!
//! 1. Targets, so that slots only refer to existing targets that accept connections.
//! 2. New rules, so that a service never accepts clients before its rules exist.
//! 3. Slots and services. From here on, new connections use the new tables.
//! 4. Targets that no longer accept connections, then resets of connections. A client that
//!    reconnects at once already uses the new tables.
//! 5. Removal of unused rules and targets.
//!
//! `desired` computes the tables, and `agent::draining` selects the connections to reset.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use lb_common::tables::target::TargetId;

use crate::tables::installed::{KernelTables, Op, TargetEntry};

/// Returns the steps from `installed` to `desired`, and the resets of `reset_targets`.
///
/// A changed table must be in a range that no installed service uses. Only single slots are changed
/// in place.
pub fn plan(
    installed: &KernelTables,
    desired: &KernelTables,
    reset_targets: &BTreeSet<TargetId>,
) -> Vec<Op> {
    let mut ops = prepare(installed, desired);
    ops.extend(switch_services(installed, desired));
    for (&id, &target) in &desired.targets {
        let current = installed.targets.get(&id);
        if !target.accepts && current.is_some_and(|current| current.accepts) {
            ops.push(Op::SetTarget { id, target });
        }
    }
    ops.extend(reset_targets.iter().map(|&id| Op::ResetConnections { id }));
    ops.extend(clear(installed, desired));
    ops
}

/// Returns the steps that new connections do not notice: new targets and rules.
fn prepare(installed: &KernelTables, desired: &KernelTables) -> Vec<Op> {
    let mut ops = Vec::new();
    for (&id, &target) in &desired.targets {
        let current = installed.targets.get(&id);
        let accepts = target.accepts || current.is_some_and(|current| current.accepts);
        let target = TargetEntry { accepts, ..target };
        if current != Some(&target) {
            ops.push(Op::SetTarget { id, target });
        }
    }
    // New rules are added with the longest prefix first, and old ones are removed with the longest
    // prefix last. So after each step, every client gets the result of the old or of the new rules,
    // never a mixture.
    let new = desired.rules.iter();
    let mut new: Vec<_> = new
        .filter(|&(rule, access)| installed.rules.get(rule) != Some(access))
        .collect();
    new.sort_by_key(|((_, prefix), _)| Reverse(prefix.prefix_len()));
    ops.extend(
        new.into_iter()
            .map(|(&(service, prefix), &access)| Op::SetRule {
                service,
                prefix,
                access,
            }),
    );
    ops
}

/// Returns the steps for slots and services.
fn switch_services(installed: &KernelTables, desired: &KernelTables) -> Vec<Op> {
    let emptied_slots = slots_to_empty_first(installed, desired);
    let empty = Arc::new(vec![TargetId::NONE]);
    let set_slots = |first, targets: &Arc<Vec<TargetId>>| Op::SetSlots {
        first,
        targets: Arc::clone(targets),
    };
    let mut ops: Vec<Op> = emptied_slots
        .iter()
        .map(|&first| set_slots(first, &empty))
        .collect();
    for &listen in installed.services.keys() {
        if !desired.services.contains_key(&listen) {
            ops.push(Op::RemoveService { listen });
        }
    }
    for (&listen, &service) in &desired.services {
        let first = service.first_slot;
        let current = match emptied_slots.contains(&first) {
            true => Some(&empty),
            false => installed.slots.get(&first),
        };
        if let Some(range) = desired.slots.get(&first)
            && current != Some(range)
        {
            ops.push(set_slots(first, range));
        }
        if installed.services.get(&listen) != Some(&service) {
            ops.push(Op::SetService { listen, service });
        }
    }
    ops
}

/// Returns the steps that remove unused rules and targets.
fn clear(installed: &KernelTables, desired: &KernelTables) -> Vec<Op> {
    let old = installed.rules.keys();
    let mut old: Vec<_> = old
        .filter(|rule| !desired.rules.contains_key(rule))
        .collect();
    old.sort_by_key(|(_, prefix)| prefix.prefix_len());
    let rules = old
        .into_iter()
        .map(|&(service, prefix)| Op::RemoveRule { service, prefix });
    let targets = installed.targets.keys();
    let targets = targets
        .filter(|id| !desired.targets.contains_key(id))
        .map(|&id| Op::ClearTarget { id });
    rules.chain(targets).collect()
}

/// Returns the single slots that must be emptied before any slot gets a new target.
///
/// For one write service, the leader changes with a single map update. For several write services
/// of one pool, two servers would get writes between the first and the last update. So if several
/// services change, all of their slots are emptied first.
fn slots_to_empty_first(installed: &KernelTables, desired: &KernelTables) -> BTreeSet<u32> {
    let single = KernelTables::single_target;
    let listeners: BTreeSet<SocketAddr> = installed
        .services
        .keys()
        .chain(desired.services.keys())
        .copied()
        .collect();
    let changing: Vec<SocketAddr> = listeners
        .into_iter()
        .filter(|&listen| single(installed, listen) != single(desired, listen))
        .collect();
    changing
        .iter()
        .filter(|&&listen| single(installed, listen).is_some())
        .filter(|&&listen| changing.len() > 1 || single(desired, listen).is_none())
        .filter_map(|listen| installed.services.get(listen))
        .map(|service| service.first_slot)
        .collect()
}

#[cfg(test)]
mod tests;
