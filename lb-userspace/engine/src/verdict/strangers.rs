//! Servers that may belong to another cluster: copies, reused hosts, and those that DNS has left.

use lb_config::Evidence;

use super::answer::Answer;
use super::case::{Facts, Origin};
use crate::event::Role;
use crate::record::{Word, are_related};

impl Facts<'_> {
    /// Returns true if the file, the cluster or the known servers speak for a server.
    pub(super) fn is_invited(&self, index: usize) -> bool {
        let (voice, last) = (&self.servers[index], self.record.cluster.as_ref());
        let is_in_last_cluster =
            self.last_leader.is_none_or(|it| it == index) || self.cluster(index) == last;
        let mut others = self.answering().filter(|&other| other != index);
        let has_all = |&other: &usize| {
            self.is_named(other)
                && self.partner(index) != Some(other)
                && self.support(other) == self.voters.len().max(2)
        };
        match voice.origin {
            Origin::Named if !voice.is_removed => true,
            _ if self.is_doubtful_nominee(index) => false,
            // After a migration, the Sentinels of the source still name it.
            Origin::Found if self.claimants.iter().any(has_all) => false,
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

    /// Returns true if `other` suggests that `found` is a copy: it is named and accepts writes itself,
    /// or it is known and follows another server.
    fn objects(&self, other: usize, found: usize) -> bool {
        match self.role(other) {
            _ if self.defeat(other).is_some() => false,
            Role::Leader => self.is_named(other) && self.source(other).is_none(),
            _ => self.is_known(other) && self.dissents(other, found),
        }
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

    /// Returns true if a server appears as an elected leader, while more members name another one.
    /// Without an identity, nothing else shows the incident "host reused as a leader".
    pub(super) fn lacks_majority(&self, index: usize) -> bool {
        let has_risen = self.servers[index]
            .answer
            .is_some_and(|answer| answer.ascent.has_followed());
        // A service may call its leader by a name that no check reads, such as its Raft address.
        let dissenters = self
            .members()
            .filter(|&other| self.dissents(other, index) && !self.has_unknown_source(other));
        let followers = self.members().filter(|&other| self.follows(other, index));
        (self.evidence, self.cluster(index)) == (Some(Evidence::Election), None)
            && !has_risen
            && self.last_leader != Some(index)
            && dissenters.count() > followers.count()
    }

    /// Returns true if a server has started another cluster beside the working leader. In an upgrade
    /// by logical replication, that cluster gets most of the hosts before it has all data.
    pub(super) fn is_built_beside(&self, index: usize) -> bool {
        let defeat = self.servers[index].word.and_then(Word::defeat);
        let has_lost_as_stranger = defeat.is_some_and(|defeat| {
            !defeat.is_replaced && !self.claim(index).is_related_to(&defeat.winner)
        });
        // That defeat is only stored after the leader's next check. The answers of this server and of
        // its followers can all arrive before it.
        has_lost_as_stranger
            || (self.is_apart_from_working_cluster(index) && !self.has_older_claim(index))
    }

    /// Returns true if the selected cluster still has a leader, and a server has another identity.
    fn is_apart_from_working_cluster(&self, index: usize) -> bool {
        let (own, selected) = (self.cluster(index), self.record.cluster.as_ref());
        let leads_selected =
            |&other: &usize| self.role(other) == Role::Leader && self.cluster(other) == selected;
        own.is_some()
            && selected.is_some()
            && !are_related(own, selected)
            && self.claimants.iter().any(leads_selected)
    }

    /// Returns true if a server already made its claim when the last leader was selected. Its cluster
    /// is not new, and has only been away.
    fn has_older_claim(&self, index: usize) -> bool {
        let claimed = self.servers[index].word.and_then(|word| word.since_unix_ms);
        // A time that is not saved yet is the present.
        let selected = self.record.since_unix_ms.unwrap_or(u64::MAX);
        claimed.is_some_and(|claimed| claimed < selected)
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

    /// Returns the discovered servers that the names have left behind, as after a switch in DNS: each
    /// named server that answers is new, and has nothing to do with the former members.
    pub(super) fn left_behind(&self) -> Vec<usize> {
        let named = Vec::from_iter(self.answering().filter(|&index| self.is_named(index)));
        let are_linked = |a, b| match self.cluster(a) {
            cluster @ Some(_) => cluster == self.cluster(b),
            None => self.follows(a, b) || self.follows(b, a),
        };
        let is_linked = |index| named.iter().any(|&new| are_linked(new, index));
        let is_new = |&index: &usize| {
            let is_connected = self
                .present(index)
                .is_some_and(|it| !it.report.is_disconnected);
            is_connected && self.is_newcomer(index) && !self.servers[index].is_backup
        };
        let mut members = self.all().filter(|&index| self.is_member(index));
        let has_moved = !self.is_starting
            && !named.is_empty()
            && named.iter().all(is_new)
            && members.all(|old| !self.is_named(old) && !is_linked(old));
        self.all()
            .filter(|&index| has_moved && !self.is_named(index) && !is_linked(index))
            .collect()
    }
}
