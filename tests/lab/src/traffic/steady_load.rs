//! Short connections, one after the other, until the load is stopped. Counts the responses.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::connections::Answers;
use super::lease::Lease;
use crate::lab::{Namespace, join_result};
use crate::wait::wait_until;

/// Pause between two connections of a client, so that the load does not use the whole CPU.
const PAUSE: Duration = Duration::from_millis(1);

/// Running clients. They end when the load is stopped or dropped, or if
/// [`SteadyLoad::wait_for_more`] was not called for three minutes.
#[derive(Debug)]
pub struct SteadyLoad {
    lease: Lease,
    finished: Arc<AtomicUsize>,
    clients: Vec<JoinHandle<Answers>>,
}

impl SteadyLoad {
    /// Starts `concurrency` clients in `namespace`. Each opens one connection after the other to
    /// `target` and asks for the node's ID.
    pub fn start(namespace: &Namespace, target: impl Into<SocketAddr>, concurrency: usize) -> Self {
        let target = target.into();
        let lease = Lease::new();
        let finished = Arc::new(AtomicUsize::new(0));
        let clients = (0..concurrency).map(|_| {
            let (lease, finished) = (lease.clone(), Arc::clone(&finished));
            namespace.background(move || {
                let mut answers = Answers::default();
                while lease.is_active() {
                    let started = Instant::now();
                    answers.send_request(target);
                    finished.fetch_add(1, Ordering::Relaxed);
                    super::rest(PAUSE, started);
                }
                answers
            })
        });
        Self {
            clients: clients.collect(),
            lease,
            finished,
        }
    }

    /// Waits until `connections` more connections have finished. Returns false after the timeout
    /// `time_limit`.
    pub fn wait_for_more(&self, connections: usize, time_limit: Duration) -> bool {
        self.lease.renew();
        let target_count = self.finished.load(Ordering::Relaxed) + connections;
        wait_until(time_limit, || {
            self.finished.load(Ordering::Relaxed) >= target_count
        })
    }

    /// Stops the clients and returns their counts.
    pub fn stop(mut self) -> Answers {
        self.lease.end();
        let mut total = Answers::default();
        for client in self.clients.drain(..) {
            total.merge(join_result(client.join()));
        }
        total
    }
}

impl Drop for SteadyLoad {
    fn drop(&mut self) {
        self.lease.end();
    }
}
