//! Does what the search for a server says, until the request has an answer.

use std::cell::Cell;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::task::Poll;
use std::time::{Duration, Instant};

use lb_common::tables::target::TargetId;
use lb_engine::ClientFailure;
use tokio::time::{sleep, sleep_until, timeout_at};

use super::fresh::FreshRead;
use super::{Attempt, Outcome, Request};
use crate::decision::fresh::Doubt;
use crate::decision::search::{Failed, Next, Search, Servers, Targets};
use crate::decision::{Failure, NoServer};
use crate::message::OwnError;
use crate::service::{Choice, Lease, increment};
use crate::transport::Peer;

/// A fresh read stays this long in the queue of a new leader, which takes it unless it is drained or paused.
const ADMISSION_TIME: Duration = Duration::from_millis(100);

/// A request in one version of HTTP.
pub(crate) trait Sender {
    /// An answer that has begun.
    type Answer;

    /// Sends the request to one server, and waits for the head of its answer.
    async fn send(&mut self, attempt: &Attempt<'_>) -> Outcome<Self::Answer>;

    /// Returns true if the whole body can still be sent from its start.
    fn is_repeatable(&self) -> bool;
}

/// Returns the answer for the client.
pub(crate) async fn forward<S: Sender>(
    request: &Request<'_>,
    sender: &mut S,
) -> Result<S::Answer, OwnError> {
    let (session, mut attempts) = (request.session, pin!(make_attempts(request, sender)));
    poll_fn(|context| match session.must_stop() {
        false => attempts.as_mut().poll(context),
        true if request.may_be_applied() => Poll::Ready(Err(OwnError::NO_ANSWER)),
        true if session.has_lost_memory() => Poll::Ready(Err(OwnError::NO_MEMORY)),
        true => Poll::Ready(Err(OwnError::STOPPING)),
    })
    .await
}

async fn make_attempts<S: Sender>(
    request: &Request<'_>,
    sender: &mut S,
) -> Result<S::Answer, OwnError> {
    (!request.is_denied).ok_or(OwnError::CERTIFICATE_LOGIN)?;
    let state = &request.settings.state;
    let mut search = Search::new(request.kind, request.settings.rules);
    let fresh = FreshRead::start(request, &mut search);
    let fresh = fresh.as_deref();
    let mut next = search.next(request, request.started);
    let (mut last_target, mut last_answer) = (TargetId::NONE, None::<Box<S::Answer>>);
    // A repeat only counts for the service once it has a server.
    let mut is_repeat = false;
    loop {
        let lease = match next {
            Next::Send(lease) => lease,
            waiting => {
                match Box::pin(wait(request, &mut search, waiting, last_target, fresh)).await {
                    Ok(lease) => lease,
                    Err(error) => return last_answer.map(|it| *it).ok_or(error),
                }
            }
        };
        if is_repeat {
            increment(&state.counters.repeats);
        }
        let (_, target, server) = lease.target();
        request.assign(lease, search.repeats());
        let other = Cell::new(None);
        let select_other = || {
            search
                .select_other(request, server)
                .map(|it| other.set(Some(it)))
                .is_some()
        };
        let select_follower = || {
            let follower = search.select_follower(request, server);
            follower.map(|it| other.set(Some(it))).is_some()
        };
        let attempt = Attempt {
            request,
            server,
            peer: Peer::new(server, request.settings.tls.servers.as_deref()),
            may_repeat: search.may_repeat(),
            needs_new_connection: search.needs_new_connection(),
            is_unanswered: Cell::new(false),
            fresh,
            select_other: &select_other,
            select_follower: &select_follower,
        };
        let (failure, answer) = match sender.send(&attempt).await {
            Outcome::Answered(answer) => {
                fresh.inspect(|it| it.count(request));
                return Ok(answer);
            }
            Outcome::Ended(error) => return Err(error),
            Outcome::Doubted(doubt) => {
                request.leave_doubted_server(doubt);
                last_target = target;
                is_repeat = false;
                let now = Instant::now();
                request.stopwatch.restart(now);
                next = match other.take() {
                    Some(follower) => {
                        search.avoid(server);
                        Next::Send(follower)
                    }
                    None => search.after_doubt(request, (doubt, server), now),
                };
                continue;
            }
            Outcome::Failed(
                Failure::Closed | Failure::Invalid | Failure::Lost | Failure::TimedOut,
                _,
            ) if !request.may_be_applied() && sender.is_repeatable() => (Failure::Unsent, None),
            Outcome::Failed(failure, answer) => (failure, answer),
        };
        let failed = Failed {
            failure,
            server,
            has_answer: answer.is_some(),
            is_repeatable: sender.is_repeatable(),
            has_budget: state.budget.allows_repeat(),
        };
        let now = Instant::now();
        request.stopwatch.restart(now);
        let verdict = search.after_failure(failed, now);
        if verdict.is_ok() || failure.proves_unapplied() {
            request.count_as_unsent();
        }
        if let Err(error) = verdict {
            return answer.map(|it| *it).ok_or(error);
        }
        is_repeat = failure != Failure::Unsent;
        if let Some(lease) = request.take_lease().filter(|_| is_repeat) {
            increment(&lease.counters().repeats);
        }
        if failure == Failure::Unavailable {
            state.budget.count_repeat();
        }
        (last_target, last_answer) = (target, answer.or(last_answer));
        next = other
            .take()
            .map_or_else(|| search.next(request, now), Next::Send);
    }
}

/// Returns a server after the search has found none. `last_target` is that of the last attempt.
async fn wait(
    request: &Request<'_>,
    search: &mut Search,
    mut next: Next<Box<dyn Lease>>,
    last_target: TargetId,
    fresh: Option<&FreshRead>,
) -> Result<Box<dyn Lease>, OwnError> {
    let balancer = &request.session.thread.shared.balancer;
    loop {
        next = match next {
            Next::Send(lease) => return Ok(lease),
            Next::GiveUp(error) => return Err(error),
            Next::Pause(_) if fresh.is_some_and(|it| !it.may_wait()) => return Err(OwnError::FULL),
            Next::AwaitCheck(end) => {
                let _ = request
                    .wait(timeout_at(end.into(), balancer.await_check(last_target)))
                    .await;
                search.after_check(request, Instant::now())
            }
            Next::Pause(end) => {
                request.wait(sleep_until(end.into())).await;
                search.start_over(request, Instant::now())
            }
            Next::AwaitLeader(reason) => {
                let addresses = request.session.addresses.get();
                let queue = balancer.wait(&addresses, addresses.listen, reason);
                let elected = async {
                    poll_fn(|_| fresh.map_or(Poll::Pending, FreshRead::poll_leader)).await;
                    sleep(ADMISSION_TIME).await;
                };
                let first = async {
                    tokio::select! {
                        result = queue => Some(result),
                        () = elected => None,
                    }
                };
                match request.wait(first).await {
                    Some(Ok(lease)) => Next::Send(lease),
                    Some(Err(reason)) => search.after_queue(request, reason),
                    None => search.start_over(request, Instant::now()),
                }
            }
            Next::Queue(targets, reason) => {
                let (addresses, targets) =
                    (request.session.addresses.get(), request.address_of(targets));
                match request
                    .wait(balancer.wait(&addresses, targets, reason))
                    .await
                {
                    Ok(lease) => Next::Send(lease),
                    Err(reason) => search.after_queue(request, reason),
                }
            }
        };
    }
}

impl Request<'_> {
    /// Gives up the place at a server that has not got a fresh read, and starts the check that can explain it.
    fn leave_doubted_server(&self, doubt: Doubt) {
        let own = self.take_lease();
        self.count_as_unsent();
        let suspect = match doubt {
            Doubt::NewerTerm => own,
            Doubt::Unconfirmed => {
                drop(own);
                self.select(Targets::Route, &[]).ok()
            }
            Doubt::NoLeader
            | Doubt::NoLeaderPosition
            | Doubt::Slow
            | Doubt::Behind
            | Doubt::Unfit => None,
        };
        suspect.inspect(|lease| lease.report(ClientFailure::TurnedAway));
    }

    /// Returns the address under which the tables have these targets.
    fn address_of(&self, targets: Targets) -> SocketAddr {
        match targets {
            Targets::Route => self.session.addresses.get().listen,
            Targets::Reads => self.settings.reads,
        }
    }
}

impl Servers for Request<'_> {
    type Lease = Box<dyn Lease>;

    fn select(&self, targets: Targets, tried: &[SocketAddr]) -> Result<Self::Lease, NoServer> {
        let session = self.session;
        let choice = Choice {
            targets: self.address_of(targets),
            tried,
            preferred: session.login.get(),
        };
        session
            .thread
            .shared
            .balancer
            .select(&session.addresses.get(), choice)
    }
}
