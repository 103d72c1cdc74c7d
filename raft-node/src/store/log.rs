//! The log and the vote: openraft's log storage.
//!
//! A separate thread writes and syncs. All records that are queued during a write go into its next
//! frame.
//!
//! An append reports success immediately, and only the code that needs durable entries waits for
//! the disk. A follower waits before it acknowledges entries ([`crate::rpc`]), and a leader waits
//! before it counts a follower's acknowledgement together with its own copy ([`crate::network`]). As
//! a result, the leader and its followers write in parallel.
//!
//! ADR 0025 explains why this is safe. The condition is that a leader which restarts does not
//! resume leadership in the same term.

use std::fmt::Debug;
use std::io;
use std::mem;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogIdOptionExt, LogState, OptionalSend, RaftLogReader};
use parking_lot::{Condvar, Mutex};
use thiserror::Error;
use tokio::sync::watch;

use super::disk::Disk;
use super::entries::{DiskLocation, Entries};
use super::journal::{self, Journal, Record};
use super::voters::Voters;
use crate::cluster::{Entry, KvCluster, LogId, NodeId, Vote};

/// Maximum length of the entries in one AppendEntries message. A longer entry is sent alone.
const READ_BYTES_MAX: usize = 256 << 10;

/// A write failed. The log does not write anything after that.
#[derive(Debug, Clone, Error)]
#[error("cannot write the log: {0}")]
pub struct LogWriteError(Arc<str>);

/// A position in the queue of records. Includes everything that was queued before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueuePosition(u64);

/// The log of this node. Clones share it. The writer thread ends when the last clone is dropped.
#[derive(Clone)]
pub struct LogStore {
    thread: Arc<WriterThread>,
}

struct WriterThread {
    shared: Arc<Shared>,
    handle: Option<JoinHandle<()>>,
}

struct Shared {
    disk: Arc<dyn Disk>,
    voters: Voters,
    state: Mutex<StoreState>,
    /// Notified when there are new records, and when the log is closed.
    work_available: Condvar,
    /// The last position that is on disk, or the write error.
    durable: watch::Sender<Result<QueuePosition, LogWriteError>>,
}

struct StoreState {
    vote: Option<Vote>,
    committed: Option<LogId>,
    /// True if `committed` is not written yet. It needs no fsync of its own, but is written with
    /// the next records.
    committed_unsaved: bool,
    entries: Entries,
    queue: Vec<Record>,
    queued: QueuePosition,
    closed: bool,
}

impl LogStore {
    pub(super) fn open(disk: Arc<dyn Disk>, node: NodeId, voters: Voters) -> anyhow::Result<Self> {
        let (journal, entries) = Journal::open(Arc::clone(&disk), node)?;
        let meta = journal.meta();
        let state = StoreState {
            vote: meta.vote.map(|vote| vote_after_restart(vote, node)),
            committed: meta.committed,
            committed_unsaved: false,
            entries,
            queue: Vec::new(),
            queued: QueuePosition(0),
            closed: false,
        };
        let shared = Arc::new(Shared {
            disk,
            voters,
            state: Mutex::new(state),
            work_available: Condvar::new(),
            durable: watch::Sender::new(Ok(QueuePosition(0))),
        });
        shared.record_memberships()?;
        let handle = thread::Builder::new().name("log".into()).spawn({
            let shared = Arc::clone(&shared);
            move || shared.write_all(journal)
        })?;
        let thread = WriterThread {
            shared,
            handle: Some(handle),
        };
        Ok(Self {
            thread: Arc::new(thread),
        })
    }

    /// Returns the id of the last entry. If the log is empty, returns the id of the last purged
    /// entry.
    pub fn last_log_id(&self) -> Option<LogId> {
        self.shared().state.lock().entries.last_id()
    }

    /// Returns the id of the last purged entry.
    pub(super) fn purged_log_id(&self) -> Option<LogId> {
        self.shared().state.lock().entries.purged()
    }

