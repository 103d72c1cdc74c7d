//! The state machine for openraft: applies committed entries in memory, creates and installs
//! snapshots.
//!
//! `apply` does no IO. After a crash, the state is rebuilt from the snapshot and the log. A log may
//! be purged only after the snapshot that includes it is durable.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use super::voters::Voters;
use super::{damaged, snapshot};
use crate::cluster::{Entry, KvCluster, LogId, Snapshot, SnapshotMeta, StoredMembership};
use crate::kv::{Kv, Outcomes};

/// The state after the last applied entry.
#[derive(Debug, Clone, Default)]
pub struct Applied {
    /// The last entry that the state includes.
    pub last: Option<LogId>,
    /// The newest membership that the state includes.
    pub membership: StoredMembership,
    /// The keys and values.
    pub kv: Kv,
}

/// Position of the last applied entry, for cheap comparisons.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AppliedPosition {
    /// Index of the last applied entry; 0 if there is none.
    pub index: u64,
    /// Term of the last applied entry; 0 if there is none.
    pub term: u64,
}

impl From<Option<LogId>> for AppliedPosition {
    fn from(last: Option<LogId>) -> Self {
        last.map(|id| Self {
            index: id.index,
            term: id.leader_id.term,
        })
        .unwrap_or_default()
    }
}

/// The state machine. Clones share it.
#[derive(Clone)]
pub struct StateMachine {
    shared: Arc<Shared>,
}

struct Shared {
    directory: PathBuf,
    voters: Voters,
    applied: RwLock<Applied>,
    position: watch::Sender<AppliedPosition>,
    /// Metadata of the snapshot on disk. Locked while the file is replaced, so that a snapshot
    /// which this node was slow to build cannot overwrite a newer one from the leader.
    stored: Mutex<Option<SnapshotMeta>>,
}

impl StateMachine {
    pub(super) fn open(directory: &Path, voters: Voters) -> anyhow::Result<Self> {
        let snapshot = snapshot::load(directory)?;
        let applied = match &snapshot {
            Some(snapshot) => {
                restore(snapshot).map_err(|error| damaged(format!("snapshot: {error}")))?
            }
            None => Applied::default(),
        };
        record_voters(&voters, &applied.membership);
        Ok(Self {
            shared: Arc::new(Shared {
                directory: directory.to_owned(),
                voters,
                position: watch::Sender::new(applied.last.into()),
                applied: RwLock::new(applied),
                stored: Mutex::new(snapshot.map(|snapshot| snapshot.meta)),
            }),
        })
    }

    /// Calls `extract` with the current state. `extract` must return quickly, because no entries
    /// are applied while it runs.
    pub fn read<T>(&self, extract: impl FnOnce(&Applied) -> T) -> T {
        extract(&self.shared.applied.read())
    }

    /// Subscribes to the position of the last applied entry.
    pub fn watch_position(&self) -> watch::Receiver<AppliedPosition> {
        self.shared.position.subscribe()
    }

    /// Changes the data, and then the position. Fresh reads rely on this order, and on the caller
    /// acknowledging a write only afterwards.
    fn update<T>(&self, change: impl FnOnce(&mut Applied) -> T) -> T {
        let mut applied = self.shared.applied.write();
        let result = change(&mut applied);
        self.shared.position.send_replace(applied.last.into());
        result
    }

    /// Replaces the snapshot on disk, unless it is newer than `snapshot`.
    pub(super) fn save_snapshot(&self, snapshot: &Snapshot) -> io::Result<()> {
        let mut stored = self.shared.stored.lock();
        if stored
            .as_ref()
            .is_some_and(|stored| stored.last_log_id > snapshot.meta.last_log_id)
        {
            return Ok(());
        }
        snapshot::save(&self.shared.directory, snapshot)?;
        *stored = Some(snapshot.meta.clone());
        Ok(())
    }
}

impl RaftSnapshotBuilder<KvCluster> for StateMachine {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let applied = self.read(Applied::clone);
        let machine = self.clone();
        run_blocking(move || {
            let data = Bytes::from(serde_json::to_vec(&applied.kv)?);
            let meta = SnapshotMeta {
                last_log_id: applied.last,
                last_membership: applied.membership,
            };
            let snapshot = Snapshot {
                meta,
                snapshot: data,
            };
            machine.save_snapshot(&snapshot)?;
            Ok(snapshot)
        })
        .await
    }
}

impl RaftStateMachine<KvCluster> for StateMachine {
    type SnapshotData = Bytes;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok(self.read(|applied| (applied.last, applied.membership.clone())))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<KvCluster>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let outcomes = self.update(|applied| apply_entry(applied, entry));
            if let Some(responder) = responder {
                responder.send(outcomes);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Bytes) -> io::Result<()> {
        let machine = self.clone();
        let received = Snapshot {
            meta: meta.clone(),
            snapshot,
        };
        let restored = run_blocking(move || {
            let restored = restore(&received)?;
            machine.save_snapshot(&received)?;
            Ok(restored)
        })
        .await?;
        record_voters(&self.shared.voters, &restored.membership);
        self.update(|applied| *applied = restored);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let directory = self.shared.directory.clone();
        run_blocking(move || snapshot::load(&directory)).await
    }
}

fn apply_entry(applied: &mut Applied, entry: Entry) -> Outcomes {
    applied.last = Some(entry.log_id);
    match entry.payload {
        EntryPayload::Blank => Outcomes::default(),
        EntryPayload::Normal(batch) => applied.kv.apply(&batch),
        EntryPayload::Membership(membership) => {
            applied.membership = StoredMembership::new(Some(entry.log_id), membership);
            Outcomes::default()
        }
    }
}

fn record_voters(voters: &Voters, membership: &StoredMembership) {
    if let Some(id) = membership.log_id() {
        voters.record(id.index, membership.membership());
    }
}

fn restore(snapshot: &Snapshot) -> Result<Applied, serde_json::Error> {
    Ok(Applied {
        last: snapshot.meta.last_log_id,
        membership: snapshot.meta.last_membership.clone(),
        kv: serde_json::from_slice(&snapshot.snapshot)?,
    })
}

/// Runs file operations in a thread for blocking work.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> io::Result<T> {
    let result = tokio::task::spawn_blocking(work).await;
    let result = result.map_err(anyhow::Error::from).flatten();
    result.map_err(|error| io::Error::other(format!("{error:#}")))
}
