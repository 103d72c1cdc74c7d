//! What happens to the connections of a target that gets no new connections. The policy depends on
//! the state of its server and on the settings of its service.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use lb_common::tables::target::TargetId;
use lb_config::{AdminState, Algorithm, ConnectionAction, Drain, Evidence, Route, Service, words};

use crate::agent::Agent;
use crate::agent::draining::{Deadline, DrainPolicy};
use crate::event::Role;
use crate::pool::Pool;
use crate::pool::route::{self, RouteCandidate, Usability};
use crate::pool::suspicion::Failure;
use crate::verdict::{Link, Reason};

/// With `"move"`, how long sessions are left alone while another server could take them. An election
/// and a spike of lag end sooner.
const MOVE_GRACE: Duration = Duration::from_secs(20);
/// The shortest drain after a grace time.
const MOVE_DRAIN: Duration = Duration::from_secs(10);
/// How long the sessions of an unfit server are left alone while another server could take them.
/// Most lag and most backups end sooner.
const UNFIT_TIME: Duration = Duration::from_secs(50);
/// The same for a server that is cut off from its cluster. In an election, it only seems to be.
const CUT_OFF_TIME: Duration = Duration::from_secs(3);
/// The same for a server that does not answer. It may be working on one slow request, for which
/// HAProxy waits this long with `inter 3s fall 3` and `timeout check 5s`.
const HANG_TIME: Duration = Duration::from_secs(24);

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
        self.drain_policy(id).1
    }

    /// Returns true if the target belongs to a service that only uses the leader.
    pub fn needs_leader(&self, id: TargetId) -> bool {
        let target = self.installed.targets.get(&id);
        let service = target.and_then(|target| self.service_of_target(target));
        service.is_some_and(|(service, _)| service.route == Route::Leader)
    }

    /// Returns what happens to the connections of a target that gets no new ones, and the cause if
    /// they are reset.
    pub(crate) fn drain_policy(&self, id: TargetId) -> (DrainPolicy, ResetCause) {
        let Some(target) = self.installed.targets.get(&id) else {
            return (DrainPolicy::Keep, ResetCause::Drained);
        };
        let Some((service, pool)) = self.service_of_target(target) else {
            let record = self.service_records.get(&target.service);
            let time = record.map_or(Service::DRAIN_TIMEOUT, |record| record.drain_timeout);
            let policy = DrainPolicy::Drain(Deadline::after(time));
            // After a change of the mode, the service still exists, and its leader can change.
            let service = self.service_by_id(target.service);
            let service =
                service.filter(|(service, pool)| has_lost_lead(service, pool, target.server));
            return match service.map(|(service, _)| action_policy(service, service.on_change)) {
                Some(DrainPolicy::Reset) => (DrainPolicy::Reset, ResetCause::LostLead),
                _ => (policy, ResetCause::Drained),
            };
        };
        // An open circuit breaker and a doubt about the role only stop new connections. Ignore
        // them here, so that the server keeps its existing connections.
        let mut candidates = pool.candidates_with(|member| member.may_pass_test_of(service));
        for candidate in &mut candidates {
            candidate.is_last_choice = false;
            if candidate.suspect_leader
                && (candidate.usability != Usability::Down || service.on_down.is_none())
            {
                candidate.role = Role::Leader;
            }
        }
        let mut servers = pool.members.iter().zip(&candidates);
        let server = servers
            .find(|(member, _)| service.server_address(member.server.address) == target.server);
        // With `algorithm = "first"`, another server may have replaced this one.
        let serving = self.serving.get(&service.listen);
        let has_other_server = serving.is_some_and(|ids| !ids.is_empty());
        let is_replaced = service.algorithm == Algorithm::First && has_other_server;
        let usable = route::select_servers(service.route, &candidates);
        let unless_pointless = |policy| match policy {
            DrainPolicy::Move { .. } if !self.has_good_target(service, pool) => DrainPolicy::Keep,
            _ => policy,
        };
        let policy = match server {
            // Each of its servers takes writes, which must not continue beside those of the new cluster.
            None if self
                .former_clusters
                .get(&id)
                .zip(pool.record.cluster.as_ref())
                .is_some_and(|(old, new)| old != new) =>
            {
                drain_timeout_policy(service).and(action_policy(
                    service,
                    service.on_down.unwrap_or(ConnectionAction::Reset),
                ))
            }
            None => policy_for_removed_server(service, leader_status(pool)),
            // It may still turn out to be in the right cluster.
            Some((member, candidate))
                if member.verdict.is_provisional
                    && candidate.role != Role::Leader
                    && service.route != Route::Leader
                    && member.admin() == AdminState::Ready
                    && member.phase.is_up() =>
            {
                DrainPolicy::Keep
            }
            // Its sessions work, and only another balancer or a previous agent can have seen it fail.
            Some((member, candidate))
                if service.on_change == ConnectionAction::Move
                    && usable.contains(&candidate.server)
                    && self.is_replaced_without_fault(service, id, member) =>
            {
                DrainPolicy::Keep
            }
            // Its data gets older. But that may be intended, as for a dump, so nothing is reset.
            Some((member, candidate))
                if member.verdict.reason == Reason::Follows(Link::Disconnected)
                    && usable.contains(&candidate.server)
                    && !is_replaced
                    && pool.is_working()
                    && !has_lost_all_replicas(pool)
                    && service.on_change != ConnectionAction::Keep =>
            {
                unless_pointless(action_policy(service, ConnectionAction::MoveIdle))
            }
            // The service is still allowed to use the server. So the reason why the target gets no
            // new connections must be temporary, such as a missing network route.
            Some((_, route_candidate))
                if !is_replaced && usable.contains(&route_candidate.server) =>
            {
                DrainPolicy::Keep
            }
            Some((member, candidate))
                if service.on_down.is_none()
                    && pool.is_cluster()
                    && (service.route != Route::Leader || candidate.role == Role::Leader)
                    && member.sole_failure().is_some() =>
            {
                // An error, as during a graceful shutdown, says nothing about the cluster.
                let is_cut_off = pool.evidence() == Some(Evidence::Election)
                    && member.present_role().is_some()
                    || member.verdict.reason == Reason::Minority;
                let policy = policy_for_failure(service, member.failure, is_cut_off);
                match (member.failure, has_other_server) {
                    (Failure::Gone, _) => policy,
                    (_, false) => DrainPolicy::Keep,
                    (Failure::Hangs, true) if pool.is_deposed(member) => DrainPolicy::Reset,
                    (_, true) => unless_pointless(policy),
                }
            }
            Some((member, candidate)) => {
                let drain = member.server.drain;
                let leadership = match leader_status(pool) {
                    LeaderStatus::Unknown if member.verdict.has_lost() => LeaderStatus::NoLeader,
                    status => status,
                };
                let [by_state, by_role] =
                    policies_for_unusable_server(service, candidate, drain, leadership);
                unless_pointless(by_state).and(unless_pointless(by_role))
            }
        };
        let policy = match policy {
            // Its data no longer follows the cluster, so even busy readers must leave.
            DrainPolicy::Move { grace, drain: None }
                if server.is_some_and(|(member, _)| pool.is_deposed(member)) =>
            {
                let drain = Some(MOVE_DRAIN);
                DrainPolicy::Move { grace, drain }
            }
            policy => policy,
        };
        let policy = match service.pause.and_then(|pause| pause.reset_at) {
            Some(reset_at) => policy.and(DrainPolicy::Drain(Deadline::at(reset_at))),
            None => policy,
        };
        let is_hanging = server.is_some_and(|(member, _)| {
            service.on_down.is_none() && member.sole_failure() == Some(Failure::Hangs)
        });
        let cause = match server.map(|(_, candidate)| candidate.usability) {
            _ if is_hanging => ResetCause::ServerDown,
            _ if matches!(policy, DrainPolicy::Drain(_) | DrainPolicy::Move { .. }) => {
                ResetCause::Drained
            }
            Some(Usability::Down) => ResetCause::ServerDown,
            Some(Usability::Maint) => ResetCause::Maintenance,
            _ if service.route == Route::Leader => ResetCause::LostLead,
            _ => ResetCause::LostRole,
        };
        (policy, cause)
    }

    /// Returns true if new connections of `service` reach a server that is more than a last resort.
    fn has_good_target(&self, service: &Service, pool: &Pool) -> bool {
        let serving = self.serving.get(&service.listen).into_iter().flatten();
        let targets = serving.filter_map(|id| self.installed.targets.get(id));
        let servers: BTreeSet<SocketAddr> = targets.map(|target| target.server).collect();
        pool.route_candidates().iter().any(|candidate| {
            servers.contains(&service.server_address(candidate.server))
                && !candidate.is_last_choice
                && !candidate.rejects_clients
        })
    }
}

