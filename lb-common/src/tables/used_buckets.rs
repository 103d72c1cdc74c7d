//! Finds the entries of a nearly empty FLOWS without reading all of its buckets.
//!
//! An entry is either in a bucket that was in use the last time, or in a group of buckets that the
//! kernel program has marked since. The result does not depend on these marks: if the table counts
//! more entries than were found, all buckets are read.

use crate::tables::flow_buckets::{GROUPS, GroupBits, RUN_LENGTH, group_of};

/// If more than one bucket in this many is in use, reading all buckets in order is as fast.
const SPARSE: u32 = 8;

/// Shows which buckets of a table are in use.
pub trait Occupancy {
    /// Returns the number of buckets.
    fn buckets(&self) -> u32;
    /// Returns the number of entries.
    fn entries(&self) -> u32;
    /// Returns true if the bucket `index` has an entry, or is about to get one.
    fn is_used(&self, index: u32) -> bool;
    /// Returns the groups that have got an entry since the last call.
    fn take_grown_groups(&self) -> GroupBits;
}

/// The buckets of one table that were in use at the last [`refresh`](Self::refresh).
#[derive(Debug, Default)]
pub struct UsedBuckets(Vec<u32>);

impl UsedBuckets {
    /// Returns the indexes of the buckets that are in use, or `None` if the caller had better read all
    /// buckets. An entry that is inserted or removed at the same time may be missing.
    pub fn refresh(&mut self, table: &dyn Occupancy) -> Option<&[u32]> {
        let (buckets, entries) = (table.buckets(), table.entries());
        let grown = table.take_grown_groups();
        // With new entries in most groups, most buckets would be read here, and the used ones again.
        let grown_count: u32 = grown.iter().map(|word| word.count_ones()).sum();
        if entries > buckets / SPARSE || grown_count > GROUPS / 2 {
            self.0 = Vec::new();
            return None;
        }
        let has_grown = |index| {
            let group = group_of(index);
            grown[(group / u32::BITS) as usize] >> (group % u32::BITS) & 1 != 0
        };
        let used = &mut self.0;
        used.retain(|&index| !has_grown(index) && table.is_used(index));
        let runs = (0..buckets).step_by(RUN_LENGTH as usize);
        for first in runs.filter(|&first| has_grown(first)) {
            used.extend((first..first + RUN_LENGTH).filter(|&index| table.is_used(index)));
        }
        // This happens after the agent's start, after a time with many entries, and while the
        // program of an earlier release runs.
        if used.len() < entries.min(table.entries()) as usize {
            *used = (0..buckets).filter(|&index| table.is_used(index)).collect();
        }
        Some(used)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    /// As with the default limits.
    const BUCKETS: u32 = 427_000;

    #[derive(Default)]
    struct Table {
        used: BTreeSet<u32>,
        grown: Cell<GroupBits>,
        reads: Cell<u32>,
    }

    impl Table {
        fn insert(&mut self, index: u32) {
            self.used.insert(index);
            self.grown.get_mut()[group_of(index) as usize / 32] |= 1 << (group_of(index) % 32);
        }

        /// Checks the result of a refresh, and returns how many buckets it has read.
        fn reads_of_refresh(&self, buckets: &mut UsedBuckets) -> u32 {
            let mut found = buckets.refresh(self).unwrap().to_vec();
            found.sort_unstable();
            assert!(found.iter().eq(&self.used));
            self.reads.take()
        }
    }

    impl Occupancy for Table {
        fn buckets(&self) -> u32 {
            BUCKETS
        }

        fn entries(&self) -> u32 {
            self.used.len() as u32
        }

        fn is_used(&self, index: u32) -> bool {
            self.reads.set(self.reads.get() + 1);
            self.used.contains(&index)
        }

        fn take_grown_groups(&self) -> GroupBits {
            self.grown.take()
        }
    }

    #[test]
    fn only_used_buckets_and_grown_groups_are_read() {
        let (mut table, mut buckets) = (Table::default(), UsedBuckets::default());
        assert_eq!(table.reads_of_refresh(&mut buckets), 0);
        (0..2000).for_each(|number| table.insert(number * 211));
        assert_eq!(buckets.refresh(&table), None, "most groups have grown");
        assert_eq!(table.reads_of_refresh(&mut buckets), BUCKETS);
        assert_eq!(table.reads_of_refresh(&mut buckets), 2000);
        table.insert(7);
        table.insert(BUCKETS - 1);
        assert!(table.reads_of_refresh(&mut buckets) < BUCKETS / 100);
    }

    #[test]
    fn entries_without_a_mark_are_found() {
        let (mut table, mut buckets) = (Table::default(), UsedBuckets::default());
        table.used.extend([5, 100_000]);
        assert_eq!(table.reads_of_refresh(&mut buckets), BUCKETS);
        assert_eq!(table.reads_of_refresh(&mut buckets), 2);
    }

    #[test]
    fn a_table_with_many_entries_is_left_to_the_caller() {
        let (mut table, mut buckets) = (Table::default(), UsedBuckets::default());
        table.insert(BUCKETS - 1);
        table.reads_of_refresh(&mut buckets);
        (0..BUCKETS / SPARSE).for_each(|index| table.insert(index));
        assert_eq!(buckets.refresh(&table), None);
        table.used.retain(|index| index % 1000 == 999);
        table.reads_of_refresh(&mut buckets);
    }

    proptest! {
        #[test]
        fn a_refresh_finds_each_entry_once(
            rounds in prop::collection::vec((prop::collection::vec(0..BUCKETS, 0..5), 1..4_u32), 1..8),
        ) {
            let (mut table, mut buckets) = (Table::default(), UsedBuckets::default());
            for (inserted, divisor) in rounds {
                table.used.retain(|index| index % divisor != 0);
                inserted.into_iter().for_each(|index| table.insert(index));
                prop_assert!(table.reads_of_refresh(&mut buckets) < BUCKETS / 50);
            }
        }
    }
}
