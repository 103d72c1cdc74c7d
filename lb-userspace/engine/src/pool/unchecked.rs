//! `check.unchecked_timeout`: how long the last leader keeps the writes while rejected checks would hide
//! its replacement.

use std::time::{Duration, Instant};

use lb_config::{Clock, Route, Service, StartTime, UncheckedTimeout};

use super::Pool;
use super::member::Member;
use crate::action::{Action, Notice, ProblemSource};
use crate::event::Outcome;
use crate::verdict::{Reason, SETTLE_TIME};

/// A time in which no check could show a failover. It begins with a rejected login. A timeout or a restart
/// in between does not interrupt it, because a failover is no easier to see then.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unchecked {
    since: Instant,
    /// True if the route `leader` has no server.
    has_expired: bool,
    /// Since when a server has answered again, after the expiry.
    answered_at: Option<Instant>,
}

impl Unchecked {
    const fn new(since: Instant) -> Self {
        Self {
            since,
            has_expired: false,
            answered_at: None,
        }
    }
}

/// Returns true if the server has rejected the login or the certificate in its last check.
fn rejects_login(member: &Member) -> bool {
    matches!(
        last_outcome(member),
        Some(Outcome::LoginRejected | Outcome::LoginRequired)
    )
}

fn last_outcome(member: &Member) -> Option<Outcome> {
    member.last_check.as_ref().map(|(report, _)| report.outcome)
}

impl Pool {
    /// Returns true if the route `leader` has no server, because the timeout has expired.
    pub(crate) fn has_stopped_writes(&self) -> bool {
        self.unchecked.is_some_and(|it| it.has_expired)
    }

    /// Returns true if the service gets no server for that reason.
    pub(crate) fn withholds_leader_from(&self, service: &Service) -> bool {
        service.route == Route::Leader && self.has_stopped_writes()
    }

    /// Returns the time until the writes stop, which is zero once they have.
    pub(crate) fn time_until_writes_stop(&self, now: Instant) -> Option<Duration> {
        let end = self.unchecked?.since + self.unchecked_timeout()?;
        Some(end.saturating_duration_since(now))
    }

    /// Returns the timeout, unless it is off, or no other server could replace the leader.
    pub(super) fn unchecked_timeout(&self) -> Option<Duration> {
        let UncheckedTimeout::After(timeout) = self.settings.unchecked_timeout else {
            return None;
        };
        let mut servers = self.members.iter().filter(|member| {
            !matches!(member.verdict.reason, Reason::Alias(_)) && !self.is_only_address(member)
        });
        // At a start, the other servers may be host names without an address yet.
        let may_fail_over = servers.nth(1).is_some() || self.is_starting();
        (self.has_roles() && may_fail_over).then_some(timeout)
    }

    /// Starts or ends the time without checks, and reports its expiry.
    pub(super) fn update_unchecked(&mut self, now: Instant, actions: &mut Vec<Action>) {
        let is_rejected = self.members.iter().any(rejects_login);
        if !is_rejected && self.unchecked.is_none() {
            return;
        }
        let had_stopped = self.has_stopped_writes();
        let timeout = self.unchecked_timeout();
        let next = timeout.and_then(|timeout| self.next_unchecked(now, timeout, is_rejected));
        if next.map(|it| it.since) != self.unchecked.map(|it| it.since) && self.unchecked.is_some()
        {
            self.record.unchecked_since = None;
        }
        self.unchecked = next;
        if let Some(timeout) = timeout.filter(|_| self.has_stopped_writes() && !had_stopped) {
            self.has_missing_checks = true;
            let problem = format!(
                "any server, and check.unchecked_timeout ({}) has expired, so the route \"leader\" \
                 has no server; correct the login or the certificate of the checks",
                humantime::format_duration(timeout)
            );
            actions.push(Action::Notice(Notice::Problem {
                source: ProblemSource::Checks(self.name.clone()),
                problem: Some(problem),
            }));
        }
    }

    /// Returns true if only the leader answers, and a Sentinel that cannot be asked has lost it. That
    /// Sentinel would announce a successor on the other servers.
    fn may_hide_failover(&self, now: Instant) -> bool {
        let mut answering = self.members.iter().filter(|member| member.has_answered());
        let (Some(only), None) = (answering.next(), answering.next()) else {
            return false;
        };
        self.record.leader.as_ref() == Some(&only.server.name)
            && only
                .lost_sentinel_at
                .is_some_and(|at| now < at + SETTLE_TIME)
    }

    fn next_unchecked(
        &self,
        now: Instant,
        timeout: Duration,
        is_rejected: bool,
    ) -> Option<Unchecked> {
        let expired = self.unchecked.filter(|it| now >= it.since + timeout);
        let can_check = self.has_answering_server() || self.has_peer_with_leader();
        if can_check && !self.may_hide_failover(now) {
            // The replaced leader may be the first to accept the new password. Its successor and the
            // Sentinels need a moment to be heard.
            let awaits_sentinels =
                self.record.primary_name.is_some() && self.leadership.vote.is_none();
            let mut waiting =
                expired.filter(|it| it.has_expired && (is_rejected || awaits_sentinels))?;
            let answered_at = *waiting.answered_at.get_or_insert(now);
            return (now < answered_at + SETTLE_TIME).then_some(waiting);
        }
        let leader = self.record.leader.as_ref();
        let leader = leader.and_then(|name| self.index_of(name));
        let outcome = leader.and_then(|index| last_outcome(&self.members[index]));
        let may_start = match outcome {
            // A full server never loses the writes.
            Some(Outcome::TooManyConnections | Outcome::Busy) if expired.is_none() => return None,
            Some(Outcome::NotChecked) | None => false,
            Some(_) => is_rejected,
        };
        let own = self.unchecked.map(|it| it.since);
        let own = own.or(may_start.then_some(now))?;
        // Otherwise, a balancer that starts late would take the VIP, and serve the writes again.
        let of_peers = self.expired_timeout_of_peers();
        let of_peers = of_peers.and_then(|time| now.checked_sub(time));
        let since = of_peers.map_or(own, |since| since.min(own));
        Some(Unchecked {
            has_expired: now >= since + timeout,
            ..Unchecked::new(since)
        })
    }

    /// Stores the start of the time in the record, or continues the time that the record has from a
    /// previous agent or from the pool's former name.
    pub(crate) fn date_unchecked(&mut self, clock: Clock) {
        match (self.unchecked, self.record.unchecked_since) {
            (Some(unchecked), None) => {
                let age = clock.now.saturating_duration_since(unchecked.since);
                self.record.unchecked_since = Some(StartTime::now(clock.before(age)));
            }
            (None, Some(start)) => {
                let since = clock.now.checked_sub(start.elapsed(clock));
                self.unchecked = since.map(Unchecked::new);
            }
            (Some(_), Some(_)) | (None, None) => {}
        }
    }
}
