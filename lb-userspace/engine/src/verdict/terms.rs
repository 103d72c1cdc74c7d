//! Present answers that show a newer leader: a higher term, a later election, or a later vote of the Sentinels.

use std::time::Instant;

use lb_config::Evidence;

use super::answer::Age;
use super::case::{Facts, Origin};
use super::{SETTLE_TIME, Witness};
use crate::event::Role;
use crate::record::Claim;

/// A present answer that contradicts a claim.
pub(super) struct Contradiction {
    pub(super) winner: Claim,
    pub(super) witness: Witness,
    /// It was true at this time or later. If the claim is younger, the answer may be outdated.
    pub(super) as_of: Option<Instant>,
}

impl Facts<'_> {
    /// Returns the present answer that shows a newer leader than this server.
    pub(super) fn contradiction(&self, index: usize) -> Option<Contradiction> {
        self.evidence?;
        let own = self.servers[index]
            .answer
            .filter(|it| it.age != Age::Assumed);
        let leader = self.newer_leader(index);
        match (self.sentinels, own.and_then(|answer| answer.report.term)) {
            (Some(_), None) => {
                let of_peer = leader.filter(|newer| matches!(newer.witness, Witness::Peer(_)));
                self.newer_vote(index).or(of_peer)
            }
            _ => leader
                .or(self.newer_followers(index))
                .or(self.later_election(index)),
        }
    }

    /// A Raft node that has gone from following to leading can only have been elected. Without terms,
    /// that deposes each older claim.
    fn later_election(&self, index: usize) -> Option<Contradiction> {
        let own = self.servers[index]
            .answer
            .filter(|_| self.is_raft && self.term(index).is_none())?;
        self.contenders().find_map(|other| {
            let answer = self.present(other)?;
            let wins = answer.ascent.is_later_than(own.ascent) && self.speaks_about(other, index);
            wins.then(|| Contradiction {
                winner: self.claim(other),
                witness: Witness::Server(other),
                as_of: Some(answer.asked),
            })
        })
    }

    /// Returns true if the answers of `other` are about the cluster of this server.
    fn speaks_about(&self, other: usize, index: usize) -> bool {
        self.cluster(other) == self.cluster(index)
            && (self.servers[other].is_listed || !self.servers[index].is_listed)
    }

    fn newer_leader(&self, index: usize) -> Option<Contradiction> {
        let (voice, term) = (&self.servers[index], self.term(index));
        let is_newer = |&other: &usize| {
            let rival = &self.servers[other];
            let is_reported = rival
                .answer
                .is_some_and(|answer| answer.report.term.is_some());
            // Without an election, any server can start a higher term: in a drill, or on a copy.
            let is_spare = rival.is_backup && !voice.is_backup || rival.origin == Origin::Found;
            let may_displace =
                self.evidence == Some(Evidence::Election) || !is_spare || self.is_backed(other);
            self.term(other) > term
                && (is_reported || term.is_some())
                && (!rival.is_overdue || voice.is_overdue)
                && self.speaks_about(other, index)
                && may_displace
        };
        let newer = self.contenders().filter(is_newer);
        let newest = newer.max_by_key(|&other| self.term(other))?;
        let (witness, as_of) = match self.servers[newest].heard_by {
            Some(peer) => (Witness::Peer(peer), self.now.checked_sub(SETTLE_TIME)),
            None => (
                Witness::Server(newest),
                self.present(newest).map(|answer| answer.asked),
            ),
        };
        Some(Contradiction {
            winner: self.claim(newest),
            witness,
            as_of,
        })
    }

    /// After an election, a follower's higher term counts if it names another leader, or if a majority
    /// has it. A server that was cut off has raised its term alone.
    fn newer_followers(&self, index: usize) -> Option<Contradiction> {
        let term = self
            .term(index)
            .filter(|_| self.evidence == Some(Evidence::Election))?;
        let newer = self
            .all()
            .filter(|&other| self.aliases[other].is_none())
            .filter_map(|other| {
                let answer = self.present(other)?;
                let is_newer =
                    answer.report.role == Role::Replica && answer.report.term > Some(term);
                (is_newer && self.speaks_about(other, index)).then_some((other, answer))
            });

        let has_majority = 2 * newer.clone().count() > self.members().count();
        let witnesses = newer.filter(|(_, answer)| match &answer.report.leader {
            // Without an identity, an unknown leader may be that of a reused host.
            Some(node) if self.cluster(index).is_none() => self
                .all()
                .any(|other| other != index && self.has_node(other, node) && self.is_member(other)),
            Some(node) => !self.has_node(index, node),
            None => has_majority,
        });
        let as_of = witnesses.clone().map(|(_, answer)| answer.asked).max();
        let (follower, answer) = witnesses.max_by_key(|(_, answer)| answer.report.term)?;
        let named = answer.report.leader.as_ref();
        let leader = named.and_then(|node| self.all().find(|&other| self.has_node(other, node)));
        let winner = Claim {
            address: self.servers[leader.unwrap_or(follower)].address,
            ..self.claim(follower)
        };
        Some(Contradiction {
            winner,
            witness: Witness::Server(follower),
            as_of,
        })
    }

    fn newer_vote(&self, index: usize) -> Option<Contradiction> {
        let (vote, voted) = (self.vote.as_ref()?, self.voted?);
        let winner = Claim {
            role: Role::Leader,
            ..self.claim(voted)
        };
        // Behind a NAT, the Sentinels know the servers by addresses that never answer here.
        let is_known =
            self.servers[voted].origin == Origin::Named || self.servers[voted].word.is_some();
        let is_newer = voted != index && winner.term > self.term(index);
        let stands = is_known && self.defeat(voted).is_none() && !self.gives_way(&winner, index);
        (is_newer && stands).then_some(Contradiction {
            winner,
            witness: Witness::Sentinels,
            as_of: Some(vote.last_heard),
        })
    }
}
