//! Keeps the record of a pool: the last claim of each server, the last leader, and who has lost.

use std::collections::BTreeMap;
use std::time::Instant;

use lb_config::{Evidence, Member, Origin};

use crate::action::{Action, Notice};
use crate::event::{Role, RoleReport};
use crate::pool::Pool;
use crate::record::{Claim, Record, Word};
use crate::verdict::answer::FormerSource;
use crate::verdict::{Note, Reason, Ruling};

impl Pool {
    pub(super) fn word(&self, index: usize) -> Option<&Word> {
        let name = &self.members[index].server.name;
        self.record.servers.get(name).map(Box::as_ref)
    }

    pub(in crate::pool) fn word_mut(&mut self, index: usize) -> &mut Word {
        let server = &self.members[index].server;
        let word = self.record.servers.entry(server.name.clone());
        word.or_insert_with(|| Box::new(Word::new(server.address)))
    }

    /// Stores the claim in the last answer of a server.
    pub(in crate::pool) fn record_word(&mut self, index: usize, has_passed: bool) {
        let member = &self.members[index];
        let Some(answer) = member.answer.clone() else {
            return;
        };
        let (report, has_restarted) = (&answer.report, member.has_restarted);
        // A server that is starting may have an identity that it does not keep.
        let has_claim = report.role != Role::Unknown || has_passed && !report.is_error;
        let has_sources = self.evidence() == Some(Evidence::Claim);
        if !has_claim && (!has_sources || self.word(index).is_none()) {
            return;
        }
        let has_sentinels = self.sentinel().is_some();
        // If it has been silent and still reaches its source, a restart explains it better than a promotion.
        let may_have_restarted = has_restarted
            || (!member.phase.is_up() || member.is_unchecked())
                && report.has_both_roles
                && !report.is_disconnected;
        // After a restart, MySQL only knows its source when it has reached it.
        let knows_source = report.leader.is_some() || !report.is_disconnected;
        let has_led = self.record.leader.as_ref() == Some(&member.server.name);
        if knows_source && self.word_mut(index).source != report.leader {
            if has_led {
                self.record.leads_with_source = false;
            }
            if let Some(node) = self.word_mut(index).source.clone() {
                let left_at = answer.asked;
                self.members[index].former_source = Some(FormerSource { node, left_at });
            }
        }
        self.members[index].has_restarted = false;
        // A Raft service need not report an identity, so no later answer might correct the stored one.
        let keeps_cluster = !(self.is_raft() && has_passed);
        let word = self.word_mut(index);
        if has_sources {
            word.promotion = word.promotion.after(report.role, may_have_restarted);
            if knows_source {
                word.source.clone_from(&report.leader);
            }
        }
        if !has_claim {
            return;
        }
        let old = word.claim.clone();
        let cluster = (answer.identity.cluster).or(old.cluster.clone().filter(|_| keeps_cluster));
        // A replica that was promoted in the Sentinels' epoch is no leftover from an older one.
        let keeps_term =
            cluster == old.cluster && (report.role == old.role || has_sentinels && !has_restarted);
        word.claim = Claim {
            address: old.address,
            cluster,
            role: report.role,
            term: report.term.or(old.term.filter(|_| keeps_term)),
        };
        word.standing.hear(&word.claim);
        word.node.clone_from(&report.node_id);
        if word.claim != old {
            word.since_unix_ms = None;
            self.discovery.resume();
        }
        // If the last leader is promoted again, it has not had the writes all along.
        if old.role == Role::Replica && report.role == Role::Leader && has_led {
            self.record.since_unix_ms = None;
        }
    }

    /// Returns true if a report that may be late is newer than the stored claim of its server.
    pub(in crate::pool) fn is_newer_claim(&self, index: usize, report: &RoleReport) -> bool {
        report.role == Role::Leader
            && report.term > self.word(index).and_then(|word| word.claim.term)
    }

    /// Stores the leader and the notes of a decision. Returns true if that can change a verdict.
    pub(super) fn remember(
        &mut self,
        now: Instant,
        ruling: &Ruling,
        checked_now: Option<usize>,
        actions: &mut Vec<Action>,
    ) -> bool {
        let before = self.record.clone();
        let state = &mut self.leadership;
        if ruling.leader != state.selected {
            // A server that is replaced in the moment of its selection has never had the writes.
            if let Some(index) = state.selected.filter(|_| state.selected_at < now) {
                state.previous_writer = Some(self.members[index].server.address);
            }
            (state.selected, state.selected_at, state.changed_at) = (ruling.leader, now, now);
        }
        for (index, note) in ruling
            .notes
            .iter()
            .filter(|(index, _)| *index < ruling.verdicts.len().min(self.members.len()))
            .cloned()
            .collect::<Vec<_>>()
        {
            match note {
                Note::Belongs => {
                    let word = self.word_mut(index);
                    word.is_member = true;
                    if ruling.leader != Some(index) {
                        word.promotion = word.promotion.following();
                    }
                    // An older answer may be from before the defeat of which a peer has told.
                    if [checked_now, ruling.leader].contains(&Some(index)) {
                        word.standing.recover();
                    }
                }
                Note::Follows => self.word_mut(index).is_member = true,
                Note::Loses(defeat) => self.word_mut(index).standing.lose(defeat),
                Note::HasLeft if self.word(index).is_some() => {
                    self.word_mut(index).is_member = false
                }
                Note::HasLeft => {}
            }
        }
        if ruling.vote.is_some() {
            for (index, verdict) in ruling.verdicts.iter().enumerate().take(self.members.len()) {
                if matches!(verdict.reason, Reason::Leads(_) | Reason::Follows(_)) {
                    self.word_mut(index).claim.term = verdict.term;
                }
            }
        }
        if let Some(leader) = ruling.leader {
            self.remember_leader(leader, ruling, &before, actions);
        }
        self.record != before
    }

