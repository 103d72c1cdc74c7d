//! What a balancer remembers about a cluster, in the format of `clusters.json`: ADR 54.
//!
//! Each fact has a witness, and ends when its witness contradicts it. `pool::knowledge` has the rules.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use lb_config::{Member, PoolName, ServerName};
use serde::{Deserialize, Serialize};

use crate::event::Role;

pub(crate) type Records = BTreeMap<PoolName, Record>;

/// The knowledge about the cluster of one pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Record {
    /// The identity of the cluster. Terms only count within it.
    pub(crate) cluster: Option<String>,
    pub(crate) certainty: Certainty,
    /// How often the cluster or its terms have started again. A balancer that has missed such a
    /// restart has a lower count, and its terms are ignored.
    pub(crate) restarts: u64,
    /// The last server that was selected for writes.
    pub(crate) leader: Option<ServerName>,
    /// By name, because a container keeps its data and gets another address.
    pub(crate) words: BTreeMap<ServerName, Word>,
    pub(crate) announcement: Option<Announcement>,
    /// The newer terms that other balancers have seen.
    pub(crate) hearsay: BTreeMap<IpAddr, Witness>,
}

/// How firmly a pool belongs to its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Certainty {
    /// The servers that answer decide.
    #[default]
    Open,
    /// A majority of the file's servers can still select another cluster.
    Provisional,
    /// Such a majority, or an operator, has selected it.
    Confirmed,
}

/// The last word of a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Word {
    pub(crate) address: SocketAddr,
    pub(crate) cluster: Option<String>,
    pub(crate) membership: Membership,
    /// The last role that it has had.
    pub(crate) role: Role,
    /// The term of which it is a witness.
    pub(crate) term: Option<u64>,
    /// Its node ID, and that of the server from which it replicates.
    pub(crate) node: Option<String>,
    pub(crate) source: Option<String>,
    /// True if the cluster has gone on without it, and no term shows that.
    pub(crate) is_deposed: bool,
    /// When it first reported its cluster, role and term. `None` until the record is saved.
    pub(crate) since_unix_ms: Option<u64>,
}

/// Whether a server is a witness of its pool's identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Membership {
    Unknown,
    /// It has had that identity. If it has another one now, the cluster may have been restored.
    Member,
    /// It has been in another cluster while that of the pool was working.
    Stranger,
}

/// The primary that the Sentinels have named.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Announcement {
    pub(crate) address: SocketAddr,
    pub(crate) term: u64,
    /// How many Sentinels were heard at the same time.
    pub(crate) sentinels: usize,
}

/// A server that has reported a term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Witness {
    pub(crate) address: SocketAddr,
    pub(crate) term: u64,
}

/// The part of a record that a balancer tells the other balancers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Testimony {
    pub(crate) cluster: Option<String>,
    pub(crate) restarts: u64,
    /// Never hearsay, which could circle between the balancers after its witness has withdrawn it.
    pub(crate) witness: Option<Witness>,
    pub(crate) announcement: Option<Announcement>,
    /// The other clusters that it sees. This and the next fields are empty unless its cluster works,
    /// except for `deposed` in a pool without roles.
    pub(crate) strangers: BTreeSet<String>,
    pub(crate) deposed: BTreeSet<SocketAddr>,
    pub(crate) discovered: Vec<Member>,
}

impl Word {
    pub(crate) const fn new(address: SocketAddr) -> Self {
        Self {
            address,
            cluster: None,
            membership: Membership::Unknown,
            role: Role::Unknown,
            term: None,
            node: None,
            source: None,
            is_deposed: false,
            since_unix_ms: None,
        }
    }
}

impl Record {
    /// Returns true if the word has another identity than the pool.
    pub(crate) fn is_foreign(&self, word: &Word) -> bool {
        word.cluster.is_some() && word.cluster != self.cluster
    }

    /// Returns the highest term that this balancer has heard from a server, with the leader as its
    /// witness if possible.
    pub(crate) fn witness(&self) -> Option<Witness> {
        let word = self
            .words
            .values()
            .max_by_key(|word| (word.term, word.role == Role::Leader))?;
        Some(Witness {
            address: word.address,
            term: word.term?,
        })
    }

    /// Records that the terms have started again.
    pub(crate) fn count_restart(&mut self) {
        self.restarts = self.restarts.saturating_add(1);
        self.hearsay.clear();
    }

    /// Forgets the leaders and their terms.
    pub(crate) fn forget_terms(&mut self) {
        self.count_restart();
        (self.leader, self.announcement) = (None, None);
        for word in self.words.values_mut() {
            (word.term, word.is_deposed) = (None, false);
        }
    }

    /// Forgets everything.
    pub(crate) fn forget(&mut self) {
        self.count_restart();
        *self = Self {
            restarts: self.restarts,
            ..Self::default()
        };
    }
}
