//! Tests with `loom` that a lookup never returns parts of two entries, while another CPU reuses the
//! bucket, and that each call of `order` in the hash table is needed.

use std::rc::Rc;

use lb_common::base::flow_hash::{self, Bucket as _};

use super::interleavings::Step::{self, Insert, Remove};
use super::interleavings::{A, B, C, D, LAYOUT, Table, run_steps};
use crate::fences::{assert_needs_each_call, holds_in_all_orders};

/// Returns true if `read` returns true at any time while another CPU runs the `concurrent` steps,
/// and no key is in the table twice afterwards.
fn holds_during(
    earlier: &'static [Step],
    concurrent: &'static [Step],
    read: fn(&Table) -> bool,
) -> bool {
    // `loom` begins with the main thread, and misses a conflict with it if the other thread loads a
    // word before it stores the word. So each of the two CPUs is the main thread once.
    [false, true].into_iter().all(|writer_begins| {
        holds_in_all_orders(move || {
            let table = Rc::new(Table::new(LAYOUT));
            run_steps(&table, earlier);
            let run = move |table: &Table, is_writer: bool| {
                if is_writer {
                    run_steps(table, concurrent);
                }
                is_writer || read(table)
            };
            let shared_table = Rc::clone(&table);
            let other = loom::thread::spawn(move || run(&shared_table, !writer_begins));
            let holds = run(&table, writer_begins) & other.join().unwrap();
            holds && table.keys().is_sorted_by(|first, second| first < second)
        })
    })
}

/// The key is in its home bucket, in the next bucket, and in the overflow area.
const PLACES_OF_A: [&[Step]; 3] = [
    &[Insert(A)],
    &[Insert(C), Insert(A)],
    &[Insert(C), Insert(D), Insert(A)],
];
const REPLACE_A: &[Step] = &[Remove(A), Insert(B)];

fn new_key_has_new_value() -> bool {
    let read = |table: &Table| table.get(B).is_none_or(|value| value == B);
    (PLACES_OF_A.iter()).all(|earlier| holds_during(earlier, REPLACE_A, read))
}

fn removed_key_is_not_found() -> bool {
    let read = |table: &Table| table.get(A).is_none();
    holds_during(&[Insert(A), Remove(A)], &[Insert(B)], read)
}

fn copy_is_of_one_entry() -> bool {
    holds_during(&[Insert(A)], REPLACE_A, |table| {
        let copy = flow_hash::copy_entry(table.cell(0), |cell| (cell.key(), cell.value()));
        copy.is_none_or(|(key, value)| key == value)
    })
}

fn key_is_inserted_once() -> bool {
    holds_during(&[], &[Insert(A)], |table| {
        let _ = table.insert(A);
        true
    })
}

#[test]
fn an_existing_key_is_always_found() {
    for earlier in [
        &[Insert(A), Insert(B)][..],
        &[Insert(B), Insert(C), Insert(A)],
    ] {
        let read = |table: &Table| table.get(A) == Some(A);
        assert!(holds_during(earlier, &[Remove(B), Insert(D)], read));
    }
}

#[test]
fn a_lookup_never_finds_the_old_key_with_the_new_value() {
    assert!(removed_key_is_not_found());
}

#[test]
fn the_agent_never_copies_parts_of_two_entries() {
    assert!(copy_is_of_one_entry());
}

mod endurance {
    use super::*;

    #[test]
    #[ignore = "takes long: cargo xtask test endurance"]
    fn a_lookup_never_finds_the_new_key_with_the_old_value() {
        assert!(new_key_has_new_value());
    }

    #[test]
    #[ignore = "takes long: cargo xtask test endurance"]
    fn each_ordering_of_the_hash_table_is_needed() {
        assert_needs_each_call("flow_hash.rs", || {
            removed_key_is_not_found()
                && key_is_inserted_once()
                && copy_is_of_one_entry()
                && new_key_has_new_value()
        });
    }
}
