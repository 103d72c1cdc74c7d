//! Divides the time of a request between `lb` and its servers.

use std::cell::Cell;
use std::time::{Duration, Instant};

pub(super) struct Stopwatch {
    /// The start of the present attempt, plus the time that the request has waited since.
    attempt: Cell<Instant>,
    /// When the present attempt has got its head, or has failed.
    stopped: Cell<Option<Instant>>,
    waited: Cell<Duration>,
}

impl Stopwatch {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            attempt: Cell::new(now),
            stopped: Cell::new(None),
            waited: Cell::new(Duration::ZERO),
        }
    }

    /// Begins the next attempt.
    pub(super) fn restart(&self, now: Instant) {
        self.attempt.set(now);
        self.stopped.set(None);
    }

    /// Returns the time of the attempt at its server. A later call for the same attempt returns `None`.
    pub(super) fn stop(&self) -> Option<Duration> {
        self.stopped.get().is_none().then(|| {
            let now = Instant::now();
            self.stopped.set(Some(now));
            now.saturating_duration_since(self.attempt.get())
        })
    }

    /// Returns the time of the request so far. If it has just got a head, this reads no clock.
    pub(super) fn total(&self, started: Instant) -> Duration {
        let end = self.stopped.get().unwrap_or_else(Instant::now);
        end.saturating_duration_since(started)
    }

    pub(super) const fn waited(&self) -> Duration {
        self.waited.get()
    }

    /// Counts the time of `waiting` for `lb`, and not for a server.
    pub(super) async fn pause<T>(&self, waiting: impl Future<Output = T>) -> T {
        let _pause = Pause(self, Instant::now());
        waiting.await
    }
}

/// A wait ends when this is dropped, which also happens if the client gives up.
struct Pause<'a>(&'a Stopwatch, Instant);

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        let time = self.1.elapsed();
        self.0.waited.update(|it| it + time);
        self.0.attempt.update(|it| it + time);
    }
}
