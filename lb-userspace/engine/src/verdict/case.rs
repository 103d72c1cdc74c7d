//! The input of the decision, and the questions that all of its steps ask.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::{Deref, Range};
use std::time::{Duration, Instant};

use lb_config::{Evidence, ServerName};

use super::answer::{Age, Answer, FormerSource};
use super::parts::Company;
use super::sentinels::{Sentinels, Vote};
use crate::event::Role;
use crate::record::{Claim, Record, Word, are_related};

/// Who has named a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Origin {
    /// The file, the URL or the Service.
    Named,
    /// The cluster's own list.
    Listed,
    /// A search for replication partners, which also finds copies and outside sources.
    Found,
}

/// All that the decision knows about a server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Voice<'a> {
    pub(crate) name: Option<&'a ServerName>,
    pub(crate) address: SocketAddr,
    pub(crate) origin: Origin,
    /// False if the last list of a leader lacks it.
    pub(crate) is_listed: bool,
    /// True if that means that the cluster has removed it.
    pub(crate) is_removed: bool,
    /// True if its cluster lacks the pinned name, or the names have moved away from that cluster.
    pub(crate) is_excluded: bool,
    pub(crate) is_backup: bool,
    pub(crate) is_up: bool,
    /// Without roles: true if it gets clients, by its last verdict or from the previous agent.
    pub(crate) is_in_use: bool,
    pub(crate) is_unchecked: bool,
    pub(crate) has_passed: bool,
    /// True if this host has not been able to check it for too long.
    pub(crate) is_overdue: bool,
    /// True if its open connections may still work, even if it is DOWN.
    pub(crate) may_serve: bool,
    pub(crate) answer: Option<&'a Answer>,
    pub(crate) word: Option<&'a Word>,
    pub(crate) former_source: Option<&'a FormerSource>,
    pub(crate) company: Company,
    /// The balancer whose word stands in `answer`, because this one gets no answer.
    pub(crate) heard_by: Option<IpAddr>,
    /// Since when it has had the writes of this balancer or of a peer, in Unix time.
    pub(crate) has_writes_since: Option<u64>,
}

/// The input of the decision.
#[derive(Clone, Debug)]
pub(crate) struct Case<'a> {
    pub(crate) now: Instant,
    /// `None` without roles.
    pub(crate) evidence: Option<Evidence>,
    /// See [`Evidence::Raft`].
    pub(crate) is_raft: bool,
    /// The members of the pool, and then the leaders of peers that it lacks.
    pub(crate) servers: Vec<Voice<'a>>,
    pub(crate) record: &'a Record,
    pub(crate) sentinels: Option<&'a Sentinels>,
    /// The server that gets the writes now.
    pub(crate) writer: Option<usize>,
    /// The server of `record.leader`, and the start of its last check as the leader.
    pub(crate) last_leader: Option<usize>,
    pub(crate) last_led: Option<Instant>,
    /// The last server that has lost the writes.
    pub(crate) previous_writer: Option<SocketAddr>,
    /// When `writer` last changed.
    pub(crate) selected_at: Instant,
    /// When a peer last told of a defeat or of its end.
    pub(crate) told_at: Option<Instant>,
    /// True until each server has had its first check.
    pub(crate) is_starting: bool,
    /// True if the members come from a search, which can also find another balancer.
    pub(crate) has_search: bool,
}

/// A case, with what follows from it before any claim is judged.
pub(super) struct Facts<'a> {
    case: Case<'a>,
    /// For each second address of a server, the first one.
    pub(super) aliases: Vec<Option<usize>>,
    /// The servers whose answers count for a majority: the named ones. With a single named server,
    /// the members count, too.
    pub(super) voters: Vec<usize>,
    /// The servers that claim to lead.
    pub(super) claimants: Vec<usize>,
    pub(super) vote: Option<Vote>,
    /// The server at the address in the vote.
    pub(super) nominee: Option<usize>,
    /// That server, unless the Sentinels may mean another one with the same address.
    pub(super) voted: Option<usize>,
    /// When a claim, the vote or the word of a peer last changed in a way that concerns the leader.
    pub(super) changed_at: Option<Instant>,
}

impl<'a> Deref for Facts<'a> {
    type Target = Case<'a>;

