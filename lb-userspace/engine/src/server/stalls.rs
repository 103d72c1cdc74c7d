//! Stalls of the agent, for example because the host was suspended. Timeouts of the servers do not
//! include them, because no check can finish during a stall.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::TICK;
use crate::durations::LEASE_WAIT;

/// Time that a check result may take in addition to `interval` and `timeout`, before the server is
/// overdue. It covers delays in the agent itself.
pub const REPORT_DELAY_MAX: Duration = Duration::from_millis(500);

/// Number of stalls that are stored. Older ones ended before any check that matters.
const STALLS_MAX: usize = 32;

/// The last stalls.
#[derive(Clone, Debug)]
pub(crate) struct Stalls {
    last_tick: Instant,
    /// The start, or the end of the last stall of at least [`LEASE_WAIT`].
    resumed: Instant,
    /// End and length of each stall. The oldest one is first.
    stalls: VecDeque<(Instant, Duration)>,
}

impl Stalls {
    pub(crate) const fn new(now: Instant) -> Self {
        Self {
            last_tick: now,
            resumed: now,
            stalls: VecDeque::new(),
        }
    }

    /// Records that the agent runs. Returns the length of the stall that ends now, if there is one.
    pub(crate) fn record_tick(&mut self, now: Instant) -> Option<Duration> {
        let elapsed = now.saturating_duration_since(self.last_tick);
        (self.resumed, self.last_tick) = (self.resumed(now), now);
        (elapsed > REPORT_DELAY_MAX).then(|| {
            if self.stalls.len() == STALLS_MAX {
                self.stalls.pop_front();
            }
            self.stalls.push_back((now, elapsed - TICK));
            elapsed - TICK
        })
    }

    /// Returns since when the agent has run without a long stall.
    pub(crate) fn resumed(&self, now: Instant) -> Instant {
        match now >= self.last_tick + LEASE_WAIT {
            true => now,
            false => self.resumed,
        }
    }

    /// Returns the time from `since` to `now` without stalls.
    pub(crate) fn running_time(&self, since: Instant, now: Instant) -> Duration {
        let stalls = self.stalls.iter();
        let stalled = stalls.map(|&(ended, length)| {
            let after = ended.saturating_duration_since(since);
            length.min(after)
        });
        let elapsed = now.saturating_duration_since(since);
        elapsed.saturating_sub(stalled.sum())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_stalls_after_the_start_are_subtracted() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut stalls = Stalls::new(start);
        for tick in [100, 200, 5200, 5300, 7300] {
            stalls.record_tick(at(tick));
        }
        let running = |since, now| stalls.running_time(at(since), at(now)).as_millis();
        assert_eq!(running(0, 7400), 600);
        assert_eq!(running(5250, 7400), 250);
        assert_eq!(running(7350, 7400), 50);
        // A check ended during the stall.
        assert_eq!(running(7000, 7400), 100);
    }
}
