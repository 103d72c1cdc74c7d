//! A pool: the health of its servers and its leader.
//!
//! After each observation (`pool::observed`) and each timeout, the pool updates its leader, reports
//! problems and requests immediate checks if it needs them. It does not know services or tables.

mod answers;
mod certificates;
mod common_failure;
pub(crate) mod discovery;
mod leadership;
mod logins;
pub(crate) mod member;
mod membership;
mod observed;
mod read_note;
mod rejections;
mod replication;
pub(crate) mod route;
pub(crate) mod suspicion;
#[cfg(test)]
mod tests;
mod unchecked;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lb_api::CheckStats;
use lb_config::{
    Breaker, Discover, IdentityCheck, Observe, PoolName, ReplicaTest, RoleCheck, Server,
    ServerName, Service, UncheckedTimeout,
};

use crate::action::{Action, Notice, ProblemSource};
use crate::event::{CheckReport, Identity, Outcome, Role};
use crate::fate::Row;
use crate::pool::discovery::Discovery;
use crate::pool::leadership::Leadership;
use crate::pool::member::{Member, Proof};
use crate::pool::route::RouteCandidate;
use crate::pool::unchecked::Unchecked;
use crate::record::Record;
use crate::server::agent_check::Share;
use crate::server::health::{Phase, Thresholds};
use crate::server::slow_start::SlowStart;
use crate::server::stalls::{REPORT_DELAY_MAX, Stalls};
use crate::verdict::answer::{Age, Answer};
use crate::verdict::{Link, Reason, Usability};

/// Servers of one pool.
#[derive(Clone, Debug)]
pub struct Pool {
    /// Name in the configuration.
    pub name: PoolName,
    /// The servers, in the order of the configuration.
    pub members: Vec<Member>,
    /// Index of each server in `members`.
    index_by_name: HashMap<ServerName, usize>,
    /// Until this time, no server can change its state by a timeout alone. If it is `None`, the
    /// time is unknown, so the next tick must look at all servers.
    no_expiry_before: Option<Instant>,
    pub(crate) settings: PoolSettings,
    pub(crate) leadership: Leadership,
    /// What the next agent needs to know about the cluster.
    pub(crate) record: Record,
    /// State of the requests for the cluster's member list.
    pub discovery: Discovery,
    /// Statistics about the checks.
    pub checks: CheckStats,
    /// True if it was reported that this host cannot check a server.
    has_missing_checks: bool,
    /// Runs while rejected checks would hide a failover.
    unchecked: Option<Unchecked>,
    /// True if the log has said that followers get no reads.
    has_reported_followers: bool,
    /// True while connections wait for a server of this pool.
    pub(crate) has_waiting_clients: bool,
    /// The position in the replication log that a leader has reported last.
    leader_position: Option<u64>,
}

/// Settings of a pool that apply to all servers.
#[derive(Clone, Debug)]
pub(crate) struct PoolSettings {
    pub(crate) advice: Arc<lb_config::Advice>,
    thresholds: Thresholds,
    fast_interval: Duration,
    space_failures: bool,
    unchecked_timeout: UncheckedTimeout,
    /// How servers are asked for their roles, if at all.
    role: Option<RoleCheck>,
    identity: Option<IdentityCheck>,
    discover: Option<Discover>,
    /// A server is overdue after this time without a check result.
    report_lifetime: Duration,
    observe: Observe,
    circuit_breaker: Breaker,
    slow_start: Option<Duration>,
}

impl PoolSettings {
    fn new(pool: &lb_config::Pool) -> Self {
        let check = &pool.check;
        let servers = pool.servers.iter();
        let longest_interval =
            servers.map(|server| check.for_server(server.check).longest_interval());
        let longest_interval = longest_interval.max().unwrap_or(check.longest_interval());
        Self {
            thresholds: Thresholds {
                rise: check.rise,
                fall: check.fall,
            },
            advice: Arc::new(pool.advice.clone()),
            fast_interval: check.fast_interval,
            space_failures: check.space_failures,
            unchecked_timeout: check.unchecked_timeout,
            role: pool.role.clone(),
            identity: pool.identity.clone(),
            discover: pool.discover.clone(),
            report_lifetime: longest_interval + check.timeout + REPORT_DELAY_MAX,
            observe: check.observe,
            circuit_breaker: check.breaker,
            slow_start: pool.slow_start,
        }
    }
}

