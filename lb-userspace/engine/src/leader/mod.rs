//! The leader decision: at most one server of a pool is the leader.
//!
//! Each server has a [`Claim`], and [`Terms`] has the highest term that has a
//! witness. [`LeaderState::decide`] compares the claims with this term. If two servers claim
//! to lead and neither has a newer term, there is no leader: it is better to reject writes for a
//! moment than to send them to two servers.
//!
//! - `claim`: what a server claims, and how its reports change this
//! - `sentinels`: what Redis Sentinels have announced
//! - `suspect`: a leader in doubt, which keeps its open connections

pub(crate) mod claim;
pub(crate) mod sentinels;
mod suspect;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Instant;

use lb_config::{Host, ServerName};
use serde::{Deserialize, Serialize};

use crate::leader::claim::Claim;
use crate::leader::sentinels::Sentinels;
use crate::leader::suspect::LastLeader;

/// The leader of a pool, as balancers report it to each other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leader {
    /// Its name.
    pub name: ServerName,
    /// Its address for connections.
    pub address: SocketAddr,
    /// Its term, if it reports one.
    pub term: Option<u64>,
}

/// All that the decision knows about a server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Candidate {
    pub(crate) address: SocketAddr,
    pub(crate) claim: Claim,
    pub(crate) is_up: bool,
    /// True if its open connections may still work, even if it is DOWN.
    pub(crate) may_serve: bool,
    /// True if the server claims to lead, but its last report had no term.
    pub(crate) claims_without_term: bool,
}

/// What is known about the leader of a pool.
#[derive(Clone, Debug, Default)]
pub(crate) struct LeaderState {
    /// The leader's index in the pool's members, and its term.
    pub(crate) leader: Option<(usize, Option<u64>)>,
    last_leader: Option<LastLeader>,
    pub(crate) terms: Terms,
    /// Messages from Redis Sentinels.
    pub(crate) sentinels: Sentinels,
    /// True when all first checks have finished since the pool was created. Servers that were added
    /// later do not matter.
    pub(crate) first_checks_done: bool,
    /// Host names that have not been resolved yet. Their servers could claim to lead, so the first
    /// leader decision waits for them.
    pub(crate) unresolved: BTreeSet<Host>,
    /// When the pool lost its leader, if known.
    pub(crate) leaderless_since: Option<Instant>,
    /// True if a server has claimed to lead in a term since the start of this agent.
    pub(crate) has_read_term: bool,
    /// True for a short time from `leaderless_since`.
    pub(crate) awaits_election: bool,
    /// The last problem that was reported.
    pub(crate) problem: Option<String>,
}

/// Result of the leader decision. Servers are indices of the pool's members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LeaderDecision {
    /// There is a leader.
    Leader {
        /// The leader.
        server: usize,
        /// Its term, if it reports one.
        term: Option<u64>,
    },
    /// One server claims to lead, but cannot be selected yet. It is not UP, or no Sentinel has
    /// named it.
    Waiting {
        /// The server that claims to lead.
        server: usize,
    },
    /// Several servers claim to lead, and none of them has a newer term than the rest.
    Conflict {
        /// Two or more servers.
        servers: Vec<usize>,
        /// Their common term, or `None` if they report no term.
        term: Option<u64>,
    },
    /// No server has a valid claim.
    NoLeader,
}

impl LeaderState {
    /// Returns the state of a new pool.
    pub(crate) fn new(pool: &lb_config::Pool) -> Self {
        Self {
            unresolved: unresolved_hosts(pool),
            ..Self::default()
        }
    }

    /// Returns true if this server is the current leader.
    pub(crate) fn is_leader(&self, server: usize) -> bool {
        self.leader.is_some_and(|(leader, _)| leader == server)
    }

