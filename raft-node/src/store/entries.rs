//! Index of the log: where each entry is on disk. The newest entries are also kept in memory,
//! because followers, the state machine and the disk mostly need those entries.

use std::collections::BTreeMap;
use std::mem;
use std::ops::RangeBounds;

use openraft::EntryPayload;

use crate::cluster::{Entry, LogId};

/// Memory limit in bytes for entries that are also on disk.
const MEMORY_BYTES_MAX: usize = 8 << 20;
/// Approximate memory of an entry without its keys and values.
const ENTRY_BYTES: usize = 64;
const COMMAND_BYTES: usize = 32;

/// Position of an entry on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct DiskLocation {
    pub segment: u64,
    pub offset: u64,
    pub length: usize,
}

/// An entry in the index.
#[derive(Debug)]
pub(super) struct LogSlot {
    pub id: LogId,
    /// Approximate size in memory.
    pub bytes: usize,
    /// The entry, if it is in memory. Always set until the entry is on disk.
    pub entry: Option<Entry>,
    /// The position on disk, if the entry has been written.
    pub location: Option<DiskLocation>,
}

/// The entries after the last purged one, without gaps.
#[derive(Debug, Default)]
pub(super) struct Entries {
    purged: Option<LogId>,
    slots: BTreeMap<u64, LogSlot>,
    /// Entries before this index are no longer in memory.
    first_in_memory: u64,
    memory_bytes: usize,
}

impl Entries {
    /// Returns the expected index of the next entry. An empty log accepts any index.
    pub(super) fn next_index(&self) -> u64 {
        self.last_id().map_or(0, |id| id.index + 1)
    }

    /// Returns true if there are no entries.
    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Returns the id of the last purged entry.
    pub(super) fn purged(&self) -> Option<LogId> {
        self.purged
    }

    /// Returns the id of the last entry. If there is none, returns the id of the last purged entry.
    pub(super) fn last_id(&self) -> Option<LogId> {
        let last = self.slots.last_key_value();
        last.map(|(_, slot)| slot.id).or(self.purged)
    }

    /// Appends an entry. The caller must check that its index is [`Entries::next_index`].
    pub(super) fn push(&mut self, entry: Entry, location: Option<DiskLocation>) {
        let (id, bytes) = (entry.log_id, memory_size(&entry));
        self.memory_bytes += bytes;
        let slot = LogSlot {
            id,
            bytes,
            entry: Some(entry),
            location,
        };
        self.slots.insert(id.index, slot);
    }

    /// Sets the position of an entry on disk. No-op if the entry has been replaced.
    pub(super) fn set_location(&mut self, id: LogId, location: DiskLocation) {
        if let Some(slot) = self.slots.get_mut(&id.index)
            && slot.id == id
        {
            slot.location = Some(location);
        }
    }

    /// Removes all entries from index `first_removed` on.
    pub(super) fn truncate(&mut self, first_removed: u64) {
        let removed = self.slots.split_off(&first_removed);
        self.subtract_memory(&removed);
        self.first_in_memory = self.first_in_memory.min(first_removed);
    }

    /// Removes all entries up to `upto`, which can be after the last entry.
    pub(super) fn purge(&mut self, upto: LogId) {
        if self.purged.is_some_and(|purged| purged.index > upto.index) {
            return;
        }
        let kept = self.slots.split_off(&(upto.index + 1));
        let removed = mem::replace(&mut self.slots, kept);
        self.subtract_memory(&removed);
        self.purged = Some(upto);
    }

    /// Removes the oldest entries from memory until the memory limit is met. Keeps entries that are
    /// not on disk.
    pub(super) fn evict(&mut self) {
        for (&index, slot) in self.slots.range_mut(self.first_in_memory..) {
            if self.memory_bytes <= MEMORY_BYTES_MAX || slot.location.is_none() {
                return;
            }
            slot.entry = None;
            self.memory_bytes -= slot.bytes;
            self.first_in_memory = index + 1;
        }
    }

    /// Returns the existing entries in `range`.
    pub(super) fn range(&self, range: impl RangeBounds<u64>) -> impl Iterator<Item = &LogSlot> {
        self.slots.range(range).map(|(_, slot)| slot)
    }

    fn subtract_memory(&mut self, removed: &BTreeMap<u64, LogSlot>) {
        let in_memory = removed.values().filter(|slot| slot.entry.is_some());
        self.memory_bytes -= in_memory.map(|slot| slot.bytes).sum::<usize>();
    }
}

fn memory_size(entry: &Entry) -> usize {
    let commands = match &entry.payload {
        EntryPayload::Normal(batch) => &batch.0[..],
        EntryPayload::Membership(_) | EntryPayload::Blank => &[],
    };
    let command_sizes = commands
        .iter()
        .map(|command| command.len_bytes() + COMMAND_BYTES);
    ENTRY_BYTES + command_sizes.sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::{Batch, Command};
    use crate::store::tests::log_id;

    const LOCATION: DiskLocation = DiskLocation {
        segment: 1,
        offset: 0,
        length: 1,
    };

    fn entry(term: u64, index: u64, value_bytes: usize) -> Entry {
        let command = Command::Put {
            key: "k".into(),
            value: "v".repeat(value_bytes).into(),
        };
        Entry {
            log_id: log_id(term, index),
            payload: EntryPayload::Normal(Batch::from(vec![command])),
        }
    }

    fn indexes(entries: &Entries, range: impl RangeBounds<u64>) -> Vec<u64> {
        entries.range(range).map(|slot| slot.id.index).collect()
    }

    #[test]
    fn entries_are_found_by_index_after_truncate_and_purge() {
        let mut entries = Entries::default();
        (0..10).for_each(|index| entries.push(entry(1, index, 1), None));
        entries.truncate(8);
        entries.purge(log_id(1, 2));
        assert_eq!(indexes(&entries, ..), [3, 4, 5, 6, 7]);
        assert_eq!(indexes(&entries, 5..7), [5, 6]);
        assert_eq!(indexes(&entries, 0..=3), [3]);
        assert_eq!(indexes(&entries, 8..), [0; 0]);
        assert_eq!(
            (entries.next_index(), entries.last_id()),
            (8, Some(log_id(1, 7)))
        );
        // A snapshot can include more entries than the log.
        entries.purge(log_id(2, 20));
        assert_eq!(
            (entries.next_index(), entries.last_id()),
            (21, Some(log_id(2, 20)))
        );
        entries.purge(log_id(1, 4));
        assert_eq!(entries.next_index(), 21);
    }

    #[test]
    fn entries_that_are_not_on_disk_stay_in_memory() {
        let mut entries = Entries::default();
        (0..4).for_each(|index| entries.push(entry(1, index, MEMORY_BYTES_MAX / 2), None));
        let in_memory = |entries: &Entries| -> Vec<bool> {
            entries.range(..).map(|slot| slot.entry.is_some()).collect()
        };
        entries.evict();
        assert_eq!(in_memory(&entries), [true; 4]);
        entries.set_location(log_id(1, 0), LOCATION);
        entries.set_location(log_id(1, 2), LOCATION);
        entries.set_location(log_id(9, 1), LOCATION);
        entries.evict();
        assert_eq!(in_memory(&entries), [false, true, true, true]);
        entries.set_location(log_id(1, 1), LOCATION);
        entries.evict();
        assert_eq!(in_memory(&entries), [false, false, false, true]);
        entries.truncate(1);
        entries.push(entry(2, 1, 1), None);
        entries.evict();
        assert_eq!(in_memory(&entries), [false, true]);
        entries.purge(log_id(2, 1));
        assert_eq!(entries.memory_bytes, 0);
    }
}
