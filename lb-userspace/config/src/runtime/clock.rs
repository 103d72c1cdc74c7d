//! The start times of pauses, drains and rejected checks, which the next agent reads, too.
//!
//! NTP or an operator can step the system clock, so times are measured with the kernel's monotonic
//! clock. That clock starts again at a reboot. The system clock is only used after a reboot, and
//! for files of releases that stored no monotonic time.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// The current time of all clocks.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// The time for the engine.
    pub now: Instant,
    /// System time, in milliseconds since 1970.
    pub unix_ms: u64,
    /// Differs after each reboot.
    pub boot_id: u64,
    /// The kernel's monotonic time, in milliseconds since the boot.
    pub uptime_ms: i64,
}

impl Clock {
    /// Returns the system time and the monotonic time as they were `age` ago.
    #[must_use]
    pub fn before(self, age: Duration) -> Self {
        let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        Self {
            unix_ms: self.unix_ms.saturating_sub(age_ms),
            uptime_ms: self.uptime_ms.saturating_sub_unsigned(age_ms),
            ..self
        }
    }
}

/// A time of the kernel's monotonic clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Uptime {
    boot_id: u64,
    /// Negative for a time before the boot.
    ms: i64,
}

/// When a pause, a drain or a time without checks began.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartTime {
    since_unix_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    since_uptime: Option<Uptime>,
}

impl StartTime {
    /// Returns the current time.
    #[must_use]
    pub const fn now(clock: Clock) -> Self {
        Self {
            since_unix_ms: clock.unix_ms,
            since_uptime: Some(Uptime {
                boot_id: clock.boot_id,
                ms: clock.uptime_ms,
            }),
        }
    }

    /// Returns the time since the start.
    #[must_use]
    pub fn elapsed(self, clock: Clock) -> Duration {
        let elapsed_ms = clock.uptime_ms.saturating_sub(self.uptime(clock).ms);
        Duration::from_millis(elapsed_ms.try_into().unwrap_or(0))
    }

    /// Stores the start as a monotonic time of this boot, so that later steps of the system clock
    /// have no effect.
    pub(crate) fn anchor(&mut self, clock: Clock) {
        self.since_uptime = Some(self.uptime(clock));
    }

    fn uptime(self, clock: Clock) -> Uptime {
        let boot_id = clock.boot_id;
        let stored = self.since_uptime.filter(|since| since.boot_id == boot_id);
        stored.unwrap_or_else(|| {
            let elapsed_ms = clock.unix_ms.saturating_sub(self.since_unix_ms);
            let ms = clock.uptime_ms.saturating_sub_unsigned(elapsed_ms);
            Uptime { boot_id, ms }
        })
    }
}

#[cfg(test)]
impl Clock {
    /// Returns a clock of a host that was started a minute ago.
    pub(crate) fn for_test() -> Self {
        Self {
            now: Instant::now(),
            unix_ms: 1_800_000_000_000,
            boot_id: 1,
            uptime_ms: 60_000,
        }
    }

    /// Returns the clock after `time` has passed.
    pub(crate) fn after(mut self, time: Duration) -> Self {
        self.now += time;
        self.unix_ms += time.as_millis() as u64;
        self.uptime_ms += time.as_millis() as i64;
        self
    }

    /// Returns the clock after a step of the system time.
    pub(crate) const fn stepped(mut self, hours: i64) -> Self {
        self.unix_ms = self.unix_ms.saturating_add_signed(hours * 3_600_000);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIME: Duration = Duration::from_mins(10);

    #[test]
    fn the_system_clock_is_only_used_once_after_a_reboot() {
        let clock = Clock::for_test();
        let mut start = StartTime::now(clock);
        let rebooted = Clock {
            boot_id: 2,
            uptime_ms: 5,
            ..clock.after(TIME)
        };
        assert_eq!(start.elapsed(rebooted), TIME);
        assert_eq!(start.elapsed(rebooted.stepped(-1)), Duration::ZERO);
        start.anchor(rebooted);
        for hours in [-1, 1] {
            assert_eq!(start.elapsed(rebooted.after(TIME).stepped(hours)), TIME * 2);
        }
    }
}