impl Pool {
    /// Creates the pool, without any check results.
    pub fn new(pool: &lb_config::Pool, now: Instant) -> Self {
        let member = |server: &Server| Member::new(server, &pool.check, now);
        Self {
            name: pool.name.clone(),
            members: pool.servers.iter().map(member).collect(),
            index_by_name: index_by_name(&pool.servers),
            no_expiry_before: None,
            settings: PoolSettings::new(pool),
            leadership: Leadership::new(pool, now),
            record: Record::default(),
            discovery: Discovery::default(),
            checks: CheckStats::default(),
            has_missing_checks: false,
            unchecked: None,
            has_reported_followers: false,
            has_waiting_clients: false,
            leader_position: None,
        }
    }

    /// Returns the server that `service` reaches at `address`.
    pub fn member_of_target(&self, service: &Service, address: SocketAddr) -> Option<&Member> {
        let mut members = self.members.iter();
        members.find(|member| service.server_address(member.server.address) == address)
    }

    /// Sets a server's initial state from the tables of the previous agent. This state applies
    /// until the first check of the server. The function is called for each service that uses the
    /// pool. If the server was the leader for any of these services, it stays the leader.
    /// `test` is the service's test for replicas.
    pub fn adopt(&mut self, server: SocketAddr, role: Role, test: Option<&Arc<ReplicaTest>>) {
        let Some(index) = self.index_at(server) else {
            return;
        };
        let member = &mut self.members[index];
        member.phase = Phase::UP;
        let new_test = test.filter(|test| !member.passed_tests.contains(test));
        member.passed_tests.extend(new_test.cloned());
        let role = match (role, member.role()) {
            (Role::Leader, _) | (_, Role::Leader) => Role::Leader,
            (Role::Unknown, role) | (role, _) => role,
        };
        if self.is_cluster() {
            self.assume_role(index, role);
        }
    }

    /// Gives a server a role until its first answer.
    fn assume_role(&mut self, index: usize, role: Role) {
        let now = self.members[index].last_checked;
        let claim = self
            .record
            .servers
            .get(&self.members[index].server.name)
            .map(|word| &word.claim);
        let cluster = claim.and_then(|claim| claim.cluster.clone());
        self.members[index].answer = Some(Answer::assumed(now, role, None, cluster));
        if role == Role::Leader && self.has_roles() {
            self.leadership.selected = Some(index);
            let claim = &mut self.word_mut(index).claim;
            if claim.role != role {
                (claim.role, claim.term) = (role, None);
            }
        }
    }

    /// Returns the server's `rise` and `fall`.
    pub fn thresholds(&self, server: &Server) -> Thresholds {
        let (pool_thresholds, server_check) = (self.settings.thresholds, server.check);
        Thresholds {
            rise: server_check.rise.unwrap_or(pool_thresholds.rise),
            fall: server_check.fall.unwrap_or(pool_thresholds.fall),
        }
    }

    /// Returns the number of failed client connections after which a server's circuit breaker
    /// opens.
    pub const fn error_limit(&self) -> u32 {
        self.settings.circuit_breaker.error_limit
    }

    /// Returns the servers as input for the route selection of a service. A replica has no role for
    /// this service unless it `passes` the service's test.
    pub fn candidates_with(&self, passes: impl Fn(&Member) -> bool) -> Vec<RouteCandidate> {
        let mut candidates = self.route_candidates();
        for (candidate, member) in candidates.iter_mut().zip(&self.members) {
            if candidate.role == Role::Replica && !passes(member) {
                candidate.role = Role::Unknown;
            }
        }
        candidates
    }

