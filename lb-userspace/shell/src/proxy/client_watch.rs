//! Notices that a client gives up before a server has accepted its connection. The request of such a
//! client must not reach a server, because the client may have repeated it.

use std::time::Duration;

use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::time::sleep;

use super::tables::now_us;

/// A FIN does not show whether a waiting client has given up, or still reads. If it follows a request
/// within this time, it is taken for the end of the request. A later one is taken for a timeout.
const HALF_CLOSE_US: u64 = 200_000;

/// Watches a client during all attempts to find a server for it.
pub(super) struct ClientWatch {
    /// When the client began to wait.
    since_us: Option<u64>,
    /// True if the client's FIN came early enough to be the end of its request.
    is_half_closed: bool,
}

impl ClientWatch {
    /// Returns a watch for a client that has waited since `since_us`. With `None`, the wait begins
    /// with [`start`](Self::start), so that a delay of this thread does not make a FIN late.
    pub(super) fn new(since_us: Option<u64>) -> Self {
        Self {
            since_us,
            is_half_closed: false,
        }
    }

    /// Begins the wait, unless it has begun. Returns when it began.
    pub(super) fn start(&mut self) -> u64 {
        *self.since_us.get_or_insert_with(now_us)
    }

    /// Returns the time that is left for a FIN that ends a request.
    fn half_close_time(&mut self) -> Duration {
        Duration::from_micros((self.start() + HALF_CLOSE_US).saturating_sub(now_us()))
    }

    /// Returns when the client has sent a RST or a late FIN. Reads none of its bytes.
    pub(super) async fn wait_until_given_up(&mut self, client: &TcpStream) {
        if !self.is_half_closed {
            // Unlike `READABLE`, `PRIORITY` reports a FIN but not the unread bytes before the FIN.
            // The socket is not registered for urgent data.
            let _ = client.ready(Interest::PRIORITY | Interest::ERROR).await;
            if self.half_close_time().is_zero() {
                return;
            }
            self.is_half_closed = true;
        }
        let _ = client.ready(Interest::ERROR).await;
    }

    /// Same as [`wait_until_given_up`](Self::wait_until_given_up), but leaves a server the time for
    /// an ordinary handshake. That server also gets the bytes before an early RST.
    pub(super) async fn wait_during_handshake(&mut self, client: &TcpStream) {
        self.start();
        self.wait_until_given_up(client).await;
        let left = self.half_close_time();
        if !left.is_zero() {
            sleep(left).await;
        }
    }
}
