//! Finds the [`Situation`] of a target that gets no new connections, for the table in [`crate::fate`].

use std::collections::BTreeSet;
use std::net::SocketAddr;

use lb_common::tables::target::TargetId;
use lb_config::{AdminState, Algorithm, ConnectionAction, Evidence, Route, Service, words};

use crate::agent::Agent;
use crate::event::Role;
use crate::fate::{self, Deadline, DrainPolicy, Fate, Flaw, Row, Situation};
use crate::pool::Pool;
use crate::pool::member::Member;
use crate::pool::route::{self, RouteCandidate, Usability};
use crate::verdict::{Link, Reason};

words! {
    /// Why the connections of a target are reset.
    #[derive(Default)]
    pub enum ResetCause {
        /// The server is no longer the leader.
        LostLead = "lost_lead",
        /// The server no longer has the role that the service needs.
        LostRole = "lost_role",
        /// The server is DOWN.
        ServerDown = "server_down",
        /// An operator has set the server to MAINT.
        Maintenance = "maintenance",
        /// The drain timeout has expired.
        Drained = "drained",
        /// A previous agent reset the connections, so the cause is unknown.
        #[default]
        Unknown = "cut_off",
    }
}

impl Agent {
    /// Returns why the connections of a target are reset now.
    #[must_use]
    pub fn reset_cause(&self, id: TargetId) -> ResetCause {
        let fate = self.fate(id);
        let usability = self.server_of_target(id).map(|(.., it)| it.usability);
        match (fate.policy, usability) {
            (DrainPolicy::Drain(_), _) => ResetCause::Drained,
            (_, Some(Usability::Down)) => ResetCause::ServerDown,
            (DrainPolicy::Keep | DrainPolicy::Move { .. }, _) => ResetCause::Drained,
            (_, Some(Usability::Maint)) => ResetCause::Maintenance,
            _ if fate.row == Row::Drained => ResetCause::Drained,
            _ if self.needs_leader(id) => ResetCause::LostLead,
            _ => ResetCause::LostRole,
        }
    }

    /// Returns true if the target belongs to a service that only uses the leader.
    pub fn needs_leader(&self, id: TargetId) -> bool {
        let target = self.installed.targets.get(&id);
        let service = target.and_then(|target| self.service_by_id(target.service));
        service.is_some_and(|(service, _)| service.route == Route::Leader)
    }

    /// Returns what happens to the connections of a target that gets no new ones.
    pub(crate) fn fate(&self, id: TargetId) -> Fate {
        let Some(target) = self.installed.targets.get(&id) else {
            return Fate::new(Row::Other, DrainPolicy::Keep);
        };
        let Some((service, pool)) = self.service_by_id(target.service) else {
            let record = self.services.records().get(&target.service);
            let time = record.map_or(Service::DRAIN_TIMEOUT, |record| record.drain_timeout);
            return Fate::new(Row::Drained, DrainPolicy::Drain(Deadline::after(time)));
        };
        if self.has_lost_path(service, target) {
            return Fate::new(Row::Drained, DrainPolicy::Reset);
        }
        let mut servers = pool.members.iter().map(|member| member.server.address);
        let removed = Situation {
            deadline: Some(Deadline::after(service.drain_timeout)),
            ..Situation::default()
        };
        let has_successor = self.has_good_target(service, pool);
        let mut it = match servers.position(|it| service.server_address(it) == target.server) {
            Some(index) => self.situation(id, service, pool, index, has_successor),
            None => {
                let former = self.draining.former_cluster(id);
                let clusters = former.zip(pool.record.cluster.as_ref());
                Situation {
                    has_lost: service.route == Route::Leader && pool.leader().is_some(),
                    // Without roles, each server of the former cluster takes writes.
                    down: clusters.filter(|(old, new)| old != new).map(|_| Row::Lost),
                    has_successor,
                    ..removed
                }
            }
        };
        let pause = service
            .pause
            .and_then(|pause| pause.reset_at)
            .map(Deadline::at);
        it.deadline = it
            .deadline
            .into_iter()
            .chain(pause)
            .reduce(Deadline::earliest);
        fate::decide(service, &it)
    }

