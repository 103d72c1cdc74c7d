//! A table that evicts old entries. Its keys are ascending numbers.

use super::cells::cells;

cells!(std::sync::atomic, 12, 1 << 20, false, |key: u32| {
    (key ^ key >> 7).wrapping_mul(0x9e37_79b1)
});

const ENTRIES: u32 = 10_000;

impl Table {
    /// Inserts a key as the kernel program does: if that fails, evicts an old entry and tries
    /// again.
    fn insert_or_evict(&self, key: u32) -> bool {
        if self.insert(key).is_ok() {
            return true;
        }
        let victim = flow_hash::find_victim(&self, key, |cell| key - cell.key());
        let bucket_to_evict = (&self).bucket(victim - 1).unwrap();
        assert!(self.remove(bucket_to_evict.key()));
        self.insert(key).is_ok()
    }
}

#[test]
fn new_entries_evict_the_oldest() {
    let table = Table::new(TableLayout::for_evictable_entries(ENTRIES));
    for key in 1..=20 * ENTRIES {
        assert!(table.insert_or_evict(key), "{key}");
        assert_eq!(table.get(key), Some(key));
    }
    let count_present =
        |keys: std::ops::Range<u32>| keys.filter(|&key| table.get(key) == Some(key)).count();
    let newest = 20 * ENTRIES + 1;
    // Of the newest `ENTRIES / 2` entries, 99 % must still be in the table.
    let half = ENTRIES / 2;
    assert!(count_present(newest - half..newest) as u32 > half / 100 * 99);
    assert!(table.keys().len() as u32 > ENTRIES / 10 * 9);
    for key in table.keys() {
        assert!(table.remove(key));
    }
    assert!(table.is_empty());
}
