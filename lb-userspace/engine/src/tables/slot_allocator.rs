//! Allocates ranges in SLOTS for the tables of the services.
//!
//! A service that uses one server at a time, such as a write service, has a single slot. Every
//! other service has a range with two halves: the kernel reads one half, and the agent writes the
//! next table to the other, idle half. The length of a half is a power of two that only depends on
//! the configuration (`lb_config::slot_count`). Halves are aligned to their length, so the location of
//! one half determines the other, also after a restart of the agent. An idle half is not used for
//! other services, because a BPF program that read the service's entry just before the switch may
//! still read that half.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::tables::installed::KernelTables;

/// Allocated and free ranges in SLOTS.
pub struct SlotAllocator {
    /// Total number of slots.
    capacity: u32,
    /// Allocated ranges: first slot and end. They do not overlap.
    allocated: BTreeMap<u32, u32>,
    /// Idle half for each half in use.
    idle: BTreeMap<u32, u32>,
    /// For each length, the slot before which no such range is free.
    searched: BTreeMap<u32, u32>,
}

impl SlotAllocator {
    /// Reads the allocated ranges from the tables. `half_length` returns the length of a service's
    /// halves, or `None` for services with a single slot and removed services.
    #[must_use]
    pub fn new(
        installed: &KernelTables,
        capacity: u32,
        half_length: impl Fn(SocketAddr) -> Option<u32>,
    ) -> Self {
        let ranges = installed.slots.iter();
        let mut allocator = Self {
            capacity,
            allocated: ranges
                .map(|(&first, slots)| (first, first.saturating_add(length(slots))))
                .collect(),
            idle: BTreeMap::new(),
            searched: BTreeMap::new(),
        };
        for (&listen, service) in &installed.services {
            let length = length(installed.range_of(listen));
            let Some(half) = half_length(listen).filter(|&half| length <= half) else {
                continue;
            };
            // If a range is not aligned, or if there is no room for both halves, the range was
            // allocated for a different configuration and has no idle half.
            let first = service.first_slot;
            let idle = first ^ half;
            if first % half == 0
                && allocator.is_free(first + length, first + half)
                && allocator.is_free(idle, idle + half)
            {
                allocator.allocated.insert(first, first + half);
                allocator.allocated.insert(idle, idle + half);
                allocator.idle.insert(first, idle);
            }
        }
        allocator
    }

    /// Allocates a single slot.
    #[must_use]
    pub fn allocate_single(&mut self) -> Option<u32> {
        self.allocate(1)
    }

    /// Allocates two halves of this length, which must be a power of two. Returns the first slot.
    #[must_use]
    pub fn allocate_pair(&mut self, half_length: u32) -> Option<u32> {
        self.allocate(half_length.checked_mul(2)?)
    }

    /// Returns the idle half for the half that starts at `first`, if there is one.
    #[must_use]
    pub fn idle_half(&self, first: u32) -> Option<u32> {
        self.idle.get(&first).copied()
    }

    /// Allocates the first free range with this length and alignment.
    fn allocate(&mut self, length: u32) -> Option<u32> {
        let mut first = self.searched.get(&length).copied().unwrap_or(0);
        loop {
            let end = first.checked_add(length)?;
            if end > self.capacity {
                return None;
            }
            let Some(blocked_until) = self.overlap(first, end) else {
                self.allocated.insert(first, end);
                self.searched.insert(length, end);
                return Some(first);
            };
            first = blocked_until.checked_next_multiple_of(length)?;
        }
    }

    fn is_free(&self, first: u32, end: u32) -> bool {
        end <= self.capacity && self.overlap(first, end).is_none()
    }

    /// Returns the end of the last allocated range that overlaps with these slots.
    fn overlap(&self, first: u32, end: u32) -> Option<u32> {
        if first >= end {
            return None;
        }
        let (_, &last) = self.allocated.range(..end).next_back()?;
        (last > first).then_some(last)
    }
}

