//! Sends a request to one server, and waits for the head of its answer.

use std::future::poll_fn;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use http::request::Parts;
use http::{Request, Response, StatusCode, Version};
use hyper::body::Incoming;
use lb_common::wire::proxy_header::Header;
use lb_engine::ClientFailure;
use lb_engine::retry::CONNECT_TIMEOUT;
use tokio::sync::Notify;
use tokio::task::unconstrained;
use tokio::time::{sleep, timeout};
use tracing::debug;

use crate::answer::Answer;
use crate::classify::Kind;
use crate::counters::increment;
use crate::headers::{self, Wishes};
use crate::repeat::{self, Failure};
use crate::session::Session;
use crate::settings::Settings;
use crate::upload::{Sending, Upload};
use crate::upstream::Upstream;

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
        let session = &self.session;
        if self.wishes.logs_in {
            session.login.set(Some(server));
        }
        let idle = match session.is_private() {
            // A login would be lost with its connection.
            true if session.login.get().is_some() => session.own_upstreams.take(server, Kind::Read),
            _ if terms.needs_new_connection => None,
            true => session.own_upstreams.take(server, self.kind),
            false => session.worker.upstreams.take(server, self.kind),
        };
        let upstream = match idle {
            Some(upstream) => {
                session.with_lease(|lease| lease.count_connected(None));
                Some(upstream)
            }
            None => Box::pin(self.connect(server, terms)).await,
        };
        // The server must not get a write after lb knows that it was replaced.
        let is_current =
            session.with_lease(|lease| lease.time_after_reset().is_none()) == Some(true);
        let Some(mut upstream) = upstream.filter(|_| is_current) else {
            return Outcome::Failed(Failure::Unsent, None);
        };
        upstream.assign(session);
        let result = self.exchange(&mut upstream, terms).await;
        session.with_lease(|lease| {
            let counters = lease.counters();
            increment(&counters.requests);
            match &result {
                Ok(response) => counters.count_answer(response.status()),
                Err(_) => increment(&counters.errors),
            }
        });
        match result {
            Ok(response) if response.status() == StatusCode::SWITCHING_PROTOCOLS => {
                self.upgrade(response, upstream)
            }
            Ok(response) => {
                let mut response = response.map(|body| Answer::new(body, upstream));
                *response.version_mut() = Version::HTTP_11;
                headers::prepare_answer(response.headers_mut());
                let (uri, servers) = (&self.head.uri, &self.settings.authorities);
                match repeat::failure_in_head(response.status(), response.headers(), uri, servers) {
                    Some(failure) => Box::pin(self.read_failure(response, failure, terms)).await,
                    None => Outcome::Answered(response),
                }
            }
            Err(_) if !upstream.has_sent && self.upload.is_repeatable() => {
                Outcome::Failed(Failure::Unsent, None)
            }
            Err(failure) => Outcome::Failed(failure, None),
        }
    }

    async fn connect(&self, server: SocketAddr, terms: Terms<'_>) -> Option<Box<Upstream>> {
        let (session, started) = (&self.session, Instant::now());
        let addresses = session.addresses.get();
        let header = self
            .settings
            .send_proxy
            .map(|version| Header::new(version, addresses.client, addresses.destination));
        let mut connecting = pin!(Upstream::connect(
            server,
            header.as_ref().map_or(&[], Header::as_bytes)
        ));
        let report = |failure| session.with_lease(|lease| lease.report(failure));
        loop {
            let step = poll_fn(|context| match self.has_lost_server() {
                true => Poll::Ready(None),
                false => connecting.as_mut().poll(context).map(Some),
            });
            match timeout(HANDSHAKE_TIME, step).await {
                Ok(Some(Ok(upstream))) => {
                    session.with_lease(|lease| lease.count_connected(Some(started.elapsed())));
                    session.worker.start_sweep();
                    return Some(upstream);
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
                    return None;
                }
                Ok(None) => return None,
                Err(_) => {
                    report(ClientFailure::Unanswered);
                    if started.elapsed() >= CONNECT_TIMEOUT || (terms.select_other)() {
                        return None;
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
        let mut request = Request::new(self.upload.send(gate));
        *request.method_mut() = self.head.method.clone();
        *request.uri_mut() = self.head.uri.clone();
        *request.version_mut() = self.head.version;
        *request.headers_mut() = self.head.headers.clone();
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
        let mut deadline = None;
        poll_fn(|context| {
            upstream.drive(context);
            // Only `drive` completes it, so a waker would just cause a needless turn.
            match response
                .as_mut()
                .poll(&mut Context::from_waker(Waker::noop()))
            {
                Poll::Ready(response) => return Poll::Ready(response.map_err(|_| Failure::Closed)),
                // hyper only rejects a request that it has not taken when the connection is dropped.
                Poll::Pending if upstream.has_ended() && !upstream.has_sent => {
                    return Poll::Ready(Err(Failure::Closed));
                }
                Poll::Pending => {}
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
        .await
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
            _ if repeat::says_not_leader(&response.body().buffered) => {
                Outcome::Failed(Failure::Refused, Some(Box::new(response)))
            }
            _ => Outcome::Failed(failure, Some(Box::new(response))),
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
