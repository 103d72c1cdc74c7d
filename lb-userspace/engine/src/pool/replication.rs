//! Tells a replica that has lost its source from one that is about to connect again.
//!
//! A restart of the leader disconnects all replicas for some seconds. They still have all data, and the
//! leader with its cold cache should not get their readers.

use std::time::Instant;

use super::Pool;
use super::member::Member;
use crate::action::{Action, Notice};
use crate::event::Role;
use crate::verdict::{Link, Reason, SETTLE_TIME, Usability};

/// What the answers of a server have shown about the connection to its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Replication {
    /// It has not been connected since it last had no role, so its data can have any age.
    Unknown,
    /// It is connected, or has been until a moment ago.
    Recent,
    /// It has been disconnected for [`SETTLE_TIME`] beside a working leader, which was reported.
    Lost,
}

impl Member {
    fn reports_disconnection(&self) -> bool {
        let answer = self.answer.as_ref();
        answer.is_some_and(|answer| answer.report.is_disconnected)
    }

    /// Returns true if it reports no connection to its source, and is used as a replica.
    fn is_disconnected(&self) -> bool {
        self.verdict.reason == Reason::Follows(Link::Disconnected) && self.reports_disconnection()
    }
}

impl Pool {
    /// Updates the state of each replica after a decision, and reports a loss and its end. Returns true
    /// if time alone can change a state.
    pub(super) fn update_replication(&mut self, now: Instant, actions: &mut Vec<Action>) -> bool {
        let mut is_waiting = false;
        for index in 0..self.members.len() {
            let member = &self.members[index];
            let (old, new) = (member.replication, self.next_replication(member, now));
            is_waiting |= member.is_disconnected() && new != Replication::Lost;
            let has_recovered = (old, new) == (Replication::Lost, Replication::Recent);
            let is_newly_lost = old != Replication::Lost && new == Replication::Lost;
            if has_recovered || is_newly_lost {
                actions.push(Action::Notice(Notice::Replication {
                    pool: self.name.clone(),
                    server: member.server.name.clone(),
                    is_connected: has_recovered,
                }));
            }
            self.members[index].replication = new;
        }
        is_waiting
    }

    fn next_replication(&self, member: &Member, now: Instant) -> Replication {
        match (member.verdict.role(), member.replication) {
            (Role::Leader, _) => Replication::Unknown,
            (Role::Replica, _) if !member.reports_disconnection() => Replication::Recent,
            (Role::Replica, _) if self.has_had_time_to_connect(member, now) => Replication::Lost,
            (Role::Unknown, Replication::Recent) => Replication::Unknown,
            (_, unchanged) => unchanged,
        }
    }

    /// Returns true if a replica is still disconnected, although the leader has been back for longer than
    /// replicas wait between their attempts.
    fn has_had_time_to_connect(&self, member: &Member, now: Instant) -> bool {
        let Some((leader, _)) = self.leader().filter(|_| self.is_working()) else {
            return false;
        };
        let has_settled = |server: &Member| {
            let answer = server.answer.as_ref();
            answer.is_some_and(|answer| now >= answer.since + SETTLE_TIME)
        };
        member.is_disconnected() && has_settled(member) && has_settled(leader)
    }

    /// Returns true if a replica has had no link to the working leader for longer than it needs to
    /// connect again.
    pub(crate) fn is_long_disconnected(&self, member: &Member) -> bool {
        member.replication == Replication::Lost && member.is_disconnected() && self.is_working()
    }

    /// Returns true if a replica has only just lost its connection, and has missed no failover.
    pub(crate) fn is_reconnecting(&self, member: &Member) -> bool {
        let Some((_, leader_term)) = self.leader() else {
            return false;
        };
        let terms = member.verdict.term.zip(leader_term);
        member.replication == Replication::Recent
            && member.is_disconnected()
            && terms.is_none_or(|(own, leader)| own == leader)
    }

    /// Returns true if a regular replica is connected, and can take the reads of a disconnected one.
    pub(super) fn has_connected_replica(&self) -> bool {
        self.members.iter().any(|member| {
            matches!(
                member.verdict.reason,
                Reason::Follows(Link::Current | Link::Unproven)
            ) && member.usability() == Usability::Up
                && !self.is_lagging(member)
                && !member.server.backup
                && !member.is_last_resort
        })
    }
}
