//! Keeps the memory for requests within a limit. Beyond it, the request that has stalled longest must end.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::task::Waker;

use parking_lot::Mutex;

/// An amount of memory.
pub(crate) struct Budget {
    limit: AtomicUsize,
    /// The bytes of all reservations and holdings.
    used: AtomicUsize,
    holders: Mutex<Holders>,
}

#[derive(Default)]
struct Holders {
    /// The bytes of each holding, by the order of their last progress.
    by_turn: BTreeMap<u64, (usize, Arc<Alarm>)>,
    last_turn: u64,
}

/// Tells a task, which can run in any thread, that it must give up its memory.
pub(crate) struct Alarm {
    is_raised: AtomicBool,
    task: Waker,
}

impl Alarm {
    pub(crate) const fn new(task: Waker) -> Self {
        Self {
            is_raised: AtomicBool::new(false),
            task,
        }
    }

    pub(crate) fn is_raised(&self) -> bool {
        self.is_raised.load(Relaxed)
    }
}

impl Budget {
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            limit: limit.into(),
            used: 0.into(),
            holders: Mutex::default(),
        }
    }

    pub(super) fn set_limit(&self, limit: usize) {
        self.limit.store(limit, Relaxed);
    }

    pub(crate) fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    fn is_exceeded(&self) -> bool {
        self.used() > self.limit.load(Relaxed)
    }

    /// Returns true if owners should take smaller parts, so that more of them fit.
    pub(crate) fn is_scarce(&self) -> bool {
        self.used() > self.limit.load(Relaxed) / 4
    }

    /// Ends holdings until the limit is kept.
    fn make_room(&self, holders: &mut Holders) {
        while self.is_exceeded()
            && let Some((_, (bytes, alarm))) = holders.by_turn.pop_first()
        {
            self.used.fetch_sub(bytes, Relaxed);
            alarm.is_raised.store(true, Relaxed);
            alarm.task.wake_by_ref();
        }
    }
}

/// Memory that its owner keeps until this is dropped.
pub(crate) struct Reservation<'a> {
    budget: &'a Budget,
    bytes: usize,
}

impl<'a> Reservation<'a> {
    pub(crate) const fn new(budget: &'a Budget) -> Self {
        Self { budget, bytes: 0 }
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns false, and changes nothing, if the budget has no room for so many bytes.
    pub(crate) fn grow_to(&mut self, bytes: usize) -> bool {
        let (budget, added) = (self.budget, bytes.saturating_sub(self.bytes));
        if added == 0 {
            return true;
        }
        budget.used.fetch_add(added, Relaxed);
        let fits = !budget.is_exceeded();
        match fits {
            true => self.bytes = bytes,
            false => _ = budget.used.fetch_sub(added, Relaxed),
        }
        fits
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.budget.used.fetch_sub(self.bytes, Relaxed);
        }
    }
}

/// Memory for bytes that wait for a slower end. The budget can take it back.
pub(crate) struct Holding<'a> {
    budget: &'a Budget,
    /// Fewer bytes do not count, so that the usual message takes no lock.
    floor: usize,
    entry: Option<Entry>,
}

#[derive(Clone, Copy)]
struct Entry {
    turn: u64,
    bytes: usize,
    progress: u64,
}

impl<'a> Holding<'a> {
    pub(crate) const fn new(budget: &'a Budget, floor: usize) -> Self {
        Self {
            budget,
            floor,
            entry: None,
        }
    }

    /// Stores how many `bytes` are held. The owner counts as stalled since `progress` has last changed.
    pub(crate) fn set(&mut self, bytes: usize, progress: u64, alarm: impl FnOnce() -> Arc<Alarm>) {
        if bytes < self.floor {
            return self.clear();
        }
        let unmoved = self.entry.filter(|it| it.progress == progress);
        if unmoved.is_some_and(|it| it.bytes == bytes) {
            return;
        }
        let (budget, alarm) = (self.budget, alarm());
        let mut holders = budget.holders.lock();
        self.remove(&mut holders);
        // Its end has already been decided, and must not take others along.
        if alarm.is_raised() {
            return;
        }
        holders.last_turn += 1;
        let turn = unmoved.map_or(holders.last_turn, |it| it.turn);
        holders.by_turn.insert(turn, (bytes, alarm));
        self.entry = Some(Entry {
            turn,
            bytes,
            progress,
        });
        budget.used.fetch_add(bytes, Relaxed);
        budget.make_room(&mut holders);
    }

    fn clear(&mut self) {
        if self.entry.is_some() {
            self.remove(&mut self.budget.holders.lock());
        }
    }

    fn remove(&mut self, holders: &mut Holders) {
        if let Some((bytes, _)) = self
            .entry
            .take()
            .and_then(|it| holders.by_turn.remove(&it.turn))
        {
            self.budget.used.fetch_sub(bytes, Relaxed);
        }
    }
}

impl Drop for Holding<'_> {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn alarms<const N: usize>() -> [Arc<Alarm>; N] {
        std::array::from_fn(|_| Arc::new(Alarm::new(Waker::noop().clone())))
    }

    #[test]
    fn the_holding_that_has_stalled_longest_ends() {
        let (budget, alarms) = (Budget::new(100), alarms::<3>());
        let mut holdings = [(); 3].map(|()| Holding::new(&budget, 10));
        let mut set = |index: usize, bytes, progress| {
            holdings[index].set(bytes, progress, || Arc::clone(&alarms[index]));
            (budget.used(), alarms.each_ref().map(|it| it.is_raised()))
        };
        set(0, 40, 0);
        set(1, 30, 0);
        // The first one moves, and the second one only grows.
        set(0, 40, 1);
        assert_eq!(set(1, 50, 0), (90, [false; 3]));
        assert_eq!(set(2, 9, 0), (90, [false; 3]));
        assert_eq!(set(2, 20, 0), (60, [false, true, false]));
        assert_eq!(set(1, 90, 0), (60, [false, true, false]));
        drop(holdings);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn a_reservation_only_grows_within_the_limit() {
        let budget = Budget::new(100);
        let [mut first, mut second] = [(); 2].map(|()| Reservation::new(&budget));
        assert!(first.grow_to(50) && second.grow_to(50));
        assert!(!second.grow_to(51));
        drop(first);
        assert_eq!(budget.used(), 50);
    }
}
