//! Readiness of the balancer: `lb ready`, and `/readyz` on the HTTP port. [`FAULTS`] has all rules.
//!
//! Readiness describes the balancer, not the cluster behind it. During an election, all balancers
//! lose their target, so it would not help to use another balancer. Therefore a service only
//! counts if the caller names it, or if another balancer serves it.
//!
//! With `[peers]`, a balancer is only unready if another balancer is better. All balancers rank each
//! other by the same table, so the best balancer is always ready. Without `[peers]`, there may still be
//! another balancer, and it is assumed to be better.

use std::collections::BTreeSet;
use std::time::Instant;

use lb_api::{
    CheckCode, CheckStatus, Fitness, Grade, LinkFailure, PeerStatus, ServerState, ServerStatus,
    ServiceState, Standing, Status,
};

use super::standing::{Observation, Rating};

/// A balancer with the VIP only yields after another balancer has been better for this long,
/// because the balancers notice a failure or a recovery of a server at different times.
const GRACE_MS: u64 = 1000;
/// The same during a pause, in which a move of the VIP helps no client.
const GRACE_IN_PAUSE_MS: u64 = 5000;
const NO_SERVER: &str = "no server answers its checks; `lb status` shows them";

/// A condition that makes a balancer worse than one without it.
struct Fault {
    grade: Grade,
    /// Whether a balancer with `[peers]` has it.
    applies: fn(&Rating, &Observation, Instant) -> bool,
    /// What the status shows of it. Without `[peers]`, this decides.
    evidence: fn(&Question<'_>) -> Option<String>,
    /// Whether the balancer yields to this peer.
    yields: fn(&Comparison<'_>, Peer<'_>) -> bool,
}

/// From the worst to the mildest. The first that applies is the grade of a balancer.
const FAULTS: [Fault; 6] = [
    Fault {
        grade: Grade::Unreachable,
        // A peer that does not list it sends it no advertisements, so it would take the VIP, too.
        applies: |_, seen, _| {
            let is_unlisted = !seen.has_vip && seen.links.iter().any(is_unlisted_by);
            seen.host.is_unreachable || seen.coverage.is_shadowed || is_unlisted
        },
        evidence: |question| question.unlisted().or_else(|| question.lacking_target()),
        yields: |_, _| true,
    },
    Fault {
        grade: Grade::Starting,
        // The adopted tables forward packets before the first checks have finished.
        applies: |rating, seen, _| seen.reach.is_starting && !(seen.has_vip && rating.is_adopted),
        evidence: |question| question.unchecked_server(),
        yields: |own, peer| match peer {
            // It has no VIP to give up, and must not get one before it knows its servers.
            _ if !own.has_vip() && !own.standing.is_last => true,
            Peer::Reports(fitness, _) => own.is_worse_than(fitness),
            Peer::Absent { has_failed } => !own.has_vip() && !has_failed,
        },
    },
    Fault {
        grade: Grade::NoServer,
        applies: |_, seen, _| {
            seen.reach.last_answer.is_none() && !seen.reach.is_starting || seen.host.is_unanswered
        },
        evidence: |question| question.lacks_servers().then(|| NO_SERVER.to_owned()),
        yields: |own, peer| match peer {
            Peer::Reports(fitness, since) => own.is_worse_than(fitness) && own.has_waited(since),
            Peer::Absent { .. } => {
                own.is_alone() && own.standing.may_be_isolated && own.may_be_cut_off()
            }
        },
    },
    Fault {
        grade: Grade::NoTarget,
        applies: |rating, seen, now| seen.coverage.is_behind(rating.grade(), now),
        evidence: |question| {
            question
                .without_target(question.services)
                .or_else(|| question.lacking_target())
        },
        yields: |own, peer| match peer {
            Peer::Reports(fitness, since) => own.is_worse_than(fitness) && own.has_waited(since),
            Peer::Absent { .. } => false,
        },
    },
    Fault {
        grade: Grade::FailedFeature,
        applies: |_, seen, _| seen.host.has_failed_feature,
        evidence: |question| question.status.failed_feature().map(str::to_owned),
        yields: |own, peer| match peer {
            Peer::Reports(fitness, _) => own.is_worse_than(fitness),
            Peer::Absent { .. } => false,
        },
    },
    Fault {
        grade: Grade::NotSynced,
        applies: Rating::lacks_connections,
        evidence: |_| None,
        yields: |own, peer| match peer {
            Peer::Reports(fitness, _) => own.is_worse_than(fitness),
            Peer::Absent { has_failed } => own.is_alone() || !has_failed,
        },
    },
];

/// Returns the grade that a balancer reports to its peers.
pub(super) fn grade(rating: &Rating, seen: &Observation, now: Instant) -> Grade {
    let fault = FAULTS
        .iter()
        .find(|fault| (fault.applies)(rating, seen, now));
    fault.map_or(Grade::Fit, |fault| fault.grade)
}

/// Returns why a balancer is not ready, or `None` if it is. Each of `services` must have a target.
///
/// It only needs the status, so that a new `lb ready` works with the previous release's agent. There
/// is no need to check that the eBPF program is attached: the agent only answers after it has attached
/// the program, and exits if it loses all network interfaces.
#[must_use]
pub fn why_not_ready(status: &Status, services: &[String]) -> Option<String> {
    let question = Question { status, services };
    let problem = status.problems.first().cloned();
    let reason = match &status.standing {
        Some(standing) => {
            let reason = Comparison { question, standing }.why_worse_than_a_peer();
            reason.map(|reason| problem.unwrap_or(reason))
        }
        None => problem.or_else(|| FAULTS.iter().find_map(|fault| (fault.evidence)(&question))),
    };
    reason.or_else(|| {
        let is_known = |name: &&String| status.services.iter().any(|s| s.name.as_str() == *name);
        let unknown = services.iter().find(|name| !is_known(name))?;
        Some(format!(
            "no service is named \"{unknown}\"; `lb status` lists them"
        ))
    })
}

fn is_unlisted_by(peer: &PeerStatus) -> bool {
    peer.failure == Some(LinkFailure::Unlisted)
}

/// What is known about another balancer.
#[derive(Clone, Copy)]
enum Peer<'a> {
    /// Its fitness, and for how many milliseconds it has had it.
    Reports(&'a Fitness, u64),
    /// It has sent no notice. `has_failed` is false until the first attempt to connect has failed.
    Absent { has_failed: bool },
}

impl<'a> Peer<'a> {
    const fn of(peer: &'a PeerStatus) -> Self {
        match &peer.report {
            Some(report) => Self::Reports(&report.fitness, report.fitness_since_ms),
            None => Self::Absent {
                has_failed: peer.problem.is_some(),
            },
        }
    }
}

/// A balancer, and the services that the caller has named.
#[derive(Clone, Copy)]
struct Question<'a> {
    status: &'a Status,
    services: &'a [String],
}

