//! Decides which role a node may report, from its current state. Does no IO and reads no clock.
//!
//! The load balancer sends writes to the node that reports `leader`. So this role needs two
//! conditions: a quorum confirmed the leader recently, and its state machine includes every
//! acknowledged write. If they are not met, the role is `unknown`.

use std::time::Duration;

use openraft::ServerState;
use serde::Serialize;

use crate::cluster::NodeId;
use crate::store::AppliedPosition;

/// The role that a node reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Accepts writes.
    Leader,
    /// Follows the current leader and can serve reads.
    Replica,
    /// The node is currently not confirmed as leader or as replica.
    Unknown,
}

impl Role {
    /// Returns the name in JSON, headers and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Role::Leader => "leader",
            Role::Replica => "replica",
            Role::Unknown => "unknown",
        }
    }
}

/// Phase of the process between start and exit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Serves all requests that its role allows.
    Serving,
    /// Received a stop signal: still answers, but reports `unknown` so that it gets no new
    /// connections.
    Draining,
    /// Closes its connections.
    Stopping,
}

/// State of a node at one moment, as input for [`decide`].
#[derive(Debug, Clone, Copy)]
pub struct Observation {
    /// Phase of the process.
    pub phase: Phase,
    /// True if the other nodes have a newer membership without this node.
    pub removed: bool,
    /// openraft's state: leader, follower, learner or candidate.
    pub state: ServerState,
    /// The current term.
    pub term: u64,
    /// The leader of this term according to openraft.
    pub leader: Option<NodeId>,
    /// Last log entry in the state machine.
    pub applied: AppliedPosition,
    /// For a leader: time since a quorum confirmed it in this term; `None` if that never happened.
    pub quorum_age: Option<Duration>,
    /// For a node that is not the leader: time since the last message of this term's leader; `None`
    /// if there was none.
    pub contact_age: Option<Duration>,
}

/// Maximum age of a confirmation.
#[derive(Debug, Clone, Copy)]
pub struct RoleTimeouts {
    /// The limit for a leader. After a follower has confirmed the leader, it waits longer than this
    /// before it elects another leader.
    pub quorum_age_max: Duration,
    /// The limit for a replica, since the last message from the leader.
    pub contact_age_max: Duration,
}

/// The decided role, and the reason as text for people.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RoleDecision {
    /// The role that the node reports.
    pub role: Role,
    /// Why it has this role.
    pub reason: &'static str,
}

fn unknown(reason: &'static str) -> RoleDecision {
    RoleDecision {
        role: Role::Unknown,
        reason,
    }
}

/// Returns the role that a node may report.
pub fn decide(observation: &Observation, timeouts: &RoleTimeouts) -> RoleDecision {
    match observation.phase {
        Phase::Serving => {}
        Phase::Draining | Phase::Stopping => return unknown("draining"),
    }
    if observation.removed {
        return unknown("removed from the cluster");
    }
    match observation.state {
        ServerState::Leader => decide_leader(observation, timeouts),
        ServerState::Follower | ServerState::Learner => decide_replica(observation, timeouts),
        ServerState::Candidate => unknown("election in progress"),
        ServerState::Shutdown => unknown("stopped"),
    }
}

/// Returns the index for `X-Raft-Last-Applied`. A new leader has none until it has applied an entry of
/// its term, because it may not have applied all writes that its predecessor has acknowledged.
pub fn position(observation: &Observation) -> Option<u64> {
    let AppliedPosition { index, term } = observation.applied;
    (observation.state != ServerState::Leader || term == observation.term).then_some(index)
}

fn decide_leader(observation: &Observation, timeouts: &RoleTimeouts) -> RoleDecision {
    match observation.quorum_age {
        None => unknown("leader, but no quorum has confirmed it yet"),
        Some(age) if age > timeouts.quorum_age_max => {
            unknown("leader, but its quorum has not answered recently")
        }
        Some(_) if observation.applied.term != observation.term => {
            unknown("leader, but has not applied an entry of its term")
        }
        Some(_) => RoleDecision {
            role: Role::Leader,
            reason: "confirmed by a quorum",
        },
    }
}

