//! What a server claims about its role. The rules in this file say how a report changes a claim.

use crate::event::{Role, RoleReport};

/// A server's claim about its role, from its last checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Claim {
    /// The server was the leader in the tables of the previous agent, and has not answered a check
    /// yet.
    Adopted,
    /// The server reports that it leads.
    Leader {
        /// Its term, if it reports one.
        term: Option<u64>,
    },
    /// The server reports that it follows a leader.
    Replica {
        /// Its term, if it reports one.
        term: Option<u64>,
    },
    /// The server has no role, or has not answered.
    Unknown,
}

impl RoleReport {
    /// Returns the claim in this report.
    pub(crate) const fn claim(&self) -> Claim {
        match self.role {
            Role::Leader => Claim::Leader { term: self.term },
            Role::Replica => Claim::Replica { term: self.term },
            Role::Unknown => Claim::Unknown,
        }
    }
}

impl Claim {
    /// Returns the new claim after a passed check, where `reported` is the claim in the server's
    /// answer.
    ///
    /// A leader that omits its term in a later check keeps the term of its previous claim. Patroni
    /// omits the timeline if its own query fails.
    pub(crate) const fn after_passed_check(self, reported: Self) -> Self {
        match (self, reported) {
            (Self::Leader { .. }, Self::Leader { term: None }) => self,
            _ => reported,
        }
    }

    /// Returns the claim after a failed check or a watch message. These can withdraw a claim, but
    /// never add one.
    ///
    /// - A leader that reports any other role loses its claim at once.
    /// - A leader that reports another term keeps its old one until a check has passed.
    /// - A replica keeps its claim. It may have no role for a moment, for example during an
    ///   election. If its checks continue to fail, it is DOWN.
    pub(crate) const fn withdraw_if_contradicted(self, reported: Self) -> Self {
        match (self, reported) {
            (_, Self::Leader { .. }) => self,
            (Self::Leader { .. } | Self::Adopted, _) => Self::Unknown,
            (Self::Replica { .. } | Self::Unknown, _) => self,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: Claim = Claim::Leader { term: Some(5) };
    const REPLICA: Claim = Claim::Replica { term: Some(5) };
    const NEWER_LEADER: Claim = Claim::Leader { term: Some(6) };
    const NEWER_REPLICA: Claim = Claim::Replica { term: Some(6) };

    fn role_report(claim: Claim) -> RoleReport {
        let (role, term) = match claim {
            Claim::Leader { term } => (Role::Leader, term),
            Claim::Replica { term } => (Role::Replica, term),
            Claim::Unknown | Claim::Adopted => (Role::Unknown, Some(9)),
        };
        RoleReport {
            role,
            term,
            ..RoleReport::default()
        }
    }

    const CLAIMS: [Claim; 4] = [Claim::Adopted, LEADER, REPLICA, Claim::Unknown];

    /// All claims that a server may have, with all roles that it may report.
    #[test]
    fn a_watch_message_or_failed_check_only_withdraws_claims() {
        let unknown = Claim::Unknown;
        let table = [
            (Claim::Adopted, NEWER_LEADER, Claim::Adopted),
            (Claim::Adopted, NEWER_REPLICA, unknown),
            (Claim::Adopted, unknown, unknown),
            (LEADER, NEWER_LEADER, LEADER),
            (LEADER, NEWER_REPLICA, unknown),
            (LEADER, unknown, unknown),
            (REPLICA, NEWER_LEADER, REPLICA),
            (REPLICA, NEWER_REPLICA, REPLICA),
            (REPLICA, unknown, REPLICA),
            (unknown, NEWER_LEADER, unknown),
            (unknown, NEWER_REPLICA, unknown),
            (unknown, unknown, unknown),
        ];
        assert_eq!(table.len(), CLAIMS.len() * 3, "a row is missing");
        for (claim, reported, expected) in table {
            assert_eq!(
                claim.withdraw_if_contradicted(role_report(reported).claim()),
                expected,
                "{claim:?}, {reported:?}"
            );
        }
    }
}
