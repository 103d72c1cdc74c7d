//! Why a server of the pool gets no new connections of a service: a predicate for each [`Cause`].

use lb_common::tables::target::TargetId;
use lb_config::{AdminState, Algorithm, ConnectionAction, Evidence, Route, Service};

use crate::agent::Agent;
use crate::event::Role;
use crate::fate::{Cause, Row, Situation};
use crate::pool::Pool;
use crate::pool::member::Member;
use crate::pool::route::{self, RouteCandidate, Usability};
use crate::verdict::{Link, Reason};

/// A server of the pool, as one service sees it.
pub(super) struct Target<'a> {
    agent: &'a Agent,
    id: TargetId,
    service: &'a Service,
    pool: &'a Pool,
    member: &'a Member,
    /// The place of the server in the pool, and in `candidates`.
    index: usize,
    candidates: Vec<RouteCandidate>,
}

impl<'a> Target<'a> {
    /// Returns the target `id`, whose server has this `index` in the pool.
    pub(super) fn new(
        agent: &'a Agent,
        id: TargetId,
        service: &'a Service,
        pool: &'a Pool,
        index: usize,
    ) -> Self {
        Self {
            agent,
            id,
            service,
            pool,
            member: &pool.members[index],
            index,
            candidates: candidates_for_open_connections(service, pool),
        }
    }

    /// Adds the causes to a situation that has none yet.
    pub(super) fn find_causes(&self, situation: &mut Situation) {
        if self.may_be_in_right_cluster() {
            return;
        }
        situation.down = self.why_down(situation);
        let flaw = self.flaw();
        let causes = [
            self.is_over_limit(situation, flaw)
                .then_some(Cause::OverLimit),
            self.is_known_not_to_lead().then_some(Cause::NotLeader),
            self.has_abandoned_data(situation)
                .then_some(Cause::Replaced),
            self.has_missed_election(situation).then_some(Cause::CutOff),
            flaw,
            self.is_lagging_rival(flaw).then_some(Cause::Unsuited),
            (self.is_disconnected_alone() || self.lacks_a_leader()).then_some(Cause::Disconnected),
            self.has_lost_its_leader().then_some(Cause::LostItsLeader),
            self.drain(),
        ];
        situation.causes.extend(causes.into_iter().flatten());
    }

    fn candidate(&self) -> &RouteCandidate {
        &self.candidates[self.index]
    }

    fn needs_leader(&self) -> bool {
        self.service.route == Route::Leader
    }

    /// Returns true if the clients need no leader, and no row for a server that is DOWN applies.
    fn serves_readers(&self) -> bool {
        !self.needs_leader() && !self.is_down()
    }

    fn is_down(&self) -> bool {
        matches!(self.member.usability(), Usability::Down | Usability::Maint)
    }

    /// Returns true for a working server that is refused as a stranger, before a leader has confirmed
    /// that. Its cluster may turn out to be the right one, so its readers stay.
    fn may_be_in_right_cluster(&self) -> bool {
        self.member.verdict.is_provisional
            && self.candidate().role != Role::Leader
            && !self.needs_leader()
            && self.member.admin() == AdminState::Ready
            && self.member.phase.is_up()
    }

    /// Returns true while a new agent cannot know whether the server leads. The tables of the previous
    /// agent do not show a leader that was drained or paused.
    fn may_be_hidden_leader(&self) -> bool {
        let is_withheld = self.member.server.drain.is_some() || self.service.pause.is_some();
        is_withheld
            && self.pool.leader().is_none()
            && self.pool.is_starting()
            && !self.member.verdict.has_lost()
    }

    /// Returns true for a replaced leader whose clients have another server to go to.
    fn is_former_leader(&self, situation: &Situation) -> bool {
        situation.has_successor && self.pool.is_deposed(self.member)
    }

    /// Returns true if writers are on a server that does not lead. Their writes would fail or be lost.
    fn is_known_not_to_lead(&self) -> bool {
        self.needs_leader() && self.candidate().role != Role::Leader && !self.may_be_hidden_leader()
    }

