//! Readiness of the balancer: `lb ready`, and `/readyz` on the HTTP port.
//!
//! Readiness describes the balancer, not the cluster behind it. During an election, all balancers
//! lose their target, so it would not help to use another balancer. Therefore a service only
//! counts if the caller names it, or if another balancer serves it.
//!
//! With `[peers]`, a balancer that clients can reach is only unready if another balancer is better.
//! All balancers rank each other by the same [`Grade`], so the best balancer is always ready.

use std::collections::BTreeSet;

use lb_config::ServiceName;
use serde::{Deserialize, Serialize};

use super::{
    LOGIN_REJECTED, LinkFailure, NOT_CHECKED, PeerStatus, ServerStatus, ServiceState, Status,
    Urgency,
};

/// A balancer with the VIP only yields after another balancer has been better for this long,
/// because the balancers notice a failure or a recovery of a server at different times.
const GRACE_MS: u64 = 1000;
/// The same during a pause, in which a move of the VIP helps no client.
const GRACE_IN_PAUSE_MS: u64 = 5000;

/// How well a balancer can serve clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Fitness {
    /// The worst condition that applies to the balancer, apart from `without_target`.
    pub grade: Grade,
    /// True if its host has a VIP.
    pub has_vip: bool,
    /// The services without a target.
    pub without_target: BTreeSet<ServiceName>,
}

/// The conditions of a balancer, from the worst to the best.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Grade {
    /// Clients cannot reach it, or its agent hangs.
    Unreachable,
    /// It has not checked all servers yet.
    Starting,
    /// No server answers its checks, or the forwarded packets of clients.
    NoServer,
    /// A service has no target, and the caller has named it, or another balancer serves it.
    NoTarget,
    /// A feature of the configuration does not work.
    FailedFeature,
    /// It has not received the open connections of the other balancers yet.
    NotSynced,
    /// None of these conditions applies.
    #[default]
    #[serde(other)]
    Fit,
}

impl Fitness {
    fn grade_for(&self, services: &[String]) -> Grade {
        let lacks_target = |name: &String| self.without_target.contains(name.as_str());
        match services.iter().any(lacks_target) {
            true => self.grade.min(Grade::NoTarget),
            false => self.grade,
        }
    }
}

/// What a balancer with `[peers]` knows about itself, for the comparison with the other balancers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Standing {
    /// How well it can serve clients.
    pub fitness: Fitness,
    /// Time since `fitness` has changed.
    pub fitness_since_ms: u64,
    /// True if it has reached the servers while no other balancer answered.
    pub is_last: bool,
    /// True if it has lost the servers together with a working balancer. Then the cause is more
    /// likely its own network.
    pub may_be_isolated: bool,
    /// True if the host of a server has refused the last check, which shows that the network works.
    pub is_refused: bool,
    /// True if exactly one balancer should have the VIP.
    pub has_moving_vip: bool,
}

impl Status {
    /// Returns why the balancer is not ready, or `None` if it is. Each of `services` must have a
    /// target. There is no need to check that the eBPF program is attached: the agent only answers
    /// after it has attached the program, and exits if it loses all network interfaces.
    #[must_use]
    pub fn why_not_ready(&self, services: &[String]) -> Option<String> {
        let reason = match &self.standing {
            Some(standing) => self.why_worse_than_a_peer(standing, services),
            None => self.why_not_ready_alone(services),
        };
        reason.or_else(|| {
            let is_known = |name: &&String| self.services.iter().any(|s| s.name.as_str() == *name);
            let unknown = services.iter().find(|name| !is_known(name))?;
            Some(format!(
                "no service is named \"{unknown}\"; `lb status` lists them"
            ))
        })
    }

    /// Without `[peers]`, there may still be another balancer, and it is assumed to be better.
    fn why_not_ready_alone(&self, services: &[String]) -> Option<String> {
        let has_answer = |server: &ServerStatus| {
            let check = server.check.as_ref();
            check.is_some_and(|check| is_answer(&check.code))
        };
        let lacks_servers =
            !self.servers().any(|(_, server)| has_answer(server)) && !self.are_all_pools_paused();
        (self.problems.first().cloned())
            .or_else(|| self.failed_feature().map(str::to_owned))
            .or_else(|| self.unchecked_server())
            .or_else(|| lacks_servers.then(|| NO_SERVER.to_owned()))
            .or_else(|| self.service_without_target(services))
    }

