//! The one exception: a claim that has lost stays refused, until the servers' answers end its defeat.

use super::case::Facts;
use super::{SETTLE_TIME, STEADY_TIME};
use crate::event::Role;
use crate::record::{Claim, Defeat, cluster_name};

impl Facts<'_> {
    /// Returns the defeat of a server if the exception applies: it still makes the same claim, and the
    /// last leader is silent, or has its data and does not follow it.
    pub(super) fn defeat(&self, index: usize) -> Option<&Defeat> {
        let (defeat, claim) = (self.servers[index].word?.defeat()?, self.claim(index));
        let is_unrelated = !claim.is_related_to(&defeat.winner);
        let support = match is_unrelated {
            true => self.size(index),
            false => usize::from(self.is_voter(index)) + self.followers(index),
        };
        // Another cluster with half of the named servers may be the target of a migration. One that
        // was replaced needs more, because an old primary can be one of two servers.
        let has_support = (is_unrelated || !defeat.is_replaced)
            && 2 * support >= self.voters.len() + usize::from(defeat.is_replaced);
        // Two balancers can have seen opposite changes while they were separated.
        let is_mutual = || {
            let winner = self.servers[self.index_at(defeat.winner.address)?].word?;
            let lost = winner.defeat()?;
            Some(lost.winner.address == claim.address && lost.claim.covers(&defeat.winner))
        };
        // After a restore, a term can be new although it is below the one that has lost.
        let has_new_term =
            !is_unrelated && defeat.winner.term < claim.term && claim.term < defeat.claim.term;
        // A backup server or a stranger displaces no working leader, even if a peer has used it.
        // But an agent that has only just met its leader may have missed the loss of the whole site.
        let has_lost_to_outsider = self.last_leader == Some(index)
            && self
                .present(index)
                .is_some_and(|answer| Some(answer.since + SETTLE_TIME) <= self.told_at)
            && self.writer == Some(index)
            && self.is_followed(index)
            && (self.index_at(defeat.winner.address)).is_none_or(|winner| {
                self.servers[winner].is_backup && !self.servers[index].is_backup
                    || self.servers[winner].is_removed
                    || !self.is_named(winner) && !self.is_member(winner)
            });
        // A replica was only a stranger while the pool had that leader.
        let is_obsolete = claim.role == Role::Replica
            && self
                .index_at(defeat.winner.address)
                .is_none_or(|winner| !self.is_member(winner));
        let has_ended = has_support
            || is_obsolete
            || has_lost_to_outsider
            || has_new_term
            || is_mutual() == Some(true)
            || self.gives_way(&defeat.winner, index) && !self.is_rebuilt_apart(defeat)
            || self.has_rejoined(index);
        (defeat.claim.covers(&claim) && !has_ended).then_some(defeat)
    }

    /// Returns true if the winner over a stranger is visibly rebuilt for another cluster than the
    /// stranger's: it has a third identity, or their clusters have different names.
    fn is_rebuilt_apart(
        &self,
        Defeat {
            claim,
            winner,
            is_replaced,
        }: &Defeat,
    ) -> bool {
        let answer = self
            .index_at(winner.address)
            .and_then(|other| self.present(other));
        let is_apart = match answer.and_then(|answer| answer.identity.cluster.as_ref()) {
            Some(cluster) => ![&claim.cluster, &winner.cluster].contains(&&Some(cluster.clone())),
            None => cluster_name(claim.cluster.as_ref()) != cluster_name(winner.cluster.as_ref()),
        };
        is_apart && !is_replaced && !claim.is_related_to(winner)
    }

    /// Returns true if `winner` now follows this server, or no longer has the data with which it has won.
    pub(super) fn gives_way(&self, winner: &Claim, index: usize) -> bool {
        self.index_at(winner.address).is_some_and(|other| {
            self.steady(other, STEADY_TIME).is_some_and(|answer| {
                self.follows(other, index)
                    || winner.cluster.is_some() && answer.identity.cluster != winner.cluster
                    || answer.report.term.is_some() && answer.report.term < winner.term
            })
        })
    }
}