    /// Returns the servers as input for the route selection.
    pub fn route_candidates(&self) -> Vec<RouteCandidate> {
        let has_connected_replica = self.has_connected_replica();
        let candidates = self.members.iter().map(|member| {
            let verdict = &member.verdict;
            let is_last_resort = member.is_last_resort;
            let has_poor_link = match verdict.reason {
                // A short interruption is no reason to send all readers to the leader.
                Reason::Follows(Link::Disconnected) => {
                    has_connected_replica || !self.is_reconnecting(member)
                }
                Reason::Follows(Link::OtherSite) => true,
                _ => false,
            };
            RouteCandidate {
                server: member.server.address,
                usability: member.usability(),
                role: verdict.role(),
                is_outdated: self.is_lagging(member)
                    || verdict.has_other_data()
                    // Its data may be hours old, and nobody has asked for it.
                    || is_last_resort && member.server.origin == lb_config::Origin::Discovered && self.evidence() == Some(lb_config::Evidence::Claim),
                is_last_choice: member.circuit.is_tripped()
                    || member.server.is_leaving
                    || member.is_demoted()
                    || has_poor_link,
                backup: member.server.backup || is_last_resort,
                rejects_clients: member.suspicion.rejects_clients() || member.is_full() || member.proof == Proof::Presumed,
                awaits_election: self.leadership.awaits_election,
                suspect_leader: verdict.is_in_doubt,
                is_read_only_leader: self.is_read_only_leader(member),
            }
        });
        candidates.collect()
    }

    /// Returns true for the last leader if it answers without a role, and has no successor. A member
    /// of a group, which has an identity, may instead be cut off from a new leader.
    fn is_read_only_leader(&self, member: &Member) -> bool {
        member.verdict.is_in_doubt
            && self.evidence() == Some(lb_config::Evidence::Claim)
            && self.record.cluster.is_none()
            && member
                .present_role()
                .is_some_and(|it| it.role == Role::Unknown)
            && member
                .last_check
                .as_ref()
                .is_some_and(|(it, _)| it.outcome == Outcome::UnexpectedContent)
            && member.usability_in(Phase::UP) == route::Usability::Up
    }

    /// Returns true if a server fails its check, but shows that it runs as a replica. Patroni then
    /// reports a position, and MySQL with stopped replication names its source.
    pub(crate) fn only_lags(&self, member: &Member) -> bool {
        let report = member.present_role().filter(|it| it.role == Role::Unknown);
        report.is_some_and(|report| match self.evidence() {
            Some(lb_config::Evidence::Lock) => report.position.is_some(),
            Some(lb_config::Evidence::Claim) => {
                report.leader.is_some() && report.leader != report.node_id
            }
            _ => false,
        })
    }

    /// Returns true if a replica fails its check, and its position is behind the leader's.
    pub(crate) fn fails_with_lag(&self, member: &Member) -> bool {
        let word = self.record.servers.get(&member.server.name);
        self.only_lags(member)
            && member.present_role().is_some_and(|it| it.lag > Some(0))
            && word.is_none_or(|word| word.claim.role != Role::Leader)
    }

    /// Returns true if the cluster's complete list lacks a server of the file.
    pub(crate) fn has_removed(&self, member: &Member) -> bool {
        let list = self.settings.discover.as_ref();
        member.server.origin == lb_config::Origin::Unlisted
            && list.is_some_and(|it| it.members == lb_config::ListedMembers::All)
    }

    /// Returns true for an address that only the Sentinels have named, and that has never answered. It
    /// is usually the private address of another member, so it is not shown as a server.
    pub(crate) fn is_only_address(&self, member: &Member) -> bool {
        member.server.origin == lb_config::Origin::Discovered
            && self.sentinel().is_some()
            && self.settings.discover.is_none()
            && matches!(member.failure, Row::Refuses | Row::Silent)
            && !self.record.servers.contains_key(&member.server.name)
    }

