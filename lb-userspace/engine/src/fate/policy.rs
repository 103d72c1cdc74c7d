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
    /// Returns the time until a drain starts, if the policy has one.
    pub const fn grace(self) -> Option<Duration> {
        match self {
            Self::Move { grace, .. } => Some(grace),
            Self::Keep | Self::Drain(_) | Self::Reset => None,
        }
    }

    /// Returns the policy for two reasons at once: the connections end as soon as either asks for it.
    pub fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::Reset, _) | (_, Self::Reset) => Self::Reset,
            (Self::Keep, policy) | (policy, Self::Keep) => policy,
            (Self::Drain(first), Self::Drain(second)) => Self::Drain(first.earliest(second)),
            (Self::Drain(deadline), Self::Move { grace, drain })
            | (Self::Move { grace, drain }, Self::Drain(deadline)) => {
                let timeout = drain.map(|drain| grace + drain);
                Self::Drain(deadline.earliest(Deadline { timeout, at: None }))
            }
            (Self::Move { grace, drain }, Self::Move { grace: g, drain: d }) => {
                let ends = [drain.map(|drain| grace + drain), d.map(|d| g + d)];
                Self::Move {
                    grace: grace.min(g),
                    drain: ends
                        .into_iter()
                        .flatten()
                        .min()
                        .map(|end| end - grace.min(g)),
                }
            }
        }
    }
}

/// End of a drain. If it has both a timeout and an instant, the earlier one counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deadline {
    pub(crate) timeout: Option<Duration>,
    pub(crate) at: Option<Instant>,
}

impl Deadline {
    /// Returns a deadline whose `timeout` starts when it is first applied to a target.
    pub const fn after(timeout: Duration) -> Self {
        Self {
            timeout: Some(timeout),
            at: None,
        }
    }

    /// Returns the deadline of an operator's command.
    pub const fn at(instant: Instant) -> Self {
        Self {
            timeout: None,
            at: Some(instant),
        }
    }

    /// Postpones the deadline of an operator's command to `earliest`, if it is before that.
    pub fn postpone_command(self, earliest: Instant) -> Self {
        let at = self.at.map(|at| at.max(earliest));
        Self { at, ..self }
    }

    /// Returns the deadline that ends with the first of the two.
    pub fn earliest(self, other: Self) -> Self {
        Self {
            timeout: self.timeout.into_iter().chain(other.timeout).min(),
            at: self.at.into_iter().chain(other.at).min(),
        }
    }
}
