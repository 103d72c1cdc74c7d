//! Failures of all servers at once, in a pool without roles and identity.
//!
//! The nodes of a cluster may fail their checks during an election, and go on serving. A reset would
//! then bring their clients to no better server.

use std::time::Instant;

use super::Pool;
use super::member::Member;
use crate::durations::FAILURE_TIME;
use crate::fate::Row;
use crate::verdict::Usability;

impl Pool {
    /// Sets [`Member::fails_with_all`] after a failed check. Returns a server that needs a check, because
    /// it has only passed before this failure began.
    pub(super) fn compare_failure(&mut self, now: Instant, index: usize) -> Option<usize> {
        let member = &self.members[index];
        let was_up = member.phase.is_up();
        let is_waiting = member.fails_with_all && now < member.state_since + FAILURE_TIME;
        if self.is_cluster() || member.failure == Row::Refuses || !(was_up || is_waiting) {
            self.members[index].fails_with_all = false;
            return None;
        }
        let failed_since = member
            .first_failed_check
            .as_ref()
            .map(|(first, _)| first.began);
        let others = (0..self.members.len()).filter(|&other| other != index);
        let passes = others.filter_map(|other| Some((last_pass(&self.members[other])?, other)));
        let (passed_at, witness) = passes.max().unzip();
        let fails_with_all = passed_at < failed_since;
        self.members[index].fails_with_all = fails_with_all;
        witness.filter(|_| fails_with_all)
    }
}

/// Returns the start of a server's last check, if it has passed, and the server takes clients.
fn last_pass(member: &Member) -> Option<Instant> {
    let (report, _) = member.last_check.as_ref()?;
    let works = report.outcome.passed() && member.usability() == Usability::Up;
    works.then_some(report.began)
}
