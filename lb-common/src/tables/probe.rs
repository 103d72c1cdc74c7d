//! What the agent and the kernel program exchange for the path check (docs/design/0059).

use crate::tables::flow::FlowKey;
use crate::tables::target::TargetId;

/// The agent's request to reserve the source port of a probe.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Reservation<A> {
    /// The addresses and ports of the server's answer.
    pub key: FlowKey<A>,
    /// The acknowledgment number of that answer.
    pub acknowledgment: u32,
}

/// Returns the value of a [watch](super::variables::handshake_watch) that waits for a client of this
/// target to finish a handshake. The target's counters cannot tell that, because they also count the
/// clients on this host, whose packets do not take the kernel path.
#[inline(always)]
pub const fn awaits_handshake(id: TargetId) -> u32 {
    id.0 << 1
}

/// Returns the value of the watch after that handshake.
#[inline(always)]
pub const fn has_seen_handshake(id: TargetId) -> u32 {
    awaits_handshake(id) | 1
}
