//! Updates a pool with observations about its servers: health checks, watch messages, agent
//! checks and failed client connections.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use lb_api::ServerState;
use lb_config::{Host, Observe, ServerName};

use super::Pool;
use crate::action::Action;
use crate::event::{
    CheckReport, ClientFailure, Outcome, Role, RoleReport, SentinelLeader, WatchReport,
};
use crate::pool::member::Proof;
use crate::pool::suspicion::{Suspicion, WATCHED_LEADER_GRACE, row_of_failure};
use crate::server::agent_check::AgentReport;
use crate::server::slow_start::SlowStart;

impl Pool {
    /// Shortcut for a check that repeats the previous result, which is the usual case. If the shortcut
    /// does not apply, returns the report, which the caller must pass to
    /// [`Self::record_check`].
    pub fn record_unchanged_check(
        &mut self,
        now: Instant,
        name: &ServerName,
        mut report: CheckReport,
    ) -> Option<CheckReport> {
        let index = self.index_of(name)?;
        self.add_lag(index, &mut report);
        let (role, member) = (self.answer_in(index, &report), &self.members[index]);
        let is_unchanged = member.keeps_health(&report)
            && self.repeats_answer(index, &report, role.as_ref())
            && self.is_settled(index)
            && (report.outcome.passed() || !self.has_missing_checks)
            && (!self.leadership.awaits_election || self.awaits_election(now));
        if !is_unchanged {
            return Some(report);
        }
        let member = &mut self.members[index];
        member.company.record_check(&report);
        if let Some((answer, role)) = member.answer.as_mut().zip(role) {
            member.lag = role.lag.or(member.lag);
            answer.ascent = answer.ascent.after(&role, report.began, now);
            (answer.report, answer.asked) = (role, report.began);
        }
        if !report.outcome.passed() {
            member.count_failed_check(now, &report);
            self.record_failure(index, &report);
        } else if self.leadership.selected == Some(index) {
            self.leadership.last_led = Some(report.began);
        }
        let member = &mut self.members[index];
        member.last_checked = now;
        member.check_requested = false;
        member.set_last_check(report, now);
        None
    }

    /// Returns true if the answer in a check changes no verdict. The position of a busy server changes
    /// with each check, so only the effects of its lag count.
    fn repeats_answer(
        &self,
        index: usize,
        report: &CheckReport,
        role: Option<&RoleReport>,
    ) -> bool {
        let member = &self.members[index];
        let effect = |lag: Option<u64>| (lag.is_some(), lag > Some(0), self.exceeds_max_lag(lag));
        match (&member.answer, role) {
            (Some(answer), Some(role)) => {
                // The record only has the answers of checks.
                member
                    .last_check
                    .as_ref()
                    .is_some_and(|(last, _)| last.began == answer.asked)
                    && answer.repeats(role, &report.identity)
                    && (!report.outcome.passed()
                        || answer.confirmed == self.role_to_confirm(report, role)
                            && [member.lag, answer.report.lag].map(effect) == [effect(role.lag); 2]
                            && role.passed_tests == member.passed_tests)
            }
            (answer, role) => answer.is_none() && role.is_none(),
        }
    }

    /// Updates the server's health and role after a check, and the pool's leader.
    ///
    /// If this host could not check the server, the server keeps its state. It also keeps its role,
    /// unless the report contradicts the role. If this was its first check, it stays unchecked:
    /// [`Pool::expire`] limits the time for which the leader decision waits for it.
    pub fn record_check(
        &mut self,
        now: Instant,
        name: &ServerName,
        report: CheckReport,
    ) -> Vec<Action> {
        let (mut actions, Some(index)) = (Vec::new(), self.index_of(name)) else {
            return Vec::new();
        };
        let servers_to_check = self.store_check(now, index, report, &mut actions);
        self.update_leader(now, Some(index), &mut actions);
        for server in servers_to_check {
            if !self.is_leader(server) {
                self.request_check(server, &mut actions);
            }
        }
        actions
    }

