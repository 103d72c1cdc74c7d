//! Stops a background load that is no longer used: the test has to renew the lease regularly.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// A load ends if its lease was not renewed for this time.
const LEASE_TIME: Duration = Duration::from_secs(180);

/// The lease of a load. All clones share their state.
#[derive(Clone, Debug)]
pub(super) struct Lease(Arc<State>);

#[derive(Debug)]
struct State {
    created: Instant,
    /// Milliseconds from `created` to the last [`Lease::renew`].
    renewed_ms: AtomicU64,
    ended: AtomicBool,
}

impl Lease {
    pub(super) fn new() -> Self {
        Self(Arc::new(State {
            created: Instant::now(),
            renewed_ms: AtomicU64::new(0),
            ended: AtomicBool::new(false),
        }))
    }

    /// Returns true if the load should continue.
    pub(super) fn is_active(&self) -> bool {
        let last_renewal = Duration::from_millis(self.0.renewed_ms.load(Ordering::Relaxed));
        !self.0.ended.load(Ordering::Relaxed)
            && self.0.created.elapsed().saturating_sub(last_renewal) < LEASE_TIME
    }

    /// Extends the lease by [`LEASE_TIME`] from now.
    pub(super) fn renew(&self) {
        let elapsed = self.0.created.elapsed().as_millis();
        self.0.renewed_ms.store(
            u64::try_from(elapsed).unwrap_or(u64::MAX),
            Ordering::Relaxed,
        );
    }

    pub(super) fn end(&self) {
        self.0.ended.store(true, Ordering::Relaxed);
    }
}
