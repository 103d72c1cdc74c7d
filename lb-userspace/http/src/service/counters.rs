//! Counts requests, for a service or a target.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use http::StatusCode;
use lb_api::RequestCounts;
use lb_engine::traffic::{
    Amount, BOUNDS_US, FailureCause, Measure, Reader, Slot, Tally, find_bucket,
};

use crate::message::OwnError;

/// The measures, in the order of their discriminants.
const MEASURES: [Measure; 4] = [
    Measure::Read,
    Measure::Write,
    Measure::Wait,
    Measure::Connect,
];

/// A further cause counts as the last one of these.
const CAUSES_MAX: usize = 16;

/// The failures with one cause, which the first of them sets.
type CauseCount = (OnceLock<FailureCause>, AtomicU64);

/// The count and the microseconds share a cache line, for which the threads of a service compete.
#[derive(Debug, Default)]
#[repr(align(16))]
struct Bucket {
    count: AtomicU64,
    micros: AtomicU64,
}

/// The counters behind [`RequestCounts`] and [`Tally`].
#[derive(Debug, Default)]
pub struct RequestCounters {
    pub(crate) requests: AtomicU64,
    classes: [AtomicU64; 5],
    pub(crate) waits: AtomicU64,
    pub(crate) repeats: AtomicU64,
    pub(crate) errors: AtomicU64,
    /// See [`Slot::Unread`].
    pub(crate) unread: AtomicU64,
    /// Each one is allocated at its first use, because the targets at layer 4 have counters, too.
    histograms: [OnceLock<Box<[Bucket; BOUNDS_US.len() + 1]>>; MEASURES.len()],
    failures: OnceLock<Box<[CauseCount; CAUSES_MAX]>>,
    fresh_reads: OnceLock<Box<[Bucket; Reader::ALL.len()]>>,
}

pub(crate) fn increment(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

fn read(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}

impl RequestCounters {
    pub(crate) fn count_answer(&self, status: StatusCode) {
        increment(&self.classes[usize::from(status.as_u16() / 100).min(5) - 1]);
    }

    pub(crate) fn count_time(&self, measure: Measure, time: Duration) {
        let buckets = self.histograms[measure as usize]
            .get_or_init(|| Box::new(std::array::from_fn(|_| Bucket::default())));
        let (index, micros) = find_bucket(time);
        increment(&buckets[index].count);
        buckets[index].micros.fetch_add(micros, Ordering::Relaxed);
    }

    pub(crate) fn count_fresh_read(&self, reader: Reader, waited: Duration) {
        let bucket = &self.fresh_reads.get_or_init(Box::default)[reader as usize];
        increment(&bucket.count);
        bucket
            .micros
            .fetch_add(waited.as_micros() as u64, Ordering::Relaxed);
    }

    /// Counts a failure, if this `status` of a server is one.
    pub(crate) fn judge_status(&self, status: StatusCode) {
        if status.as_u16() >= 500 {
            self.count_failure(FailureCause::Status(status.as_u16()));
        }
    }

    /// Counts an answer of `lb` itself. It is no failure if the client has caused it.
    pub(crate) fn count_own_error(&self, error: OwnError) {
        increment(&self.errors);
        if error.status.is_server_error() {
            self.count_failure(FailureCause::Own(error.status.as_u16(), error.name));
        }
    }

    #[cold]
    pub(crate) fn count_failure(&self, cause: FailureCause) {
        let causes = self.failures.get_or_init(Box::default);
        let index = (causes.iter()).position(|(known, _)| *known.get_or_init(|| cause) == cause);
        increment(&causes[index.unwrap_or(CAUSES_MAX - 1)].1);
    }

    /// Returns the present values.
    pub fn read(&self) -> RequestCounts {
        let [status_1xx, status_2xx, status_3xx, status_4xx, status_5xx] =
            self.classes.each_ref().map(read);
        let causes = self.failures.get().into_iter().flat_map(|it| it.iter());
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
            failed: causes.map(|(_, count)| read(count)).sum(),
        }
    }

    /// Adds the present times and failures to `tally`.
    pub fn add_to(&self, tally: &mut Tally) {
        for (measure, histogram) in MEASURES.into_iter().zip(&self.histograms) {
            for (index, bucket) in histogram
                .get()
                .into_iter()
                .flat_map(|it| it.iter())
                .enumerate()
            {
                if let count @ 1.. = read(&bucket.count) {
                    let micros = read(&bucket.micros);
                    tally.add(Slot::Time(measure, index), Amount { count, micros });
                }
            }
        }
        let fresh_reads = self.fresh_reads.get().into_iter().flat_map(|it| it.iter());
        for (reader, bucket) in Reader::ALL.into_iter().zip(fresh_reads) {
            let (count, micros) = (read(&bucket.count), read(&bucket.micros));
            tally.add(Slot::FreshRead(reader), Amount { count, micros });
        }
        let (count, micros) = (read(&self.unread), 0);
        tally.add(Slot::Unread, Amount { count, micros });
        for (cause, count) in self.failures.get().into_iter().flat_map(|it| it.iter()) {
            if let Some(&cause) = cause.get() {
                let (count, micros) = (read(count), 0);
                tally.add(Slot::Failure(cause), Amount { count, micros });
            }
        }
    }
}