    /// Returns the server of a check that is its first, and cannot concern the leader. The decision can
    /// then wait for the end of the batch.
    pub(crate) fn as_first_check(&self, name: &ServerName, report: &CheckReport) -> Option<usize> {
        let is_no_claim = report
            .role
            .as_ref()
            .is_none_or(|it| it.role == Role::Replica);
        self.index_of(name).filter(|&index| {
            !self.leadership.first_checks_done
                && self.members[index].is_unchecked()
                && self.leadership.selected != Some(index)
                && report.outcome.passed()
                && is_no_claim
        })
    }

    /// Stores a check without a decision. Returns the servers that need another check.
    pub(crate) fn store_check(
        &mut self,
        now: Instant,
        index: usize,
        mut report: CheckReport,
        actions: &mut Vec<Action>,
    ) -> Vec<usize> {
        self.add_lag(index, &mut report);
        let passed = report.outcome.passed();
        let evidence = report.outcome.evidence();
        let other_logins_work = report.shows_hanging_login() && self.do_other_logins_work(index);
        let member = &mut self.members[index];
        // After a first check without a result, wait for the next regular check. Otherwise, servers
        // that this host cannot check would be checked in a busy loop.
        let has_answer = evidence.is_some() || report.outcome.is_rejection();
        member.check_requested &= !has_answer && member.is_unchecked();
        if passed {
            (member.first_failed_check, member.proof) = (None, Proof::Passed);
            member.record_impairment(now, &report, other_logins_work);
            // A server that has refused connections has most likely restarted, even if it was back
            // before it became DOWN.
            if member.suspicion.rejects_clients() && member.state() == ServerState::Up {
                member.slow_start = SlowStart::begin(now, self.settings.slow_start);
                self.no_expiry_before = None;
            }
            member.suspicion = Suspicion::default();
        } else if evidence.is_some() {
            member.count_failed_check(now, &report);
        } else if has_answer {
            member.failure = row_of_failure(&report);
        }

        let mut servers_to_check = self.record_checked_answer(now, index, &report);
        if evidence.is_some() && !passed {
            servers_to_check.extend(self.compare_failure(now, index));
        }
        let counts = passed || evidence.is_some() && self.record_failure(index, &report);
        let thresholds = self.thresholds(&self.members[index].server);
        let missing = evidence.is_none().then(|| (index, report.detail.clone()));
        let member = &mut self.members[index];
        if has_answer || !member.is_unchecked() {
            member.set_last_check(report, now);
            member.first_check_error = None;
        } else {
            member.first_check_error = Some(report.detail);
        }
        if let Some(evidence) = evidence {
            member.last_checked = now;
            member.is_overdue = false;
            let circuit = std::mem::take(&mut member.circuit);
            member.circuit =
                circuit.after_check(now, passed, thresholds.rise, &self.settings.circuit_breaker);
            let phase = match counts {
                true => member.phase.after(evidence, thresholds),
                false => member.phase,
            };
            self.compare_logins(now, index, actions);
            self.set_phase(now, index, phase, actions);
        } else if has_answer {
            self.record_rejection(now, index, actions);
        }
        self.report_missing_checks(missing, actions);
        servers_to_check
    }

    /// Records a failed check. Returns true if it counts for the server's health.
    fn record_failure(&mut self, index: usize, report: &CheckReport) -> bool {
        if self.may_regain_role(index, report) {
            return false;
        }
        let fall = self.thresholds(&self.members[index].server).fall;
        let member = &mut self.members[index];
        let interval = member.server.check.interval.unwrap_or(Duration::MAX);
        let fast_interval = self.settings.fast_interval.min(interval);
        let is_spaced = self.settings.space_failures;
        let suspicion = &mut member.suspicion;
        let counts = suspicion.record_failure(report, fall, fast_interval, is_spaced);
        if let Some(answer) = member
            .answer
            .as_mut()
            .filter(|_| member.suspicion.rejects_clients())
        {
            // The process may have ended, and may come back with another role.
            answer.confirmed = answer.confirmed_after(&RoleReport::default(), false);
        }
        counts || !member.phase.is_up()
    }

