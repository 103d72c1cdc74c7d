//! The search for a server that answers a request. Each method takes an event, and says what comes next.

#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use lb_common::tables::verdict::Reason;
use lb_engine::retry::Refusal;

use super::fresh::Doubt;
use super::repeat::{self, History, Step};
use super::{Failure, Kind};
use crate::message::OwnError;

/// A server that has given no answer is tried again after this time, even without a check.
const RECONNECT_TIME: Duration = Duration::from_secs(1);

/// Time before a fresh read asks a server again whose answer was of no use.
const QUESTION_PAUSE: Duration = Duration::from_millis(10);

/// The settings of a service that the search needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    pub(crate) retries: u8,
    pub(crate) queue_timeout: Duration,
    pub(crate) has_roles: bool,
    /// True if reads have servers of their own.
    pub(crate) has_reads: bool,
    /// True if a read may go to the servers of `route`, after those of `reads` have failed.
    pub(crate) reads_fall_back: bool,
}

/// The servers of one of a service's keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Targets {
    Route,
    Reads,
}

/// Why a request gets no server.
#[derive(Clone, Copy, Debug)]
pub enum NoServer {
    /// The tables do not have these targets, as during a reload.
    Unknown,
    /// It has tried each available server.
    AllTried,
    /// No server is available, or all are full.
    Refused(Refusal),
}

/// The selection of the proxy.
pub(crate) trait Servers {
    /// A place at a server.
    type Lease;

    fn select(&self, targets: Targets, tried: &[SocketAddr]) -> Result<Self::Lease, NoServer>;
}

/// What the caller must do.
#[derive(Debug)]
pub(crate) enum Next<L> {
    /// Send the request. If that fails, call [`Search::after_failure`].
    Send(L),
    /// Wait for a check of the last server, at most until then. Then call [`Search::after_check`].
    AwaitCheck(Instant),
    /// Wait in the queue. If that yields no server, call [`Search::after_queue`].
    Queue(Targets, Reason),
    /// For a fresh read: the same with [`Targets::Route`], but call [`Search::start_over`] as soon as there is a
    /// leader. That leader may be drained or paused.
    AwaitLeader(Reason),
    /// Wait until then, and call [`Search::start_over`].
    Pause(Instant),
    /// Give the client the last answer of a server, or else this error.
    GiveUp(OwnError),
}

/// An attempt that has failed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Failed {
    pub(crate) failure: Failure,
    pub(crate) server: SocketAddr,
    /// True if the server's whole answer is kept for the client.
    pub(crate) has_answer: bool,
    /// True if the whole body can still be sent from its start.
    pub(crate) is_repeatable: bool,
    /// True if the service's budget allows a repeat.
    pub(crate) has_budget: bool,
}

/// The attempts of a request so far.
#[derive(Debug)]
pub(crate) struct Search {
    rules: Rules,
    kind: Kind,
    targets: Targets,
    tried: Vec<SocketAddr>,
    repeats: u8,
    was_closed: bool,
    has_answer: bool,
    /// The last failure, and the end of `queue_timeout` after the first one.
    failed: Option<(Failure, Instant)>,
    /// The followers that only get a fresh read if no other server is available.
    avoided: Vec<SocketAddr>,
    /// The end of `queue_timeout` after the first [`Doubt`].
    doubts_end: Option<Instant>,
}

impl Search {
    pub(crate) fn new(kind: Kind, rules: Rules) -> Self {
        Self {
            rules,
            kind,
            targets: match kind == Kind::Read && rules.has_reads {
                true => Targets::Reads,
                false => Targets::Route,
            },
            tried: Vec::new(),
            repeats: 0,
            was_closed: false,
            has_answer: false,
            failed: None,
            avoided: Vec::new(),
            doubts_end: None,
        }
    }

    /// Makes a follower the last choice. Returns false if it already was.
    pub(crate) fn avoid(&mut self, follower: SocketAddr) -> bool {
        let is_new = !self.avoided.contains(&follower);
        self.avoided.extend(is_new.then_some(follower));
        is_new
    }

