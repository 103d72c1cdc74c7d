//! History of changes, with their causes and effects.

use lb_config::{PoolName, ServerName, ServiceName, words};
use serde::{Deserialize, Serialize};

/// `GET /v1/events`: the last changes. They survive a restart of the agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Events {
    /// The events, the newest last.
    pub events: Vec<AgentEvent>,
}

/// A change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentEvent {
    /// Number of the event. It increases by one with each event, so that clients can ask for only
    /// the events that they have not seen.
    pub id: u64,
    /// Time of the event, as Unix time in milliseconds.
    pub at_ms: u64,
    /// Subject of the event.
    pub kind: EventKind,
    /// Name of the pool, if there is one.
    pub pool: Option<PoolName>,
    /// Name of the server. For a leader change: the new leader, or the old one if there is no new
    /// one.
    pub server: Option<ServerName>,
    /// Name of the service, if there is one.
    pub service: Option<ServiceName>,
    /// What happened and why, as in the log.
    pub text: String,
    /// True if an operator may have to act.
    pub bad: bool,
    /// For a new leader: how long the pool had no leader.
    pub without_leader_ms: Option<u64>,
}

impl AgentEvent {
    /// Creates an event without a pool, server or service. `id` and `at_ms` are set when it is
    /// stored.
    pub const fn new(kind: EventKind, text: String) -> Self {
        Self {
            id: 0,
            at_ms: 0,
            kind,
            pool: None,
            server: None,
            service: None,
            text,
            bad: false,
            without_leader_ms: None,
        }
    }
}

words! {
    /// Subject of an event.
    pub enum EventKind {
        /// A pool has a new leader, or no longer has one.
        Leader = "leader",
        /// The state of a server has changed.
        Server = "server",
        /// A service has its first target, or has lost its last one.
        Service = "service",
        /// Another problem has occurred or is solved.
        Problem = "problem",
        /// The members of a cluster have changed, or cannot be listed.
        Members = "members",
        /// An operator has changed something at run time.
        Operator = "operator",
        /// The configuration was read again.
        Configuration = "configuration",
        /// The agent has started or stopped.
        Agent = "agent",
        /// A kind of event that this version does not know.
        #[serde(other)]
        Other = "other",
    }
}

/// Parameters of `GET /v1/events`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EventFilter {
    /// Only events of this pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<PoolName>,
    /// Only events after the one with this `id`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<u64>,
    /// Only events since this Unix time in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since_ms: Option<u64>,
}