    /// Returns true if the failed check is an answer without a role, from a leader that is within
    /// [`WATCHED_LEADER_GRACE`].
    fn may_regain_role(&self, index: usize, report: &CheckReport) -> bool {
        let member = &self.members[index];
        let has_answered = matches!(
            report.outcome,
            Outcome::UnexpectedStatus | Outcome::UnexpectedContent
        );
        let has_no_role = (report.role.as_ref()).is_some_and(|role| role.role == Role::Unknown);
        // The connection to a Sentinel carries no roles.
        let is_watched = member.watch == Some(Ok(())) && member.last_watch_message.is_some();
        let is_recent = (member.first_failed_check.as_ref())
            .is_some_and(|(first, _)| report.began < first.began + WATCHED_LEADER_GRACE);
        let was_leader = self.is_leader(index) || member.verdict.is_in_doubt;
        has_answered && has_no_role && is_watched && is_recent && was_leader
    }

    /// Records a message from the server's watch connection, or the loss of this connection.
    pub fn record_watch_report(
        &mut self,
        now: Instant,
        name: &ServerName,
        report: WatchReport,
    ) -> Vec<Action> {
        let Some(index) = self.index_of(name) else {
            return Vec::new();
        };
        match report {
            WatchReport::Role(role) => self.record_watched_role(now, index, role),
            WatchReport::SentinelLeader(leader) => self.record_sentinel(now, index, Some(leader)),
            WatchReport::SentinelWithholds => {
                let mut actions = Vec::new();
                self.members[index].lost_sentinel_at = Some(now);
                self.update_leader(now, None, &mut actions);
                actions
            }
            WatchReport::NoSentinel => self.record_sentinel(now, index, None),
            WatchReport::Disconnected(reason) => self.record_lost_watch(now, index, reason),
        }
    }

    fn record_watched_role(&mut self, now: Instant, index: usize, role: RoleReport) -> Vec<Action> {
        let mut actions = Vec::new();
        let member = &mut self.members[index];
        member.watch = Some(Ok(()));
        member.last_watch_message = Some(now);
        let servers_to_check = self.record_watched_answer(now, index, role);
        // The claim of an overdue server counts again after any message, even an unchanged one.
        if !servers_to_check.is_empty() || self.members[index].is_overdue {
            self.update_leader(now, None, &mut actions);
        }
        self.request_checks(servers_to_check, None, &mut actions);
        actions
    }

    /// Records that the connection to a server for the Sentinels' messages works, and its message.
    fn record_sentinel(
        &mut self,
        now: Instant,
        index: usize,
        message: Option<SentinelLeader>,
    ) -> Vec<Action> {
        let (mut actions, member) = (Vec::new(), &mut self.members[index]);
        member.watch = Some(Ok(()));
        if let Some(message) = message {
            self.leadership
                .sentinels
                .add(now, member.server.address, message);
        }
        self.update_leader(now, None, &mut actions);
        actions
    }

    fn record_lost_watch(&mut self, now: Instant, index: usize, reason: String) -> Vec<Action> {
        let mut actions = Vec::new();
        let previous = self.members[index].watch.replace(Err(reason));
        if previous == Some(Ok(())) {
            // The connection was open. The server process may have ended.
            self.request_check(index, &mut actions);
        }
        // The leader decision may have waited for the first attempt, and reports missing Sentinels.
        if previous.is_none() || self.sentinel().is_some() {
            self.update_leader(now, None, &mut actions);
        }
        actions
    }

