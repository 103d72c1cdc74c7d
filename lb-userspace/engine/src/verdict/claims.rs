//! Decides which claim to lead wins.
//!
//! 1. The leader of named servers that have long been a healthy cluster wins, whatever else is known.
//!    Against a stand-in, so does a leader that a peer sees most members follow.
//! 2. A claim is refused if a present answer shows a newer leader, if it has lost before, or if nothing
//!    shows that its server belongs to the cluster.
//! 3. The remaining claims are ranked. If the best two are equal, there is no leader: it is better to
//!    reject writes than to send them to two servers.

use std::cmp::Reverse;
use std::net::SocketAddr;

use lb_config::Evidence;

use super::case::{Facts, Origin};
use super::terms::Contradiction;
use super::{Merit, Reason, SETTLE_TIME, Wait};
use crate::event::Role;
use crate::record::{are_related, cluster_name};

/// The order of claims that nothing refuses. The first field that differs decides.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_voted: bool,
    has_writes: Option<Tenure>,
    is_regular: bool,
    /// Of two equal clusters, the last one wins, and then one with its name, as after an upgrade.
    size: (usize, bool, bool),
    is_named: bool,
    place: Option<Reverse<usize>>,
}

/// The order of servers that have the writes of different balancers. The present answers come first,
/// because the older choice is often that of a balancer which has missed a change.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Tenure {
    /// True for the choice of `lb accept` or of release 0.3.0, which cannot yield. Both have the time 0.
    is_fixed: bool,
    has_voter: bool,
    followers: usize,
    is_regular: bool,
    since: Reverse<(u64, SocketAddr)>,
}

