//! Tests of the store: openraft's test suite, power cuts, restarts and unfinished files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::sync::{Barrier, Mutex};

use bytes::Bytes;
use futures_util::stream;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{EntryPayload, RaftLogReader, RaftSnapshotBuilder, StorageError};
use proptest::prelude::*;
use tempfile::TempDir;

use super::disk::Disk;
use super::journal::Record;
use super::*;
use crate::cluster::{Entry, KvCluster, LogId, Member, Snapshot, SnapshotMeta, Vote};
use crate::kv::{Batch, Command};

struct Builder;

impl StoreBuilder<KvCluster, LogStore, StateMachine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError<KvCluster>> {
        let directory = TempDir::new().unwrap();
        let Store { log, state_machine } = open(directory.path(), 1).unwrap();
        Ok((directory, log, state_machine))
    }
}

#[tokio::test]
async fn the_store_passes_the_openraft_test_suite() {
    Suite::test_all(Builder).await.unwrap();
}

/// A disk in memory. A power cut loses all data that was not synced.
#[derive(Clone, Default)]
struct TestDisk {
    state: Arc<Mutex<DiskState>>,
}

#[derive(Clone, Default)]
struct DiskState {
    segments: BTreeMap<u64, Content>,
    end: Option<Vec<u8>>,
    syncs: u64,
    /// If true, writes fail.
    writes_fail: bool,
    /// If set, the next write waits here before it fails.
    gate: Option<Arc<Barrier>>,
}

#[derive(Clone, Default)]
struct Content {
    current: Vec<u8>,
    synced: Vec<u8>,
}

impl TestDisk {
    fn syncs(&self) -> u64 {
        self.state.lock().unwrap().syncs
    }

    fn fail_writes(&self) {
        self.state.lock().unwrap().writes_fail = true;
    }

    /// Like [`Self::fail_writes`], but the first write blocks until the test waits at the returned
    /// barrier.
    fn block_then_fail_writes(&self) -> Arc<Barrier> {
        let gate = Arc::new(Barrier::new(2));
        let mut state = self.state.lock().unwrap();
        (state.writes_fail, state.gate) = (true, Some(Arc::clone(&gate)));
        gate
    }

