//! Checks the limit for the time in which rejected checks hide a failover.

use std::time::Duration;

use super::{Checker, NOTICE_TIME, Record, Service, Subject, Symptom, names};
use crate::servers::{Servers, System};
use crate::{Time, seconds};

/// The default of `check.unchecked_timeout`.
const UNCHECKED_TIMEOUT: Duration = seconds(600);

/// Returns true if the writes must stop, after rejected checks since this time. A Raft leader and a
/// Galera node that are cut off acknowledge no write, so they keep their clients.
pub(super) fn must_stop_writes(servers: &Servers, since: Option<Time>) -> bool {
    !servers.system.is_raft()
        && servers.system != System::Galera
        && since.is_some_and(|since| servers.now >= since + UNCHECKED_TIMEOUT)
}

impl Checker {
    pub(super) fn check_unchecked_writes(&mut self, subject: Subject<'_>) {
        let Subject {
            servers,
            index,
            view,
            ..
        } = subject;
        let has_expired = |record: &Record| {
            let since = record.rejected_since.map(|since| since + NOTICE_TIME);
            must_stop_writes(servers, since)
        };
        let is_told = (view.peers.iter()).any(|&peer| has_expired(&self.records[peer]));
        let record = &mut self.records[index];
        // Without an agent, a balancer cannot know when the rejections have begun.
        let now = view.running_since.map(|_| servers.now);
        record.rejected_since = (servers.rejects_checks_since).and(record.rejected_since.or(now));
        let has_heard = (record.unchecked_for_peer).expires(is_told, servers.now, NOTICE_TIME);
        // These are the servers with new or open connections.
        let writers = &record.writers;
        if (has_expired(record) || has_heard) && now.is_some() && !writers.is_empty() {
            let (noun, writers) = (Service::Write.noun(), names(writers.keys()));
            let text = format!("still sends {noun} to {writers}, which it has long not checked");
            self.fail(subject, Symptom::UncheckedWriter, &text);
        }
    }
}