    fn remember_leader(
        &mut self,
        index: usize,
        ruling: &Ruling,
        before: &Record,
        actions: &mut Vec<Action>,
    ) {
        // Only a server that is named later can show that the names have moved.
        for other in (0..self.members.len()).filter(|_| before.leader.is_none()) {
            let member = &self.members[other];
            if member.server.origin != Origin::Discovered && !member.is_unchecked() {
                self.word_mut(other).is_member = true;
            }
        }
        let (claim, member) = (self.word_mut(index).claim.clone(), &self.members[index]);
        let (name, record) = (&member.server.name, &mut self.record);
        if let Some(answer) = member.answer.as_ref().filter(|_| member.has_passed()) {
            self.leadership.last_led = Some(answer.asked);
            record.servers.retain(|name, _| {
                self.index_by_name.contains_key(name) || !self.leadership.unresolved.is_empty()
            });
        }
        let is_new_cluster = claim.cluster != record.cluster;
        if let Some((from, to)) = record
            .cluster
            .clone()
            .zip(claim.cluster.clone())
            .filter(|_| is_new_cluster)
        {
            actions.push(Action::Notice(Notice::Cluster {
                pool: self.name.clone(),
                from,
                to,
            }));
        }
        if is_new_cluster || record.leader.as_ref() != Some(name) {
            self.discovery.resume();
            record.leads_with_source = false;
            // Without roles, the cluster has the writes, whichever server stands for it.
            record
                .since_unix_ms
                .take_if(|_| is_new_cluster || self.settings.role.is_some());
        }
        record.leads_with_source |= ruling.is_paired;
        let term = ruling.verdicts[index].term;
        (record.leader, record.cluster, record.term) = (Some(name.clone()), claim.cluster, term);
        if let Some(vote) = ruling
            .vote
            .as_ref()
            .filter(|vote| vote.address == claim.address)
        {
            record.primary_name = Some(vote.name.clone());
        }
    }

    /// Creates a pool with the record of the previous agent, or with that of its former name.
    pub(crate) fn with_record(
        settings: &lb_config::Pool,
        record: Option<Record>,
        now: Instant,
    ) -> Self {
        let mut pool = Self::new(settings, now);
        if let Some(record) = record.filter(|_| pool.is_cluster()) {
            pool.restore(record, settings);
        }
        pool
    }

    fn restore(&mut self, mut record: Record, pool: &lb_config::Pool) {
        // No answer could correct an identity that the checks no longer read.
        let (identity, mut words) = (pool.identity.as_ref(), record.servers.values());
        if identity
            .is_none_or(|identity| identity.cluster.is_none() && identity.cluster_name.is_none())
            && (record.cluster.is_some() || words.any(|word| word.claim.cluster.is_some()))
        {
            record = Record::default();
        }
        self.record = record;
        self.align_record(pool);
    }

    /// Finds the servers of the record among those of a new configuration.
    pub(in crate::pool) fn align_record(&mut self, pool: &lb_config::Pool) {
        // The wins of a cluster that the operator has ruled out mean nothing.
        if self.record.leader.is_some() && !self.allows(self.record.cluster.as_ref()) {
            self.forget();
        }
        let record = &mut self.record;
        if record.servers.is_empty() {
            return;
        }
        // An address comes first: in DNS, a new server takes over the name of the one that it replaces.
        let names: BTreeMap<_, _> = pool
            .servers
            .iter()
            .map(|server| (server.address, &server.name))
            .collect();
        let (mut by_address, mut by_name) = (BTreeMap::new(), Vec::new());
        let leader = record.leader.take();
        for (old_name, word) in std::mem::take(&mut record.servers) {
            match names.get(&word.claim.address) {
                Some(&name) => _ = by_address.insert(name.clone(), (old_name, word)),
                None => by_name.push((old_name, word)),
            }
        }
        let mut is_any_known = !by_address.is_empty();
        for (old_name, word) in by_name {
            let name = match by_address.contains_key(&old_name) {
                true => Member::name_for(word.claim.address),
                false => old_name.clone(),
            };
            by_address.entry(name).or_insert((old_name, word));
        }
        record.leader.clone_from(&leader);
        for (name, (old_name, word)) in by_address {
            if leader.as_ref() == Some(&old_name) {
                record.leader = Some(name.clone());
            }
            record.servers.insert(name, word);
        }
        for server in &pool.servers {
            let can_move = server.host.is_some()
                || server.origin == Origin::Discovered
                || pool.kubernetes.is_some();
            is_any_known |= can_move && record.servers.contains_key(&server.name);
            record.move_server(&server.name, server.address);
        }
        if !is_any_known && !pool.servers.is_empty() && self.leadership.unresolved.is_empty() {
            self.forget();
        }
    }

    /// Forgets all that the servers do not report now.
    pub(crate) fn forget(&mut self) {
        self.record = Record::default();
        self.leadership.peers.clear();
        self.discovery.set_list(None);
        (0..self.members.len())
            .for_each(|index| self.record_word(index, self.members[index].has_passed()));
    }
}
