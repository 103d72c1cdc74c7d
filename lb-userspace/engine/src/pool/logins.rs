//! Servers that answer the checks in an open session, while new logins fail.

use std::time::Instant;

use lb_api::ServerState;

use super::Pool;
use super::member::Member;
use crate::action::Action;
use crate::event::Outcome;

impl Pool {
    /// Returns true if another server than this one is fit for new clients.
    pub(super) fn do_other_logins_work(&self, index: usize) -> bool {
        let mut others = (0..self.members.len()).filter(|&other| other != index);
        others.any(|other| {
            let member = &self.members[other];
            member.state() == ServerState::Up && member.has_passed() && !member.is_last_resort
        })
    }

    /// Finds out whether all servers fail alike, as with an outdated `ca_file`. Their clients are then
    /// not affected. `index` is the server that has just been checked.
    pub(super) fn compare_logins(&mut self, now: Instant, index: usize, actions: &mut Vec<Action>) {
        let checked = &self.members[index];
        if !may_be_own_fault(checked) && !checked.shares_login_failure {
            return;
        }
        let mut answering = self.members.iter().filter(|member| member.has_passed());
        let is_shared = answering.all(may_be_own_fault);
        for other in 0..self.members.len() {
            let member = &mut self.members[other];
            let is_shared = is_shared && may_be_own_fault(member);
            let was_shared = std::mem::replace(&mut member.shares_login_failure, is_shared);
            if was_shared != is_shared && other != index && member.has_passed() {
                self.report_state_change(now, other, actions);
            }
        }
    }
}

/// Returns true if a new login fails, and the reason is neither a limit of the server nor its silence.
fn may_be_own_fault(member: &Member) -> bool {
    let new_login = member
        .last_check
        .as_ref()
        .and_then(|(report, _)| report.service);
    matches!(new_login, Some(Outcome::TlsFailed | Outcome::InvalidAnswer))
}
