//! Asserts the invariants of `ARCHITECTURE.md` that the engine can check. Without debug assertions,
//! all functions are no-ops.
//!
//! A large configuration has thousands of events per second. So an event is only checked against
//! the pools that it can change, and the tables are only checked if they or a leader have changed.

use std::net::SocketAddr;
use std::sync::Arc;

use lb_config::{PoolName, Route};

use crate::agent::Agent;
use crate::event::{Event, Role};
use crate::pool::Pool;
use crate::tables::installed::{KernelTables, Op};

/// What an event may change, before the event is handled.
#[derive(Debug, Default)]
pub(crate) struct BeforeEvent {
    pools: Vec<PoolBefore>,
    is_reload: bool,
}

#[derive(Debug)]
struct PoolBefore {
    name: PoolName,
    leader: Option<SocketAddr>,
}

impl BeforeEvent {
    /// Records the pools that `event` can change.
    pub(crate) fn record(agent: &Agent, event: &Event) -> Self {
        if !cfg!(debug_assertions) {
            return Self::default();
        }
        let record = |pool: &Arc<Pool>| PoolBefore {
            name: pool.name.clone(),
            leader: leader_address(pool),
        };
        let pools = match event {
            Event::Checked { pool, .. }
            | Event::Watched { pool, .. }
            | Event::AgentChecked { pool, .. }
            | Event::MembersListed { pool, .. } => {
                Vec::from_iter(agent.pools.get(pool).map(record))
            }
            Event::ClientFailed { .. } | Event::Configured { .. } | Event::Tick => {
                agent.pools.values().map(record).collect()
            }
            Event::RouteChanged { .. }
            | Event::Detoured { .. }
            | Event::MarksRouted { .. }
            | Event::HostRules { .. }
            | Event::LroChanged { .. }
            | Event::LinksChanged { .. }
            | Event::ConnectionsCounted { .. }
            | Event::Established { .. }
            | Event::PathsProbed { .. }
            | Event::Waiting { .. }
            | Event::HostResolved { .. } => Vec::new(),
        };
        let is_reload = matches!(event, Event::Configured { .. });
        Self { pools, is_reload }
    }

    /// Asserts that each leader is UP, claims to lead, has not lost, and is the only one. Returns true
    /// if a leader or the configuration has changed. Then the caller must call
    /// [`assert_write_services`] after the plan.
    pub(crate) fn assert_leaders(&self, agent: &Agent) -> bool {
        let mut has_changed = self.is_reload;
        for before in &self.pools {
            let name = &before.name;
            let Some(pool) = agent.pools.get(name) else {
                continue;
            };
            let leaders = pool
                .members
                .iter()
                .filter(|member| member.verdict.role() == Role::Leader);
            let leaders = Vec::from_iter(leaders.map(|member| member.server.address));
            debug_assert!(
                leaders == Vec::from_iter(leader_address(pool)),
                "the verdicts of pool {name} have the leaders {leaders:?}"
            );
            debug_assert!(
                pool.leader().is_none_or(|(leader, _)| {
                    let word = pool.record.servers.get(&leader.server.name);
                    let has_lost = word.is_some_and(|word| word.defeat().is_some());
                    leader.phase.is_up() && leader.role() == Role::Leader && !has_lost
                }),
                "the leader of pool {name} has no valid claim"
            );
            has_changed |= leader_address(pool) != before.leader;
        }
        has_changed
    }
}

fn leader_address(pool: &Pool) -> Option<SocketAddr> {
    pool.leader().map(|(leader, _)| leader.server.address)
}

/// Asserts that each write service has one slot, which is empty or has the leader of its pool.
pub(crate) fn assert_write_services(agent: &Agent) {
    if !cfg!(debug_assertions) {
        return;
    }
    let (services, tables) = (agent.config.services.values(), &agent.installed);
    for service in services.filter(|service| service.route == Route::Leader) {
        let name = &service.name;
        // A service for which the maps have no space has no slot.
        let slots = tables.range_of(service.listen).len();
        debug_assert!(slots <= 1, "the write service {name} has {slots} slots");
        if let Some(id) = tables.single_target(service.listen) {
            let server = tables.targets.get(&id).map(|target| target.server);
            let pool = agent.pools.get(&service.pool);
            let leader = pool.and_then(|pool| leader_address(pool));
            debug_assert!(
                leader.is_some() && server == leader.map(|leader| service.server_address(leader)),
                "the write service {name} uses {server:?}, but the leader is {leader:?}"
            );
        }
    }
}

/// Asserts that the steps of a plan have a safe order, and that no target ID changes its meaning.
/// `tables` are those before the plan.
pub(crate) fn assert_steps(tables: &KernelTables, ops: &[Op]) {
    if !cfg!(debug_assertions) {
        return;
    }
    let (mut has_switched, mut has_invalidated) = (false, false);
    for op in ops {
        match op {
            Op::SetSlots { .. } | Op::SetService { .. } | Op::RemoveService { .. } => {
                debug_assert!(
                    !has_invalidated,
                    "the plan changes slots after it has reset or removed a target"
                );
                has_switched = true;
            }
            Op::ResetConnections { .. } | Op::ClearTarget { .. } => has_invalidated = true,
            Op::SetTarget { id, target } => {
                debug_assert!(
                    !(target.accepts && has_switched),
                    "the plan opens {id:?} after it has changed slots"
                );
                debug_assert!(
                    tables.targets.get(id).is_none_or(|old| {
                        (old.service, old.server, old.mode)
                            == (target.service, target.server, target.mode)
                    }),
                    "the plan reuses {id:?}, which is not free"
                );
            }
            Op::SetRule { .. } | Op::RemoveRule { .. } => {}
        }
    }
}

/// Asserts that each target in a slot exists, belongs to the service of the slot, accepts
/// connections, and was not reset by the plan `ops`. `tables` are those after the plan.
pub(crate) fn assert_slots(tables: &KernelTables, ops: &[Op]) {
    if !cfg!(debug_assertions) {
        return;
    }
    for (&listen, service) in &tables.services {
        // This reads the list of a table's targets, and not its thousands of slots.
        let ids = tables.selectable(listen);
        let targets = tables.targets_of(&ids);
        let usable = targets.filter(|(_, target)| target.service == service.id && target.accepts);
        debug_assert!(
            usable.count() == ids.len(),
            "a slot of {listen} has a free, closed or foreign target: one of {ids:?}"
        );
    }
    for op in ops {
        // A target that accepts no connections is in no slot: see above.
        if let Op::ResetConnections { id } = op {
            debug_assert!(
                !tables.targets.get(id).is_some_and(|target| target.accepts),
                "the plan resets {id:?}, which still gets new connections"
            );
        }
    }
}