    /// Records the result of an agent check. If the agent program on the server does not respond,
    /// its last answer stays valid.
    pub fn record_agent_report(
        &mut self,
        now: Instant,
        name: &ServerName,
        report: Result<AgentReport, String>,
    ) -> Vec<Action> {
        let mut actions = Vec::new();
        let Some(index) = self.index_of(name) else {
            return actions;
        };
        let member = &mut self.members[index];
        match report {
            Ok(report) => {
                member.agent_check.update(&report);
                member.agent_check_error = None;
            }
            Err(reason) => member.agent_check_error = Some(reason),
        }
        self.report_state_change(now, index, &mut actions);
        actions
    }

    /// Records that a client's connection to the server at `address` failed. With `observe`,
    /// the failure counts for the circuit breaker.
    pub fn record_client_failure(
        &mut self,
        now: Instant,
        address: SocketAddr,
        failure: ClientFailure,
    ) -> Vec<Action> {
        let mut actions = Vec::new();
        let Some(index) = self.index_at(address) else {
            return actions;
        };
        match (self.settings.observe, failure) {
            // Clients can retransmit a SYN on purpose. That must not cause extra checks.
            (Observe::None, ClientFailure::Unanswered) => return actions,
            (Observe::None, ClientFailure::Refused) | (_, ClientFailure::TurnedAway) => {}
            (Observe::Layer4, ClientFailure::Refused | ClientFailure::Unanswered) => {
                let member = &mut self.members[index];
                let circuit = std::mem::take(&mut member.circuit);
                member.circuit = circuit.after_client_failure(now, &self.settings.circuit_breaker);
                self.report_state_change(now, index, &mut actions);
            }
        }
        // If the checks already show the failure, a check for each client would only add load.
        if !self.members[index].suspicion.rejects_clients() {
            self.request_check(index, &mut actions);
        }
        actions
    }

