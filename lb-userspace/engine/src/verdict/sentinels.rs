//! Redis Sentinels, which vote for the primary. They only count while they speak, and only for the
//! pool's own primary.
//!
//! Redis servers report no term. The Sentinels agree on an epoch for each failover, which stands for it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::case::{Case, Facts};
use crate::event::SentinelLeader;

/// A Sentinel repeats its message every two seconds.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// A primary that the Sentinels name joins the pool within this time, or cannot join it.
const JOIN_TIME: Duration = Duration::from_secs(1);

/// The recent messages of the Sentinels. A lagging replica delivers old messages after new ones, so the
/// last one is not enough.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sentinels {
    messages: BTreeMap<SentinelLeader, Heard>,
}

#[derive(Clone, Debug)]
struct Heard {
    since: Instant,
    /// The servers on which the message was published, and when.
    on: BTreeMap<SocketAddr, Instant>,
}

/// The primary according to the Sentinels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Vote {
    pub(crate) name: String,
    pub(crate) address: SocketAddr,
    pub(crate) epoch: u64,
    pub(crate) since: Instant,
    pub(super) last_heard: Instant,
    /// True if the server at `address` delivers this vote, too.
    is_heard_on_primary: bool,
}

impl Facts<'_> {
    /// Returns true if the Sentinels mean this server, which has the address in their vote. They may use
    /// a private network, whose addresses lead this balancer to unrelated servers.
    pub(super) fn is_meant_by_vote(&self, index: usize) -> bool {
        let Some(vote) = &self.vote else {
            return false;
        };
        let has_follower = |leader| self.all().any(|other| self.follows(other, leader));
        // An unrelated server can have Sentinels of its own, with the same name for their primary.
        let is_working_primary = |&other: &usize| {
            self.is_named(other)
                && has_follower(other)
                && self.term(other).is_none_or(|term| term >= vote.epoch)
        };
        self.is_known(index)
            || self.servers[index].heard_by.is_some()
            || has_follower(index)
            || vote.is_heard_on_primary && !self.claimants.iter().any(is_working_primary)
    }

    /// Returns true if a server has the address in the vote, but may be unrelated to the Sentinels.
    pub(super) fn is_doubtful_nominee(&self, index: usize) -> bool {
        self.nominee == Some(index) && self.voted.is_none()
    }

    /// Returns true if the server at the address in the vote is about to get its first check, or to
    /// deliver its first message.
    pub(super) fn awaits_nominee(&self, vote: &Vote) -> bool {
        let Some(index) = self.nominee else {
            return self.now < vote.since + JOIN_TIME;
        };
        self.servers[index].is_unchecked
            || self.is_doubtful_nominee(index)
                && self.claimants.contains(&index)
                && self.now < vote.since + SILENCE_MAX
    }
}

impl Sentinels {
    /// Records a message that a Sentinel has published on `server`.
    pub(crate) fn add(&mut self, now: Instant, server: SocketAddr, message: SentinelLeader) {
        self.expire(now);
        let heard = self.messages.entry(message).or_insert_with(|| Heard {
            since: now,
            on: BTreeMap::new(),
        });
        heard.on.insert(server, now);
    }

    pub(crate) fn expire(&mut self, now: Instant) {
        self.messages.retain(|_, heard| {
            heard.on.retain(|_, at| now < *at + SILENCE_MAX);
            !heard.on.is_empty()
        });
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Returns the message with the highest epoch among those about this pool. A reused host also
    /// delivers those about another cluster.
    pub(super) fn vote(&self, case: &Case<'_>, voters: &[usize]) -> Option<Vote> {
        let address = |&index: &usize| case.servers[index].address;
        let answering = voters
            .iter()
            .filter(|&&voter| case.present(voter).is_some())
            .count();
        let last_leader = case.last_leader.as_ref().map(address);
        let voters = BTreeSet::from_iter(voters.iter().map(address));
        let count = |is_counted: &dyn Fn(&SentinelLeader) -> bool| {
            let heard = self
                .messages
                .iter()
                .filter(|(message, _)| is_counted(message));
            let servers = heard.flat_map(|(_, heard)| heard.on.keys());
            BTreeSet::from_iter(servers.filter(|server| voters.contains(server))).len()
        };
        let stored = case.record.primary_name.as_ref();
        let names = self.messages.keys().map(|message| {
            let heard = count(&|other| other.name == message.name);
            let is_common =
                stored.is_none() && 2 * heard >= answering + usize::from(last_leader.is_some());
            let is_own = stored == Some(&message.name) || last_leader == Some(message.address);
            (is_own || is_common).then_some((heard, is_own, &message.name))
        });
        let (carriers, _, name) = names.max()??;
        let messages = self.messages.iter().filter_map(|(message, heard)| {
            let servers = count(&|other| other == message);
            let is_about_pool = case.index_at(message.address).is_some() || 2 * servers > carriers;
            let order = (message.term, last_leader == Some(message.address), servers);
            (message.name == *name && is_about_pool).then_some((order, message, heard))
        });
        let (_, message, heard) = messages.max_by_key(|&(order, ..)| order)?;
        Some(Vote {
            name: name.clone(),
            address: message.address,
            epoch: message.term,
            since: heard.since,
            last_heard: *heard.on.values().max()?,
            is_heard_on_primary: heard.on.contains_key(&message.address),
        })
    }
}
