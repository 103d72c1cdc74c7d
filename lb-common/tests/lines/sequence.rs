//! Tests that on one CPU, the table behaves like a set of keys with a maximum size.

use std::collections::BTreeSet;

use lb_common::base::flow_hash::{EXISTS, FULL};
use proptest::prelude::*;

use super::cells::cells;

/// Mixes a key like a hash function. Neighboring keys sometimes have the same home bucket.
const fn mix(key: u32) -> u32 {
    (key ^ key >> 3).wrapping_mul(0x9e37_79b1)
}

cells!(std::sync::atomic, 12, 1 << 20, true, mix);

proptest! {
    #[test]
    fn the_table_behaves_like_a_set_with_a_limit(
        entries in 1..60_u32,
        steps in prop::collection::vec((0..80_u32, any::<bool>()), 1..400),
    ) {
        let table = Table::new(TableLayout::for_entries(entries));
        let mut keys = BTreeSet::new();
        for (key, insert) in steps {
            if insert {
                let expected = match (keys.contains(&key), keys.len()) {
                    (true, _) => Err(EXISTS),
                    (false, length) if length == entries as usize => Err(FULL),
                    (false, _) => Ok(()),
                };
                prop_assert_eq!(table.insert(key), expected);
                if expected.is_ok() {
                    keys.insert(key);
                }
            } else {
                prop_assert_eq!(table.remove(key), keys.remove(&key));
            }
            prop_assert_eq!(table.get(key), keys.get(&key).copied());
        }
        table.assert_content((0..80).map(|key| (key, i32::from(keys.contains(&key)))));
        for key in keys {
            table.remove(key);
        }
        prop_assert!(table.is_empty());
    }
}

/// Even below the table's limit, one entry in a million may be rejected, because all its buckets
/// are occupied. This test fills a table with a limit of two million entries.
#[test]
fn a_table_accepts_as_many_entries_as_promised() {
    const ENTRIES: u32 = 2_000_000;
    let table = Table::new(TableLayout::for_entries(ENTRIES));
    let inserted = (0..ENTRIES).map(|key| table.insert(key.wrapping_mul(0x85eb_ca6b)));
    let refused = inserted.filter(Result::is_err).count();
    assert!(refused <= 2, "{refused}");
    assert_eq!(table.insert(u32::MAX / 3), Err(FULL));
}
