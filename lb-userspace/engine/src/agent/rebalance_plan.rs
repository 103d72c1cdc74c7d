//! Decides which connections `lb rebalance` closes.

use std::collections::BTreeSet;
use std::time::Instant;

use lb_api::RebalancedServer;
use lb_common::tables::target::TargetId;
use lb_config::{Mode, Pool, QuietTime, Route, Service, ServiceName, find_listeners};

use crate::agent::Agent;
use crate::durations::LONG_SILENCE;
use crate::rebalance::{Load, connections_to_close, shares, spreads_by_weight};
use crate::sessions::CloseRule;

/// What `lb rebalance` does with one target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RebalanceStep {
    /// The target.
    pub target: TargetId,
    /// When a connection is closed. `None`: never, because the server cannot be asked.
    pub rule: Option<CloseRule>,
    /// The connections of the target.
    pub counts: RebalancedServer,
}

impl Agent {
    /// Returns the steps for all listeners of the service `name`. `open` has the open connections,
    /// indexed by target ID.
    ///
    /// # Errors
    /// The service does not exist, or closing its connections would not even them out.
    pub fn plan_rebalance(
        &self,
        now: Instant,
        name: &ServiceName,
        open: &[u64],
    ) -> Result<Vec<RebalanceStep>, String> {
        let listeners = find_listeners(&self.config, name)?;
        let mut steps = Vec::new();
        for service in self.config.services.values() {
            if listeners.contains(&service.name.without_address()) {
                check_service(service).map_err(|why| format!("{name} {why}"))?;
                steps.extend(self.rebalance_listener(now, service, open));
            }
        }
        Ok(steps)
    }

    fn rebalance_listener(
        &self,
        now: Instant,
        service: &Service,
        open: &[u64],
    ) -> Vec<RebalanceStep> {
        // Without a deadline, a drain leaves the busy connections, as on a promoted replica.
        let draining: BTreeSet<TargetId> = self.draining.deadlines().map(|(id, _)| id).collect();
        let targets = self.installed.targets.iter().filter_map(|(&id, target)| {
            let is_selected = target.listen == service.listen && !draining.contains(&id);
            let load = Load::of(id, target, open)
                .filter(|load| is_selected && load.open + load.weight > 0)?;
            Some(((id, self.target_names(id)?.1), load))
        });
        let (targets, loads): (Vec<_>, Vec<_>) = targets.unzip();
        let to_close = connections_to_close(&loads, service.algorithm);
        let counts = loads.iter().zip(shares(&loads)).zip(to_close);
        let steps = targets.into_iter().zip(counts);
        let steps = steps.map(
            |((target, server), ((load, share), to_close))| RebalanceStep {
                target,
                rule: self.rebalance_rule(now, service, target),
                counts: RebalancedServer {
                    server: server.clone(),
                    open: load.open,
                    share,
                    to_close,
                    closed: 0,
                },
            },
        );
        steps.collect()
    }

    /// Returns the rule for a rebalance that begins `now`. It includes that of a running drain, which it
    /// replaces meanwhile.
    fn rebalance_rule(&self, now: Instant, service: &Service, id: TargetId) -> Option<CloseRule> {
        // `"0s"` is about drains, and this command would do nothing with it.
        let quiet_time = match service.quiet_time {
            QuietTime::Off => QuietTime::Auto,
            quiet_time => quiet_time,
        };
        let deadline = self
            .has_single_requests(service)
            .then_some(now + LONG_SILENCE);
        let rule = CloseRule::new(quiet_time, self.question(id).ok(), deadline)?.for_rebalance(now);
        let of_drain = self.draining.close_rules().get(&id).cloned();
        Some(of_drain.into_iter().fold(rule, CloseRule::or))
    }

    /// Returns true if a connection that is quiet after an answer may be closed. On a database, it could
    /// be between two batches of a cursor, and any unknown server may be a database.
    fn has_single_requests(&self, service: &Service) -> bool {
        let pool = &self.config.pools[&service.pool];
        // A system sets this default. The connections of a broker, which has no roles, hold messages.
        let is_known = service.quiet_time == QuietTime::Auto && pool.role.is_some();
        !is_database(pool) && (is_known || self.pools[&service.pool].is_raft())
    }
}

pub(super) fn is_database(pool: &Pool) -> bool {
    pool.sessions.is_some() || pool.check.kind.protocol().is_some()
}

/// Returns why closing connections would not even out the load of `service`.
fn check_service(service: &Service) -> Result<(), String> {
    let Service {
        algorithm, mode, ..
    } = service;
    if *mode == Mode::Http {
        Err("has mode = \"http\", which selects a server for each request, so it needs no rebalancing".to_owned())
    } else if service.route == Route::Leader {
        Err("only uses the leader; name a service with several servers".to_owned())
    } else if !spreads_by_weight(*algorithm) {
        Err(format!(
            "has algorithm = \"{algorithm}\", which does not spread connections evenly; use \
             \"least-connections\" for an even load"
        ))
    } else if matches!(mode, Mode::Dsr | Mode::Ipip) {
        Err(format!(
            "has mode = \"{mode}\", in which lb sees no answers and so no quiet moment; \
             `lb reset` ends the connections of a client"
        ))
    } else if service.pause.is_some() {
        Err("is paused; run `lb resume` first".to_owned())
    } else {
        Ok(())
    }
}
