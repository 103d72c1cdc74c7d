//! When `lb pause --drain` holds new connections. While it does, each closed client waits for the last
//! busy session. So it first lets long work finish, and then holds briefly.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::durations::{HOLD_TIME, REQUEST_TIME};

/// The time in which a pool works off the requests that have waited during a hold.
const RECOVERY_TIME: Duration = Duration::from_secs(2);

/// How long to hold new connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hold {
    /// Resume the service if connections are still open after this time, and try again later.
    AtMost(Duration),
    /// Until the deadline has reset the last connection.
    ToDeadline,
}

/// Follows the work of a service until the deadline of its drain.
#[derive(Clone, Debug)]
pub struct HoldPlan {
    deadline: Instant,
    /// When the work of each client counts as long. `None` before the first list.
    long_from: Option<BTreeMap<SocketAddr, Instant>>,
    not_before: Instant,
    failures: u32,
}

impl HoldPlan {
    /// Returns the plan for a drain that begins `now`.
    pub const fn new(now: Instant, deadline: Instant) -> Self {
        Self {
            deadline,
            long_from: None,
            not_before: now,
            failures: 0,
        }
    }

    /// Records the clients whose connections cannot be closed now. Returns `None` if the service must
    /// keep serving.
    pub fn update(&mut self, now: Instant, clients: &[SocketAddr]) -> Option<Hold> {
        // The age of the work in the first list is unknown.
        let long_from = |client: &SocketAddr| match &self.long_from {
            Some(known) => known.get(client).copied().unwrap_or(now + REQUEST_TIME),
            None => now,
        };
        let work = BTreeMap::from_iter(clients.iter().map(|client| (*client, long_from(client))));
        let has_long_work = work.values().any(|&from| from <= now);
        self.long_from = Some(work);
        let left = self.deadline.saturating_duration_since(now);
        if left <= HOLD_TIME {
            return Some(Hold::ToDeadline);
        }
        // The clients need a moment between a failed hold and the last one.
        let has_time = left >= 2 * HOLD_TIME + REQUEST_TIME;
        (!has_long_work && now >= self.not_before && has_time).then_some(Hold::AtMost(HOLD_TIME))
    }

    /// Records that connections have outlasted a hold.
    pub fn record_failure(&mut self, now: Instant) {
        let wait = match self.failures {
            // The closed clients of a pool wait, so its last connections get all requests, and are
            // never idle. That is chance, and the next hold is likely to succeed.
            0 => RECOVERY_TIME,
            // Work that outlasts each hold has until the deadline, but must not stall the other
            // clients again and again.
            failures => HOLD_TIME * (8 << failures.min(16)),
        };
        self.not_before = now + wait;
        self.failures += 1;
        self.long_from = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_millis(250);

    /// Returns the start and the end of each hold, in steps. `clients` has the busy ports at each step.
    /// All holds fail.
    fn holds(deadline: u32, clients: impl Fn(u32) -> Vec<u16>) -> Vec<(u32, u32)> {
        let (start, mut step, mut holds) = (Instant::now(), 0, Vec::new());
        let mut plan = HoldPlan::new(start, start + STEP * deadline);
        loop {
            let ports = clients(step).into_iter();
            let clients = Vec::from_iter(ports.map(|port| SocketAddr::from(([10, 0, 0, 1], port))));
            match plan.update(start + STEP * step, &clients) {
                None => step += 1,
                Some(Hold::AtMost(time)) => {
                    let end = step + time.div_duration_f64(STEP).round() as u32;
                    holds.push((std::mem::replace(&mut step, end), end));
                    plan.record_failure(start + STEP * step);
                }
                Some(Hold::ToDeadline) => return [holds, vec![(step, deadline)]].concat(),
            }
        }
    }

    #[test]
    fn work_that_never_ends_only_stops_the_others_for_the_last_seconds() {
        assert_eq!(holds(60, |_| vec![1]), [(46, 60)]);
        assert_eq!(holds(10, |_| vec![1]), [(0, 10)]);
    }

    #[test]
    fn the_hold_begins_when_the_long_work_has_ended() {
        assert_eq!(holds(300, |_| vec![])[0].0, 0);
        let short_and_long = |step: u32| match step {
            ..30 => vec![1, 100 + step as u16 / 2],
            _ => vec![100 + step as u16 / 2],
        };
        assert_eq!(holds(300, short_and_long)[0], (30, 44));
    }

    #[test]
    fn failed_holds_are_short_and_become_rare() {
        for deadline in 1..400 {
            let holds = holds(deadline, |_| vec![]);
            assert!(
                holds.iter().all(|(start, end)| end - start <= 14),
                "{holds:?}"
            );
            assert!(
                holds.windows(2).all(|pair| pair[1].0 >= pair[0].1 + 4),
                "{holds:?}"
            );
        }
        assert_eq!(holds(3000, |_| vec![]).len(), 6);
    }

    #[test]
    fn a_failed_hold_is_repeated_soon_unless_its_work_goes_on() {
        assert_eq!(holds(60, |_| vec![]), [(0, 14), (22, 36), (46, 60)]);
        let begins_in_the_hold = |step| Vec::from_iter((step > 0).then_some(1));
        assert_eq!(holds(60, begins_in_the_hold), [(0, 14), (46, 60)]);
    }
}