    /// Returns true for a former leader that has been replaced, and has not followed its successor yet.
    pub(crate) fn is_deposed(&self, member: &Member) -> bool {
        let word = self.record.servers.get(&member.server.name);
        let word = word.filter(|word| word.claim.role != Role::Replica);
        let defeat = word.and_then(|word| word.defeat());
        defeat.is_some_and(|defeat| defeat.is_replaced) && member.verdict.role() == Role::Unknown
    }

    /// Returns when each leader became DOWN that has not stepped down: its process has ended, or it was
    /// replaced. A leader that is only silent may still work for its followers.
    pub(crate) fn failures_of_leaders(&self) -> impl Iterator<Item = Instant> {
        let failed = self.members.iter().filter(|member| {
            let has_ended = self.record.leader.as_ref() == Some(&member.server.name)
                && member.sole_failure() == Some(Row::Refuses);
            // If DOWN is its first state, the time of the failure is unknown.
            member.state_changes > 0
                && !member.phase.is_up()
                && (has_ended || self.is_deposed(member))
        });
        failed.map(|member| member.state_since)
    }

    /// Returns three values for each server: the share that its agent check reports, its slow start
    /// percentage, and the connection limit that its agent check reports.
    pub fn weights_and_limits(&self) -> Vec<(Share, u32, Option<Option<u32>>)> {
        let settings = self.members.iter().map(|member| {
            let agent_check = &member.agent_check;
            let percent = member.slow_start.percent();
            (agent_check.share, percent, agent_check.max_connections)
        });
        settings.collect()
    }

    /// Returns the server's share during slow start, in percent. The leader always has its full
    /// share, because no other server can replace it.
    pub fn slow_start_percent(&self, member: &Member) -> u32 {
        match member.verdict.role() == Role::Leader {
            true => SlowStart::FULL,
            false => member.slow_start.percent(),
        }
    }

    /// Returns true if a replica is too far behind the leader for reads. With `max_lag`, this is
    /// also true if it does not report its lag.
    pub fn is_lagging(&self, member: &Member) -> bool {
        self.exceeds_max_lag(member.lag) && member.verdict.role() != Role::Leader
    }

    /// Returns true if a replica is known to be over `max_lag`, or over the limit of its own check.
    pub(crate) fn is_over_limit(&self, member: &Member) -> bool {
        member.lag.is_some() && self.is_lagging(member) || self.fails_with_lag(member)
    }

    fn exceeds_max_lag(&self, lag: Option<u64>) -> bool {
        let max_lag = self.settings.role.as_ref().and_then(|role| role.max_lag);
        max_lag.is_some_and(|max_lag| lag.is_none_or(|lag| lag > max_lag))
    }

    /// Marks servers as overdue if no check has had a result for too long. Every check has a
    /// timeout, so a missing result is the fault of this host, and the servers keep their state.
    /// Overdue servers that have never had a check result are marked as DOWN, so that the leader
    /// decision no longer waits for them.
    ///
    /// No check can finish during `stalls` of the agent, so that time is not counted.
    pub(crate) fn expire(&mut self, now: Instant, stalls: &Stalls) -> Vec<Action> {
        let mut actions = Vec::new();
        let mut expired = false;
        for index in 0..self.members.len() {
            self.members[index].slow_start.advance(now);
            let Some(elapsed) = self.overdue(&self.members[index], now, stalls) else {
                continue;
            };
            let member = &mut self.members[index];
            (member.is_overdue, self.leadership.changed_at) = (true, now);
            let last_outcome = member.last_check.as_ref().map(|(report, _)| report.outcome);
            if last_outcome.is_none_or(|outcome| outcome.evidence().is_some()) {
                let cause = member.first_check_error.take();
                let report = CheckReport {
                    outcome: Outcome::NotChecked,
                    detail: cause
                        .unwrap_or_else(|| format!("no check has finished for {elapsed:.1?}")),
                    role: None,
                    identity: Identity::default(),
                    http_status: None,
                    began: member.last_checked,
                    took: elapsed,
                    service: None,
                    only_service_port_fails: false,
                    service_port_reached: None,
                    certificate: None,
                };
                let reason = report.detail.clone();
                member.last_check = Some((report, now));
                self.report_missing_checks(Some((index, reason)), &mut actions);
            }
            let member = &mut self.members[index];
            if member.phase == Phase::Unchecked {
                self.set_phase(now, index, Phase::DOWN, &mut actions);
            }
            expired = true;
        }
        if expired {
            self.update_leader(now, None, &mut actions);
        }
        self.update_unchecked(now, &mut actions);
        actions
    }

