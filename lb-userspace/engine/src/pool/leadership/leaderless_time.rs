//! Reports of leader changes, and the time without a leader.
//!
//! The time without a leader begins with the first sign that the old leader was lost:
//! - the start of its first failed check
//! - otherwise, the arrival of the watch message or the newer term that demoted it
//! - if there was no sign before the new leader appeared: the old leader's last passed check
//!
//! The time without a leader ends when clients are sent to the new leader.

use std::time::{Duration, Instant};

use crate::action::{Action, Notice};
use crate::pool::Pool;

/// If replicas still have their role after this time without a leader, they have one that this
/// balancer does not reach.
const ELECTION_TIME: Duration = Duration::from_secs(5);

impl Pool {
    pub(crate) fn awaits_election(&self, now: Instant) -> bool {
        let since = self.leadership.leaderless_since;
        since.is_some_and(|since| now < since + ELECTION_TIME)
    }

    /// Reports a change of the leader.
    pub(crate) fn report_leader_change(
        &mut self,
        now: Instant,
        previous: Option<(usize, Option<u64>)>,
        actions: &mut Vec<Action>,
    ) {
        let leader = self
            .leadership
            .selected
            .map(|index| (index, self.members[index].verdict.term));
        let is_unchanged = match (previous, leader) {
            // If the server is the same, this is not a leader change: the agent has only learned
            // the term of a leader that it adopted at its start.
            (Some((old, None)), Some((new, _))) => old == new,
            (old, new) => old == new,
        };
        if is_unchanged {
            return;
        }
        if let Some((old, _)) = previous {
            let is_replaced = leader.is_some_and(|(new, _)| new != old);
            let old = &self.members[old];
            self.leadership.leaderless_since = Some(match &old.first_failed_check {
                Some((first, _)) => first.began,
                None if is_replaced => old.last_checked,
                None => now,
            });
        }
        let leaderless_since = self.leadership.leaderless_since;
        if leader.is_some() {
            self.leadership.leaderless_since = None;
        }
        let name = |(server, _): (usize, _)| self.members[server].server.name.clone();
        actions.push(Action::Notice(Notice::Leader {
            pool: self.name.clone(),
            from: previous.map(name),
            to: leader.map(name),
            term: leader.and_then(|(_, term)| term),
            reason: match (previous, leader) {
                (Some((old, _)), None) => Some(self.why_leader_lost(old)),
                _ => None,
            },
            leaderless_time: leaderless_since.map(|since| now.saturating_duration_since(since)),
        }));
    }
}
