//! What balancers tell each other about a cluster. The word of a peer can depose a leader, but only
//! a balancer's own check can select one. Each peer has its own entry, so their order does not matter.

use std::net::IpAddr;
use std::time::Instant;

use lb_config::Origin;

use crate::action::Action;
use crate::leader::Leader;
use crate::pool::Pool;
use crate::record::{Certainty, Membership, Testimony};

impl Pool {
    /// Returns true if the pool has a leader or, without roles, a server of its cluster.
    pub(crate) fn is_working(&self) -> bool {
        (0..self.members.len()).any(|index| self.shows_working_cluster(index))
    }

    pub(crate) fn testimony(&self) -> Testimony {
        let (record, is_working) = (&self.record, self.is_working());
        let words = |are_current: bool| {
            self.members
                .iter()
                .filter(move |member| are_current && member.has_passed())
                .filter_map(|member| self.word(member))
        };
        let discovered = self.members.iter().filter(|member| {
            is_working && member.server.origin == Origin::Discovered && member.phase.is_up()
        });
        Testimony {
            cluster: record.cluster.clone(),
            restarts: record.restarts,
            witness: record.witness(),
            announcement: record.announcement,
            strangers: words(is_working)
                .filter(|word| record.is_foreign(word))
                .filter_map(|word| word.cluster.clone())
                .collect(),
            // Without roles, a deposed node that passes its checks is still on its own.
            deposed: words(is_working || !self.has_roles())
                .filter(|word| word.is_deposed)
                .map(|word| word.address)
                .collect(),
            discovered: discovered.map(|member| (&member.server).into()).collect(),
        }
    }

    /// Merges the testimony of `peer`, which has this `leader`. `has_same_file` is false while the
    /// operator may be moving the pool to another cluster.
    pub(crate) fn hear(
        &mut self,
        now: Instant,
        (peer, has_same_file): (IpAddr, bool),
        (theirs, leader): (&Testimony, Option<&Leader>),
    ) -> Vec<Action> {
        let mut actions = Vec::new();
        let has_missed_restore = leader.is_some()
            && !self.is_working()
            && theirs.restarts > self.record.restarts
            && theirs.cluster != self.record.cluster;
        if let Some(cluster) = theirs
            .cluster
            .clone()
            .filter(|_| has_same_file && (self.knows_less_than(theirs) || has_missed_restore))
        {
            self.set_cluster(cluster, Certainty::Confirmed, &mut actions);
            self.record.restarts = theirs.restarts;
            // They may be all servers that this balancer knows so far.
            let words = self.record.words.values_mut();
            for word in
                words.filter(|word| word.cluster.is_some() && word.cluster != theirs.cluster)
            {
                word.membership = Membership::Stranger;
            }
        }
        let own_leader = self.leader().map(|(own, term)| (own.server.address, term));
        let is_same_cluster = theirs.cluster == self.record.cluster;
        let has_same_leader = own_leader == leader.map(|leader| (leader.address, leader.term));
        if is_same_cluster && has_same_leader && self.is_working() {
            self.record.restarts = self.record.restarts.max(theirs.restarts);
        }
        self.record.hearsay.remove(&peer);
        self.deposed_by_peers.remove(&peer);
        if is_same_cluster && theirs.restarts >= self.record.restarts {
            let is_about_pool = |address| {
                has_same_file || theirs.cluster.is_some() || self.index_at(address).is_some()
            };
            let witness = theirs
                .witness
                .filter(|witness| is_about_pool(witness.address));
            let announcement = theirs
                .announcement
                .filter(|named| is_about_pool(named.address));
            self.record
                .hearsay
                .extend(witness.map(|witness| (peer, witness)));
            if !theirs.deposed.is_empty() {
                self.deposed_by_peers.insert(peer, theirs.deposed.clone());
            }
            if let Some(announcement) = announcement {
                self.hear_announcement(announcement, &mut actions);
            }
        }
        self.update_leader(now, None, &mut actions);
        actions
    }

    /// Returns true if a peer sees a cluster that this balancer has or could select, and has
    /// selected another one.
    fn knows_less_than(&self, theirs: &Testimony) -> bool {
        let Some(own) = &self.record.cluster else {
            return !theirs.strangers.is_empty();
        };
        let is_undisputed = || {
            theirs
                .cluster
                .as_ref()
                .is_some_and(|cluster| !self.testimony().strangers.contains(cluster))
        };
        // A notice from just before a restore names a cluster that no longer exists.
        let may_exist = self.members.iter().any(|member| {
            !member.has_passed() || self.cluster_of(member) == theirs.cluster.as_ref()
        }) || theirs
            .discovered
            .iter()
            .any(|member| self.index_at(member.address).is_none());
        theirs.strangers.contains(own)
            && may_exist
            && (theirs.restarts > self.record.restarts
                || theirs.restarts == self.record.restarts && is_undisputed())
    }
}
