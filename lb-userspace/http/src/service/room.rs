//! Closes an unused connection when a new client needs its place.
//!
//! Servers close idle connections after seconds, so limits that suit them leave no room for clients that stay
//! for `idle_timeout`.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use tokio::sync::Notify;
use tokio::sync::futures::OwnedNotified;

/// The unused connections of a service, in the order in which they have become silent.
#[derive(Default)]
pub(crate) struct Room {
    idle: Arc<Notify>,
    /// These come first, so that a flood of them does not close the connections of other clients.
    handshakes: Arc<Notify>,
    handshake_count: AtomicUsize,
}

/// A handshake counts as running until this is dropped.
pub(crate) struct RunningHandshake<'a>(&'a Room);

impl Drop for RunningHandshake<'_> {
    fn drop(&mut self) {
        self.0.handshake_count.fetch_sub(1, Relaxed);
    }
}

impl Room {
    /// Closes one connection, as soon as there is one to close.
    pub(crate) fn make(&self) {
        self.queue(self.handshake_count.load(Relaxed) > 0)
            .notify_one();
    }

    /// The result is ready when the caller has to close its connection.
    pub(crate) fn offer(&self, is_handshake: bool) -> OwnedNotified {
        Arc::clone(self.queue(is_handshake)).notified_owned()
    }

    pub(crate) fn begin_handshake(&self) -> RunningHandshake<'_> {
        self.handshake_count.fetch_add(1, Relaxed);
        RunningHandshake(self)
    }

    const fn queue(&self, is_handshake: bool) -> &Arc<Notify> {
        match is_handshake {
            true => &self.handshakes,
            false => &self.idle,
        }
    }
}
