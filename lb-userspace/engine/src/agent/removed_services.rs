//! The connections of a service that is no longer configured, as after a change of `listen`.
//!
//! They may finish within its `drain_timeout`. They can be writers, and the tables of a previous agent
//! do not show that. So they end earlier if a write service gives up their server.

use std::time::Duration;

use lb_config::{Route, Service};

use crate::agent::Agent;
use crate::fate::{self, Cause, Fate, Situation};
use crate::tables::installed::TargetEntry;

impl Agent {
    /// Returns what happens to the connections of a target whose service was removed.
    pub(super) fn decide_fates_without_service(&self, target: &TargetEntry) -> Vec<Fate> {
        let record = self.services.records().get(&target.service);
        let timeout = record.map_or(Service::DRAIN_TIMEOUT, |record| record.drain_timeout);
        let mut fates = vec![Cause::Removed(timeout).default_fate()];
        let services = self.config.services.values();
        for service in services.filter(|service| service.route == Route::Leader) {
            let pool = &self.pools[&service.pool];
            let Some(member) = pool.member_of_target(service, target.server) else {
                continue;
            };
            let leader = pool.leader().map(|(leader, _)| &leader.server.name);
            let is_drained = service.pause.is_some_and(|pause| pause.reset_at.is_some());
            // The switchover only waits for the connections of the paused service.
            if is_drained && leader == Some(&member.server.name) {
                return vec![Cause::Removed(Duration::ZERO).default_fate()];
            }
            if member.verdict.has_lost() || pool.is_deposed(member) {
                let situation = Situation {
                    causes: vec![Cause::NotLeader],
                    has_successor: leader.is_some(),
                    ..Situation::default()
                };
                fates.splice(..0, fate::decide(service, &situation));
                break;
            }
        }
        fates
    }
}
