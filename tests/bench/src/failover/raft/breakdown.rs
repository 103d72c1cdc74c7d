//! Calculates the parts of an outage for one balancer, in milliseconds.
//!
//! ```text
//! failure ── election ──► elected ── detection ──► decided ── map update ──► stored ── first write ──► acknowledged
//!    └──────────────────────────────────────── time without writes ─────────────────────────────────────────┘
//!                            └───────────── added by the balancer ──────────────┘
//! ```

use std::time::Instant;

use anyhow::{Context as _, Result};

use super::decision::TargetChange;
use super::round::RoundResult;

/// Results of one balancer in one round. Times are in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Breakdown {
    /// From the fault to the first acknowledged write that was sent after the fault and answered by
    /// another node.
    pub outage: f64,
    /// From the fault to the end of the last failed write. 0 if no write failed.
    pub last_failure: f64,
    /// From the fault until another node knows that it is the leader.
    pub election: f64,
    /// From the election to the balancer's decision to send writes to the new leader.
    pub detection: f64,
    /// From the decision until the balancer's tables are updated.
    pub map_update: f64,
    /// From the update of the tables to the first acknowledged write.
    pub first_write: f64,
    /// From the fault until the idle connection was closed. `None` if it was not closed.
    pub idle_closed: Option<f64>,
    /// From the time at which the balancer removed the old leader until the idle connection was
    /// closed. `None` if the connection was closed before that, or not at all.
    pub idle_closed_after_change: Option<f64>,
    /// Failed writes after the first acknowledged one.
    pub flaps: usize,
    /// New connections since the fault that were refused or closed without a response.
    pub refused: usize,
    /// The part of `refused` that was opened after the balancer had removed the old leader.
    pub refused_after_detection: usize,
    /// The longest time from the start of a new connection to its response.
    pub slowest_connection: f64,
}

/// Calculates the results.
///
/// # Errors
/// No write was acknowledged, or the balancer has not selected the new leader.
pub fn break_down(result: &RoundResult) -> Result<Breakdown> {
    let RoundResult {
        way,
        fault_time,
        old,
        elected: (elected, new),
        decisions,
        attempts,
        idle_closed,
        connections,
    } = result;
    let since_fault = || {
        connections
            .iter()
            .filter(|connection| connection.ended >= *fault_time)
    };
    let response_times =
        since_fault().map(|connection| millis(connection.started, connection.ended));
    let find_decision = |predicate: &dyn Fn(TargetChange) -> bool| {
        let mut decisions = decisions.iter();
        decisions.find(|decision| predicate(decision.change))
    };
    let new_leader_added = find_decision(&|change| change == TargetChange::Added(*new));
    let new_leader_added =
        new_leader_added.with_context(|| format!("{} did not select n{new}", way.name()))?;
    let old_leader_removed =
        find_decision(&|change| matches!(change, TargetChange::Removed(node) if node == *old));
    let is_other_node = |node: Option<u64>| node.is_some_and(|id| id != *old as u64);
    let resumed = attempts.iter().find(|attempt| {
        attempt.started >= *fault_time
            && attempt
                .outcome
                .as_ref()
                .is_ok_and(|&node| is_other_node(node))
    });
    let resumed = resumed.with_context(|| format!("no write succeeded through {}", way.name()))?;
    let failed = || attempts.iter().filter(|attempt| attempt.outcome.is_err());
    let last_failure = failed().rfind(|attempt| attempt.ended >= *fault_time);
    let refused = || since_fault().filter(|connection| connection.value.is_err());
    let detected = old_leader_removed.unwrap_or(new_leader_added).applied;
    Ok(Breakdown {
        outage: millis(*fault_time, resumed.ended),
        last_failure: last_failure.map_or(0.0, |attempt| millis(*fault_time, attempt.ended)),
        election: millis(*fault_time, *elected),
        detection: millis(*elected, new_leader_added.decided),
        map_update: millis(new_leader_added.decided, new_leader_added.applied),
        first_write: millis(new_leader_added.applied, resumed.ended),
        idle_closed: idle_closed.map(|idle_closed| millis(*fault_time, idle_closed)),
        idle_closed_after_change: idle_closed
            .zip(old_leader_removed)
            .map(|(idle_closed, old_leader_removed)| {
                millis(old_leader_removed.applied, idle_closed)
            })
            .filter(|&after| after >= 0.0),
        flaps: failed()
            .filter(|attempt| attempt.started >= resumed.ended)
            .count(),
        refused: refused().count(),
        refused_after_detection: refused()
            .filter(|connection| connection.started >= detected)
            .count(),
        slowest_connection: response_times.fold(0.0, f64::max),
    })
}

impl Breakdown {
    /// Returns the time that the balancer adds to the election.
    pub fn balancer_time(&self) -> f64 {
        self.detection + self.map_update
    }
}

