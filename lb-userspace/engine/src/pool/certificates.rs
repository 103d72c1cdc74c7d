//! Servers whose certificates fail the verification.
//!
//! If that happens to all servers, the checks probably have an outdated `ca_file`, and the clients may
//! still work. So a server that has worked only fails while another server passes the verification.

use std::time::Instant;

use lb_config::ServerName;

use super::Pool;
use super::member::{Member, Proof};
use crate::action::Action;
use crate::event::{Certificate, CheckReport, Outcome};

impl Member {
    /// Returns what the last check has reported about the server's certificate.
    pub(crate) fn certificate(&self) -> Option<&Certificate> {
        self.last_check.as_ref()?.0.certificate.as_deref()
    }

    /// Returns true if this server shows that the checks can verify certificates, although they have
    /// rejected that of `other` since a time.
    fn passes_verification(&self, other: &Member, since: Instant) -> bool {
        let certificate = self.certificate();
        if certificate.is_some_and(|it| it.rejected_since.is_some()) {
            return false;
        }
        // A resumed session or an open connection passes with any certificate, so only a later handshake
        // takes a server out of use. For one that is out of use, a doubt is enough to keep it there.
        certificate.is_some_and(|it| it.verified_at >= Some(since))
            || !other.phase.is_up() && (self.is_unchecked() || self.has_passed())
    }
}

impl Pool {
    /// Changes a failed verification to a rejected check, unless another server passes the verification.
    pub(crate) fn compare_certificates(
        &mut self,
        name: &ServerName,
        report: &mut CheckReport,
        actions: &mut Vec<Action>,
    ) {
        let since = report.certificate.as_ref().and_then(|it| it.rejected_since);
        let since = since.filter(|_| report.outcome == Outcome::TlsFailed);
        let Some((since, index)) = since.and_then(|since| Some((since, self.index_of(name)?)))
        else {
            return;
        };
        let member = &self.members[index];
        let has_worked = member.proof != Proof::None
            || member.phase.is_up()
            || self.record.servers.contains_key(name);
        let others = (0..self.members.len()).filter(|&other| other != index);
        let passes = |other: usize| self.members[other].passes_verification(member, since);
        if !has_worked || others.clone().any(passes) {
            return;
        }
        report.outcome = Outcome::LoginRejected;
        if member
            .certificate()
            .is_none_or(|it| it.rejected_since.is_none())
        {
            self.request_checks(others, None, actions);
        }
    }
}
