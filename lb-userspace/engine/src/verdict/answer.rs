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
    /// When the first answer with this content arrived. For a first check, the start of the pool.
    pub(crate) since: Instant,
    pub(crate) ascent: Ascent,
}

/// The last server from which a server has stopped replicating.
#[derive(Clone, Debug)]
pub(crate) struct FormerSource {
    pub(crate) node: String,
    pub(crate) left_at: Instant,
}

/// The times between which a server has gone from following to leading.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Ascent {
    /// When it was last asked, and followed.
    followed: Option<Instant>,
    /// When its first claim after that arrived.
    claimed: Option<Instant>,
    /// When it was last asked, and was a read-only replica. A restart clears this, because it can make a
    /// server writable by accident.
    pub(crate) replicated: Option<Instant>,
}

impl Ascent {
    /// Returns the times after a report that was requested at `asked`, and has arrived `now`.
    pub(crate) fn after(self, report: &RoleReport, asked: Instant, now: Instant) -> Self {
        match (report.role, report.may_follow && !report.is_error) {
            (Role::Leader, _) => Self {
                claimed: self.claimed.or(Some(now)),
                ..self
            },
            (Role::Replica, _) | (_, true) => Self {
                followed: Some(asked),
                claimed: None,
                replicated: (report.role == Role::Replica).then_some(asked),
            },
            (Role::Unknown, false) => self,
        }
    }

    pub(crate) const fn has_followed(self) -> bool {
        self.followed.is_some()
    }

    /// Returns true if this server still followed when the other one already claimed to lead.
    pub(crate) fn is_later_than(self, other: Self) -> bool {
        other.claimed.is_some() && self.followed > other.claimed
    }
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
            ascent: Ascent::default(),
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
                report.may_follow,
                report.is_error,
                report.is_disconnected,
                report.runs_as_replica,
                report.is_withdrawn,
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
