//! Gives the results of checks to their pools.
//!
//! A decision takes time for each server of its pool. So the first checks in a batch share one, and
//! the cost of a start grows linearly with the size of a pool.

use std::sync::Arc;
use std::time::Instant;

use lb_config::{Host, PoolName, ServerName};

use crate::action::Action;
use crate::agent::{Agent, Pools};
use crate::event::CheckReport;

impl Agent {
    pub(super) fn record_check(
        &mut self,
        now: Instant,
        name: &PoolName,
        server: &ServerName,
        mut report: CheckReport,
    ) -> Vec<Action> {
        self.attribute_to_link(name, server, &mut report);
        if !report.outcome.passed()
            && let Some(host) = host_of(&self.pools, name, server)
        {
            self.lookups.look_up_soon(host, now);
        }
        self.add_limit_hint(name, server, &mut report);
        let mut actions = Vec::new();
        let Some(pool) = self.pools.get_mut(name).map(Arc::make_mut) else {
            return actions;
        };
        pool.compare_certificates(server, &mut report, &mut actions);
        pool.checks.add(report.outcome.code().word(), report.took);
        if let Some(index) = pool.as_first_check(server, &report) {
            // The servers that it names get their first check anyway.
            pool.store_check(now, index, report, &mut actions);
            self.undecided.insert(name.clone());
        } else if let Some(report) = pool.record_unchanged_check(now, server, report) {
            actions.extend(self.update_pool(name, |pool| pool.record_check(now, server, report)));
            // If the only server fails before the next tick, the other members are never found.
            if self.pools[name].members.len() == 1 {
                let pool = self.config.pools.get(name);
                super::member_lists::request_due(now, pool, &mut self.pools, &mut actions);
            }
        } else {
            return actions;
        }
        if let Some(host) = host_of(&self.pools, name, server) {
            self.lookups
                .remove_missing_servers(&self.config, &self.pools, host);
        }
        actions
    }

    /// Makes the decisions that first checks have left open.
    pub(super) fn decide_after_first_checks(&mut self, now: Instant) -> Vec<Action> {
        let mut actions = Vec::new();
        for name in std::mem::take(&mut self.undecided) {
            actions.extend(self.update_pool(&name, |pool| {
                let mut decided = Vec::new();
                pool.update_leader(now, None, &mut decided);
                decided
            }));
            self.planner.review([&name]);
        }
        actions
    }
}

fn host_of<'a>(pools: &'a Pools, pool: &PoolName, server: &ServerName) -> Option<&'a Host> {
    let pool = pools.get(pool)?;
    pool.members[pool.index_of(server)?].server.host.as_ref()
}
