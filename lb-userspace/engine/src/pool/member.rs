//! State of one server: health checks, role, agent check, circuit breaker and slow start.

use std::sync::Arc;
use std::time::Instant;

use lb_api::ServerState;
use lb_config::{AdminState, InitState, PoolName, ReplicaTest, Server, Service};

use crate::action::{Action, CheckInterval};
use crate::durations::{ELECTION_TIME, FAILURE_TIME};
use crate::event::{CheckReport, Outcome, Role, RoleReport};
use crate::fate::Row;
use crate::pool::replication::Replication;
use crate::pool::suspicion::{Suspicion, row_of_failure};
use crate::server::agent_check::{AgentCheckState, OperationalState};
use crate::server::circuit::Circuit;
use crate::server::health::{Evidence, Phase};
use crate::server::slow_start::SlowStart;
use crate::verdict::answer::{Age, Answer, FormerSource};
use crate::verdict::parts::Company;
use crate::verdict::{Reason, Usability, Verdict};

/// Why a server with `is_leaving` is drained.
pub(crate) const LEAVING: &str = "its pod is terminating or not ready";

/// An HTTP status in this many checks in a row is no accident.
const LASTING_CHECKS: u32 = 3;

/// What shows that a server can work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Proof {
    /// It has passed no check.
    None,
    Passed,
    /// It is back after a failure, but turns the checks away.
    Presumed,
}

/// A server of a pool.
#[derive(Clone, Debug)]
pub struct Member {
    /// Configuration of the server.
    pub server: Server,
    /// Health state, from its checks.
    pub phase: Phase,
    /// What its failed checks have shown before it is DOWN.
    pub(crate) suspicion: Suspicion,
    /// When [`Self::state`] last changed.
    pub state_since: Instant,
    /// How often [`Self::state`] has changed.
    pub state_changes: u64,
    /// Lag behind the leader that the server last reported.
    pub lag: Option<u64>,
    /// The tests of the pool's services that it passed in its last successful check.
    pub(crate) passed_tests: Vec<Arc<ReplicaTest>>,
    /// Tests that it has passed before, each with the number of further failures until its open
    /// connections are affected.
    pub(crate) failing_tests: Vec<(Arc<ReplicaTest>, u32)>,
    /// Last check, and when it ended.
    pub last_check: Option<(CheckReport, Instant)>,
    /// How many checks in a row have had the HTTP status of the last one.
    same_status: u32,
    /// Since when its checks claim to lead, without the position for fresh reads.
    leads_without_position: Option<Instant>,
    /// The HTTP status of the last check that it has failed with one. It is kept while the server leads.
    pub(crate) last_denial: Option<u16>,
    /// Values from its agent check.
    pub agent_check: AgentCheckState,
    /// Why the last agent check failed.
    pub agent_check_error: Option<String>,
    /// Circuit breaker for failed client connections.
    pub circuit: Circuit,
    /// Progress of slow start.
    pub slow_start: SlowStart,
    /// Whether the watch connection works, or why it does not. It is `None` if there is no watch
    /// connection, or if nothing has been reported about it yet.
    pub watch: Option<Result<(), String>>,
    /// What it says about its place in the cluster.
    pub(crate) answer: Option<Answer>,
    /// True if its process has ended since its last claim.
    pub(crate) has_restarted: bool,
    pub(crate) former_source: Option<FormerSource>,
    pub(crate) company: Company,
    pub(crate) replication: Replication,
    /// True if the pool's names have moved away from its cluster.
    pub(crate) is_left_behind: bool,
    /// What its cluster allows for it.
    pub(crate) verdict: Verdict,
    /// True if its last passed check has only met `last_resort`.
    pub(crate) is_last_resort: bool,
    /// The time of the last [`WatchReport::SentinelWithholds`](crate::WatchReport::SentinelWithholds).
    pub(super) lost_sentinel_at: Option<Instant>,
    /// Since when another server would be a better writer, in a pool without roles.
    impaired_since: Option<Instant>,
    /// The last check at which it [was demoted](Self::is_demoted).
    pub(crate) last_demoted: Option<Instant>,
    /// True if new logins fail on all servers in a way that points to the settings of the checks.
    pub(crate) shares_login_failure: bool,
    /// What its last failed check has shown.
    pub(crate) failure: Row,
    /// Outside of a cluster: true if no other server was known to work at its last failed check.
    pub(crate) fails_with_all: bool,
    /// The later of two times: the end of the last check that had a result, and the last time that
    /// the pool's configuration was applied.
    pub(crate) last_checked: Instant,
    /// Number of failed checks.
    pub failed_checks: u64,
    /// Why this host could not run the first check. `last_check` stays empty in that case.
    pub(crate) first_check_error: Option<String>,
    /// True if `last_checked` is too long ago, because this host cannot check the server.
    pub(crate) is_overdue: bool,
    /// What its checks have shown in this agent.
    pub(crate) proof: Proof,
    /// First failed check since the last passed one, and when it ended.
    pub(crate) first_failed_check: Option<(CheckReport, Instant)>,
    /// When the last watch message with a role arrived.
    pub(crate) last_watch_message: Option<Instant>,
    /// True if an immediate check was requested and has not ended yet. For the first check, the
    /// flag stays true until the server has a result.
    pub(crate) check_requested: bool,
    /// Interval of its checks.
    pub(crate) check_interval: CheckInterval,
    /// State that was last reported.
    pub(crate) reported_state: Option<ServerState>,
}

