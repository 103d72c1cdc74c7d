//! What a server says about itself now.
//!
//! Only a passed check confirms a role. A failed check or a watch message can only withdraw one.

use std::time::Instant;

use crate::event::{Identity, Role, RoleReport};

/// The last answer of a server, until it is DOWN without one.
#[derive(Clone, Debug)]
pub(crate) struct Answer {
    /// Empty in a pool without roles.
    pub(crate) report: RoleReport,
    pub(crate) identity: Identity,
    /// The role in which it may be used.
    pub(crate) confirmed: Role,
    pub(crate) age: Age,
    /// The start of its check, or the arrival of its message.
    pub(crate) asked: Instant,
    /// When the first answer with this content arrived.
    pub(crate) since: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Age {
    /// No check has failed since.
    Latest,
    /// A later check has got no answer.
    Earlier,
    /// It stands for the tables of the previous agent, or for the word of a peer.
    Assumed,
}

impl Answer {
    /// Returns an answer that this agent has not heard itself.
    pub(crate) fn assumed(
        now: Instant,
        role: Role,
        term: Option<u64>,
        cluster: Option<String>,
    ) -> Self {
        Self {
            report: RoleReport {
                role,
                term,
                ..RoleReport::default()
            },
            identity: Identity {
                cluster,
                ..Identity::default()
            },
            confirmed: role,
            age: Age::Assumed,
            asked: now,
            since: now,
        }
    }

    /// Returns true if nothing has changed but the lag and the position.
    pub(crate) fn repeats(&self, report: &RoleReport, identity: &Identity) -> bool {
        fn content(report: &RoleReport) -> impl PartialEq {
            let ids = (&report.leader, &report.node_id, &report.unreadable_term);
            (
                report.role,
                report.term,
                report.has_both_roles,
                report.is_disconnected,
                ids,
            )
        }
        self.age == Age::Latest
            && content(&self.report) == content(report)
            && self.identity == *identity
    }

    /// Returns the role that stays confirmed after a report that confirms nothing.
    ///
    /// A replica may have no role for a moment, for example during an election. A leader loses its
    /// role at once, and so does a claim in another term, unless it already `has_writes`.
    pub(crate) fn confirmed_after(&self, report: &RoleReport, has_writes: bool) -> Role {
        let has_other_term = report.term.is_some() && report.term != self.report.term;
        match self.confirmed {
            Role::Leader if report.role != Role::Leader => Role::Unknown,
            Role::Leader if has_other_term && !has_writes => Role::Unknown,
            role => role,
        }
    }
}