    /// Records that a DNS lookup has ended and has added no server, so the leader decision no
    /// longer waits for this host name.
    pub fn stop_waiting_for_host(&mut self, now: Instant, host: &Host) -> Vec<Action> {
        let mut actions = Vec::new();
        if self.leadership.unresolved.remove(host) {
            self.update_leader(now, None, &mut actions);
        }
        actions
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::event::Event;
    use crate::server::stalls::Stalls;
    use crate::tests::fixtures::{self, Response, checked, server_address, watch_event, with_lag};

    #[derive(Clone, Copy, Debug)]
    enum Step {
        Check {
            server: u8,
            response: Response,
            delay: Duration,
            lag: Option<u64>,
        },
        WatchMessage {
            server: u8,
            response: Response,
            lag: Option<u64>,
        },
        ClientFailure {
            server: u8,
        },
        Timeout,
    }

    fn step() -> impl Strategy<Value = Step> {
        let term = || prop::option::of(5..7_u64);
        let response = || {
            prop_oneof![
                2 => term().prop_map(Response::Leader),
                4 => term().prop_map(Response::Replica),
                1 => term().prop_map(Response::NoRole),
                1 => Just(Response::Timeout),
                1 => Just(Response::Refused),
                1 => term().prop_map(Response::LeaderWithServicePortTimeout),
            ]
        };
        let server = || 1..4_u8;
        let lag = || prop_oneof![4 => Just(Some(0)), 1 => Just(None)];
        let delay = (0..3_u64).prop_map(Duration::from_millis);
        prop_oneof![
            10 => (server(), response(), delay, lag()).prop_map(
                |(server, response, delay, lag)| Step::Check { server, response, delay, lag }
            ),
            2 => (server(), response(), lag()).prop_map(
                |(server, response, lag)| Step::WatchMessage { server, response, lag }
            ),
            1 => server().prop_map(|server| Step::ClientFailure { server }),
            1 => Just(Step::Timeout),
        ]
    }

    #[test]
    fn a_server_that_stays_down_takes_the_shortcut() {
        let (now, mut config) = (Instant::now(), fixtures::pool());
        config.role = None;
        let mut pool = Pool::new(&config, now);
        let Event::Checked { server, report, .. } = checked(now, 1, Response::Refused) else {
            unreachable!();
        };
        let first = pool.record_unchanged_check(now, &server, report.clone());
        pool.record_check(
            now,
            &server,
            first.expect("the first check changes the state"),
        );
        assert!(pool.record_unchanged_check(now, &server, report).is_none());
        assert_eq!(pool.members[0].failed_checks, 2);
    }

    #[test]
    fn the_next_check_corrects_the_role_that_an_outdated_check_has_recorded() {
        let start = Instant::now();
        let [first, message, outdated, next] = [1, 2, 3, 4].map(|s| start + Duration::from_secs(s));
        let mut pool = Pool::new(&fixtures::pool(), start);
        let check = |pool: &mut Pool, now, event| {
            let Event::Checked { server, report, .. } = event else {
                unreachable!();
            };
            if let Some(report) = pool.record_unchanged_check(now, &server, report) {
                pool.record_check(now, &server, report);
            }
        };
        let (leader, replica) = (Response::Leader(None), Response::Replica(None));
        check(&mut pool, first, checked(first, 1, replica));
        let Event::Watched { server, report, .. } = watch_event(1, replica) else {
            unreachable!();
        };
        pool.record_watch_report(message, &server, report);
        check(&mut pool, outdated, checked(message, 1, leader));
        check(&mut pool, next, checked(next, 1, replica));
        assert_eq!(pool.record.servers[&server].claim.role, Role::Replica);
    }

    proptest! {
        // Half of the cases have roles.
        #![proptest_config(ProptestConfig::with_cases(512))]
        #[test]
        fn the_shortcut_has_the_same_result_as_a_full_update(
            // Most checks repeat the result of the previous one, so each step is repeated.
            steps in prop::collection::vec((step(), 1..4_usize), 1..80),
            has_roles: bool,
        ) {
            let mut now = Instant::now();
            let mut config = fixtures::pool();
            config.role.take_if(|_| !has_roles);
            config.check.observe = Observe::Layer4;
            config.check.breaker.error_limit = 2;
            config.check.breaker.open_time = Duration::from_millis(20);
            let mut pool = Pool::new(&config, now);
            let mut shortcut_count = 0;
            for step in steps.iter().flat_map(|&(step, times)| std::iter::repeat_n(step, times)) {
                now += Duration::from_millis(1);
                let event = match step {
                    Step::Check { server, response, delay, lag } => {
                        with_lag(checked(now - delay, server, response), lag)
                    }
                    Step::WatchMessage { server, response, lag } => {
                        with_lag(watch_event(server, response), lag)
                    }
                    Step::ClientFailure { server } => {
                        let address = server_address(server);
                        pool.record_client_failure(now, address, ClientFailure::Refused);
                        continue;
                    }
                    Step::Timeout => {
                        now += Duration::from_millis(300);
                        pool.expire(now, &Stalls::new(now));
                        continue;
                    }
                };
                match event {
                    Event::Checked { server, mut report, .. } => {
                        report.role.take_if(|_| !has_roles);
                        let mut expected = pool.clone();
                        let actions = expected.record_check(now, &server, report.clone());
                        match pool.record_unchanged_check(now, &server, report) {
                            None => {
                                shortcut_count += 1;
                                prop_assert_eq!(actions, []);
                                prop_assert_eq!(format!("{pool:?}"), format!("{expected:?}"));
                            }
                            Some(_) => pool = expected,
                        }
                    }
                    Event::Watched { .. } if !has_roles => {}
                    Event::Watched { server, report, .. } => {
                        pool.record_watch_report(now, &server, report);
                    }
                    other => prop_assert!(false, "{:?}", other),
                }
            }
            // A long sequence without any use of the shortcut would test nothing. With roles, a
            // contested claim may keep all of it on the slow path.
            prop_assert!(shortcut_count > 0 || steps.len() < 60 || has_roles);
        }
    }
}
