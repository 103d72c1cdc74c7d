//! SLOTS, mapped into memory.
//!
//! With system calls, an update would take too long: 0.8 µs for each slot, even in a batch. With a
//! thousand services of 32 servers each, 15 million slots change when one server is removed. In
//! memory, each change is one aligned store.

use std::io;
use std::sync::atomic::{AtomicU32, Ordering};

use aya::maps::MapData;
use lb_common::base::mapped::Mapped;
use lb_common::base::order;
use lb_common::tables::target::TargetId;

/// An element of the map: its value, padded to eight bytes.
#[repr(C)]
struct Entry {
    target: AtomicU32,
    padding: u32,
}

/// The mapping of SLOTS.
pub struct Slots(Mapped<Entry>);

impl Slots {
    /// Maps an array that was created with BPF_F_MMAPABLE.
    ///
    /// # Errors
    /// The map cannot be mapped.
    pub fn map(map: &MapData) -> io::Result<Self> {
        Mapped::of(map).map(Self)
    }

    /// Returns the number of slots.
    pub const fn count(&self) -> usize {
        self.0.count() as usize
    }

    /// Returns the targets of up to `count` slots, starting at `first`.
    pub fn load(&self, first: u32, count: usize) -> Vec<TargetId> {
        let entries = self.entries().iter().skip(first as usize).take(count);
        let targets = entries.map(|entry| entry.target.load(Ordering::Acquire));
        targets.map(TargetId).collect()
    }

    /// Writes targets to the slots, starting at `first`. The kernel program sees the new targets
    /// before anything that the caller writes afterwards. Returns `None` without a change if there
    /// are not enough slots.
    pub fn store(&mut self, first: u32, targets: &[TargetId]) -> Option<()> {
        let end = (first as usize).checked_add(targets.len())?;
        let entries = self.entries().get(first as usize..end)?;
        for (entry, target) in entries.iter().zip(targets) {
            entry.target.store(target.0, Ordering::Release);
        }
        // The slots come before the generation of an old leader, and before a service that uses them.
        order::full_barrier();
        Some(())
    }

    fn entries(&self) -> &[Entry] {
        let first = self
            .0
            .get(0)
            .map_or(std::ptr::dangling(), |first| first.as_ptr());
        // SAFETY: the mapping has this many entries and lives as long as `self`. Only this process
        // writes to it, with atomic operations.
        unsafe { std::slice::from_raw_parts(first, self.count()) }
    }
}
