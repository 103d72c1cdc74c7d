//! Tells a promotion from a replica that merely lacks `read_only`. Both accept writes, and both can
//! still name their source.

use serde::{Deserialize, Serialize};

use crate::event::Role;

/// How a server has come to accept writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Promotion {
    /// It accepts writes for an unknown reason, or has not answered since its start.
    #[serde(alias = "replicating")]
    Unknown,
    /// It rejects writes.
    ReadOnly,
    /// An operator has made it writable.
    Promoted,
}

impl Promotion {
    /// Returns the state after an answer. A restart shows nothing, because it loses the settings that
    /// are not in the server's file. Neither does stopped replication, which may be for a backup.
    pub(crate) fn after(self, role: Role, has_restarted: bool) -> Self {
        match self {
            _ if role != Role::Leader => Self::ReadOnly,
            Self::ReadOnly | Self::Promoted if !has_restarted => Self::Promoted,
            _ => Self::Unknown,
        }
    }

    /// Returns the state of a server that replicates from the working leader.
    pub(crate) const fn following(self) -> Self {
        match self {
            Self::Promoted => Self::Unknown,
            other => other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_writable_replica_in_a_record_of_release_0_4_is_not_promoted() {
        let stored: Promotion = serde_json::from_str(r#""replicating""#).unwrap();
        assert_eq!(stored.after(Role::Leader, false), Promotion::Unknown);
    }
}
