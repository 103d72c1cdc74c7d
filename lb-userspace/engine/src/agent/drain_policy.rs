//! Finds the [`Situation`] of a target that gets no new connections, for the table in [`crate::fate`].

use std::collections::BTreeSet;
use std::net::SocketAddr;

use lb_common::tables::target::TargetId;
use lb_config::{Route, Service, words};

use crate::agent::Agent;
use crate::agent::causes::Target;
use crate::event::Role;
use crate::fate::{self, Cause, Deadline, DrainPolicy, Fate, Row, Situation};
use crate::pool::Pool;
use crate::pool::route::{RouteCandidate, Usability};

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
        // The deadline of an operator's drain stays in the past once it has caused a reset.
        let last_cause = self.draining.reset_by(id).map(|fate| fate.cause);
        let is_immediate = |fate: &Fate| match fate.policy {
            DrainPolicy::Reset => true,
            DrainPolicy::Drain(Deadline::At(_)) => last_cause == Some(fate.cause),
            _ => false,
        };
        let fate = self.decide_fates(id).into_iter().find(is_immediate)?;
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
            return self.decide_fates_without_service(target);
        };
        if self.has_lost_path(service, target) {
            return vec![Cause::LostPath.default_fate()];
        }
        let successors = self.successors(service, pool);
        let mut situation = Situation {
            has_successor: !successors.is_empty(),
            has_other_replica: successors.iter().any(|server| server.role == Role::Replica),
            reports_work: self.reports_work(id),
            ..Situation::default()
        };
        let mut servers = pool.members.iter().map(|member| member.server.address);
        match servers.position(|server| service.server_address(server) == target.server) {
            Some(index) => Target::new(self, id, service, pool, index).find_causes(&mut situation),
            None => self.find_causes_after_removal(id, service, pool, &mut situation),
        }
        if pool.withholds_leader_from(service) {
            situation.causes.push(Cause::Unchecked);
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

    /// Returns the servers that get new connections of `service`, and are more than a last resort.
    fn successors(&self, service: &Service, pool: &Pool) -> Vec<RouteCandidate> {
        let serving = self.services.serving(&service.listen).into_iter().flatten();
        let targets = serving.filter_map(|id| self.installed.targets.get(id));
        let servers: BTreeSet<SocketAddr> = targets.map(|target| target.server).collect();
        if servers.is_empty() {
            return Vec::new();
        }
        let mut candidates = pool.route_candidates();
        candidates.retain(|candidate| {
            servers.contains(&service.server_address(candidate.server))
                && !candidate.is_last_choice
                && !candidate.rejects_clients
        });
        candidates
    }
}
