//! Decides which claim to lead wins.
//!
//! 1. The leader of named servers that have long been a healthy cluster wins, whatever else is known.
//! 2. A claim is refused if a present answer shows a newer leader, if it has lost before, or if nothing
//!    shows that its server belongs to the cluster.
//! 3. The remaining claims are ranked. If the best two are equal, there is no leader: it is better to
//!    reject writes than to send them to two servers.

use std::cmp::Reverse;
use std::net::SocketAddr;

use lb_config::Evidence;

use super::case::Facts;
use super::terms::Contradiction;
use super::{Merit, Reason, SETTLE_TIME, Wait};
use crate::event::Role;
use crate::record::are_related;

/// The order of claims that nothing refuses. The first field that differs decides.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_voted: bool,
    is_backed: bool,
    /// Of the writers of different balancers, the older one wins.
    has_writes: Option<Reverse<(u64, SocketAddr)>>,
    is_regular: bool,
    place: Option<Reverse<usize>>,
    /// Of two equal clusters, the last one wins.
    support: (usize, bool),
}

impl Rank {
    fn merit_over(self, other: Self) -> Option<Merit> {
        let fields = [
            (self.is_voted != other.is_voted, Merit::Vote),
            (self.is_backed != other.is_backed, Merit::Backed),
            (self.has_writes != other.has_writes, Merit::HasWrites),
            (self.is_regular != other.is_regular, Merit::NoBackup),
            (self.place != other.place, Merit::FirstInFile),
            (self.support != other.support, Merit::Support),
        ];
        fields
            .into_iter()
            .find_map(|(differs, merit)| differs.then_some(merit))
    }
}

