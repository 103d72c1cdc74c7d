//! Linearizable reads on any node: get the commit index from a leader that a quorum has just
//! confirmed, then wait until this node has applied all entries up to it.
//!
//! One such request for the commit index is called a round. Reads that arrive during a round share
//! the next round, so the number of rounds does not depend on the number of clients.

use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::async_runtime::WatchReceiver;
use openraft::{LinearizerOption, ReadPolicy};
use thiserror::Error;
use tokio::sync::{mpsc, oneshot};

use crate::cluster::{NodeId, Raft};
use crate::network::Peers;
use crate::store::{AppliedPosition, StateMachine};

/// Maximum number of reads that wait for a round. Further reads wait until there is space.
const QUEUE_LENGTH_MAX: usize = 4096;
/// Delay between two attempts while there is no leader.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Why a linearizable read failed.
#[derive(Debug, Clone, Error)]
pub enum ReadError {
    /// This node knows no leader.
    #[error("no leader is known")]
    NoLeader,
    /// The leader was not reachable, or no quorum confirmed it.
    #[error("the leader was not confirmed: {0}")]
    NotConfirmed(Arc<str>),
    /// The leader or its quorum did not answer in time, or this node did not apply the log in time.
    #[error("not confirmed within {0:?}")]
    Timeout(Duration),
}

/// Gets the commit index from the leader.
#[derive(Clone)]
pub struct CommitIndexSource {
    /// The id of this node.
    pub node_id: NodeId,
    /// The openraft instance of this node.
    pub raft: Raft,
    /// Client for the other nodes.
    pub peers: Peers,
    /// Time limit of a read.
    pub limit: Duration,
    /// How long a read waits for the end of an election before it fails.
    pub election_wait_max: Duration,
}

type Reply = oneshot::Sender<Result<u64, ReadError>>;

/// Queue of the reads that wait for a round.
pub struct ReadIndex {
    queue: mpsc::Sender<Reply>,
    machine: StateMachine,
    source: CommitIndexSource,
}

impl ReadIndex {
    /// Starts the task that runs the rounds. The task ends when the queue is dropped.
    pub fn start(source: CommitIndexSource, machine: StateMachine) -> Self {
        let (queue, receiver) = mpsc::channel(QUEUE_LENGTH_MAX);
        tokio::spawn(run_rounds(source.clone(), receiver));
        Self {
            queue,
            machine,
            source,
        }
    }

    /// Returns a log index that includes every write acknowledged before this call.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn committed_index(&self) -> Result<u64, ReadError> {
        let (reply, answer) = oneshot::channel();
        let stopped_error = || ReadError::NotConfirmed("this node is stopping".into());
        self.queue
            .send(reply)
            .await
            .map_err(|_closed| stopped_error())?;
        answer.await.unwrap_or_else(|_closed| Err(stopped_error()))
    }

    /// Waits until the state machine includes every write acknowledged before this call.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn catch_up(&self) -> Result<(), ReadError> {
        let mut position = self.machine.watch_position();
        let started = Instant::now();
        let catch_up = async {
            let index = loop {
                match self.committed_index().await {
                    Ok(index) => break index,
                    Err(_) if started.elapsed() < self.source.election_wait_max => {
                        tokio::time::sleep(RETRY_DELAY).await
                    }
                    Err(error) => return Err(error),
                }
            };
            // Fails only if the sender is dropped, and `self` owns the sender.
            let _ = position
                .wait_for(|applied: &AppliedPosition| applied.index >= index)
                .await;
            Ok(())
        };
        let limit = self.source.limit;
        tokio::time::timeout(limit, catch_up)
            .await
            .unwrap_or(Err(ReadError::Timeout(limit)))
    }
}

async fn run_rounds(source: CommitIndexSource, mut queue: mpsc::Receiver<Reply>) {
    while let Some(first) = queue.recv().await {
        // A read may only use a round that starts after the read has arrived. So reads that arrive
        // during this round have to wait for the next one.
        let mut replies = vec![first];
        while let Ok(reply) = queue.try_recv() {
            replies.push(reply);
        }
        let commit_index = source.fetch_commit_index().await;
        for reply in replies {
            let _ = reply.send(commit_index.clone());
        }
    }
}

impl CommitIndexSource {
    async fn fetch_commit_index(&self) -> Result<u64, ReadError> {
        let (leader, term, member) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let leader = metrics.current_leader.ok_or(ReadError::NoLeader)?;
            let member = metrics
                .membership_config
                .membership()
                .get_node(&leader)
                .cloned();
            (leader, metrics.current_term, member)
        };
        let request = async {
            if leader == self.node_id {
                return self.own_commit_index().await;
            }
            let member = member.ok_or(ReadError::NoLeader)?;
            let peer = self.peers.peer(leader, &member);
            let answer: Result<u64, _> = peer.call("read-index", &(), self.limit).await;
            answer.map_err(|error| ReadError::NotConfirmed(format!("{error:#}").into()))
        };
        // If the leader hangs, wait for it only until there is a new leader.
        let mut metrics = self.raft.metrics();
        let leader_changed = metrics.wait_until(|current| {
            current.current_leader != Some(leader) || current.current_term != term
        });
        tokio::select! {
            commit_index = tokio::time::timeout(self.limit, request) => {
                commit_index.unwrap_or(Err(ReadError::Timeout(self.limit)))
            }
            _ = leader_changed => Err(ReadError::NotConfirmed("the leader changed".into())),
        }
    }

    async fn own_commit_index(&self) -> Result<u64, ReadError> {
        // Two heartbeats, because the confirmation is sent only after a heartbeat that is in flight.
        // openraft's default, the whole lease, would delay the error of a leader without a quorum.
        let limit = Duration::from_millis(self.raft.config().heartbeat_interval) * 2;
        let option = LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(limit);
        let linearizer = self.raft.get_read_linearizer(option).await;
        let linearizer =
            linearizer.map_err(|error| ReadError::NotConfirmed(error.to_string().into()))?;
        Ok(linearizer.read_log_id().log_id().index)
    }
}
