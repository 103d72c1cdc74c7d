//! The sources of replicas, where a replica can accept writes or follow a wrong server.

use lb_config::Evidence;

use super::Link;
use super::case::{Facts, Origin};
use crate::event::Role;
use crate::record::Promotion;

impl Facts<'_> {
    /// Returns the server of the pool from which this one replicates, even if replication is stopped. A
    /// source that the file does not name means nothing: a primary can replicate from outside.
    pub(super) fn source(&self, index: usize) -> Option<usize> {
        // With other evidence, no answer would correct a stored source.
        let word = self.servers[index]
            .word
            .filter(|_| self.evidence == Some(Evidence::Claim));
        let node = word?.source.as_ref()?;
        let mut known = self.voters.iter().copied().chain(self.last_leader);
        known
            .find(|&other| other != index && self.has_node(other, node))
            .filter(|_| !self.has_node(index, node))
    }

    /// Returns true if a server replicates from one that the pool does not have.
    pub(super) fn has_unknown_source(&self, index: usize) -> bool {
        let report = self.present(index).map(|answer| &answer.report);
        let source = report
            .filter(|report| report.role == Role::Replica)
            .and_then(|report| report.leader.as_ref());
        let is_source = |other: usize, node: &str| {
            self.has_node(other, node)
                && (self.claim(other).role == Role::Leader || !self.has_node(index, node))
        };
        source.is_some_and(|node| !self.all().any(|other| is_source(other, node)))
    }

    /// Returns true if a server accepts writes, but has not been promoted.
    pub(super) fn is_writable_replica(&self, index: usize) -> bool {
        let has_led = self.last_leader == Some(index);
        let Some(source) = self.source(index) else {
            return !has_led && self.shares_source(index);
        };
        // Of two servers that follow each other, both claims count.
        if self.source(source) == Some(index) {
            return false;
        }
        if self.role(source) == Role::Leader {
            return !has_led || self.defeat(source).is_none();
        }
        let is_promoted = self.servers[index]
            .word
            .is_some_and(|word| word.promotion == Promotion::Promoted);
        !(has_led || is_promoted || self.followers(index) > 0)
    }

    /// Returns true if a server replicates from the same source as a replica, and has no follower. That
    /// source is a leader that the pool lacks.
    fn shares_source(&self, index: usize) -> bool {
        let report = |index: usize| Some(&self.present(index)?.report);
        report(index).is_some_and(|own| {
            let mut others = self.voters.iter().filter_map(|&voter| report(voter));
            own.has_both_roles
                && own.leader.is_some()
                && others.any(|other| other.role == Role::Replica && other.leader == own.leader)
                && self.followers(index) == 0
        })
    }

    /// Returns how well a replica follows the leader. An election leaves no replica behind.
    pub(super) fn link(&self, index: usize, leader: Option<usize>) -> Link {
        if self.is_astray(index, leader) {
            return Link::OtherHistory;
        }
        let has_other_leader = self.evidence == Some(Evidence::Election)
            && self.present(index).is_some()
            && leader.is_some_and(|leader| !self.follows(index, leader));
        let fitting = match has_other_leader || self.has_unknown_source(index) {
            true => Link::Unproven,
            false => Link::Current,
        };
        let (Some(answer), Some(evidence @ (Evidence::Lock | Evidence::Claim))) =
            (self.servers[index].answer, self.evidence)
        else {
            return fitting;
        };
        let (report, has_lock) = (&answer.report, evidence == Evidence::Lock);
        if answer.confirmed == Role::Leader && !report.has_both_roles {
            return leader.map_or(Link::Disconnected, |_| Link::Stopped);
        }
        let is_named = self.is_named(index);
        let terms = report
            .term
            .zip(leader.map_or(self.record.term, |leader| self.term(leader)));
        let has_other_term = terms.is_some_and(|(own, term)| own != term);
        let Some(leader) = leader else {
            let has_left = self.record.leader.is_some() && !self.is_member(index);
            return match self.servers[index].origin {
                Origin::Found if has_left => Link::OtherHistory,
                _ if !has_other_term || !has_lock => Link::Current,
                // It may also follow a leader that this balancer does not reach.
                Origin::Named => Link::Disconnected,
                _ => Link::OtherHistory,
            };
        };
        if is_named && self.is_lone_spare(leader) {
            return Link::Unproven;
        }
        let other_source = report
            .leader
            .as_ref()
            .filter(|node| !self.has_node(leader, node));
        let is_followed = |other: usize| {
            has_other_term && self.term(other) == report.term
                || other_source.is_some_and(|node| self.has_node(other, node))
        };
        let is_its_leader = |other: usize| {
            is_followed(other)
                && self
                    .present(other)
                    .is_some_and(|answer| answer.report.role == Role::Leader)
                && !self.is_writable_replica(other)
        };
        // A replica of Redis has the ID of its history as its own ID.
        let has_other_history = other_source.is_some()
            && other_source == report.node_id.as_ref()
            && self.present(leader).is_some()
            || self.servers[index].origin == Origin::Found && self.has_unknown_source(index);
        let is_ahead = (has_lock || !is_named) && terms.is_some_and(|(own, term)| own > term);
        if is_ahead
            || has_other_history
            || (has_other_term || other_source.is_some()) && self.all().any(is_its_leader)
        {
            // A leader without a follower may itself have been replaced.
            let is_replaced = |other: usize| {
                let defeat = self.servers[other].word.and_then(|word| word.defeat());
                is_followed(other) && defeat.is_some_and(|defeat| defeat.is_replaced)
            };
            let is_proven = is_ahead
                || terms.is_some_and(|(own, term)| own < term)
                || self.is_followed(leader)
                || self.all().any(is_replaced);
            return match is_proven || !is_named || report.is_disconnected {
                true => Link::OtherHistory,
                false => Link::Unproven,
            };
        }
        // Without a lock, the term that a replica reports can be a checkpoint behind.
        let is_behind = has_other_term && (has_lock || report.lag > Some(0));
        // An asynchronous replica of a MySQL group has no identity.
        let is_elsewhere = self.cluster(index) != self.cluster(leader)
            && (self.cluster(index).is_some() || self.has_unknown_source(index));
        match () {
            () if is_elsewhere && is_behind => Link::OtherHistory,
            () if is_elsewhere => Link::OtherSite,
            () if report.is_disconnected || is_behind => Link::Disconnected,
            () => fitting,
        }
    }

    /// Returns true for a discovered replica that follows another leader than all named replicas of its
    /// cluster, while no leader shows which is right. A plain balancer would only read from the named ones.
    fn is_astray(&self, index: usize, leader: Option<usize>) -> bool {
        let course = |other: usize| {
            let report = &self.present(other)?.report;
            Some((
                &report.leader,
                report
                    .term
                    .filter(|_| self.evidence == Some(Evidence::Lock)),
            ))
        };
        let mut named = self.voters.iter().copied().filter(|&other| {
            self.is_named(other)
                && self.role(other) == Role::Replica
                && self.cluster(other) == self.cluster(index)
                && !self.servers[other].is_removed
                && self
                    .present(other)
                    .is_some_and(|answer| !answer.report.is_disconnected)
        });
        !self.is_named(index)
            && leader.is_none_or(|leader| self.record.is_stand_in && !self.is_named(leader))
            && named.clone().next().is_some()
            && !named.any(|other| {
                course(other) == course(index)
                    || self.follows(index, other)
                    || self.follows(other, index)
            })
    }
}