/// Returns true if none of several replicas receives data. The fault is then more likely the leader's,
/// so their open sessions are not moved to it.
fn has_lost_all_replicas(pool: &Pool) -> bool {
    let mut reasons = pool.members.iter().map(|member| &member.verdict.reason);
    pool.members.len() > 2 && !reasons.any(|reason| *reason == Reason::Follows(Link::Current))
}

/// Returns the policy without `on_down`, if another server can take the clients.
fn policy_for_failure(service: &Service, failure: Failure, is_cut_off: bool) -> DrainPolicy {
    let (grace, drain) = match failure {
        Failure::Gone => return DrainPolicy::Reset,
        Failure::Hangs => (HANG_TIME, Some(Duration::ZERO)),
        Failure::Unfit if is_cut_off => (CUT_OFF_TIME, Some(Duration::ZERO)),
        // Its sessions work, so only a setting can ask for their reset.
        Failure::Unfit => match service.on_change {
            ConnectionAction::Keep | ConnectionAction::MoveIdle => (UNFIT_TIME, None),
            _ => (UNFIT_TIME, Some(MOVE_DRAIN)),
        },
    };
    DrainPolicy::Move { grace, drain }
}

/// Returns true if `service` only uses the leader, and `server` is known not to lead.
fn has_lost_lead(service: &Service, pool: &Pool, server: SocketAddr) -> bool {
    let candidates = pool.candidates_with(|member| member.may_pass_test_of(service));
    let leads = pool
        .members
        .iter()
        .zip(&candidates)
        .any(|(member, candidate)| {
            service.server_address(member.server.address) == server
                && (candidate.role == Role::Leader || candidate.suspect_leader)
        });
    service.route == Route::Leader && !pool.is_starting() && !leads
}