    /// Selects the leader. The caller must store the result in `self.leader`.
    pub(crate) fn decide(
        &mut self,
        candidates: &[Candidate],
        has_sentinels: bool,
    ) -> LeaderDecision {
        let terms = self.terms;
        let current_leader = self.leader.map(|(server, _)| server);
        let servers_with = |condition: &dyn Fn(usize, &Candidate) -> bool| -> Vec<usize> {
            let servers = candidates.iter().enumerate();
            let servers = servers.filter(|&(server, candidate)| condition(server, candidate));
            servers.map(|(server, _)| server).collect()
        };

        // Until all first checks have finished, only the current leader's claim counts. A new agent
        // does not know the current term. If a leader that was replaced long ago answers first, its
        // claim looks valid.
        let is_considered = |server| self.first_checks_done || current_leader == Some(server);

        // Claims with an outdated term are ignored.
        let mut servers = servers_with(&|server, candidate| {
            is_considered(server)
                && matches!(candidate.claim, Claim::Leader { term } if terms.is_current(term))
        });

        // The leader of the previous agent is replaced by a server that claims to lead with a term.
        // If the new claim has no term, the two servers are in conflict.
        let term = terms.highest_seen.filter(|_| !servers.is_empty());
        if term.is_none() {
            servers.extend(servers_with(&|_, candidate| {
                candidate.claim == Claim::Adopted
            }));
        }

        // Several servers with the same term, or without terms: none of them may get writes.
        let server = match servers[..] {
            [] => return LeaderDecision::NoLeader,
            [server] => server,
            _ => return LeaderDecision::Conflict { servers, term },
        };

        // A server must be UP to become the leader, unless it is the first to claim a newer term.
        // In that case, the old leader has already been replaced, so do not wait for `rise`.
        if !candidates[server].is_up && term <= terms.last_led {
            return LeaderDecision::Waiting { server };
        }
        // From now on, this term no longer counts as new in the test above, even if a step below
        // rejects the server.
        self.terms.last_led = terms.last_led.max(term);

        // A leader that omits its term keeps its previous term. If several servers omit their
        // terms, their previous terms are outdated and cannot show which server leads.
        if self.first_checks_done && candidates[server].claims_without_term {
            let servers = servers_with(&|_, candidate| candidate.claims_without_term);
            if servers.len() > 1 {
                let term = None;
                return LeaderDecision::Conflict { servers, term };
            }
        }

        // With Sentinels, a claim only gets a term when they name the server. A new leader must
        // wait for that.
        let is_new = current_leader != Some(server) && candidates[server].claim != Claim::Adopted;
        if has_sentinels && term.is_none() && is_new {
            return LeaderDecision::Waiting { server };
        }
        LeaderDecision::Leader { server, term }
    }
}

/// Returns the host names in the configuration that were never resolved.
pub(crate) fn unresolved_hosts(pool: &lb_config::Pool) -> BTreeSet<Host> {
    let host_servers = pool.host_servers.iter();
    let host_servers = host_servers.filter(|host_servers| host_servers.addresses.is_empty());
    host_servers
        .map(|host_servers| host_servers.host.clone())
        .collect()
}

/// Terms that were seen in a pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Terms {
    /// The fence: the highest term that has a witness.
    highest_seen: Option<u64>,
    /// Highest term in which a server was accepted as the leader. Claims with this term are no
    /// longer new.
    last_led: Option<u64>,
}

impl Terms {
    /// Returns the state for a cluster that starts with this term.
    pub(crate) const fn starting_at(term: Option<u64>) -> Self {
        Self {
            highest_seen: term,
            last_led: None,
        }
    }

    /// Returns the highest term that has a witness.
    pub(crate) const fn highest_seen(self) -> Option<u64> {
        self.highest_seen
    }

    /// Sets the highest term. If it falls, the terms have started again.
    pub(crate) fn set_fence(&mut self, term: Option<u64>) {
        *self = match term < self.highest_seen {
            true => Self::starting_at(term),
            false => Self {
                highest_seen: term,
                ..*self
            },
        };
    }

