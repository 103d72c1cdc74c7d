//! Converts the `clusters.json` of release 0.3.0.
//!
//! That release refuses each claim below the highest term that has a *witness*.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use lb_config::{PoolName, ServerName};
use serde::Deserialize;
use serde_json::{Value as Json, from_value};

use super::{Claim, Defeat, Record, Records, Word};
use crate::event::Role;

/// A server with the highest term, or the primary that the Sentinels have named.
#[derive(Deserialize)]
struct Witness {
    address: SocketAddr,
    term: u64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct OldRecord {
    cluster: Option<String>,
    leader: Option<ServerName>,
    words: BTreeMap<ServerName, OldWord>,
    announcement: Option<Witness>,
    hearsay: BTreeMap<IpAddr, Witness>,
}

#[derive(Deserialize)]
struct OldWord {
    #[serde(flatten)]
    claim: Claim,
    membership: Membership,
    node: Option<String>,
    source: Option<String>,
    is_deposed: bool,
    since_unix_ms: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Membership {
    Unknown,
    Member,
    Stranger,
}

/// Parses `clusters.json` of this release, or of 0.3.0.
pub(crate) fn parse_records(content: &[u8]) -> serde_json::Result<Records> {
    let records: BTreeMap<PoolName, Json> = serde_json::from_slice(content)?;
    let parse = |(pool, record): (PoolName, Json)| match record.get("words") {
        Some(_) => Ok((pool, from_value::<OldRecord>(record)?.into())),
        None => Ok((pool, from_value(record)?)),
    };
    records.into_iter().map(parse).collect()
}

impl OldRecord {
    /// Returns the witness of the highest term, or else the last leader.
    fn winner(&self) -> Option<Claim> {
        let claims = self.words.values().map(|word| &word.claim);
        let own = claims.map(|claim| (claim.term, claim.role == Role::Leader, claim.address));
        let others = self.hearsay.values().chain(&self.announcement);
        let others = others.map(|witness| (Some(witness.term), true, witness.address));
        let witness = own.chain(others).filter(|(term, ..)| term.is_some()).max();
        // A pool without roles has no leader.
        let leader = self.leader.as_ref().and_then(|name| self.words.get(name));
        let leader = leader.or(self.words.values().find(|word| !word.is_deposed));
        let (term, _, address) = witness.or(leader.map(|word| (None, true, word.claim.address)))?;
        Some(Claim {
            address,
            cluster: self.cluster.clone(),
            role: Role::Leader,
            term,
        })
    }
}

impl From<OldRecord> for Record {
    fn from(old: OldRecord) -> Self {
        let winner = old.winner();
        let convert = |(name, old): (ServerName, OldWord)| {
            let mut word = Word {
                node: old.node,
                source: old.source,
                is_member: old.membership != Membership::Unknown,
                since_unix_ms: old.since_unix_ms,
                ..Word::new(old.claim.address)
            };
            word.claim = old.claim.clone();
            match winner.clone() {
                Some(winner) if winner.address == old.claim.address => {
                    word.claim.term = winner.term;
                }
                Some(winner) => {
                    let is_stranger = old.membership == Membership::Stranger;
                    let is_outdated =
                        old.claim.role == Role::Leader && old.claim.term < winner.term;
                    if is_stranger || is_outdated || old.is_deposed {
                        // That release has not stored the terms of other clusters.
                        let term = if is_stranger {
                            Some(u64::MAX)
                        } else {
                            old.claim.term
                        };
                        word.standing.lose(Defeat::new(
                            Claim { term, ..old.claim },
                            winner,
                            !is_stranger,
                        ));
                    }
                }
                None => {}
            }
            (name, Box::new(word))
        };
        let servers: BTreeMap<_, _> = old.words.into_iter().map(convert).collect();
        let leader = old.leader.as_ref().and_then(|name| servers.get(name));
        Self {
            term: leader.and_then(|word| word.claim.term),
            leader: old.leader,
            cluster: old.cluster,
            servers,
            ..Self::default()
        }
    }
}
