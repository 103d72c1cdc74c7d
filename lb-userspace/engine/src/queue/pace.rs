//! The pace at which connections are admitted after a long time without a server.
//!
//! Clients that normally come one after the other have gathered in the queue, and a server with a
//! process for each connection cannot serve all of them at once. So only [`WINDOW`] of them are
//! open at a time. A connection that ends makes room for the next one. A connection that stays open
//! makes room after a while, because it is most likely an idle connection of a pool.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::Connection;

/// Number of connections that are open at a time. PostgreSQL allows 100 by default, and MySQL 151.
const WINDOW: usize = 64;

/// After a wait of up to this time, such as an election, a delay would be a large part of the wait.
const SHORT_WAIT: Duration = Duration::from_millis(400);

/// The pace lasts for this fraction of the wait beyond [`SHORT_WAIT`].
const WAIT_DIVISOR: u32 = 4;

/// Longest time that the pace lasts.
const DURATION_MAX: Duration = Duration::from_secs(4);

/// The window is filled within this fraction of the pace's duration.
const RAMP_DIVISOR: u32 = 8;

#[derive(Debug)]
pub(super) struct Pace {
    begun: Instant,
    duration: Duration,
    /// Average time between two admissions, at least.
    interval: Duration,
    /// How long an open connection counts against the window.
    hold: Duration,
    window: VecDeque<(Instant, Connection)>,
    admitted: usize,
    /// Each connection that arrives allows one admission in addition to the window. This is the
    /// server's normal load, and without it, the pace could make the queue overflow.
    arrivals: usize,
}

impl Pace {
    /// Returns the pace for `connections` that have `waited` for a server, or `None` if the wait
    /// was short.
    pub(super) fn after(now: Instant, waited: Duration, connections: usize) -> Option<Self> {
        let duration = (waited.checked_sub(SHORT_WAIT)? / WAIT_DIVISOR).min(DURATION_MAX);
        let ramp = duration / RAMP_DIVISOR;
        // Even if no connection ends, the last one is admitted within the duration.
        let refills = connections.div_ceil(WINDOW).saturating_sub(1).max(1);
        let hold = (duration - ramp) / refills as u32;
        Some(Self {
            begun: now,
            duration,
            interval: ramp.min(hold) / WINDOW as u32,
            hold,
            window: VecDeque::new(),
            admitted: 0,
            arrivals: 0,
        })
    }

    pub(super) fn is_over(&self, now: Instant) -> bool {
        now - self.begun >= self.duration
    }

    /// Removes the connections from the window that have ended, or have been open for long enough.
    pub(super) fn make_room(&mut self, now: Instant, has_ended: impl Fn(Connection) -> bool) {
        self.window
            .retain(|&(since, connection)| now - since < self.hold && !has_ended(connection));
    }

    /// Returns true if another connection may be admitted.
    pub(super) fn allows(&self, now: Instant) -> bool {
        let is_due = now - self.begun >= self.interval * self.admitted as u32;
        self.arrivals > 0 || (is_due && self.window.len() < WINDOW)
    }

    pub(super) const fn count_arrival(&mut self) {
        self.arrivals += 1;
    }

    pub(super) fn count_admission(&mut self, now: Instant, connection: Connection) {
        if self.arrivals > 0 {
            self.arrivals -= 1;
        } else {
            self.admitted += 1;
            self.window.push_back((now, connection));
        }
    }
}