impl Member {
    /// Returns the state of a new server.
    pub(crate) fn new(server: &Server, check: &lb_config::Check, now: Instant) -> Self {
        let phase = match check.init_state {
            InitState::FullyUp => Phase::UP,
            InitState::Up => Phase::Up {
                failures: server.check.fall.unwrap_or(check.fall) - 1,
            },
            InitState::Down => Phase::Unchecked,
            InitState::FullyDown => Phase::DOWN,
        };
        Self {
            server: server.clone(),
            phase,
            suspicion: Suspicion::default(),
            state_since: now,
            state_changes: 0,
            lag: None,
            passed_tests: Vec::new(),
            failing_tests: Vec::new(),
            last_check: None,
            same_status: 0,
            leads_without_position: None,
            last_denial: None,
            agent_check: AgentCheckState::default(),
            agent_check_error: None,
            circuit: Circuit::default(),
            slow_start: SlowStart::default(),
            watch: None,
            answer: None,
            has_restarted: false,
            former_source: None,
            company: Company::default(),
            replication: Replication::Unknown,
            is_left_behind: false,
            verdict: Verdict::NONE,
            is_last_resort: false,
            lost_sentinel_at: None,
            impaired_since: None,
            last_demoted: None,
            shares_login_failure: false,
            failure: Row::Refuses,
            fails_with_all: false,
            last_checked: now,
            failed_checks: 0,
            first_check_error: None,
            is_overdue: false,
            proof: Proof::None,
            first_failed_check: None,
            last_watch_message: None,
            check_requested: false,
            check_interval: CheckInterval::Normal,
            reported_state: None,
        }
    }

    /// Returns the state of a server that is added to a running pool. It counts as DOWN until its
    /// first check has passed, so that slow start applies.
    pub(crate) fn joining(server: &Server, check: &lb_config::Check, now: Instant) -> Self {
        Self {
            reported_state: Some(ServerState::Down),
            ..Self::new(server, check, now)
        }
    }

    /// Returns the first failed check if the last check failed with another code. For example, if a
    /// server process hangs, the first checks get no answer. Later, its accept queue is full, and
    /// the checks cannot even connect.
    pub fn first_failure(&self) -> Option<&(CheckReport, Instant)> {
        let (last, _) = self.last_check.as_ref()?;
        let first = self.first_failed_check.as_ref();
        first.filter(|(first, _)| first.outcome.code() != last.outcome.code())
    }

    /// Returns the limit of open connections, which the agent check can change.
    pub(crate) fn max_connections(&self) -> Option<u32> {
        let reported = self.agent_check.max_connections;
        reported.unwrap_or(self.server.max_connections)
    }

    /// Returns true unless `service` has a test for its replicas that this server fails.
    pub(crate) fn passes_test_of(&self, service: &Service) -> bool {
        let test = service.replica.as_ref();
        test.is_none_or(|test| self.passed_tests.contains(test))
    }

    /// Returns true unless the test of `service` has failed in `fall` checks, or has never passed.
    pub(crate) fn may_pass_test_of(&self, service: &Service) -> bool {
        let mut failing = self.failing_tests.iter();
        self.passes_test_of(service)
            || failing.any(|(test, _)| service.replica.as_ref() == Some(test))
    }

