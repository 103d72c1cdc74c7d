//! Counts of requests by their time, and by the cause of their failure.

use std::fmt;
use std::ops::{AddAssign, SubAssign};
use std::time::Duration;

use lb_api::{FreshReads, RequestSummary, Times};

/// The upper bounds of the buckets, in microseconds. One more bucket has all longer times.
pub const BOUNDS_US: [u64; 37] = {
    let (mut bounds, mut index) = ([0; 37], 0);
    while index < bounds.len() {
        bounds[index] = [100, 150, 250, 350, 500, 700][index % 6] * 10_u64.pow(index as u32 / 6);
        index += 1;
    }
    bounds
};

/// Returns the index of the bucket for a time, and that time in microseconds.
#[inline]
pub fn find_bucket(time: Duration) -> (usize, u64) {
    let micros = time.as_secs() * 1_000_000 + u64::from(time.subsec_micros());
    (BOUNDS_US.partition_point(|&bound| bound < micros), micros)
}

/// What a histogram measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Measure {
    /// The time to the head of the answer to a read.
    Read,
    /// The time to the head of the answer to a write.
    Write,
    /// The time that a request has waited in `lb`, if it has waited.
    Wait,
    /// The time to open a connection to a server, if a request has needed one.
    Connect,
}

/// How a request has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FailureCause {
    /// The status of a server. For gRPC, it is translated.
    Status(u16),
    /// The status and the name of an error of `lb`.
    Own(u16, &'static str),
    /// The server has not answered.
    NoAnswer,
}

impl fmt::Display for FailureCause {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Status(status) => write!(out, "{status}"),
            Self::Own(status, name) => write!(out, "{status} {name}"),
            Self::NoAnswer => out.write_str(RequestSummary::NO_ANSWER),
        }
    }
}

/// Which server has answered a fresh read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reader {
    /// A follower.
    Follower,
    /// The leader, because a follower was behind.
    Behind,
    /// The leader, because a follower gave no usable position.
    NoPosition,
    /// The leader, because no follower was available or selected.
    NoFollower,
}

impl Reader {
    /// All values, in the order of their discriminants.
    pub const ALL: [Self; 4] = [
        Self::Follower,
        Self::Behind,
        Self::NoPosition,
        Self::NoFollower,
    ];
}

/// What an entry of a [`Tally`] counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Slot {
    /// The requests in the bucket with this index.
    Time(Measure, usize),
    /// The requests that `lb` has rejected without a valid head, so they have no time.
    Unread,
    /// The requests that have failed in this way.
    Failure(FailureCause),
    /// The fresh reads that this server has answered, with the time that they have waited in `lb`.
    FreshRead(Reader),
}

/// A number of requests, and the sum of their times.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Amount {
    /// The requests.
    pub count: u64,
    /// Their time in microseconds. It is 0 for failures and unread requests.
    pub micros: u64,
}

impl AddAssign for Amount {
    fn add_assign(&mut self, other: Self) {
        self.count += other.count;
        self.micros += other.micros;
    }
}

/// The histograms and failures of a service or a server. It only stores the slots that are not empty,
/// in their order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tally(Vec<(Slot, Amount)>);

impl Tally {
    /// Adds requests to a slot.
    pub fn add(&mut self, slot: Slot, amount: Amount) {
        match self.find(slot) {
            Ok(index) => self.0[index].1 += amount,
            Err(_) if amount == Amount::default() => {}
            Err(index) => self.0.insert(index, (slot, amount)),
        }
    }

    fn find(&self, slot: Slot) -> Result<usize, usize> {
        self.0.binary_search_by(|(known, _)| known.cmp(&slot))
    }

    /// Returns true if it has counted nothing.
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns what was added since the `earlier` reading of the same counters. If a counter is lower
    /// than before, they have all begun again, because a new target has the ID of an old one.
    pub(super) fn since(&self, earlier: &Self) -> Self {
        let has_grown = earlier.0.iter().all(|&(slot, before)| {
            let now = self.find(slot).map(|index| self.0[index].1);
            now.is_ok_and(|now| now.count >= before.count && now.micros >= before.micros)
        });
        let mut added = self.clone();
        if has_grown {
            added -= earlier;
        }
        added
    }

    /// Returns the buckets of a histogram that are not empty, each with its index.
    pub fn buckets(&self, measure: Measure) -> impl Iterator<Item = (usize, Amount)> + Clone {
        self.0.iter().filter_map(move |&(slot, amount)| match slot {
            Slot::Time(found, index) if found == measure => Some((index, amount)),
            _ => None,
        })
    }

