//! Sends a request to one server, and waits for the head of its answer.

use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use http::request::Parts;
use http::{Method, Request, Response, StatusCode, Version};
use hyper::body::Incoming;
use lb_common::wire::proxy_header::Header;
use lb_engine::ClientFailure;
use lb_engine::retry::CONNECT_TIMEOUT;
use tokio::sync::Notify;
use tokio::task::unconstrained;
use tokio::time::{sleep, timeout};
use tracing::debug;

use crate::answer::{Answer, OwnError};
use crate::classify::Kind;
use crate::counters::increment;
use crate::grpc;
use crate::headers::{self, Wishes};
use crate::repeat::{self, Failure};
use crate::session::Session;
use crate::settings::Settings;
use crate::source::Source;
use crate::upload::{Sending, Upload};
use crate::upstream::{Reuse, Upstream};

/// Time that a server has to accept a connection before another one is tried.
const HANDSHAKE_TIME: Duration = Duration::from_secs(1);

/// How long a body waits for the server's `100 Continue`. curl waits as long.
const CONTINUE_TIME: Duration = Duration::from_secs(1);

/// An answer that may cause a repeat is read up to this size and for this time. A larger or slower one
/// goes to the client.
const ERROR_BODY_MAX: usize = 64 << 10;
const ERROR_BODY_TIME: Duration = Duration::from_secs(1);

/// A request, as all its attempts send it.
pub(crate) struct Message {
    pub(crate) session: Rc<Session>,
    pub(crate) settings: Arc<Settings>,
    pub(crate) head: Parts,
    pub(crate) wishes: Wishes,
    pub(crate) kind: Kind,
    pub(crate) upload: Upload,
}

/// How an attempt has ended.
#[expect(
    clippy::large_enum_variant,
    reason = "the large variant is the usual one"
)]
pub(crate) enum Outcome {
    Answered(Response<Answer>),
    /// With the complete answer, if there is one.
    Failed(Failure, Option<Box<Response<Answer>>>),
}

/// What the request as a whole allows.
#[derive(Clone, Copy)]
pub(crate) struct Terms<'a> {
    pub(crate) may_repeat: bool,
    pub(crate) needs_new_connection: bool,
    /// Selects the server for the next attempt. Returns false if no other one is available now.
    pub(crate) select_other: &'a dyn Fn() -> bool,
}

impl Message {
    /// Sends the request to the server of the session's lease.
    pub(crate) async fn send(&self, server: SocketAddr, terms: Terms<'_>) -> Outcome {
        match &self.session.channels {
            Some(channels) => self.send_stream(channels, server, terms).await,
            None => self.send_request(server, terms).await,
        }
    }

    /// Sends it in HTTP/1.
    async fn send_request(&self, server: SocketAddr, terms: Terms<'_>) -> Outcome {
        let session = &self.session;
        if self.wishes.logs_in {
            session.login.set(Some(server));
        }
        let upstream = match self.take_idle(server, terms) {
            Some(upstream) => {
                session.with_lease(|lease| lease.count_connected(None));
                Ok(upstream)
            }
            None => {
                let open = async |header: &[u8]| Upstream::connect(server, header).await;
                let connected = Box::pin(self.connect(server, terms, open)).await;
                connected.inspect(|_| session.worker.start_sweep())
            }
        };
        let mut upstream = match self.unless_replaced(upstream) {
            Ok(upstream) => upstream,
            Err(failure) => return Outcome::Failed(failure, None),
        };
        upstream.assign(session);
        match self.exchange(&mut upstream, terms).await {
            Ok(response) if response.status() == StatusCode::SWITCHING_PROTOCOLS => {
                self.upgrade(response, upstream)
            }
            Ok(response) => {
                let failure = self.find_failure(&response);
                upstream.restrict(self.reuse_after(response.status(), failure));
                let mut response =
                    response.map(|body| Answer::new(Source::Http1(body), Some(upstream)));
                *response.version_mut() = Version::HTTP_11;
                headers::prepare_answer(response.headers_mut());
                self.judge(response, failure, terms).await
            }
            Err(failure) => {
                let is_unsent = !upstream.has_sent && self.upload.is_repeatable();
                if upstream.has_spoken_http2() {
                    return Outcome::Answered(OwnError::ONLY_HTTP2.to_response());
                }
                Outcome::Failed(if is_unsent { Failure::Unsent } else { failure }, None)
            }
        }
    }

    /// Returns an idle connection to the server that the request may use. The client's own come first.
    fn take_idle(&self, server: SocketAddr, terms: Terms<'_>) -> Option<Box<Upstream>> {
        let session = &self.session;
        // A login would be lost with its connection.
        if session.login.get().is_some() {
            return session.own_upstreams.take(server, Kind::Read);
        }
        if terms.needs_new_connection {
            return None;
        }
        // A read that cannot be repeated must not meet the server's FIN either.
        let kind = match terms.may_repeat {
            true => self.kind,
            false => Kind::Write,
        };
        match session.own_upstreams.take(server, kind) {
            None if !session.is_private() => session.worker.upstreams.take(server, kind),
            own => own,
        }
    }

