//! Notices that a connection has been idle for its `idle_timeout`.
//!
//! As with the kernel program, TCP keepalives of the client or the server keep a connection open.
//! This host answers them, so only the segment counters of the sockets show them.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use lb_common::tables::flow::Tick;
use lb_kernel::clock;
use tokio::net::TcpStream;
use tokio::time::sleep;

use super::socket_queues::{Arrivals, arrivals};
use super::sockets::KEEPALIVE_TIME;

/// Maximum time between two samples, so that at most one keepalive of the proxy is between them.
const INTERVAL_MAX: Duration = Duration::from_secs(KEEPALIVE_TIME.as_secs() / 2);

/// Minimum number of samples in a timeout. A keepalive in the same interval as data is missed.
const SAMPLES_MIN: u32 = 4;

/// Returns when the connection has been idle for `timeout`, which a reload can change.
pub(super) async fn wait_until_idle(
    sockets: [&TcpStream; 2],
    last_active: &AtomicU32,
    timeout: impl Fn() -> Duration,
) {
    let mut watch = KeepaliveWatch::default();
    let (mut sampled_activity, mut left) = (None, timeout());
    loop {
        sleep(left.min(timeout() / SAMPLES_MIN).min(INTERVAL_MAX)).await;
        let (now, mut active) = (clock::now(), last_active.load(Ordering::Relaxed));
        let has_data = sampled_activity != Some(active);
        if watch.has_keepalive(sockets.map(arrivals), now, has_data) {
            active = now.0;
            last_active.store(active, Ordering::Relaxed);
        }
        sampled_activity = Some(active);
        let idle = Duration::from_millis(Tick(active).milliseconds_before(now));
        left = timeout().saturating_sub(idle);
        if left.is_zero() {
            return;
        }
    }
}

/// Compares the counters of both sockets from sample to sample.
#[derive(Default)]
struct KeepaliveWatch {
    previous: [Arrivals; 2],
    sampled_at: Tick,
    /// True if a keepalive has arrived, and has not been counted yet.
    is_pending: bool,
}

impl KeepaliveWatch {
    /// Returns true if an end has sent a keepalive that the other end would have answered. With
    /// `has_data`, the segments since the previous sample say nothing about keepalives.
    fn has_keepalive(&mut self, current: [Arrivals; 2], now: Tick, has_data: bool) -> bool {
        let elapsed = Duration::from_millis(self.sampled_at.milliseconds_before(now));
        let has_segment = self.previous.iter().zip(&current).any(|(old, new)| {
            // The answer to a keepalive of the proxy is the first acknowledgment for a long time.
            let silence = (old.since_ack + elapsed).saturating_sub(new.since_ack);
            let answers = u32::from(silence + Duration::from_secs(1) >= KEEPALIVE_TIME);
            new.segments.wrapping_sub(old.segments) > answers
        });
        (self.previous, self.sampled_at) = (current, now);
        self.is_pending = !has_data && (self.is_pending || has_segment);
        // The keepalives of a server must not preserve the locks of a client that has vanished.
        current.iter().all(|end| !end.owes_answer) && std::mem::take(&mut self.is_pending)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the results for samples that are 30 s apart. Each has the segments of the server, the
    /// seconds since its last acknowledgment, and whether the client owes an answer.
    fn results(samples: &[(u32, u64, bool)]) -> Vec<bool> {
        let mut watch = KeepaliveWatch::default();
        let results = samples.iter().zip(1..).map(|(sample, number)| {
            let &(segments, seconds, owes_answer) = sample;
            let server = Arrivals {
                segments,
                since_ack: Duration::from_secs(seconds),
                owes_answer: false,
            };
            let client = Arrivals {
                owes_answer,
                ..server
            };
            let now = Tick::from_nanoseconds(number * 30_000_000_000);
            watch.has_keepalive([client, server], now, number == 1)
        });
        results.collect()
    }

    #[test]
    fn answers_to_the_keepalives_of_the_proxy_are_no_activity() {
        let samples = [(9, 20), (9, 50), (10, 20), (10, 50), (12, 20), (13, 50)];
        assert_eq!(
            results(&samples.map(|(segments, seconds)| (segments, seconds, false))),
            [false, false, false, false, true, true]
        );
    }

    #[test]
    fn a_keepalive_only_counts_when_both_ends_have_answered() {
        let samples = [(9, 20, false), (10, 50, true), (11, 20, false)];
        assert_eq!(results(&samples), [false, false, true]);
    }
}
