//! Finds the local targets for connections that are replicated from other balancers.
//! These connections enter the connection table although this balancer has not selected their
//! server.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use lb_common::tables::target::TargetId;
use lb_config::{Mode, Route, Service};
use serde::{Deserialize, Serialize};

use crate::agent::Agent;
use crate::agent::drain_policy::ResetCause;
use crate::pool::Pool;
use crate::tables::installed::TargetEntry;

/// Identifies a target in a way that all balancers understand. A target ID cannot be
/// used for this, because each balancer assigns its own IDs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TargetDescription {
    /// VIP and port of the service.
    pub listen: SocketAddr,
    /// Address for connections.
    pub server: SocketAddr,
    /// How packets reach the server.
    pub mode: Mode,
    /// For a service that only uses the leader: the term of the leader, if it reports one.
    #[serde(default)]
    pub term: Option<u64>,
}

/// Why connections to a target are not accepted.
pub type Refusal = String;

impl Agent {
    /// Returns the installed targets, for the other balancer.
    pub fn describe_targets(&self) -> impl Iterator<Item = (TargetId, TargetDescription)> {
        let targets = self.installed.targets.iter();
        // The proxy's connections end with this host.
        let targets = targets.filter(|(_, target)| target.mode != Mode::Proxy);
        targets.map(|(&id, target)| (id, self.describe(target)))
    }

    fn describe(&self, target: &TargetEntry) -> TargetDescription {
        let service_and_pool = self.service_of_target(target);
        TargetDescription {
            listen: target.listen,
            server: target.server,
            mode: target.mode,
            term: service_and_pool.and_then(|(service, pool)| leader_term(service, pool)),
        }
    }

    /// Returns the local target ID for each target of the other balancer. From now on, the
    /// replicated connections to these targets are reset like connections that this balancer has
    /// opened, even if a target was never in a slot. If this balancer would not keep the
    /// connections to a target, the result for that target is an error with the reason.
    pub fn expect_connections(
        &mut self,
        descriptions: &[TargetDescription],
    ) -> Vec<Result<TargetId, Refusal>> {
        let installed = self.installed.targets.iter();
        let ids: BTreeMap<_, TargetId> = installed
            .map(|(&id, target)| ((target.listen, target.server, target.mode), id))
            .collect();
        let serving = self.services.all_serving();
        let answers = descriptions
            .iter()
            .map(|description| -> Result<TargetId, &'static str> {
                let id = |mode| {
                    ids.get(&(description.listen, description.server, mode))
                        .copied()
                };
                let id = id(description.mode).or_else(|| match description.mode {
                    // The server is on the host of one of the two balancers.
                    Mode::Local => id(Mode::Nat).or_else(|| id(Mode::Dsr)),
                    Mode::Nat | Mode::Dsr => id(Mode::Local),
                    Mode::Ipip | Mode::Proxy | Mode::Http => None,
                });
                let id =
                    id.ok_or("the other balancer does not have this server in the same mode")?;
                self.check_replicated(id, description, serving.contains(&id))?;
                let is_new = Arc::make_mut(&mut self.draining).expect_connections(id);
                self.planner.request_if(is_new);
                Ok(id)
            });
        answers.map(|it| it.map_err(str::to_owned)).collect()
    }

    /// Returns when the writers of a target were last reset because its server had lost the lead. A
    /// target's generation cannot show that, because it also changes with the data path.
    pub fn lost_lead_at(&self, id: TargetId) -> Option<Instant> {
        self.draining
            .failed_at(id)
            .filter(|_| self.needs_leader(id))
    }

    /// Checks that this balancer would keep replicated connections to a target. Otherwise, returns
    /// the reason. The peer prints it, so "the other balancer" in these texts is this balancer.
    fn check_replicated(
        &self,
        id: TargetId,
        description: &TargetDescription,
        is_serving: bool,
    ) -> Result<(), &'static str> {
        let target = self.installed.targets.get(&id);
        let Some((service, pool)) = target.and_then(|target| self.service_of_target(target)) else {
            return Err("the other balancer no longer has this service");
        };
        if service.route == Route::Leader {
            let leader = pool.leader();
            let leader = leader.map(|(leader, _)| service.server_address(leader.server.address));
            if leader != Some(description.server) {
                return Err("the other balancer does not consider it the leader");
            }
            if leader_term(service, pool) != description.term {
                return Err("the other balancer knows another term");
            }
        }
        if is_serving {
            return Ok(());
        }
        match self.cause_of_immediate_reset(id) {
            Some(ResetCause::ServerDown) => Err("the server is DOWN for the other balancer"),
            Some(ResetCause::Maintenance) => Err("the server is in MAINT on the other balancer"),
            Some(_) => Err("the other balancer does not use the server"),
            None => Ok(()),
        }
    }
}

/// Returns the term of the leader that the service uses.
fn leader_term(service: &Service, pool: &Pool) -> Option<u64> {
    let leader = pool.leader().filter(|_| service.route == Route::Leader);
    leader.and_then(|(_, term)| term)
}