    /// Returns a copy of the disk after a power cut. `is_kept` is called for each sector that was
    /// not synced, and decides whether its new content survives.
    fn after_power_cut(&self, mut is_kept: impl FnMut() -> bool) -> Self {
        const SECTOR: usize = 512;
        let mut state = self.state.lock().unwrap().clone();
        for Content { current, synced } in state.segments.values_mut() {
            synced.resize(current.len(), 0);
            for (current, synced) in current.chunks_mut(SECTOR).zip(synced.chunks_mut(SECTOR)) {
                match current == synced || is_kept() {
                    true => synced.copy_from_slice(current),
                    false => current.copy_from_slice(synced),
                }
            }
        }
        Self {
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// Marks all writes since `before` as not synced, as if the process had been killed before
    /// their fsync. `before` is an earlier copy of this disk.
    fn undo_syncs_since(&self, before: &Self) {
        let before = before.state.lock().unwrap();
        let mut state = self.state.lock().unwrap();
        state.end = before.end.clone();
        for (number, content) in &mut state.segments {
            content.synced = before.segments[number].current.clone();
        }
    }

    fn open(&self) -> LogStore {
        // Use three voters, because a single voter would wait for its disk at each append.
        let voters = Voters::default();
        let configuration = BTreeSet::from([1, 2, 3]);
        let members = configuration.iter().map(|&id| (id, Member::default()));
        let members: BTreeMap<_, _> = members.collect();
        voters.record(
            0,
            &openraft::Membership::new(vec![configuration], members).unwrap(),
        );
        LogStore::open(Arc::new(self.clone()), 1, voters).unwrap()
    }

    fn is_damaged(&self) -> bool {
        let result = LogStore::open(Arc::new(self.clone()), 1, Voters::default());
        result.is_err_and(|error| error.to_string().starts_with("it is damaged"))
    }
}

impl Disk for TestDisk {
    fn segments(&self) -> io::Result<Vec<u64>> {
        Ok(self
            .state
            .lock()
            .unwrap()
            .segments
            .keys()
            .copied()
            .collect())
    }

    fn read_all(&self, segment: u64) -> io::Result<Vec<u8>> {
        Ok(self.state.lock().unwrap().segments[&segment]
            .current
            .clone())
    }

    fn create(&self, segment: u64, content: &[u8]) -> io::Result<()> {
        let content = Content {
            current: content.to_vec(),
            synced: content.to_vec(),
        };
        self.state.lock().unwrap().segments.insert(segment, content);
        Ok(())
    }

    fn write(&self, segment: u64, offset: u64, content: &[u8]) -> io::Result<()> {
        let gate = self.state.lock().unwrap().gate.take();
        if let Some(gate) = gate {
            gate.wait();
        }
        let mut state = self.state.lock().unwrap();
        if state.writes_fail {
            return Err(io::Error::other("no space left"));
        }
        let current = &mut state.segments.get_mut(&segment).unwrap().current;
        let start = usize::try_from(offset).unwrap();
        let end = start + content.len();
        let length = current.len().max(end);
        current.resize(length, 0);
        current[start..end].copy_from_slice(content);
        Ok(())
    }

    fn sync(&self, segment: u64) -> io::Result<()> {
        let mut state = self.state.lock().unwrap();
        let content = state.segments.get_mut(&segment).unwrap();
        content.synced = content.current.clone();
        state.syncs += 1;
        Ok(())
    }

    fn read(&self, segment: u64, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let start = usize::try_from(offset).unwrap();
        Ok(self.state.lock().unwrap().segments[&segment].current[start..start + length].to_vec())
    }

    fn truncate(&self, segment: u64, length: u64) -> io::Result<()> {
        let mut state = self.state.lock().unwrap();
        let content = state.segments.get_mut(&segment).unwrap();
        content.current.truncate(usize::try_from(length).unwrap());
        content.synced = content.current.clone();
        Ok(())
    }

    fn remove(&self, segment: u64) -> io::Result<()> {
        self.state.lock().unwrap().segments.remove(&segment);
        Ok(())
    }

    fn load_end(&self) -> io::Result<Option<Vec<u8>>> {
        Ok(self.state.lock().unwrap().end.clone())
    }

    fn save_end(&self, content: &[u8]) -> io::Result<()> {
        self.state.lock().unwrap().end = Some(content.to_vec());
        Ok(())
    }
}

pub(super) fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(term.into(), index)
}

fn entry(term: u64, index: u64) -> Entry {
    sized_entry(term, index, 1)
}

fn sized_entry(term: u64, index: u64, value_bytes: usize) -> Entry {
    let command = Command::Put {
        key: format!("k{index}").into(),
        value: "v".repeat(value_bytes).into(),
    };
    Entry {
        log_id: log_id(term, index),
        payload: EntryPayload::Normal(Batch::from(vec![command])),
    }
}

/// Appends entries and waits until they are on disk.
async fn append(log: &mut LogStore, entries: impl IntoIterator<Item = Entry> + Send) {
    let entries: Vec<Entry> = entries.into_iter().collect();
    log.blocking_append(entries).await.unwrap();
    log.wait_durable(log.queue_position()).await.unwrap();
}

/// Returns all entries of the log.
async fn entries_of(log: &mut LogStore) -> Vec<Entry> {
    log.try_get_log_entries(0..).await.unwrap()
}

#[tokio::test]
async fn durable_data_survives_a_power_cut() {
    let disk = TestDisk::default();
    let mut log = disk.open();
    let vote = Vote::new_committed(3, 2);
    log.save_vote(&vote).await.unwrap();
    let reopened = disk.after_power_cut(|| false).open();
    assert_eq!(reopened.vote(), Some(vote), "the vote");

    for index in 0..20 {
        append(&mut log, [entry(3, index)]).await;
        let mut reopened = disk.after_power_cut(|| false).open();
        let entries = entries_of(&mut reopened).await;
        let last = entries.last();
        assert_eq!(last, Some(&entry(3, index)), "the last acknowledged entry");
        assert_eq!(entries.len() as u64, index + 1, "all earlier entries");
    }

    log.truncate_after(Some(log_id(3, 14))).await.unwrap();
    log.purge(log_id(3, 4)).await.unwrap();
    append(&mut log, [entry(4, 15)]).await;
    let mut reopened = disk.after_power_cut(|| false).open();
    let state = reopened.get_log_state().await.unwrap();
    assert_eq!(state.last_purged_log_id, Some(log_id(3, 4)));
    assert_eq!(state.last_log_id, Some(log_id(4, 15)));
    assert_eq!(entries_of(&mut reopened).await.len(), 11);
    assert_eq!(reopened.vote(), Some(vote));
}

#[tokio::test]
async fn a_write_that_a_killed_process_did_not_sync_is_durable_after_a_restart() {
    let disk = TestDisk::default();
    let mut log = disk.open();
    append(&mut log, [entry(1, 0)]).await;
    let disk_before = disk.after_power_cut(|| false);
    append(&mut log, [entry(1, 1)]).await;
    drop(log);
    disk.undo_syncs_since(&disk_before);
    assert_eq!(entries_of(&mut disk.open()).await.len(), 2);
    let mut reopened = disk.after_power_cut(|| false).open();
    assert_eq!(entries_of(&mut reopened).await.len(), 2);
}

#[tokio::test]
async fn an_append_waits_for_the_disk_only_in_a_one_voter_cluster() {
    for (voters, waits) in [(&[1][..], true), (&[1, 2, 3], false)] {
        let disk = TestDisk::default();
        let mut log = LogStore::open(Arc::new(disk.clone()), 1, Voters::default()).unwrap();
        let configuration: BTreeSet<NodeId> = voters.iter().copied().collect();
        let members: BTreeMap<NodeId, Member> =
            voters.iter().map(|&id| (id, Member::default())).collect();
        let membership = openraft::Membership::new(vec![configuration], members).unwrap();
        let first = Entry {
            log_id: log_id(0, 0),
            payload: EntryPayload::Membership(membership),
        };
        append(&mut log, [first]).await;
        if waits {
            disk.fail_writes();
            log.blocking_append([entry(1, 1)]).await.unwrap_err();
        } else {
            let gate = disk.block_then_fail_writes();
            log.blocking_append([entry(1, 1)]).await.unwrap();
            gate.wait();
        }
        log.wait_durable(log.queue_position()).await.unwrap_err();
        log.blocking_append([entry(1, 2)]).await.unwrap_err();
        log.save_vote(&Vote::new(2, 1)).await.unwrap_err();
        log.wait_for_write_error().await;
    }
}

#[tokio::test]
async fn a_restarted_leader_does_not_continue_its_term() {
    for (stored, expected) in [
        (Vote::new_committed(3, 1), Vote::new(3, 1)),
        (Vote::new(3, 1), Vote::new(3, 1)),
        (Vote::new_committed(3, 2), Vote::new_committed(3, 2)),
        (Vote::new(3, 2), Vote::new(3, 2)),
    ] {
        let disk = TestDisk::default();
        disk.open().save_vote(&stored).await.unwrap();
        assert_eq!(disk.open().vote(), Some(expected), "{stored}");
    }
}

#[tokio::test]
async fn queued_records_share_one_sync() {
    let disk = TestDisk::default();
    let mut log = disk.open();
    append(&mut log, [entry(1, 0)]).await;
    let syncs_before = disk.syncs();
    append(&mut log, (1..=100).map(|index| entry(1, index))).await;
    assert_eq!(disk.syncs() - syncs_before, 1);
}

#[tokio::test]
async fn the_committed_index_is_saved_with_the_next_write() {
    let disk = TestDisk::default();
    let mut log = disk.open();
    append(&mut log, [entry(1, 0)]).await;
    log.save_committed(Some(log_id(1, 0))).await.unwrap();
    let syncs_before = disk.syncs();
    let committed = async || {
        disk.after_power_cut(|| false)
            .open()
            .read_committed()
            .await
            .unwrap()
    };
    assert_eq!(committed().await, None);
    log.flush().await.unwrap();
    assert_eq!(disk.syncs() - syncs_before, 1);
    assert_eq!(committed().await, Some(log_id(1, 0)));
}

#[tokio::test]
async fn a_replication_message_is_small_but_never_empty() {
    let mut log = TestDisk::default().open();
    append(&mut log, (0..4).map(|index| sized_entry(1, index, 200_000))).await;
    assert_eq!(log.limited_get_log_entries(0, 4).await.unwrap().len(), 1);
    append(&mut log, (4..400).map(|index| entry(1, index))).await;
    let found = log.limited_get_log_entries(4, 400).await.unwrap();
    assert_eq!(found.len(), 396);
}

#[tokio::test]
async fn a_log_of_many_segments_is_read_back_and_shrinks_when_it_is_purged() {
    let directory = TempDir::new().unwrap();
    let segments = || {
        let names = fs::read_dir(directory.path()).unwrap();
        let names = names.map(|entry| entry.unwrap().file_name());
        names
            .filter(|name| name.to_str().unwrap().starts_with("log-"))
            .count()
    };
    let open = || {
        let disk = SegmentDirectory::new(directory.path(), lock(directory.path()).unwrap());
        LogStore::open(Arc::new(disk), 1, Voters::default()).unwrap()
    };
    let mut log = open();
    let vote = Vote::new(7, 2);
    log.save_vote(&vote).await.unwrap();
    // The entries exceed the memory limit and fill several segments.
    let large = |index| sized_entry(7, index, 1 << 20);
    for index in 0..50 {
        append(&mut log, [large(index)]).await;
    }
    let expected: Vec<Entry> = (0..50).map(large).collect();
    assert!(entries_of(&mut log).await == expected, "while it is open");
    assert!(segments() > 3, "{}", segments());
    drop(log);
    let mut log = open();
    assert!(entries_of(&mut log).await == expected, "after a restart");

    log.purge(log_id(7, 40)).await.unwrap();
    for index in 50..70 {
        append(&mut log, [large(index)]).await;
    }
    assert!(segments() <= 3, "{}", segments());
    drop(log);
    let mut log = open();
    assert_eq!(log.vote(), Some(vote), "the vote from the first segment");
    assert!(entries_of(&mut log).await == (41..70).map(large).collect::<Vec<_>>());
    let state = log.get_log_state().await.unwrap();
    assert_eq!(state.last_purged_log_id, Some(log_id(7, 40)));

    // A snapshot from the leader can include entries that this log does not have.
    log.purge(log_id(8, 99)).await.unwrap();
    append(&mut log, [entry(8, 100)]).await;
    drop(log);
    assert_eq!(entries_of(&mut open()).await, [entry(8, 100)]);
}

#[tokio::test]
async fn a_log_with_a_missing_segment_or_changed_byte_is_rejected() {
    let intact_disk = TestDisk::default();
    let mut log = intact_disk.open();
    for index in 0..20 {
        append(&mut log, [sized_entry(1, index, 3 << 20)]).await;
    }
    drop(log);
    let segments: Vec<u64> = intact_disk.segments().unwrap();
    assert!(segments.len() > 3);
    for &segment in &segments {
        let disk = intact_disk.after_power_cut(|| true);
        disk.remove(segment).unwrap();
        assert!(disk.is_damaged(), "without segment {segment}");
        let disk = intact_disk.after_power_cut(|| true);
        disk.write(segment, 5_000_000, b"x").unwrap();
        assert!(disk.is_damaged(), "with a changed byte in {segment}");
    }
    assert!(!intact_disk.after_power_cut(|| true).is_damaged());
}

#[tokio::test]
async fn a_truncated_log_is_restored_or_rejected() {
    let intact_disk = TestDisk::default();
    let used_bytes = || {
        let content = intact_disk.read_all(1).unwrap();
        content.iter().rposition(|&byte| byte != 0).unwrap() + 1
    };
    let mut log = intact_disk.open();
    append(&mut log, (0..4).map(|index| entry(1, index))).await;
    let last_frame = used_bytes();
    append(&mut log, [entry(1, 4)]).await;
    drop(log);
    for length in 0..=used_bytes() {
        let disk = intact_disk.after_power_cut(|| true);
        disk.truncate(1, length as u64).unwrap();
        if length < last_frame {
            assert!(disk.is_damaged(), "{length} bytes");
            assert_eq!(disk.read_all(1).unwrap().len(), length, "not changed");
        } else {
            assert_eq!(entries_of(&mut disk.open()).await.len(), 5);
            disk.state.lock().unwrap().end = None;
            assert_eq!(entries_of(&mut disk.open()).await.len(), 5, "on disk, too");
        }
    }
}

#[tokio::test]
async fn a_log_without_a_stored_end_is_opened_with_all_entries() {
    let disk = TestDisk::default();
    append(&mut disk.open(), [entry(1, 0), entry(1, 1)]).await;
    disk.state.lock().unwrap().end = None;
    let mut log = disk.open();
    assert_eq!(entries_of(&mut log).await, [entry(1, 0), entry(1, 1)]);
    append(&mut log, [entry(1, 2)]).await;
    assert!(disk.load_end().unwrap().is_some());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]
    #[test]
    fn a_power_cut_during_a_write_keeps_all_earlier_entries(
        sizes in proptest::collection::vec(1usize..6_000, 1..8),
        last_size in 1usize..6_000,
        kept in proptest::collection::vec(any::<bool>(), 64),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let disk = TestDisk::default();
            let mut log = disk.open();
            for (index, &bytes) in sizes.iter().enumerate() {
                append(&mut log, [sized_entry(1, index as u64, bytes)]).await;
            }
            drop(log);
            let disk_before = disk.after_power_cut(|| false);
            let count = sizes.len() as u64;
            let mut log = disk.open();
            append(&mut log, [sized_entry(1, count, last_size)]).await;
            drop(log);
            disk.undo_syncs_since(&disk_before);
            let mut kept = kept.iter().cycle();
            let disk_after_cut = disk.after_power_cut(|| *kept.next().unwrap());
            let mut log = disk_after_cut.open();
            let found = entries_of(&mut log).await;
            let index_max = found.last().unwrap().log_id.index;
            assert!(index_max == count - 1 || index_max == count);
            // New entries can still be appended.
            append(&mut log, [sized_entry(2, index_max + 1, last_size)]).await;
            drop(log);
            let found = entries_of(&mut disk_after_cut.after_power_cut(|| false).open()).await;
            assert_eq!(found.len() as u64, index_max + 2);
        });
    }
}

