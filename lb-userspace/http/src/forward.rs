//! The life of a request: finds a server, waits for one, and repeats the request if that is safe.

use std::cell::RefCell;
use std::convert::Infallible;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use http::header::CONNECTION;
use http::{HeaderValue, Request, Response, StatusCode};
use lb_common::tables::target::TargetId;
use lb_common::tables::verdict::Reason;
use tokio::time::timeout_at;

use crate::answer::{Answer, OwnError};
use crate::attempt::{Message, Outcome, Terms};
use crate::classify::Kind;
use crate::counters::increment;
use crate::repeat::{self, Failure, History, Step};
use crate::session::{Phase, Running, Session};
use crate::source::Source;
use crate::upload::Upload;
use crate::{Choice, Lease, NoServer, Record, grpc, headers};

/// A server that has accepted no connection is tried again after this time, even without a check.
const RECONNECT_TIME: Duration = Duration::from_secs(1);

/// Answers a request. It counts as running from this call on.
pub(crate) fn serve(
    session: &Rc<Session>,
    request: Request<Source>,
) -> impl Future<Output = Result<Response<Answer>, Infallible>> + use<> {
    let mut running = Running::start(session, &request);
    let (session, settings) = (Rc::clone(session), Arc::clone(&session.settings.borrow()));
    let (mut head, body) = request.into_parts();
    let client = session.addresses.get().client.ip().to_canonical();
    let forwarded_for = settings.forwarded_for(client);
    let upload = Upload::new(body, &session, forwarded_for);
    increment(&settings.state.counters.requests);
    settings.state.budget.count_request();
    async move {
        let response = match headers::prepare_request(&mut head, forwarded_for, client) {
            Ok(wishes) => {
                let kind = match wishes.is_upgrade {
                    true => Kind::Write,
                    false => settings.paths.classify(&head.method, head.uri.path()),
                };
                let message = Message {
                    session,
                    settings,
                    head,
                    wishes,
                    kind,
                    upload,
                };
                let response = forward_until_stop(&message, running.record.as_deref_mut()).await;
                message.upload.end_attempts();
                response
            }
            Err(error) => error.to_response(),
        };
        Ok(begin_answer(response, running))
    }
}

async fn forward_until_stop(message: &Message, record: Option<&mut Record>) -> Response<Answer> {
    let session = &message.session;
    let mut search = Search::new(message, record);
    let mut forwarding = pin!(search.forward());
    poll_fn(
        |context| match (session.must_stop(), session.source.get()) {
            (true, None) => Poll::Ready(OwnError::STOPPING.to_response()),
            (true, Some(_)) => Poll::Ready(OwnError::NO_ANSWER.to_response()),
            _ => {
                let response = forwarding.as_mut().poll(context);
                if response.is_pending() && session.source.get().is_none() {
                    message.upload.gather(context);
                }
                response
            }
        },
    )
    .await
}

fn begin_answer(mut response: Response<Answer>, mut running: Running) -> Response<Answer> {
    let (session, status) = (&running.session, grpc::effective_status(&response));
    let error = response
        .extensions()
        .get::<OwnError>()
        .map(|error| error.name);
    let settings = session.settings.borrow();
    settings.state.counters.count_answer(status);
    if error.is_some() {
        increment(&settings.state.counters.errors);
        session.set_lease(None);
    }
    drop(settings);
    // The rest of an upload may never be read.
    let is_last = session.is_uploading.get() || session.order.get().is_some();
    if is_last && session.channels.is_none() && status != StatusCode::SWITCHING_PROTOCOLS {
        response
            .headers_mut()
            .insert(CONNECTION, HeaderValue::from_static("close"));
    }
    session.phase.set(Phase::Answering);
    if let Some(record) = &mut running.record {
        (record.status, record.error) = (Some(status), error);
    }
    response.body_mut().running = Some(running);
    response
}

/// The attempts of a request so far.
struct Search<'a> {
    message: &'a Message,
    record: Option<&'a mut Record>,
    /// The address under which the tables have the servers for the next attempt.
    targets: SocketAddr,
    tried: Vec<SocketAddr>,
    repeats: u8,
    was_closed: bool,
    /// The target of the last attempt, and the time of the first failure.
    failed: Option<(TargetId, Instant)>,
    last_answer: Option<Box<Response<Answer>>>,
}

impl<'a> Search<'a> {
    fn new(message: &'a Message, record: Option<&'a mut Record>) -> Self {
        let targets = match message.kind {
            Kind::Read => message.settings.reads,
            Kind::Write => message.session.addresses.get().listen,
        };
        Self {
            message,
            record,
            targets,
            tried: Vec::new(),
            repeats: 0,
            was_closed: false,
            failed: None,
            last_answer: None,
        }
    }

