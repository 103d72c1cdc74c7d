//! The thread that closes connections between two requests (docs/design/0056). It schedules the
//! work of `flows::quiet` and `sockets::quiet`, and only runs while a target has an order.

mod order;

use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

pub use order::{QuietOrder, QuietOrders};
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

#[derive(Debug)]
enum Message {
    Orders(QuietOrders),
    /// An order has got the answer of its server.
    Answer,
}

/// Controls the thread. The thread ends when this is dropped.
#[derive(Debug)]
pub struct QuietCloser(Worker<Message>);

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
        self.0.send(Message::Orders(orders));
    }

    /// Takes a sample of all connections. Must be called after [`QuietOrder::set_answer`].
    pub fn use_answer(&self) {
        self.0.send(Message::Answer);
    }
}

fn run(mut flows: QuietFlows, mut sockets: QuietSockets, receiver: &Receiver<Message>) {
    let (mut orders, mut pause) = (QuietOrders::new(), Duration::MAX);
    let mut next_search = Instant::now();
    loop {
        let first = match receiver.recv_timeout(pause) {
            Ok(message) => Some(message),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => return,
        };
        for message in first.into_iter().chain(receiver.try_iter()) {
            if let Message::Orders(new) = message {
                (orders, next_search) = (new, Instant::now());
            }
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
        let until_search = next_search.saturating_duration_since(started);
        let samples = orders
            .values()
            .filter_map(|it| it.rule.next_sample(started));
        pause = match samples.min() {
            _ if orders.is_empty() => Duration::MAX,
            Some(time) if !flows.is_empty() || !sockets.is_empty() => {
                (time.min(until_search)).max(started.elapsed() * SAMPLE_PAUSE_FACTOR)
            }
            _ => until_search,
        };
    }
}
