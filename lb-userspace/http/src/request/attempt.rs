//! The steps of an attempt that both versions of HTTP share.

use std::cell::Cell;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use http::StatusCode;
use lb_common::wire::proxy_header::Header;
use lb_config::Alpn;
use lb_engine::ClientFailure;
use lb_engine::retry::CONNECT_TIMEOUT;
use lb_engine::traffic::FailureCause;
use tokio::time::{Sleep, sleep, timeout};

use super::Request;
use super::fresh::FreshRead;
use crate::decision::fresh::Doubt;
use crate::decision::{Failure, Kind, repeat};
use crate::message::{OwnError, Summary};
use crate::service::{Addresses, increment};
use crate::transport::{ConnectError, Peer, ServerSocket};

/// Time that a server has to accept a connection before another one is tried.
const HANDSHAKE_TIME: Duration = Duration::from_secs(1);

/// The least time that a request waits for a file descriptor. Idle connections are closed within it.
const DESCRIPTOR_TIME: Duration = Duration::from_millis(500);

/// An answer that may cause a repeat is read up to this size and for this time. A larger or slower one
/// goes to the client.
pub(crate) const ERROR_BODY_MAX: usize = 64 << 10;
const ERROR_BODY_TIME: Duration = Duration::from_secs(1);

/// A request that has a server.
pub(crate) struct Attempt<'a> {
    pub(crate) request: &'a Request<'a>,
    pub(crate) server: SocketAddr,
    pub(crate) peer: Peer,
    pub(crate) may_repeat: bool,
    pub(crate) needs_new_connection: bool,
    /// True while the server has not answered its SYN.
    pub(super) is_unanswered: Cell<bool>,
    pub(super) fresh: Option<&'a FreshRead>,
    /// Selects the server for the next attempt. Returns false if no other one is available now.
    pub(super) select_other: &'a dyn Fn() -> bool,
    /// The same for a fresh read, which must not fall back to the leader.
    pub(super) select_follower: &'a dyn Fn() -> bool,
}

/// How an attempt has ended.
pub(crate) enum Outcome<A> {
    Answered(A),
    /// With the complete answer, if there is one.
    Failed(Failure, Option<Box<A>>),
    /// A fresh read was not sent, because the server may lack a write.
    Doubted(Doubt),
    /// No other server would help.
    Ended(OwnError),
}

impl<A> From<Failure> for Outcome<A> {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure, None)
    }
}