    /// Returns true if no server can change its state by a timeout before `now`.
    pub fn can_skip_expiry(&self, now: Instant) -> bool {
        self.unchecked.is_none() && self.no_expiry_before.is_some_and(|until| now < until)
    }

    /// Returns true if a timeout or slow start changes a server now. Otherwise, stores the earliest
    /// time at which a server can become overdue. Until that time, [`Self::can_skip_expiry`]
    /// returns true, which avoids calling this function and looking at all servers.
    pub(crate) fn needs_expiry(&mut self, now: Instant, stalls: &Stalls) -> bool {
        let is_affected = |member: &Member| {
            member.slow_start != SlowStart::Finished || self.overdue(member, now, stalls).is_some()
        };
        let any_affected = self.unchecked.is_some() || self.members.iter().any(is_affected);
        let not_overdue = self.members.iter().filter(|member| !member.is_overdue);
        let oldest = not_overdue.map(|member| member.last_checked).min();
        self.no_expiry_before = oldest
            .filter(|_| !any_affected)
            .map(|oldest| oldest + self.settings.report_lifetime);
        any_affected
    }

    /// Returns the time since the last check result if the server must be marked as overdue.
    fn overdue(&self, member: &Member, now: Instant, stalls: &Stalls) -> Option<Duration> {
        let elapsed = stalls.running_time(member.last_checked, now);
        (elapsed > self.settings.report_lifetime && !member.is_overdue).then_some(elapsed)
    }

    /// Updates the leader after any change that may affect it. `checked_now` is the server that
    /// has just been checked, so it needs no other check.
    pub fn update_leader(
        &mut self,
        now: Instant,
        checked_now: Option<usize>,
        actions: &mut Vec<Action>,
    ) {
        self.leadership.first_checks_done |= !self.lacks_first_reports();
        if self.is_cluster() {
            self.update_verdicts(now, checked_now, actions);
            self.update_unchecked(now, actions);
        }
        self.update_check_intervals(actions);
    }

    /// Returns true if the pool can have a leader, so its servers are asked for their roles.
    pub const fn has_roles(&self) -> bool {
        self.settings.role.is_some()
    }

    /// Returns true until every server has finished its first check. With Sentinels, each Sentinel
    /// connection must also have delivered a message or failed.
    pub(crate) fn is_starting(&self) -> bool {
        !self.leadership.first_checks_done && self.lacks_first_reports()
    }

    fn lacks_first_reports(&self) -> bool {
        let has_sentinels = self.sentinel().is_some();
        let lacks_report =
            |member: &Member| member.is_unchecked() || (has_sentinels && member.watch.is_none());
        !self.leadership.unresolved.is_empty() || self.members.iter().any(lacks_report)
    }

    /// Reports a problem when a check first fails because of this host, and reports it as solved
    /// when all servers can be checked again. `missing` is a server that could not be checked, and
    /// the reason.
    fn report_missing_checks(
        &mut self,
        missing: Option<(usize, String)>,
        actions: &mut Vec<Action>,
    ) {
        let was_checked = |member: &Member| {
            let last_check = member.last_check.as_ref();
            last_check.is_some_and(|(report, _)| report.outcome.evidence().is_some())
        };
        let problem = match missing {
            Some((index, reason)) if !self.has_missing_checks => {
                Some(format!("{}: {reason}", self.members[index].server.name))
            }
            None if self.has_missing_checks && self.members.iter().all(was_checked) => None,
            Some(_) | None => return,
        };
        self.has_missing_checks = problem.is_some();
        actions.push(Action::Notice(Notice::Problem {
            source: ProblemSource::Checks(self.name.clone()),
            problem,
        }));
    }