#[tokio::test]
async fn a_snapshot_is_loaded_after_a_restart() {
    let directory = TempDir::new().unwrap();
    let Store {
        state_machine: mut machine,
        ..
    } = open(directory.path(), 1).unwrap();
    machine
        .apply(stream::iter(
            (1..=5).map(|index| Ok((entry(2, index), None))),
        ))
        .await
        .unwrap();
    let snapshot = machine
        .get_snapshot_builder()
        .await
        .build_snapshot()
        .await
        .unwrap();
    // This entry is not in the snapshot.
    machine
        .apply(stream::iter([Ok((entry(2, 6), None))]))
        .await
        .unwrap();
    drop(machine);
    fs::write(directory.path().join("snapshot.unfinished"), "half a snap").unwrap();

    let Store {
        state_machine: mut machine,
        ..
    } = open(directory.path(), 1).unwrap();
    assert_eq!(
        *machine.watch_position().borrow(),
        AppliedPosition { index: 5, term: 2 }
    );
    assert_eq!(machine.read(|applied| applied.kv.len()), 5);
    let found = machine.get_current_snapshot().await.unwrap().unwrap();
    assert_eq!(
        (found.meta, found.snapshot),
        (snapshot.meta, snapshot.snapshot)
    );
}

/// The data directory of a single node, written with openraft 0.9 and postcard 1.
/// The node ran with `--snapshot-every 4`, stored `k1` to `k6` and `ключ`, and deleted `k1`. The
/// zeros at the end of the segment were removed.
mod old_files {
    pub const SEGMENT: &[u8] = include_bytes!("written-with-openraft-0.9/log-0000000001");
    pub const LOG_END: &[u8] = include_bytes!("written-with-openraft-0.9/log.end");
    pub const SNAPSHOT: &[u8] = include_bytes!("written-with-openraft-0.9/snapshot");
}