impl Facts<'_> {
    /// Returns each server that claims to lead, with its reason. At most one has [`Reason::Leads`],
    /// except in a pool without roles.
    pub(super) fn judge_claims(&self) -> Vec<(usize, Reason)> {
        let claimants = Vec::from_iter(self.all().filter(|&index| self.claims(index)));
        if let Some(leader) = self.healthy_leader(&claimants) {
            let reason = |index| match self.is_with(index, leader) {
                true => Reason::Leads(Merit::HealthyCluster),
                false => Reason::Beside(leader),
            };
            return claimants
                .into_iter()
                .map(|index| (index, reason(index)))
                .collect();
        }
        let mut reasons = Vec::from_iter(
            claimants
                .iter()
                .map(|&index| (index, self.refusal(index, &claimants))),
        );
        let open = reasons.iter().filter(|(_, refusal)| refusal.is_none());
        let open = Vec::from_iter(open.map(|&(index, _)| index));
        let ranks = Vec::from_iter(open.iter().map(|&index| (self.rank(index), Reverse(index))));
        let best = ranks.iter().max().map(|&(rank, Reverse(best))| {
            let others = ranks
                .iter()
                .filter(|(_, Reverse(other))| !self.is_with(*other, best));
            // Two elected leaders of one cluster cannot both be right, and either may be the old one.
            let is_twin = |&other: &usize| {
                self.evidence == Some(Evidence::Election)
                    && other != best
                    && !self.are_apart(other, best)
                    && self.servers[other].heard_by.is_none()
            };
            let merit = match others.map(|&(rank, _)| rank).max() {
                _ if rank.is_voted => Some(Merit::Vote),
                _ if open.iter().any(is_twin) => None,
                Some(second) => rank.merit_over(second),
                None => Some(Merit::OnlyClaim),
            };
            (best, merit)
        });
        let reasons = reasons.drain(..).map(|(index, refusal)| {
            let reason = refusal.unwrap_or_else(|| match best {
                Some((best, Some(merit))) if self.is_with(index, best) => Reason::Leads(merit),
                Some((best, Some(_))) => Reason::Beside(best),
                _ => Reason::Conflict,
            });
            (index, reason)
        });
        reasons.collect()
    }

    /// Returns true if a server may take writes beside `leader`: without roles, its whole cluster may.
    pub(super) fn is_with(&self, index: usize, leader: usize) -> bool {
        index == leader || self.evidence.is_none() && self.cluster(index) == self.cluster(leader)
    }

    pub(super) fn claims(&self, index: usize) -> bool {
        let is_reported = self
            .present(index)
            .is_some_and(|answer| answer.report.role == Role::Leader);
        (self.role(index) == Role::Leader || is_reported)
            && self.aliases[index].is_none()
            && !self.is_writable_replica(index)
    }

    /// Returns the leader if all named servers have long answered, one leads, and the others follow it.
    fn healthy_leader(&self, claimants: &[usize]) -> Option<usize> {
        let leader = claimants
            .iter()
            .copied()
            .find(|&index| self.is_voter(index) && self.role(index) == Role::Leader)?;
        // News from other servers or peers can depose the leader, but cannot prolong its wait.
        let (previous, selected_at) = (self.previous_writer, self.selected_at);
        let contested = match self.writer {
            Some(writer) if self.is_with(writer, leader) => {
                self.changed_at.filter(|&at| at >= selected_at)
            }
            _ => (previous == Some(self.servers[leader].address)).then_some(selected_at),
        };
        let changes = self
            .voters
            .iter()
            .filter_map(|&voter| Some(self.present(voter)?.since));
        let settled = changes.chain(contested).max().map(|at| at + SETTLE_TIME);
        let is_healthy = |&voter: &usize| {
            let is_in_place = match self.evidence {
                Some(_) => {
                    voter == leader || self.follows(voter, leader) && !claimants.contains(&voter)
                }
                None => self.is_with(voter, leader) && self.has_all_voters(voter),
            };
            (is_in_place && self.servers[voter].has_passed || self.bare_denial(voter).is_some())
                && self
                    .present(voter)
                    .is_some_and(|answer| Some(answer.asked) >= settled)
        };
        self.voters.iter().all(is_healthy).then_some(leader)
    }

    /// Returns why a claim does not count. `claimants` are all servers that claim to lead.
    fn refusal(&self, index: usize, claimants: &[usize]) -> Option<Reason> {
        let voice = &self.servers[index];
        let answers = |&other: &usize| {
            self.present(other).is_some()
                && self.role(other) == Role::Leader
                && self.is_eligible(other)
        };
        if voice.is_overdue && self.evidence.is_some() && claimants.iter().any(answers) {
            Some(Reason::Waits(Wait::Result))
        } else if let Some(Contradiction {
            winner, witness, ..
        }) = self.contradiction(index, claimants)
        {
            Some(Reason::Outvoted(winner, witness))
        } else if let Some(defeat) = self.defeat(index) {
            Some(Reason::Lost(defeat.clone()))
        } else if let Some(larger) = self.larger_part(index) {
            Some(match self.may_be_outdated(index, larger) {
                true => Reason::Waits(Wait::Check),
                false => Reason::Minority,
            })
        } else if !self.is_invited(index) {
            Some(Reason::Uninvited)
        } else if self.lacks_majority(index) {
            Some(Reason::Waits(Wait::Majority))
        } else {
            (self.role(index) != Role::Leader).then_some(Reason::Waits(Wait::Check))
        }
    }

    pub(super) fn is_eligible(&self, index: usize) -> bool {
        self.defeat(index).is_none() && self.is_invited(index) && !self.lacks_majority(index)
    }

    fn rank(&self, index: usize) -> Rank {
        let voice = &self.servers[index];
        let is_paired = self.partner(index).is_some();
        Rank {
            is_voted: self.voted == Some(index),
            // Replicas may follow either server of a pair.
            is_backed: self.is_backed(index) && !self.is_newcomer(index) && !is_paired,
            has_writes: voice
                .has_writes_since
                .map(|since| Reverse((since, voice.address))),
            is_regular: !voice.is_backup,
            place: is_paired.then_some(Reverse(index)),
            support: (
                self.support(index),
                self.cluster(index) == self.record.cluster.as_ref(),
            ),
        }
    }

    /// Returns what the best claim still has to wait for before it gets the writes.
    pub(super) fn wait_of(&self, index: usize) -> Option<Wait> {
        let voice = &self.servers[index];
        let answer = voice.answer.filter(|_| self.writer != Some(index))?;
        let is_newer = self.term(index) > self.record.term;
        match &self.vote {
            _ if self.is_starting => Some(Wait::FirstChecks),
            Some(vote) if self.voted == Some(index) && answer.asked < vote.since => {
                Some(Wait::Check)
            }
            Some(vote) if vote.awaits_server(self, self.voted) => Some(Wait::FirstChecks),
            // With a newer term, the old leader has already been replaced.
            _ if !voice.is_up && !is_newer => Some(Wait::Rise),
            _ => self.awaits_last_leader(index).then_some(Wait::LastLeader),
        }
    }

    /// Returns true for a lone rival while the last leader may only be restarting, and for a server of
    /// another cluster while the last cluster may be electing a successor.
    fn awaits_last_leader(&self, index: usize) -> bool {
        let Some((last, led)) = self.last_leader.zip(self.last_led) else {
            return false;
        };
        let cluster = self.record.cluster.as_ref();
        let is_stranger = !are_related(self.cluster(index), cluster)
            && self.answering().any(|other| self.cluster(other) == cluster);
        self.now < led + SETTLE_TIME
            && !self.is_with(index, last)
            && self.role(last) != Role::Leader
            && (self.is_lone_rival(index) || is_stranger)
    }
}