/// What is known about a pool's leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaderStatus {
    /// The agent has just started, and the first checks have not finished.
    Unknown,
    /// There is no leader.
    NoLeader,
    /// There is a leader.
    HasLeader,
}

fn leader_status(pool: &Pool) -> LeaderStatus {
    match (pool.leader(), pool.is_starting()) {
        (Some(_), _) => LeaderStatus::HasLeader,
        (None, true) => LeaderStatus::Unknown,
        (None, false) => LeaderStatus::NoLeader,
    }
}

/// Returns the policy for a server that was removed from the pool. If the pool has a leader, the
/// removed server cannot be the leader, so `on_change` also applies to a write service.
fn policy_for_removed_server(service: &Service, leadership: LeaderStatus) -> DrainPolicy {
    if service.route == Route::Leader && leadership == LeaderStatus::HasLeader {
        drain_timeout_policy(service).and(action_policy(service, service.on_change))
    } else {
        drain_timeout_policy(service)
    }
}

/// Returns two policies for a server of the pool that the service may not use: one for its state,
/// and one for the loss of its leadership.
fn policies_for_unusable_server(
    service: &Service,
    candidate: &RouteCandidate,
    drain: Option<Drain>,
    leadership: LeaderStatus,
) -> [DrainPolicy; 2] {
    // The previous agent may have drained the leader or paused the service. Then the kernel's
    // tables do not show which server leads, and this agent only finds the leader with its first
    // checks.
    let may_lead =
        leadership == LeaderStatus::Unknown && (drain.is_some() || service.pause.is_some());
    let lost_leadership =
        service.route == Route::Leader && candidate.role != Role::Leader && !may_lead;
    let by_usability = match candidate.usability {
        Usability::Down | Usability::Maint => {
            action_policy(service, service.on_down.unwrap_or(ConnectionAction::Reset))
        }
        Usability::Draining => policy_for_draining_server(service, drain),
        Usability::Unchecked | Usability::NoWeight => DrainPolicy::Keep,
        Usability::Up if may_lead => DrainPolicy::Keep,
        Usability::Up => action_policy(service, service.on_change),
    };
    let by_role = match lost_leadership {
        true => action_policy(service, service.on_change),
        false => DrainPolicy::Keep,
    };
    [by_usability, by_role]
}

