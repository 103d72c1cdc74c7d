//! Measures how long each cause has applied to a target.

use std::mem::discriminant;
use std::time::{Duration, Instant};

use super::{Cause, DrainPolicy, Fate, Row};
use crate::durations::CATCH_UP_TIME;

/// The clock of one cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Clock {
    pub(crate) fate: Fate,
    pub(crate) since: Instant,
    /// True once its grace time has ended.
    is_closing: bool,
}

impl Clock {
    /// Returns when it resets the connections.
    pub(crate) fn end(&self) -> Option<Instant> {
        self.fate.policy.end(self.since)
    }

    fn is_running(&self) -> bool {
        self.fate.policy != DrainPolicy::Keep
    }

    /// Returns true if the checks cannot show whether `other` still applies. Without this, a server
    /// that fails in two ways by turns would keep its connections for ever.
    fn hides(&self, other: &Self) -> bool {
        let is_observed = !matches!(other.fate.row, Row::Drained | Row::Other);
        let hides = match self.fate.row {
            Row::Refuses | Row::Silent | Row::Unfit => is_observed,
            Row::Lags => other.fate.row == Row::Unsuited,
            _ => false,
        };
        hides && self.is_running()
    }
}

/// The clocks of one target.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Clocks {
    present: Vec<Clock>,
    /// These keep their time, but end no connection until their cause is seen again.
    hidden: Vec<Clock>,
    /// The clocks of a lag that has ended, each with the time of that end. If they started from zero,
    /// a replica that lags in waves would keep its readers for ever.
    stopped: Vec<(Clock, Instant)>,
}

impl Clocks {
    /// Starts the clocks of new causes, and stops or removes those of causes that have ended.
    pub(crate) fn update(&mut self, now: Instant, fates: &[Fate]) {
        let mut earlier = std::mem::take(&mut self.hidden);
        earlier.extend(self.present.drain(..).filter(Clock::is_running));
        self.stopped.retain(|(_, at)| now < *at + CATCH_UP_TIME);
        for &fate in fates {
            let has_cause =
                |clock: &Clock| discriminant(&clock.fate.cause) == discriminant(&fate.cause);
            let stopped = self.stopped.extract_if(.., |(it, _)| has_cause(it)).next();
            let since = match (earlier.iter().position(has_cause), stopped) {
                (Some(index), _) => earlier.swap_remove(index).since,
                (None, Some((clock, at))) => clock.since + (now - at),
                (None, None) => now,
            };
            let is_closing = fate.policy.start(since).is_some_and(|start| start <= now);
            self.present.push(Clock {
                fate,
                since,
                is_closing,
            });
        }
        for old in earlier {
            if self.present.iter().any(|clock| clock.hides(&old)) {
                self.hidden.push(old);
            } else if matches!(old.fate.cause, Cause::Lags | Cause::Disconnected) {
                self.stopped.push((old, now));
            }
        }
    }

    /// Extends the grace times that are running.
    pub(crate) fn extend_grace(&mut self, time: Duration) {
        let clocks = self.present.iter_mut().chain(&mut self.hidden);
        for clock in clocks.filter(|clock| !clock.is_closing) {
            clock.since += time;
        }
    }

    /// Returns the clocks that close connections now.
    pub(crate) fn closing(&self) -> impl Iterator<Item = &Clock> {
        self.present.iter().filter(|clock| clock.is_closing)
    }

    /// Returns the clock that resets the connections first.
    pub(crate) fn first_to_end(&self) -> Option<&Clock> {
        let ending = self.present.iter().filter(|clock| clock.end().is_some());
        ending.min_by_key(|clock| clock.end())
    }

    /// Returns the time of the reset, once a drain with a deadline has begun.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.closing().find_map(Clock::end)?;
        self.first_to_end()?.end()
    }

    /// Returns when [`Self::update`] must be called again.
    pub(crate) fn next_change(&self) -> Option<Instant> {
        let changes = self
            .present
            .iter()
            .filter_map(|clock| match clock.is_closing {
                true => clock.end(),
                false => clock.fate.policy.start(clock.since),
            });
        changes.min()
    }

    /// Returns the row that matters most to an operator, and says what it does.
    pub(crate) fn describe(&self) -> Option<(Row, String)> {
        let running = self.present.iter().find(|clock| clock.is_running());
        let main = self.first_to_end().or(running).or(self.present.first())?;
        let fates = self.present.iter().map(|clock| clock.fate);
        let of_row = fates.filter(|fate| fate.row == main.fate.row);
        Some((main.fate.row, super::describe(of_row)))
    }
}
