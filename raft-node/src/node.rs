//! A running node: Raft, store, queues, and the node's role.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use serde::Serialize;
use thiserror::Error;
use tokio::sync::{Mutex, RwLock, RwLockWriteGuard, watch};

use crate::cluster::{NodeId, Raft, RaftMetrics};
use crate::config::Settings;
use crate::config::raw::Consistency;
use crate::contact::contact_age;
use crate::http_client::HttpClient;
use crate::kv::Command;
use crate::metrics::Metrics;
use crate::network::Peers;
use crate::read_index::{CommitIndexSource, ReadError, ReadIndex};
use crate::role::{self, Observation, Phase, Role, RoleDecision};
use crate::store::{self, LogStore, StateMachine, Store};
use crate::write_queue::{WriteError, WriteQueue, Written};

/// A running node.
pub struct Node {
    /// The settings of the node.
    pub settings: Settings,
    /// The openraft instance.
    pub raft: Raft,
    /// The state machine.
    pub state_machine: StateMachine,
    /// The log.
    pub log: LogStore,
    /// The metrics.
    pub metrics: Metrics,
    /// Client for messages to the other nodes.
    pub peers: Peers,
    /// Locked during a membership change.
    pub membership_changes: Mutex<()>,
    writes: WriteQueue,
    /// Each write holds the read lock. The write lock pauses writes.
    write_pause: RwLock<()>,
    reads: ReadIndex,
    phase: watch::Sender<Phase>,
    removed: AtomicBool,
}

/// The state of a node, returned as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Report {
    /// The id of the node.
    pub id: NodeId,
    /// The role of the node.
    pub role: Role,
    /// The current term.
    pub term: u64,
    /// The current leader, if known. A leader without a recent confirmation does not report itself.
    pub leader: Option<NodeId>,
    /// The API address of the leader.
    pub leader_api: Option<String>,
    /// Index of the last applied log entry.
    pub last_applied: u64,
    /// `last_applied`, if a balancer may rely on it: see [`role::position`].
    #[serde(skip)]
    pub position: Option<u64>,
    /// Number of committed entries that are not applied yet, as of the leader's last message.
    pub lag: u64,
    /// For a leader: milliseconds since a quorum confirmed it.
    pub quorum_age_ms: Option<u64>,
    /// Index of the log entry with the newest applied membership.
    pub members_index: Option<u64>,
    /// Why the node has this role, as text for people.
    pub reason: &'static str,
}

/// Why a read failed.
#[derive(Debug, Clone, Error)]
pub enum GetError {
    /// A lease read arrived at a node without the leader's lease.
    #[error("this node does not hold the leader's lease")]
    NoLease,
    /// The node was removed from the cluster, so its data is no longer updated.
    #[error("this node was removed from the cluster")]
    Removed,
    /// The leader could not be confirmed for a linearizable read.
    #[error(transparent)]
    ReadIndex(#[from] ReadError),
}

impl Node {
    /// Opens the data directory and starts Raft.
    ///
    /// # Errors
    /// If the data directory cannot be used, or Raft cannot start from its data.
    pub async fn start(settings: Settings) -> anyhow::Result<Arc<Self>> {
        let Store { log, state_machine } = store::open(&settings.data, settings.id)?;
        let peers = Peers {
            http: HttpClient::default(),
            quorum_acks: Arc::default(),
            log: log.clone(),
            retry_delay: settings.heartbeat(),
        };
        let raft = Raft::new(
            settings.id,
            Arc::new(settings.raft.clone()),
            peers.clone(),
            log.clone(),
            state_machine.clone(),
        )
        .await
        .map_err(store::damaged)?;
        let source = CommitIndexSource {
            node_id: settings.id,
            raft: raft.clone(),
            peers: peers.clone(),
            limit: settings.write_timeout,
            election_wait_max: settings.role_timeouts().contact_age_max,
        };
        Ok(Arc::new(Self {
            writes: WriteQueue::start(raft.clone(), settings.write_timeout),
            reads: ReadIndex::start(source, state_machine.clone()),
            raft,
            state_machine,
            log,
            metrics: Metrics::default(),
            peers,
            membership_changes: Mutex::default(),
            write_pause: RwLock::default(),
            phase: watch::Sender::new(Phase::Serving),
            removed: AtomicBool::new(false),
            settings,
        }))
    }

    /// Returns the id of this node.
    pub fn id(&self) -> NodeId {
        self.settings.id
    }

    /// Sets the phase of the process.
    pub fn set_phase(&self, phase: Phase) {
        self.phase.send_replace(phase);
    }

    /// Subscribes to the phase.
    pub fn phase(&self) -> watch::Receiver<Phase> {
        self.phase.subscribe()
    }

