//! Finds a moment between two requests, at which a connection can be closed (docs/design/0056).

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};
use std::time::{Duration, Instant};

use lb_common::tables::flow::{Direction, Tick};
use lb_common::tables::target::TargetId;
use lb_engine::sessions::Silence;
use lb_kernel::clock;
use tokio::net::TcpStream;
use tokio::time::sleep;

use super::Shared;
use super::registry::Registration;
use super::socket_queues::has_queued_bytes;

/// Which end has sent the last bytes. Only the task of the connection uses this.
#[derive(Default)]
pub(super) struct LastSpeaker(AtomicU8);

impl LastSpeaker {
    /// Also stands for a connection without bytes.
    const CLIENT: u8 = 0;
    /// The proxy may still have bytes for the client.
    const SERVER_PENDING: u8 = 1;
    const SERVER: u8 = 2;
    const CLOSING: u8 = 3;

    /// Records that the proxy has read bytes.
    pub(super) fn record_read(&self, direction: Direction) {
        let speaker = match direction {
            _ if self.0.load(Relaxed) == Self::CLOSING => return,
            Direction::Forward => Self::CLIENT,
            Direction::Reply => Self::SERVER_PENDING,
        };
        self.0.store(speaker, Relaxed);
    }

    /// Records that the destination has taken all bytes of this `direction`.
    pub(super) fn record_flush(&self, direction: Direction) {
        if direction == Direction::Reply && self.0.load(Relaxed) == Self::SERVER_PENDING {
            self.0.store(Self::SERVER, Relaxed);
        }
    }

    /// Records the FIN of one end. The other end closes the connection when it is done.
    pub(super) fn record_half_close(&self) {
        self.0.store(Self::CLOSING, Relaxed);
    }
}

/// Returns when the connection must be closed. The caller must then forward no further byte.
/// `addresses` are the client, and the source that the server sees.
pub(super) async fn wait_for_quiet_close(
    (shared, entry): (&Shared, &Registration),
    (target, addresses): (TargetId, [SocketAddr; 2]),
    sockets: [&TcpStream; 2],
    speaker: &LastSpeaker,
) {
    loop {
        let order = shared.quiet_orders.lock().get(&target).cloned();
        let Some(order) = order.filter(|order| order.remaining() > 0) else {
            entry.quiet_order_changed().await;
            continue;
        };
        let answered = order.next_answer();
        let last_active = Tick(entry.last_active().load(Relaxed));
        let speaker = speaker.0.load(Relaxed);
        let is_flushed = matches!(speaker, LastSpeaker::CLIENT | LastSpeaker::SERVER);
        let silence = is_flushed.then_some(Silence {
            time: Duration::from_millis(last_active.milliseconds_before(clock::now())),
            is_answered: speaker == LastSpeaker::SERVER,
        });
        if order.permits(addresses, silence)
            && !sockets.into_iter().any(has_queued_bytes)
            && order.take_one()
        {
            return;
        }
        let pause = order.rule.next_sample(Instant::now());
        // Boxed, so that only the connections of a drain need the memory.
        Box::pin(async {
            tokio::select! {
                () = answered => {}
                () = sleep(pause.unwrap_or(Duration::MAX)) => {}
                () = entry.quiet_order_changed() => {}
            }
        })
        .await;
    }
}
