//! The lease. Only an agent notices a new leader, so the services with the route `leader` stop when
//! no agent renews the lease (docs/design/0060).
//!
//! It is an array of `u64`. The kernel program reads it from VARIABLES, and the next agent from LEASE.
//! Times are nanoseconds of the monotonic clock, because ticks would wrap while no agent runs.

use core::time::Duration;

use crate::tables::service::ServiceId;

/// How long the lease lasts. A restart of the agent takes far less time.
pub const DURATION: Duration = Duration::from_secs(60);

/// The index of the time at which the lease ends, or of 0 if there has been no lease yet.
pub const END: u32 = 0;

/// The number of words.
pub const CAPACITY: u32 = 1 + ServiceId::CAPACITY / u64::BITS;

/// Returns the index of a word, and its bit that is set if a service needs the lease.
#[inline(always)]
pub const fn service_bit(id: ServiceId) -> (u32, u64) {
    let id = id.0 as u32 % ServiceId::CAPACITY;
    (1 + id / u64::BITS, 1 << (id % u64::BITS))
}

/// Returns true if the lease with this `end` is over at the time `now`.
#[inline(always)]
pub const fn has_ended(end: u64, now: u64) -> bool {
    end != 0 && end <= now
}