fn length<T>(slots: &[T]) -> u32 {
    u32::try_from(slots.len()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use lb_common::tables::packed::Packing;
    use lb_common::tables::service::ServiceId;
    use lb_common::tables::target::TargetId;
    use proptest::prelude::*;

    use super::*;
    use crate::tables::installed::{ServiceEntry, Settings};

    const MAGLEV: u32 = 16_384;
    const CAPACITY: u32 = 1 << 20;

    fn empty() -> SlotAllocator {
        SlotAllocator::new(&KernelTables::default(), CAPACITY, |_| None)
    }

    /// Returns tables with one service for each range, on ports 0, 1, ….
    fn tables(ranges: &[(u32, u32)]) -> KernelTables {
        let mut tables = KernelTables::default();
        for (port, &(first_slot, slots)) in (0..).zip(ranges) {
            let entry = ServiceEntry {
                id: ServiceId(port),
                first_slot,
                slots,
                members: 0,
                packing: Packing::NONE,
                settings: Settings::default(),
            };
            tables.services.insert(listen(port), entry);
            let range = vec![TargetId::NONE; slots as usize];
            tables.slots.insert(first_slot, range.into());
        }
        tables
    }

    fn listen(port: u16) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, 1], port))
    }

    #[test]
    fn there_is_space_for_32_maglev_tables() {
        let mut allocator = empty();
        for pair in 0..32 {
            assert_eq!(allocator.allocate_pair(MAGLEV), Some(pair * 2 * MAGLEV));
        }
        assert_eq!(allocator.allocate_pair(MAGLEV), None);
        assert_eq!(allocator.allocate_single(), None);
    }

    #[test]
    fn there_is_space_for_1024_single_slots_and_31_maglev_tables() {
        let mut allocator = empty();
        for slot in 0..1024 {
            assert_eq!(allocator.allocate_single(), Some(slot));
        }
        for _ in 0..31 {
            assert!(allocator.allocate_pair(MAGLEV).is_some());
        }
        assert_eq!(allocator.allocate_pair(MAGLEV), None);
    }

    #[test]
    fn a_table_alternates_between_its_two_halves() {
        let in_first_half = SlotAllocator::new(&tables(&[(0, 6)]), CAPACITY, |_| Some(8));
        assert_eq!(in_first_half.idle_half(0), Some(8));
        let mut in_second_half = SlotAllocator::new(&tables(&[(8, 5)]), CAPACITY, |_| Some(8));
        assert_eq!(in_second_half.idle_half(8), Some(0));
        assert_eq!(
            in_second_half.allocate_single(),
            Some(16),
            "the idle half is reserved"
        );
    }

    #[test]
    fn a_range_that_does_not_fit_has_no_idle_half() {
        let unaligned = SlotAllocator::new(&tables(&[(4, 6)]), CAPACITY, |_| Some(8));
        assert_eq!(unaligned.idle_half(4), None);
        let too_long = SlotAllocator::new(&tables(&[(8, 9)]), CAPACITY, |_| Some(8));
        assert_eq!(too_long.idle_half(8), None);
    }

    #[test]
    fn a_half_that_another_service_uses_is_not_idle() {
        let mut allocator = SlotAllocator::new(&tables(&[(0, 6), (12, 1)]), CAPACITY, |at| {
            (at.port() == 0).then_some(8)
        });
        assert_eq!(allocator.idle_half(0), None);
        assert_eq!(allocator.allocate_pair(2), Some(8));
        assert_eq!(allocator.allocate_pair(8), Some(16));
    }

    proptest! {
        /// `lb_config::slot_count` relies on this: it only adds up the lengths.
        #[test]
        fn ranges_fit_in_any_order_if_their_sum_does(exponents in prop::collection::vec(0..17_u32, 1..400)) {
            let mut allocator = empty();
            let mut sum: u64 = 0;
            for exponent in exponents {
                let range_length = 1_u32 << exponent;
                sum += u64::from(range_length);
                let fits = sum <= u64::from(CAPACITY);
                prop_assert_eq!(allocator.allocate(range_length).is_some(), fits, "{} of {}", range_length, sum);
                if !fits {
                    break;
                }
            }
        }
    }
}
