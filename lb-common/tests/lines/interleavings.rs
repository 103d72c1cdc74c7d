//! Uses `loom` to test all orders in which the steps of two CPUs can run, and in which each CPU can
//! see the stores of the other CPU. The number of switches between the CPUs is limited.

use loom::sync::Arc;
use loom::thread;

use super::cells::cells;
use crate::fences::holds_in_all_orders;

// The probe limit is two buckets, so a third entry with the same home bucket goes to the overflow
// area.
cells!(loom::sync::atomic, 2, 2, true, |key: u32| key << 30);

/// An operation of a CPU. All keys have the same home bucket.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    Insert(u32),
    Remove(u32),
}

use Step::{Insert, Remove};

/// Keys with the same home bucket and the same fingerprint.
pub const A: u32 = 4;
pub const B: u32 = 8;
pub const C: u32 = 12;
pub const D: u32 = 16;

pub const LAYOUT: TableLayout = TableLayout {
    entries: 8,
    buckets: 1,
    overflow_buckets: 1,
    reserved: 0,
};

/// Runs these steps. Returns the key of each step with 1 if it was inserted, -1 if it was removed,
/// and 0 if the step failed.
pub fn run_steps(table: &Table, steps: &[Step]) -> Vec<(u32, i32)> {
    let steps = steps.iter();
    let run_step = |step: &Step| match *step {
        Insert(key) => (key, i32::from(table.insert(key).is_ok())),
        Remove(key) => (key, -i32::from(table.remove(key))),
    };
    steps.map(run_step).collect()
}

fn check_all_orders(
    initial_keys: &'static [u32],
    first_cpu: &'static [Step],
    second_cpu: &'static [Step],
) {
    assert!(holds_in_all_orders(move || {
        let table = Arc::new(Table::new(LAYOUT));
        for &key in initial_keys {
            table.insert(key).unwrap();
        }
        let shared_table = Arc::clone(&table);
        let thread = thread::spawn(move || run_steps(&shared_table, first_cpu));
        let mut changes = run_steps(&table, second_cpu);
        changes.extend(thread.join().unwrap());
        changes.extend(initial_keys.iter().map(|&key| (key, 1)));
        let sum = |key| {
            let of_key = changes.iter().filter(|(other, _)| *other == key);
            (key, of_key.map(|(_, change)| change).sum())
        };
        table.assert_content([A, B, C, D].map(sum));
        for key in [A, B, C, D] {
            table.remove(key);
        }
        table.is_empty()
    }));
}

#[test]
fn a_key_inserted_on_two_cpus_is_inserted_once() {
    check_all_orders(&[], &[Insert(A)], &[Insert(A)]);
    check_all_orders(&[], &[Insert(A), Insert(B)], &[Insert(B), Insert(A)]);
}

#[test]
fn a_key_in_the_overflow_area_is_inserted_once() {
    // A bucket near the home bucket becomes free while both CPUs search for one.
    check_all_orders(&[A, B], &[Insert(C)], &[Remove(A), Insert(C)]);
    check_all_orders(&[A, B], &[Insert(C)], &[Insert(C)]);
}

mod endurance {
    use super::*;

    #[test]
    #[ignore = "takes long: cargo xtask test endurance"]
    fn a_key_removed_on_two_cpus_is_removed_once() {
        check_all_orders(&[A], &[Remove(A)], &[Remove(A)]);
        check_all_orders(&[A, B], &[Remove(A), Insert(A)], &[Remove(A), Insert(C)]);
    }

    #[test]
    #[ignore = "takes long: cargo xtask test endurance"]
    fn a_key_in_the_overflow_area_is_removed_once() {
        check_all_orders(&[A, B, C], &[Remove(C), Insert(D)], &[Remove(C)]);
        check_all_orders(&[A, B], &[Insert(C), Remove(C)], &[Remove(B), Insert(C)]);
    }
}
