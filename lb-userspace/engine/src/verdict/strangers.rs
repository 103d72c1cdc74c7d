//! Servers that may belong to another cluster: copies, reused hosts, and those that DNS has left.

use lb_config::Evidence;

use super::answer::Answer;
use super::case::{Facts, Origin};
use crate::event::Role;
use crate::record::{are_related, cluster_name};

impl Facts<'_> {
    /// Returns false for a server that the file does not name, and for which nothing else speaks.
    pub(super) fn is_invited(&self, index: usize, claimants: &[usize]) -> bool {
        let (voice, last) = (&self.servers[index], self.record.cluster.as_ref());
        let is_member = self.is_member(index) || self.last_leader.is_none_or(|last| last == index);
        match voice.origin {
            // A plain balancer would not write to it either.
            Origin::Named
                if voice.is_removed
                    && self.last_leader != Some(index)
                    && self.followers(index) == 0 =>
            {
                !claimants
                    .iter()
                    .any(|&other| other != index && self.is_named(other))
            }
            Origin::Named => true,
            _ if self.voted == Some(index) || voice.heard_by.is_some() => true,
            Origin::Listed if self.cluster(index) == last && (is_member || last.is_some()) => true,
            Origin::Found if self.cluster(index) == last && is_member => {
                self.is_successor(index, claimants)
            }
            _ => self.is_vouched(index, claimants),
        }
    }

    /// Returns false if a member that a search has found may have been promoted as a copy.
    fn is_successor(&self, index: usize, claimants: &[usize]) -> bool {
        let has_led = self.last_leader == Some(index);
        let is_connected = |other| {
            self.present(other).is_some_and(|Answer { report, .. }| {
                report.role == Role::Replica && !report.is_disconnected
            })
        };
        let followers = self.all().filter(|&other| {
            self.follows(other, index)
                && self.role(other) == Role::Replica
                && (self.is_named(other) || is_connected(other))
        });
        let dissenters = self.all().filter(|&other| {
            self.is_named(other)
                && is_connected(other)
                && self
                    .present(other)
                    .is_some_and(|answer| answer.report.leader.is_some())
        });
        let is_rival = |&other: &usize| {
            self.is_named(other)
                && self.role(other) == Role::Leader
                && self.defeat(other).is_none()
                && !(has_led && self.servers[other].is_backup)
                && (!has_led
                    || are_related(self.cluster(other), self.cluster(index))
                    || 2 * self.size(other) >= self.voters.len())
        };
        let is_outvoted = !has_led && self.voted.is_some_and(|voted| self.is_member(voted));
        followers.clone().any(|other| self.is_voter(other))
            || !is_outvoted
                && !claimants.iter().any(is_rival)
                && dissenters.count() <= followers.filter(|_| has_led).count()
    }

    /// Returns true if the known servers show that a newcomer, or a server with a new identity, leads their
    /// cluster. One of them alone may be a reused host. A plain balancer would not find this server, so a
    /// refusal is never worse.
    fn is_vouched(&self, index: usize, claimants: &[usize]) -> bool {
        let (cluster, last) = (self.cluster(index), self.record.cluster.as_ref());
        let witnesses = self.all().filter(|&other| {
            (self.is_named(other) || self.is_member(other))
                && self.aliases[other].is_none()
                && self.role(other) != Role::Unknown
        });
        let (with, apart): (Vec<_>, Vec<_>) = witnesses.partition(|&other| {
            other == index
                || self.may_follow(other, index)
                || cluster != last && self.cluster(other) == cluster
        });
        let dissenters = apart.iter().filter(|&&other| {
            let voice = &self.servers[other];
            !voice.is_backup
                && voice.is_listed
                && (self.cluster(other) == last || self.last_leader.is_none())
                && (self.role(other) == Role::Replica || cluster != last)
        });
        let is_listed = self.servers[index].origin == Origin::Listed;
        let is_first = self.last_leader.is_none();
        let named = with.iter().filter(|&&other| self.is_named(other)).count();
        let has_listed_witness = is_listed
            && with
                .iter()
                .any(|&other| other != index && self.servers[other].is_listed);
        let is_one_enough = match (cluster, cluster_name(cluster)) {
            _ if is_first || self.last_leader == Some(index) => true,
            _ if self.all().filter(|&other| self.is_named(other)).count() == named => true,
            (None, _) => {
                self.is_inside(index) || has_listed_witness && self.insiders().next().is_none()
            }
            // A restore keeps the name, and a second site keeps the ID.
            (_, name @ Some(_)) => name == cluster_name(last) || are_related(cluster, last),
            (_, None) => last.is_none() || has_listed_witness && named > 0,
        };
        let may_be_copy = !is_listed
            && named == 0
            && !((is_first || self.is_member(index)) && self.is_successor(index, claimants));
        with.len() + usize::from(is_first) > dissenters.count()
            && (with.len() > 1 || is_one_enough)
            && !may_be_copy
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