impl Question<'_> {
    fn unlisted(&self) -> Option<String> {
        let peer = self
            .status
            .peers
            .iter()
            .find(|peer| is_unlisted_by(peer))?
            .address;
        Some(format!(
            "balancer {peer} does not have this host in peers.balancers"
        ))
    }

    /// Only servers that have existed since the agent started count. A server that was added later
    /// must not make the balancer unready.
    fn unchecked_server(&self) -> Option<String> {
        let unchecked = |server: &ServerStatus| {
            server.check.is_none() && server.since_ms >= self.status.uptime_ms
        };
        let (pool, server) = self
            .status
            .servers()
            .find(|(_, server)| unchecked(server))?;
        Some(format!(
            "{}/{} has not been checked yet",
            pool.name, server.name
        ))
    }

    fn lacks_servers(&self) -> bool {
        // Another balancer most likely has the same login, so giving up the VIP would only stop the clients.
        let answers = |server: &ServerStatus| {
            server.rejects_login && server.state != ServerState::Down
                || server
                    .check
                    .as_ref()
                    .and_then(CheckStatus::known_code)
                    .is_some_and(CheckCode::is_answer)
        };
        let is_rated = |standing: &Standing| standing.fitness.grade == Grade::NoServer;
        self.status.standing.as_ref().is_some_and(is_rated)
            || !self.status.servers().any(|(_, it)| answers(it)) && !self.are_all_pools_paused()
    }

    /// Names a service of which the balancer tells its peers that it has no target.
    fn lacking_target(&self) -> Option<String> {
        let lacking = &self.status.standing.as_ref()?.fitness.without_target;
        self.without_target(&Vec::from_iter(lacking.iter().map(ToString::to_string)))
    }

    /// A paused service does not count: its connections wait, as the operator wants.
    fn without_target(&self, services: &[String]) -> Option<String> {
        services.iter().find_map(|wanted| {
            let service = self
                .status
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
        let services = &self.status.services;
        let paused = services
            .iter()
            .filter(|service| service.state == ServiceState::Paused);
        let paused: BTreeSet<_> = paused.map(|service| &service.pool).collect();
        !paused.is_empty() && services.iter().all(|s| paused.contains(&s.pool))
    }

    fn grade_of(&self, fitness: &Fitness) -> Grade {
        let lacks_target = |name: &String| fitness.without_target.contains(name.as_str());
        match self.services.iter().any(lacks_target) {
            true => fitness.grade.min(Grade::NoTarget),
            false => fitness.grade,
        }
    }
}

/// A balancer with `[peers]`.
struct Comparison<'a> {
    question: Question<'a>,
    standing: &'a Standing,
}

impl Comparison<'_> {
    fn why_worse_than_a_peer(&self) -> Option<String> {
        let (status, grade) = (
            self.question.status,
            self.question.grade_of(&self.standing.fitness),
        );
        let fault = FAULTS.iter().find(|fault| fault.grade == grade)?;
        let better = status
            .peers
            .iter()
            .find(|peer| (fault.yields)(self, Peer::of(peer)))?
            .address;
        Some(
            (fault.evidence)(&self.question).unwrap_or_else(|| match grade {
                Grade::NotSynced => format!(
                    "the open connections of {}, have not arrived yet",
                    status.name_peer(better)
                ),
                _ => format!("balancer {better} works better"),
            }),
        )
    }

    const fn has_vip(&self) -> bool {
        self.standing.fitness.has_vip
    }

    fn is_alone(&self) -> bool {
        !self.question.status.peers.iter().any(|peer| peer.connected)
    }

    fn may_be_cut_off(&self) -> bool {
        !self.standing.is_refused && !self.question.are_all_pools_paused()
    }

    fn is_worse_than(&self, peer: &Fitness) -> bool {
        self.question.grade_of(peer) > self.question.grade_of(&self.standing.fitness)
    }

    fn has_waited(&self, peer_since_ms: u64) -> bool {
        let grace_ms = match self.question.are_all_pools_paused() {
            true => GRACE_IN_PAUSE_MS,
            false => GRACE_MS,
        };
        !self.has_vip() || self.standing.fitness_since_ms.min(peer_since_ms) >= grace_ms
    }
}

#[cfg(test)]
mod tests;
