//! The one exception: a claim that has lost stays refused, until the servers' answers end its defeat.

use lb_config::Evidence;

use super::case::Facts;
use super::{SETTLE_TIME, STEADY_TIME};
use crate::event::Role;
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
            || self.has_rejoined(index)
            || self.holds_undisputed_lock(index, &defeat.winner);
        (defeat.claim.covers(&claim) && !has_ended).then_some(defeat)
    }

    /// Returns true if this server has long claimed the lock, while `winner` and all other members run
    /// as replicas of its cluster. Except in maintenance mode, one of them would have taken a free lock,
    /// so the claim is not stale. After a restore, they have a higher term than their leader, and so
    /// cannot follow it, and soon fail their checks because of their lag.
    fn holds_undisputed_lock(&self, index: usize, winner: &Claim) -> bool {
        let settled = |server| {
            let answer = self.steady(server, SETTLE_TIME);
            answer.filter(|it| !it.report.is_in_maintenance)
        };
        let is_replica = |other| {
            settled(other).is_some_and(|it| {
                let cluster = it.identity.cluster.as_ref().or(self.cluster(other));
                (it.report.role == Role::Replica || it.report.runs_as_replica)
                    && cluster == self.cluster(index)
            })
        };
        let mut others = self.members().filter(|&other| other != index);
        self.evidence == Some(Evidence::Lock)
            && settled(index).is_some_and(|it| it.report.role == Role::Leader)
            && self.index_at(winner.address).is_some_and(is_replica)
            && others.all(is_replica)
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
