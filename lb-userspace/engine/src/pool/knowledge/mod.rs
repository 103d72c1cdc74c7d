//! The rules that keep a pool's [`Record`]: ADR 54.
//!
//! - `identity`: which cluster the pool belongs to
//! - `witnesses`: how long a term or a deposition lasts
//! - `exclusion`: which servers do not count, although they may answer
//! - `replication`: the sources of replicas
//! - `testimony`: the exchange with other balancers
//! - `evidence`: the texts for operators

mod evidence;
mod exclusion;
mod identity;
mod replication;
mod testimony;
mod witnesses;

use std::time::Instant;

pub(crate) use exclusion::Exclusion;
use lb_config::{Evidence, Origin};
pub(crate) use replication::Stray;

use crate::action::Action;
use crate::event::{CheckReport, Role};
use crate::leader::claim::Claim;
use crate::pool::Pool;
use crate::pool::member::Member;
use crate::record::{Certainty, Membership, Record, Word};

impl Pool {
    /// Returns true if the servers form a cluster, about which the pool keeps a record.
    pub(crate) const fn is_cluster(&self) -> bool {
        self.has_roles() || self.settings.identity.is_some()
    }

    pub(crate) fn evidence(&self) -> Option<Evidence> {
        self.settings.role.as_ref().map(|role| role.evidence)
    }

    pub(super) fn word(&self, member: &Member) -> Option<&Word> {
        self.record.words.get(&member.server.name)
    }

    pub(super) fn word_mut(&mut self, index: usize) -> &mut Word {
        let server = &self.members[index].server;
        let word = self.record.words.entry(server.name.clone());
        word.or_insert_with(|| Word::new(server.address))
    }

    /// Stores what a check shows about the identity and the role of a server.
    pub(super) fn record_word(&mut self, index: usize, report: &CheckReport) {
        let member = &mut self.members[index];
        if let Some((last, _)) = &member.last_check
            && last.outcome.passed()
            && last.identity.cluster_size > Some(1)
        {
            member.last_in_company = Some(last.began);
        }
        let role = report
            .role
            .as_ref()
            .filter(|role| role.role != Role::Unknown);
        // A server that is starting may have an identity that it does not keep. No leader has that one.
        let has_cluster_of_leader = || {
            let (cluster, mut words) = (&report.identity.cluster, self.record.words.values());
            cluster.is_some()
                && words.any(|word| word.role == Role::Leader && word.cluster == *cluster)
        };
        if !self.is_cluster()
            || role.is_none() && !report.outcome.passed() && !has_cluster_of_leader()
        {
            return;
        }
        let member = &mut self.members[index];
        member.identity.clone_from(&report.identity);
        member.became_alone = (report.identity.cluster_size == Some(1))
            .then(|| member.became_alone.unwrap_or(report.began + report.took));
        let has_sources = self.evidence() == Some(Evidence::Claim);
        let last_role = self.members[index].last_role.as_ref();
        let is_reinstated = last_role.is_some_and(|last| last.role == Role::Unknown);
        let word = self.word_mut(index);
        if report.identity.cluster.is_some() && word.cluster != report.identity.cluster {
            (word.cluster, word.since_unix_ms) = (report.identity.cluster.clone(), None);
        }
        let Some(role) = role else { return };
        if has_sources {
            word.node.clone_from(&role.node_id);
            // After a restart, MySQL only knows its source when it has reached it.
            if role.leader.is_some() || !role.is_disconnected {
                word.source.clone_from(&role.leader);
            }
        }
        // Only an operator makes a running server writable again.
        word.is_deposed &= role.role == Role::Leader && !is_reinstated;
        let previous = std::mem::replace(&mut word.role, role.role);
        if previous != role.role {
            word.since_unix_ms = None;
            self.members[index].was_promoted = previous == Role::Replica;
        }
    }

    /// Draws the conclusions from the record and the last checks, before the leader decision.
    pub(super) fn update_knowledge(&mut self, now: Instant, actions: &mut Vec<Action>) {
        self.select_cluster(actions);
        self.update_exclusions(now, actions);
        self.follow_sentinels(now, actions);
        self.doubt_announcement();
        self.update_fence();
    }

    /// Takes over the record of the previous agent.
    pub(crate) fn restore(&mut self, mut record: Record, pool: &lb_config::Pool) {
        record.announcement.take_if(|_| self.sentinel().is_none());
        // No answer could correct an identity that the checks no longer read.
        let reads_cluster = pool
            .identity
            .as_ref()
            .is_some_and(|identity| identity.cluster.is_some() || identity.cluster_name.is_some());
        if !reads_cluster {
            record
                .words
                .values_mut()
                .for_each(|word| word.cluster = None);
            (record.cluster, record.certainty) = (None, Certainty::Open);
        }
        self.record = record;
        self.align_record(pool);
        // That agent may have kept the connections of a leader that was only slow.
        let leader = self
            .record
            .leader
            .as_ref()
            .and_then(|name| self.record.words.get(name));
        if let Some(word) = leader.filter(|word| word.role == Role::Leader) {
            let named = self
                .record
                .announcement
                .filter(|named| named.address == word.address);
            self.leader_state
                .set_last_leader(word.address, named.map(|named| named.term).or(word.term));
        }
    }

    /// Finds the servers of the record among those of a new configuration.
    pub(super) fn align_record(&mut self, pool: &lb_config::Pool) {
        let (record, mut is_any_known) = (&mut self.record, false);
        if record.words.is_empty() {
            return;
        }
        let is_in_pool = |name: &_| self.index_by_name.contains_key(name);
        for server in &pool.servers {
            if let Some(word) = record.words.get_mut(&server.name) {
                let can_move = server.host.is_some()
                    || server.origin == Origin::Discovered
                    || pool.kubernetes.is_some();
                is_any_known |= can_move || word.address == server.address;
                word.address = server.address;
                continue;
            }
            let had_address =
                |name: &_, word: &mut Word| word.address == server.address && !is_in_pool(name);
            let renamed = record.words.extract_if(.., had_address).next();
            if let Some((old_name, word)) = renamed {
                if record.leader == Some(old_name) {
                    record.leader = Some(server.name.clone());
                }
                record.words.insert(server.name.clone(), word);
                is_any_known = true;
            }
        }
        if pool.servers.is_empty() || !self.leader_state.unresolved.is_empty() {
            return;
        }
        let members = record
            .words
            .iter()
            .filter(|(_, word)| word.membership == Membership::Member);
        if !is_any_known {
            self.forget();
        } else if members.map(|(name, _)| is_in_pool(name)).max() == Some(false) {
            record.certainty = Certainty::Open;
        }
    }

    /// Forgets all that the servers do not report now.
    pub(crate) fn forget(&mut self) {
        if self.record.announcement.is_some() {
            let leaders = self
                .members
                .iter_mut()
                .filter(|member| matches!(member.claim, Claim::Leader { .. }));
            leaders.for_each(|member| member.set_leader_term(None));
        }
        self.record.forget();
        self.deposed_by_peers.clear();
        for index in 0..self.members.len() {
            if let Some((report, _)) = self.members[index].last_check.clone() {
                self.record_word(index, &report);
            }
        }
    }
}
