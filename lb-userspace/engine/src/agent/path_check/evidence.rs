//! What the probes have shown about one path, and when the next one is due.

use std::time::{Duration, Instant};

use crate::event::ProbeResult;

/// This many losses in a row make a path broken. With 5 % of lost packets in each direction, that
/// happens to one series in 100,000.
const LOSSES_MAX: u32 = 5;
/// Time between two probes of a path that works.
const INTERVAL: Duration = Duration::from_mins(1);
/// The same for a broken path, and after a probe without a result.
const SHORT_INTERVAL: Duration = Duration::from_secs(5);
/// The shortest time between two series that failing clients cause.
const PAUSE: Duration = Duration::from_secs(1);
/// A broken path must answer for this long, so that a poor one does not move the clients to and fro.
const RECOVERY_TIME: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// No series of probes has had a result.
    Untested,
    /// It has worked, and nothing shows that this has changed.
    Usable,
    /// It is broken. The time is that of the first answer since the last loss.
    Broken { answers_since: Option<Instant> },
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Evidence {
    pub(super) verdict: Verdict,
    /// The result of the last probe.
    pub(super) last_result: Option<ProbeResult>,
    /// The losses of the current series.
    losses: u32,
    /// When the next probe is due. `None` while one is on its way.
    pub(super) due: Option<Instant>,
    /// When failing clients may cause the next probe.
    not_before: Instant,
}

impl Evidence {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            verdict: Verdict::Untested,
            last_result: None,
            losses: 0,
            due: Some(now),
            not_before: now,
        }
    }

    pub(super) const fn is_broken(&self) -> bool {
        matches!(self.verdict, Verdict::Broken { .. })
    }

    /// Brings the next probe forward.
    pub(super) fn probe_soon(&mut self) {
        self.due = self.due.map(|due| due.min(self.not_before));
    }

    pub(super) fn record(&mut self, now: Instant, result: ProbeResult) {
        let wait = match self.verdict {
            Verdict::Broken { answers_since } => self.record_for_broken(now, answers_since, result),
            Verdict::Untested | Verdict::Usable => self.record_for_unbroken(result),
        };
        self.last_result = Some(result);
        self.due = Some(now + wait);
        self.not_before = now + if self.is_broken() { wait } else { PAUSE };
    }

    /// Returns the time until the next probe.
    fn record_for_unbroken(&mut self, result: ProbeResult) -> Duration {
        let earlier_losses = std::mem::take(&mut self.losses);
        match result {
            ProbeResult::Answered { .. } => self.end_series(INTERVAL),
            ProbeResult::Inconclusive => SHORT_INTERVAL,
            // For the first loss, the client may have come long ago, so it proves nothing.
            ProbeResult::Lost {
                has_served_client: true,
            } if earlier_losses > 0 => self.end_series(SHORT_INTERVAL),
            ProbeResult::Lost { .. } if earlier_losses + 1 < LOSSES_MAX => {
                self.losses = earlier_losses + 1;
                Duration::ZERO
            }
            ProbeResult::Lost { .. } => {
                self.verdict = Verdict::Broken {
                    answers_since: None,
                };
                SHORT_INTERVAL
            }
        }
    }

    /// Returns the time until the next probe.
    fn record_for_broken(
        &mut self,
        now: Instant,
        answers_since: Option<Instant>,
        result: ProbeResult,
    ) -> Duration {
        let answers_since = match result {
            ProbeResult::Answered {
                has_served_client: true,
            }
            | ProbeResult::Lost {
                has_served_client: true,
            } => return self.end_series(SHORT_INTERVAL),
            ProbeResult::Answered { .. } => answers_since.or(Some(now)),
            ProbeResult::Lost { .. } | ProbeResult::Inconclusive => None,
        };
        if answers_since.is_some_and(|since| now >= since + RECOVERY_TIME) {
            return self.end_series(INTERVAL);
        }
        self.verdict = Verdict::Broken { answers_since };
        SHORT_INTERVAL
    }

    const fn end_series(&mut self, wait: Duration) -> Duration {
        self.verdict = Verdict::Usable;
        wait
    }
}