    /// Returns which requests may follow on the connection that has carried this one.
    ///
    /// A server can answer without reading the body, and then takes that body for the start of the next
    /// request. Nothing on the connection shows that.
    fn reuse_after(&self, status: StatusCode, failure: Option<Failure>) -> Reuse {
        if !self.upload.has_body() {
            return match self.session.is_private() {
                true => Reuse::SameClient,
                false => Reuse::AnyClient,
            };
        }
        // A login with NTLM passes through the status 401, and ends with its connection.
        let is_rejected =
            matches!(status.as_u16(), 401 | 403 | 405 | 413) && self.session.login.get().is_none();
        let is_body_unusual = matches!(
            self.head.method,
            Method::GET | Method::HEAD | Method::OPTIONS | Method::DELETE
        );
        // After a failure, `lb` itself may send the next request.
        match failure.is_some() || is_rejected || is_body_unusual {
            true => Reuse::Never,
            false => Reuse::SameClient,
        }
    }

    /// Drops a connection if its server was replaced meanwhile, because that must not get a write.
    pub(crate) fn unless_replaced<T>(&self, connection: Result<T, Failure>) -> Result<T, Failure> {
        match self.session.with_lease(|lease| lease.time_after_reset()) {
            Some(None) => connection,
            _ => Err(Failure::Unsent),
        }
    }

    /// Returns the failure that the head of a server's answer shows.
    pub(crate) fn find_failure<B>(&self, response: &Response<B>) -> Option<Failure> {
        let (uri, servers) = (&self.head.uri, &self.settings.authorities);
        let status = grpc::effective_status(response);
        repeat::failure_in_head(status, response.headers(), uri, servers)
    }

    /// Returns the outcome of an answer. `failure` is the result of [`Self::find_failure`].
    pub(crate) async fn judge(
        &self,
        response: Response<Answer>,
        failure: Option<Failure>,
        terms: Terms<'_>,
    ) -> Outcome {
        match failure {
            Some(failure) => Box::pin(self.read_failure(response, failure, terms)).await,
            None => Outcome::Answered(response),
        }
    }

    /// Returns the connection that `open` makes. That gets the header of the PROXY protocol, if any.
    pub(crate) async fn connect<T>(
        &self,
        server: SocketAddr,
        terms: Terms<'_>,
        open: impl AsyncFnOnce(&[u8]) -> io::Result<T>,
    ) -> Result<T, Failure> {
        let (session, started) = (&self.session, Instant::now());
        let addresses = session.addresses.get();
        let header = self
            .settings
            .send_proxy
            .map(|version| Header::new(version, addresses.client, addresses.destination));
        let mut connecting = pin!(open(header.as_ref().map_or(&[], Header::as_bytes)));
        let report = |failure| session.with_lease(|lease| lease.report(failure));
        loop {
            let step = poll_fn(|context| match self.has_lost_server() {
                true => Poll::Ready(None),
                false => connecting.as_mut().poll(context).map(Some),
            });
            match timeout(HANDSHAKE_TIME, step).await {
                Ok(Some(Ok(connection))) => {
                    session.with_lease(|lease| lease.count_connected(Some(started.elapsed())));
                    return Ok(connection);
                }
                Ok(Some(Err(error))) if error.kind() == ErrorKind::InvalidData => {
                    return Err(Failure::NoHttp2);
                }
                Ok(Some(Err(error))) => {
                    debug!(%server, %error, "cannot connect to a server for a request");
                    use ErrorKind::{
                        ConnectionRefused, ConnectionReset, HostUnreachable, NetworkUnreachable,
                    };
                    // Other errors mean that this host lacks ports or descriptors.
                    if matches!(
                        error.kind(),
                        ConnectionRefused | ConnectionReset | HostUnreachable | NetworkUnreachable
                    ) {
                        report(ClientFailure::Refused);
                    }
                    return Err(Failure::Unsent);
                }
                Ok(None) => return Err(Failure::Unsent),
                Err(_) => {
                    report(ClientFailure::Unanswered);
                    if started.elapsed() >= CONNECT_TIMEOUT || (terms.select_other)() {
                        return Err(Failure::Unsent);
                    }
                }
            }
        }
    }

    fn has_lost_server(&self) -> bool {
        self.session
            .with_lease(|lease| lease.is_down() || lease.time_after_reset().is_some())
            == Some(true)
    }

    /// Returns a copy of the head, without its version.
    pub(crate) fn to_head(&self) -> Request<()> {
        let mut head = Request::new(());
        *head.method_mut() = self.head.method.clone();
        *head.uri_mut() = self.head.uri.clone();
        *head.headers_mut() = self.head.headers.clone();
        head
    }