#[tokio::test]
async fn a_directory_written_with_openraft_0_9_is_opened_with_all_data() {
    let directory = TempDir::new().unwrap();
    for (name, content) in [
        ("log-0000000001", old_files::SEGMENT),
        ("log.end", old_files::LOG_END),
        ("snapshot", old_files::SNAPSHOT),
    ] {
        fs::write(directory.path().join(name), content).unwrap();
    }
    let Store {
        mut log,
        state_machine: mut machine,
    } = open(directory.path(), 1).unwrap();
    assert_eq!(log.vote(), Some(Vote::new(1, 1)));
    assert_eq!(log.purged_log_id(), Some(log_id(1, 3)));
    assert_eq!(log.read_committed().await.unwrap(), Some(log_id(1, 9)));
    let (last, membership) = machine.applied_state().await.unwrap();
    assert_eq!(last, Some(log_id(1, 7)));
    assert_eq!(*membership.log_id(), Some(log_id(0, 0)));
    assert_eq!(membership.voter_ids().collect::<Vec<_>>(), [1]);
    let member = membership.get_node(&1).unwrap();
    assert_eq!(member.api.to_string(), "127.0.0.71:8081");

    let entries = entries_of(&mut log).await;
    let ids: Vec<LogId> = entries.iter().map(|entry| entry.log_id).collect();
    assert_eq!(ids, [4, 5, 6, 7, 8, 9].map(|index| log_id(1, index)));
    let after_snapshot = entries.into_iter().skip(4).map(|entry| Ok((entry, None)));
    machine.apply(stream::iter(after_snapshot)).await.unwrap();
    assert_eq!(
        machine.read(|applied| serde_json::to_string(&applied.kv).unwrap()),
        r#"{"k2":"v2","k3":"v3","k4":"v4","k5":"v5","k6":"v6","ключ":"last"}"#
    );
}