impl Attempt<'_> {
    /// Opens a connection to the server, with the header of the PROXY protocol and TLS if the service has them.
    pub(crate) async fn open_socket(
        &self,
        version: Alpn,
    ) -> Result<Box<ServerSocket>, ConnectError> {
        let (session, settings) = (self.request.session, &self.request.settings);
        let Addresses {
            client,
            destination,
            ..
        } = session.addresses.get();
        let header = settings
            .send_proxy
            .map(|it| Header::new(it, client, destination));
        let (header, tls) = (
            header.as_ref().map_or(&[][..], Header::as_bytes),
            settings.tls.servers.as_ref(),
        );
        ServerSocket::connect(
            &session.thread.shared,
            self.peer,
            header,
            tls,
            version,
            &self.is_unanswered,
        )
        .await
    }

    /// Returns the connection that `open` makes, and the time that this has taken.
    pub(crate) async fn connect<T, A>(
        &self,
        open: impl AsyncFn() -> Result<T, ConnectError>,
    ) -> Result<(T, Duration), Outcome<A>> {
        let request = self.request;
        let deadline = Instant::now() + request.settings.rules.queue_timeout.max(DESCRIPTOR_TIME);
        loop {
            let started = Instant::now();
            return match self.await_handshake(open(), started).await {
                Some(Ok(connection)) => Ok((connection, started.elapsed())),
                Some(Err(ConnectError::NoDescriptor)) if started < deadline => {
                    request
                        .wait(request.session.thread.shared.descriptors.wait())
                        .await;
                    continue;
                }
                Some(Err(ConnectError::NoDescriptor)) => {
                    Err(Outcome::Ended(OwnError::NO_DESCRIPTOR))
                }
                Some(Err(ConnectError::OtherVersion(Alpn::Http2))) => Err(Failure::NoHttp2.into()),
                Some(Err(ConnectError::OtherVersion(Alpn::Http1))) => {
                    Err(Outcome::Ended(OwnError::ONLY_HTTP2))
                }
                Some(Err(ConnectError::Refused)) => {
                    self.report(ClientFailure::Refused);
                    Err(Failure::Unsent.into())
                }
                Some(Err(ConnectError::Local | ConnectError::Tls)) | None => {
                    Err(Failure::Unsent.into())
                }
            };
        }
    }

    /// Returns `None` if the request should take another server.
    async fn await_handshake<T>(
        &self,
        handshake: impl Future<Output = T>,
        started: Instant,
    ) -> Option<T> {
        let mut handshake = pin!(handshake);
        loop {
            let step = poll_fn(|context| match self.has_lost_server() {
                true => Poll::Ready(None),
                false => handshake.as_mut().poll(context).map(Some),
            });
            if let Ok(result) = timeout(HANDSHAKE_TIME, step).await {
                return result;
            }
            // A server that is only busy owes the handshake of TLS or its settings, and no firewall is to blame.
            self.report(match self.is_unanswered.get() {
                true => ClientFailure::Unanswered,
                false => ClientFailure::TurnedAway,
            });
            if started.elapsed() >= CONNECT_TIMEOUT || (self.select_other)() {
                return None;
            }
        }
    }

    /// Counts that the request has a connection from `source`. A new one has had this `handshake`. Returns
    /// false if the server was replaced meanwhile, because that must not get a write.
    pub(crate) fn begin(&self, source: SocketAddr, handshake: Option<Duration>) -> bool {
        self.request.set_source(source);
        handshake.inspect(|&time| self.request.count_handshake(time));
        let is_current = self.request.with_lease(|lease| {
            lease.count_connected(handshake);
            lease.time_after_reset().is_none()
        });
        self.request.session.has_deadline.set(false);
        is_current == Some(true)
    }

    pub(crate) const fn needs_proof(&self) -> bool {
        self.fresh.is_some()
    }

    /// Must be awaited after [`Self::begin`] if [`Self::needs_proof`]. The request must then be sent on that
    /// same connection, because another one could lead to a server that has restarted with less data.
    pub(crate) async fn prove<A>(&self) -> Result<(), Outcome<A>> {
        match self.fresh {
            Some(fresh) => self.request.stopwatch.pause(fresh.prove(self)).await,
            None => Ok(()),
        }
    }

    /// Must be polled while the head of the answer is awaited. It is ready if that wait must end. `timer`
    /// begins as `None`.
    pub(crate) fn poll_patience(
        &self,
        context: &mut Context<'_>,
        timer: &mut Option<Pin<Box<Sleep>>>,
        is_repeatable: bool,
    ) -> Poll<Failure> {
        let request = self.request;
        // The time of an upload is the client's.
        if let Some(time) = request
            .settings
            .answer_timeout
            .filter(|_| !request.is_uploading.get())
        {
            request.session.has_deadline.set(true);
            if timer
                .get_or_insert_with(|| Box::pin(sleep(time)))
                .as_mut()
                .poll(context)
                .is_ready()
            {
                return Poll::Ready(Failure::TimedOut);
            }
        }
        if !self.has_lost_server() {
            return Poll::Pending;
        }
        // A read leaves its server as soon as it has another. Any other request follows the table of open
        // connections.
        let may_leave = request.kind == Kind::Read && self.may_repeat && is_repeatable;
        match may_leave && (self.select_other)() {
            true => Poll::Ready(Failure::Lost),
            false => request.poll_cut_off(context).map(|()| Failure::Lost),
        }
    }

    pub(super) fn has_lost_server(&self) -> bool {
        self.request
            .with_lease(|lease| lease.is_down() || lease.time_after_reset().is_some())
            == Some(true)
    }

    /// Counts an attempt that has got no answer.
    pub(crate) fn fail<A>(&self, failure: Failure) -> Outcome<A> {
        self.request.with_lease(|lease| {
            increment(&lease.counters().requests);
            increment(&lease.counters().errors);
            if !failure.proves_unapplied() {
                lease.counters().count_failure(FailureCause::NoAnswer);
            }
        });
        self.request.count_server_time();
        // The repeat of a read may wait for this check.
        if failure.breaks_connection() && self.request.kind == Kind::Read {
            self.report(ClientFailure::TurnedAway);
        }
        failure.into()
    }

    /// Counts the head of an answer to a request for `target`, and returns the failure that it shows.
    pub(crate) fn judge(&self, answer: &Summary, target: &[u8]) -> Option<Failure> {
        let failure = repeat::failure_in_head(answer, target, &self.request.settings.authorities);
        self.request.with_lease(|lease| {
            increment(&lease.counters().requests);
            lease.counters().count_answer(answer.status);
            // The body of a 503 can still make it a refusal.
            if failure.is_none() {
                lease.counters().judge_status(answer.status);
            }
        });
        self.request.count_server_time();
        failure.inspect(|_| self.report(ClientFailure::TurnedAway))
    }

    /// Reads an answer that shows a `failure`. The client gets it if the repeat finds no server. `poll_body`
    /// returns the whole body, or `None` if that has more than [`ERROR_BODY_MAX`].
    pub(crate) async fn read_failure<A>(
        &self,
        answer: A,
        failure: Failure,
        poll_body: impl FnMut(&mut A, &mut Context<'_>) -> Poll<Result<Option<Vec<u8>>, Failure>>,
    ) -> Outcome<A> {
        let outcome = self.read_body(answer, failure, poll_body).await;
        if failure == Failure::Unavailable
            && !matches!(outcome, Outcome::Failed(Failure::Refused, _))
        {
            let status = StatusCode::SERVICE_UNAVAILABLE;
            self.request
                .with_lease(|it| it.counters().judge_status(status));
        }
        outcome
    }

    async fn read_body<A>(
        &self,
        mut answer: A,
        failure: Failure,
        mut poll_body: impl FnMut(&mut A, &mut Context<'_>) -> Poll<Result<Option<Vec<u8>>, Failure>>,
    ) -> Outcome<A> {
        if !self.may_repeat {
            return Outcome::Answered(answer);
        }
        match timeout(
            ERROR_BODY_TIME,
            poll_fn(|context| poll_body(&mut answer, context)),
        )
        .await
        {
            Ok(Ok(Some(body))) if repeat::says_not_leader(&body) => {
                Outcome::Failed(Failure::Refused, Some(Box::new(answer)))
            }
            Ok(Ok(Some(_))) => Outcome::Failed(failure, Some(Box::new(answer))),
            Ok(Err(failure)) => failure.into(),
            Ok(Ok(None)) | Err(_) => Outcome::Answered(answer),
        }
    }

    fn report(&self, failure: ClientFailure) {
        self.request.with_lease(|lease| lease.report(failure));
    }
}