    /// Returns the vote, if there is one.
    pub fn vote(&self) -> Option<Vote> {
        self.shared().state.lock().vote
    }

    /// Returns the current end of the queue.
    pub fn queue_position(&self) -> QueuePosition {
        self.shared().state.lock().queued
    }

    /// Waits until everything up to `queued` is on disk.
    ///
    /// # Errors
    /// If a write has failed.
    pub async fn wait_durable(&self, queued: QueuePosition) -> Result<(), LogWriteError> {
        let mut durable = self.shared().durable.subscribe();
        let write_done = durable.wait_for(|durable| {
            durable
                .as_ref()
                .map_or(true, |position| *position >= queued)
        });
        match write_done.await.as_deref() {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(error.clone()),
            // Cannot happen: the sender lives as long as `self`.
            Err(_closed) => Err(LogWriteError("the log is closed".into())),
        }
    }

    /// Waits until a write fails, and returns the error.
    pub async fn wait_for_write_error(&self) -> LogWriteError {
        match self.wait_durable(QueuePosition(u64::MAX)).await {
            Ok(()) => std::future::pending().await,
            Err(error) => error,
        }
    }

    /// Writes the committed log id, which otherwise waits for the next records. Called once at
    /// shutdown.
    ///
    /// # Errors
    /// If the write fails.
    pub async fn flush(&self) -> Result<(), LogWriteError> {
        let queued = {
            let mut state = self.shared().state.lock();
            match (state.committed_unsaved, state.committed) {
                (true, Some(committed)) => self
                    .shared()
                    .queue(&mut state, [Record::Committed(committed)]),
                _ => state.queued,
            }
        };
        self.wait_durable(queued).await
    }

    fn shared(&self) -> &Shared {
        &self.thread.shared
    }

    /// Applies `change` in memory and queues `records` for the disk.
    fn change(
        &self,
        records: impl IntoIterator<Item = Record>,
        change: impl FnOnce(&mut StoreState),
    ) -> QueuePosition {
        let mut state = self.shared().state.lock();
        change(&mut state);
        self.shared().queue(&mut state, records)
    }

    /// Returns the entries of `range` in order, up to `bytes_max` bytes, but at least one.
    fn read(&self, range: impl RangeBounds<u64>, bytes_max: usize) -> io::Result<Vec<Entry>> {
        let state = self.shared().state.lock();
        let mut found = Vec::new();
        let mut bytes_read = 0;
        for slot in state.entries.range(range) {
            bytes_read += slot.bytes;
            if bytes_read > bytes_max && !found.is_empty() {
                break;
            }
            found.push((slot.entry.clone(), slot.location));
        }
        drop(state);
        let entries = found.into_iter();
        entries
            .map(|(entry, location)| self.shared().load(entry, location))
            .collect()
    }
}

impl Drop for WriterThread {
    fn drop(&mut self) {
        self.shared.state.lock().closed = true;
        self.shared.work_available.notify_one();
        if let Some(handle) = self.handle.take() {
            // The result is not needed: the thread reports write errors through `durable`.
            let _ = handle.join();
        }
    }
}

impl Shared {
    fn queue(
        &self,
        state: &mut StoreState,
        records: impl IntoIterator<Item = Record>,
    ) -> QueuePosition {
        state.queue.extend(records);
        state.queued.0 += 1;
        self.work_available.notify_one();
        state.queued
    }

    /// Body of the writer thread: writes queued records until the log is closed or a write fails.
    fn write_all(&self, mut journal: Journal) {
        while let Some((records, queued)) = self.next_batch() {
            match journal.write(&records) {
                Ok(locations) => {
                    let mut state = self.state.lock();
                    for (id, location) in locations {
                        state.entries.set_location(id, location);
                    }
                    state.entries.evict();
                    drop(state);
                    let _previous = self.durable.send_replace(Ok(queued));
                }
                // Do not retry: after a failed fsync, the data may be lost even if a second fsync
                // succeeds.
                Err(error) => {
                    let write_error = LogWriteError(error.to_string().into());
                    let _previous = self.durable.send_replace(Err(write_error));
                    return;
                }
            }
        }
    }