    async fn forward(&mut self) -> Response<Answer> {
        let (message, session) = (self.message, &self.message.session);
        let (mut step, selected) = (Step::OtherServer, RefCell::new(None));
        // A repeat only counts for the service once it has a server.
        let mut is_repeat = false;
        loop {
            let lease = match selected.take().map_or_else(|| self.select(&self.tried), Ok) {
                Ok(lease) => lease,
                Err(cause) => match Box::pin(self.wait(cause, step)).await {
                    Ok(lease) => lease,
                    Err(error) => {
                        return self
                            .last_answer
                            .take()
                            .map_or_else(|| error.to_response(), |it| *it);
                    }
                },
            };
            if is_repeat {
                increment(&message.settings.state.counters.repeats);
            }
            let (_, target, server) = lease.target();
            session.set_lease(Some(lease));
            if let Some(record) = &mut self.record {
                (record.server, record.repeats) = (Some(server), self.repeats);
            }
            let select_other = || {
                let other = self.select(&[&self.tried[..], &[server]].concat()).ok();
                other.is_some_and(|lease| selected.replace(Some(lease)).is_none())
            };
            let terms = Terms {
                may_repeat: self.repeats < message.settings.retries,
                needs_new_connection: self.was_closed,
                select_other: &select_other,
            };
            let (failure, answer) = match message.send(server, terms).await {
                Outcome::Answered(response) => return response,
                Outcome::Failed(failure, answer) => (failure, answer),
            };
            if message.upload.is_broken() {
                return OwnError::BAD_REQUEST.after_sending().to_response();
            }
            step = repeat::decide(failure, self.history());
            if step == Step::GiveUp {
                let error = match failure {
                    Failure::Closed => OwnError::CLOSED,
                    Failure::NoHttp2 => OwnError::NO_HTTP2,
                    Failure::Unprocessed => OwnError::UNPROCESSED,
                    Failure::TimedOut => OwnError::TIMED_OUT,
                    _ => OwnError::NO_ANSWER,
                };
                return answer.map_or_else(|| error.to_response(), |it| *it);
            }
            is_repeat = failure != Failure::Unsent;
            self.last_answer = answer.or(self.last_answer.take());
            self.prepare_next(failure, step, (target, server));
        }
    }

    fn history(&self) -> History {
        let Message {
            settings,
            upload,
            kind,
            ..
        } = self.message;
        History {
            kind: *kind,
            repeats_left: if upload.is_repeatable() {
                settings.retries - self.repeats
            } else {
                0
            },
            was_closed: self.was_closed,
            has_budget: settings.state.budget.allows_repeat(),
        }
    }

    fn prepare_next(
        &mut self,
        failure: Failure,
        step: Step,
        (target, server): (TargetId, SocketAddr),
    ) {
        let Message {
            session, settings, ..
        } = self.message;
        let lease = session.set_lease(None);
        if failure != Failure::Unsent {
            self.repeats += 1;
            lease.inspect(|lease| increment(&lease.counters().repeats));
        }
        if failure == Failure::Unavailable {
            settings.state.budget.count_repeat();
        }
        if step == Step::Leader && settings.reads_fall_back {
            self.targets = session.addresses.get().listen;
        }
        self.was_closed |= failure == Failure::Closed;
        self.tried.push(server);
        self.failed = Some((
            target,
            self.failed.map_or_else(Instant::now, |(_, first)| first),
        ));
    }

    fn select(&self, tried: &[SocketAddr]) -> Result<Box<dyn Lease>, NoServer> {
        let Message {
            session, settings, ..
        } = self.message;
        let (addresses, preferred) = (session.addresses.get(), session.login.get());
        let select = |targets| {
            session.worker.shared.balancer.select(
                &addresses,
                Choice {
                    targets,
                    tried,
                    preferred,
                },
            )
        };
        match select(self.targets) {
            Err(NoServer::Unknown) if self.targets != addresses.listen => select(addresses.listen),
            Err(NoServer::AllTried)
                if self.targets != addresses.listen && settings.reads_fall_back =>
            {
                select(addresses.listen).map_err(|_| NoServer::AllTried)
            }
            selected => selected,
        }
    }

    /// Returns a server after `select` has found none.
    async fn wait(&mut self, mut cause: NoServer, step: Step) -> Result<Box<dyn Lease>, OwnError> {
        let Message {
            session, settings, ..
        } = self.message;
        let balancer = &session.worker.shared.balancer;
        // The queue has its own timeout, which a pause suspends.
        let deadline = self.failed.map(|(_, first)| first + settings.queue_timeout);
        let has_time = deadline.is_none_or(|deadline| Instant::now() < deadline);
        if let (NoServer::AllTried, Some(((target, _), deadline))) =
            (cause, self.failed.zip(deadline))
        {
            if step != Step::NewConnection {
                // Without roles, no election can change the answer.
                if !has_time || self.last_answer.is_some() && !settings.has_roles {
                    return Err(OwnError::NO_SERVER);
                }
                let end = match self.last_answer {
                    Some(_) => deadline,
                    None => deadline.min(Instant::now() + RECONNECT_TIME),
                };
                if self
                    .measure(timeout_at(end.into(), balancer.await_check(target)))
                    .await
                    .is_err()
                    && end == deadline
                {
                    return Err(OwnError::NO_SERVER);
                }
            }
            self.tried.clear();
            cause = match self.select(&[]) {
                Ok(lease) => return Ok(lease),
                Err(cause) => cause,
            };
        }
        let error = |reason| {
            if reason == Reason::ServersFull {
                OwnError::FULL
            } else {
                OwnError::NO_SERVER
            }
        };
        match cause {
            NoServer::Refused(refusal) if refusal.can_wait && has_time => {
                self.tried.clear();
                let waiting = balancer.wait(&session.addresses.get(), self.targets, refusal.reason);
                match self.measure(waiting).await {
                    Err(Reason::NotOurs) if self.targets != session.addresses.get().listen => {
                        self.targets = session.addresses.get().listen;
                        self.select(&[]).map_err(|_| OwnError::NO_SERVER)
                    }
                    admitted => admitted.map_err(error),
                }
            }
            NoServer::Refused(refusal) => Err(error(refusal.reason)),
            NoServer::Unknown | NoServer::AllTried => Err(OwnError::NO_SERVER),
        }
    }

    /// Counts a wait.
    async fn measure<T>(&mut self, waiting: impl Future<Output = T>) -> T {
        let (
            Message {
                session, settings, ..
            },
            start,
        ) = (self.message, Instant::now());
        if !session.has_waited.replace(true) {
            increment(&settings.state.counters.waits);
        }
        let result = waiting.await;
        if let Some(record) = &mut self.record {
            record.waited += start.elapsed();
        }
        result
    }
}