    /// Returns the situation of the target `id`, whose server has this `index` in the pool.
    fn situation(
        &self,
        id: TargetId,
        service: &Service,
        pool: &Pool,
        index: usize,
        has_successor: bool,
    ) -> Situation {
        let candidates = candidates_for_open_connections(service, pool);
        let (member, candidate) = (&pool.members[index], &candidates[index]);
        let needs_leader = service.route == Route::Leader;
        // It may still turn out to be in the right cluster.
        if member.verdict.is_provisional
            && candidate.role != Role::Leader
            && !needs_leader
            && member.admin() == AdminState::Ready
            && member.phase.is_up()
        {
            return Situation::default();
        }
        // The tables of the previous agent do not show a leader that was drained or paused.
        let may_lead = pool.leader().is_none()
            && pool.is_starting()
            && !member.verdict.has_lost()
            && (member.server.drain.is_some() || service.pause.is_some());
        let is_replaced = has_successor && pool.is_deposed(member);
        let down = match (candidate.usability, member.sole_failure()) {
            (Usability::Down, Some(_)) if is_replaced => Some(Row::Lost),
            (Usability::Down, Some(Row::Unfit)) if !needs_leader && pool.only_lags(member) => {
                Some(Row::Lags)
            }
            (Usability::Down, Some(row)) => Some(row),
            (Usability::Down, None) if member.verdict.usability == Usability::Down => {
                Some(Row::Lost)
            }
            (Usability::Down, None) => Some(Row::Unfit),
            (Usability::Maint, _) => Some(Row::Drained),
            _ => None,
        };
        let is_drained =
            member.admin() == AdminState::Drain || candidate.usability == Usability::Draining;
        Situation {
            has_lost: match needs_leader {
                true => candidate.role != Role::Leader && !may_lead,
                // After an election, the former leader follows its successor within a moment.
                false => {
                    is_replaced && down.is_none() && pool.evidence() != Some(Evidence::Election)
                }
            },
            down,
            may_work: pool.is_cluster() && member.sole_failure().is_some(),
            flaw: match candidate.usability {
                Usability::Up if !may_lead => self.flaw(id, service, pool, index, &candidates),
                _ => None,
            },
            // The time of `lb drain` counts from the command, even across a restart of the agent.
            deadline: is_drained.then(|| match member.server.drain {
                Some(it) => Deadline::at(it.since + it.deadline.unwrap_or(service.drain_timeout)),
                None => Deadline::after(service.drain_timeout),
            }),
            has_successor,
            reports_work: self.reports_work(id),
        }
    }

    /// Returns why `service` prefers other servers to a server that is UP. `None`: the reason is
    /// temporary, such as a missing network route.
    fn flaw(
        &self,
        id: TargetId,
        service: &Service,
        pool: &Pool,
        index: usize,
        candidates: &[RouteCandidate],
    ) -> Option<Flaw> {
        let (member, candidate) = (&pool.members[index], &candidates[index]);
        let is_usable =
            route::select_servers(service.route, candidates).contains(&candidate.server);
        // The same server may get the new connections on another path.
        let spec = self.planner.spec(&service.listen);
        let mut servers = spec.into_iter().flat_map(|spec| &spec.servers);
        let is_replaced = service.algorithm == Algorithm::First
            && servers.any(|it| it.usable && it.server != service.server_address(candidate.server));
        // Only another balancer or a previous agent can have seen it fail.
        let is_faultless = service.on_change == ConnectionAction::Move
            && self.is_replaced_without_fault(service, id, member);
        match (is_usable, is_replaced) {
            (_, true) if member.is_demoted() => Some(Flaw::Demoted),
            (false, _) if candidate.is_outdated => Some(Flaw::Outdated),
            (false, _) => Some(Flaw::Rank),
            (true, true) => (!is_faultless).then_some(Flaw::Rank),
            (true, false) => is_disconnected_alone(pool, member).then_some(Flaw::Disconnected),
        }
    }

    /// Returns true if new connections of `service` reach a server that is more than a last resort.
    fn has_good_target(&self, service: &Service, pool: &Pool) -> bool {
        let serving = self.services.serving(&service.listen).into_iter().flatten();
        let targets = serving.filter_map(|id| self.installed.targets.get(id));
        let servers: BTreeSet<SocketAddr> = targets.map(|target| target.server).collect();
        !servers.is_empty()
            && pool.route_candidates().iter().any(|candidate| {
                servers.contains(&service.server_address(candidate.server))
                    && !candidate.is_last_choice
                    && !candidate.rejects_clients
            })
    }
}

/// Returns the servers without the states that only stop new connections: an open circuit breaker,
/// and a doubt about the leader's role.
fn candidates_for_open_connections(service: &Service, pool: &Pool) -> Vec<RouteCandidate> {
    let mut candidates = pool.candidates_with(|member| member.may_pass_test_of(service));
    for candidate in &mut candidates {
        candidate.is_last_choice = false;
        if candidate.suspect_leader
            && (candidate.usability != Usability::Down || service.on_down.is_none())
        {
            candidate.role = Role::Leader;
        }
    }
    candidates
}

/// Returns true if a replica receives no data from a working leader. If none of several replicas
/// does, the fault is more likely the leader's, so their sessions are not moved to it.
fn is_disconnected_alone(pool: &Pool, member: &Member) -> bool {
    let mut reasons = pool.members.iter().map(|member| &member.verdict.reason);
    member.verdict.reason == Reason::Follows(Link::Disconnected)
        && pool.is_working()
        && (pool.members.len() <= 2
            || reasons.any(|reason| *reason == Reason::Follows(Link::Current)))
}