    /// Sets a server's health state and reports a change.
    fn set_phase(&mut self, now: Instant, index: usize, phase: Phase, actions: &mut Vec<Action>) {
        let member = &mut self.members[index];
        member.phase = phase;
        if phase == Phase::DOWN {
            member.answer.take_if(|answer| answer.age != Age::Latest);
            if let Some(answer) = &mut member.answer {
                answer.confirmed = Role::Unknown;
            }
        }
        self.report_state_change(now, index, actions);
    }

    /// Reports a server's state if it has changed.
    fn report_state_change(&mut self, now: Instant, index: usize, actions: &mut Vec<Action>) {
        if self.is_only_address(&self.members[index]) {
            return;
        }
        let member = &mut self.members[index];
        let state = member.state();
        if member.reported_state == Some(state) || member.verdict.usability == Usability::Unchecked
        {
            return;
        }
        let previous = member.reported_state.replace(state);
        member.state_changes += u64::from(previous.is_some());
        member.state_since = now;
        member.slow_start =
            SlowStart::after_state_change(previous, state, now, self.settings.slow_start);
        self.no_expiry_before = None;
        let member = &self.members[index];
        let refusal = self
            .refusal(index)
            .map(|refusal| ("", format!("it {refusal}")));
        let cause = member
            .last_check
            .as_ref()
            .and_then(|(report, _)| report.cause());
        // If all servers answer like followers, the path of the check may be wrong.
        let may_lead = |other: &Member| other.is_unchecked() || other.phase.is_up();
        let only_follows = refusal.is_none()
            && cause == Some(lb_api::CheckCause::NotLeader)
            && self.members.iter().any(may_lead);
        let (code, detail) = refusal.unwrap_or_else(|| member.state_reason(state));
        actions.push(Action::Notice(Notice::Server {
            pool: self.name.clone(),
            server: member.server.name.clone(),
            state,
            code,
            detail,
            only_follows,
        }));
    }

    /// Updates the interval of each server's checks.
    pub(crate) fn update_check_intervals(&mut self, actions: &mut Vec<Action>) {
        // Before all first checks have ended, faster ones would find no leader either.
        let is_searching = self.has_roles() && !self.is_starting();
        let has_leader = !is_searching || self.leadership.selected.is_some();
        let do_clients_wait = self.has_waiting_clients && is_searching;
        for (index, member) in self.members.iter_mut().enumerate() {
            // Clients also wait if the leader refuses them while its check hangs, as when Patroni
            // stops. Then any other server may be the next leader.
            let is_awaited = do_clients_wait && self.leadership.selected != Some(index);
            let interval = member.select_check_interval(has_leader, is_awaited);
            if std::mem::replace(&mut member.check_interval, interval) != interval {
                actions.push(member.set_check_interval(&self.name));
            }
        }
    }

    pub(crate) fn index_of(&self, name: &ServerName) -> Option<usize> {
        self.index_by_name.get(name).copied()
    }

    pub(crate) fn index_at(&self, address: SocketAddr) -> Option<usize> {
        self.members
            .iter()
            .position(|member| member.server.address == address)
    }

    /// Requests checks of these servers, except for the one that has just been checked.
    pub(crate) fn request_checks(
        &mut self,
        servers: impl IntoIterator<Item = usize>,
        checked_now: Option<usize>,
        actions: &mut Vec<Action>,
    ) {
        for server in servers {
            if checked_now != Some(server) {
                self.request_check(server, actions);
            }
        }
    }

    pub(crate) fn request_check(&mut self, index: usize, actions: &mut Vec<Action>) {
        let member = &mut self.members[index];
        if !std::mem::replace(&mut member.check_requested, true) {
            let (pool, server) = (self.name.clone(), member.server.name.clone());
            actions.push(Action::CheckNow { pool, server });
        }
    }
}

/// Returns the index of each server.
fn index_by_name(servers: &[Server]) -> HashMap<ServerName, usize> {
    let names = servers.iter().map(|server| server.name.clone());
    names.zip(0..).collect()
}
