//! What balancers tell each other about a cluster: their working leader, and who has lost. The word of
//! a peer can refuse a claim, but only a balancer's own check selects a leader.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use lb_config::Origin;

use crate::action::Action;
use crate::event::Role;
use crate::pool::Pool;
use crate::record::{Claim, Standing, Testimony};
use crate::verdict::answer::{Age, Answer};
use crate::verdict::case::{self, Voice};
use crate::verdict::parts::Company;
use crate::verdict::{Reason, STEADY_TIME};

/// The last testimony of a connected peer.
#[derive(Clone, Debug)]
pub(super) struct Hearsay {
    testimony: Testimony,
    has_same_file: bool,
    /// What its leader has answered.
    answer: Option<Answer>,
}

impl Hearsay {
    /// Returns when the peer has first named its leader.
    pub(super) fn leader_since(&self) -> Option<Instant> {
        self.answer.as_ref().map(|answer| answer.since)
    }

    /// Returns true if the peer has only just named a leader in another cluster than the working one.
    /// An agent that returns needs a moment to notice that its cluster is gone.
    pub(super) fn may_be_late(&self, pool: &Pool, now: Instant) -> bool {
        self.answer.as_ref().is_some_and(|answer| {
            now < answer.since + STEADY_TIME
                && answer.identity.cluster != pool.record.cluster
                && pool.is_working()
        })
    }

    /// Adds the peer's leader to the input of the decision. Its answer counts if this balancer gets none.
    pub(super) fn add_leader<'a>(
        &'a self,
        peer: IpAddr,
        pool: &Pool,
        servers: &mut Vec<Voice<'a>>,
    ) {
        let has_roles = pool.has_roles();
        let Some((leader, answer)) = self.testimony.leader.as_ref().zip(self.answer.as_ref())
        else {
            return;
        };
        if servers.iter().all(|voice| voice.address != leader.address)
            && pool.shares_names_with(peer)
        {
            servers.push(unknown_server(leader.address));
        }
        let since = self.testimony.leader_since_unix_ms.unwrap_or(u64::MAX);
        for voice in servers {
            let is_heard = |own: &Answer| {
                !voice.is_overdue && (own.age == Age::Latest || own.confirmed == Role::Leader)
            };
            if voice.is_excluded {
                continue;
            }
            if voice.address == leader.address
                && !voice.answer.is_some_and(is_heard)
                && (has_roles || !voice.is_up)
            {
                (voice.answer, voice.heard_by, voice.is_overdue) =
                    (Some(answer), Some(peer), false);
            }
            let cluster = voice
                .answer
                .and_then(|answer| answer.identity.cluster.as_ref());
            if (voice.address == leader.address || !has_roles) && cluster == leader.cluster.as_ref()
            {
                voice.has_writes_since =
                    Some(voice.has_writes_since.map_or(since, |own| own.min(since)));
            }
        }
    }
}

fn unknown_server<'a>(address: SocketAddr) -> Voice<'a> {
    Voice {
        name: None,
        address,
        origin: case::Origin::Listed,
        is_listed: true,
        is_removed: false,
        is_excluded: false,
        is_backup: false,
        is_up: false,
        is_in_use: false,
        is_unchecked: false,
        has_passed: false,
        is_overdue: false,
        may_serve: false,
        answer: None,
        word: None,
        former_source: None,
        company: Company::default(),
        heard_by: None,
        has_writes_since: None,
    }
}

impl Pool {
    /// Returns the leader or, without roles, a server of the cluster, if it has passed its last check.
    pub(super) fn working_server(&self) -> Option<usize> {
        let selected = self
            .leadership
            .selected
            .filter(|_| self.leadership.first_checks_done);
        selected.filter(|&index| self.members[index].has_passed())
    }

    pub(crate) fn is_working(&self) -> bool {
        self.working_server().is_some()
    }

    fn named_addresses(&self) -> BTreeSet<SocketAddr> {
        let servers = self.members.iter().map(|member| &member.server);
        let named = servers.filter(|server| server.origin != Origin::Discovered);
        named.map(|server| server.address).collect()
    }

    /// Returns false while the operator may be moving the pool to another cluster, in the file or in
    /// DNS. The other servers of the peer then mean nothing here.
    pub(crate) fn shares_names_with(&self, peer: IpAddr) -> bool {
        self.leadership.peers.get(&peer).is_some_and(|hearsay| {
            hearsay.has_same_file && hearsay.testimony.named == self.named_addresses()
        })
    }

