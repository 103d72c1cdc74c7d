//! The one case in which `lb` may serve worse than the plain balancer: a balancer has seen the server
//! lose against another one, it has made the same claim ever since, and the last leader is silent, or
//! has its data but neither leads nor follows it. With Patroni, that ends if all other servers run as
//! replicas.

use std::collections::BTreeMap;

use super::knowledge::{gives_way, is_same_claim};
use super::{Channel, Evidence, Service, Subject};
use crate::Time;
use crate::servers::{Host, Role, System, Word};

#[derive(Clone, Debug)]
struct Defeat {
    claim: Word,
    at: Time,
    /// The last leader of each balancer since then.
    leaders: BTreeMap<usize, Word>,
}

/// What all balancers together have seen.
#[derive(Default)]
pub(super) struct Losers {
    /// For each balancer and server: the last answer with a role, and when the role last changed.
    answers: BTreeMap<(usize, Host), (Word, Time)>,
    defeats: BTreeMap<Host, Defeat>,
}

impl Losers {
    /// Records a tick of a balancer.
    pub(super) fn advance(
        &mut self,
        Subject {
            servers,
            view,
            index,
            ..
        }: Subject<'_>,
    ) {
        for evidence in &view.evidence {
            self.add(index, evidence);
        }
        let writers = view.selections.iter().map(|(_, host)| host);
        for &host in writers.chain(view.targets(Service::Write)) {
            if let Some(&(leader, _)) = self.answers.get(&(index, host)) {
                self.record_winner(index, leader, servers.now, |_| true);
            }
        }
    }

    fn add(&mut self, index: usize, evidence: &Evidence) {
        let Evidence {
            word,
            sent,
            channel,
            ..
        } = *evidence;
        if channel == Channel::Check && word.role != Role::None {
            let (last, since) = self
                .answers
                .entry((index, word.host))
                .or_insert((word, Time::ZERO));
            if !is_same_claim(last, &word) {
                *since = sent;
            }
            *last = word;
        }
        let leader = match (channel, word.role) {
            (Channel::Sentinel, _) => return self.record_winner(index, word, sent, |_| true),
            (_, Role::Leader) => word.host,
            (_, Role::Replica) if word.system.names_leader() => word.upstream.unwrap_or(word.host),
            _ => return,
        };
        let is_older = |claim: &Word| match word.system {
            System::Galera => claim.component < word.component,
            _ => claim.shown_term() < word.shown_term(),
        };
        self.record_winner(
            index,
            Word {
                host: leader,
                ..word
            },
            sent,
            is_older,
        );
    }

    /// Records that the claims which meet `loses` have lost against `winner`.
    fn record_winner(
        &mut self,
        index: usize,
        winner: Word,
        now: Time,
        loses: impl Fn(&Word) -> bool,
    ) {
        for (&(_, host), (claim, _)) in self.answers.range((index, 0)..(index + 1, 0)) {
            let is_same_part = claim.system == System::Galera
                && claim.identity == winner.identity
                && claim.component > 1;
            if host == winner.host || claim.role != Role::Leader || !loses(claim) || is_same_part {
                continue;
            }
            let new = Defeat {
                claim: *claim,
                at: now,
                leaders: BTreeMap::new(),
            };
            let defeat = self.defeats.entry(host).or_insert(new);
            if !is_same_claim(&defeat.claim, claim) {
                defeat.leaders.clear();
            }
            (defeat.claim, defeat.at) = (*claim, now);
            defeat.leaders.insert(index, winner);
        }
    }

    /// Returns true if the exception applies to this server, for this balancer.
    pub(super) fn excuses(
        &self,
        Subject {
            servers,
            view,
            index,
            ..
        }: Subject<'_>,
        host: Host,
    ) -> bool {
        let word = servers.word(host);
        let leaves_lock = |&other: &Host| {
            let answer = servers.word(other);
            view.hears(servers, other)
                && (answer.role, answer.identity, answer.scope)
                    == (Role::Replica, word.identity, word.scope)
        };
        let mut others = view.pool.iter().filter(|&&other| other != host);
        let holds_lock = word.system == System::Patroni && others.all(leaves_lock);
        self.defeats.get(&host).is_some_and(|defeat| {
            let has_changed = |&(_, since): &(Word, Time)| since > defeat.at;
            let stands = |led: &Word| {
                let answer = servers.word(led.host);
                !view.hears(servers, led.host)
                    || !view.pool.contains(&led.host)
                    || !gives_way(&answer, led, &word) && !holds_lock
            };
            is_same_claim(&defeat.claim, &word)
                && !self.answers.get(&(index, host)).is_some_and(has_changed)
                && defeat.leaders.values().any(stands)
        })
    }
}
