//! Calculates when a server is checked.
//!
//! Each server has fixed check times, one interval apart. If the agent is delayed, a late check
//! does not shift the following check times, and missed checks are not repeated. So the checks stay
//! spread over the interval.
//!
//! All check times are multiples of a common tick, so that the thread wakes up less often if there
//! are many servers. A tick is a fiftieth of the interval, and [`MAX_TICK`] at most.
//!
//! The very first checks start almost at once, because clients cannot use a server before its first
//! check.

use std::time::Duration;

use lb_engine::{CheckInterval, Outcome};
use tokio::time::Instant;

/// Minimum time between the end of a check and the start of the next one, even if the next check is
/// urgent.
const MIN_PAUSE: Duration = Duration::from_millis(1);

/// Time between the first checks of two servers.
const FIRST_CHECK_SPACING: Duration = Duration::from_millis(1);

/// Maximum length of a tick.
const MAX_TICK: Duration = Duration::from_millis(20);
/// Minimum number of ticks per interval.
const TICKS_PER_INTERVAL: u32 = 50;

/// Check intervals for the different states of a server.
#[derive(Clone, Copy, Debug)]
pub struct Intervals {
    pub(super) normal: Duration,
    pub(super) fast: Duration,
    pub(super) queue: Duration,
    pub(super) down: Duration,
    /// True if a pause follows each failed check.
    pub(super) space_failures: bool,
}

impl Intervals {
    /// Returns the intervals of `check`.
    pub const fn of(check: &lb_config::Check) -> Self {
        Self {
            normal: check.interval,
            fast: check.fast_interval,
            queue: check.queue_interval,
            down: check.down_interval,
            space_failures: check.space_failures,
        }
    }

    fn get(self, interval: CheckInterval) -> Duration {
        match interval {
            CheckInterval::Normal => self.normal,
            CheckInterval::Fast => self.fast,
            CheckInterval::Queue => self.queue,
            CheckInterval::Down => self.down,
        }
    }
}

/// Schedule of one server.
pub struct Schedule {
    intervals: Intervals,
    epoch: Instant,
    offset: f64,
    interval: CheckInterval,
    /// True if a check was requested.
    is_urgent: bool,
    /// Start of the last check, relative to `epoch`.
    last_start: Option<Duration>,
    /// The next check does not start before this time.
    not_before: Instant,
    /// With `space_failures`: the end of the last check, if it has failed.
    failed_at: Option<Instant>,
}

impl Schedule {
    /// Creates a schedule. Its check times are shifted by `offset`, which is a fraction of the
    /// interval between 0 and 1. `epoch` is the first tick, and is the same for all servers that
    /// are added together. `servers_before` is the number of servers with an earlier first check.
    pub fn new(intervals: Intervals, epoch: Instant, offset: f64, servers_before: u32) -> Self {
        let first_delay = next_check_time(None, intervals.normal, offset)
            .min(FIRST_CHECK_SPACING * servers_before);
        Self {
            intervals,
            epoch,
            offset,
            interval: CheckInterval::default(),
            is_urgent: true,
            last_start: None,
            not_before: epoch + first_delay,
            failed_at: None,
        }
    }

    /// Requests a check at once. Further requests before it starts have no effect.
    pub fn request_now(&mut self) {
        self.is_urgent = true;
    }

    /// Returns true if a requested check has not started yet.
    pub fn is_urgent(&self) -> bool {
        self.is_urgent
    }

    /// Returns true if the checks follow `queue_interval`.
    pub fn do_clients_wait(&self) -> bool {
        self.interval == CheckInterval::Queue
    }

    /// Sets the interval for the next checks.
    pub fn set_interval(&mut self, interval: CheckInterval) {
        self.interval = interval;
    }

    /// Returns the time of the next check.
    pub fn due(&self) -> Instant {
        match self.is_urgent {
            true => self.not_before,
            false => {
                let interval = self.intervals.get(self.interval);
                let check_time = next_check_time(self.last_start, interval, self.offset);
                // The failure of an earlier check would not count, and could take a whole timeout.
                let pause = interval.min(self.intervals.fast);
                let not_before = self.failed_at.map_or(self.not_before, |end| end + pause);
                not_before.max(self.epoch + check_time)
            }
        }
    }

