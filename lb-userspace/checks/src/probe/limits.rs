//! Limits for the connections of checks, so that the process does not run out of file descriptors.
//! If many servers do not answer, each of their checks has an open connection until its timeout.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

/// The connection limits for health checks, watches and other requests.
#[derive(Clone, Debug)]
pub struct ConnectionLimits {
    /// Maximum number of connections for health checks.
    pub checks: usize,
    watches: Arc<Semaphore>,
    requests: Arc<Semaphore>,
}

impl ConnectionLimits {
    /// Divides `connections` among the three kinds of connections. Each kind gets at least four.
    pub fn new(connections: usize) -> Self {
        // Six eighths are for health checks, one for watches, and one for other requests.
        let eighth = (connections / 8).clamp(4, Semaphore::MAX_PERMITS);
        Self {
            checks: eighth.saturating_mul(6),
            watches: Arc::new(Semaphore::new(eighth)),
            requests: Arc::new(Semaphore::new(eighth)),
        }
    }

    /// Reserves a connection for a watch until the returned permit is dropped. Returns `None` if
    /// all are in use.
    pub fn acquire_watch(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.watches).try_acquire_owned().ok()
    }

    /// Reserves a connection for an agent check or a member list until the returned permit is
    /// dropped. Waits until a connection is free.
    pub async fn acquire_request(&self) -> Option<SemaphorePermit<'_>> {
        // This fails only if the semaphore is closed, which never happens.
        self.requests.acquire().await.ok()
    }
}
