//! Tells a promotion from a replica that merely lacks `read_only`. Both accept writes, and both can
//! still name their source.

use serde::{Deserialize, Serialize};

use crate::event::{Role, RoleReport};

/// How a server has come to accept writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Promotion {
    /// It accepts writes without replicating, or has not answered yet.
    Unknown,
    /// It rejects writes.
    ReadOnly,
    /// It accepts writes, and replicates.
    Replicating,
    /// An operator has made it writable, or has stopped its replication while there was no leader.
    Promoted,
}

impl Promotion {
    /// Returns the state after an answer. A restart shows nothing, because it loses the settings that
    /// are not in the server's file.
    pub(crate) fn after(self, report: &RoleReport, has_restarted: bool, has_leader: bool) -> Self {
        match self {
            _ if report.role != Role::Leader => Self::ReadOnly,
            Self::ReadOnly | Self::Promoted if !has_restarted => Self::Promoted,
            _ if report.has_both_roles => Self::Replicating,
            Self::Replicating if !has_restarted && !has_leader => Self::Promoted,
            _ => Self::Unknown,
        }
    }

    /// Returns the state of a server that replicates from the working leader.
    pub(crate) const fn following(self) -> Self {
        match self {
            Self::Promoted => Self::Replicating,
            other => other,
        }
    }
}
