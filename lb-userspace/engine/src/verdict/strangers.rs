//! Servers that may belong to another cluster: copies, reused hosts, and those that DNS has left.

use lb_config::Evidence;

use super::answer::Answer;
use super::case::{Facts, Origin};
use crate::event::Role;
use crate::record::are_related;

impl Facts<'_> {
    /// Returns true if the file, the cluster or the known servers speak for a server.
    pub(super) fn is_invited(&self, index: usize) -> bool {
        let (voice, last) = (&self.servers[index], self.record.cluster.as_ref());
        let is_in_last_cluster =
            self.last_leader.is_none_or(|last| last == index) || self.cluster(index) == last;
        let mut others = self.answering().filter(|&other| other != index);
        match voice.origin {
            Origin::Named if !voice.is_removed => true,
            _ if self.is_backed(index) || self.voted == Some(index) || voice.heard_by.is_some() => {
                true
            }
            Origin::Named => others.all(|other| self.servers[other].is_removed),
            _ if !is_in_last_cluster => false,
            Origin::Listed => last.is_some() || !self.is_newcomer(index),
            Origin::Found => {
                !self.is_newcomer(index) && !others.any(|other| self.objects(other, index))
            }
        }
    }

    /// Returns true if a named server accepts writes itself, or follows another server than `found`,
    /// which may then be a copy.
    fn objects(&self, named: usize, found: usize) -> bool {
        let may_lead = self.role(named) == Role::Leader && self.source(named).is_none();
        self.is_named(named)
            && self.defeat(named).is_none()
            && (may_lead || self.dissents(named, found))
    }

    /// Returns true if `replica` is connected to another server than `leader`.
    fn dissents(&self, replica: usize, leader: usize) -> bool {
        self.present(replica).is_some_and(|Answer { report, .. }| {
            report.role == Role::Replica
                && report.leader.is_some()
                && !report.is_disconnected
                && !self.follows(replica, leader)
        })
    }

    /// Returns the members that answer, and are known to be still in the pool's cluster.
    fn insiders(&self) -> impl Iterator<Item = usize> + Clone {
        self.members().filter(|&index| {
            self.servers[index].has_stayed && self.is_member(index) && self.present(index).is_some()
        })
    }

    /// Returns true if a server is one of the [`Self::insiders`], or is followed by one.
    fn is_inside(&self, index: usize) -> bool {
        self.insiders()
            .any(|other| other == index || self.may_follow(other, index))
    }

    /// Like [`Self::follows`], but also true if `replica` is in the term of an elected `leader`, and names
    /// it by an ID that no check reads.
    fn may_follow(&self, replica: usize, leader: usize) -> bool {
        self.follows(replica, leader)
            || self.elects_without_identity(leader)
                && self.has_unknown_source(replica)
                && self.term(replica) == self.term(leader)
    }

    /// Returns true for a server of a system with elections and without an identity. A reused host also
    /// claims to be elected there, so only the members' word tells it from the leader.
    fn elects_without_identity(&self, index: usize) -> bool {
        self.evidence == Some(Evidence::Election) && self.cluster(index).is_none()
    }

    /// Returns true if the members name another leader, so they have not elected this server.
    pub(super) fn lacks_majority(&self, index: usize) -> bool {
        if !self.elects_without_identity(index) || self.is_inside(index) {
            return false;
        }
        let dissents = |other: usize| {
            self.present(other).is_some_and(|Answer { report, .. }| {
                let leader = report.leader.as_ref();
                report.role == Role::Replica
                    && report.term != self.term(index)
                    && leader.is_some_and(|node| !self.has_node(index, node))
            })
        };
        let dissenters = self.members().filter(|&other| {
            dissents(other) && (self.is_member(other) || self.last_leader != Some(index))
        });
        let followers = self.members().filter(|&other| self.follows(other, index));
        self.insiders().any(dissents) || dissenters.count() > followers.count()
    }

    /// Returns true if a server already made its claim while the last leader worked, and nothing
    /// shows a promotion. It is then more likely a broken replica or a test than a successor.
    pub(super) fn is_lone_rival(&self, index: usize) -> bool {
        self.present(index)
            .is_some_and(|answer| Some(answer.since) <= self.last_led)
            && self.voted != Some(index)
            && self.source(index).is_none()
            && !self.is_backed(index)
    }

    /// Returns the discovered servers that have stayed in the cluster which the named ones have left.
    pub(super) fn left_behind(&self) -> Vec<usize> {
        let has_moved = |index: usize| {
            self.all()
                .filter(|&other| self.is_named(other))
                .any(|named| {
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
            .filter(|&index| !self.is_named(index) && !has_moved(index))
            .collect()
    }

    /// Returns true if the named servers that answer have all left the cluster that the discovered servers
    /// form, as after a switch in DNS. One former member with another use is no sign of that.
    fn have_names_moved(&self) -> bool {
        let old = self
            .last_leader
            .filter(|&last| self.is_member(last))
            .or(self
                .all()
                .find(|&index| !self.is_named(index) && self.role(index) != Role::Unknown));
        let is_vouched = self
            .vote
            .as_ref()
            .is_some_and(|vote| vote.is_from_named_server)
            && self.voted.is_some_and(|voted| !self.is_named(voted));
        let follows_named = |old| {
            self.all().any(|other| {
                self.is_named(other)
                    && self.role(other) == Role::Leader
                    && (self.follows(old, other)
                        || self.last_leader.is_none() && self.may_follow(old, other))
            })
        };
        let Some(old) = old.filter(|&old| {
            !self.is_named(old) && !self.is_starting && !is_vouched && !follows_named(old)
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
                    (self.is_named(other) || self.last_leader.is_some() && !self.is_member(other))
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
            self.is_named(index)
                && self.aliases[index].is_none()
                && self.role(index) != Role::Unknown
        });
        let new = named
            .clone()
            .find(|&index| self.present(index).is_some() && is_new(index));
        new.is_some_and(|new| {
            named.all(|index| {
                is_elsewhere(index)
                    && (!self.is_member(index)
                        || are_related(self.cluster(index), self.cluster(new)))
            })
        })
    }
}
