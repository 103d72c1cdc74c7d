//! Storage of a node: the log and the vote in numbered segments, and the newest snapshot in its own
//! file.
//!
//! The state machine is in memory. It is rebuilt from the snapshot and the log. A data directory
//! belongs to one node id. While a node runs, it holds a lock on the file `lock`, so that no other
//! process can use the directory.

mod disk;
mod entries;
mod frame;
mod journal;
mod log;
mod machine;
mod snapshot;
mod voters;

use std::fmt::Display;
use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;

use anyhow::{anyhow, bail};

use crate::cluster::NodeId;

use disk::SegmentDirectory;
use journal::FORMAT;
use voters::Voters;

pub use log::{LogStore, LogWriteError, QueuePosition};
pub use machine::{Applied, AppliedPosition, StateMachine};
pub(crate) use snapshot::{encode_header, split_header};

const LOCK_FILE: &str = "lock";
/// Format 1 stored the log in this file.
const FORMAT_1_FILE: &str = "raft.redb";

/// What to do if the data of a node cannot be used.
const REPLACE_NODE: &str = "to replace this node, run `raft-node client remove`, start the node with a new --id, an empty --data directory and --join, and run `raft-node client add`: it joins as a learner and copies the data";

/// The opened data directory of a node.
pub struct Store {
    /// The log and the vote.
    pub log: LogStore,
    /// The state machine and its snapshots.
    pub state_machine: StateMachine,
}

/// Opens the data directory of `node`. Creates it if it does not exist.
///
/// # Errors
/// If the directory is in use, belongs to another node, has another format or is damaged. In these
/// cases, existing data is not changed.
pub fn open(path: &Path, node: NodeId) -> anyhow::Result<Store> {
    fs::create_dir_all(path)?;
    if path.join(FORMAT_1_FILE).exists() {
        return Err(other_format(1));
    }
    let disk = Arc::new(SegmentDirectory::new(path, lock(path)?));
    let voters = Voters::default();
    let state_machine = StateMachine::open(path, voters.clone())?;
    let log = LogStore::open(disk, node, voters)?;
    if log.purged_log_id() > state_machine.read(|applied| applied.last) {
        return Err(damaged(
            "the log was compacted, but its snapshot is missing or too old",
        ));
    }
    Ok(Store { log, state_machine })
}

/// Returns the error for damaged files.
pub(crate) fn damaged(cause: impl Display) -> anyhow::Error {
    anyhow!("it is damaged: {cause}; {REPLACE_NODE}")
}

/// Returns the error for files in a format that this release cannot read.
fn other_format(format: u64) -> anyhow::Error {
    anyhow!("it has format {format}, this program reads format {FORMAT}; {REPLACE_NODE}")
}

/// Locks the directory. The operating system releases the lock when the process ends.
fn lock(path: &Path) -> anyhow::Result<File> {
    let file = File::create(path.join(LOCK_FILE))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => bail!("it is in use by another process"),
        Err(TryLockError::Error(error)) => Err(error.into()),
    }
}

/// Replaces or creates a file atomically: after a power cut, it has the old or the new content. The
/// new content is written to the file `temporary` first, in the same directory.
fn replace_file(path: &Path, temporary: &Path, parts: &[&[u8]]) -> io::Result<()> {
    let mut file = File::create(temporary)?;
    for part in parts {
        file.write_all(part)?;
    }
    file.sync_all()?;
    fs::rename(temporary, path)?;
    // Makes the new name durable.
    let directory = path.parent().unwrap_or(Path::new("."));
    File::open(directory)?.sync_all()
}

#[cfg(test)]
mod tests;
