//! Slow start: a server that comes back after a failure gets its share of new connections in
//! steps. Its caches are cold, and too many clients at once may overload it again.

use std::time::{Duration, Instant};

use lb_api::ServerState;

/// Number of steps. Each step needs a new table.
const STEPS: u32 = 10;

/// Progress of slow start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SlowStart {
    /// The server gets its full share.
    #[default]
    Finished,
    /// The server came back recently.
    Running {
        /// When it came back.
        since: Instant,
        /// Duration of slow start.
        duration: Duration,
        /// Steps so far, at most [`STEPS`]. The first one begins at once.
        steps: u32,
    },
}

impl SlowStart {
    /// Full share in percent.
    pub const FULL: u32 = 100;

    /// Returns the progress after a change of the server's state. Slow start begins when a server
    /// is UP again after DOWN or MAINT. A server that was UP at the start of the agent or has only
    /// been drained gets its full share.
    pub fn after_state_change(
        previous: Option<ServerState>,
        state: ServerState,
        now: Instant,
        slow_start: Option<Duration>,
    ) -> Self {
        match (previous, state) {
            (Some(ServerState::Down | ServerState::Maint), ServerState::Up) => {
                Self::begin(now, slow_start)
            }
            _ => Self::Finished,
        }
    }

    /// Returns the state of a server that has recovered `now`.
    pub fn begin(now: Instant, slow_start: Option<Duration>) -> Self {
        slow_start.map_or(Self::Finished, |duration| Self::Running {
            since: now,
            duration,
            steps: 1,
        })
    }

    /// Updates the progress.
    pub fn advance(&mut self, now: Instant) {
        let Self::Running {
            since,
            duration,
            ref mut steps,
        } = *self
        else {
            return;
        };
        let elapsed = now.saturating_duration_since(since);
        if elapsed >= duration {
            *self = Self::Finished;
            return;
        }
        let finished_steps = elapsed.as_nanos() * u128::from(STEPS) / duration.as_nanos().max(1);
        *steps = 1 + u32::try_from(finished_steps)
            .unwrap_or(STEPS)
            .min(STEPS - 1);
    }

    /// Returns the current share in percent.
    pub const fn percent(self) -> u32 {
        match self {
            Self::Finished => Self::FULL,
            Self::Running { steps, .. } => Self::FULL * steps / STEPS,
        }
    }

    /// Returns the remaining time, or `None` without slow start.
    pub fn remaining(self, now: Instant) -> Option<Duration> {
        match self {
            Self::Finished => None,
            Self::Running {
                since, duration, ..
            } => Some(duration.saturating_sub(now.saturating_duration_since(since))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);
    const STATES: [ServerState; 4] = [
        ServerState::Up,
        ServerState::Down,
        ServerState::Drain,
        ServerState::Maint,
    ];

    #[test]
    fn the_share_grows_in_equal_steps_from_10_to_100_percent() {
        let start = Instant::now();
        let down = Some(ServerState::Down);
        let mut slow_start =
            SlowStart::after_state_change(down, ServerState::Up, start, Some(MINUTE));
        let mut shares = Vec::new();
        for seconds in 0..=60 {
            slow_start.advance(start + Duration::from_secs(seconds));
            shares.push(slow_start.percent());
        }
        assert_eq!((shares[0], shares[5], shares[6]), (10, 10, 20));
        assert_eq!((shares[30], shares[59], shares[60]), (60, 100, 100));
        assert!(shares.is_sorted(), "{shares:?}");
        assert_eq!(slow_start, SlowStart::Finished);
    }

    /// All old states with all new states, with and without slow start.
    #[test]
    fn slow_start_begins_after_down_and_maint_only() {
        let now = Instant::now();
        let before = STATES.map(Some).into_iter().chain([None]);
        for before in before {
            for after in STATES {
                let came_back = matches!(before, Some(ServerState::Down | ServerState::Maint))
                    && after == ServerState::Up;
                let slow_start = SlowStart::after_state_change(before, after, now, Some(MINUTE));
                assert_eq!(
                    slow_start == SlowStart::Finished,
                    !came_back,
                    "{before:?}, {after:?}"
                );
                assert_eq!(
                    SlowStart::after_state_change(before, after, now, None),
                    SlowStart::Finished
                );
            }
        }
    }
}
