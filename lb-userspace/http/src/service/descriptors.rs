//! Lets requests wait for a file descriptor, so that connections to servers leave those of the checks alone.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::timeout;

/// The proxy does not report the descriptors that it frees, so a request looks again after this time.
const RETRY_TIME: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(crate) struct Descriptors {
    waiting_requests: AtomicUsize,
    became_scarce: Notify,
    was_freed: Notify,
}

/// A request counts as waiting until this is dropped.
struct Waiting<'a>(&'a AtomicUsize);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

impl Descriptors {
    /// Returns true if a request waits. Idle connections to servers must then be closed.
    pub(crate) fn are_scarce(&self) -> bool {
        self.waiting_requests.load(Relaxed) > 0
    }

    /// Lets each thread close its idle connections to servers.
    pub(crate) fn reclaim(&self) {
        self.became_scarce.notify_waiters();
    }

    /// Ends with the next call of [`Self::reclaim`].
    pub(crate) async fn become_scarce(&self) {
        self.became_scarce.notified().await;
    }

    /// Ends when a descriptor may be free.
    pub(crate) async fn wait(&self) {
        self.waiting_requests.fetch_add(1, Relaxed);
        let _waiting = Waiting(&self.waiting_requests);
        self.reclaim();
        let _ = timeout(RETRY_TIME, self.was_freed.notified()).await;
    }
}

/// The right to one descriptor, until this is dropped.
pub(crate) struct Descriptor {
    place: Option<Box<dyn Send>>,
    all: Arc<Descriptors>,
}

impl Descriptor {
    pub(super) fn new(place: Box<dyn Send>, all: &Arc<Descriptors>) -> Self {
        Self {
            place: Some(place),
            all: Arc::clone(all),
        }
    }
}

impl Drop for Descriptor {
    fn drop(&mut self) {
        // A request on another thread must find the place free.
        self.place = None;
        if self.all.are_scarce() {
            self.all.was_freed.notify_one();
        }
    }
}
