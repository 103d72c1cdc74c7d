//! Servers that turn the checks away. That says nothing about them, so it causes no outage
//! before `check.unchecked_timeout`.

use std::time::Instant;

use super::Pool;
use super::member::{Member, Proof};
use super::suspicion::Suspicion;
use crate::action::Action;
use crate::event::{CheckReport, Outcome, Role};
use crate::server::health::Phase;
use crate::verdict::answer::Answer;

impl Member {
    /// Returns true if its last check has passed, or has reported a role.
    pub(super) fn has_answered(&self) -> bool {
        let last = self.last_check.as_ref();
        last.is_some_and(|(report, _)| report.role.is_some() || report.outcome.passed())
    }
}

impl Pool {
    /// Records that a server has turned a check away. It keeps its state and its role. If it has been
    /// gone, it gets back what it had, because no check could ever do that.
    pub(super) fn record_rejection(
        &mut self,
        now: Instant,
        index: usize,
        actions: &mut Vec<Action>,
    ) {
        let member = &self.members[index];
        let was_gone = member.present_role().is_none()
            && (!member.phase.is_up() || member.suspicion.rejects_clients());
        let phase = match self.last_known_answer(now, member).filter(|_| was_gone) {
            Some(answer) => {
                let answer = self.is_cluster().then_some(answer);
                let member = &mut self.members[index];
                (member.answer, member.suspicion) = (answer, Suspicion::default());
                (member.proof, member.is_overdue) = (Proof::Presumed, true);
                self.leadership.changed_at = now;
                Phase::UP
            }
            None if member.phase == Phase::Unchecked => Phase::DOWN,
            None => member.phase,
        };
        self.set_phase(now, index, phase, actions);
    }

    /// Returns what a server was when it last worked. Of the claims to lead, only the last leader's counts.
    fn last_known_answer(&self, now: Instant, member: &Member) -> Option<Answer> {
        if !self.is_cluster() {
            return (member.proof != Proof::None)
                .then(|| Answer::assumed(now, Role::Unknown, None, None));
        }
        let name = &member.server.name;
        let word = self
            .record
            .servers
            .get(name)
            .filter(|word| word.is_member && word.defeat().is_none())?;
        let counts = match word.claim.role {
            // Sentinels replace a primary within seconds, and it returns writable. They are heard with the
            // same login, so nothing would contradict it.
            Role::Leader if self.record.primary_name.is_some() => false,
            Role::Leader => self.record.leader.as_ref() == Some(name),
            Role::Replica => true,
            Role::Unknown => !self.has_roles() && word.claim.cluster.is_some(),
        };
        counts.then(|| Answer::assumed(now, word.claim.role, None, word.claim.cluster.clone()))
    }

    /// Returns true if no check can show a failover: some servers cannot be checked, and no other answers.
    pub(crate) fn is_blind(&self) -> bool {
        let is_unchecked =
            |outcome: Outcome| outcome.evidence().is_none() && outcome != Outcome::Busy;
        self.is_cluster()
            && self
                .last_checks()
                .any(|report| is_unchecked(report.outcome))
            && !self.has_answering_server()
    }

    pub(super) fn has_answering_server(&self) -> bool {
        self.members.iter().any(Member::has_answered)
    }

    fn last_checks(&self) -> impl Iterator<Item = &CheckReport> {
        let members = self.members.iter();
        members.filter_map(|member| Some(&member.last_check.as_ref()?.0))
    }
}