#[test]
fn records_have_the_same_bytes_as_with_openraft_0_9() {
    let scan = frame::scan(old_files::SEGMENT, b"raft-node log 2\n".len(), None).unwrap();
    let mut kinds = BTreeSet::new();
    for body in scan.bodies {
        let mut bytes = &old_files::SEGMENT[body];
        while !bytes.is_empty() {
            let (record, rest): (Record, _) = postcard::take_from_bytes(bytes).unwrap();
            let stored = &bytes[..bytes.len() - rest.len()];
            assert_eq!(postcard::to_vec(&record).unwrap(), stored, "{record:?}");
            kinds.insert(match record {
                Record::Owner(_) => "owner",
                Record::Vote(_) => "vote",
                Record::Committed(_) => "committed",
                Record::Purged(_) => "purged",
                Record::Truncated(_) => "truncated",
                Record::Entry(entry) => match entry.payload {
                    EntryPayload::Blank => "blank",
                    EntryPayload::Normal(_) => "normal",
                    EntryPayload::Membership(_) => "membership",
                },
            });
            bytes = rest;
        }
    }
    // A single node never truncates its log. That record contains no type of openraft.
    let expected = [
        "blank",
        "committed",
        "membership",
        "normal",
        "owner",
        "purged",
        "vote",
    ];
    assert_eq!(kinds, BTreeSet::from(expected));
}

