//! An operator's command in the form in which balancers exchange it.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::change::Change;
use crate::base::name::{PoolName, ServerName, ServiceName};
use crate::model::AdminState;

/// A command that applies to all balancers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Command {
    /// `lb set`, `drain`, `add`, `remove` or `clear`.
    Change(Change),
    /// `lb pause`, for one listener of a service.
    Pause {
        /// The listener.
        listener: ServiceName,
        /// The length of the pause.
        timeout_ms: u64,
        /// True if open connections are drained.
        drain: bool,
        /// The length of the drain, if it is shorter than usual.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        drain_ms: Option<u64>,
    },
    /// `lb resume`, for one listener of a service.
    Resume {
        /// The listener.
        listener: ServiceName,
    },
    /// `lb accept`.
    Accept {
        /// The pool whose terms have started again.
        pool: PoolName,
        /// The leader at that time.
        server: ServerName,
        /// The highest term that was seen before.
        old_term: Option<u64>,
    },
}

impl Command {
    /// Returns true if `earlier` has no effect any more after this command.
    pub(super) fn replaces(&self, earlier: &Self) -> bool {
        match (self, earlier) {
            (Self::Change(later), Self::Change(earlier)) => later.replaces(earlier),
            (
                Self::Pause { listener, .. } | Self::Resume { listener },
                Self::Pause {
                    listener: other, ..
                }
                | Self::Resume { listener: other },
            ) => listener == other,
            (Self::Accept { pool, .. }, Self::Accept { pool: other, .. }) => pool == other,
            _ => false,
        }
    }

    /// Returns true if the result of the two commands depends on their order.
    pub(super) fn overlaps(&self, other: &Self) -> bool {
        let is_same_server = match (self, other) {
            (Self::Change(change), Self::Change(other)) => change.scope() == other.scope(),
            _ => false,
        };
        is_same_server || self.replaces(other) || other.replaces(self)
    }

    /// Returns true if the command only undoes other commands.
    pub(super) const fn is_undo(&self) -> bool {
        matches!(
            self,
            Self::Resume { .. }
                | Self::Change(
                    Change::Clear { .. }
                        | Change::State {
                            state: AdminState::Ready,
                            ..
                        }
                )
        )
    }

    /// Returns true if the command has a deadline, which counts from the time of the command.
    pub(super) const fn has_deadline(&self) -> bool {
        matches!(
            self,
            Self::Pause { .. }
                | Self::Change(Change::State {
                    state: AdminState::Drain,
                    ..
                })
        )
    }
}

impl Change {
    /// Returns the pool and the server that are changed. `None` stands for all.
    pub const fn scope(&self) -> (Option<&PoolName>, Option<&ServerName>) {
        match self {
            Self::Weight { pool, server, .. }
            | Self::State { pool, server, .. }
            | Self::Add { pool, server, .. }
            | Self::Remove { pool, server } => (Some(pool), Some(server)),
            Self::Clear { pool, server } => (pool.as_ref(), server.as_ref()),
        }
    }

    fn replaces(&self, earlier: &Self) -> bool {
        let ((pool, server), (earlier_pool, earlier_server)) = (self.scope(), earlier.scope());
        let is_in_scope = (pool.is_none() || pool == earlier_pool)
            && (server.is_none() || server == earlier_server);
        is_in_scope
            && match self {
                Self::Weight { .. } => matches!(earlier, Self::Weight { .. }),
                Self::State { .. } => matches!(earlier, Self::State { .. }),
                Self::Add { .. } | Self::Remove { .. } => !matches!(earlier, Self::Clear { .. }),
                Self::Clear { .. } => true,
            }
    }
}

impl fmt::Display for Command {
    /// Formats the command like its command line, for example `lb drain kv/n1`.
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let duration = |ms: u64| humantime::format_duration(Duration::from_millis(ms));
        match self {
            Self::Pause {
                listener,
                timeout_ms,
                drain,
                ..
            } => {
                let (timeout, drain) =
                    (duration(*timeout_ms), if *drain { " --drain" } else { "" });
                write!(out, "lb pause {listener} --timeout {timeout}{drain}")
            }
            Self::Resume { listener } => write!(out, "lb resume {listener}"),
            Self::Accept { pool, server, .. } => write!(out, "lb accept {pool}/{server}"),
            Self::Change(change) => {
                let name = match change.scope() {
                    (Some(pool), Some(server)) => format!(" {pool}/{server}"),
                    (Some(pool), None) => format!(" {pool}/*"),
                    (None, Some(server)) => format!(" */{server}"),
                    (None, None) => String::new(),
                };
                match change {
                    Change::Weight { weight, .. } => write!(out, "lb set{name} weight {weight}"),
                    Change::State {
                        state: AdminState::Drain,
                        deadline_ms: Some(ms),
                        ..
                    } => write!(out, "lb drain{name} --deadline {}", duration(*ms)),
                    Change::State {
                        state: AdminState::Drain,
                        ..
                    } => write!(out, "lb drain{name}"),
                    Change::State { state, .. } => write!(out, "lb set{name} state {state}"),
                    Change::Add {
                        pool,
                        server,
                        address,
                        ..
                    } => write!(out, "lb add {pool} {server} {address}"),
                    Change::Remove { .. } => write!(out, "lb remove{name}"),
                    Change::Clear { .. } => write!(out, "lb clear{name}"),
                }
            }
        }
    }
}