    /// Returns how often the request was sent again.
    pub(crate) const fn repeats(&self) -> u8 {
        self.repeats
    }

    pub(crate) const fn may_repeat(&self) -> bool {
        self.repeats < self.rules.retries
    }

    pub(crate) const fn needs_new_connection(&self) -> bool {
        self.was_closed
    }

    /// Returns the first step, and the step after a failure.
    pub(crate) fn next<S: Servers>(&mut self, servers: &S, now: Instant) -> Next<S::Lease> {
        let cause = match self.select(servers, &self.tried) {
            Ok(lease) => return Next::Send(lease),
            Err(cause) => cause,
        };
        let (NoServer::AllTried, Some((failure, deadline))) = (cause, self.failed) else {
            return self.queue(cause, now);
        };
        let soon = deadline.min(now + RECONNECT_TIME);
        match failure {
            // The server may be dying, and a read has only one such repeat.
            Failure::Closed | Failure::Invalid if now < deadline => Next::AwaitCheck(soon),
            Failure::Closed | Failure::Invalid | Failure::Unprocessed => {
                self.start_over(servers, now)
            }
            // Without roles, no election can change the answer.
            _ if now >= deadline || self.has_answer && !self.rules.has_roles => {
                Next::GiveUp(OwnError::NO_SERVER)
            }
            _ => Next::AwaitCheck(if self.has_answer { deadline } else { soon }),
        }
    }

    pub(crate) fn after_check<S: Servers>(&mut self, servers: &S, now: Instant) -> Next<S::Lease> {
        match self.failed {
            Some((failure, deadline)) if now >= deadline && !failure.breaks_connection() => {
                Next::GiveUp(OwnError::NO_SERVER)
            }
            _ => self.start_over(servers, now),
        }
    }

    /// `reason` is why the queue has dismissed the request.
    pub(crate) fn after_queue<S: Servers>(
        &mut self,
        servers: &S,
        reason: Reason,
    ) -> Next<S::Lease> {
        // A reload has removed `reads`.
        if reason == Reason::NotOurs && self.targets == Targets::Reads {
            self.targets = Targets::Route;
            if let Ok(lease) = self.select(servers, &[]) {
                return Next::Send(lease);
            }
        }
        Next::GiveUp(to_error(reason))
    }

    /// If the request may be sent again, the caller must go on with [`Self::next`].
    ///
    /// # Errors
    /// The error for the client, unless this attempt has an answer.
    pub(crate) fn after_failure(&mut self, attempt: Failed, now: Instant) -> Result<(), OwnError> {
        let failure = attempt.failure;
        let history = History {
            kind: self.kind,
            repeats_left: if attempt.is_repeatable {
                self.rules.retries - self.repeats
            } else {
                0
            },
            was_closed: self.was_closed,
            has_budget: attempt.has_budget,
        };
        match repeat::decide(failure, history) {
            Step::GiveUp => return Err(failure.to_error()),
            Step::Leader if self.rules.reads_fall_back => self.targets = Targets::Route,
            Step::Leader | Step::OtherServer | Step::NewConnection => {}
        }
        self.repeats += u8::from(failure != Failure::Unsent);
        self.was_closed |= failure.breaks_connection();
        self.has_answer |= attempt.has_answer;
        self.tried.push(attempt.server);
        let deadline = self
            .failed
            .map_or(now + self.rules.queue_timeout, |(_, it)| it);
        self.failed = Some((failure, deadline));
        Ok(())
    }

