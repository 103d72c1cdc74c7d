//! Notices that a connection has been idle for its `idle_timeout`.
//!
//! As with the kernel program, TCP keepalives of the client or the server keep a connection open.
//! This host answers them, so only the segment counters of the sockets show them.

use std::time::Duration;

use lb_common::tables::flow::Tick;
use lb_kernel::clock;

use super::socket_queues::Arrivals;
use super::sockets::KEEPALIVE_TIME;

/// Maximum time between two samples, so that at most one keepalive of the proxy is between them.
const INTERVAL_MAX: Duration = Duration::from_secs(KEEPALIVE_TIME.as_secs() / 2);

/// Minimum number of samples in a timeout. A keepalive in the same interval as data is missed.
const SAMPLES_MIN: u32 = 4;

/// Samples the activity of a connection.
#[derive(Default)]
pub(super) struct IdleWatch {
    keepalives: KeepaliveWatch,
    /// The last activity, as the previous sample has seen it.
    sampled_activity: Option<Tick>,
}

impl IdleWatch {
    /// Returns true before the first sample.
    pub(super) const fn is_new(&self) -> bool {
        self.sampled_activity.is_none()
    }

    /// Returns the time until the next sample, or `None` if the connection has been idle for `timeout`.
    pub(super) fn sample(
        &mut self,
        arrivals: [Arrivals; 2],
        last_active: &mut Tick,
        timeout: Duration,
    ) -> Option<Duration> {
        let (now, has_data) = (clock::now(), self.sampled_activity != Some(*last_active));
        if self.keepalives.has_keepalive(arrivals, now, has_data) {
            *last_active = now;
        }
        self.sampled_activity = Some(*last_active);
        let left =
            timeout.saturating_sub(Duration::from_millis(last_active.milliseconds_before(now)));
        (!left.is_zero()).then(|| left.min(timeout / SAMPLES_MIN).min(INTERVAL_MAX))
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
