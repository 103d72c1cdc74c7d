//! Stores what a server says about its role, from checks and from watch messages.
//!
//! Only a passed check can confirm that a server leads. A failed check or a watch message can
//! only withdraw this claim.

use std::time::Instant;

use super::Pool;
use crate::event::{CheckReport, Identity, Role, RoleReport};
use crate::record::Promotion;
use crate::verdict::answer::{Age, Answer};

impl Pool {
    /// Computes the lag of a replica that only reports its position. The leader's position is from an
    /// earlier check, so the time between the two checks never counts as lag.
    pub(super) fn add_lag(&mut self, index: usize, report: &mut CheckReport) {
        let Some(role) = &mut report.role else { return };
        match (role.role, role.position) {
            (Role::Leader, Some(_)) if self.is_leader(index) => {
                self.leader_position = role.position
            }
            // Patroni refuses the role of a replica that lags, but still reports its position.
            (Role::Replica | Role::Unknown, Some(position))
                if role.lag.is_none()
                    && (role.role == Role::Replica
                        || self.evidence() == Some(lb_config::Evidence::Lock)) =>
            {
                let is_comparable = report.identity.cluster == self.record.cluster;
                let leader = self.leader_position.filter(|_| is_comparable);
                role.lag = Some(leader.unwrap_or(0).saturating_sub(position));
            }
            _ => {}
        }
    }

    /// Returns true if a server gets reads because of `role.follower_status`, but only counts as a server
    /// that denies leading. Without Raft, a stale primary gives the same answer while it starts.
    fn only_selects_reader(&self, report: &CheckReport) -> bool {
        report.presumes_replica() && !self.is_raft()
    }

    /// Returns the role in which a server may be used if it has passed the check with this `answer`.
    pub(super) fn role_to_confirm(&self, report: &CheckReport, answer: &RoleReport) -> Role {
        match self.only_selects_reader(report) {
            true => Role::Replica,
            false => answer.role,
        }
    }

    /// Returns the answer in a check, if it has one.
    pub(super) fn answer_in(&self, index: usize, report: &CheckReport) -> Option<RoleReport> {
        let has_identity = report.outcome.passed() || report.identity != Identity::default();
        let without_role =
            (self.is_cluster() && !self.has_roles() && has_identity).then(RoleReport::default);
        let mut answer = report.role.clone().or(without_role)?;
        let is_shared = || {
            let mut members = self.members.iter().enumerate();
            members
                .any(|(other, member)| other != index && member.last_denial == report.http_status)
        };
        if self.only_selects_reader(report) {
            answer.role = Role::Unknown;
        }
        // An overloaded leader can give the followers' status once. If that counted as following, its
        // next claim would look like a new election.
        let only_denies = answer.role == Role::Replica && answer.may_follow;
        if only_denies && self.members[index].may_be_passing_error(report) {
            (answer.role, answer.is_error) = (Role::Unknown, true);
            return Some(answer);
        }
        answer.is_error =
            answer.role == Role::Unknown && self.members[index].is_error(report, is_shared);
        Some(answer)
    }

    /// Stores the answer in a check. Returns the servers that need another check.
    pub(super) fn record_checked_answer(
        &mut self,
        now: Instant,
        index: usize,
        report: &CheckReport,
    ) -> Vec<usize> {
        let (role, member) = (self.answer_in(index, report), &mut self.members[index]);
        member.company.record_check(report);
        // Without checks, a restart leaves no trace.
        member.has_restarted |= report.service_port_refuses()
            || now > member.last_checked + self.settings.report_lifetime;
        // The next agent must not take the same restart for a promotion.
        if let Some(word) = self.record.servers.get_mut(&member.server.name)
            && member.has_restarted
        {
            word.promotion = Promotion::Unknown;
        }
        // A watch message that arrived after the check began may be newer than its answer.
        let is_outdated = member
            .last_watch_message
            .is_some_and(|received| report.began < received);
        let Some(role) = role else {
            if let Some(answer) = member
                .answer
                .as_mut()
                .filter(|answer| answer.age == Age::Latest)
                && report.outcome.evidence().is_some()
                && !is_outdated
            {
                (answer.age, self.leadership.changed_at) = (Age::Earlier, now);
            }
            return Vec::new();
        };
        let mut servers_to_check = self.possible_leaders(index, &role);
        let (member, passed_role) = (&self.members[index], self.role_to_confirm(report, &role));
        if is_outdated
            && !member.answer.as_ref().is_some_and(|answer| {
                answer.repeats(&role, &answer.identity) && answer.confirmed == passed_role
            })
        {
            servers_to_check.push(index);
        }
        if is_outdated {
            let term = member.answer.as_ref().and_then(|answer| answer.report.term);
            if role.term > term {
                self.record_late_answer(now, index, role);
            } else if let Some(answer) = &mut self.members[index].answer {
                answer.confirmed =
                    answer.confirmed_after(&RoleReport { term: None, ..role }, false);
            }
            return servers_to_check;
        }
        if report.outcome.passed() {
            let fall = self.thresholds(&member.server).fall;
            // Also clears the lag of a server that no longer reports it.
            self.members[index].lag = role.lag;
            self.members[index].record_tests(&role.passed_tests, fall);
        }
        let confirmed = report.outcome.passed().then_some(passed_role);
        self.store_answer(
            (report.began, now),
            index,
            (role, report.identity.clone()),
            confirmed,
        );
        let has_shown_role = report.outcome.passed() && !self.only_selects_reader(report);
        self.record_word(index, has_shown_role);
        servers_to_check
    }

