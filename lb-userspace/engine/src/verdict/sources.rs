//! The sources of replicas, where a replica can accept writes or follow a wrong server.

use std::cmp::Ordering;

use lb_config::Evidence;

use super::answer::Answer;
use super::case::{Facts, Origin};
use super::{Link, SWITCHOVER_TIME};
use crate::event::Role;
use crate::record::Promotion;

impl Facts<'_> {
    /// Returns the known server from which this one replicates, even if replication is stopped. Another
    /// source means little: a primary can replicate from outside.
    pub(super) fn source(&self, index: usize) -> Option<usize> {
        // With other evidence, no answer would correct a stored source.
        let word = self.servers[index]
            .word
            .filter(|_| self.evidence == Some(Evidence::Claim));
        let node = word?.source.as_ref()?;
        self.all()
            .find(|&other| self.has_node(other, node) && self.is_known(other))
            .filter(|_| !self.has_node(index, node))
    }

    /// Returns true if a server replicates from one that the pool does not have.
    pub(super) fn has_unknown_source(&self, index: usize) -> bool {
        let report = self.present(index).map(|answer| &answer.report);
        let source = report.and_then(|report| report.leader.as_ref());
        source.is_some_and(|node| !self.all().any(|other| self.has_node(other, node)))
    }

    /// Returns the other one of two servers that replicate from each other.
    pub(super) fn partner(&self, index: usize) -> Option<usize> {
        self.source(index)
            .filter(|&source| self.source(source) == Some(index))
    }

    /// Returns true if a server and its partner have been seen to follow each other at the same time.
    /// In a switchover, their answers can only look so because one of them is older.
    pub(super) fn is_in_working_pair(&self, index: usize) -> bool {
        let since = self.present(index).map(|answer| answer.since);
        self.partner(index).is_some_and(|partner| {
            self.follows(partner, index) && self.present(partner).map(|answer| answer.asked) > since
        })
    }

    /// Returns true for the last leader while it has the source with which it may lead.
    pub(super) fn leads_with_source(&self, index: usize) -> bool {
        self.last_leader == Some(index) && self.record.leads_with_source
    }

    /// Returns true if a server was still a read-only replica shortly before the last leader stopped. A
    /// replica that was detached days ago must not depose a primary that restarts.
    pub(super) fn was_just_promoted(&self, index: usize) -> bool {
        let replicated = self
            .present(index)
            .and_then(|answer| answer.ascent.replicated);
        replicated.is_some_and(|at| Some(at + SWITCHOVER_TIME) >= self.last_led)
    }

    /// Returns true for a former replica of the writer that only has the followers that it already had, as
    /// a relay under repair has. In a switchover, some followers leave the writer.
    pub(super) fn is_detached_relay(&self, index: usize) -> bool {
        let left_writer_at = |server: usize| {
            let former = self.servers[server].former_source?;
            self.has_node(self.writer?, &former.node)
                .then_some(former.left_at)
        };
        let Some(detached_at) = left_writer_at(index) else {
            return false;
        };
        let followers = self.all().filter(|&other| self.follows(other, index));
        let mut moves = followers.filter_map(left_writer_at);
        self.term(index).is_none() && !moves.any(|at| at + SWITCHOVER_TIME >= detached_at)
    }

    /// Returns true if a server accepts writes, but has not been promoted.
    pub(super) fn is_writable_replica(&self, index: usize) -> bool {
        let (voice, has_led) = (&self.servers[index], self.last_leader == Some(index));
        let report = voice.answer.map(|answer| &answer.report);
        let is_replicating = report.is_some_and(|it| it.has_both_roles && it.leader.is_some());
        let is_promoted = voice
            .word
            .is_some_and(|word| word.promotion == Promotion::Promoted);
        match self.source(index) {
            None if self.evidence != Some(Evidence::Claim) || !is_replicating => false,
            Some(_) if self.partner(index).is_some() || self.leads_with_source(index) => false,
            Some(source) if self.role(source) == Role::Leader => {
                !has_led || self.defeat(source).is_none()
            }
            _ => !(has_led || is_promoted || self.all().any(|other| self.follows(other, index))),
        }
    }

    /// Returns how well a replica follows the leader.
    pub(super) fn link(&self, index: usize, leader: Option<usize>) -> Link {
        let Some(Answer {
            report, confirmed, ..
        }) = self.servers[index].answer
        else {
            return Link::Current;
        };
        let has_lock = self.evidence == Some(Evidence::Lock);
        let is_found = self.servers[index].origin == Origin::Found;
        let is_stopped = *confirmed == Role::Leader && !report.has_both_roles;
        let term = leader.map_or(self.record.term, |leader| self.term(leader));
        let term = report
            .term
            .zip(term)
            .map_or(Ordering::Equal, |(own, term)| own.cmp(&term));
        let cluster = leader.map_or(self.record.cluster.as_ref(), |it| self.cluster(it));
        // An asynchronous replica of a MySQL group has no identity.
        let clusters = self.cluster(index).zip(cluster);
        let is_elsewhere = clusters.is_some_and(|(own, selected)| own != selected);
        let Some(leader) = leader else {
            return match () {
                () if is_found && self.is_newcomer(index) => Link::OtherHistory,
                () if is_stopped || has_lock && term.is_ne() => Link::Disconnected,
                () if is_elsewhere => Link::OtherSite,
                () => Link::Current,
            };
        };
        // An election leaves no replica behind.
        if self.evidence == Some(Evidence::Election) {
            return if self.follows(index, leader) {
                Link::Current
            } else {
                Link::Unproven
            };
        }
        let other_source = report
            .leader
            .as_ref()
            .filter(|node| !self.has_node(leader, node));
        // The passive primary of a pair passes on the leader's data.
        let mut rivals = self
            .claimants
            .iter()
            .filter(|&&other| !self.follows(other, leader));
        let follows_a_claim = rivals.any(|&rival| self.follows(index, rival));
        // A replica of Redis has the ID of its history as its own ID.
        let has_own_history = other_source.is_some_and(|node| self.has_node(index, node))
            || term.is_gt() && (has_lock || is_found);
        // Without a lock, the term that a replica reports can be a checkpoint behind.
        let is_behind = term.is_ne() && (has_lock || report.lag > Some(0));
        match () {
            () if is_stopped => Link::Stopped,
            () if has_own_history || is_elsewhere && is_behind => Link::OtherHistory,
            () if follows_a_claim && !self.follows(index, leader) => Link::OtherHistory,
            () if is_found && self.has_unknown_source(index) => Link::OtherHistory,
            () if is_elsewhere => Link::OtherSite,
            () if report.is_disconnected || is_behind => Link::Disconnected,
            () if self.has_unknown_source(index) => Link::Unproven,
            () => Link::Current,
        }
    }
}