    fn deref(&self) -> &Self::Target {
        &self.case
    }
}

impl Case<'_> {
    pub(super) fn all(&self) -> Range<usize> {
        0..self.servers.len()
    }

    pub(super) fn index_at(&self, address: SocketAddr) -> Option<usize> {
        self.all()
            .find(|&index| self.servers[index].address == address)
    }

    /// See [`Word::is_member`].
    pub(super) fn is_member(&self, index: usize) -> bool {
        self.servers[index].word.is_some_and(|word| word.is_member)
    }

    /// Returns true if the pool has had a leader, and this server has not been in its cluster.
    pub(super) fn is_newcomer(&self, index: usize) -> bool {
        self.record.leader.is_some() && !self.is_member(index)
    }

    /// Returns the answer of a server that is not silent.
    pub(super) fn present(&self, index: usize) -> Option<&Answer> {
        let voice = &self.servers[index];
        voice
            .answer
            .filter(|answer| answer.age == Age::Latest && !voice.is_overdue)
    }

    /// Returns the identity of a server's cluster. A server without a role may be starting, with an
    /// identity that it does not keep.
    pub(super) fn cluster(&self, index: usize) -> Option<&String> {
        let voice = &self.servers[index];
        let answer = voice
            .answer
            .filter(|answer| answer.report.role != Role::Unknown || voice.has_passed);
        let remembered = || voice.word?.claim.cluster.as_ref();
        answer
            .and_then(|answer| answer.identity.cluster.as_ref())
            .or_else(remembered)
    }

    /// Returns the role that a passed check has confirmed. Without roles, each server that is UP
    /// offers to take writes.
    pub(super) fn role(&self, index: usize) -> Role {
        let voice = &self.servers[index];
        match voice.answer {
            _ if self.evidence.is_some() => voice
                .answer
                .map_or(Role::Unknown, |answer| answer.confirmed),
            _ if voice.is_up || voice.heard_by.is_some() => Role::Leader,
            _ => Role::Unknown,
        }
    }

    /// Returns true if `node` is the node ID of a server, or else its name.
    pub(super) fn has_node(&self, index: usize, node: &str) -> bool {
        let voice = &self.servers[index];
        let own = voice
            .answer
            .and_then(|answer| answer.report.node_id.as_deref());
        let own = own.or(voice.word.and_then(|word| word.node.as_deref()));
        own.or(voice.name.map(ServerName::as_str)) == Some(node)
    }

    /// Returns true if two servers are in different clusters, by their identity or by a member list.
    pub(super) fn are_apart(&self, a: usize, b: usize) -> bool {
        self.cluster(a) != self.cluster(b) || self.servers[a].is_listed != self.servers[b].is_listed
    }

    /// Finds the second addresses of servers. The leader's address, or else the first listed one,
    /// stays in use, and stands for all of them.
    fn merge_aliases(&mut self) -> Vec<Option<usize>> {
        let mut order = Vec::from_iter(self.all());
        order.sort_by_key(|&index| (Some(index) != self.writer, self.servers[index].is_removed));
        let (mut first_addresses, mut aliases) = (HashMap::new(), vec![None; order.len()]);
        for index in order {
            let voice = self.servers[index];
            let Some(answer) = voice.answer.filter(|_| voice.is_up || voice.has_passed) else {
                continue;
            };
            let (id, claim) = (
                answer.identity.server.as_ref(),
                (answer.confirmed, answer.report.term),
            );
            // Vault has no ID for a server, and may name another balancer as its leader.
            let may_be_balancer = self.has_search
                && self.evidence == Some(Evidence::Election)
                && claim == (Role::Leader, None);
            if id.is_none() && !may_be_balancer {
                continue;
            }
            let key = (id, &answer.identity.cluster, claim);
            let first = *first_addresses.entry(key).or_insert(index);
            let server = &mut self.servers[first];
            if first != index && (id.is_some() || server.origin != voice.origin) {
                aliases[index] = Some(first);
                server.origin = server.origin.min(voice.origin);
                server.is_listed |= voice.is_listed;
            }
        }
        aliases
    }

    fn find_voters(&self, aliases: &[Option<usize>]) -> Vec<usize> {
        let servers = self.all().filter(|&index| aliases[index].is_none());
        let is_named = |&index: &usize| self.servers[index].origin == Origin::Named;
        let named = Vec::from_iter(servers.clone().filter(is_named));
        match named[..] {
            // An operator has pointed the name at this server, so the known members say nothing.
            [only] if self.present(only).is_some() && self.is_newcomer(only) => named,
            [_] => servers
                .filter(|&index| {
                    let word = self.servers[index].word;
                    let is_copy = word
                        .and_then(Word::defeat)
                        .is_some_and(|it| !it.is_replaced);
                    self.servers[index].origin != Origin::Found || self.is_member(index) && !is_copy
                })
                .collect(),
            _ => named,
        }
    }
}

