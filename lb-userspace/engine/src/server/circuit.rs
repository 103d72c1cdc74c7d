//! Circuit breaker of a server: failed client connections open it, passed checks close it.
//!
//! - Closed: failures within `error_window` are counted.
//! - Open: the server gets no connections for `open_time`, even if its checks pass.
//! - Half-open: `rise` passed checks in a row close the circuit, one failed check opens it again.

use std::collections::VecDeque;
use std::time::Instant;

use lb_config::Breaker;

/// State of the circuit breaker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Circuit {
    /// The server may get connections.
    Closed {
        /// Times of the recent failures, oldest first. Fewer than [`Breaker::error_limit`].
        failures: VecDeque<Instant>,
    },
    /// The server gets no connections.
    Open {
        /// Checks can close the circuit from this time on.
        until: Instant,
    },
    /// The server gets no connections yet.
    HalfOpen {
        /// Consecutive passed checks, fewer than `rise`.
        passes: u32,
    },
}

impl Default for Circuit {
    fn default() -> Self {
        Self::Closed {
            failures: VecDeque::new(),
        }
    }
}

impl Circuit {
    /// Returns true if the server should get no connections.
    pub const fn is_tripped(&self) -> bool {
        match self {
            Self::Closed { .. } => false,
            Self::Open { .. } | Self::HalfOpen { .. } => true,
        }
    }

    /// Returns the state after a failed client connection.
    #[must_use]
    pub fn after_client_failure(self, now: Instant, breaker: &Breaker) -> Self {
        match self {
            Self::Closed { mut failures } => {
                let is_recent =
                    |failed_at: &Instant| now.duration_since(*failed_at) < breaker.error_window;
                failures.retain(is_recent);
                failures.push_back(now);
                if failures.len() < breaker.error_limit as usize {
                    Self::Closed { failures }
                } else {
                    Self::opened(now, breaker)
                }
            }
            // The connection began before the circuit opened, or there was no other server for it.
            open @ Self::Open { .. } => open,
            Self::HalfOpen { .. } => Self::opened(now, breaker),
        }
    }

    /// Returns the state after a check.
    #[must_use]
    pub fn after_check(self, now: Instant, passed: bool, rise: u32, breaker: &Breaker) -> Self {
        let passes = match &self {
            Self::Closed { .. } => return self,
            Self::Open { until } if now < *until => return self,
            Self::Open { .. } => 0,
            Self::HalfOpen { passes } => *passes,
        };
        match passed {
            false => Self::opened(now, breaker),
            true if passes + 1 < rise => Self::HalfOpen { passes: passes + 1 },
            true => Self::default(),
        }
    }

    fn opened(now: Instant, breaker: &Breaker) -> Self {
        Self::Open {
            until: now + breaker.open_time,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const BREAKER: Breaker = Breaker {
        error_limit: 3,
        error_window: Duration::from_secs(10),
        open_time: Duration::from_secs(60),
    };
    const SECOND: Duration = Duration::from_secs(1);

    fn closed(failures: &[Instant]) -> Circuit {
        Circuit::Closed {
            failures: failures.iter().copied().collect(),
        }
    }

    /// All states with all events, for rise 2.
    #[test]
    fn the_transition_table_is_complete() {
        let now = Instant::now() + 1000 * SECOND;
        let before = now - SECOND;
        let (due, later) = (now, now + SECOND);
        let opened = Circuit::Open {
            until: now + BREAKER.open_time,
        };
        let open = |until| Circuit::Open { until };
        let half_open = |passes| Circuit::HalfOpen { passes };
        // State, then the state after a client failure, a passed check and a failed check.
        let table = [
            (closed(&[]), closed(&[now]), closed(&[]), closed(&[])),
            (
                closed(&[before]),
                closed(&[before, now]),
                closed(&[before]),
                closed(&[before]),
            ),
            (
                closed(&[before, before]),
                opened.clone(),
                closed(&[before, before]),
                closed(&[before, before]),
            ),
            (open(later), open(later), open(later), open(later)),
            (open(due), open(due), half_open(1), opened.clone()),
            (half_open(0), opened.clone(), half_open(1), opened.clone()),
            (half_open(1), opened.clone(), closed(&[]), opened.clone()),
        ];
        for (circuit, failed, passed, after_failed_check) in table {
            let after_check_with = |passed| circuit.clone().after_check(now, passed, 2, &BREAKER);
            assert_eq!(
                circuit.clone().after_client_failure(now, &BREAKER),
                failed,
                "{circuit:?}"
            );
            assert_eq!(after_check_with(true), passed, "{circuit:?}");
            assert_eq!(after_check_with(false), after_failed_check, "{circuit:?}");
        }
    }

    #[test]
    fn failures_that_are_far_apart_never_add_up() {
        let mut now = Instant::now();
        let mut circuit = Circuit::default();
        for _ in 0..100 {
            now += BREAKER.error_window / 2;
            circuit = circuit.after_client_failure(now, &BREAKER);
            assert!(!circuit.is_tripped());
        }
    }

    #[test]
    fn with_rise_1_one_passed_check_closes_the_circuit() {
        let now = Instant::now();
        let open = Circuit::Open { until: now };
        assert_eq!(open.after_check(now, true, 1, &BREAKER), Circuit::default());
    }
}
