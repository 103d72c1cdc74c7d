//! Finds the [`Situation`] of a target that gets no new connections, for the table in [`crate::fate`].

use std::collections::BTreeSet;
use std::net::SocketAddr;

use lb_common::tables::target::TargetId;
use lb_config::{AdminState, Algorithm, ConnectionAction, Evidence, Route, Service, words};

use crate::agent::Agent;
use crate::event::Role;
use crate::fate::{self, Cause, DrainPolicy, Fate, Row, Situation};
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
        let fate = self.draining.reset_by(id);
        fate.map_or(ResetCause::Drained, |fate| self.name_reset(id, fate))
    }

    /// Returns why a connection of this target would be reset at once.
    pub(super) fn cause_of_immediate_reset(&self, id: TargetId) -> Option<ResetCause> {
        let mut fates = self.decide_fates(id).into_iter();
        let fate = fates.find(|fate| fate.policy == DrainPolicy::Reset)?;
        Some(self.name_reset(id, fate))
    }

    fn name_reset(&self, id: TargetId, fate: Fate) -> ResetCause {
        let usability = self.server_of_target(id).map(|(.., it)| it.usability);
        match (fate.policy, usability) {
            (DrainPolicy::Drain(_), _) => ResetCause::Drained,
            (_, Some(Usability::Down)) => ResetCause::ServerDown,
            _ if fate.cause == Cause::CutOff => ResetCause::LostRole,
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
    pub(crate) fn decide_fates(&self, id: TargetId) -> Vec<Fate> {
        let Some(target) = self.installed.targets.get(&id) else {
            return vec![Cause::Other.default_fate()];
        };
        let Some((service, pool)) = self.service_by_id(target.service) else {
            let record = self.services.records().get(&target.service);
            let time = record.map_or(Service::DRAIN_TIMEOUT, |record| record.drain_timeout);
            return vec![Cause::Removed(time).default_fate()];
        };
        if self.has_lost_path(service, target) {
            return vec![Cause::LostPath.default_fate()];
        }
        let mut situation = Situation {
            has_successor: self.has_good_target(service, pool),
            reports_work: self.reports_work(id),
            ..Situation::default()
        };
        let mut servers = pool.members.iter().map(|member| member.server.address);
        match servers.position(|server| service.server_address(server) == target.server) {
            Some(index) => self.find_causes(id, service, pool, index, &mut situation),
            None => self.find_causes_after_removal(id, service, pool, &mut situation),
        }
        let end_of_pause = service.pause.and_then(|pause| pause.reset_at);
        situation.causes.extend(end_of_pause.map(Cause::Paused));
        fate::decide(service, &situation)
    }

    /// Adds the causes of a target whose server has left the pool.
    fn find_causes_after_removal(
        &self,
        id: TargetId,
        service: &Service,
        pool: &Pool,
        situation: &mut Situation,
    ) {
        situation.causes.push(Cause::Removed(service.drain_timeout));
        if service.route == Route::Leader && pool.leader().is_some() {
            situation.causes.push(Cause::NotLeader);
        }
        // Without roles, each server of the former cluster takes writes.
        let clusters = self
            .draining
            .former_cluster(id)
            .zip(pool.record.cluster.as_ref());
        if clusters.is_some_and(|(old, new)| old != new) {
            situation.down = Some(Cause::Down(Row::Lost));
        }
    }

    /// Adds the causes of the target `id`, whose server has this `index` in the pool.
    fn find_causes(
        &self,
        id: TargetId,
        service: &Service,
        pool: &Pool,
        index: usize,
        situation: &mut Situation,
    ) {
        let candidates = candidates_for_open_connections(service, pool);
        let (member, candidate) = (&pool.members[index], candidates[index]);
        let needs_leader = service.route == Route::Leader;
        // It may still turn out to be in the right cluster.
        if member.verdict.is_provisional
            && candidate.role != Role::Leader
            && !needs_leader
            && member.admin() == AdminState::Ready
            && member.phase.is_up()
        {
            return;
        }
        // The tables of the previous agent do not show a leader that was drained or paused.
        let may_lead = pool.leader().is_none()
            && pool.is_starting()
            && !member.verdict.has_lost()
            && (member.server.drain.is_some() || service.pause.is_some());
        let is_replaced = situation.has_successor && pool.is_deposed(member);
        situation.down = why_down(service, pool, member, is_replaced);
        let (is_down, causes) = (situation.down.is_some(), &mut situation.causes);
        if needs_leader && candidate.role != Role::Leader && !may_lead {
            causes.push(Cause::NotLeader);
        }
        if !needs_leader && is_replaced && !is_down {
            // After an election, the former leader follows its successor within a moment.
            if pool.evidence() != Some(Evidence::Election) {
                causes.push(Cause::Replaced);
            } else if member.verdict.has_lost() && service.on_change == ConnectionAction::MoveIdle {
                causes.push(Cause::CutOff);
            }
        }
        let works = member.phase.is_up() && member.verdict.usability == Usability::Up;
        if works && !is_down && !may_lead {
            causes.extend(self.flaw(id, service, member, index, candidates));
        }
        // A rival of the leader also has the wrong role, and still has it if it gets the writes.
        let claims = (member.answer.as_ref()).is_some_and(|it| it.report.role == Role::Leader);
        if claims && causes.contains(&Cause::Lags) {
            causes.push(Cause::Unsuited);
        }
        let lags = causes.contains(&Cause::Lags)
            || situation.down == Some(Cause::Lags) && service.on_down.is_none();
        let moves_idle = service.on_change == ConnectionAction::MoveIdle && situation.reports_work;
        if lags && moves_idle && pool.is_over_limit(member) {
            causes.insert(0, Cause::OverLimit);
        }
        if !needs_leader && !is_down && is_disconnected_alone(pool, member) {
            causes.push(Cause::Disconnected);
        }
        if member.admin() == AdminState::Drain || candidate.usability == Usability::Draining {
            let timeout = service.drain_timeout;
            causes.push(match member.server.drain {
                // The time of `lb drain` counts from the command, even across a restart of the agent.
                Some(drain) => Cause::Drained(drain.since + drain.deadline.unwrap_or(timeout)),
                None => Cause::Removed(timeout),
            });
        }
    }

    /// Returns why `service` prefers other servers to a working one, apart from a drain or its weight.
    /// `None`: the reason is temporary, such as a missing network route.
    fn flaw(
        &self,
        id: TargetId,
        service: &Service,
        member: &Member,
        index: usize,
        mut candidates: Vec<RouteCandidate>,
    ) -> Option<Cause> {
        let is_withheld = candidates[index].usability != Usability::Up;
        candidates[index].usability = Usability::Up;
        let candidate = &candidates[index];
        let is_usable =
            route::select_servers(service.route, &candidates).contains(&candidate.server);
        // The same server may get the new connections on another path.
        let spec = self.planner.spec(&service.listen);
        let mut servers = spec.into_iter().flat_map(|spec| &spec.servers);
        let is_replaced = service.algorithm == Algorithm::First
            && servers.any(|it| it.usable && it.server != service.server_address(candidate.server));
        // Only another balancer or a previous agent can have seen it fail.
        let is_faultless = service.on_change == ConnectionAction::Move
            && self.is_replaced_without_fault(service, id, member);
        if is_replaced && member.is_demoted() {
            Some(Cause::Demoted)
        } else if !is_usable && candidate.is_outdated {
            Some(Cause::Lags)
        } else if !is_usable || is_replaced && !is_faultless && !is_withheld {
            Some(Cause::Unsuited)
        } else {
            None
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

/// Returns why a server is DOWN or in MAINT.
fn why_down(service: &Service, pool: &Pool, member: &Member, is_replaced: bool) -> Option<Cause> {
    match member.usability() {
        Usability::Down => {}
        Usability::Maint => return Some(Cause::Down(Row::Drained)),
        _ => return None,
    }
    let only_lags = service.route != Route::Leader && pool.only_lags(member);
    Some(match member.sole_failure() {
        None if member.verdict.usability == Usability::Down => Cause::Down(Row::Lost),
        None => Cause::Down(Row::Unfit),
        Some(_) if is_replaced => Cause::Down(Row::Lost),
        Some(row) if member.fails_with_all => Cause::AllFail(row),
        // Outside of a cluster, `lb` knows too little to wait.
        Some(row) if !pool.is_cluster() => Cause::Down(row),
        Some(Row::TurnsAway) => Cause::TurnsAway,
        Some(Row::Silent) if pool.is_raft() => Cause::SilentInRaft,
        Some(Row::Silent) => Cause::Silent,
        Some(Row::Unfit) if only_lags => Cause::Lags,
        Some(Row::Unfit) => Cause::Unfit,
        Some(row) => Cause::Down(row),
    })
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