/// Returns the policy for a draining server. The timeout of `lb drain` starts when the command is
/// run, even if the agent was restarted since then.
fn policy_for_draining_server(service: &Service, drain: Option<Drain>) -> DrainPolicy {
    match drain {
        Some(Drain { since, deadline }) => {
            let time = deadline.unwrap_or(service.drain_timeout);
            DrainPolicy::Drain(Deadline::at(since + time))
        }
        None => drain_timeout_policy(service),
    }
}

fn drain_timeout_policy(service: &Service) -> DrainPolicy {
    DrainPolicy::Drain(Deadline::after(service.drain_timeout))
}

/// Returns the policy for the `on_change` or `on_down` of `service`.
fn action_policy(service: &Service, action: ConnectionAction) -> DrainPolicy {
    match action {
        ConnectionAction::Reset => DrainPolicy::Reset,
        ConnectionAction::Drain => drain_timeout_policy(service),
        ConnectionAction::Keep => DrainPolicy::Keep,
        ConnectionAction::Move => DrainPolicy::Move {
            grace: MOVE_GRACE,
            drain: Some(MOVE_DRAIN.max(service.drain_timeout.saturating_sub(MOVE_GRACE))),
        },
        ConnectionAction::MoveIdle => DrainPolicy::Move {
            grace: MOVE_GRACE,
            drain: None,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixtures::{self, server_address};

    const TIME: Duration = Duration::from_secs(7);
    const DRAIN: DrainPolicy = DrainPolicy::Drain(Deadline::after(TIME));

    /// In the order of `ConnectionAction::ALL`: reset, drain, keep.
    const POLICIES: [DrainPolicy; 3] = [DrainPolicy::Reset, DRAIN, DrainPolicy::Keep];

    fn service(route: Route, change: usize, down: usize) -> Service {
        Service {
            on_change: ConnectionAction::ALL[change],
            on_down: Some(ConnectionAction::ALL[down]),
            drain_timeout: TIME,
            ..fixtures::service("one", 80, route)
        }
    }

    fn candidate(usability: Usability, role: Role) -> RouteCandidate {
        RouteCandidate {
            server: server_address(1),
            usability,
            role,
            is_outdated: false,
            is_last_choice: false,
            backup: false,
            rejects_clients: false,
            suspect_leader: false,
            awaits_election: false,
        }
    }

    /// The expected result of two of [`POLICIES`] at once.
    fn stricter(first: DrainPolicy, second: DrainPolicy) -> DrainPolicy {
        let mut policies = POLICIES.into_iter();
        policies
            .find(|policy| [first, second].contains(policy))
            .unwrap()
    }

    fn policy_for_unusable_server(
        service: &Service,
        candidate: &RouteCandidate,
        drain: Option<Drain>,
    ) -> DrainPolicy {
        let [by_state, by_role] =
            policies_for_unusable_server(service, candidate, drain, LeaderStatus::HasLeader);
        by_state.and(by_role)
    }

    /// Returns services with all combinations of `on_change` and `on_down`, each with the policies
    /// that these two settings stand for.
    fn policy_combinations(route: Route) -> Vec<(Service, DrainPolicy, DrainPolicy)> {
        let pairs = (0..3).flat_map(|change| (0..3).map(move |down| (change, down)));
        pairs
            .map(|(change, down)| {
                (
                    service(route, change, down),
                    POLICIES[change],
                    POLICIES[down],
                )
            })
            .collect()
    }

    #[test]
    fn policies_are_ordered_as_the_other_tests_expect() {
        for (index, policy) in POLICIES.into_iter().enumerate() {
            let service = service(Route::Any, index, index);
            assert_eq!(
                (
                    action_policy(&service, service.on_change),
                    action_policy(&service, service.on_down.unwrap())
                ),
                (policy, policy)
            );
        }
    }

    /// All policies with all states and roles.
    #[test]
    fn connections_of_a_write_service() {
        for (service, change, down) in policy_combinations(Route::Leader) {
            let policy_for = |usability, role| {
                policy_for_unusable_server(&service, &candidate(usability, role), None)
            };
            for role in [Role::Replica, Role::Unknown] {
                assert_eq!(policy_for(Usability::Down, role), stricter(change, down));
                assert_eq!(policy_for(Usability::Maint, role), stricter(change, down));
                assert_eq!(
                    policy_for(Usability::Draining, role),
                    stricter(change, DRAIN)
                );
                for usability in [Usability::Unchecked, Usability::NoWeight, Usability::Up] {
                    assert_eq!(policy_for(usability, role), change, "{usability:?}");
                }
            }
            // The leader itself gets no new connections in MAINT, while draining, or with weight 0.
            assert_eq!(policy_for(Usability::Maint, Role::Leader), down);
            assert_eq!(policy_for(Usability::Draining, Role::Leader), DRAIN);
            assert_eq!(
                policy_for(Usability::NoWeight, Role::Leader),
                DrainPolicy::Keep
            );
            assert_eq!(
                policy_for_removed_server(&service, LeaderStatus::NoLeader),
                DRAIN
            );
            assert_eq!(
                policy_for_removed_server(&service, LeaderStatus::HasLeader),
                stricter(change, DRAIN)
            );
        }
    }

    #[test]
    fn an_operators_deadline_counts_from_the_command() {
        let service = service(Route::Any, 2, 2);
        let draining = candidate(Usability::Draining, Role::Unknown);
        let since = std::time::Instant::now();
        let policy_for = |deadline| {
            let drain = Some(Drain { since, deadline });
            policy_for_unusable_server(&service, &draining, drain)
        };
        let drain_until = |time| DrainPolicy::Drain(Deadline::at(since + time));
        assert_eq!(policy_for(None), drain_until(TIME));
        assert_eq!(policy_for(Some(TIME / 2)), drain_until(TIME / 2));
    }

    /// All policies with all states and roles. The role does not matter.
    #[test]
    fn connections_of_a_read_service() {
        for route in [Route::Replicas, Route::ReplicasFirst, Route::Any] {
            for (service, change, down) in policy_combinations(route) {
                for role in [Role::Leader, Role::Replica, Role::Unknown] {
                    let policy_for = |usability| {
                        policy_for_unusable_server(&service, &candidate(usability, role), None)
                    };
                    assert_eq!(policy_for(Usability::Down), down);
                    assert_eq!(policy_for(Usability::Maint), down);
                    assert_eq!(policy_for(Usability::Draining), DRAIN);
                    assert_eq!(policy_for(Usability::Unchecked), DrainPolicy::Keep);
                    assert_eq!(policy_for(Usability::NoWeight), DrainPolicy::Keep);
                    assert_eq!(policy_for(Usability::Up), change);
                }
                assert_eq!(
                    policy_for_removed_server(&service, LeaderStatus::HasLeader),
                    DRAIN
                );
            }
        }
    }
}