    /// Stores the role in a watch message. Returns the servers that need a check.
    pub(super) fn record_watched_answer(
        &mut self,
        now: Instant,
        index: usize,
        role: RoleReport,
    ) -> Vec<usize> {
        let member = &self.members[index];
        let is_known = |answer: &Answer| {
            (answer.confirmed, answer.report.role, answer.report.term)
                == (role.role, role.role, role.term)
        };
        if member.answer.as_ref().is_some_and(is_known) {
            return Vec::new();
        }
        // A message has no identity, and the host of a server that was DOWN may have another use.
        if self.record.cluster.is_some() && !member.phase.is_up() {
            return vec![index];
        }
        let mut servers_to_check = self.possible_leaders(index, &role);
        servers_to_check.push(index);
        self.record_late_answer(now, index, role);
        servers_to_check
    }

    /// Stores a report that may be older than the last one, and confirms nothing.
    fn record_late_answer(&mut self, now: Instant, index: usize, role: RoleReport) {
        let is_newer = self.is_newer_claim(index, &role);
        let answer = self.members[index].answer.as_ref();
        let identity = answer
            .map(|answer| answer.identity.clone())
            .unwrap_or_default();
        self.store_answer((now, now), index, (role, identity), None);
        if is_newer {
            self.record_word(index, false);
        }
    }

    /// Replaces the answer of a server. `confirmed` is its role if a passed check has shown it.
    fn store_answer(
        &mut self,
        (asked, now): (Instant, Instant),
        index: usize,
        (mut report, identity): (RoleReport, Identity),
        confirmed: Option<Role>,
    ) {
        let has_writes = self.is_leader(index);
        let member = &mut self.members[index];
        let old_id = member
            .answer
            .as_ref()
            .and_then(|old| old.identity.server.as_ref());
        member.has_restarted |= old_id
            .zip(identity.server.as_ref())
            .is_some_and(|(old, new)| old != new);
        let is_reinstated =
            report.role == Role::Leader && report.term.is_none() && self.would_claim_anew(index);
        let member = &mut self.members[index];
        let old = member.answer.take();
        member.lag = report.lag.or(member.lag);
        if let Some(old) = &old {
            // No other server can have won the leader's own newer term, so one failed check must not
            // stop its writes.
            if has_writes && confirmed.is_none() && report.role == Role::Leader {
                report.term = old.report.term;
            }
        }
        if let Some(word) = self
            .record
            .servers
            .get_mut(&member.server.name)
            .filter(|_| is_reinstated)
        {
            word.standing.recover();
        }
        let confirmed = confirmed.or(old
            .as_ref()
            .map(|old| old.confirmed_after(&report, has_writes)));
        let mut ascent = old.as_ref().map(|old| old.ascent).unwrap_or_default();
        if member.has_restarted {
            ascent.replicated = None;
        }
        // The first checks show one moment, in whichever order their answers arrive.
        let is_first = member.is_unchecked() && !self.leadership.first_checks_done;
        let arrival = if is_first {
            self.leadership.created_at
        } else {
            now
        };
        let since = old
            .filter(|old| old.repeats(&report, &identity))
            .map(|old| old.since);
        if since.is_none() {
            self.leadership.changed_at = now;
        }
        member.answer = Some(Answer {
            ascent: ascent.after(&report, asked, now),
            report,
            identity,
            confirmed: confirmed.unwrap_or_default(),
            age: Age::Latest,
            asked,
            since: since.unwrap_or(arrival),
        });
    }

    /// Returns true if a claim without a term would show that the server has been promoted again.
    fn would_claim_anew(&self, index: usize) -> bool {
        let member = &self.members[index];
        let denial = member
            .present_role()
            .filter(|last| last.role == Role::Unknown && !last.is_error);
        match self.is_raft() {
            // No Raft node starts as the leader, and its election can fall between two checks.
            true => denial.is_some() || member.has_restarted && !self.is_working(),
            // A stale primary has no role either while it starts.
            false => denial.is_some_and(|last| !last.may_follow) && !member.has_restarted,
        }
    }

    /// Returns the servers that may be the leader named in `role`, or none if the previous report
    /// of `reporter` already named this leader.
    ///
    /// If no server is known by that name, the leader may be any server without a known node ID.
    fn possible_leaders(&self, reporter: usize, role: &RoleReport) -> Vec<usize> {
        let previous = self.members[reporter]
            .present_role()
            .and_then(|role| role.leader.as_ref());
        let Some(leader) = role
            .leader
            .as_ref()
            .filter(|&leader| previous != Some(leader))
        else {
            return Vec::new();
        };
        let node = |index: usize| match index == reporter {
            true => role.node_id.as_deref(),
            false => self
                .record
                .servers
                .get(&self.members[index].server.name)?
                .node
                .as_deref(),
        };
        let has_name = |index: usize| {
            node(index).unwrap_or(self.members[index].server.name.as_str()) == leader
        };
        let is_known = (0..self.members.len()).any(has_name);
        let may_lead = |index| {
            if is_known {
                has_name(index)
            } else {
                node(index).is_none()
            }
        };
        (0..self.members.len())
            .filter(|&index| index != reporter && may_lead(index))
            .collect()
    }
}
