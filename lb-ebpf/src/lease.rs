//! Reads the [lease], and caches it for the fast path.

use lb_common::tables::flow::Tick;
use lb_common::tables::lease;
use lb_common::tables::service::ServiceId;
use lb_common::tables::variables::lease_word;

use crate::global::global;
use crate::kernel;
use crate::tables::read;

/// How long the cache is used, in nanoseconds.
const CACHE_TIME: u64 = 1_000_000_000;

/// The lease lasts at least until this time. The fast path compares it with the time that it needs
/// anyway.
#[unsafe(no_mangle)]
#[unsafe(link_section = ".data.state")]
static mut LEASE_LASTS_UNTIL: u64 = 0;

/// Returns the current time, if the cache shows that the lease lasts.
#[inline(always)]
pub fn time_within_lease() -> Option<Tick> {
    let now = kernel::now_ns();
    (now < cached_end()).then(|| Tick::from_nanoseconds(now))
}

/// Returns true if a service needs the lease, and the lease has ended. Renews the cache.
#[inline(always)]
pub fn lacks_agent(id: ServiceId) -> bool {
    global!(""; fn service_lacks_agent(id: u32) -> u32 {
        let now = kernel::now_ns();
        if now < cached_end() {
            return 0;
        }
        let end = read(lease_word(lease::END));
        if lease::has_ended(end, now) {
            let (index, bit) = lease::service_bit(ServiceId(id as u16));
            return u32::from(read(lease_word(index)) & bit != 0);
        }
        let until = now + CACHE_TIME;
        let until = if lease::has_ended(end, until) { end } else { until };
        // SAFETY: the static is valid, and stored as a whole word. If two CPUs do this at the same
        // time, both values are right.
        unsafe { core::ptr::write_volatile(&raw mut LEASE_LASTS_UNTIL, until) };
        0
    });
    service_lacks_agent(id.0.into()) != 0
}

#[inline(always)]
fn cached_end() -> u64 {
    // SAFETY: the static is valid, and read as a whole word.
    unsafe { core::ptr::read_volatile(&raw const LEASE_LASTS_UNTIL) }
}
