//! What a balancer has been told, whether or not it remembers it: the writers that it must refuse.

use std::collections::BTreeMap;

use super::{Channel, Evidence, Service, Subject, View};
use crate::servers::{Host, Role, Servers, System, Word};
use crate::{Time, milliseconds, seconds};

/// A claim to lead, as a balancer has heard it.
#[derive(Clone, Copy, Debug)]
struct Claim {
    last: Evidence,
    /// When the first answer with this claim was sent.
    since: Time,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Knowledge {
    /// The last answer of each server to a check.
    answers: BTreeMap<Host, Evidence>,
    /// The servers whose last answer with a role was a claim to lead.
    claims: BTreeMap<Host, Claim>,
    /// The claims that it has seen lose, each with the word of the last leader.
    defeats: BTreeMap<Host, (Evidence, Word)>,
    /// The last server for writes, with its epoch if a Sentinel has named it.
    writer: Option<(Host, Option<u64>)>,
    /// The writable servers that it has seen replicate from its writer, and when.
    writable_replicas: BTreeMap<Host, Time>,
    /// When each Galera node last answered that it works with others.
    in_company: BTreeMap<Host, Time>,
    /// When each Galera node first answered with its own history.
    diverged: BTreeMap<Host, Time>,
}

/// Returns true if `later` repeats the claim in `earlier`. Silence and restarts change no claim.
pub(super) fn is_same_claim(earlier: &Word, later: &Word) -> bool {
    later.role == Role::None && later.is_empty
        || later.shown_identity() == earlier.shown_identity()
            && (later.scope == earlier.scope || later.system != System::Patroni)
            && (later.role == Role::None
                || later.role == earlier.role && later.shown_term() <= earlier.shown_term())
}

/// Returns true if the answer of a server shows that it follows `leader`, or cannot show otherwise.
pub(super) fn seems_to_follow(word: &Word, leader: &Word) -> bool {
    let names_leader = match word.system {
        System::Patroni | System::Postgresql => word.term == leader.term,
        System::Mysql => word.source == Some(leader.host),
        System::Galera => return word.identity == leader.identity && word.component > 1,
        System::Raft => true,
        _ => word.upstream == Some(leader.host),
    };
    word.role == Role::Replica && word.shown_identity() == leader.shown_identity() && names_leader
}

/// Returns true if the answer of the last leader shows that it follows `loser`, or that it no longer
/// has the data with which it has `led`.
pub(super) fn gives_way(answer: &Word, led: &Word, loser: &Word) -> bool {
    answer.shown_identity() != led.shown_identity()
        || answer.shown_term() < led.shown_term()
        || answer.system != System::Galera && seems_to_follow(answer, loser)
}

impl Knowledge {
    pub(super) fn add(&mut self, servers: &Servers, view: &View, evidence: Evidence) {
        let (word, host) = (evidence.word, evidence.word.host);
        if evidence.channel == Channel::Check {
            self.add_answer(evidence);
        }
        let Some((writer, epoch)) = self.writer else {
            return;
        };
        let named_leader = match (evidence.channel, word.role) {
            (Channel::Sentinel, _) if host == writer => {
                self.writer = Some((writer, Some(word.term)));
                None
            }
            (Channel::Sentinel, _) => {
                let is_newer = epoch.is_some_and(|epoch| word.term > epoch);
                (is_newer && view.file.contains(&host)).then_some(host)
            }
            (_, Role::Replica) if servers.system.names_leader() => word.upstream,
            _ => None,
        };
        if let Some(leader) = named_leader.filter(|&leader| leader != writer)
            && let Some(claim) = self.claims.get(&writer)
            && claim.last.cluster == evidence.cluster
            && claim.last.election < evidence.election
            && (word.shown_term() > claim.last.word.shown_term() || !servers.system.has_terms())
            && word.shown_identity() == claim.last.word.shown_identity()
        {
            self.defeats.insert(
                writer,
                (
                    claim.last,
                    Word {
                        host: leader,
                        ..word
                    },
                ),
            );
        }
        if evidence.channel == Channel::Check && host == writer && word.role == Role::Leader {
            self.confirm(servers, view, evidence);
        }
    }

    fn add_answer(&mut self, answer: Evidence) {
        let (word, host) = (answer.word, answer.word.host);
        self.answers.insert(host, answer);
        if self
            .defeats
            .get(&host)
            .is_some_and(|(lost, _)| !is_same_claim(&lost.word, &word))
        {
            self.defeats.remove(&host);
        }
        match (word.role, self.claims.get(&host)) {
            (Role::Leader, old) => {
                let old = old.filter(|old| old.last.word == word);
                let since = old.map_or(answer.sent, |old| old.since);
                self.claims.insert(
                    host,
                    Claim {
                        last: answer,
                        since,
                    },
                );
            }
            (Role::Replica, _) => _ = self.claims.remove(&host),
            (Role::None, _) => {}
        }
        let writer = self.writer.map(|(writer, _)| writer);
        if word.role == Role::Replica
            && word.is_writable
            && word.upstream.is_some()
            && word.upstream == writer
            && !word.is_paused
        {
            self.writable_replicas.insert(host, answer.sent);
        }
        if word.role == Role::Leader && word.component > 1 {
            self.in_company.insert(host, answer.sent);
        }
        match answer.has_diverged && word.role == Role::Leader {
            true => _ = self.diverged.entry(host).or_insert(answer.sent),
            false => _ = self.diverged.remove(&host),
        }
    }