    /// Waits for records to write. Returns `None` when the log is closed and everything is written.
    fn next_batch(&self) -> Option<(Vec<Record>, QueuePosition)> {
        let mut state = self.state.lock();
        while state.queue.is_empty() && !state.closed {
            self.work_available.wait(&mut state);
        }
        if state.queue.is_empty() {
            return None;
        }
        let mut records = mem::take(&mut state.queue);
        if mem::take(&mut state.committed_unsaved) {
            records.extend(state.committed.map(Record::Committed));
        }
        Some((records, state.queued))
    }

    /// Returns an entry of the index, from memory or from disk.
    fn load(&self, entry: Option<Entry>, location: Option<DiskLocation>) -> io::Result<Entry> {
        match (entry, location) {
            (Some(entry), _) => Ok(entry),
            (None, Some(location)) => journal::read_entry(&*self.disk, location),
            (None, None) => Err(io::Error::other(
                "an entry is neither in memory nor on disk",
            )),
        }
    }

    /// Finds the memberships in the log and records them in `voters`.
    fn record_memberships(&self) -> io::Result<()> {
        let state = self.state.lock();
        for slot in state.entries.range(..) {
            let entry = self.load(slot.entry.clone(), slot.location)?;
            if let EntryPayload::Membership(membership) = &entry.payload {
                self.voters.record(slot.id.index, membership);
            }
        }
        Ok(())
    }
}

/// Returns the vote with which a node continues after a restart. If the node was the leader, its
/// vote is no longer committed, so it has to win a new election.
///
/// The log may lack entries that this node sent to others in that term. With a committed vote,
/// openraft would start an election at once, without the pre-vote of [`crate::election`].
fn vote_after_restart(vote: Vote, node: NodeId) -> Vote {
    match vote.leader_id.voted_for == node {
        true => Vote::new(vote.leader_id.term, node),
        false => vote,
    }
}

impl RaftLogReader<KvCluster> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        self.read(range, usize::MAX)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.vote())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start..end, READ_BYTES_MAX)
    }
}

impl RaftLogStorage<KvCluster> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<KvCluster>> {
        let state = self.shared().state.lock();
        Ok(LogState {
            last_purged_log_id: state.entries.purged(),
            last_log_id: state.entries.last_id(),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let queued = self.change([Record::Vote(*vote)], |state| state.vote = Some(*vote));
        self.wait_durable(queued).await.map_err(io::Error::other)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let mut state = self.shared().state.lock();
        state.committed = committed;
        state.committed_unsaved = true;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.shared().state.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<KvCluster>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        for entry in &entries {
            if let EntryPayload::Membership(membership) = &entry.payload {
                self.shared().voters.record(entry.log_id.index, membership);
            }
        }
        let records = entries.iter().cloned().map(Record::Entry);
        let queued = self.change(records.collect::<Vec<_>>(), |state| {
            for entry in &entries {
                state.entries.push(entry.clone(), None);
            }
        });
        // A leader usually waits for its disk when a follower acknowledges the entries. A single
        // voter needs no acknowledgement, so it must wait here.
        if self.shared().voters.may_be_single_voter() {
            self.wait_durable(queued).await.map_err(io::Error::other)?;
        }
        // A previous write error stops the node here.
        if let Err(error) = &*self.shared().durable.borrow() {
            return Err(io::Error::other(error.clone()));
        }
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last_kept: Option<LogId>) -> io::Result<()> {
        let first_removed = last_kept.next_index();
        self.shared().voters.truncate(first_removed);
        let queued = self.change([Record::Truncated(first_removed)], |state| {
            state.entries.truncate(first_removed);
        });
        self.wait_durable(queued).await.map_err(io::Error::other)
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        self.shared().voters.purge(upto.index);
        self.change([Record::Purged(upto)], |state| state.entries.purge(upto));
        Ok(())
    }
}
