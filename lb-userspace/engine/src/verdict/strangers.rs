//! Servers that may belong to another cluster: copies, reused hosts, and those that DNS has left.

use lb_config::Evidence;

use super::answer::{Age, Answer};
use super::case::{Facts, Origin};
use crate::event::Role;
use crate::record::{are_related, cluster_name};

impl Facts<'_> {
    /// Returns false for a server that the file does not name, and for which nothing else speaks.
    pub(super) fn is_invited(&self, index: usize, claimants: &[usize]) -> bool {
        let voice = &self.servers[index];
        let has_led = self.last_leader == Some(index);
        let is_named_rival = |&other: &usize| {
            self.servers[other].origin == Origin::Named
                && self.role(other) == Role::Leader
                && self.defeat(other).is_none()
        };
        let was_member = self.is_member(index);
        // A member that a search has found may have moved to another cluster, and so may one named server
        // of several.
        let followers = self.voters.iter().filter(|&&voter| {
            self.follows(voter, index)
                && self.role(voter) == Role::Replica
                && (was_member || self.servers[voter].origin == Origin::Named)
        });
        let followers = followers.count();
        // Discovered members count against a server that was never a member, but not for it.
        let dissenters = self.all().filter(|&other| {
            let member = &self.servers[other];
            (self.is_voter(other) && member.origin != Origin::Found
                || self.is_member(other) && !member.is_left_behind)
                && !member.is_backup
                && self.present(other).is_some()
                && self.role(other) == Role::Replica
                && !self.follows(other, index)
        });
        let is_followed = followers > 0
            && (was_member || self.last_leader.is_none() || followers > dissenters.count());
        let is_known =
            self.record.cluster.is_none() || self.cluster(index) == self.record.cluster.as_ref();
        let is_elsewhere = |other: usize| {
            (self.servers[other].origin == Origin::Named
                || self.cluster(other) == self.record.cluster.as_ref())
                && self.role(other) != Role::Unknown
                && self.cluster(other) != self.cluster(index)
        };
        match voice.origin {
            // A plain balancer would not write to it either.
            Origin::Named if voice.is_removed && !has_led && followers == 0 => !claimants
                .iter()
                .any(|&other| other != index && self.servers[other].origin == Origin::Named),
            Origin::Named => true,
            _ if self.voted == Some(index) || voice.heard_by.is_some() || is_followed => true,
            _ if !is_known && self.record.leader.is_some() && self.all().any(is_elsewhere) => false,
            Origin::Listed => {
                let is_named_there = |other: usize| {
                    self.servers[other].origin == Origin::Named
                        && self.role(other) != Role::Unknown
                        && !self.are_apart(other, index)
                };
                // One member may have another use. A restore changes several, or keeps the name.
                let name = cluster_name(self.cluster(index));
                let has_name = name.is_some() && name == cluster_name(self.record.cluster.as_ref());
                let members = self.all().filter(|&other| {
                    self.is_member(other) && (other == index || self.follows(other, index))
                });
                is_known
                    || has_led
                    || self.all().any(is_named_there)
                    || members.count() > usize::from(!has_name)
            }
            Origin::Found => {
                let follows_another = |other: usize| {
                    let report = self
                        .present(other)
                        .filter(|_| self.servers[other].origin == Origin::Named)
                        .map(|answer| &answer.report);
                    report.is_some_and(|report| {
                        report.role == Role::Replica
                            && report.leader.is_some()
                            && !report.is_disconnected
                    })
                };
                let kept = self
                    .all()
                    .filter(|&other| has_led && self.follows(other, index))
                    .count();
                (has_led || was_member || self.record.leader.is_none())
                    && !claimants.iter().any(is_named_rival)
                    && self.all().filter(|&other| follows_another(other)).count() <= kept
            }
        }
    }

    /// Returns true if more members name another leader than follow this server. So they have not elected
    /// it, which is the only sign of a stranger in a system without an identity.
    pub(super) fn lacks_majority(&self, index: usize) -> bool {
        if self.evidence != Some(Evidence::Election) || self.cluster(index).is_some() {
            return false;
        }
        let members = self.all().filter(|&other| {
            self.aliases[other].is_none()
                && !self.servers[other].is_removed
                && (self.is_member(other) || self.last_leader != Some(index))
        });
        let dissents = |&other: &usize| {
            self.present(other).is_some_and(|Answer { report, .. }| {
                let leader = report.leader.as_ref();
                report.role == Role::Replica
                    && report.term != self.term(index)
                    && leader.is_some_and(|node| !self.has_node(index, node))
            })
        };
        let followers = members.clone().filter(|&other| self.follows(other, index));
        members.filter(dissents).count() > followers.count()
    }

    /// Returns true if `leader` has the writes only because the last leader was gone, and most named
    /// servers are not with it.
    pub(super) fn is_stand_in(&self, leader: usize) -> bool {
        let support = match self.evidence {
            Some(_) => usize::from(self.is_voter(leader)) + self.followers(leader),
            None => self.size(leader),
        };
        // Without an identity, only the members' word shows that they have elected it.
        let is_nameless =
            self.evidence == Some(Evidence::Election) && self.cluster(leader).is_none();
        let members = self
            .all()
            .filter(|&other| self.aliases[other].is_none() && !self.servers[other].is_removed);
        let followers = members.clone().filter(|&other| self.follows(other, leader));
        if is_nameless && 2 * (followers.count() + 1) > members.count() {
            return false;
        }
        let is_stranger = |last: usize| {
            let is_unrelated = is_nameless || !self.claim(leader).is_related_to(&self.claim(last));
            let is_gone = self.role(last) != Role::Leader && !self.follows(last, leader);
            is_gone && (is_unrelated || self.has_claimed_beside(leader))
                || self.record.is_stand_in && !self.are_apart(last, leader)
        };
        let stands_in = |last| {
            if self.is_with(leader, last) {
                self.record.is_stand_in
            } else {
                is_stranger(last)
            }
        };
        self.last_leader.is_some_and(stands_in) && 2 * support <= self.voters.len()
    }

    /// Returns true if a server already made its claim while the last leader worked.
    pub(super) fn has_claimed_beside(&self, index: usize) -> bool {
        let since = self.servers[index]
            .answer
            .filter(|answer| answer.age != Age::Assumed)
            .map(|answer| answer.since);
        since.is_some()
            && since < self.last_led
            && self.voted != Some(index)
            && self.source(index).is_none()
    }

    /// Returns the discovered servers that have stayed in the cluster which the named ones have left.
    pub(super) fn left_behind(&self) -> Vec<usize> {
        let is_named = |&index: &usize| self.servers[index].origin == Origin::Named;
        let has_moved = |index: usize| {
            self.all().filter(is_named).any(|named| {
                self.present(named).is_some()
                    && (self.follows(named, index)
                        || self.follows(index, named)
                        || self.cluster(index).is_some()
                            && self.cluster(index) == self.cluster(named))
            })
        };
        let servers = if self.have_names_moved() {
            self.all()
        } else {
            0..0
        };
        servers
            .filter(|index| !is_named(index) && !has_moved(*index))
            .collect()
    }

    /// Returns true if the named servers that answer have all left the cluster that the discovered servers
    /// form, as after a switch in DNS. One former member with another use is no sign of that.
    fn have_names_moved(&self) -> bool {
        let is_named = |index: usize| self.servers[index].origin == Origin::Named;
        let old = self
            .last_leader
            .filter(|&last| self.is_member(last))
            .or(self
                .all()
                .find(|&index| !is_named(index) && self.role(index) != Role::Unknown));
        let is_vouched = self
            .vote
            .as_ref()
            .is_some_and(|vote| vote.is_from_named_server)
            && self.voted.is_some_and(|voted| !is_named(voted));
        let follows_named = |old| {
            self.all().any(|other| {
                is_named(other) && self.role(other) == Role::Leader && self.follows(old, other)
            })
        };
        let Some(old) = old.filter(|&old| {
            !is_named(old) && !self.is_starting && !is_vouched && !follows_named(old)
        }) else {
            return false;
        };
        let is_new = |index: usize| {
            !self.servers[index].is_backup && !self.is_member(index) && self.defeat(index).is_none()
        };
        let has_leader = |index: usize| {
            self.all()
                .any(|other| self.role(other) == Role::Leader && !self.are_apart(other, index))
        };
        let is_elsewhere = |index: usize| {
            let is_standby = self.cluster(index).is_some()
                && are_related(self.cluster(index), self.cluster(old))
                && !has_leader(index);
            let has_other_leader = || {
                let is_its_leader = |other: usize| {
                    (is_named(other) || self.last_leader.is_some() && !self.is_member(other))
                        && self.role(other) == Role::Leader
                        && (other == index || self.follows(index, other))
                };
                self.evidence.is_some()
                    && self.cluster(index).is_none()
                    && (self.has_unknown_source(index) || self.all().any(is_its_leader))
            };
            !self.follows(index, old)
                && (self.are_apart(index, old) && !is_standby
                    || !self.is_member(index) && has_other_leader())
        };
        let mut named = self.all().filter(|&index| {
            is_named(index) && self.aliases[index].is_none() && self.role(index) != Role::Unknown
        });
        named.clone().all(is_elsewhere)
            && named.any(|index| self.present(index).is_some() && is_new(index))
    }
}
