//! Servers that a new connection has already tried.

use crate::tables::target::TargetId;

/// The servers that a connection has tried before its current server, and that refused it or did
/// not answer. A single word holds their count and the IDs of the last two servers. This word is
/// stored in the forward flow in PENDING.
#[repr(transparent)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PackedServers(pub u32);

impl PackedServers {
    /// Largest number of servers that is counted. No service has more retries.
    pub const MAX: u32 = 3;
    /// Length of a target ID in bits.
    const BITS: u32 = 15;
    const MASK: u32 = TargetId::CAPACITY - 1;

    /// Returns the number of servers, at most [`Self::MAX`].
    #[inline(always)]
    pub const fn count(self) -> u32 {
        self.0 >> (2 * Self::BITS)
    }

    /// Returns true if `id` is one of the last two servers.
    #[inline(always)]
    pub const fn contains(self, id: TargetId) -> bool {
        id.0 != 0 && (self.0 & Self::MASK == id.0 || (self.0 >> Self::BITS) & Self::MASK == id.0)
    }

    /// Returns these servers and `id`.
    #[inline(always)]
    #[must_use]
    pub const fn with(self, id: TargetId) -> Self {
        let count = self.count() + (self.count() < Self::MAX) as u32;
        let previous = (self.0 & Self::MASK) << Self::BITS;
        Self(count << (2 * Self::BITS) | previous | id.0 & Self::MASK)
    }
}

const _: () = assert!(TargetId::CAPACITY == 1 << PackedServers::BITS);

/// Servers that refused this connection or did not answer. The connection does not try them again.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TriedServers {
    /// The last server that was tried, or [`TargetId::NONE`] if no server has been tried yet.
    pub last: TargetId,
    /// The servers that were tried before the last one.
    pub earlier: PackedServers,
    /// Nonzero if the last server did not answer, and 0 if it refused the connection. A refusal has
    /// already been reported to the agent. If no server has been tried, a nonzero value means
    /// [`Self::QUEUED`].
    pub unanswered: u32,
}

impl TriedServers {
    /// No server has been tried, but the connection has waited in the agent's queue.
    pub const QUEUED: Self = Self {
        last: TargetId::NONE,
        earlier: PackedServers(0),
        unanswered: 1,
    };

    /// Returns true if the connection counts against the rate limit: it has neither tried a server
    /// nor waited in the agent's queue.
    #[inline(always)]
    #[must_use]
    pub const fn counts_for_rate(&self) -> bool {
        self.is_empty() && self.unanswered == 0
    }

    /// Returns true if no server has been tried yet.
    #[inline(always)]
    pub const fn is_empty(&self) -> bool {
        self.last.0 == TargetId::NONE.0
    }

    /// Returns true if `id` has been tried.
    #[inline(always)]
    pub const fn contains(&self, id: TargetId) -> bool {
        self.last.0 == id.0 || self.earlier.contains(id)
    }

    /// Returns all tried servers in packed form, to be stored in the half-open flow to the next
    /// server.
    #[inline(always)]
    pub const fn pack(&self) -> PackedServers {
        if self.is_empty() {
            self.earlier
        } else {
            self.earlier.with(self.last)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_two_servers_are_stored_and_up_to_three_are_counted() {
        let last = TargetId(TargetId::CAPACITY - 1);
        let mut tried = PackedServers::default();
        assert!(!tried.contains(TargetId::NONE));
        for (id, count) in [(TargetId(7), 1), (TargetId(8), 2), (last, 3), (last, 3)] {
            tried = tried.with(id);
            assert_eq!(tried.count(), count);
            assert!(tried.contains(id));
        }
        assert!(!tried.contains(TargetId(7)));
        assert!(
            PackedServers::default()
                .with(TargetId(7))
                .with(last)
                .contains(TargetId(7))
        );
    }
}
