//! Finds out if the DNS answers for a host name rotate.
//!
//! A DNS server may limit the number of addresses in an answer, or return a different address each
//! time. Then an address that an answer lacks may still be valid. The sign of such a name is that
//! addresses disappear and return while the answers keep changing.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// A name rotates if this many answers have brought back an address. One such answer is also seen
/// if a switchover is undone.
const RETURNS: u32 = 2;

/// After this many repetitions of an answer, earlier changes are no longer a sign of rotation.
const STABLE_REPEATS: u32 = 4;

/// A name that rotates is stable again after this many repetitions of an answer. A random choice
/// between two addresses does that once in a million times.
const ROTATION_END_REPEATS: u32 = 20;

/// Maximum number of stored addresses that have disappeared.
const DEPARTED_MAX: usize = 1024;

/// The recent answers for one host name.
#[derive(Clone, Debug, Default)]
pub(super) struct Rotation {
    last_answer: BTreeSet<SocketAddr>,
    /// Until this time, an equal answer may come from a cache, so it is not a repetition.
    cached_until: Option<Instant>,
    repeats: u32,
    /// Addresses that have disappeared since the answers were last stable.
    departed: BTreeSet<SocketAddr>,
    returns: u32,
    /// The name rotates until its answer has been repeated this often.
    repeats_until_stable: u32,
}

impl Rotation {
    /// Returns true if an answer may lack valid addresses.
    pub(super) const fn rotates(&self) -> bool {
        self.repeats < self.repeats_until_stable
    }

    /// Records an answer. `used` are the addresses that were in use before the answer. Returns true
    /// if the answer differs from the previous answer.
    pub(super) fn record(
        &mut self,
        now: Instant,
        answer: &BTreeSet<SocketAddr>,
        ttl: Duration,
        used: &BTreeSet<SocketAddr>,
    ) -> bool {
        let is_changed = match self.cached_until {
            None => {
                // The previous agent may have collected these addresses from rotating answers.
                if !used.is_subset(answer) && !used.is_disjoint(answer) {
                    self.repeats_until_stable = STABLE_REPEATS;
                }
                false
            }
            Some(_) if *answer != self.last_answer => {
                self.record_change(answer);
                true
            }
            Some(cached_until) if now < cached_until => return false,
            Some(_) => {
                self.repeats = self.repeats.saturating_add(1);
                false
            }
        };
        self.last_answer.clone_from(answer);
        self.cached_until = Some(now + ttl);
        is_changed
    }

    fn record_change(&mut self, answer: &BTreeSet<SocketAddr>) {
        if self.repeats >= STABLE_REPEATS || self.departed.len() > DEPARTED_MAX {
            self.departed.clear();
            self.returns = 0;
        }
        let mut added = answer.difference(&self.last_answer);
        let has_returned = added.any(|address| self.departed.contains(address));
        self.returns = self.returns.saturating_add(has_returned.into());
        self.departed.extend(self.last_answer.difference(answer));
        self.repeats_until_stable = match self.rotates() || self.returns >= RETURNS {
            true => ROTATION_END_REPEATS,
            false => 0,
        };
        self.repeats = 0;
    }
}