    /// Stores the tests that the server has passed in a check, and counts the failures of the others.
    pub(crate) fn record_tests(&mut self, passed: &[Arc<ReplicaTest>], fall: u32) {
        let passed_before = std::mem::replace(&mut self.passed_tests, passed.to_vec());
        self.failing_tests
            .extend(passed_before.into_iter().map(|test| (test, fall)));
        self.failing_tests.retain_mut(|(test, failures_left)| {
            *failures_left -= 1;
            *failures_left > 0 && !passed.contains(test)
        });
    }

    /// Stores a check as the last one.
    pub(crate) fn set_last_check(&mut self, report: CheckReport, now: Instant) {
        self.same_status = self.count_status(&report);
        self.last_denial = report.http_status.or(self.last_denial);
        self.leads_without_position = match &report.role {
            Some(it) if it.role == Role::Leader && it.applied.is_none() => {
                self.leads_without_position.or(Some(now))
            }
            _ => None,
        };
        self.last_check = Some((report, now));
    }

    /// Returns true if it leads without a position for longer than a new leader usually does.
    pub(crate) fn lacks_position(&self) -> bool {
        let times = self.leads_without_position.zip(self.last_check.as_ref());
        times.is_some_and(|(since, &(_, last))| last >= since + ELECTION_TIME)
    }

    /// Returns how many checks in a row, including a new one, have had its HTTP status.
    fn count_status(&self, report: &CheckReport) -> u32 {
        match &self.last_check {
            Some((last, _)) if last.http_status == report.http_status => {
                self.same_status.saturating_add(1)
            }
            _ => 1,
        }
    }

    /// Returns true if the status of a new check says nothing about the server's role. `is_shared`
    /// tells whether it is the last denial of another server, too.
    pub(crate) fn is_error(&self, report: &CheckReport, is_shared: impl FnOnce() -> bool) -> bool {
        let is_lasting = self.count_status(report) >= LASTING_CHECKS;
        match report.http_status {
            None | Some(200 | 503) => false,
            // Some programs report "not the leader" as an error. Then all their followers do.
            Some(403 | 500) => !(is_lasting && is_shared()),
            Some(401 | 408 | 501..) => true,
            // The followers of orchestrator answer 404, and those of Vault 429 or 473. But so does a
            // leader that is overloaded for a moment.
            Some(_) => !is_lasting,
        }
    }

    /// Returns true if a new check has a status that is also an error, and has not had it for long.
    pub(crate) fn may_be_passing_error(&self, report: &CheckReport) -> bool {
        let is_usual = matches!(report.http_status, None | Some(200 | 503));
        !is_usual && self.count_status(report) < LASTING_CHECKS
    }

    /// Returns true until the first check has ended.
    pub(crate) const fn is_unchecked(&self) -> bool {
        self.last_check.is_none()
    }

    /// Returns true if its last check has passed.
    pub(crate) fn has_passed(&self) -> bool {
        self.last_check
            .as_ref()
            .is_some_and(|(report, _)| report.outcome.passed())
    }

    /// Returns true if it runs, but takes no new client now.
    pub(crate) fn is_full(&self) -> bool {
        self.last_check
            .as_ref()
            .is_some_and(|(report, _)| report.shows_full_server())
            && !self.shares_login_failure
    }

    /// Returns what its checks show, if they alone make it DOWN.
    pub(crate) fn sole_failure(&self) -> Option<Row> {
        let is_wanted = self.admin() != AdminState::Maint
            && self.agent_check.operating == OperationalState::Up
            && (matches!(self.verdict.usability, Usability::Up | Usability::Unchecked)
                || self.verdict.reason == Reason::Minority
                || self.verdict.is_provisional);
        (matches!(self.phase, Phase::Down { .. }) && is_wanted).then_some(self.failure)
    }

    /// Returns true if a check has the outcome of the previous one, and changes nothing about the
    /// server's health.
    pub(crate) fn keeps_health(&self, report: &CheckReport) -> bool {
        let is_repeated = |(last, _): &(CheckReport, Instant)| {
            (last.outcome, last.service) == (report.outcome, report.service)
        };
        let is_steady = match report.outcome.evidence() {
            Some(Evidence::Passed) => self.phase == Phase::UP && self.failing_tests.is_empty(),
            // Until the overload, each timeout of the service port is a step towards it.
            Some(Evidence::Failed) => {
                self.phase == Phase::DOWN
                    && !self.fails_with_all
                    && (report.outcome != Outcome::ServicePortTimeout
                        || self.suspicion.is_overloaded())
            }
            None => false,
        };
        is_steady
            && !may_demote(report)
            && self.last_check.as_ref().is_some_and(is_repeated)
            && !self.is_overdue
            && !self.circuit.is_tripped()
            && self
                .last_watch_message
                .is_none_or(|received| received <= report.began)
    }