fn decide_replica(observation: &Observation, timeouts: &RoleTimeouts) -> RoleDecision {
    match (observation.leader, observation.contact_age) {
        (None, _) => unknown("no known leader"),
        (Some(_), None) => unknown("no message from the current leader yet"),
        (Some(_), Some(age)) if age > timeouts.contact_age_max => {
            unknown("no recent message from the leader")
        }
        (Some(_), Some(_)) => RoleDecision {
            role: Role::Replica,
            reason: "follows the current leader",
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUTS: RoleTimeouts = RoleTimeouts {
        quorum_age_max: Duration::from_millis(300),
        contact_age_max: Duration::from_millis(900),
    };

    /// A confirmed leader of term 5. The table below changes single fields.
    fn leader() -> Observation {
        Observation {
            phase: Phase::Serving,
            removed: false,
            state: ServerState::Leader,
            term: 5,
            leader: Some(1),
            applied: AppliedPosition { index: 10, term: 5 },
            quorum_age: Some(Duration::ZERO),
            contact_age: None,
        }
    }

    fn replica() -> Observation {
        Observation {
            state: ServerState::Follower,
            leader: Some(2),
            quorum_age: None,
            contact_age: Some(Duration::ZERO),
            ..leader()
        }
    }

    fn ms(age: u64) -> Option<Duration> {
        Some(Duration::from_millis(age))
    }

    #[test]
    fn only_a_leader_needs_an_entry_of_its_term_for_a_position() {
        let in_next_term = |node| Observation { term: 6, ..node };
        assert_eq!(position(&leader()), Some(10));
        assert_eq!(position(&in_next_term(leader())), None);
        assert_eq!(position(&in_next_term(replica())), Some(10));
    }

    #[test]
    fn a_role_needs_a_recent_confirmation() {
        let position = |term, index| AppliedPosition { term, index };
        use Role::{Leader, Replica, Unknown};
        let table = [
            ("a confirmed leader", Leader, leader()),
            (
                "confirmed at the age limit",
                Leader,
                Observation {
                    quorum_age: ms(300),
                    ..leader()
                },
            ),
            (
                "confirmation too old",
                Unknown,
                Observation {
                    quorum_age: ms(301),
                    ..leader()
                },
            ),
            (
                "never confirmed",
                Unknown,
                Observation {
                    quorum_age: None,
                    ..leader()
                },
            ),
            (
                "no entry of its term",
                Unknown,
                Observation {
                    applied: position(4, 10),
                    ..leader()
                },
            ),
            (
                "a leader that drains",
                Unknown,
                Observation {
                    phase: Phase::Draining,
                    ..leader()
                },
            ),
            (
                "a leader that stops",
                Unknown,
                Observation {
                    phase: Phase::Stopping,
                    ..leader()
                },
            ),
            ("a replica with recent contact", Replica, replica()),
            (
                "a learner with recent contact",
                Replica,
                Observation {
                    state: ServerState::Learner,
                    ..replica()
                },
            ),
            (
                "contact at the age limit",
                Replica,
                Observation {
                    contact_age: ms(900),
                    ..replica()
                },
            ),
            (
                "contact too old",
                Unknown,
                Observation {
                    contact_age: ms(901),
                    ..replica()
                },
            ),
            (
                "just restarted",
                Unknown,
                Observation {
                    contact_age: None,
                    ..replica()
                },
            ),
            (
                "no known leader",
                Unknown,
                Observation {
                    leader: None,
                    ..replica()
                },
            ),
            (
                "a replica that drains",
                Unknown,
                Observation {
                    phase: Phase::Draining,
                    ..replica()
                },
            ),
            (
                "a replica that was removed",
                Unknown,
                Observation {
                    removed: true,
                    ..replica()
                },
            ),
            (
                "a follower with a quorum age",
                Replica,
                Observation {
                    quorum_age: ms(0),
                    ..replica()
                },
            ),
            (
                "a replica may lag",
                Replica,
                Observation {
                    applied: position(1, 1),
                    ..replica()
                },
            ),
            (
                "a candidate",
                Unknown,
                Observation {
                    state: ServerState::Candidate,
                    ..leader()
                },
            ),
            (
                "a stopped node",
                Unknown,
                Observation {
                    state: ServerState::Shutdown,
                    ..leader()
                },
            ),
        ];
        for (description, expected, observation) in table {
            let decision = decide(&observation, &TIMEOUTS);
            assert_eq!(
                decision.role, expected,
                "{description}: {}",
                decision.reason
            );
        }
    }
}
