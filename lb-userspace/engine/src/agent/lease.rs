//! Decides when the agent renews the [lease](lb_common::tables::lease).
//!
//! After a start or a long stall, the tables may name a leader that was replaced in the meantime. The
//! writes that have waited for the lease must not reach it, so the servers are checked first.

use std::time::Instant;

use lb_config::Route;

use crate::agent::Agent;
use crate::durations::LEASE_WAIT;
use crate::pool::Pool;
use crate::server::stalls::REPORT_DELAY_MAX;

impl Agent {
    /// Returns true if the lease may be renewed. The plans so far must have been applied.
    pub fn may_renew_lease(&self, now: Instant) -> bool {
        let resumed = self.stalls.resumed(now);
        if now >= resumed + LEASE_WAIT {
            return true;
        }
        let is_checked = |pool: &Pool| {
            !pool.is_starting()
                && pool.members.iter().all(|member| {
                    // The threads of the checks may have resumed before the first tick.
                    (member.last_check.as_ref())
                        .is_some_and(|(report, _)| report.began + REPORT_DELAY_MAX >= resumed)
                })
        };
        let services = self.config.services.values();
        services
            .filter(|service| service.route == Route::Leader)
            .filter_map(|service| self.pools.get(&service.pool))
            .all(|pool| is_checked(pool))
    }
}
