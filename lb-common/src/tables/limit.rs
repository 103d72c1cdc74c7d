//! State of a client address: its open connections, its rate limit and its affinity.

use crate::tables::flow::Tick;
use crate::tables::target::{Generation, TargetId};

/// Number of entries in SOURCES, and in AFFINITIES.
pub const CLIENTS_CAPACITY: u32 = 1 << 16;

/// The value of SOURCES: state of a client address at one service.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct SourceState {
    /// Time at which the next connection is due if the client keeps to its rate, in microseconds
    /// since the host started.
    pub next_due_us: u64,
    /// Open connections.
    pub connections: u32,
    /// Always 0.
    pub reserved: u32,
}

/// The value of AFFINITIES: the target of a client's last connection.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Affinity {
    /// The target.
    pub target: TargetId,
    /// The target's generation at that time.
    pub generation: Generation,
    /// When the client last opened a connection.
    pub last_used: Tick,
}

/// Checks a connection that arrives at `now` against the rate limit. Returns the time at which the
/// next connection is due, or `None` if the arriving connection exceeds the rate. All times are in
/// microseconds.
///
/// This is the generic cell rate algorithm (ITU-T I.371). It works like a token bucket with
/// `burst` tokens that gets one token per `interval`, but only needs to store one time.
#[inline(always)]
pub const fn next_due(due: u64, now: u64, interval: u32, burst: u32) -> Option<u64> {
    let interval = interval as u64;
    let tolerance = interval * (burst as u64).saturating_sub(1);
    if due > now.saturating_add(tolerance) {
        return None;
    }
    let start = if due > now { due } else { now };
    Some(start + interval)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Returns how many of the connections that arrive at `times` are admitted.
    fn admitted(times: &[u64], interval: u32, burst: u32) -> u64 {
        let mut due = 0;
        let mut admitted = 0;
        for &now in times {
            if let Some(next) = next_due(due, now, interval, burst) {
                due = next;
                admitted += 1;
            }
        }
        admitted
    }

    #[test]
    fn a_burst_is_admitted_at_once_and_later_connections_at_the_rate() {
        let now = 1_000_000;
        assert_eq!(admitted(&[now; 50], 10_000, 20), 20);
        let mut times = vec![now; 20];
        times.extend((1..=1000).map(|ms| now + ms * 1000));
        assert_eq!(admitted(&times, 10_000, 20), 20 + 100);
    }

    proptest! {
        #[test]
        fn admitted_connections_never_exceed_the_burst_plus_the_rate(
            mut times in prop::collection::vec(0..10_000_000_u64, 1..300),
            interval in 1..100_000_u32, burst in 1..50_u32,
        ) {
            times.sort_unstable();
            let span = times[times.len() - 1] - times[0];
            let bound = u64::from(burst) + span / u64::from(interval) + 1;
            prop_assert!(admitted(&times, interval, burst) <= bound);
        }

        #[test]
        fn exactly_the_connections_with_a_token_are_admitted(
            mut times in prop::collection::vec(0..1_000_000_u64, 1..300),
            interval in 1..100_000_u32, burst in 1..50_u32,
        ) {
            times.sort_unstable();
            // A token bucket whose content is in microseconds.
            let (token, capacity) = (u64::from(interval), u64::from(interval * burst));
            let (mut content, mut previous, mut expected) = (capacity, 0, 0);
            for &now in &times {
                content = capacity.min(content + now - previous);
                previous = now;
                if content >= token {
                    content -= token;
                    expected += 1;
                }
            }
            prop_assert_eq!(admitted(&times, interval, burst), expected);
        }
    }
}
