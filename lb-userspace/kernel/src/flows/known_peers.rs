//! What the threads that work on the connection tables need to know about the other balancers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lb_common::wire::addr::Mac;
use parking_lot::Mutex;

/// How long VRRP or BGP may need to move the traffic of a failed balancer.
const TAKEOVER_TIME: Duration = Duration::from_secs(30);

/// The other balancers. Without `[peers]`, there are none.
#[derive(Debug, Default)]
pub struct KnownPeers {
    /// True if the configuration has `[peers]`.
    pub(super) exist: bool,
    macs: Mutex<Arc<BTreeSet<Mac>>>,
    last_loss: Mutex<Option<Instant>>,
}

impl KnownPeers {
    /// Returns the state before any balancer has connected.
    #[must_use]
    pub fn new(exist: bool) -> Self {
        Self {
            exist,
            ..Self::default()
        }
    }

    /// Stores the Ethernet addresses of the other balancers.
    pub fn set_macs(&self, macs: BTreeSet<Mac>) {
        *self.macs.lock() = Arc::new(macs);
    }

    /// Returns the MAC addresses of the other balancers.
    pub fn macs(&self) -> Arc<BTreeSet<Mac>> {
        Arc::clone(&self.macs.lock())
    }

    /// Records that a balancer has disconnected.
    pub fn record_loss(&self) {
        *self.last_loss.lock() = Some(Instant::now());
    }

    /// Returns true if the packets of clients may still go to a balancer that has failed.
    pub(super) fn expect_takeover(&self) -> bool {
        let last_loss = *self.last_loss.lock();
        last_loss.is_some_and(|loss| loss.elapsed() < TAKEOVER_TIME)
    }
}
