//! Decides which claim to lead wins. The steps are those of `docs/reference/leader-decision.md`.

use std::cmp::Reverse;
use std::net::SocketAddr;

use lb_config::Evidence;

use super::case::Facts;
use super::{Merit, Reason, SETTLE_TIME, Wait, Witness};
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
        Some(fields.into_iter().find(|&(differs, _)| differs)?.1)
    }
}

impl Facts<'_> {
    /// Returns a reason for each server that claims to lead. At most one has [`Reason::Leads`], except
    /// in a pool without roles.
    pub(super) fn judge_claims(&self) -> Vec<Option<Reason>> {
        let (mut reasons, mut open) = (vec![None; self.servers.len()], self.claimants.clone());
        let mut best = self.healthy_leader().map(|it| (it, Merit::HealthyCluster));
        if best.is_none() {
            for &index in &open {
                reasons[index] = self.refusal(index);
            }
            open.retain(|&index| reasons[index].is_none());
            best = self.best(&open);
        }
        for index in open {
            reasons[index] = Some(match best {
                Some((best, merit)) if self.is_with(index, best) => self.admit(index, merit),
                Some((best, _)) => Reason::Beside(best),
                None => Reason::Conflict,
            });
        }
        // A new agent has not heard all servers yet, and may not know the term of its leader.
        let adopted = self.writer.filter(|_| self.is_starting);
        if let Some(writer) = adopted.filter(|&it| self.role(it) == Role::Leader) {
            match reasons[writer] {
                Some(Reason::Outvoted(_, Witness::Server(_))) if self.term(writer).is_none() => {}
                Some(Reason::Beside(_) | Reason::Conflict | Reason::Uninvited) => {}
                _ => return reasons,
            }
            reasons[writer] = Some(Reason::Leads(Merit::HasWrites));
        }
        reasons
    }

    /// Step 1: returns true if a server claims to lead.
    pub(super) fn claims(&self, index: usize) -> bool {
        let reported = self.present(index).map(|answer| answer.report.role);
        (self.role(index) == Role::Leader || reported == Some(Role::Leader))
            && self.aliases[index].is_none()
            && !self.is_writable_replica(index)
    }

    /// Step 2: returns the leader if all named servers have long answered, and the others follow it.
    fn healthy_leader(&self) -> Option<usize> {
        let leads = |&&index: &&usize| self.is_voter(index) && self.role(index) == Role::Leader;
        let leader = *self.claimants.iter().find(leads)?;
        // News from other servers or peers can depose the leader, but cannot prolong its wait.
        let (previous, selected_at) = (self.previous_writer, self.selected_at);
        let contested = match self.writer {
            Some(writer) if self.is_with(writer, leader) => {
                self.changed_at.filter(|&at| at >= selected_at)
            }
            _ => (previous == Some(self.servers[leader].address)).then_some(selected_at),
        };
        let answers = self.voters.iter().map(|&voter| self.present(voter));
        let answers: Vec<_> = answers.collect::<Option<_>>()?;
        let changed = answers.iter().map(|it| it.since).chain(contested).max()?;
        let is_settled = answers.iter().all(|it| it.asked >= changed + SETTLE_TIME);
        let is_healthy = |&voter: &usize| {
            let is_in_place = match self.claims(voter) {
                true => self.is_with(voter, leader) && self.has_all_voters(voter),
                false => self.follows(voter, leader),
            };
            is_in_place && self.servers[voter].has_passed || self.bare_denial(voter).is_some()
        };
        (is_settled && self.voters.iter().all(is_healthy)).then_some(leader)
    }

    /// Steps 3 to 6: returns why a claim does not count.
    fn refusal(&self, index: usize) -> Option<Reason> {
        if self.servers[index].is_overdue && self.is_disputed(index) {
            Some(Reason::Waits(Wait::Result))
        } else if let Some(newer) = self.contradiction(index) {
            Some(Reason::Outvoted(newer.winner, newer.witness))
        } else if let Some(defeat) = self.defeat(index) {
            Some(Reason::Lost(defeat.clone()))
        } else if let Some(larger) = self.larger_part(index) {
            Some(match self.may_be_outdated(index, larger) {
                true => Reason::Waits(Wait::Check),
                false => Reason::Minority,
            })
        } else if self.lacks_majority(index) {
            Some(Reason::Waits(Wait::Majority))
        } else if !self.is_invited(index) {
            Some(Reason::Uninvited)
        } else {
            (self.role(index) != Role::Leader).then_some(Reason::Waits(Wait::Check))
        }
    }

    /// Returns true if another server suggests a successor for one that cannot be checked: it makes a
    /// new claim, or it follows in a higher term, or it follows another server that cannot be checked.
    fn is_disputed(&self, index: usize) -> bool {
        let answers_as = |role, other| self.present(other).is_some_and(|it| it.confirmed == role);
        let has_moved = |other| match (self.term(index), self.source(other)) {
            (term @ Some(_), _) => {
                self.evidence != Some(Evidence::Election) && self.term(other) > term
            }
            (None, source) => source.is_some_and(|it| it != index && self.servers[it].is_overdue),
        };
        self.contenders()
            .any(|other| answers_as(Role::Leader, other) && !self.is_lone_rival(other))
            || self
                .members()
                .any(|other| answers_as(Role::Replica, other) && has_moved(other))
    }

    /// Returns the servers whose claims can depose another server.
    pub(super) fn contenders(&self) -> impl Iterator<Item = usize> {
        self.claimants.iter().copied().filter(|&index| {
            self.defeat(index).is_none() && self.is_invited(index) && !self.lacks_majority(index)
        })
    }

    /// Step 7: returns the best of the `open` claims. If another one is just as good, it is better to
    /// reject writes than to send them to two servers.
    fn best(&self, open: &[usize]) -> Option<(usize, Merit)> {
        // Without roles, all servers of a cluster claim, and mostly no other server does.
        let first = *open.first()?;
        if open.iter().all(|&other| self.is_with(other, first)) {
            let is_voted = self.voted == Some(first);
            return Some((
                first,
                if is_voted {
                    Merit::Vote
                } else {
                    Merit::OnlyClaim
                },
            ));
        }
        let best = *open.iter().rev().max_by_key(|&&index| self.rank(index))?;
        let mut others = open.iter().filter(|&&other| !self.is_with(other, best));
        let second = others.clone().map(|&other| self.rank(other)).max()?;
        // Two elected leaders of one cluster cannot both be right, and either may be the old one.
        let is_twin =
            |&other: &usize| !self.are_apart(other, best) && self.servers[other].heard_by.is_none();
        match self.rank(best).merit_over(second)? {
            Merit::Vote => Some((best, Merit::Vote)),
            _ if self.evidence == Some(Evidence::Election) && others.any(is_twin) => None,
            merit => Some((best, merit)),
        }
    }

    fn rank(&self, index: usize) -> Rank {
        let (voice, is_paired) = (&self.servers[index], self.partner(index).is_some());
        let is_last_cluster = self.cluster(index) == self.record.cluster.as_ref();
        let mut claimants = self.claimants.iter();
        let feeds_leader =
            claimants.any(|&it| self.leads_with_source(it) && self.source(it) == Some(index));
        Rank {
            is_voted: self.voted == Some(index),
            // Replicas may follow either server of a pair, also while the passive one is being repaired.
            is_backed: self.is_backed(index)
                && !self.is_newcomer(index)
                && !self.is_detached_relay(index)
                && !is_paired
                && !feeds_leader
                && !self.is_built_beside(index),
            has_writes: (voice.has_writes_since).map(|at| Reverse((at, voice.address))),
            is_regular: !voice.is_backup,
            place: is_paired.then_some(Reverse(index)),
            support: (self.support(index), is_last_cluster),
        }
    }

    /// Step 8: returns the reason of the best claim, which may still have to wait.
    fn admit(&self, index: usize, merit: Merit) -> Reason {
        let voice = &self.servers[index];
        let asked = voice.answer.map(|answer| answer.asked);
        Reason::Waits(match (&self.vote, voice.heard_by) {
            (_, Some(peer)) => return Reason::Unreachable(peer),
            _ if self.writer == Some(index) || asked.is_none() => return Reason::Leads(merit),
            _ if self.is_starting => Wait::FirstChecks,
            (Some(vote), _) if self.voted == Some(index) && asked < Some(vote.since) => Wait::Check,
            (Some(vote), _) if self.awaits_nominee(vote) => Wait::FirstChecks,
            // With a newer term, the old leader has already been replaced.
            _ if !voice.is_up && self.term(index) <= self.record.term => Wait::Rise,
            _ if merit != Merit::HealthyCluster && self.awaits_last(index) => Wait::LastLeader,
            _ => return Reason::Leads(merit),
        })
    }

    /// Returns true for a lone rival while the last leader may only be restarting, and for a server of
    /// another cluster while the last cluster may be electing a successor.
    fn awaits_last(&self, index: usize) -> bool {
        let is_gone = |&last: &usize| !self.is_with(index, last) && self.role(last) != Role::Leader;
        let Some((last, led)) = self.last_leader.filter(is_gone).zip(self.last_led) else {
            return false;
        };
        let (cluster, is_recent) = (self.record.cluster.as_ref(), self.now < led + SETTLE_TIME);
        let is_stranger = !are_related(self.cluster(index), cluster)
            && self.answering().any(|other| self.cluster(other) == cluster);
        match self.is_lone_rival(index) {
            true => is_recent || self.size(last) > self.size(index),
            false => is_recent && is_stranger || self.is_ahead_of_last_cluster(index),
        }
    }

    /// Returns true if a server of another cluster has made its claim after the latest check of a
    /// server of the last cluster. That server may have been elected since.
    fn is_ahead_of_last_cluster(&self, index: usize) -> bool {
        let cluster = self.record.cluster.as_ref();
        let claimed = self.present(index).map(|answer| answer.since);
        let is_outdated = |other: usize| {
            self.cluster(other) == cluster
                && !self.servers[other].is_overdue
                && self
                    .present(other)
                    .is_some_and(|it| Some(it.asked) < claimed)
        };
        self.cluster(index) != cluster && self.answering().any(is_outdated)
    }
}