    /// Returns true if the other nodes have a newer membership without this node.
    pub fn is_removed(&self) -> bool {
        self.removed.load(Ordering::Relaxed)
    }

    /// Sets whether this node was removed from the cluster.
    pub fn set_removed(&self, removed: bool) {
        if self.removed.swap(removed, Ordering::Relaxed) != removed {
            tracing::warn!(removed, "membership of this node changed");
        }
    }

    /// Writes a command through the log.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub async fn write(&self, command: Command) -> Result<Written, WriteError> {
        let _guard = self.write_pause.read().await;
        self.writes.write(command).await
    }

    /// Waits until no write is pending. New writes wait until the returned guard is dropped.
    pub async fn pause_writes(&self) -> RwLockWriteGuard<'_, ()> {
        self.write_pause.write().await
    }

    /// Reads a key with the requested consistency. Returns `None` if the key does not exist.
    ///
    /// # Errors
    /// See [`GetError`]. An eventual read fails only on a node that was removed.
    pub async fn get(
        &self,
        key: &str,
        consistency: Consistency,
    ) -> Result<Option<Arc<str>>, GetError> {
        if self.is_removed() {
            return Err(GetError::Removed);
        }
        match consistency {
            Consistency::Linearizable => self.reads.catch_up().await?,
            Consistency::Lease | Consistency::Eventual => {}
        }
        let value = self.state_machine.read(|applied| applied.kv.get(key));
        // Check the lease after the read: if it is valid now, it was also valid during the read.
        if consistency == Consistency::Lease && self.role_decision().role != Role::Leader {
            return Err(GetError::NoLease);
        }
        Ok(value)
    }

    /// Returns the commit index after a quorum has confirmed the leader. Used by replicas for
    /// linearizable reads.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn committed_index(&self) -> Result<u64, ReadError> {
        self.reads.committed_index().await
    }

    /// Returns the current role and its reason.
    pub fn role_decision(&self) -> RoleDecision {
        self.observe(&self.raft.metrics().borrow_watched()).1
    }

    /// Returns the current state of this node.
    pub fn report(&self) -> Report {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let (observation, decision) = self.observe(&metrics);
        let leader = match decision.role {
            Role::Leader | Role::Replica => observation.leader,
            Role::Unknown => None,
        };
        let membership = metrics.membership_config.membership();
        let leader_member = leader.and_then(|id| membership.get_node(&id));
        // A snapshot that arrives before the first heartbeat only raises `local_committed`.
        let committed = metrics.cluster_committed.max(metrics.local_committed);
        let commit_index = committed.map_or(0, |id| id.index);
        let lag = match observation.state {
            ServerState::Leader => 0,
            _ => commit_index.saturating_sub(observation.applied.index),
        };
        Report {
            id: self.id(),
            role: decision.role,
            term: observation.term,
            leader,
            leader_api: leader_member.map(|member| member.api.to_string()),
            last_applied: observation.applied.index,
            position: role::position(&observation),
            lag,
            quorum_age_ms: observation
                .quorum_age
                .map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
            members_index: self
                .state_machine
                .read(|applied| applied.membership.log_id().map(|id| id.index)),
            reason: decision.reason,
        }
    }

    /// Returns the error message if Raft has stopped with an error.
    pub fn failure(&self) -> Option<String> {
        self.raft
            .metrics()
            .borrow_watched()
            .running_state
            .as_ref()
            .err()
            .map(ToString::to_string)
    }

    /// Returns when a quorum last confirmed this node as the leader; `None` if it is not the
    /// leader, or if no quorum has confirmed it in this term.
    pub fn quorum_acked_at(&self, metrics: &RaftMetrics) -> Option<Instant> {
        if metrics.state != ServerState::Leader {
            return None;
        }
        let membership = metrics.membership_config.membership();
        let acks = &self.peers.quorum_acks;
        acks.quorum_acked_at(metrics.vote, self.id(), membership, Instant::now())
    }

    fn observe(&self, metrics: &RaftMetrics) -> (Observation, RoleDecision) {
        let observation = Observation {
            phase: *self.phase.borrow(),
            removed: self.is_removed(),
            state: match metrics.running_state {
                Ok(()) => metrics.state,
                Err(_) => ServerState::Shutdown,
            },
            term: metrics.current_term,
            leader: metrics.current_leader,
            // openraft's metrics can be behind an acknowledged write.
            applied: *self.state_machine.watch_position().borrow(),
            quorum_age: self.quorum_acked_at(metrics).map(|at| at.elapsed()),
            contact_age: contact_age(metrics),
        };
        let decision = role::decide(&observation, &self.settings.role_timeouts());
        (observation, decision)
    }
}