    pub(crate) fn testimony(&self, now: Instant) -> Testimony {
        // An agent that was frozen has answers from before.
        let is_recent = |led| now < led + self.settings.report_lifetime;
        let vouches = self.is_working() && self.leadership.last_led.is_some_and(is_recent);
        let words = self
            .record
            .servers
            .values()
            .filter(|word| word.standing.has_history());
        let discovered = self.members.iter().filter(|member| {
            vouches && member.server.origin == Origin::Discovered && member.phase.is_up()
        });
        Testimony {
            leader: self.record.newest_claim().filter(|_| vouches),
            leader_since_unix_ms: self.record.since_unix_ms,
            cluster: self.record.cluster.clone(),
            standings: words
                .map(|word| (word.claim.address, word.standing.clone()))
                .collect(),
            named: self.named_addresses(),
            discovered: discovered.map(|member| (&member.server).into()).collect(),
            expired_timeout: self
                .unchecked_timeout()
                .filter(|_| self.has_stopped_writes()),
        }
    }

    /// Returns true if another balancer can check the leader, and so would report a failover.
    pub(in crate::pool) fn has_peer_with_leader(&self) -> bool {
        let mut peers = self.leadership.peers.values();
        peers.any(|peer| peer.testimony.leader.is_some())
    }

    /// Returns the longest `check.unchecked_timeout` that has expired on another balancer.
    pub(in crate::pool) fn expired_timeout_of_peers(&self) -> Option<Duration> {
        let peers = self.leadership.peers.values();
        peers
            .filter_map(|peer| peer.testimony.expired_timeout)
            .max()
    }

    /// Stores the testimony of `peer`.
    pub(crate) fn hear(
        &mut self,
        now: Instant,
        (peer, has_same_file): (IpAddr, bool),
        theirs: &Testimony,
    ) -> Vec<Action> {
        // The peer may not have the file with the pinned name yet.
        if !self.allows(theirs.cluster.as_ref()) {
            return self.lose_peer(now, peer);
        }
        let (testimony, mut actions) = (theirs.clone(), Vec::new());
        // The peer's last check of that leader is not older than this.
        if theirs.leader.is_some() && theirs.leader == self.record.newest_claim() {
            let led = now.checked_sub(self.settings.report_lifetime);
            self.leadership.last_led = self.leadership.last_led.max(led);
        }
        let old = self.leadership.peers.remove(&peer);
        let is_same = old
            .as_ref()
            .is_some_and(|old| (&old.testimony, old.has_same_file) == (&testimony, has_same_file));
        let answer = match old {
            Some(old) if old.testimony.leader == testimony.leader => old.answer,
            _ => {
                self.leadership.changed_at = now;
                let assume = |leader: &Claim| {
                    Answer::assumed(now, Role::Leader, leader.term, leader.cluster.clone())
                };
                testimony.leader.as_ref().map(assume)
            }
        };
        self.leadership.peers.insert(
            peer,
            Hearsay {
                testimony,
                has_same_file,
                answer,
            },
        );
        if !is_same {
            self.merge_standings(now);
            self.update_leader(now, None, &mut actions);
        }
        actions
    }

    /// Takes over the defeats that the peers have seen begin or end.
    pub(in crate::pool) fn merge_standings(&mut self, now: Instant) {
        let peers = std::mem::take(&mut self.leadership.peers);
        for (address, theirs) in peers.values().flat_map(|peer| &peer.testimony.standings) {
            if let Some(index) = self.index_at(*address)
                && !self.has_newer_defeat(index, theirs)
                && self.word_mut(index).standing.merge(theirs)
            {
                // Its defeat may have ended because it no longer makes the claim in its last answer.
                let member = &mut self.members[index];
                let mut leaders = peers.values().flat_map(|peer| &peer.testimony.leader);
                if matches!(member.verdict.reason, Reason::Lost(_))
                    && leaders.all(|leader| leader.address != *address)
                    && let Some(answer) = &mut member.answer
                {
                    (answer.age, answer.confirmed) = (Age::Earlier, Role::Unknown);
                }
                (self.leadership.changed_at, self.leadership.told_at) = (now, Some(now));
            }
        }
        self.leadership.peers = peers;
    }

    /// Returns true if the present claim of a server has lost here, and the peer only knows an earlier one.
    fn has_newer_defeat(&self, index: usize, theirs: &Standing) -> bool {
        self.members[index].has_passed()
            && self.word(index).is_some_and(|word| {
                word.defeat().is_some()
                    && theirs
                        .defeat()
                        .is_some_and(|defeat| !defeat.claim.covers(&word.claim))
            })
    }

    pub(crate) fn has_peer(&self, peer: IpAddr) -> bool {
        self.leadership.peers.contains_key(&peer)
    }

    /// Discards what only counts while `peer` is connected.
    pub(crate) fn lose_peer(&mut self, now: Instant, peer: IpAddr) -> Vec<Action> {
        let mut actions = Vec::new();
        self.leadership.peers.remove(&peer);
        self.update_leader(now, None, &mut actions);
        actions
    }
}
