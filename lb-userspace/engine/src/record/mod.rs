//! What a balancer remembers about a cluster, in the format of `clusters.json`: ADR 54.
//!
//! Memory has one job: to recognize a leader that has lost, and returns with the same claim. It also
//! says which server has the writes now.

mod promotion;
pub(crate) mod release_0_3;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use lb_config::{Member, PoolName, ServerName, StartTime};
pub(crate) use promotion::Promotion;
use serde::{Deserialize, Serialize};

use crate::event::Role;

pub(crate) type Records = BTreeMap<PoolName, Record>;

/// Removes the record of a pool that is now called `pool`. `gone` are those of pools that no longer exist.
pub(crate) fn take_renamed(gone: &mut Records, pool: &lb_config::Pool) -> Option<Record> {
    let has = |word: &Word| {
        pool.servers
            .iter()
            .any(|server| server.address == word.claim.address)
    };
    let mut same = gone.extract_if(.., |_, record| {
        record.servers.values().any(|word| has(word))
    });
    Some(same.next()?.1)
}

/// The memory of one pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Record {
    /// The last server that was selected for writes. Without roles, a server of the selected cluster.
    pub(crate) leader: Option<ServerName>,
    /// The identity and the term with which it has led.
    pub(crate) cluster: Option<String>,
    pub(crate) term: Option<u64>,
    /// When it was selected. `None` until the record is saved.
    pub(crate) since_unix_ms: Option<u64>,
    /// True if its present source does not make it a replica: it has led in a pair with that server,
    /// or an operator has accepted it.
    pub(crate) leads_with_source: bool,
    /// The name under which Sentinels have announced the leader.
    pub(crate) primary_name: Option<String>,
    /// Since when `check.unchecked_timeout` has run. `None` until the record is saved.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) unchecked_since: Option<StartTime>,
    /// By name, because a container keeps its data and gets another address. Boxed, because the
    /// smallest map has room for eleven entries, and most clusters have three servers.
    pub(crate) servers: BTreeMap<ServerName, Box<Word>>,
}

/// What a server says about its place in a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claim {
    pub(crate) address: SocketAddr,
    pub(crate) cluster: Option<String>,
    pub(crate) role: Role,
    pub(crate) term: Option<u64>,
}

impl Claim {
    /// Returns true if `later` is the same claim. Following another server changes a claim, and so do
    /// a higher term and a new identity.
    pub(crate) fn covers(&self, later: &Self) -> bool {
        (self.role, &self.cluster) == (later.role, &later.cluster)
            && (later.term <= self.term || self.role != Role::Leader)
    }

    pub(crate) fn is_related_to(&self, other: &Self) -> bool {
        are_related(self.cluster.as_ref(), other.cluster.as_ref())
    }
}

/// Returns true if two clusters can have the same data. The sites of one database have the same ID
/// under different names.
pub(crate) fn are_related(a: Option<&String>, b: Option<&String>) -> bool {
    let [a, b] = [a, b].map(|cluster| cluster.and_then(|cluster| cluster.rsplit('/').next()));
    a == b
}

/// A claim that has lost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Defeat {
    pub(crate) claim: Claim,
    /// The last leader since then.
    pub(crate) winner: Claim,
    /// True for a leader that was replaced, false for a stranger beside the working leader.
    pub(crate) is_replaced: bool,
}

impl Defeat {
    pub(crate) fn new(mut claim: Claim, winner: Claim, is_replaced: bool) -> Self {
        // Otherwise, the term in its next answer would look like a new claim.
        if claim.term.is_none() && claim.is_related_to(&winner) {
            claim.term = winner.term.and_then(|term| term.checked_sub(1));
        }
        Self {
            claim,
            winner,
            is_replaced,
        }
    }
}

/// Whether a server has lost. This is what balancers exchange.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Standing {
    defeat: Option<Defeat>,
    /// How often a defeat has begun or ended. Of two balancers, the one with the higher count has
    /// seen more, so they need no common clock.
    changes: u64,
}

impl Standing {
    pub(crate) const fn defeat(&self) -> Option<&Defeat> {
        self.defeat.as_ref()
    }

    pub(crate) const fn has_history(&self) -> bool {
        self.changes > 0
    }

    /// Begins a defeat, or updates the winner of the same one.
    pub(crate) fn lose(&mut self, defeat: Defeat) {
        self.hear(&defeat.claim);
        match &mut self.defeat {
            Some(old) => {
                (old.winner, old.is_replaced) =
                    (defeat.winner, old.is_replaced || defeat.is_replaced)
            }
            None => (self.defeat, self.changes) = (Some(defeat), self.changes.saturating_add(1)),
        }
    }

