//! When the connections of a target are reset.

use std::time::{Duration, Instant};

/// What happens to the connections of a target that gets no new ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DrainPolicy {
    /// They stay open.
    Keep,
    /// They stay open for `grace`, because the server may recover. A drain follows.
    Move {
        /// Time until the drain starts.
        grace: Duration,
        /// Length of the drain. `None`: it has no deadline, so only idle connections end.
        drain: Option<Duration>,
    },
    /// They may finish until the deadline. Those that are still open then are reset.
    Drain(Deadline),
    /// They are reset now.
    Reset,
}

impl DrainPolicy {
    pub const fn reset_after(grace: Duration) -> Self {
        let drain = Some(Duration::ZERO);
        Self::Move { grace, drain }
    }

    pub const fn close_after(grace: Duration) -> Self {
        Self::Move { grace, drain: None }
    }

    /// Returns when the first connections end, if the policy has applied `since` this time.
    pub fn start(self, since: Instant) -> Option<Instant> {
        match self {
            Self::Keep => None,
            Self::Move { grace, .. } => Some(since + grace),
            Self::Drain(_) | Self::Reset => Some(since),
        }
    }

    /// Returns when the remaining connections are reset, if the policy has applied `since` this time.
    pub fn end(self, since: Instant) -> Option<Instant> {
        match self {
            Self::Keep => None,
            Self::Move { grace, drain } => Some(since + grace + drain?),
            Self::Drain(Deadline::After(timeout)) => Some(since + timeout),
            Self::Drain(Deadline::At(end)) => Some(end),
            Self::Reset => Some(since),
        }
    }
}

/// End of a drain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deadline {
    /// This time after its cause has begun.
    After(Duration),
    /// The deadline of an operator's command.
    At(Instant),
}