    /// Returns true if readers are on a replaced leader of a system without elections. It has its own
    /// history until an operator or a daemon rebuilds it.
    fn has_abandoned_data(&self, situation: &Situation) -> bool {
        self.serves_readers()
            && self.is_former_leader(situation)
            && self.pool.evidence() != Some(Evidence::Election)
    }

    /// Returns true if readers are on a former leader that still claims to lead after an election. A
    /// server in touch with its cluster follows its successor within a moment, so this has a grace time.
    fn has_missed_election(&self, situation: &Situation) -> bool {
        self.serves_readers()
            && self.is_former_leader(situation)
            && self.pool.evidence() == Some(Evidence::Election)
            && self.member.verdict.has_lost()
            && self.service.on_change == ConnectionAction::MoveIdle
    }

    /// Returns true if readers are on a leader that an election has replaced. If it has last reported no
    /// role, it may have voted for its successor, whose answer has only arrived before its own.
    fn may_follow_soon(&self, situation: &Situation) -> bool {
        !self.needs_leader()
            && self.is_former_leader(situation)
            && self.pool.evidence() == Some(Evidence::Election)
    }

    /// Returns true if idle sessions may leave a lagging replica early. The lag must be measured, and the
    /// server must report its sessions, so that a spike cuts no transaction. Another replica must take
    /// them: on the leader, a pool in use would stay for good, because it is never silent for long.
    fn is_over_limit(&self, situation: &Situation, flaw: Option<Cause>) -> bool {
        // With `on_down`, that setting decides about a server that is DOWN.
        let is_down_by_lag = situation.down == Some(Cause::Lags) && self.service.on_down.is_none();
        let lags = flaw == Some(Cause::Lags) || is_down_by_lag;
        lags && self.service.on_change == ConnectionAction::MoveIdle
            && situation.reports_work
            && situation.has_other_replica
            && self.pool.is_over_limit(self.member)
    }

    /// Returns true for an outdated server that claims to lead. It also has the wrong role, and still
    /// has it if it gets the writes, so the clock for that must already run.
    fn is_lagging_rival(&self, flaw: Option<Cause>) -> bool {
        let answer = self.member.answer.as_ref();
        let claims = answer.is_some_and(|answer| answer.report.role == Role::Leader);
        claims && flaw == Some(Cause::Lags)
    }

    /// Returns true if readers are on a replica that receives no data from a working leader. If none of
    /// several replicas does, the fault is more likely the leader's, so their sessions are not moved to it.
    fn is_disconnected_alone(&self) -> bool {
        let members = &self.pool.members;
        let is_current = |member: &Member| member.verdict.reason == Reason::Follows(Link::Current);
        self.serves_readers()
            && self.member.verdict.reason == Reason::Follows(Link::Disconnected)
            && self.pool.is_working()
            && (members.len() <= 2 || members.iter().any(is_current))
    }

    /// Returns true if readers are on a node that is the last resort because it has no leader. If that
    /// lasts while other nodes get the reads, it is cut off, and its data gets old.
    fn lacks_a_leader(&self) -> bool {
        self.serves_readers()
            && self.member.is_last_resort
            && !self.member.only_follows()
            && self.candidate().role != Role::Leader
            && self.pool.evidence() == Some(Evidence::Election)
    }

    /// Returns true if writers have stayed on a follower, and the leader has failed since. The follower
    /// would hold their writes until its own timeout, while new connections wait for the next leader.
    fn has_lost_its_leader(&self) -> bool {
        let mut failures = self.pool.failures_of_leaders();
        self.service.route == Route::LeaderFirst
            && matches!(self.service.on_down, None | Some(ConnectionAction::Reset))
            && self.candidate().role != Role::Leader
            && !self.is_down()
            && failures.any(|at| self.agent.draining.has_left_before(self.id, at))
    }