    /// Ends the defeat; no-op without one.
    pub(crate) fn recover(&mut self) {
        let had_lost = self.defeat.take().is_some();
        self.changes = self.changes.saturating_add(had_lost.into());
    }

    /// Ends the defeat if the server has changed its claim. After a restore, a claim is new as soon as
    /// its term rises again.
    pub(crate) fn hear(&mut self, claim: &Claim) {
        match &mut self.defeat {
            Some(defeat) if defeat.claim.covers(claim) => {
                defeat.claim.term = claim.term.or(defeat.claim.term)
            }
            _ => self.recover(),
        }
    }

    /// Takes over what a peer has seen, if that is more. Returns true in that case.
    pub(crate) fn merge(&mut self, theirs: &Self) -> bool {
        // Of two that have seen one defeat, the peer may have seen the loser in the winner's cluster.
        let knows_more = self
            .defeat
            .as_ref()
            .zip(theirs.defeat.as_ref())
            .is_some_and(|(own, theirs)| {
                own.claim.cluster != own.winner.cluster
                    && theirs.claim.cluster == own.winner.cluster
                    && theirs.winner.cluster == own.winner.cluster
            });
        let is_newer = (theirs.changes, knows_more) > (self.changes, false);
        if is_newer {
            self.clone_from(theirs);
        }
        is_newer
    }
}

/// What is remembered about a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Word {
    /// Its last claim.
    pub(crate) claim: Claim,
    /// When it first made that claim. `None` until the record is saved.
    pub(crate) since_unix_ms: Option<u64>,
    pub(crate) standing: Standing,
    /// Its node ID, and that of the server from which it replicates.
    pub(crate) node: Option<String>,
    pub(crate) source: Option<String>,
    pub(crate) promotion: Promotion,
    /// True if it has led or followed the pool's cluster at its present address, or was already named
    /// and checked when the first leader was selected.
    pub(crate) is_member: bool,
}

impl Word {
    pub(crate) fn new(address: SocketAddr) -> Self {
        Self {
            claim: Claim {
                address,
                cluster: None,
                role: Role::Unknown,
                term: None,
            },
            since_unix_ms: None,
            standing: Standing::default(),
            node: None,
            source: None,
            promotion: Promotion::Unknown,
            is_member: false,
        }
    }

    pub(crate) const fn defeat(&self) -> Option<&Defeat> {
        self.standing.defeat()
    }
}

/// What a balancer tells the other balancers about a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Testimony {
    /// Its leader, if that has passed the last check, and this check is recent.
    pub(crate) leader: Option<Claim>,
    pub(crate) leader_since_unix_ms: Option<u64>,
    /// The identity of the cluster that has the writes there.
    pub(crate) cluster: Option<String>,
    /// The servers that have ever lost.
    pub(crate) standings: Vec<(SocketAddr, Standing)>,
    /// The present addresses of its named servers.
    pub(crate) named: BTreeSet<SocketAddr>,
    /// The servers that only the cluster has named, while it works.
    pub(crate) discovered: Vec<Member>,
    /// Its `check.unchecked_timeout`, if that has expired.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) expired_timeout: Option<Duration>,
}

impl Record {
    /// Returns the claim with the highest term that has had the writes, or has ended them.
    pub(crate) fn newest_claim(&self) -> Option<Claim> {
        let word = self.servers.get(self.leader.as_ref()?)?;
        let leader = || Claim {
            address: word.claim.address,
            cluster: self.cluster.clone(),
            role: Role::Leader,
            term: self.term,
        };
        let winner = word.defeat().map(|defeat| defeat.winner.clone());
        Some(winner.unwrap_or_else(leader))
    }

    /// Records that a server has another address. Its name may stand for another host now.
    pub(crate) fn move_server(&mut self, name: &ServerName, address: SocketAddr) {
        let Some(word) = self.servers.get_mut(name) else {
            return;
        };
        let old = std::mem::replace(&mut word.claim.address, address);
        if old != address {
            word.is_member = false;
            let words = self.servers.values_mut();
            let defeats = words.filter_map(|word| word.standing.defeat.as_mut());
            for defeat in defeats.filter(|defeat| defeat.winner.address == old) {
                defeat.winner.address = address;
            }
        }
    }
}
