//! The record of a pool in the words of `lb explain`, `lb status` and `lb state`.

use std::time::Duration;

use lb_api::{Explanation, Knowledge, StoredReport};
use lb_config::{Evidence, Origin};

use crate::event::Role;
use crate::pool::Pool;
use crate::pool::knowledge::{Exclusion, Stray};
use crate::pool::member::Member;
use crate::record::Word;

fn age_ms(word: &Word, unix_ms: u64) -> u64 {
    word.since_unix_ms
        .map_or(0, |since| unix_ms.saturating_sub(since))
}

impl Pool {
    pub(crate) fn knowledge(&self, unix_ms: u64) -> Option<Knowledge> {
        let servers = self.members.iter().map(|member| &member.server);
        let discovered = servers.filter(|server| server.origin == Origin::Discovered);
        let reports = self.record.words.iter().map(|(name, word)| StoredReport {
            server: name.clone(),
            address: word.address,
            cluster: word.cluster.clone(),
            role: word.role,
            term: word.term,
            since_ms: age_ms(word, unix_ms),
        });
        self.is_cluster().then(|| Knowledge {
            cluster: self.record.cluster.clone(),
            term: self.leader_state.terms.highest_seen(),
            witnesses: self.witnesses(),
            discovered: discovered.map(|server| server.name.clone()).collect(),
            reports: reports.collect(),
        })
    }

    /// Returns the witnesses of the highest term.
    pub(crate) fn witnesses(&self) -> Vec<String> {
        let Some(fence) = self.leader_state.terms.highest_seen() else {
            return Vec::new();
        };
        let servers = self
            .record
            .words
            .iter()
            .filter(|(_, word)| word.term == Some(fence));
        let peers = self
            .record
            .hearsay
            .iter()
            .filter(|(_, witness)| witness.term == fence);
        let peers = peers
            .map(|(peer, witness)| format!("{} according to the balancer {peer}", witness.address));
        let sentinels = self
            .record
            .announcement
            .map(|named| format!("the Sentinels, for {}", named.address));
        servers
            .map(|(name, _)| name.to_string())
            .chain(peers)
            .chain(sentinels)
            .collect()
    }

    pub(crate) fn has_outdated_file(&self) -> bool {
        let finds_cluster = |member: &Member| {
            member.server.origin == Origin::Configured
                && member.exclusion != Some(Exclusion::Foreign)
        };
        self.is_working() && !self.members.iter().any(finds_cluster)
    }

    /// Returns why a server that passes its checks is refused, and the way out. The text continues
    /// the server's name.
    pub(crate) fn refusal(&self, member: &Member) -> Option<String> {
        let accept = format!("lb accept {}/{}", self.name, member.server.name);
        let own = self.cluster_of(member).map_or("", String::as_str);
        Some(match member.exclusion.filter(|_| member.has_passed())? {
            Exclusion::Foreign => format!(
                "belongs to the cluster {own}, not to {}: remove it from the pool; only to move all clients to its cluster: {accept}",
                self.record.cluster.as_ref()?
            ),
            Exclusion::Tie => format!(
                "belongs to the cluster {own}, and as many servers belong to another one: remove the wrong ones from the file, or select its cluster: {accept}"
            ),
            Exclusion::Unlisted => format!(
                "is not in the cluster's member list: add it to the cluster, or remove it from the file; only if the list is outdated: lb forget {}",
                self.name
            ),
            Exclusion::Minority | Exclusion::Split => format!(
                "has left a larger part of its cluster: restart it, so that it joins; only if that part is lost: {accept}"
            ),
            Exclusion::Replaced => format!(
                "claims to lead, but a replica was promoted in its place: make it a replica; only if it has all data: {accept}"
            ),
            Exclusion::Alias(_) | Exclusion::Unverified => return None,
        })
    }

    /// Returns the identity and the last word of a server, and the rule that decides about it.
    pub(crate) fn explain_evidence(&self, index: usize, unix_ms: u64) -> Vec<Explanation> {
        let member = &self.members[index];
        let parts = [
            ("cluster", self.cluster_of(member)),
            ("server", member.identity.server.as_ref()),
        ];
        let parts: Vec<_> = parts
            .into_iter()
            .filter_map(|(kind, id)| Some(format!("{kind} {}", id?)))
            .collect();
        let identity = (!parts.is_empty()).then(|| format!("identity: {}", parts.join(", ")));
        let origin = match member.server.origin {
            Origin::Configured => None,
            Origin::Unlisted => {
                Some("member: in the file, but not in the cluster's list".to_owned())
            }
            Origin::Discovered => Some("member: named by the cluster, not by the file".to_owned()),
        };
        let last_word = self.word(member).map(|word| {
            let role = if word.role == Role::Unknown {
                "member".to_owned()
            } else {
                word.role.to_string()
            };
            let term = word
                .term
                .map(|term| format!(", witness of term {term}"))
                .unwrap_or_default();
            let age = humantime::format_duration(Duration::from_secs(age_ms(word, unix_ms) / 1000));
            let source = if member.has_passed() {
                "its checks"
            } else {
                "the stored state"
            };
            Explanation::Check(format!(
                "last word: {role}{term}, first heard {age} ago, from {source}"
            ))
        });
        let rule = self
            .deciding_rule(index)
            .map(|rule| format!("rule: it {rule}").into());
        identity
            .into_iter()
            .chain(origin)
            .map(Explanation::from)
            .chain(last_word)
            .chain(rule)
            .collect()
    }

    fn deciding_rule(&self, index: usize) -> Option<String> {
        let member = &self.members[index];
        if let Some(Exclusion::Alias(first)) = member.exclusion {
            return Some(format!(
                "is a second address of {}",
                self.members[first].server.name
            ));
        }
        let is_writable = member
            .last_role
            .as_ref()
            .is_some_and(|role| role.has_both_roles && role.role == Role::Replica);
        let rule = match (
            self.leader_state
                .leader
                .filter(|&(leader, _)| leader == index),
            self.stray(member),
        ) {
            (Some(_), _) if member.last_role.is_none() => {
                "stays the leader until a check shows otherwise"
            }
            (Some((_, Some(_))), _) if self.record.announcement.is_some() => {
                "leads, because the Sentinels or an operator have named it"
            }
            (Some(_), _) if self.evidence() == Some(Evidence::Lock) => {
                "leads, because it holds the lock, and no server has led in a newer term"
            }
            (Some((_, Some(_))), _) => "leads, because it alone claims the newest term",
            (Some((_, None)), _) => "leads, because no other claim counts",
            (None, Some(Stray::OtherHistory)) => {
                "does not follow the leader's history, so it gets no reads: let it replicate from the leader, or rebuild it"
            }
            (None, Some(Stray::Disconnected)) => {
                "receives nothing from the leader, so it is the last choice for reads: check its replication"
            }
            (None, None) if is_writable => {
                "accepts writes, but replicates, so it is a replica: to promote it, stop its replication"
            }
            (None, None) => return self.refusal(member),
        };
        Some(rule.to_owned())
    }
}