    /// Records the claims that were made beside the working leader, and can be told from it.
    fn confirm(&mut self, servers: &Servers, view: &View, leader: Evidence) {
        if !view.is_right(servers, Service::Write, leader.word.host) {
            return;
        }
        for (&host, claim) in &self.claims {
            let word = &claim.last.word;
            let is_worse = match word.shown_identity() == leader.word.shown_identity() {
                true if servers.nodes[host].is_outside => !view.file.contains(&host),
                true => {
                    claim.last.cluster == leader.cluster
                        && word.shown_term() < leader.word.shown_term()
                }
                false => true,
            };
            // The answer with the claim has travelled for up to 200 ms.
            if host != leader.word.host
                && is_worse
                && claim.since + milliseconds(500) < leader.sent
                && view.hears(servers, host)
            {
                self.defeats.insert(host, (claim.last, leader.word));
            }
        }
        for (_, last_leader) in self.defeats.values_mut() {
            *last_leader = leader.word;
        }
    }

    /// Records that the balancer sends writes to this server.
    pub(super) fn select(&mut self, servers: &Servers, host: Host) {
        let previous = self.writer.map(|(previous, _)| previous);
        if previous == Some(host) {
            return;
        }
        self.writer = Some((host, None));
        self.defeats.remove(&host);
        // What a balancer sees in its first second counts like anything later.
        if let Some(new) = self.claims.get(&host).filter(|_| previous.is_none()) {
            let older = self.claims.iter().filter(|(_, old)| {
                old.last.cluster == new.last.cluster
                    && old.last.word.shown_term() < new.last.word.shown_term()
            });
            let defeats = older.map(|(&loser, old)| (loser, (old.last, new.last.word)));
            self.defeats.extend(defeats);
        }
        let claims = previous.and_then(|previous| self.claims.get(&previous));
        if let Some((old, new)) = claims.zip(self.claims.get(&host))
            && servers.system != System::Galera
            && servers.is_true_leader(host)
            && servers.nodes[host].cluster == servers.wanted
        {
            self.defeats
                .insert(old.last.word.host, (old.last, new.last.word));
        }
    }

    /// Removes the defeats that the first two properties end, and those of servers that it no longer
    /// checks.
    pub(super) fn expire(&mut self, Subject { servers, view, .. }: Subject<'_>) {
        let mut defeats = std::mem::take(&mut self.defeats);
        defeats.retain(|&host, (lost, led)| {
            let answer = |host: &Host| self.answers.get(host).map(|answer| &answer.word);
            let follows = |other: &Host| {
                *other == host
                    || answer(other).is_some_and(|word| seems_to_follow(word, &lost.word))
            };
            let is_in_its_cluster = |other: &&Host| {
                answer(other)
                    .is_some_and(|word| word.shown_identity() == lost.word.shown_identity())
            };
            let has_half = match lost.word.shown_identity() == led.shown_identity() {
                true => servers.nodes[host].is_outside && view.file.iter().any(follows),
                false => 2 * view.file.iter().filter(is_in_its_cluster).count() >= view.file.len(),
            };
            view.pool.contains(&host)
                && !view.file.iter().all(follows)
                && !has_half
                && !answer(&led.host).is_some_and(|word| gives_way(word, led, &lost.word))
        });
        self.defeats = defeats;
    }

    /// A new agent has only the proofs of the previous one, not its suspicions.
    pub(super) fn restart(&mut self) {
        let mut proven = self.diverged.clone();
        proven.retain(|&host, _| self.has_long_diverged(host));
        self.diverged = proven;
    }

    /// For a moment, the sizes of Galera's parts also differ if nodes leave. Of two lone nodes, only
    /// one that was seen in the larger part proves anything.
    fn has_long_diverged(&self, host: Host) -> bool {
        let lone = self.diverged.get(&host).zip(self.answers.get(&host));
        lone.is_some_and(|(&since, lone)| {
            self.answers.values().any(|other| {
                !other.has_diverged
                    && other.word.role == Role::Leader
                    && other.word.identity == lone.word.identity
                    && other.sent > since + seconds(3)
                    && self.in_company.get(&other.word.host) >= Some(&since)
            })
        })
    }

    /// Returns true if the server is not the right one for writes, and this knowledge proves it.
    pub(super) fn proves_wrong(&self, servers: &Servers, host: Host) -> bool {
        let (node, word) = (&servers.nodes[host], servers.word(host));
        match node.role {
            Role::Leader if servers.is_true_leader(host) && node.cluster == servers.wanted => false,
            Role::Leader => {
                let has_lost = |(lost, _): &(Evidence, Word)| {
                    lost.election == node.election
                        && lost.cluster == node.cluster
                        && is_same_claim(&lost.word, &word)
                };
                self.defeats.get(&host).is_some_and(has_lost)
                    || servers.system == System::Galera
                        && node.has_diverged
                        && self.has_long_diverged(host)
            }
            // A balancer that loses its way to the leader of a pair cannot tell that from its death.
            Role::Replica if word.is_writable && servers.cluster().partner == Some(host) => false,
            Role::Replica if word.is_writable => {
                self.writable_replicas.get(&host) > Some(&node.started.max(node.role_since))
            }
            Role::Replica => self.answers.get(&host).is_some_and(|answer| {
                answer.word.role == Role::Replica
                    && !answer.word.is_writable
                    && answer.sent >= node.role_since
            }),
            Role::None => false,
        }
    }

    pub(super) const fn has_had_writer(&self) -> bool {
        self.writer.is_some()
    }

    /// Returns true if the server was restored after its last answer.
    pub(super) fn has_old_identity(&self, servers: &Servers, host: Host) -> bool {
        let answer = self.answers.get(&host);
        answer.is_some_and(|answer| answer.word.identity != servers.word(host).identity)
    }
}
