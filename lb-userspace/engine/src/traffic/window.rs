//! The last minute of one service or server, and whether too many of its requests fail.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lb_api::{FreshReads, RequestSummary, Times};

use super::tally::{Measure, Tally};
use crate::durations::ELECTION_TIME;

pub(super) const MINUTE: Duration = Duration::from_mins(1);

/// Fewer failures cause no warning.
const FAILURES_MIN: u64 = 10;

/// If nearly all requests fail for this time, the earlier ones no longer count. Failing requests can
/// be so slow that they would need most of the minute to reach a tenth.
const OUTAGE_TIME: Duration = Duration::from_secs(5);

/// The requests between two readings.
#[derive(Debug)]
struct Sample {
    at: Instant,
    tally: Tally,
    /// True if it was taken around a change of the leader.
    is_in_election: bool,
}

#[derive(Debug, Default)]
pub(super) struct Window {
    /// Only the samples that are not empty, the oldest first.
    samples: VecDeque<Sample>,
    /// The sum of `samples`.
    minute: Tally,
    /// All requests so far. A scrape shares it.
    pub(super) total: Arc<Tally>,
    is_failing: bool,
}

impl Window {
    /// Adds the requests since the last reading.
    pub(super) fn add(&mut self, now: Instant, tally: &Tally) {
        if tally.is_empty() {
            return;
        }
        self.minute += tally;
        *Arc::make_mut(&mut self.total) += tally;
        self.samples.push_back(Sample {
            at: now,
            tally: tally.clone(),
            is_in_election: false,
        });
    }

    /// Removes old samples, and returns true if `is_failing` has changed. If the pool `is_electing`,
    /// the latest samples do not count.
    pub(super) fn judge(&mut self, now: Instant, is_electing: bool) -> bool {
        while let Some(old) = self.samples.pop_front_if(|it| it.at + MINUTE <= now) {
            self.minute -= &old.tally;
        }
        // Requests fail before the checks show that their leader is gone. So a sample waits for its
        // judgement until an election would be known.
        let judged = (self.samples).partition_point(|it| it.at + ELECTION_TIME <= now);
        for sample in self.samples.range_mut(judged..) {
            sample.is_in_election |= is_electing;
        }
        let is_failing = self.minute.failed() > 0 && self.has_many_failures(now, judged);
        std::mem::replace(&mut self.is_failing, is_failing) != is_failing
    }

    /// Judges the first `count` samples.
    fn has_many_failures(&self, now: Instant, count: usize) -> bool {
        let (mut requests, mut failed) = (0, 0);
        let samples = self.samples.range(..count).filter(|it| !it.is_in_election);
        for sample in samples.rev() {
            requests += sample.tally.requests();
            failed += sample.tally.failed();
            let is_outage = sample.at + OUTAGE_TIME <= now && failed * 10 > requests * 9;
            if is_outage && failed >= FAILURES_MIN {
                return true;
            }
        }
        // A warning ends at half of its limits. Otherwise, a share near a tenth would cause an event
        // every few seconds.
        let failed = if self.is_failing { 2 * failed } else { failed };
        failed >= FAILURES_MIN && failed * 10 > requests
    }

    /// Returns the time of the first reading in this minute that has had requests.
    pub(super) fn first_sample(&self) -> Option<Instant> {
        self.samples.front().map(|it| it.at)
    }

    /// Returns the figures of the minute. The rate is that within `span`.
    pub(super) fn summarize(&self, span: Duration) -> RequestSummary {
        let (minute, requests) = (&self.minute, self.minute.requests());
        let connect_us = minute.sum(Measure::Connect).micros / requests.max(1);
        RequestSummary {
            requests,
            rate: (lb_api::rate(0, requests, span) * 1e3).round() / 1e3,
            failed: minute.failed(),
            usual_failure: minute.usual_failure().map(|it| it.to_string()),
            is_failing: self.is_failing,
            answer: minute.times(&[Measure::Read, Measure::Write], 0),
            reads: minute.times(&[Measure::Read], 0),
            writes: minute.times(&[Measure::Write], 0),
            connect_ms: connect_us as f64 / 1e3,
        }
    }

    pub(super) fn fresh_reads(&self) -> Option<FreshReads> {
        self.minute.fresh_reads()
    }

    pub(super) fn wait(&self) -> Option<Times> {
        self.minute.times(&[Measure::Wait], self.minute.timed())
    }
}
