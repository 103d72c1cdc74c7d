//! The thread that closes connections between two requests (docs/design/0056). It schedules the
//! work of `flows::quiet` and `sockets::quiet`, and only runs while a target has an order.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use lb_common::tables::target::TargetId;
use lb_engine::quiet::sample_interval;
use tracing::warn;

use crate::flows::QuietFlows;
use crate::sockets::QuietSockets;
use crate::worker::Worker;

/// Shortest time between two searches for connections. A later search finds handshakes that have
/// ended, and connections that this balancer has taken over.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// The pause after a search is at least this many times as long as the search, and the pause after
/// a round of samples likewise. This limits the CPU time with large tables.
const SEARCH_PAUSE_FACTOR: u32 = 20;
const SAMPLE_PAUSE_FACTOR: u32 = 3;

/// An order to close the quiet connections of a target. All data paths share it.
#[derive(Debug)]
pub struct QuietOrder {
    /// How long a connection must be quiet.
    pub quiet_time: Duration,
    remaining: AtomicU64,
}

/// The orders of all targets.
pub type QuietOrders = BTreeMap<TargetId, Arc<QuietOrder>>;

impl QuietOrder {
    /// Returns an order to close at most `count` connections.
    #[must_use]
    pub fn new(quiet_time: Duration, count: u64) -> Arc<Self> {
        let remaining = AtomicU64::new(count);
        Arc::new(Self {
            quiet_time,
            remaining,
        })
    }

    /// Returns how many connections may still be closed.
    pub fn remaining(&self) -> u64 {
        self.remaining.load(Ordering::Relaxed)
    }

    /// Counts a connection as closed. If this returns false, the connection must stay open.
    pub fn take_one(&self) -> bool {
        let decrement = |count: u64| count.checked_sub(1);
        (self
            .remaining
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, decrement))
        .is_ok()
    }

    /// Ends the order at once. Returns how many connections were not closed.
    pub fn cancel(&self) -> u64 {
        self.remaining.swap(0, Ordering::Relaxed)
    }
}

/// Controls the thread. The thread ends when this is dropped.
#[derive(Debug)]
pub struct QuietCloser(Worker<QuietOrders>);

impl QuietCloser {
    /// Starts the thread.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(flows: QuietFlows, sockets: QuietSockets) -> io::Result<Self> {
        Worker::start("quiet", move |receiver| run(flows, sockets, &receiver)).map(Self)
    }

    /// Replaces all orders.
    pub fn set_orders(&self, orders: QuietOrders) {
        self.0.send(orders);
    }
}

fn run(mut flows: QuietFlows, mut sockets: QuietSockets, receiver: &Receiver<QuietOrders>) {
    let (mut orders, mut pause) = (QuietOrders::new(), Duration::MAX);
    let mut next_search = Instant::now();
    loop {
        match receiver.recv_timeout(pause) {
            Ok(first) => {
                orders = receiver.try_iter().last().unwrap_or(first);
                next_search = Instant::now();
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        let started = Instant::now();
        if started >= next_search {
            orders.retain(|_, order| order.remaining() > 0);
            if let Err(error) = flows.search(&orders).and(sockets.search(&orders)) {
                warn!(%error, "cannot find the connections to close at a quiet moment");
            }
            next_search = started + SEARCH_INTERVAL.max(started.elapsed() * SEARCH_PAUSE_FACTOR);
        }
        let started = Instant::now();
        flows.close_quiet(&orders);
        sockets.close_quiet(&orders);
        pause = match orders.values().map(|order| order.quiet_time).min() {
            None => Duration::MAX,
            Some(_) if flows.is_empty() && sockets.is_empty() => {
                next_search.saturating_duration_since(started)
            }
            Some(time) => sample_interval(time).max(started.elapsed() * SAMPLE_PAUSE_FACTOR),
        };
    }
}