    fn to_request(&self) -> Request<Sending> {
        let is_invited = self
            .wishes
            .expects_continue
            .then(|| Arc::new(Notify::new()));
        // Until then, the client keeps its body, and so a request of any size can be repeated.
        let gate = is_invited.clone().map(|is_invited| {
            Box::pin(async move { drop(timeout(CONTINUE_TIME, is_invited.notified()).await) })
                as Pin<Box<dyn Future<Output = ()>>>
        });
        let mut request = self.to_head().map(|()| self.upload.send(gate));
        *request.version_mut() = self.head.version;
        if let Some(is_invited) = is_invited {
            hyper::ext::on_informational(&mut request, move |answer| {
                if answer.status() == StatusCode::CONTINUE {
                    is_invited.notify_one();
                }
            });
        }
        request
    }

    async fn exchange(
        &self,
        upstream: &mut Upstream,
        terms: Terms<'_>,
    ) -> Result<Response<Incoming>, Failure> {
        let mut response = pin!(unconstrained(
            upstream.sender.send_request(self.to_request())
        ));
        self.await_head(terms, |context| {
            upstream.drive(context);
            // Only `drive` completes it, so a waker would just cause a needless turn.
            match response
                .as_mut()
                .poll(&mut Context::from_waker(Waker::noop()))
            {
                Poll::Ready(response) => Poll::Ready(response.map_err(|_| Failure::Closed)),
                // hyper only rejects a request that it has not taken when the connection is dropped.
                Poll::Pending if upstream.has_ended() && !upstream.has_sent => {
                    Poll::Ready(Err(Failure::Closed))
                }
                Poll::Pending => Poll::Pending,
            }
        })
        .await
    }

    /// Waits for the head of the answer while the server has time, and counts the attempt.
    pub(crate) async fn await_head<B>(
        &self,
        terms: Terms<'_>,
        mut poll_head: impl FnMut(&mut Context<'_>) -> Poll<Result<Response<B>, Failure>>,
    ) -> Result<Response<B>, Failure> {
        let mut deadline = None;
        let result = poll_fn(|context| {
            if let Poll::Ready(result) = poll_head(context) {
                return Poll::Ready(result);
            }
            // The time of an upload is the client's.
            if let Some(time) = self
                .settings
                .answer_timeout
                .filter(|_| !self.session.is_uploading.get())
                && deadline
                    .get_or_insert_with(|| Box::pin(sleep(time)))
                    .as_mut()
                    .poll(context)
                    .is_ready()
            {
                return Poll::Ready(Err(Failure::TimedOut));
            }
            self.poll_lost(context, terms).map(|()| Err(Failure::Lost))
        })
        .await;
        self.session.with_lease(|lease| {
            let counters = lease.counters();
            increment(&counters.requests);
            match &result {
                Ok(response) => counters.count_answer(grpc::effective_status(response)),
                Err(_) => increment(&counters.errors),
            }
        });
        result
    }

    /// A read leaves its server as soon as it has another. Any other request follows the table of open
    /// connections.
    fn poll_lost(&self, context: &mut Context<'_>, terms: Terms<'_>) -> Poll<()> {
        if !self.has_lost_server() {
            return Poll::Pending;
        }
        let may_leave = self.kind == Kind::Read && terms.may_repeat && self.upload.is_repeatable();
        match may_leave && (terms.select_other)() {
            true => Poll::Ready(()),
            false => self.session.poll_cut_off(context),
        }
    }

    /// Reads an answer that may cause a repeat. The client gets it if the repeat finds no server.
    async fn read_failure(
        &self,
        mut response: Response<Answer>,
        failure: Failure,
        terms: Terms<'_>,
    ) -> Outcome {
        self.session
            .with_lease(|lease| lease.report(ClientFailure::TurnedAway));
        if !terms.may_repeat {
            return Outcome::Answered(response);
        }
        let reading = poll_fn(|context| response.body_mut().poll_buffer(context, ERROR_BODY_MAX));
        match timeout(ERROR_BODY_TIME, reading).await {
            Ok(Err(_)) => Outcome::Failed(Failure::Closed, None),
            _ if !response.body().is_complete() => Outcome::Answered(response),
            _ => {
                // The next attempt takes over the body of the request.
                response.body_mut().upload = None;
                let is_refusal = repeat::says_not_leader(&response.body().buffered);
                let failure = if is_refusal {
                    Failure::Refused
                } else {
                    failure
                };
                Outcome::Failed(failure, Some(Box::new(response)))
            }
        }
    }

    fn upgrade(&self, response: Response<Incoming>, upstream: Box<Upstream>) -> Outcome {
        if !self.wishes.is_upgrade {
            return Outcome::Failed(Failure::Closed, None);
        }
        let lease = self.session.set_lease(None);
        self.session
            .upgraded
            .replace(lease.map(|lease| (upstream, lease)));
        Outcome::Answered(response.map(|_| Answer::default()))
    }
}
