//! Gives each draining target the rule by which its connections are closed.

use std::sync::Arc;
use std::time::Instant;

use lb_api::BusySessions;
use lb_common::tables::target::TargetId;
use lb_config::{Mode, QuietTime, Service};

use super::explain::why_unused;
use crate::action::{Action, Notice};
use crate::agent::Agent;
use crate::durations::COMMAND_WAIT;
use crate::fate::{Cause, Clock, Closing};
use crate::pool::Pool;
use crate::pool::member::Member;
use crate::pool::route::RouteCandidate;
use crate::sessions::{CloseRule, Question};

impl Agent {
    /// Adds an action if the targets or their rules have changed.
    pub(super) fn update_close_rules(&mut self, now: Instant, actions: &mut Vec<Action>) {
        let rules = self.draining.ending().filter_map(|(id, _)| {
            let clocks = self.draining.closing(id);
            let rules = clocks.filter_map(|clock| self.rule_of_cause(id, clock));
            Some((id, rules.reduce(CloseRule::or)?))
        });
        let rules = rules.collect();
        let must_wait = self.config.peers.is_some() && now < self.started + COMMAND_WAIT;
        if let Some(old) = Arc::make_mut(&mut self.draining).set_close_rules(rules, must_wait) {
            let rules = self.draining.close_rules().clone();
            let new = self.draining.ending().filter(|(id, deadline)| {
                deadline.is_none() && rules.contains_key(id) && !old.contains_key(id)
            });
            actions.extend(
                new.filter_map(|(id, _)| self.notice_of_move(id))
                    .map(Action::Notice),
            );
            actions.push(Action::CloseSessions(rules));
        }
    }

    fn rule_of_cause(&self, id: TargetId, clock: &Clock) -> Option<CloseRule> {
        let (quiet_time, question) = (self.quiet_time(id)?, self.question(id).ok());
        let rule = match clock.fate.closing {
            Closing::AllButWork => return CloseRule::unfit(quiet_time, question),
            Closing::Quiet => return CloseRule::stale(quiet_time, question),
            Closing::Idle => CloseRule::new(quiet_time, question, clock.end())?,
        };
        Some(match clock.fate.cause {
            Cause::OverLimit => rule.without_timer(),
            Cause::Paused(_) => rule.for_pause(clock.since),
            Cause::Unsuited | Cause::Demoted if clock.end().is_none() => rule.unhurried(),
            _ => rule,
        })
    }

    /// Returns the rule for the connections of a target in a drain without a deadline.
    pub fn close_rule(&self, id: TargetId) -> Option<CloseRule> {
        CloseRule::new(self.quiet_time(id)?, self.question(id).ok(), None)
    }

    /// Returns true if the server of a target is asked for its work, and the other connections can be
    /// closed one by one. That needs the server's replies.
    pub(super) fn reports_work(&self, id: TargetId) -> bool {
        let target = self.installed.targets.get(&id);
        target.is_some_and(|it| !matches!(it.mode, Mode::Dsr | Mode::Ipip))
            && self.quiet_time(id) != Some(QuietTime::Off)
            && self.question(id).is_ok()
    }

    /// Returns the event for a move. Without it, nobody could tell why a session has ended.
    fn notice_of_move(&self, id: TargetId) -> Option<Notice> {
        let (service, pool, member, candidate) = self.server_of_target(id)?;
        // Reads have no sessions to move.
        (!service.is_for_reads()).then(|| Notice::Move {
            service: service.name.without_address(),
            pool: pool.name.clone(),
            server: member.server.name.clone(),
            reason: why_unused(service, true, (member, &candidate)),
        })
    }

    pub(super) fn server_of_target(
        &self,
        id: TargetId,
    ) -> Option<(&Service, &Pool, &Member, RouteCandidate)> {
        let target = self.installed.targets.get(&id)?;
        let (service, pool) = self.service_of_target(target)?;
        let candidates = pool.candidates_with(|member| member.passes_test_of(service));
        let mut servers = pool.members.iter().zip(candidates);
        let (member, candidate) =
            servers.find(|(_, it)| service.server_address(it.server) == target.server)?;
        Some((service, pool, member, candidate))
    }

    fn quiet_time(&self, id: TargetId) -> Option<QuietTime> {
        let service = self.installed.targets.get(&id)?.service;
        Some(match self.service_by_id(service) {
            Some((service, _)) => service.quiet_time,
            None => self.services.records().get(&service)?.quiet_time,
        })
    }

    /// Returns the question for the sessions of a target, or why there is none.
    pub(super) fn question(&self, id: TargetId) -> Result<Question, &'static str> {
        let found = self.installed.targets.get(&id).and_then(|target| {
            let name = match self.service_by_id(target.service) {
                Some((service, _)) => &service.pool,
                None => self
                    .services
                    .records()
                    .get(&target.service)?
                    .pool
                    .as_ref()?,
            };
            Some((target, self.config.pools.get(name)?))
        });
        let (target, pool) = found.ok_or("the pool was removed")?;
        pool.session_question()?;
        Ok(Question {
            pool: pool.name.clone(),
            server: target.server,
            sees_client: pool.send_proxy.is_some(),
        })
    }

    /// Returns what is known about the sessions of a target without an answer of its server.
    pub fn unasked_sessions(&self, id: TargetId) -> BusySessions {
        let problem = match self.question(id) {
            Ok(_) if self.quiet_time(id) == Some(QuietTime::Off) => Some("quiet_time is \"0s\""),
            question => question.err(),
        };
        BusySessions {
            problem: problem.map(str::to_owned),
            ..BusySessions::default()
        }
    }
}