    /// Stores whether a passed check has only met `last_resort`, or shows that new logins hang. That only
    /// counts if the logins of another server work.
    pub(crate) fn record_impairment(
        &mut self,
        now: Instant,
        report: &CheckReport,
        other_logins_work: bool,
    ) {
        self.is_last_resort = report.outcome == Outcome::LastResort;
        let is_impaired = may_demote(report) && (self.is_last_resort || other_logins_work);
        let since = self.impaired_since.unwrap_or(now);
        self.impaired_since = is_impaired.then_some(since);
        if is_impaired && now >= since + FAILURE_TIME {
            self.last_demoted = Some(now);
        }
    }

    /// Returns true if a server without a role has been impaired for so long that another server
    /// should get its writes. The lock of a backup desyncs a Galera node for a shorter time.
    pub(crate) fn is_demoted(&self) -> bool {
        self.impaired_since.is_some() && self.last_demoted >= self.impaired_since
    }

    /// Returns true if its last answer only says that it does not lead.
    pub(crate) fn only_follows(&self) -> bool {
        let last_check = self.last_check.as_ref();
        last_check.is_some_and(|(report, _)| report.only_denies_leading())
    }

    /// Counts a failed check, and stores what it shows.
    pub(crate) fn count_failed_check(&mut self, now: Instant, report: &CheckReport) {
        self.failed_checks += 1;
        self.failure = row_of_failure(report);
        let first = || (report.clone(), now);
        self.first_failed_check.get_or_insert_with(first);
    }

    /// Returns the role that a passed check has confirmed, whatever its verdict is.
    pub(crate) fn role(&self) -> Role {
        self.answer
            .as_ref()
            .map_or(Role::Unknown, |answer| answer.confirmed)
    }

    /// Returns its last report, unless a later check has got none.
    pub(crate) fn present_role(&self) -> Option<&RoleReport> {
        let answer = self
            .answer
            .as_ref()
            .filter(|answer| answer.age == Age::Latest);
        answer.map(|answer| &answer.report)
    }

    /// Returns true if it has its role from the previous agent, and has not answered yet.
    pub(crate) fn is_adopted(&self) -> bool {
        self.answer
            .as_ref()
            .is_some_and(|answer| answer.age == Age::Assumed)
    }

    /// Returns true if its open connections may still work, even if it is DOWN. Only an elected
    /// leader steps down by reporting no role: Patroni has none while it starts, and MySQL while it is
    /// read-only. But the position of a running leader never falls.
    pub(crate) fn may_serve(&self, is_elected: bool, leader_position: Option<u64>) -> bool {
        let has_denied = self.present_role().is_some_and(|report| match report.role {
            Role::Leader => false,
            Role::Replica => true,
            Role::Unknown => {
                is_elected || report.position.is_some() && report.position < leader_position
            }
        });
        !matches!(self.phase, Phase::Down { .. }) || !has_denied
    }

    /// Returns what the server may be used for.
    pub fn usability(&self) -> Usability {
        self.usability_in(self.phase)
    }

    /// Returns what the server could be used for with this health.
    pub(crate) fn usability_in(&self, phase: Phase) -> Usability {
        let in_cluster = self.verdict.usability;
        match (phase, &self.agent_check.operating, self.admin()) {
            _ if in_cluster == Usability::Down => Usability::Down,
            (Phase::Down { .. }, ..) | (_, OperationalState::Down(_), _) => Usability::Down,
            (_, _, AdminState::Maint) => Usability::Maint,
            (_, _, AdminState::Drain) => Usability::Draining,
            (Phase::Unchecked, ..) => Usability::Unchecked,
            (Phase::Up { .. }, ..)
                if self.agent_check.share.is_zero() || self.server.weight == 0 =>
            {
                Usability::NoWeight
            }
            (Phase::Up { .. }, ..) => in_cluster,
        }
    }

    /// Returns the administrative state that the operator has set or that the agent check reports,
    /// whichever is stricter.
    pub fn admin(&self) -> AdminState {
        self.server.admin.max(self.agent_check.admin)
    }

