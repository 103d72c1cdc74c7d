//! The one exception: a claim that has lost stays refused, until the servers' answers end its defeat.

use super::STEADY_TIME;
use super::case::Facts;
use crate::record::{Claim, Defeat};

fn cluster_name(cluster: Option<&String>) -> Option<&str> {
    Some(cluster?.rsplit_once('/')?.0)
}

impl Facts<'_> {
    /// Returns the defeat of a server if the exception applies: it still makes the same claim, and the
    /// last leader is silent, or has its data and does not follow it.
    pub(super) fn defeat(&self, index: usize) -> Option<&Defeat> {
        let (defeat, claim) = (self.servers[index].word?.defeat()?, self.claim(index));
        let is_unrelated = !claim.is_related_to(&defeat.winner);
        let support = match is_unrelated {
            true => self.size(index),
            false => self.support(index),
        };
        // Another cluster with half of the named servers may be the target of a migration. One that
        // was replaced needs more, because an old primary can be one of two servers.
        let has_support = (is_unrelated || !defeat.is_replaced)
            && 2 * support >= self.voters.len() + usize::from(defeat.is_replaced);
        let has_ended = has_support
            || self.gives_way(&defeat.winner, index) && !self.is_rebuilt_apart(defeat)
            || self.has_rejoined(index);
        (defeat.claim.covers(&claim) && !has_ended).then_some(defeat)
    }

    /// Returns true if the winner over a stranger is visibly rebuilt for another cluster than the
    /// stranger's: it has a third identity, or their clusters have different names. Without this, a reused
    /// host gets the writes during a slow restore of the cluster.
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
