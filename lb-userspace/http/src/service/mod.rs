//! What all threads share.

mod balancer;
mod counters;
mod descriptors;
mod memory;
mod record;
mod settings;

use std::sync::Arc;

pub use balancer::{Addresses, Balancer, Choice, Client, Lease, OpenRequest, Tunnel};
pub use counters::RequestCounters;
pub(crate) use counters::increment;
pub(crate) use descriptors::{Descriptor, Descriptors};
pub(crate) use memory::{Alarm, Budget, Holding, Reservation};
pub use record::Record;
pub(crate) use settings::{Services, Settings};
use tokio::sync::Notify;

/// The copies of bodies get this fraction of `limits.http_memory`.
const COPIES_FRACTION: usize = 8;

pub(crate) struct Shared {
    pub(crate) balancer: Box<dyn Balancer>,
    /// The memory for streams, and for the bytes that wait for a slower end.
    pub(crate) memory: Budget,
    /// The memory for the copies of bodies. Without a copy, a request is only sent once.
    pub(crate) copies: Budget,
    pub(crate) descriptors: Arc<Descriptors>,
    /// Wakes a client that waits because of a limit of connections.
    pub(crate) room: Notify,
}

impl Shared {
    pub(crate) fn new(balancer: Box<dyn Balancer>) -> Self {
        Self {
            balancer,
            memory: Budget::new(0),
            copies: Budget::new(0),
            descriptors: Arc::default(),
            room: Notify::new(),
        }
    }

    pub(crate) fn limit_memory(&self, bytes: usize) {
        self.copies.set_limit(bytes / COPIES_FRACTION);
        self.memory.set_limit(bytes - bytes / COPIES_FRACTION);
    }

    /// Returns a descriptor for a connection to a server, unless none is left.
    pub(crate) fn reserve_descriptor(&self) -> Option<Descriptor> {
        let place = self.balancer.reserve_descriptor()?;
        Some(Descriptor::new(place, &self.descriptors))
    }
}