    /// Records the start of a check. Returns true if it was requested.
    pub fn begin(&mut self, now: Instant) -> bool {
        self.last_start = Some(now - self.epoch);
        std::mem::take(&mut self.is_urgent)
    }

    /// Records the end of a check.
    pub fn end(&mut self, now: Instant, outcome: Outcome) {
        self.not_before = now + MIN_PAUSE;
        let has_failed = !outcome.passed() && outcome != Outcome::NotChecked;
        self.failed_at = (has_failed && self.intervals.space_failures).then_some(now);
    }
}

/// Returns the next check time after the start of the last check. Both are relative to the epoch.
/// If there has been no check yet, returns the first check time.
fn next_check_time(last_start: Option<Duration>, interval: Duration, offset: f64) -> Duration {
    let tick = (interval / TICKS_PER_INTERVAL).min(MAX_TICK).as_nanos();
    let first = interval.mul_f64(offset);
    let excess = first.as_nanos().checked_rem(tick).unwrap_or(0);
    // This is less than a tick, so it fits.
    let first = first - Duration::from_nanos(excess as u64);
    let Some(elapsed) = last_start.and_then(|last_start| last_start.checked_sub(first)) else {
        return first;
    };
    // The remainder is `None` only for an interval of 0.
    let since_check_time = elapsed.as_nanos().checked_rem(interval.as_nanos());
    first + elapsed + interval - Duration::from_nanos(since_check_time.unwrap_or(0) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn check_times_are_on_ticks_and_one_interval_apart() {
        let table = [
            (1000 * MS, 0.013, Duration::ZERO),
            (1000 * MS, 0.5, 500 * MS),
            (1000 * MS, 0.999, 980 * MS),
            (100 * MS, 0.033, 2 * MS),
            (5 * MS, 0.5, 5 * MS / 2),
        ];
        for (interval, offset, first) in table {
            assert_eq!(
                next_check_time(None, interval, offset),
                first,
                "{interval:?} {offset}"
            );
            for number in 0..100 {
                // Timers fire a little late.
                let last_start = first + number * interval + MS / 3;
                let next = next_check_time(Some(last_start), interval, offset);
                assert_eq!(next, first + (number + 1) * interval);
            }
        }
    }

    #[test]
    fn with_spaced_failures_only_a_requested_check_follows_a_failure_at_once() {
        let table = [
            (true, Outcome::AnswerTimeout, CheckInterval::Fast, 2000 * MS),
            (
                true,
                Outcome::UnexpectedStatus,
                CheckInterval::Down,
                2000 * MS,
            ),
            (true, Outcome::AnswerTimeout, CheckInterval::Queue, 500 * MS),
            (true, Outcome::Answered, CheckInterval::Normal, MIN_PAUSE),
            (
                false,
                Outcome::AnswerTimeout,
                CheckInterval::Fast,
                MIN_PAUSE,
            ),
        ];
        for (space_failures, outcome, interval, pause) in table {
            let intervals = Intervals {
                normal: 2000 * MS,
                fast: 2000 * MS,
                queue: 500 * MS,
                down: 5000 * MS,
                space_failures,
            };
            let start = Instant::now();
            let (mut schedule, end) =
                (Schedule::new(intervals, start, 0.0, 0), start + 10_000 * MS);
            schedule.begin(start);
            schedule.end(end, outcome);
            schedule.set_interval(interval);
            assert_eq!(schedule.due() - end, pause, "{outcome:?}, {interval:?}");
            schedule.request_now();
            assert_eq!(schedule.due() - end, MIN_PAUSE);
        }
    }

    #[test]
    fn a_late_or_extra_check_does_not_move_the_next_check_time() {
        let (interval, offset) = (1000 * MS, 0.5);
        for (began, next) in [(100, 500), (700, 1500), (4200, 4500), (4600, 5500)] {
            assert_eq!(
                next_check_time(Some(began * MS), interval, offset),
                next * MS,
                "{began}"
            );
        }
    }
}