    /// Returns the cause if an operator, the cluster or the agent check drains the server.
    fn drain(&self) -> Option<Cause> {
        let is_drained = self.member.admin() == AdminState::Drain
            || self.candidate().usability == Usability::Draining;
        let timeout = self.service.drain_timeout;
        is_drained.then(|| match self.member.server.drain {
            // The time of `lb drain` counts from the command, even across a restart of the agent.
            Some(drain) => Cause::Drained(drain.since + drain.deadline.unwrap_or(timeout)),
            None => Cause::Removed(timeout),
        })
    }

    /// Returns why the service prefers other servers to a working one, apart from a drain or its weight.
    /// `None`: it does not work, or the reason is temporary, such as a missing network route.
    fn flaw(&self) -> Option<Cause> {
        let works = self.member.phase.is_up() && self.member.verdict.usability == Usability::Up;
        if !works || self.is_down() || self.may_be_hidden_leader() {
            return None;
        }
        let is_passed_over = self.is_passed_over();
        if is_passed_over && self.member.is_demoted() {
            return Some(Cause::Demoted);
        }
        if self.suits_route() {
            return (is_passed_over && self.has_lost_its_turn()).then_some(Cause::Unsuited);
        }
        if self.candidate().is_outdated {
            return Some(Cause::Lags);
        }
        Some(Cause::Unsuited)
    }

    /// Returns true if the route would select the server without its drain, and with a weight.
    fn suits_route(&self) -> bool {
        let mut candidates = self.candidates.clone();
        candidates[self.index].usability = Usability::Up;
        route::select_servers(self.service.route, &candidates).contains(&self.candidate().server)
    }

    /// Returns true if the service uses one server at a time, and that is another one. The same server
    /// may get the new connections on another path.
    fn is_passed_over(&self) -> bool {
        let address = self.service.server_address(self.candidate().server);
        let spec = self.agent.planner.spec(&self.service.listen);
        let mut servers = spec.into_iter().flat_map(|spec| &spec.servers);
        self.service.algorithm == Algorithm::First
            && servers.any(|server| server.usable && server.server != address)
    }

    /// Returns true if the clients of a server that is passed over must follow the new connections. A
    /// drain has its own cause, and without a fault, the choice may only be that of another balancer or
    /// of a previous agent.
    fn has_lost_its_turn(&self) -> bool {
        let is_withheld = self.candidate().usability != Usability::Up;
        let is_faultless = self.service.on_change == ConnectionAction::Move
            && self
                .agent
                .is_replaced_without_fault(self.service, self.id, self.member);
        !is_withheld && !is_faultless
    }

    /// Returns why the server is DOWN or in MAINT.
    fn why_down(&self, situation: &Situation) -> Option<Cause> {
        let (pool, member) = (self.pool, self.member);
        match member.usability() {
            Usability::Down => {}
            Usability::Maint => return Some(Cause::Down(Row::Drained)),
            _ => return None,
        }
        let only_lags = !self.needs_leader() && pool.only_lags(member);
        Some(match member.sole_failure() {
            None if member.verdict.usability == Usability::Down => Cause::Down(Row::Lost),
            None => Cause::Down(Row::Unfit),
            Some(Row::Unfit) if self.may_follow_soon(situation) => Cause::CutOff,
            Some(_) if self.is_former_leader(situation) => Cause::Down(Row::Lost),
            Some(row) if member.fails_with_all => Cause::AllFail(row),
            Some(Row::Refuses) => Cause::Refuses,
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
}

/// Returns the servers without the states that only stop new connections: an open circuit breaker,
/// and a doubt about the leader's role.
fn candidates_for_open_connections(service: &Service, pool: &Pool) -> Vec<RouteCandidate> {
    let mut candidates = pool.candidates_with(|member| member.may_pass_test_of(service));
    // `on_down = "keep"` must not end connections sooner than the default does.
    let may_stay_while_down = matches!(service.on_down, None | Some(ConnectionAction::Keep));
    for candidate in &mut candidates {
        candidate.is_last_choice = false;
        if candidate.suspect_leader
            && (candidate.usability != Usability::Down || may_stay_while_down)
        {
            candidate.role = Role::Leader;
        }
    }
    candidates
}
