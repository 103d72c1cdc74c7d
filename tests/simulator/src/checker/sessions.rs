//! Checks that a balancer ends no session that the table of open connections keeps.

use std::time::Duration;

use super::{Checker, PATIENCE, Record, Service, Situation, Subject, Symptom, View, Work};
use crate::seconds;
use crate::servers::{Host, Power, Role};

/// Clients open sessions to servers that have been right for this long. So a late reset for an
/// earlier fault is no failure.
const SESSION_DELAY: Duration = seconds(5);

impl Checker {
    pub(super) fn check_sessions(&mut self, subject: Subject<'_>) {
        let Subject {
            servers,
            index,
            view,
            ..
        } = subject;
        let is_misled = self.is_misled(subject);
        let now = servers.now;
        let Record {
            sessions, faults, ..
        } = &mut self.records[index];
        faults.advance(subject);
        for service in Service::BOTH {
            for &host in view.targets(service) {
                sessions.entry((service, host)).or_insert(now);
            }
        }
        sessions.retain(|&(service, host), &mut since| {
            let is_offered = view.running_since.is_some() && view.targets(service).contains(&host);
            (is_offered || now >= since + SESSION_DELAY)
                && servers.nodes[host].started <= since
                && must_last(subject, service, host)
                && !faults.may_end(subject, service, host)
                && !is_misled
        });
        if sessions.values().any(|&since| since < view.started) && now > view.started + PATIENCE {
            self.reach(Situation::SessionSurvives);
        }
        self.check_work(subject);
        let closes = view.closes.iter();
        let closes = closes.map(|&(service, host, work)| ((service, host), Some(work)));
        let resets = view.resets.iter().map(|&session| (session, None));
        for ((service, host), work) in resets.chain(closes) {
            let (symptom, verb) = match work {
                None => (Symptom::NeedlessReset, "resets"),
                Some(Work::Idle) => (Symptom::NeedlessClose, "closes"),
                Some(_) => (Symptom::CutWork, "closes busy and"),
            };
            let record = &mut self.records[index];
            // The busy sessions stay after a close of the idle ones.
            let may_move = service == Service::Read && record.readers.may_move(host, now);
            // Row 5: silence is enough if a lagging server cannot report its sessions.
            let is_unreported = !servers.lists_sessions && servers.nodes[host].role != Role::Leader;
            if may_move && work.is_some_and(|work| work == Work::Idle || is_unreported) {
                self.reach(Situation::ReadersMove);
            } else if (record.sessions.remove(&(service, host))).is_some_and(|since| now >= since + SESSION_DELAY)
                // Safety demands the reset of a server that has last answered for the previous cluster.
                && !record.knowledge.has_old_identity(servers, host)
            {
                let text = format!(
                    "{verb} healthy sessions for {} with n{host}",
                    service.noun()
                );
                self.fail(subject, symptom, &text);
            }
        }
        if let Some(host) = self.records[index].readers.advance(subject) {
            let text = format!("leaves its readers on n{host}, although a replica is better");
            self.fail(subject, Symptom::StrandedReader, &text);
        }
    }
}

impl Checker {
    /// Checks that a drain keeps the work that its server reports.
    fn check_work(&mut self, subject: Subject<'_>) {
        let Subject { servers, view, .. } = subject;
        let mut cut = view.closes.iter().filter(|(.., work)| *work != Work::Idle);
        let is_reported =
            |host| servers.lists_sessions && view.hears(servers, host) && view.pool.contains(&host);
        if let Some(&(service, host, _)) = cut.find(|&&(_, host, _)| is_reported(host)) {
            let text = format!(
                "closes sessions for {} that n{host} calls busy",
                service.noun()
            );
            self.fail(subject, Symptom::CutWork, &text);
        }
    }
}

/// Returns true if the server of this session runs, is the right one, and is not drained.
fn must_last(subject: Subject<'_>, service: Service, host: Host) -> bool {
    let Subject { servers, view, .. } = subject;
    let is_removed = !view.pool.contains(&host) && servers.now < view.file_since + PATIENCE;
    view.targets.is_some()
        && servers.nodes[host].power == Power::Running
        && View::suits(servers, service, host)
        && servers.is_connected(host)
        && !view.disabled.contains(&host)
        && !is_removed
}