    fn why_worse_than_a_peer(&self, standing: &Standing, services: &[String]) -> Option<String> {
        let Standing { fitness, .. } = standing;
        let grade = fitness.grade_for(services);
        let is_paused = self.are_all_pools_paused();
        let may_be_cut_off = !standing.is_refused && !is_paused;
        let is_alone = !self.peers.iter().any(|peer| peer.connected);
        let is_better = |peer: &&PeerStatus| match (&peer.report, peer.connected, grade) {
            (_, _, Grade::Fit) => false,
            (_, _, Grade::Unreachable) => true,
            // It has no VIP to give up, and must not get one before it knows its servers.
            (_, _, Grade::Starting) if !fitness.has_vip && !standing.is_last => true,
            (Some(report), ..) => {
                let grace_ms = match grade {
                    Grade::NoServer | Grade::NoTarget if fitness.has_vip => match is_paused {
                        true => GRACE_IN_PAUSE_MS,
                        false => GRACE_MS,
                    },
                    _ => 0,
                };
                report.fitness.grade_for(services) > grade
                    && standing.fitness_since_ms.min(report.fitness_since_ms) >= grace_ms
            }
            // An older release reports nothing. It is assumed to work, and to see the same cluster.
            (None, true, Grade::NoServer) => may_be_cut_off,
            (None, true, _) => grade != Grade::NoTarget,
            (None, false, Grade::NoServer) => {
                is_alone && standing.may_be_isolated && may_be_cut_off
            }
            (None, false, Grade::NotSynced) => is_alone || peer.problem.is_none(),
            (None, false, Grade::Starting) => !fitness.has_vip && peer.problem.is_none(),
            (None, false, _) => false,
        };
        let better = self.peers.iter().find(is_better)?;
        let lacking = || {
            self.service_without_target(&Vec::from_iter(
                fitness.without_target.iter().map(ToString::to_string),
            ))
        };
        let unlisted = self
            .peers
            .iter()
            .find(|peer| peer.failure == Some(LinkFailure::Unlisted));
        let reason = match grade {
            Grade::Starting => self.unchecked_server(),
            Grade::NoServer => Some(NO_SERVER.to_owned()),
            Grade::NoTarget => self.service_without_target(services).or_else(lacking),
            Grade::FailedFeature => self.failed_feature().map(str::to_owned),
            Grade::NotSynced => Some(format!(
                "the open connections of {}, have not arrived yet",
                self.name_peer(better.address)
            )),
            Grade::Unreachable => unlisted
                .map(|peer| {
                    format!(
                        "balancer {} does not have this host in peers.balancers",
                        peer.address
                    )
                })
                .or_else(lacking),
            Grade::Fit => None,
        };
        let reason = self.problems.first().cloned().or(reason);
        reason.or_else(|| Some(format!("balancer {} works better", better.address)))
    }

    /// Returns the message about a feature of the configuration that could not start, if any.
    #[must_use]
    pub fn failed_feature(&self) -> Option<&str> {
        let mut concerns = self.host_concerns.iter();
        let failure = concerns.find(|concern| concern.urgency == Urgency::Now)?;
        Some(&failure.what)
    }

    /// Only servers that have existed since the agent started count. A server that was added later
    /// must not make the balancer unready.
    fn unchecked_server(&self) -> Option<String> {
        let unchecked =
            |server: &ServerStatus| server.check.is_none() && server.since_ms >= self.uptime_ms;
        let (pool, server) = self.servers().find(|(_, server)| unchecked(server))?;
        let (pool, server) = (&pool.name, &server.name);
        Some(format!("{pool}/{server} has not been checked yet"))
    }

    /// A paused service does not count: its connections wait, as the operator wants.
    fn service_without_target(&self, services: &[String]) -> Option<String> {
        services.iter().find_map(|wanted| {
            let service = self
                .services
                .iter()
                .find(|service| service.name.as_str() == wanted)?;
            let is_silent =
                service.targets.iter().map(|target| target.is_silent).min() == Some(true);
            match service.state {
                ServiceState::NoTarget => Some(format!("service \"{wanted}\" has no target")),
                _ => is_silent
                    .then(|| format!("no server of service \"{wanted}\" answers its clients")),
            }
        })
    }

    /// Returns true if each pool in use has a paused service. Then the operator may have stopped all
    /// servers on purpose.
    fn are_all_pools_paused(&self) -> bool {
        let services = self.services.iter();
        let paused = services.filter(|service| service.state == ServiceState::Paused);
        let paused: BTreeSet<_> = paused.map(|service| &service.pool).collect();
        !paused.is_empty() && self.services.iter().all(|s| paused.contains(&s.pool))
    }
}

const NO_SERVER: &str = "no server answers its checks; `lb status` shows them";

/// Returns true if a check with this code has reached its server. An unexpected answer is enough.
#[must_use]
pub fn is_answer(code: &str) -> bool {
    // With a wrong password, this balancer does not find the leader. Another one may.
    !["L4CON", "L4TOUT", NOT_CHECKED, LOGIN_REJECTED].contains(&code)
}

#[cfg(test)]
mod tests;