/// Returns the time between two moments in milliseconds. It is negative if `to` is earlier.
pub fn millis(from: Instant, to: Instant) -> f64 {
    match to.checked_duration_since(from) {
        Some(later) => later.as_secs_f64() * 1e3,
        None => -(from.duration_since(to).as_secs_f64() * 1e3),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::decision::Decision;
    use super::*;
    use crate::failover::harness::Way;
    use lb_lab::traffic::Failure;
    use lb_lab::traffic::sampling::Sample;
    use lb_lab::traffic::writes::Attempt;

    struct TestRound(Instant);

    impl TestRound {
        fn at(&self, ms: u64) -> Instant {
            self.0 + Duration::from_millis(ms)
        }

        fn attempt(&self, started_ms: u64, ended: u64, outcome: Result<u64, Failure>) -> Attempt {
            Attempt {
                key: "k".into(),
                value: "v".into(),
                started: self.at(started_ms),
                ended: self.at(ended),
                outcome: outcome.map(Some),
            }
        }

        fn connection(
            &self,
            started: u64,
            ended: u64,
            value: Result<u64, Failure>,
        ) -> Sample<Result<u64, Failure>> {
            Sample {
                started: self.at(started),
                ended: self.at(ended),
                value,
            }
        }

        fn decision(&self, change: TargetChange, decided: u64, applied_ms: u64) -> Decision {
            Decision {
                change,
                decided: self.at(decided),
                applied: self.at(applied_ms),
            }
        }

        /// Node 1 fails at 1000 ms, and node 2 becomes leader at 1400 ms.
        fn round_result(&self) -> RoundResult {
            RoundResult {
                way: Way::Push,
                fault_time: self.at(1000),
                old: 1,
                elected: (self.at(1400), 2),
                decisions: vec![
                    self.decision(TargetChange::Removed(1), 1020, 1021),
                    self.decision(TargetChange::Added(2), 1403, 1404),
                ],
                attempts: vec![
                    self.attempt(990, 995, Ok(1)),
                    // An acknowledgement of the old leader does not end the outage.
                    self.attempt(1001, 1003, Ok(1)),
                    self.attempt(1013, 1022, Err(Failure::Reset)),
                    self.attempt(1026, 1027, Err(Failure::Refused)),
                    self.attempt(1405, 1410, Ok(2)),
                ],
                idle_closed: Some(self.at(1024)),
                connections: vec![
                    self.connection(100, 900, Err(Failure::Refused)),
                    self.connection(1010, 1030, Err(Failure::Reset)),
                    self.connection(995, 1410, Ok(2)),
                    self.connection(1412, 1415, Err(Failure::Refused)),
                ],
            }
        }
    }

    #[test]
    fn the_parts_add_up_to_the_outage() {
        let round = TestRound(Instant::now());
        let breakdown = break_down(&round.round_result()).unwrap();
        let expected = Breakdown {
            outage: 410.0,
            last_failure: 27.0,
            election: 400.0,
            detection: 3.0,
            map_update: 1.0,
            first_write: 6.0,
            idle_closed: Some(24.0),
            idle_closed_after_change: Some(3.0),
            flaps: 0,
            refused: 2,
            refused_after_detection: 1,
            slowest_connection: 415.0,
        };
        assert_eq!(breakdown, expected);
        assert_eq!(breakdown.balancer_time(), 4.0);
        let parts = breakdown.election + breakdown.balancer_time() + breakdown.first_write;
        assert_eq!(parts, breakdown.outage);
    }

    #[test]
    fn a_failure_after_the_first_acknowledgement_is_a_flap() {
        let round = TestRound(Instant::now());
        let mut round_result = round.round_result();
        let late = round.attempt(1420, 1425, Err(Failure::Status(503)));
        round_result.attempts.push(late);
        let breakdown = break_down(&round_result).unwrap();
        assert_eq!((breakdown.flaps, breakdown.last_failure), (1, 425.0));
    }

    #[test]
    fn a_connection_closed_before_the_leader_change_has_no_time_after_it() {
        let round = TestRound(Instant::now());
        let mut round_result = round.round_result();
        round_result.idle_closed = Some(round.at(1002));
        let breakdown = break_down(&round_result).unwrap();
        assert_eq!(
            (breakdown.idle_closed, breakdown.idle_closed_after_change),
            (Some(2.0), None)
        );
        round_result.idle_closed = None;
        let breakdown = break_down(&round_result).unwrap();
        assert_eq!(
            (breakdown.idle_closed, breakdown.idle_closed_after_change),
            (None, None)
        );
    }

    #[test]
    fn a_missing_decision_or_acknowledgement_is_an_error() {
        let round = TestRound(Instant::now());
        let mut round_result = round.round_result();
        round_result.attempts.pop();
        assert!(break_down(&round_result).is_err());
        let mut round_result = round.round_result();
        round_result.decisions.pop();
        assert!(break_down(&round_result).is_err());
    }

    #[test]
    fn an_earlier_time_is_negative() {
        let round = TestRound(Instant::now());
        assert_eq!(millis(round.at(5), round.at(3)), -2.0);
    }
}
