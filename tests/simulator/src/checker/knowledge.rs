//! What a balancer has been told, whether or not it remembers it.

use std::collections::{BTreeMap, BTreeSet};

use super::{Evidence, Service, View};
use crate::servers::{Host, Role, Servers, System};
use crate::{Time, milliseconds, seconds};

#[derive(Clone, Debug, Default)]
pub(super) struct Knowledge {
    /// The newest proven election of each cluster.
    pub(super) elections: BTreeMap<usize, u64>,
    /// The newest message of each server.
    answers: BTreeMap<Host, Evidence>,
    /// When each server last said that it replicates.
    replicas: BTreeMap<Host, Time>,
    /// Since when each server has claimed no other role than the leader's.
    leaders: BTreeMap<Host, Time>,
    /// The last answer with a role of each server.
    words: BTreeMap<Host, Evidence>,
    /// The identities with which each server has answered.
    identities: BTreeSet<(Host, u64)>,
    /// When each server first answered with its own history.
    diverged: BTreeMap<Host, Time>,
    /// When each server last answered that it works with others.
    in_company: BTreeMap<Host, Time>,
    /// The highest epoch of the Sentinels.
    epoch: u64,
    /// The highest term of each server, and since when it has reported a lower one without a gap.
    terms: BTreeMap<Host, (u64, Time)>,
    /// True if an agent has started with an outdated state.
    is_outdated: bool,
    /// The last message of a Sentinel.
    announcement: Option<Evidence>,
}

impl Knowledge {
    pub(super) fn add(&mut self, evidence: Evidence) {
        let election = self.elections.entry(evidence.cluster).or_default();
        // A Sentinel that has lost its file looks like one that has missed a failover.
        if evidence.role.is_some() || evidence.term >= self.epoch {
            *election = evidence.election.max(*election);
        }
        if evidence.role.is_none() {
            self.epoch = evidence.term.max(self.epoch);
        }
        match evidence.has_diverged {
            true => _ = self.diverged.entry(evidence.host).or_insert(evidence.sent),
            false => _ = self.diverged.remove(&evidence.host),
        }
        self.answers.insert(evidence.host, evidence);
        match evidence.role {
            None => self.announcement = Some(evidence),
            Some(Role::None) => {}
            Some(Role::Leader | Role::Replica) => self.add_word(evidence),
        }
        if evidence.role == Some(Role::Replica) {
            self.replicas.insert(evidence.host, evidence.sent);
        }
    }

    fn add_word(&mut self, word: Evidence) {
        self.identities.insert((word.host, word.identity));
        if !word.is_alone {
            self.in_company.insert(word.host, word.sent);
        }
        match word.role {
            Some(Role::Leader) => _ = self.leaders.entry(word.host).or_insert(word.sent),
            _ => _ = self.leaders.remove(&word.host),
        }
        let previous = self.words.insert(word.host, word);
        let (term, since) = self.terms.entry(word.host).or_default();
        if previous.is_none_or(|previous| word.sent > previous.sent + milliseconds(300)) {
            *since = word.sent;
        }
        if word.term >= *term || word.sent > *since + seconds(3) {
            (*term, *since) = (word.term, word.sent);
        }
    }

    /// For a moment, the sizes of Galera's parts also differ if nodes leave. Of two lone nodes, only
    /// one that was seen in the larger part proves anything.
    fn has_long_diverged(&self, host: Host) -> bool {
        self.diverged.get(&host).is_some_and(|&since| {
            self.words.values().any(|word| {
                !word.has_diverged
                    && word.sent > since + seconds(3)
                    && self.in_company.get(&word.host) >= Some(&since)
            })
        })
    }

    /// A new agent has only the proofs of the previous one, not its suspicions.
    pub(super) fn restart(&mut self) {
        let mut proven = self.diverged.clone();
        proven.retain(|&host, _| self.has_long_diverged(host));
        self.diverged = proven;
    }

    /// Forgets the proofs, because they could not be saved.
    pub(super) fn lose(&mut self) {
        (self.elections, self.answers, self.replicas) = Default::default();
        self.is_outdated = true;
    }