    /// Returns the sum of the buckets of a histogram.
    pub fn sum(&self, measure: Measure) -> Amount {
        let mut sum = Amount::default();
        self.buckets(measure).for_each(|(_, amount)| sum += amount);
        sum
    }

    /// Returns the amount in a slot.
    pub fn get(&self, slot: Slot) -> Amount {
        self.find(slot)
            .map_or_else(|_| Amount::default(), |index| self.0[index].1)
    }

    /// Returns the sum of all fresh reads.
    pub fn sum_fresh_reads(&self) -> Amount {
        let mut sum = Amount::default();
        for reader in Reader::ALL {
            sum += self.get(Slot::FreshRead(reader));
        }
        sum
    }

    /// Returns `None` if there are no fresh reads.
    pub(super) fn fresh_reads(&self) -> Option<FreshReads> {
        let (sum, count) = (self.sum_fresh_reads(), |reader| {
            self.get(Slot::FreshRead(reader)).count
        });
        Some(FreshReads {
            mean_wait_ms: sum.micros.checked_div(sum.count)? as f64 / 1e3,
            at_followers: count(Reader::Follower),
            behind: count(Reader::Behind),
            no_position: count(Reader::NoPosition),
            no_follower: count(Reader::NoFollower),
        })
    }

    fn failures(&self) -> impl Iterator<Item = (FailureCause, u64)> {
        self.0.iter().filter_map(|&(slot, amount)| match slot {
            Slot::Failure(cause) => Some((cause, amount.count)),
            Slot::Time(..) | Slot::Unread | Slot::FreshRead(_) => None,
        })
    }

    pub(super) fn failed(&self) -> u64 {
        self.failures().map(|(_, count)| count).sum()
    }

    pub(super) fn requests(&self) -> u64 {
        let unread = self.get(Slot::Unread).count;
        // A stream can fail long after its head was counted.
        (self.timed() + unread).max(self.failed())
    }

    pub(super) fn timed(&self) -> u64 {
        self.sum(Measure::Read).count + self.sum(Measure::Write).count
    }

    pub(super) fn usual_failure(&self) -> Option<FailureCause> {
        let usual = self.failures().max_by_key(|&(_, count)| count);
        usual.map(|(cause, _)| cause)
    }

    /// Returns the times in these histograms, or `None` if there are no requests. If they have fewer
    /// than `at_least` requests, the rest counts with the time 0.
    pub(super) fn times(&self, measures: &[Measure], at_least: u64) -> Option<Times> {
        let (mut buckets, mut sum) = ([Amount::default(); BOUNDS_US.len() + 1], Amount::default());
        for (index, amount) in measures.iter().flat_map(|&it| self.buckets(it)) {
            buckets[index] += amount;
            sum += amount;
        }
        let requests = sum.count.max(at_least);
        // The mean of a bucket is exact if its requests take the same time, as with a timeout. An
        // interpolation between the bounds would show a time that no request has had.
        let percentile_ms = |percent: u64| {
            let (rank, mut seen) = ((requests * percent).div_ceil(100), requests - sum.count);
            let mut micros = 0;
            for (index, bucket) in buckets.iter().enumerate().filter(|(_, it)| it.count > 0) {
                if seen >= rank {
                    break;
                }
                seen += bucket.count;
                // A reading can have the count of a request without its time, and the next one the rest.
                let lower = index.checked_sub(1).map_or(0, |below| BOUNDS_US[below]);
                let upper = BOUNDS_US.get(index).copied().unwrap_or(u64::MAX);
                micros = (bucket.micros / bucket.count).clamp(lower, upper);
            }
            micros as f64 / 1e3
        };
        Some(Times {
            requests,
            mean_ms: sum.micros.checked_div(requests)? as f64 / 1e3,
            median_ms: percentile_ms(50),
            p99_ms: percentile_ms(99),
        })
    }
}

impl AddAssign<&Self> for Tally {
    fn add_assign(&mut self, other: &Self) {
        for &(slot, amount) in &other.0 {
            self.add(slot, amount);
        }
    }
}

/// `other` must be a part of `self`.
impl SubAssign<&Self> for Tally {
    fn sub_assign(&mut self, other: &Self) {
        for &(slot, amount) in &other.0 {
            if let Ok(index) = self.find(slot) {
                self.0[index].1.count -= amount.count;
                self.0[index].1.micros -= amount.micros;
            }
        }
        self.0.retain(|&(_, amount)| amount != Amount::default());
    }
}
