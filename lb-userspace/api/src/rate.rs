//! Rates from the counters of the API.

use std::time::Duration;

/// A shorter time between two readings would make the rate infinite, or nearly so.
const ELAPSED_MIN: Duration = Duration::from_millis(1);

/// Returns by how much a counter has grown per second. The rate is 0 if the counter is lower than
/// before: it has started again, because a new target has the ID of an old one.
pub fn rate(previous: u64, current: u64, elapsed: Duration) -> f64 {
    current.saturating_sub(previous) as f64 / elapsed.max(ELAPSED_MIN).as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_finite_and_never_negative() {
        assert_eq!(rate(10, 40, Duration::from_secs(2)), 15.0);
        assert_eq!(rate(40, 10, Duration::from_secs(2)), 0.0);
        assert_eq!(rate(0, 1, Duration::ZERO), 1000.0);
    }
}