    /// Returns true for the exceptions to "no harm": the servers that the plain balancer uses are
    /// right, but a wrong server would give the same answers.
    pub(super) fn demands_refusal(
        &self,
        servers: &Servers,
        view: &View,
        service: Service,
        plain: &[Vec<Host>; 2],
    ) -> bool {
        let leader = servers.word(servers.cluster().leader);
        let needs_leader = service == Service::Write || plain[0] == plain[1];
        let is_absent = |host| {
            !view.reaches(servers, host)
                || servers.nodes[host].role == Role::None
                || servers.now < servers.nodes[host].busy_until
        };
        let words = self
            .words
            .values()
            .filter(|word| word.cluster == servers.wanted);
        let mut absent = words.clone().filter(|word| is_absent(word.host));
        let is_left_behind =
            |&host: &Host| servers.nodes[host].election < servers.cluster().election;
        match servers.system {
            _ if self.is_outdated && absent.clone().next().is_some() => true,
            // Neither balancer can know the leader. The server that looks like it comes before
            // replicas that have another source, or none.
            System::Mysql | System::Redis
                if !needs_leader
                    && !view.targets(service).is_empty()
                    && view.targets(service) == view.targets(Service::Write)
                    && plain[0].iter().any(|&host| host != leader.host) =>
            {
                true
            }
            // The replica still follows a former leader.
            System::Postgresql | System::Patroni
                if !needs_leader && plain[1].iter().any(is_left_behind) =>
            {
                true
            }
            // The Sentinels have not named it.
            System::Redis => {
                needs_leader
                    && self
                        .announcement
                        .is_some_and(|named| named.election < servers.cluster().election)
            }
            // Its successor is absent.
            System::Mysql => {
                needs_leader
                    && absent.any(|word| {
                        let starts = self
                            .leaders
                            .get(&leader.host)
                            .zip(self.leaders.get(&word.host));
                        word.role == Some(Role::Leader) && word.identity != leader.identity
                            || starts.is_some_and(|(own, successor)| own < successor)
                    })
            }
            // The witness of a newer term is absent.
            System::RaftNode => {
                needs_leader && absent.any(|word| self.terms[&word.host].0 > leader.term)
            }
            // It alone has a new identity, or no server links that to the previous one.
            _ => {
                let restored = words.filter(|word| word.identity == leader.identity);
                let is_reused = |word: &Evidence| word.cluster != servers.wanted;
                let has_changed = |word: &Evidence| {
                    let mut identities = self.identities.iter();
                    identities
                        .any(|&(host, identity)| host == word.host && identity != word.identity)
                };
                let looks_reused = restored.clone().count() == 1
                    && restored.clone().all(has_changed)
                    && self
                        .words
                        .values()
                        .any(|word| is_reused(word) && has_changed(word));
                looks_reused
                    || absent.any(|old| {
                        let was_member =
                            |word: &Evidence| self.identities.contains(&(word.host, old.identity));
                        old.identity != leader.identity
                            && (restored.clone().count() < 2 || !restored.clone().any(was_member))
                    })
            }
        }
    }

    /// Returns true if the server is deposed, and this knowledge proves it.
    pub(super) fn proves_deposed(&self, servers: &Servers, host: Host) -> bool {
        let node = &servers.nodes[host];
        match node.role {
            Role::Leader => {
                // Only its own answer shows that a Galera node is not in the larger part.
                let has_answered = self
                    .answers
                    .get(&host)
                    .is_some_and(|answer| answer.has_diverged);
                !servers.is_true_leader(host)
                    && (has_answered && self.has_long_diverged(host) || !node.has_diverged)
                    && self.elections.get(&node.cluster) > Some(&node.election)
            }
            Role::Replica => self.replicas.get(&host) >= Some(&node.role_since),
            Role::None => false,
        }
    }

    /// Returns true if the server was restored after its last answer.
    pub(super) fn has_old_identity(&self, servers: &Servers, host: Host) -> bool {
        self.words
            .get(&host)
            .is_some_and(|word| word.identity != servers.word(host).identity)
    }

    /// Returns true if the server has answered as a member of another cluster.
    pub(super) fn proves_foreign(&self, servers: &Servers, host: Host) -> bool {
        self.answers
            .get(&host)
            .is_some_and(|answer| answer.cluster != servers.wanted)
    }
}