impl<'a> Facts<'a> {
    pub(super) fn new(mut case: Case<'a>) -> Self {
        let aliases = case.merge_aliases();
        let voters = case.find_voters(&aliases);
        let vote = case
            .sentinels
            .and_then(|sentinels| sentinels.vote(&case, &voters));
        let nominee = vote.as_ref().and_then(|vote| case.index_at(vote.address));
        let nominee = nominee.map(|index| aliases[index].unwrap_or(index));
        let terms = voters
            .iter()
            .filter_map(|&voter| case.servers[voter].answer?.report.term);
        let term = terms.max();
        let claims = case.all().filter_map(|index| {
            let Answer { report, since, .. } = case.servers[index].answer?;
            // A discovered replica only contradicts the named servers if its term is higher, and a
            // discovered leader only if it has been a member.
            let is_news = match report.role {
                Role::Replica => voters.binary_search(&index).is_ok() || report.term > term,
                Role::Leader => {
                    voters.binary_search(&index).is_ok()
                        || case.is_member(index)
                        || case.servers[index].heard_by.is_some()
                }
                Role::Unknown => false,
            };
            is_news.then_some(*since)
        });
        let changed_at = claims
            .chain(vote.as_ref().map(|vote| vote.since))
            .chain(case.told_at)
            .max();
        let mut facts = Self {
            claimants: Vec::new(),
            case,
            aliases,
            voters,
            vote,
            nominee,
            voted: None,
            changed_at,
        };
        facts.claimants = facts.all().filter(|&index| facts.claims(index)).collect();
        facts.voted = nominee.filter(|&index| facts.is_meant_by_vote(index));
        facts
    }

    /// Returns the answer of a server if it has given it for `time`, in which no claim has changed.
    pub(super) fn steady(&self, index: usize, time: Duration) -> Option<&Answer> {
        let since = |answer: &Answer| {
            self.changed_at
                .map_or(answer.since, |at| at.max(answer.since))
        };
        self.present(index)
            .filter(|answer| answer.asked >= since(answer) + time)
    }

    /// Returns the servers without their second addresses, and without those that the cluster has removed.
    pub(super) fn members(&self) -> impl Iterator<Item = usize> + Clone {
        self.all()
            .filter(|&index| self.aliases[index].is_none() && !self.servers[index].is_removed)
    }

    pub(super) fn is_named(&self, index: usize) -> bool {
        self.servers[index].origin == Origin::Named
    }

    pub(super) fn is_voter(&self, index: usize) -> bool {
        self.voters.binary_search(&index).is_ok()
    }

    /// Returns the term of a server. A leader that omits its term keeps the previous one: Patroni omits
    /// the timeline if its own query fails. With Sentinels, a term is the last epoch in which the server
    /// has led or followed.
    pub(super) fn term(&self, index: usize) -> Option<u64> {
        let voice = &self.servers[index];
        let vote = self.vote.as_ref().filter(|_| self.nominee == Some(index));
        let reported = voice.answer.and_then(|answer| answer.report.term);
        let remembered = voice.word.and_then(|word| word.claim.term);
        vote.map(|vote| vote.epoch).or(reported).or(remembered)
    }

    /// Returns what a server claims now, even if no check has confirmed it.
    pub(super) fn claim(&self, index: usize) -> Claim {
        let voice = &self.servers[index];
        let reported = voice
            .answer
            .map(|answer| answer.report.role)
            .filter(|&role| role != Role::Unknown);
        Claim {
            address: voice.address,
            cluster: self.cluster(index).cloned(),
            role: reported
                .or(voice.word.map(|word| word.claim.role))
                .unwrap_or_default(),
            term: self.term(index),
        }
    }