impl Rank {
    fn merit_over(self, other: Self) -> Option<Merit> {
        let fields = [
            (self.is_voted != other.is_voted, Merit::Vote),
            (self.has_writes != other.has_writes, Merit::HasWrites),
            (self.is_regular != other.is_regular, Merit::NoBackup),
            (self.size != other.size, Merit::LargestCluster),
            (self.is_named != other.is_named, Merit::Named),
            (self.place != other.place, Merit::FirstInFile),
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
        let healthy = self
            .healthy_leader(&claimants)
            .map(|leader| (leader, Merit::HealthyCluster));
        // Peers do not hear of a stand-in's wins, so the balancers would go on writing to two servers.
        let of_peer = claimants.iter().find(|&&index| {
            self.record.is_stand_in
                && self.last_leader != Some(index)
                && self.servers[index].has_majority_at_peer
                && self.role(index) == Role::Leader
        });
        if let Some((leader, merit)) = healthy.or(of_peer.map(|&leader| (leader, Merit::HasWrites)))
        {
            let reason = |index| match self.is_with(index, leader) {
                true => Reason::Leads(merit),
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
        let ranks = Vec::from_iter(
            open.iter()
                .map(|&index| (self.rank(index, &open), Reverse(index))),
        );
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

    /// Returns the named server that claims to lead, if there are others, and they all follow it. No
    /// discovered server may get writes then, although the cluster is not healthy yet.
    fn leader_of_all_named(&self, claimants: &[usize]) -> Option<usize> {
        claimants.iter().copied().find(|&index| {
            self.is_named(index)
                && self.voters.len() > 1
                && self.followers(index) + 1 == self.voters.len()
        })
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
                && self.is_eligible(other, claimants)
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
        } else if let Some(named) = self
            .leader_of_all_named(claimants)
            .filter(|_| voice.origin == Origin::Found)
        {
            Some(Reason::Beside(named))
        } else if !self.is_invited(index, claimants) {
            Some(Reason::Uninvited)
        } else if self.lacks_majority(index) {
            Some(Reason::Waits(Wait::Majority))
        } else {
            (self.role(index) != Role::Leader).then_some(Reason::Waits(Wait::Check))
        }
    }

    pub(super) fn is_eligible(&self, index: usize, claimants: &[usize]) -> bool {
        self.defeat(index).is_none()
            && self.is_invited(index, claimants)
            && !self.lacks_majority(index)
    }

    fn rank(&self, index: usize, open: &[usize]) -> Rank {
        let (voice, cluster) = (&self.servers[index], self.cluster(index));
        let last = self.record.cluster.as_ref();
        let has_writes = voice.has_writes_since.filter(|_| {
            !open
                .iter()
                .any(|&other| other != index && self.yields(index, other))
        });
        let is_pair = |source| open.contains(&source) && self.source(source) == Some(index);
        Rank {
            is_voted: self.voted == Some(index),
            has_writes: has_writes.map(|since| Tenure {
                is_fixed: since == 0,
                has_voter: self.size(index) > 0,
                followers: self.followers(index),
                is_regular: self.is_named(index) && !voice.is_backup,
                since: Reverse((since, voice.address)),
            }),
            is_regular: !voice.is_backup,
            size: (
                self.size(index),
                cluster == last,
                cluster_name(cluster) == cluster_name(last),
            ),
            is_named: voice.origin == Origin::Named,
            place: self
                .source(index)
                .is_some_and(is_pair)
                .then_some(Reverse(index)),
        }
    }

    /// Returns true if having the writes does not count for a server against `other`: it only stands in,
    /// or most named servers have left it for `other`.
    fn yields(&self, index: usize, other: usize) -> bool {
        let (voice, rival) = (&self.servers[index], &self.servers[other]);
        let is_stand_in = self.record.is_stand_in
            && self
                .last_leader
                .is_some_and(|last| self.is_with(index, last));
        let is_deserted = !self.are_apart(other, index)
            && self.is_voter(other)
            && self.followers(index) == 0
            && 2 * (self.followers(other) + 1) > self.voters.len().max(2);

        let support = |leader| (self.size(leader), self.followers(leader));
        let is_larger =
            support(other) > support(index) && self.is_followed(other) >= self.is_followed(index);
        is_stand_in
            && (is_larger
                || voice.is_backup
                    && !rival.is_backup
                    && are_related(self.cluster(index), self.cluster(other)))
            || is_deserted && rival.has_writes_since.is_none()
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
            _ if self.has_claimed_beside(index) && self.may_return(index) => Some(Wait::LastLeader),
            _ if self.is_apart_from_election(index) => Some(Wait::LastLeader),
            _ => None,
        }
    }

    /// Returns true for a server of another cluster while the last one may still work: its leader hangs, or
    /// its replicas answer. After a short time, that only counts if a plain balancer has no writer either.
    fn is_apart_from_election(&self, index: usize) -> bool {
        let last = self.record.cluster.as_ref();
        let waits = |other| {
            self.present(other).is_some()
                && self.role(other) == Role::Replica
                && self.cluster(other) == last
        };
        let hangs = |last| self.present(last).is_none() && self.servers[last].may_serve;
        let has_rival =
            |&other: &usize| self.role(other) == Role::Leader && self.are_apart(other, index);
        let is_recent = self
            .last_led
            .is_some_and(|led| self.now < led + SETTLE_TIME);
        (is_recent && self.last_leader != Some(index) || self.voters.iter().any(has_rival))
            && !self.record.is_stand_in
            && !are_related(self.cluster(index), last)
            && (self.all().any(waits) || is_recent && self.last_leader.is_some_and(hangs))
    }

    /// Returns true if the last leader may only be restarting, or its larger cluster may be electing
    /// another one.
    fn may_return(&self, index: usize) -> bool {
        self.last_leader
            .zip(self.last_led)
            .is_some_and(|(last, led)| {
                let is_planned = self.present(last).is_some()
                    && !self.are_apart(last, index)
                    && !self.servers[index].is_backup;
                let is_gone =
                    self.role(last) != Role::Leader && !self.follows(last, index) && !is_planned;
                (self.now < led + SETTLE_TIME || self.size(last) > self.size(index))
                    && !self.is_with(index, last)
                    && is_gone
            })
    }
}
