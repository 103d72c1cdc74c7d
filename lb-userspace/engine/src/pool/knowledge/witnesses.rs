//! A term lasts as long as it has a witness. The highest such term is the fence: a server that
//! claims to lead in a lower term is deposed.

use std::time::Duration;

use lb_config::{Evidence, Origin};

use crate::event::{CheckReport, Role};
use crate::leader::claim::Claim;
use crate::pool::Pool;
use crate::pool::knowledge::Exclusion;
use crate::pool::member::Member;
use crate::record::{Membership, Witness, Word};

/// How long all checks of a server must contradict the record. A late answer, or one from a server
/// that is still starting, must withdraw nothing.
pub(super) const STEADY_TIME: Duration = Duration::from_secs(2);

impl Pool {
    /// Makes a server the witness of the term in its claim, if that term can depose a leader.
    ///
    /// Terms of servers without a role are ignored. In Raft without PreVote, a node that is
    /// isolated from its cluster increments its own term. That must not remove a leader that a
    /// majority follows.
    pub(in crate::pool) fn record_term(&mut self, index: usize, claim: Claim) {
        self.leader_state.has_read_term |= matches!(claim, Claim::Leader { term: Some(_) });
        let term = match claim {
            Claim::Leader { term } => term,
            Claim::Replica { term } if self.evidence() == Some(Evidence::Election) => term,
            Claim::Replica { .. } | Claim::Adopted | Claim::Unknown => None,
        };
        let member = &self.members[index];
        let word = self.word(member);
        let is_outside = word.is_some_and(|word| self.record.is_foreign(word))
            || member.exclusion == Some(Exclusion::Unlisted);
        // The witnesses of an epoch are the Sentinels.
        if term > word.and_then(|word| word.term)
            && !is_outside
            && self.record.announcement.is_none()
        {
            let word = self.word_mut(index);
            (word.term, word.since_unix_ms) = (term, None);
        }
    }

    pub(super) fn update_fence(&mut self) {
        for index in 0..self.members.len() {
            self.record_term(index, self.members[index].claim);
        }
        let own = self.record.witness().map(|witness| witness.term);
        self.record
            .hearsay
            .retain(|_, witness| Some(witness.term) > own);
        let hearsay = self
            .record
            .hearsay
            .values()
            .filter(|witness| self.believes(witness));
        let witnesses = hearsay.copied().chain(self.record.witness());
        let epoch = self
            .record
            .announcement
            .map(|announcement| announcement.term);
        let fence = witnesses.map(|witness| witness.term).max().max(epoch);
        self.leader_state.terms.set_fence(fence);
    }

    /// The leader of the previous agent needs no check to be deposed: it is enough that another
    /// server leads in a newer term than the stored one.
    pub(in crate::pool) fn withdraw_adopted_claim(&mut self) {
        let Some(index) = self
            .members
            .iter()
            .position(|member| member.claim == Claim::Adopted)
        else {
            return;
        };
        let stored = self.word(&self.members[index]).and_then(|word| word.term);
        let is_successor = |other: &Member| {
            other.exclusion.is_none()
                && matches!(other.claim, Claim::Leader { term } if term > stored)
        };
        if stored.is_some() && self.members.iter().any(is_successor) {
            self.members[index].claim = Claim::Unknown;
        }
    }

    /// Returns false if this balancer can ask the witness itself, and does not get that term.
    fn believes(&self, witness: &Witness) -> bool {
        let Some(index) = self.index_at(witness.address) else {
            return true;
        };
        let member = &self.members[index];
        let term = member.last_role.as_ref().and_then(|role| role.term);
        let denies = member.has_passed() && term.is_some_and(|term| term < witness.term);
        !denies && !self.leader_state.is_leader(index)
    }

    /// Returns true if a passed check of the server contradicts the record.
    pub(in crate::pool) fn contradicts_record(&self, index: usize, report: &CheckReport) -> bool {
        let member = &self.members[index];
        self.has_lower_term(member, report)
            || self.has_resigned(member, report)
            // A peer's word ends with its connection, so each balancer needs its own record.
            || matches!(member.exclusion, Some(Exclusion::Minority | Exclusion::Split))
                && !self.word(member).is_some_and(|word| word.is_deposed)
    }

    fn has_lower_term(&self, member: &Member, report: &CheckReport) -> bool {
        let term = report.role.as_ref().and_then(|role| role.term);
        let word = self
            .word(member)
            .filter(|word| !self.record.is_foreign(word));
        let is_lower = word.is_some_and(|word| {
            let mut hearsay = self.record.hearsay.values();
            word.term > term
                || hearsay
                    .any(|witness| witness.address == word.address && Some(witness.term) > term)
        });
        is_lower && (term.is_some() || self.checks_find_no_terms())
    }

    /// Returns true if the stored terms seem to come from another check, such as an earlier `query`.
    fn checks_find_no_terms(&self) -> bool {
        let mut members = self.members.iter();
        !self.leader_state.has_read_term
            && members.any(|member| member.claim == Claim::Leader { term: None })
    }

