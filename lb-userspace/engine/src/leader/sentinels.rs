//! What the Redis Sentinels of a pool announce at the moment.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::event::SentinelLeader;
use crate::record::Announcement;

/// A Sentinel repeats its message every two seconds.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// Messages from the Sentinels of a pool.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sentinels {
    /// The recent messages of each Sentinel. A lagging replica delivers old messages after new
    /// ones, so the last one is not enough.
    messages: BTreeMap<(String, SentinelLeader), Instant>,
    /// Last message, and since when it has been the same.
    pub(crate) last_message: Option<(SentinelLeader, Instant)>,
    /// How many Sentinels have spoken between two messages of one of them. A Sentinel that gets
    /// another address does not count twice.
    pub(crate) count: usize,
}

impl Announcement {
    pub(crate) fn is_in(&self, message: &SentinelLeader) -> bool {
        (self.address, self.term) == (message.address, message.term)
    }
}

impl Sentinels {
    pub(crate) fn add(&mut self, now: Instant, sentinel: String, leader: SentinelLeader) {
        let previous = self.messages.insert((sentinel, leader), now);
        let messages = self.messages.iter();
        self.count = messages
            .filter(|&((_, named), &at)| *named == leader && at >= previous.unwrap_or(now))
            .count();
        if self.last_message.is_none_or(|(last, _)| last != leader) {
            self.last_message = Some((leader, now));
        }
    }

    pub(crate) fn expire(&mut self, now: Instant) {
        self.messages.retain(|_, at| now < *at + SILENCE_MAX);
    }

    /// Returns the latest of the recent messages with the highest epoch.
    pub(crate) fn newest(&self) -> Option<SentinelLeader> {
        let messages = self.messages.iter().map(|(&(_, leader), &at)| (leader, at));
        messages
            .max_by_key(|&(leader, at)| (leader.term, at))
            .map(|(leader, _)| leader)
    }

    /// Returns how many Sentinels announce something else, or 0 if one still makes this announcement.
    pub(crate) fn opponents(&self, announcement: Announcement) -> usize {
        let (messages, newest) = (
            self.messages.keys().map(|(_, leader)| leader),
            self.newest(),
        );
        match messages.clone().any(|message| announcement.is_in(message)) {
            true => 0,
            false => messages.filter(|&&message| Some(message) == newest).count(),
        }
    }

    /// Returns true if the Sentinels have lost the files with this announcement. A single Sentinel
    /// may only have missed a failover.
    pub(crate) fn have_withdrawn(&self, announcement: Announcement) -> bool {
        self.opponents(announcement) * 2 > announcement.sentinels
    }
}
