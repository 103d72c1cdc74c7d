//! What the probes have shown about one path, and when the next one is due.

use std::time::{Duration, Instant};

use crate::event::ProbeResult;

/// This many losses in a row make a path broken. With 5 % of lost packets in each direction, that
/// happens to one series in 100,000.
const LOSSES_MAX: u32 = 5;
/// Time between two probes of a path that works, and the longest time for any other path.
const INTERVAL: Duration = Duration::from_mins(1);
/// Time until the next series after one without an answer. It doubles with each further one.
const SHORT_INTERVAL: Duration = Duration::from_secs(5);
/// The shortest time between two series that failing clients cause. It doubles likewise.
const PAUSE: Duration = Duration::from_secs(1);
/// A broken path must answer for this long, so that a poor one does not move the clients to and fro.
const RECOVERY_TIME: Duration = Duration::from_secs(30);
/// Time between two probes meanwhile. `ufw limit` rejects the sixth SYN in 30 s.
const RECOVERY_INTERVAL: Duration = Duration::from_secs(10);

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
    /// The series without an answer since the verdict has changed, or since a usable path has answered.
    /// A rate limit of the server counts each probe, so frequent ones would keep it shut.
    unanswered_series: u32,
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
            unanswered_series: 0,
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

    /// Returns to the shortest waits, because the earlier probes say little about the next one.
    pub(super) fn restart_waits(&mut self, now: Instant) {
        self.unanswered_series = 0;
        self.not_before = self.not_before.min(now + PAUSE);
    }

    pub(super) fn record(&mut self, now: Instant, result: ProbeResult) {
        let was_broken = self.is_broken();
        match self.verdict {
            Verdict::Broken { answers_since } => self.record_for_broken(now, answers_since, result),
            Verdict::Untested | Verdict::Usable => self.record_for_unbroken(result),
        }
        if self.is_broken() != was_broken {
            self.unanswered_series = 0;
        }
        let (wait, pause) = match result {
            ProbeResult::Answered { .. } if self.is_broken() => (RECOVERY_INTERVAL, PAUSE),
            ProbeResult::Answered { has_served_client } => {
                self.unanswered_series = 0;
                // One client proves less than the time of a recovery does.
                let is_early = was_broken && has_served_client;
                (if is_early { SHORT_INTERVAL } else { INTERVAL }, PAUSE)
            }
            _ if self.losses > 0 => (Duration::ZERO, PAUSE),
            _ => {
                let factor = 2_u32.saturating_pow(self.unanswered_series);
                self.unanswered_series += 1;
                let doubled = |time: Duration| (time * factor).min(INTERVAL);
                (doubled(SHORT_INTERVAL), doubled(PAUSE))
            }
        };
        self.last_result = Some(result);
        self.due = Some(now + wait);
        self.not_before = now + if self.is_broken() { wait } else { pause };
    }

    fn record_for_unbroken(&mut self, result: ProbeResult) {
        let earlier_losses = std::mem::take(&mut self.losses);
        match result {
            ProbeResult::Answered { .. } => self.verdict = Verdict::Usable,
            ProbeResult::Inconclusive => {}
            // For the first loss, the client may have come long ago, so it proves nothing.
            ProbeResult::Lost {
                has_served_client: true,
            } if earlier_losses > 0 => self.verdict = Verdict::Usable,
            ProbeResult::Lost { .. } if earlier_losses + 1 < LOSSES_MAX => {
                self.losses = earlier_losses + 1;
            }
            ProbeResult::Lost { .. } => {
                self.verdict = Verdict::Broken {
                    answers_since: None,
                };
            }
        }
    }

    fn record_for_broken(
        &mut self,
        now: Instant,
        answers_since: Option<Instant>,
        result: ProbeResult,
    ) {
        let (answers_since, has_served_client) = match result {
            ProbeResult::Answered { has_served_client } => {
                (answers_since.or(Some(now)), has_served_client)
            }
            ProbeResult::Lost { has_served_client } => (None, has_served_client),
            ProbeResult::Inconclusive => (None, false),
        };
        let has_recovered = answers_since.is_some_and(|since| now >= since + RECOVERY_TIME);
        self.verdict = match has_served_client || has_recovered {
            true => Verdict::Usable,
            false => Verdict::Broken { answers_since },
        };
    }
}
