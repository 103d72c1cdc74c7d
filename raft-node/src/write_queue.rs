//! Combines the writes of many clients into one log entry, which needs only one fsync per node.
//!
//! While [`ENTRIES_IN_FLIGHT_MAX`] entries are pending, new writes wait and share the next entry.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardReason, RaftError};
use openraft::raft::ClientWriteResponse;
use thiserror::Error;
use tokio::sync::{Semaphore, mpsc, oneshot};

use crate::cluster::{KvCluster, Raft};
use crate::kv::{Batch, Command, Outcome};

/// Number of entries that may wait for a quorum. While one is being replicated, the next one is
/// written to the leader's disk.
const ENTRIES_IN_FLIGHT_MAX: usize = 2;
/// Limits for one entry. The entry must reach a follower's disk within one heartbeat, which is
/// openraft's timeout for a message.
const COMMANDS_MAX: usize = 512;
const BYTES_MAX: usize = 128 << 10;
/// Maximum length of the queue. Further writes wait until there is space.
const QUEUE_LENGTH_MAX: usize = 4096;
/// Delay before an entry is proposed again while the leader has no lease.
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// A write that is on the disks of a quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Written {
    /// Index of the log entry. Several writes can have the same index.
    pub index: u64,
    /// Term of the log entry.
    pub term: u64,
    /// Result of the command.
    pub outcome: Outcome,
}

/// Why a write was not acknowledged.
#[derive(Debug, Clone, Error)]
pub enum WriteError {
    /// This node is not the leader. The write was never appended to a log.
    #[error("this node is not the leader")]
    NotLeader,
    /// No quorum confirmed the write in time. It may still take effect now or later.
    #[error("no quorum confirmed the write within {0:?}")]
    OutcomeUnknown(Duration),
    /// The node has lost the lead after it had proposed the write. Another node may have a copy, and
    /// commit it.
    #[error("this node has lost the lead before a quorum confirmed the write")]
    LostLead,
    /// The node is stopping.
    #[error("this node is stopping")]
    Stopping,
}

struct QueuedWrite {
    command: Command,
    reply: oneshot::Sender<Result<Written, WriteError>>,
}

/// Queue of the writes that wait for a log entry.
pub struct WriteQueue {
    queue: mpsc::Sender<QueuedWrite>,
    limit: Duration,
}

impl WriteQueue {
    /// Starts the task that proposes queued writes. The task ends when the queue is dropped.
    pub fn start(raft: Raft, limit: Duration) -> Self {
        let (queue, receiver) = mpsc::channel(QUEUE_LENGTH_MAX);
        tokio::spawn(propose_all(raft, receiver, limit));
        Self { queue, limit }
    }

    /// Writes `command`. Returns when a quorum has it on disk and this node has applied it.
    ///
    /// # Errors
    /// See [`WriteError`]. Only after [`WriteError::NotLeader`] is it certain that nothing was
    /// written.
    pub async fn write(&self, command: Command) -> Result<Written, WriteError> {
        let (reply, answer) = oneshot::channel();
        let write = async {
            self.queue
                .send(QueuedWrite { command, reply })
                .await
                .map_err(|_closed| WriteError::Stopping)?;
            answer
                .await
                .unwrap_or(Err(WriteError::OutcomeUnknown(self.limit)))
        };
        tokio::time::timeout(self.limit, write)
            .await
            .unwrap_or(Err(WriteError::OutcomeUnknown(self.limit)))
    }
}

async fn propose_all(raft: Raft, mut queue: mpsc::Receiver<QueuedWrite>, limit: Duration) {
    let in_flight = Arc::new(Semaphore::new(ENTRIES_IN_FLIGHT_MAX));
    let mut metrics = raft.metrics();
    let mut next = None;
    loop {
        let first = match next.take() {
            Some(left_over) => left_over,
            None => match queue.recv().await {
                Some(write) => write,
                None => return,
            },
        };
        // The pending entries may wait for a quorum that never comes. If another node becomes
        // leader meanwhile, reject the queued writes.
        let leader_changed =
            metrics.wait_until(|current| current.current_leader.is_some_and(|id| id != current.id));
        let permit = tokio::select! {
            biased;
            leader_changed = leader_changed => match leader_changed {
                Ok(_) => {
                    // Fails only if the client no longer waits.
                    let _ = first.reply.send(Err(WriteError::NotLeader));
                    continue;
                }
                Err(_closed) => return,
            },
            permit = Arc::clone(&in_flight).acquire_owned() => permit,
        };
        let Ok(permit) = permit else {
            return;
        };
        let batch;
        (batch, next) = take_batch(first, &mut queue);
        let raft = raft.clone();
        tokio::spawn(async move {
            propose(&raft, batch, limit).await;
            drop(permit);
        });
    }
}

/// Takes queued writes up to the limits of one entry. Returns them, and the write that did not fit.
fn take_batch(
    first: QueuedWrite,
    queue: &mut mpsc::Receiver<QueuedWrite>,
) -> (Vec<QueuedWrite>, Option<QueuedWrite>) {
    let mut bytes = 0;
    let mut batch = Vec::new();
    let mut candidate = Some(first);
    while let Some(write) = candidate {
        // Skip a write that has timed out. The client was told that the outcome is unknown, so it
        // is best not to apply the write at all.
        if !write.reply.is_closed() {
            bytes += write.command.len_bytes();
            if !batch.is_empty() && (bytes > BYTES_MAX || batch.len() == COMMANDS_MAX) {
                return (batch, Some(write));
            }
            batch.push(write);
        }
        candidate = queue.try_recv().ok();
    }
    (batch, None)
}

async fn propose(raft: &Raft, batch: Vec<QueuedWrite>, limit: Duration) {
    if batch.is_empty() {
        return;
    }
    let (commands, replies): (Vec<_>, Vec<_>) = batch
        .into_iter()
        .map(|QueuedWrite { command, reply }| (command, reply))
        .unzip();
    let error = match commit(raft, Batch::from(commands), limit).await {
        Ok(written) => {
            let (index, term) = (written.log_id.index, written.log_id.leader_id.term);
            for (reply, outcome) in replies.into_iter().zip(written.data.0) {
                // Fails only if the client no longer waits.
                let _ = reply.send(Ok(Written {
                    index,
                    term,
                    outcome,
                }));
            }
            return;
        }
        Err(error) => error,
    };
    for reply in replies {
        let _ = reply.send(Err(error.clone()));
    }
}

async fn commit(
    raft: &Raft,
    batch: Batch,
    limit: Duration,
) -> Result<ClientWriteResponse<KvCluster>, WriteError> {
    let write = async {
        loop {
            let error = match raft.client_write(batch.clone()).await {
                Ok(written) => return Ok(written),
                Err(RaftError::APIError(error)) => error,
                // If Raft has stopped, the entry may already be in its log.
                Err(RaftError::Fatal(_)) => return Err(WriteError::OutcomeUnknown(limit)),
            };
            match error {
                // openraft appends nothing while no quorum has confirmed the leader recently, also
                // right after an election. The write waits for the quorum, as an appended entry does.
                ClientWriteError::ForwardToLeader(rejection)
                    if rejection.reason == ForwardReason::LeaseExpired =>
                {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                ClientWriteError::ForwardToLeader(_) => return Err(WriteError::NotLeader),
                ClientWriteError::LogEntryDiscarded(_) => return Err(WriteError::LostLead),
                _ => return Err(WriteError::OutcomeUnknown(limit)),
            }
        }
    };
    tokio::time::timeout(limit, write)
        .await
        .unwrap_or(Err(WriteError::OutcomeUnknown(limit)))
}