    /// Returns the state in HAProxy's terms.
    pub fn state(&self) -> ServerState {
        match (self.admin(), self.usability()) {
            (AdminState::Maint, _) => ServerState::Maint,
            (_, Usability::Down) if self.is_withdrawn() => ServerState::Maint,
            (_, Usability::Down | Usability::Unchecked) => ServerState::Down,
            (_, Usability::Maint) => ServerState::Maint,
            // Scripts for HAProxy wait for UP after they have enabled a server, whatever its weight.
            (_, Usability::NoWeight) if self.server.weight == 0 => ServerState::Up,
            (_, Usability::Draining | Usability::NoWeight) => ServerState::Drain,
            (_, Usability::Up)
                if self.circuit.is_tripped()
                    || self.suspicion.is_overloaded()
                    || self.is_full() =>
            {
                ServerState::Down
            }
            (_, Usability::Up) if self.server.is_leaving => ServerState::Drain,
            (_, Usability::Up) => ServerState::Up,
        }
    }

    /// Returns true if its checks only fail because an operator has told it to refuse reads.
    fn is_withdrawn(&self) -> bool {
        let last = self.last_check.as_ref().map(|(report, _)| report);
        self.verdict.usability != Usability::Down
            && last.is_some_and(|it| {
                !it.outcome.passed() && it.role.as_ref().is_some_and(|role| role.is_withdrawn)
            })
    }

    /// Returns the action that sets the interval of its checks.
    pub(crate) fn set_check_interval(&self, pool: &PoolName) -> Action {
        Action::SetCheckInterval {
            pool: pool.clone(),
            server: self.server.name.clone(),
            interval: self.check_interval,
        }
    }

    /// Selects the interval of its checks. `has_leader` is false if the pool needs a leader and has
    /// none. `is_awaited` is true if connections wait, and this server may be the next leader.
    pub(crate) fn select_check_interval(
        &self,
        has_leader: bool,
        is_awaited: bool,
    ) -> CheckInterval {
        let refuses_check_port =
            |(report, _): &(CheckReport, Instant)| report.only_check_port_refuses();
        let is_rejected = |(report, _): &(CheckReport, Instant)| report.outcome.is_rejection();
        match self.phase {
            // More checks would only add lines to the server's log.
            _ if self.last_check.as_ref().is_some_and(is_rejected) => CheckInterval::Normal,
            _ if is_awaited => CheckInterval::Queue,
            _ if !has_leader => CheckInterval::Fast,
            // Only the check port refuses connections, and the service port still accepts clients.
            // Keep the normal interval, so that the server is not marked DOWN sooner.
            Phase::Up { .. } if self.last_check.as_ref().is_some_and(refuses_check_port) => {
                CheckInterval::Normal
            }
            Phase::Up { .. } if self.suspicion.has_full_backlog() => CheckInterval::Fast,
            Phase::Unchecked | Phase::Up { failures: 0 } => CheckInterval::Normal,
            Phase::Down { passes: 0 } => CheckInterval::Down,
            Phase::Up { .. } | Phase::Down { .. } => CheckInterval::Fast,
        }
    }

    /// Returns why a server has its new state: the code of the check, if a check was the cause, and
    /// details.
    pub(crate) fn state_reason(&self, state: ServerState) -> (&'static str, String) {
        match (&self.last_check, &self.agent_check.operating) {
            _ if self.server.admin != AdminState::Ready && state != ServerState::Down => {
                ("", "set by an operator".to_owned())
            }
            _ if self.is_withdrawn() => ("", "it has the tag noloadbalance".to_owned()),
            (_, OperationalState::Down(why)) => ("", format!("its agent reports {why}")),
            _ if self.server.is_leaving && state == ServerState::Drain => ("", LEAVING.to_owned()),
            _ if self.circuit.is_tripped() => ("", "too many client connections failed".to_owned()),
            (Some((report, _)), OperationalState::Up) => {
                let first = self.first_failure().map(|(first, _)| {
                    let (code, detail) = (first.outcome.code(), &first.detail);
                    format!("; first failure: {code} {detail}")
                });
                let detail = report.detail.clone() + &first.unwrap_or_default();
                (report.outcome.code().word(), detail)
            }
            (None, OperationalState::Up) => ("", String::new()),
        }
    }
}

fn may_demote(report: &CheckReport) -> bool {
    (report.outcome == Outcome::LastResort || report.shows_hanging_login()) && report.role.is_none()
}