    /// Without terms, the last leader is the witness that its predecessors are deposed.
    fn has_resigned(&self, member: &Member, report: &CheckReport) -> bool {
        report
            .role
            .as_ref()
            .is_some_and(|role| role.role == Role::Replica)
            && self.record.leader.as_ref() == Some(&member.server.name)
            && self.record.words.values().any(|word| word.is_deposed)
    }

    /// Corrects the record if the checks of a server have contradicted it for [`STEADY_TIME`].
    pub(in crate::pool) fn correct_record(&mut self, index: usize, report: &CheckReport) {
        if !report.outcome.passed() || !self.contradicts_record(index, report) {
            self.members[index].contradicts_since = None;
            return;
        }
        let since = *self.members[index]
            .contradicts_since
            .get_or_insert(report.began);
        if report.began < since + STEADY_TIME {
            return;
        }
        self.members[index].contradicts_since = None;
        let member = &self.members[index];
        if self.has_lower_term(member, report) {
            let highest = |pool: &Self| {
                pool.record
                    .hearsay
                    .values()
                    .copied()
                    .chain(pool.record.witness())
                    .map(|witness| witness.term)
                    .max()
            };
            let (before, address) = (highest(self), member.server.address);
            self.word_mut(index).term = None;
            self.record
                .hearsay
                .retain(|_, witness| witness.address != address);
            if highest(self) < before {
                self.record.restarts = self.record.restarts.saturating_add(1);
            }
        } else if self.has_resigned(member, report) {
            self.record
                .words
                .values_mut()
                .for_each(|word| word.is_deposed = false);
        } else if self.is_outnumbered(member, |other| other.last_checked > since) {
            self.word_mut(index).is_deposed = true;
        }
    }

    /// Stores the result of the leader decision.
    pub(in crate::pool) fn record_leader(&mut self) {
        let Some((leader, term)) = self.leader() else {
            return;
        };
        if leader.claim == Claim::Adopted
            || self.record.leader.as_ref() == Some(&leader.server.name)
        {
            return;
        }
        let deposes =
            leader.was_promoted && term.is_none() && self.evidence() == Some(Evidence::Claim);
        let previous = self.record.leader.replace(leader.server.name.clone());
        self.discovery.resume();
        if let Some(word) = previous.and_then(|name| self.record.words.get_mut(&name)) {
            word.is_deposed |= deposes && word.role == Role::Leader;
        }
    }

    /// Returns true if the server's last check shows that the pool's cluster works.
    pub(super) fn shows_working_cluster(&self, index: usize) -> bool {
        let member = &self.members[index];
        let leads = self.leader_state.is_leader(index) || !self.has_roles();
        leads
            && self.is_cluster()
            && member.has_passed()
            && member.exclusion.is_none()
            && self.leader_state.first_checks_done
    }

    /// Returns the term and the membership that a word keeps while the cluster works.
    fn released(&self, member: &Member, word: &Word) -> (Option<u64>, Membership) {
        let leads_outside = member.exclusion == Some(Exclusion::Unlisted)
            && word.cluster.is_none()
            && word.role == Role::Leader
            && member.has_passed();
        let is_standby = || {
            let clusters = word.cluster.as_ref().zip(self.record.cluster.as_ref());
            word.role == Role::Replica
                && clusters.is_some_and(|(own, active)| self.is_standby(own, active))
        };
        match (member.phase.is_up(), member.server.origin, word.membership) {
            _ if self.record.is_foreign(word) && is_standby() => (None, Membership::Unknown),
            // Its last word may be from before a restore.
            (_, _, Membership::Unknown) if self.record.is_foreign(word) && !member.has_passed() => {
                (None, Membership::Unknown)
            }
            _ if self.record.is_foreign(word) || leads_outside => (None, Membership::Stranger),
            (false, Origin::Unlisted, Membership::Member) if !member.has_passed() => {
                (None, Membership::Unknown)
            }
            (false, ..) if member.claim == Claim::Unknown => (None, word.membership),
            _ => (word.term, word.membership),
        }
    }

    /// Returns true if [`Self::release_witnesses`] has something to do.
    pub(in crate::pool) fn can_release_witnesses(&self, index: usize) -> bool {
        let changes = |(name, word): (_, &Word)| {
            self.index_of(name).is_none_or(|other| {
                self.released(&self.members[other], word) != (word.term, word.membership)
            })
        };
        self.shows_working_cluster(index) && self.record.words.iter().any(changes)
    }

    /// If this server leads, it bears the term from now on. So a server that never returns does not
    /// stand in the way of a later restore.
    pub(in crate::pool) fn release_witnesses(&mut self, index: usize) {
        let began = self.members[index]
            .last_check
            .as_ref()
            .map(|(report, _)| report.began);
        let mut words = self.record.words.clone();
        words.retain(|name, word| {
            let member = self.index_of(name).map(|other| &self.members[other]);
            // An older answer of the leader may be from before the restore of all servers.
            if let Some(member) = member.filter(|member| Some(member.state_since) < began) {
                (word.term, word.membership) = self.released(member, word);
            }
            member.is_some()
        });
        self.record.words = words;
    }
}
