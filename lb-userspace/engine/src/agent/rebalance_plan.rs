//! Decides which connections `lb rebalance` closes.

use std::collections::BTreeSet;

use lb_api::RebalancedServer;
use lb_common::tables::target::TargetId;
use lb_config::{Mode, QuietTime, Route, Service, ServiceName, find_listeners};

use crate::agent::Agent;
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
        name: &ServiceName,
        open: &[u64],
    ) -> Result<Vec<RebalanceStep>, String> {
        let listeners = find_listeners(&self.config, name)?;
        let mut steps = Vec::new();
        for service in self.config.services.values() {
            if listeners.contains(&service.name.without_address()) {
                check_service(service).map_err(|why| format!("{name} {why}"))?;
                steps.extend(self.rebalance_listener(service, open));
            }
        }
        Ok(steps)
    }

    fn rebalance_listener(&self, service: &Service, open: &[u64]) -> Vec<RebalanceStep> {
        let draining: BTreeSet<TargetId> = self.draining.ending().map(|(id, _)| id).collect();
        let targets = self.installed.targets.iter().filter_map(|(&id, target)| {
            let is_selected = target.listen == service.listen && !draining.contains(&id);
            let load = Load::of(id, target, open)
                .filter(|load| is_selected && load.open + load.weight > 0)?;
            Some(((id, self.target_names(id)?.1), load))
        });
        let (targets, loads): (Vec<_>, Vec<_>) = targets.unzip();
        let to_close = connections_to_close(&loads, service.algorithm);
        let counts = loads.iter().zip(shares(&loads)).zip(to_close);
        // `"0s"` is about drains, and this command would do nothing with it.
        let quiet_time = match service.quiet_time {
            QuietTime::Off => QuietTime::Auto,
            quiet_time => quiet_time,
        };
        let steps = targets.into_iter().zip(counts);
        let steps = steps.map(
            |((target, server), ((load, share), to_close))| RebalanceStep {
                target,
                rule: CloseRule::new(quiet_time, self.question(target).ok(), None),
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
}

/// Returns why closing connections would not even out the load of `service`.
fn check_service(service: &Service) -> Result<(), String> {
    let Service {
        algorithm, mode, ..
    } = service;
    if service.route == Route::Leader {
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
