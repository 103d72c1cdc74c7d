//! When a new connection of the checks has last reached the port for clients.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

/// The port for the clients of one server. Clones share the time.
#[derive(Clone, Debug)]
pub struct ServicePort {
    address: SocketAddr,
    reached: Arc<Mutex<Option<Instant>>>,
}

impl ServicePort {
    pub fn new(address: SocketAddr) -> Self {
        let reached = Arc::default();
        Self { address, reached }
    }

    /// Records that `address` has accepted a connection that was `opened` then; no-op for another port.
    pub fn record(&self, address: SocketAddr, opened: Instant) {
        if address == self.address {
            *self.reached.lock() = Some(opened);
        }
    }

    /// Returns when the last accepted connection was opened.
    pub fn reached(&self) -> Option<Instant> {
        *self.reached.lock()
    }
}
