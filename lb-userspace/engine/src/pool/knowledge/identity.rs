//! Selects the cluster of a pool, if its servers report different identities.

use std::collections::BTreeMap;

use lb_config::Origin;

use crate::action::{Action, Notice};
use crate::leader::claim::Claim;
use crate::pool::Pool;
use crate::pool::member::Member;
use crate::record::{Certainty, Membership};

impl Pool {
    pub(super) fn select_cluster(&mut self, actions: &mut Vec<Action>) {
        if self.settings.identity.is_none() || !self.leader_state.first_checks_done {
            return;
        }
        let selected = match self.record.certainty {
            Certainty::Open => self.most_common_cluster(),
            Certainty::Provisional => self.cluster_of_file().or_else(|| self.restored_cluster()),
            Certainty::Confirmed => self.restored_cluster(),
        };
        if let Some(cluster) = selected.cloned() {
            // By the time of a restore, the file's hosts may have another use.
            let was_confirmed = self.record.certainty == Certainty::Confirmed;
            let certainty = match was_confirmed || self.cluster_of_file() == Some(&cluster) {
                true => Certainty::Confirmed,
                false => Certainty::Provisional,
            };
            self.set_cluster(cluster, certainty, actions);
        }
        for member in self.members.iter().filter(|member| member.has_passed()) {
            if let Some(word) = self.record.words.get_mut(&member.server.name)
                && word.cluster.is_some()
                && word.cluster == self.record.cluster
            {
                word.membership = Membership::Member;
            }
        }
    }

    /// Sets the identity of the pool. The terms of another cluster no longer count.
    pub(in crate::pool) fn set_cluster(
        &mut self,
        cluster: String,
        certainty: Certainty,
        actions: &mut Vec<Action>,
    ) {
        self.record.certainty = certainty;
        let old = self.record.cluster.replace(cluster.clone());
        if let Some(from) = old.filter(|old| *old != cluster) {
            self.record.forget_terms();
            for word in self.record.words.values_mut() {
                word.membership = Membership::Unknown;
            }
            actions.push(Action::Notice(Notice::Cluster {
                pool: self.name.clone(),
                from,
                to: cluster,
            }));
        }
    }

    pub(super) fn cluster_of(&self, member: &Member) -> Option<&String> {
        self.word(member)?.cluster.as_ref()
    }

    /// Counts the last identities of these servers.
    fn votes(&self, may_vote: impl Fn(&Member) -> bool) -> BTreeMap<&String, usize> {
        let mut votes = BTreeMap::new();
        let voters = self.members.iter().filter(|member| may_vote(member));
        for cluster in voters.filter_map(|member| self.cluster_of(member)) {
            *votes.entry(cluster).or_default() += 1;
        }
        votes
    }

    /// Returns true if a server of this cluster offers to take writes.
    fn takes_writes(&self, cluster: &String) -> bool {
        self.members.iter().any(|member| {
            let leads = matches!(member.claim, Claim::Leader { .. } | Claim::Adopted);
            self.cluster_of(member) == Some(cluster)
                && (leads || !self.has_roles() && member.phase.is_up())
        })
    }

    /// Returns the identity that most of the file's servers have, or `None` in a tie. A leader that
    /// already has clients wins a tie.
    fn most_common_cluster(&self) -> Option<&String> {
        let origins = [Origin::Configured, Origin::Discovered, Origin::Unlisted].into_iter();
        let mut votes = origins.map(|origin| self.votes(|member| member.server.origin == origin));
        let mut votes = votes.find(|votes| !votes.is_empty())?;
        let sites = votes.clone();
        votes.retain(|cluster, _| {
            !sites
                .iter()
                .any(|(site, &servers)| servers > 1 && self.is_standby(cluster, site))
        });
        let current = self
            .leader()
            .and_then(|(leader, _)| self.cluster_of(leader));
        let rank = |cluster| (votes.get(&cluster).copied(), Some(cluster) == current);
        let best = votes.keys().copied().max_by_key(|&cluster| rank(cluster))?;
        votes
            .keys()
            .all(|&other| other == best || rank(other) < rank(best))
            .then_some(best)
    }

    /// Returns the working cluster to which more than half of the file's servers belong.
    fn cluster_of_file(&self) -> Option<&String> {
        let is_in_file = |member: &Member| member.server.origin != Origin::Discovered;
        let servers = self
            .members
            .iter()
            .filter(|member| is_in_file(member))
            .count();
        let (cluster, _) = self
            .votes(is_in_file)
            .into_iter()
            .find(|&(_, votes)| votes * 2 > servers)?;
        self.takes_writes(cluster).then_some(cluster)
    }

    /// Returns the new identity after a restore, an upgrade or the promotion of a standby cluster. One
    /// server among several is not enough: it may have lost its disk, or have another use now.
    fn restored_cluster(&self) -> Option<&String> {
        let current = self.record.cluster.as_ref()?;
        if self.takes_writes(current) {
            return None;
        }
        let membership = |member: &Member| self.word(member).map(|word| word.membership);
        let witnesses = self.votes(|member| membership(member) == Some(Membership::Member));
        let votes = self.votes(|member| membership(member) != Some(Membership::Stranger));
        let mut new = witnesses
            .keys()
            .copied()
            .filter(|&cluster| cluster != current);
        let is_unanimous = self
            .votes(|member| membership(member) != Some(Membership::Unknown))
            .len()
            == 1;
        let restored = new.find(|cluster| votes[cluster] > 1 || is_unanimous);
        let of_all = votes
            .iter()
            .find(|&(&cluster, &count)| cluster != current && count == self.members.len());
        restored
            .or(of_all.map(|(&cluster, _)| cluster))
            .or_else(|| {
                let fence = self.leader_state.terms.highest_seen();
                let promoted = self.members.iter().filter(
                    |member| matches!(member.claim, Claim::Leader { term } if term > fence),
                );
                let mut sites = promoted.filter_map(|member| self.cluster_of(member));
                sites.find(|site| self.is_standby(current, site) && votes.get(site) > Some(&1))
            })
    }

    /// Returns true if `cluster` has the ID of `active` under another name, and leaves the writes to
    /// it, as Patroni's standby cluster at a second site does.
    pub(super) fn is_standby(&self, cluster: &String, active: &String) -> bool {
        let ids = cluster.rsplit_once('/').zip(active.rsplit_once('/'));
        ids.is_some_and(|((_, own), (_, other))| own == other)
            && self.takes_writes(active)
            && !self.takes_writes(cluster)
    }
}
