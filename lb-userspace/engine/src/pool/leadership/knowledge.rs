//! The record of a pool, for `lb state` and `lb explain`.

use std::time::Duration;

use lb_api::{Explanation, Knowledge, StoredReport};
use lb_config::Origin;

use crate::event::Role;
use crate::pool::Pool;
use crate::pool::member::Member;
use crate::record::Word;
use crate::verdict::Reason;

fn age_ms(word: &Word, unix_ms: u64) -> u64 {
    word.since_unix_ms
        .map_or(0, |since| unix_ms.saturating_sub(since))
}

impl Pool {
    pub(crate) fn knowledge(&self, unix_ms: u64) -> Option<Knowledge> {
        let servers = self.members.iter().map(|member| &member.server);
        let discovered = servers.filter(|server| server.origin == Origin::Discovered);
        let reports = self
            .record
            .servers
            .iter()
            .filter(|(_, word)| word.claim.role != Role::Unknown || word.claim.cluster.is_some())
            .map(|(name, word)| StoredReport {
                server: name.clone(),
                address: word.claim.address,
                cluster: word.claim.cluster.clone(),
                role: word.claim.role,
                term: word.claim.term,
                since_ms: age_ms(word, unix_ms),
                lost_against: word
                    .defeat()
                    .map(|defeat| self.name_at(defeat.winner.address)),
            });
        let newest = self
            .record
            .newest_claim()
            .filter(|newest| newest.term.is_some());
        self.is_cluster().then(|| Knowledge {
            cluster: self.record.cluster.clone(),
            term: self.highest_term(),
            witnesses: Vec::from_iter(newest.map(|newest| self.name_at(newest.address))),
            discovered: discovered.map(|server| server.name.clone()).collect(),
            reports: reports.collect(),
        })
    }

    pub(crate) fn has_outdated_file(&self) -> bool {
        let finds_cluster = |member: &Member| {
            member.server.origin == Origin::Configured && member.verdict.reason != Reason::Foreign
        };
        self.is_working() && !self.members.iter().any(finds_cluster)
    }

    pub(super) fn cluster_of(&self, index: usize) -> Option<&String> {
        self.word(index)?.claim.cluster.as_ref()
    }

    /// Returns the cluster and the last claim of a server, and the reason for its verdict.
    pub(crate) fn explain_verdict(&self, index: usize, unix_ms: u64) -> Vec<Explanation> {
        let member = &self.members[index];
        let identity = self
            .cluster_of(index)
            .map(|cluster| format!("identity: cluster {cluster}"));
        let origin = match member.server.origin {
            Origin::Configured => None,
            Origin::Unlisted => Some("member: in the file, but not in the cluster's list"),
            Origin::Discovered => Some("member: named by the cluster, not by the file"),
        };
        let stored = self
            .word(index)
            .filter(|word| !member.has_passed() && word.claim.role != Role::Unknown);
        let stored = stored.map(|word| {
            let term = word.claim.term.map(|term| format!(" in term {term}"));
            let age = humantime::format_duration(Duration::from_secs(age_ms(word, unix_ms) / 1000));
            Explanation::Check(format!(
                "last known role: {}{}, first seen {age} ago",
                word.claim.role,
                term.unwrap_or_default()
            ))
        });
        let rule = (member.verdict.reason != Reason::NoClaim)
            .then(|| format!("rule: it {}", self.describe(index)));
        let facts = identity.into_iter().chain(origin.map(str::to_owned));
        facts
            .map(Explanation::from)
            .chain(stored)
            .chain(rule.map(Explanation::from))
            .collect()
    }
}