    /// Returns true if no newer term than `term` was seen. `None` is older than any term: if one
    /// server has reported a term, claims without a term are outdated.
    pub(crate) fn is_current(self, term: Option<u64>) -> bool {
        term >= self.highest_seen
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use proptest::prelude::*;

    use super::*;

    const fn candidate(claim: Claim) -> Candidate {
        Candidate {
            address: SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1),
            claim,
            is_up: true,
            may_serve: true,
            claims_without_term: false,
        }
    }

    /// Returns the state of a pool after its first checks.
    fn checked_pool() -> LeaderState {
        LeaderState {
            first_checks_done: true,
            ..LeaderState::default()
        }
    }

    const fn leader_candidate(term: Option<u64>) -> Candidate {
        candidate(Claim::Leader { term })
    }

    const fn replica_candidate(term: Option<u64>) -> Candidate {
        candidate(Claim::Replica { term })
    }

    const ADOPTED: Candidate = candidate(Claim::Adopted);
    const UNKNOWN: Candidate = candidate(Claim::Unknown);

    const fn down(candidate: Candidate) -> Candidate {
        Candidate {
            is_up: false,
            ..candidate
        }
    }

    fn leader(server: usize, term: Option<u64>) -> LeaderDecision {
        LeaderDecision::Leader { server, term }
    }

    fn conflict(servers: &[usize], term: Option<u64>) -> LeaderDecision {
        LeaderDecision::Conflict {
            servers: servers.to_vec(),
            term,
        }
    }

    /// Observes all claims, then decides.
    fn decide(state: &mut LeaderState, candidates: &[Candidate]) -> LeaderDecision {
        for candidate in candidates {
            if let Claim::Leader { term } | Claim::Replica { term } = candidate.claim {
                state.terms.set_fence(state.terms.highest_seen.max(term));
            }
        }
        state.decide(candidates, false)
    }

    /// Each row has a description, the candidates and the expected decision.
    #[test]
    fn leader_decisions() {
        let (four, five) = (Some(4), Some(5));
        let table: &[(&str, &[Candidate], LeaderDecision)] = &[
            ("no servers", &[], LeaderDecision::NoLeader),
            (
                "no claims",
                &[UNKNOWN, replica_candidate(five)],
                LeaderDecision::NoLeader,
            ),
            (
                "one claim",
                &[UNKNOWN, leader_candidate(five), replica_candidate(five)],
                leader(1, five),
            ),
            (
                "the higher term wins",
                &[leader_candidate(four), leader_candidate(five)],
                leader(1, five),
            ),
            (
                "equal terms: no writer",
                &[leader_candidate(five), leader_candidate(five)],
                conflict(&[0, 1], five),
            ),
            (
                "an older claim does not solve a conflict",
                &[
                    leader_candidate(five),
                    leader_candidate(four),
                    leader_candidate(five),
                ],
                conflict(&[0, 2], five),
            ),
            (
                "a claim without a term",
                &[leader_candidate(None), replica_candidate(None)],
                leader(0, None),
            ),
            (
                "two claims without a term: no writer",
                &[leader_candidate(None), leader_candidate(None)],
                conflict(&[0, 1], None),
            ),
            (
                "a claim with a term wins over one without",
                &[leader_candidate(None), leader_candidate(four)],
                leader(1, four),
            ),
            (
                "a replica with a higher term removes the leader",
                &[leader_candidate(four), replica_candidate(five)],
                LeaderDecision::NoLeader,
            ),
            (
                "a replica with a lower term does not",
                &[leader_candidate(five), replica_candidate(four)],
                leader(0, five),
            ),
            (
                "a replica with a term removes a leader without one",
                &[leader_candidate(None), replica_candidate(five)],
                LeaderDecision::NoLeader,
            ),
            (
                "a newer term does not wait for rise",
                &[down(leader_candidate(five)), leader_candidate(four)],
                leader(0, five),
            ),
            (
                "a claim without a term waits for rise",
                &[down(leader_candidate(None)), UNKNOWN],
                LeaderDecision::Waiting { server: 0 },
            ),
            (
                "a claim of a DOWN server is a conflict, too",
                &[down(leader_candidate(None)), leader_candidate(None)],
                conflict(&[0, 1], None),
            ),
            ("an adopted leader", &[ADOPTED, UNKNOWN], leader(0, None)),
            (
                "replicas do not remove an adopted leader",
                &[ADOPTED, replica_candidate(five)],
                leader(0, None),
            ),
            (
                "a claim with a term replaces an adopted leader",
                &[ADOPTED, leader_candidate(five)],
                leader(1, five),
            ),
            (
                "a claim without a term conflicts with an adopted leader",
                &[ADOPTED, leader_candidate(None)],
                conflict(&[1, 0], None),
            ),
            (
                "two adopted leaders",
                &[ADOPTED, ADOPTED],
                conflict(&[0, 1], None),
            ),
        ];
        for (description, candidates, expected) in table {
            assert_eq!(
                decide(&mut checked_pool(), candidates),
                *expected,
                "{description}"
            );
        }
    }

