//! What the Redis Sentinels of a pool have announced.

use crate::event::SentinelLeader;

/// Messages from the Sentinels of a pool.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sentinels {
    /// Message with the highest epoch.
    pub(crate) newest_term: Option<SentinelLeader>,
    /// Last message. Its epoch may be lower, because one Sentinel can be behind the others.
    pub(crate) last_message: Option<SentinelLeader>,
}

impl Sentinels {
    /// Accepts the epoch of the last message as the newest one, even if it is lower than before.
    pub(crate) fn restart_terms(&mut self) {
        self.newest_term = self.last_message;
    }
}
