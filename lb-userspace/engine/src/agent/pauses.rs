//! Ends the pauses of services at their timeout.

use std::sync::Arc;
use std::time::Instant;

use lb_config::{PoolName, Service};

use crate::agent::Agent;

impl Agent {
    /// Resumes the services that have reached the timeout of their pause. After a restart of the
    /// agent, a pause lasts at least until the first checks have finished. Until then, the leader
    /// is unknown, so resuming the service would treat connections to the leader like connections
    /// to a former leader.
    pub(crate) fn end_pauses(&mut self, now: Instant) {
        let pools = &self.pools;
        let is_starting = |pool: &PoolName| pools.get(pool).is_some_and(|pool| pool.is_starting());
        let has_ended = |service: &Service| {
            service.pause.is_some_and(|pause| pause.until <= now) && !is_starting(&service.pool)
        };
        if !self.config.services.values().any(has_ended) {
            return;
        }
        let services = Arc::make_mut(&mut self.config).services.values_mut();
        for service in services.filter(|service| has_ended(service)) {
            service.pause = None;
        }
        self.planner.review_all(&self.config);
    }
}