    /// Returns the step after a fresh read could not be sent to `server`.
    pub(crate) fn after_doubt<S: Servers>(
        &mut self,
        servers: &S,
        (doubt, server): (Doubt, SocketAddr),
        now: Instant,
    ) -> Next<S::Lease> {
        // Even without a queue, a read has the time to go from a follower to the leader.
        let time = self.rules.queue_timeout.max(RECONNECT_TIME);
        let end = *self.doubts_end.get_or_insert(now + time);
        let pause = Next::Pause(now + QUESTION_PAUSE);
        match doubt {
            Doubt::NoLeader | Doubt::Unconfirmed | Doubt::NewerTerm if now >= end => {
                Next::GiveUp(OwnError::NO_SERVER)
            }
            _ if now >= end => Next::GiveUp(OwnError::NOT_FRESH),
            Doubt::NoLeader => match servers.select(Targets::Route, &[]) {
                Err(NoServer::Refused(it)) if it.can_wait => Next::AwaitLeader(it.reason),
                Err(_) => Next::GiveUp(OwnError::NO_SERVER),
                // The tables are ahead of what the requests know.
                Ok(_) => pause,
            },
            Doubt::Unconfirmed | Doubt::NoLeaderPosition => pause,
            // If the leader outlives the check, the follower is only a candidate that is cut off.
            Doubt::NewerTerm => {
                self.avoid(server);
                Next::AwaitCheck(now + RECONNECT_TIME)
            }
            Doubt::Behind => match servers.select(Targets::Route, &self.tried) {
                Ok(lease) => Next::Send(lease),
                Err(_) => pause,
            },
            Doubt::Slow | Doubt::Unfit if self.avoid(server) => self.next(servers, now),
            Doubt::Slow | Doubt::Unfit => pause,
        }
    }

    /// Returns a server to which the request could move from the `present` one.
    pub(crate) fn select_other<S: Servers>(
        &self,
        servers: &S,
        present: SocketAddr,
    ) -> Option<S::Lease> {
        self.select(servers, &[&self.tried[..], &[present]].concat())
            .ok()
    }

    /// Returns a further server for reads, to which a fresh read could move from the `present` one.
    pub(crate) fn select_follower<S: Servers>(
        &self,
        servers: &S,
        present: SocketAddr,
    ) -> Option<S::Lease> {
        let others = [&self.tried[..], &self.avoided, &[present]].concat();
        servers.select(Targets::Reads, &others).ok()
    }

    fn select<S: Servers>(&self, servers: &S, tried: &[SocketAddr]) -> Result<S::Lease, NoServer> {
        if !self.avoided.is_empty()
            && let Ok(lease) = self.select_except(servers, &[tried, &self.avoided].concat())
        {
            return Ok(lease);
        }
        self.select_except(servers, tried)
    }

    fn select_except<S: Servers>(
        &self,
        servers: &S,
        tried: &[SocketAddr],
    ) -> Result<S::Lease, NoServer> {
        match (servers.select(self.targets, tried), self.targets) {
            (Err(NoServer::Unknown), Targets::Reads) => servers.select(Targets::Route, tried),
            (Err(NoServer::AllTried), Targets::Reads) if self.rules.reads_fall_back => servers
                .select(Targets::Route, tried)
                .or(Err(NoServer::AllTried)),
            (selected, _) => selected,
        }
    }

    pub(crate) fn start_over<S: Servers>(&mut self, servers: &S, now: Instant) -> Next<S::Lease> {
        self.tried.clear();
        self.select(servers, &[])
            .map_or_else(|cause| self.queue(cause, now), Next::Send)
    }

    fn queue<L>(&mut self, cause: NoServer, now: Instant) -> Next<L> {
        // The queue has its own timeout, which a pause suspends.
        let has_time = self.failed.is_none_or(|(_, deadline)| now < deadline);
        match cause {
            NoServer::Refused(refusal) if refusal.can_wait && has_time => {
                self.tried.clear();
                Next::Queue(self.targets, refusal.reason)
            }
            NoServer::Refused(refusal) => Next::GiveUp(to_error(refusal.reason)),
            NoServer::Unknown | NoServer::AllTried => Next::GiveUp(OwnError::NO_SERVER),
        }
    }
}

fn to_error(reason: Reason) -> OwnError {
    match reason {
        Reason::ServersFull => OwnError::FULL,
        _ => OwnError::NO_SERVER,
    }
}
