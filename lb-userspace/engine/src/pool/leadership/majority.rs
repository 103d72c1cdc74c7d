//! Finds out that a cluster cannot elect a leader, because too few of its servers answer. This only
//! explains the decision, and is no input of it.

use lb_api::{CheckCause, CheckCode};
use lb_config::{Evidence, ServerName};

use crate::pool::Pool;
use crate::pool::member::Member;
use crate::verdict::Reason;

impl Pool {
    /// Returns the servers that do not answer, if the lost majority is the problem of the pool.
    pub(crate) fn missing_voters(&self) -> Vec<ServerName> {
        let problem = &self.leadership.problem;
        if problem.is_none() || *problem != self.describe_lost_majority() {
            return Vec::new();
        }
        let missing = self.voters().filter(|member| is_missing(member));
        missing.map(|member| member.server.name.clone()).collect()
    }

    /// Returns a message if there is no leader, and at most half of the servers answer.
    pub(super) fn describe_lost_majority(&self) -> Option<String> {
        if self.evidence() != Some(Evidence::Election)
            || self.leader().is_some()
            || self.is_starting()
        {
            return None;
        }
        let total = self.voters().count();
        let answering = self.voters().filter(|member| !is_missing(member)).count();
        // `Election` is also the default for a pair with a primary, which needs no majority.
        let needs_majority = self.is_raft() || total > 2;
        // If no server answers, the network of this host is as likely a cause.
        (needs_majority && (1..=total / 2).contains(&answering)).then(|| {
            let verb = if answering == 1 { "answers" } else { "answer" };
            format!("only {answering} of {total} servers {verb}, which is no majority")
        })
    }

    fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| {
            let is_outsider = matches!(
                member.verdict.reason,
                Reason::Alias(_) | Reason::Foreign | Reason::Unlisted
            );
            !is_outsider && !self.has_removed(member)
        })
    }
}

/// Returns true if the server is DOWN, and nothing in its last check shows that it runs.
fn is_missing(member: &Member) -> bool {
    use CheckCode::{AnswerTimeout, ConnectFailed, ConnectTimeout, TlsTimeout};
    !member.phase.is_up()
        && member.last_check.as_ref().is_some_and(|(report, _)| {
            matches!(
                report.outcome.code(),
                ConnectFailed | ConnectTimeout | TlsTimeout | AnswerTimeout
            ) && !report.only_service_port_fails
                && report.cause() != Some(CheckCause::OnlyCheckPort)
        })
}
