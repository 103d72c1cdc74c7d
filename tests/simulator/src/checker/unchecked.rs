//! Checks the limit for the time in which rejected checks hide a failover.

use std::time::Duration;

use super::{Checker, NOTICE_TIME, Service, Subject, Symptom, names};
use crate::seconds;
use crate::servers::{Servers, System};

/// The default of `check.unchecked_timeout`.
const UNCHECKED_TIMEOUT: Duration = seconds(600);

/// Returns true if the writes must have stopped `margin` ago. A Raft leader and a Galera node that are
/// cut off acknowledge no write, so they keep their clients.
pub(super) fn must_stop_writes(servers: &Servers, margin: Duration) -> bool {
    let has_expired = |since| servers.now >= since + UNCHECKED_TIMEOUT + margin;
    !servers.system.is_raft()
        && servers.system != System::Galera
        && servers.rejects_checks_since.is_some_and(has_expired)
}

impl Checker {
    pub(super) fn check_unchecked_writes(&mut self, subject: Subject<'_>) {
        let Subject {
            servers,
            index,
            view,
            ..
        } = subject;
        // These are the servers with new or open connections.
        let writers = &self.records[index].writers;
        if must_stop_writes(servers, NOTICE_TIME)
            && view.running_since.is_some()
            && !writers.is_empty()
        {
            let (noun, writers) = (Service::Write.noun(), names(writers.keys()));
            let text = format!("still sends {noun} to {writers}, which it has long not checked");
            self.fail(subject, Symptom::UncheckedWriter, &text);
        }
    }
}
