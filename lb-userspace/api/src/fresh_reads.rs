//! Which servers have got the fresh reads of the last minute.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The reads that a service with `fresh_reads` has passed on in the last minute.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct FreshReads {
    /// Reads that a follower has answered.
    pub at_followers: u64,
    /// Reads that the leader has answered, because a follower was behind.
    pub behind: u64,
    /// Reads that the leader has answered, because a follower gave no usable position.
    pub no_position: u64,
    /// Reads that the leader has answered, because no follower was available or selected.
    pub no_follower: u64,
    /// The mean time that these reads have waited in `lb`.
    pub mean_wait_ms: f64,
}

impl FreshReads {
    /// Returns the number of reads that the leader has answered.
    pub const fn at_leader(&self) -> u64 {
        self.behind + self.no_position + self.no_follower
    }

    /// Returns the number of all reads.
    pub const fn total(&self) -> u64 {
        self.at_followers + self.at_leader()
    }
}

/// Writes `12 of 400 at the leader (3 %): 12 with a follower behind; mean wait 0.85ms`.
impl fmt::Display for FreshReads {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (at_leader, total) = (self.at_leader(), self.total());
        let percent = at_leader * 100 / total.max(1);
        write!(out, "{at_leader} of {total} at the leader ({percent} %)")?;
        let mut separator = ':';
        for (count, reason) in [
            (self.behind, "with a follower behind"),
            (self.no_position, "without a follower's position"),
            (self.no_follower, "without a follower"),
        ] {
            if count > 0 {
                write!(out, "{separator} {count} {reason}")?;
                separator = ',';
            }
        }
        write!(out, "; mean wait {:.2}ms", self.mean_wait_ms)
    }
}