#[tokio::test]
async fn an_older_snapshot_does_not_replace_a_newer_one() {
    let directory = TempDir::new().unwrap();
    let Store { state_machine, .. } = open(directory.path(), 1).unwrap();
    let snapshot_up_to = |index| Snapshot {
        meta: SnapshotMeta {
            last_log_id: Some(log_id(1, index)),
            ..Default::default()
        },
        snapshot: Bytes::from_static(b"{}"),
    };
    for (stored, expected) in [(5, 5), (9, 9), (7, 9), (9, 9), (10, 10)] {
        state_machine
            .save_snapshot(&snapshot_up_to(stored))
            .unwrap();
        let found = snapshot::load(directory.path()).unwrap().unwrap();
        assert_eq!(found.meta, snapshot_up_to(expected).meta, "after {stored}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]
    #[test]
    fn a_snapshot_with_one_flipped_bit_never_loads(position in 0usize..10_000, bit in 0u8..8) {
        let directory = TempDir::new().unwrap();
        let snapshot = Snapshot {
            meta: SnapshotMeta { last_log_id: Some(log_id(4, 77)), ..Default::default() },
            snapshot: Bytes::from_static(b"{\"a\":\"b\"}"),
        };
        snapshot::save(directory.path(), &snapshot).unwrap();
        let file = directory.path().join("snapshot");
        let mut content = fs::read(&file).unwrap();
        let position = position % content.len();
        content[position] ^= 1 << bit;
        fs::write(&file, content).unwrap();
        prop_assert!(snapshot::load(directory.path()).is_err(), "position {position} bit {bit}");
    }
}