    /// Like [`Self::claim`], with the remembered term if that is higher: Sentinels can lose their epoch.
    pub(super) fn highest_claim(&self, index: usize) -> Claim {
        let claim = self.claim(index);
        let remembered = self.servers[index].word.and_then(|word| word.claim.term);
        Claim {
            term: claim.term.max(remembered),
            ..claim
        }
    }

    /// Returns true if the present answer of `replica` shows that it follows `leader`, or cannot show
    /// otherwise.
    pub(super) fn follows(&self, replica: usize, leader: usize) -> bool {
        let Some(Answer { report, .. }) = self.present(replica) else {
            return false;
        };
        // A server that accepts writes may be a primary with a source, so it only follows a known one.
        let is_replica = report.role == Role::Replica
            || report.has_both_roles
                && !report.is_disconnected
                && self.is_known(leader)
                && !self.leads_with_source(replica);
        let has_its_term = report
            .term
            .zip(self.term(leader))
            .is_none_or(|(own, term)| {
                // A follower of ZooKeeper only shows a new term after the next write.
                own == term || own < term && self.evidence == Some(Evidence::Election)
            });
        let has_id = self.servers[leader]
            .word
            .is_some_and(|word| word.node.is_some());
        let names_it = match &report.leader {
            // Its leader may have an ID that no check reads, but a term has only one leader.
            Some(_) if !has_id && report.term.is_some() && report.term == self.term(leader) => true,
            Some(node) => self.has_node(leader, node),
            None => !report.is_disconnected,
        };
        // Servers that have left a MySQL group name each other, and no longer have its identity.
        let has_no_identity = |index| {
            self.present(index)
                .is_some_and(|answer| answer.identity.cluster.is_none())
        };
        let is_together = self.cluster(replica) == self.cluster(leader)
            || self.servers[replica].is_backup
                && are_related(self.cluster(replica), self.cluster(leader))
            || report.leader.is_some() && has_no_identity(replica) && has_no_identity(leader);
        replica != leader && is_replica && has_its_term && names_it && is_together
    }

    /// Returns the answer "I do not lead", if a server has no better way to show that it follows.
    pub(super) fn bare_denial(&self, index: usize) -> Option<&Answer> {
        self.present(index)
            .filter(|answer| answer.report.may_follow && self.record.term.is_none())
    }

    /// Returns true if the file names a server, or it has been in the pool's cluster.
    pub(super) fn is_known(&self, index: usize) -> bool {
        self.is_named(index) || self.is_member(index)
    }

    /// Returns true if a server may take writes beside `leader`: without roles, its whole cluster may.
    pub(super) fn is_with(&self, index: usize, leader: usize) -> bool {
        index == leader || self.evidence.is_none() && self.cluster(index) == self.cluster(leader)
    }

    /// Returns true if `other` is this `leader` or follows it.
    pub(super) fn supports(&self, other: usize, leader: usize) -> bool {
        self.is_with(other, leader) || self.follows(other, leader)
    }

    /// Returns the number of voters that answer, and support a server.
    pub(super) fn support(&self, leader: usize) -> usize {
        let voters = self.answering().filter(|&other| self.is_voter(other));
        voters.filter(|&voter| self.supports(voter, leader)).count()
    }

    /// Returns the servers that have a role, without their second addresses.
    pub(super) fn answering(&self) -> impl Iterator<Item = usize> + Clone {
        self.all()
            .filter(|&index| self.aliases[index].is_none() && self.role(index) != Role::Unknown)
    }

    /// Returns true if most known servers that answer support a server, and it is not alone.
    pub(super) fn is_backed(&self, leader: usize) -> bool {
        let known = self.answering().filter(|&other| self.is_known(other));
        let (with, against): (Vec<_>, Vec<_>) =
            known.partition(|&other| self.supports(other, leader));
        with.len() > against.len() && with != [leader]
    }

    /// Returns the number of voters that answer in the cluster of a server.
    pub(super) fn size(&self, index: usize) -> usize {
        let voters = self.answering().filter(|&other| self.is_voter(other));
        voters.filter(|&it| !self.are_apart(it, index)).count()
    }
}
