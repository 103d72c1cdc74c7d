//! Counts requests, for a service or a target.

use std::sync::atomic::{AtomicU64, Ordering};

use http::StatusCode;
use lb_api::RequestCounts;

/// The counters behind [`RequestCounts`].
#[derive(Debug, Default)]
pub struct RequestCounters {
    pub(crate) requests: AtomicU64,
    classes: [AtomicU64; 5],
    pub(crate) waits: AtomicU64,
    pub(crate) repeats: AtomicU64,
    pub(crate) errors: AtomicU64,
}

pub(crate) fn increment(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

impl RequestCounters {
    pub(crate) fn count_answer(&self, status: StatusCode) {
        increment(&self.classes[usize::from(status.as_u16() / 100).min(5) - 1]);
    }

    /// Returns the present values.
    pub fn read(&self) -> RequestCounts {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let [status_1xx, status_2xx, status_3xx, status_4xx, status_5xx] =
            self.classes.each_ref().map(read);
        RequestCounts {
            total: read(&self.requests),
            status_1xx,
            status_2xx,
            status_3xx,
            status_4xx,
            status_5xx,
            waits: read(&self.waits),
            repeats: read(&self.repeats),
            errors: read(&self.errors),
        }
    }
}