    #[test]
    fn a_term_below_the_fence_is_not_accepted() {
        let mut state = checked_pool();
        assert_eq!(
            decide(&mut state, &[leader_candidate(Some(5)), UNKNOWN]),
            leader(0, Some(5))
        );
        assert_eq!(
            decide(&mut state, &[UNKNOWN, leader_candidate(Some(6))]),
            leader(1, Some(6))
        );
        assert_eq!(
            decide(&mut state, &[leader_candidate(Some(5)), UNKNOWN]),
            LeaderDecision::NoLeader
        );
        assert_eq!(
            decide(&mut state, &[leader_candidate(None), UNKNOWN]),
            LeaderDecision::NoLeader
        );
        assert_eq!(
            decide(&mut state, &[leader_candidate(Some(6)), UNKNOWN]),
            leader(0, Some(6))
        );
    }

    #[test]
    fn a_returning_leader_of_the_same_term_waits_for_rise() {
        let mut state = checked_pool();
        assert_eq!(
            decide(&mut state, &[leader_candidate(Some(5))]),
            leader(0, Some(5))
        );
        assert_eq!(
            decide(&mut state, &[down(leader_candidate(Some(5)))]),
            LeaderDecision::Waiting { server: 0 }
        );
        assert_eq!(
            decide(&mut state, &[down(leader_candidate(Some(6)))]),
            leader(0, Some(6))
        );
    }

    fn any_candidate() -> impl Strategy<Value = Candidate> {
        let term = prop::option::of(1..4_u64);
        let claim = prop_oneof![
            Just(Claim::Adopted),
            term.clone().prop_map(|term| Claim::Leader { term }),
            term.prop_map(|term| Claim::Replica { term }),
            Just(Claim::Unknown),
        ];
        (claim, any::<bool>()).prop_map(|(claim, is_up)| Candidate {
            is_up,
            ..candidate(claim)
        })
    }

    proptest! {
        #[test]
        fn a_leader_has_the_highest_term_ever_seen_and_no_rival(
            rounds in prop::collection::vec(prop::collection::vec(any_candidate(), 0..4), 1..6),
        ) {
            let mut state = checked_pool();
            let mut highest = None;
            for candidates in rounds {
                let decision = decide(&mut state, &candidates);
                for candidate in &candidates {
                    if let Claim::Leader { term } | Claim::Replica { term } = candidate.claim {
                        highest = highest.max(term);
                    }
                }
                if let LeaderDecision::Leader { server, term } = decision {
                    let rivals = candidates.iter().enumerate().filter(|&(other, candidate)| {
                        other != server && candidate.claim == Claim::Leader { term: highest }
                    });
                    prop_assert_eq!(rivals.count(), 0);
                    match candidates[server].claim {
                        Claim::Leader { term: claimed } => {
                            prop_assert_eq!(claimed, term);
                            prop_assert_eq!(term, highest);
                        }
                        Claim::Adopted => prop_assert_eq!(term, None),
                        Claim::Replica { .. } | Claim::Unknown => prop_assert!(false, "{:?} leads", candidates[server]),
                    }
                }
            }
        }
    }
}
