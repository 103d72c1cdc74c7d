//! Failed checks of a server that is still UP.
//!
//! Open connections are reset when a server is DOWN, so only some failed checks count towards
//! `fall`. The first sign that the server accepts no clients only affects new connections.

use std::time::{Duration, Instant};

use crate::event::{CheckReport, Outcome};
use crate::fate::Row;

/// How long a full listen queue does not count towards `fall`. The queue fills up in a storm of
/// logins, while the open connections work. If the service port stays silent for longer, it is more
/// likely that a firewall blocks it.
pub const FULL_BACKLOG_GRACE: Duration = Duration::from_secs(60);

/// How long a leader with a connected watch may report no role before this counts towards `fall`.
/// On a busy host, a Raft leader can lose its lease for a moment without an election. A watch shows
/// each such moment, and `fall` checks would follow within a few `fast_interval`s.
pub const WATCHED_LEADER_GRACE: Duration = Duration::from_secs(1);

/// Returns what a failed check shows about the open connections of its server.
pub(crate) const fn row_of_failure(report: &CheckReport) -> Row {
    // Clients use the service port, so its result counts if the check uses another port.
    let outcome = match report.service {
        Some(Outcome::NotChecked) | None => report.outcome,
        Some(Outcome::Connected) if report.outcome.is_rejection() => report.outcome,
        Some(outcome) => outcome,
    };
    match outcome {
        Outcome::Refused => Row::Refuses,
        // A full ZooKeeper closes new connections without a word.
        Outcome::Closed => Row::TurnsAway,
        Outcome::ConnectFailed => Row::Silent,
        _ if outcome.is_rejection() => Row::TurnsAway,
        _ if outcome.is_timeout() => Row::Silent,
        _ => Row::Unfit,
    }
}

/// What the failed checks since the last passed one have shown.
#[derive(Clone, Copy, Debug, Default)]
pub struct Suspicion {
    /// True if the service port has refused a connection.
    refused: bool,
    full_backlog: Option<FullBacklog>,
    /// A failed check that begins before this time does not count towards `fall`.
    next_count: Option<Instant>,
}

/// Checks that failed only because the service port did not answer the SYN.
#[derive(Clone, Copy, Debug)]
struct FullBacklog {
    since: Instant,
    /// Number of further such checks until the server gets no new connections.
    checks_left: u32,
}

impl Suspicion {
    /// Records a failed check. Returns true if the check counts towards `fall`.
    ///
    /// Refused clients and watch messages cause extra checks, which could reach `fall` within
    /// milliseconds. So only one failure per `fast_interval` counts. A timeout always counts,
    /// because the server has had its time. If `is_spaced`, the interval begins at the end of a
    /// check instead, as in HAProxy.
    pub fn record_failure(
        &mut self,
        report: &CheckReport,
        fall: u32,
        fast_interval: Duration,
        is_spaced: bool,
    ) -> bool {
        self.refused |= report.service_port_refuses();
        if report.outcome == Outcome::ServicePortTimeout {
            let backlog = self.full_backlog.get_or_insert(FullBacklog {
                since: report.began,
                checks_left: fall,
            });
            backlog.checks_left = backlog.checks_left.saturating_sub(1);
            return report.began >= backlog.since + FULL_BACKLOG_GRACE;
        }
        // The tolerance is for regular checks, which do not start exactly on time.
        let due = self.next_count.unwrap_or(report.began - fast_interval / 10);
        let counts = report.began >= due || (report.outcome.is_timeout() && !is_spaced);
        if counts {
            let took = if is_spaced {
                report.took
            } else {
                Duration::ZERO
            };
            self.next_count = Some(due.min(report.began) + took + fast_interval);
        }
        counts
    }

    /// Returns true if the server accepts no new clients. Its open connections may still work.
    pub fn rejects_clients(&self) -> bool {
        self.refused || self.is_overloaded()
    }

    /// Returns true if `fall` checks have found the listen queue full.
    pub fn is_overloaded(&self) -> bool {
        self.full_backlog
            .is_some_and(|backlog| backlog.checks_left == 0)
    }

    /// Returns true if a check has found the listen queue full.
    pub const fn has_full_backlog(&self) -> bool {
        self.full_backlog.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns when the third failure counts, if each check starts at the end of the last one.
    fn seconds_until_down(timeout: u64, fast_interval: u64, is_spaced: bool) -> u64 {
        let start = Instant::now();
        let [timeout, fast_interval] = [timeout, fast_interval].map(Duration::from_secs);
        let mut suspicion = Suspicion::default();
        let mut counted = (0..100).filter(|&number| {
            let report = CheckReport {
                outcome: Outcome::ConnectTimeout,
                detail: String::new(),
                role: None,
                identity: Default::default(),
                http_status: None,
                began: start + timeout * number,
                took: timeout,
                service: None,
                only_service_port_fails: false,
                service_port_reached: None,
                certificate: None,
            };
            suspicion.record_failure(&report, 3, fast_interval, is_spaced)
        });
        (timeout * (counted.nth(2).unwrap() + 1)).as_secs()
    }

    #[test]
    fn spaced_timeouts_take_as_long_as_in_haproxy() {
        assert_eq!(seconds_until_down(2, 2, false), 6);
        for (timeout, fast_interval) in [(2, 2), (1, 3), (5, 3), (3, 1)] {
            let in_haproxy = 3 * timeout + 2 * fast_interval;
            let seconds = seconds_until_down(timeout, fast_interval, true);
            let is_close = (in_haproxy..in_haproxy + 2 * timeout).contains(&seconds);
            assert!(is_close, "{timeout}, {fast_interval}: {seconds}");
        }
    }
}
