//! What all threads share.

mod balancer;
mod caller;
mod cluster;
mod counters;
mod descriptors;
mod memory;
mod record;
mod room;
mod settings;

use std::sync::Arc;

pub use balancer::{Addresses, Balancer, Choice, Client, Lease, OpenRequest, Tunnel};
pub use caller::Caller;
pub(crate) use cluster::{Cluster, Leader};
pub use counters::RequestCounters;
pub(crate) use counters::increment;
pub(crate) use descriptors::{Descriptor, Descriptors};
pub(crate) use memory::{Alarm, Budget, Holding, Reservation};
pub use record::Record;
pub(crate) use settings::{Services, Settings};
use tokio::sync::Notify;

pub(crate) struct Shared {
    pub(crate) balancer: Box<dyn Balancer>,
    /// The memory for the bytes that wait for a slower end.
    pub(crate) held: Budget,
    /// The memory for the tasks and heads of streams.
    pub(crate) streams: Budget,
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
            held: Budget::new(0),
            streams: Budget::new(0),
            copies: Budget::new(0),
            descriptors: Arc::default(),
            room: Notify::new(),
        }
    }

    /// Divides `limits.http_memory`, and leaves a fifth for the gaps between the allocator's blocks. The shares
    /// are fixed, because the small blocks that streams have freed are of no use for large ones.
    pub(crate) fn limit_memory(&self, bytes: usize) {
        self.copies.set_limit(bytes / 8);
        self.held.set_limit(bytes / 3);
        self.streams.set_limit(bytes / 3);
    }

    /// Returns a descriptor for a connection to a server, unless none is left.
    pub(crate) fn reserve_descriptor(&self) -> Option<Descriptor> {
        let place = self.balancer.reserve_descriptor()?;
        Some(Descriptor::new(place, &self.descriptors))
    }
}
