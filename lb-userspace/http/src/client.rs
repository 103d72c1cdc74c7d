//! The life of a client's connection.
//!
//! hyper only runs while requests arrive. In between, the connection is parked: it is a socket without
//! buffers, which the next agent can take over.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use lb_common::tables::verdict::Reason;
use lb_common::wire::proxy_header::{self, ParseError};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::TcpStream;
use tokio::task::unconstrained;
use tokio::time::{sleep, sleep_until, timeout, timeout_at};

use crate::answer::OwnError;
use crate::client_io::{BUFFER_MAX, ClientIo, reset_on_close};
use crate::counters::increment;
use crate::session::{Order, Phase, Session};
use crate::source::Source;
use crate::worker::Stage;
use crate::{Addresses, Client, Tunnel, forward, http2};

/// The largest head of a request.
pub(crate) const HEAD_MAX: usize = 64 << 10;

/// Time for the head of a request, from when a part of it is first found at parking.
pub(crate) const HEAD_TIME: Duration = Duration::from_secs(10);

/// Time that another balancer has to send its header of the PROXY protocol.
const PROXY_HEADER_TIME: Duration = Duration::from_secs(5);

/// A connection is parked after it has had no request for between this time and twice this time.
const PARK_TIME: Duration = Duration::from_millis(500);

/// A FIN does not show whether a client has given up, or still reads. If it follows the request within this
/// time, it is taken for the end of the request.
const HALF_CLOSE_TIME: Duration = Duration::from_millis(200);

/// How long the rest of a request is read after the last answer. A RST could destroy that answer.
const LINGER_TIME: Duration = Duration::from_secs(5);

/// How a connection leaves this crate.
pub(crate) enum End {
    /// With a FIN, because the client has sent all that it will send.
    Close,
    /// With a FIN, after what the client still sends.
    Linger,
    /// The same, after an answer of `lb`.
    Reject(OwnError),
    Reset,
    /// To the proxy, after the status 101.
    Upgrade,
    /// To the next agent.
    Keep,
    /// It does not leave, but goes on in HTTP/2.
    Http2,
}

struct Connection<'a> {
    session: &'a Rc<Session>,
    stream: TcpStream,
    pending: Vec<u8>,
    needs_header: bool,
    is_counted: bool,
    /// When the head that is in `pending` was found to be incomplete.
    head_since: Option<Instant>,
}

/// Serves a connection until it ends.
pub(crate) async fn serve(session: &Rc<Session>, client: Client) -> io::Result<()> {
    let Client {
        socket,
        pending,
        needs_header,
        is_counted,
        ..
    } = client;
    let stream = TcpStream::from_std(socket.into())?;
    let mut connection = Connection {
        session,
        stream,
        pending,
        needs_header,
        is_counted,
        head_since: None,
    };
    let end = connection.run().await;
    session.is_ending.set(true);
    Box::pin(connection.finish(end)).await
}

impl Connection<'_> {
    async fn run(&mut self) -> End {
        let (session, is_new) = (self.session, !self.is_counted);
        let _place = match unless_ordered(session, self.admit()).await {
            Ok(Ok(place)) => place,
            Ok(Err(end)) | Err(end) => return end,
        };
        // The request of a new connection usually follows at once.
        let mut expects_bytes = is_new || !self.pending.is_empty();
        loop {
            if !std::mem::take(&mut expects_bytes)
                && let Ok(Some(end)) | Err(end) = unless_ordered(session, self.park()).await
            {
                return end;
            }
            match Box::pin(self.serve_requests()).await {
                Some(End::Http2) => return Box::pin(self.serve_streams()).await,
                Some(end) => return end,
                None => {}
            }
        }
    }

    async fn serve_streams(&mut self) -> End {
        let io = ClientIo {
            pending: std::mem::take(&mut self.pending).into(),
            reader: self.stream.split().0,
            session: self.session,
            is_new: false,
            speaks_http1: false,
        };
        let end = http2::serve(self.session, io).await;
        self.session.is_multiplexed.set(false);
        self.session.phase.set(Phase::Idle);
        end
    }

    /// Returns the connection's place within the limits.
    async fn admit(&mut self) -> Result<Box<dyn Send>, End> {
        let (session, shared) = (self.session, &self.session.worker.shared);
        let reject = |reason, end| {
            shared.balancer.reject(&session.addresses.get(), reason);
            end
        };
        if self.needs_header {
            let read = Box::pin(timeout(PROXY_HEADER_TIME, self.read_proxy_header())).await;
            read.unwrap_or(Err(Reason::Truncated))
                .map_err(|reason| reject(reason, End::Reset))?;
        }
        let deadline = session.started.get() + session.settings.borrow().queue_timeout;
        loop {
            let is_counted = std::mem::replace(&mut self.is_counted, true);
            let admitted = shared.balancer.admit(&session.addresses.get(), is_counted);
            if matches!(&admitted, Err(refusal) if refusal.reason.can_wait()) {
                session.settings.borrow().state.needs_room.notify_one();
            }
            match admitted {
                Ok(place) => return Ok(place),
                // A reload can also make room.
                Err(refusal) if refusal.can_wait && Instant::now() < deadline => {
                    let next = deadline.min(Instant::now() + PARK_TIME);
                    let _ = Box::pin(timeout_at(next.into(), shared.room.notified())).await;
                }
                Err(refusal) if refusal.reason.can_wait() => {
                    return Err(reject(refusal.reason, End::Reject(OwnError::FULL)));
                }
                Err(refusal) => return Err(reject(refusal.reason, End::Reset)),
            }
        }
    }

    async fn read_proxy_header(&mut self) -> Result<(), Reason> {
        // hyper only recognizes the preface of HTTP/2 if a read does not divide it.
        self.pending.reserve(1024);
        let header = loop {
            match proxy_header::parse(&self.pending) {
                Ok(header) => break header,
                Err(ParseError::Invalid) => return Err(Reason::Malformed),
                Err(ParseError::Incomplete) => {
                    match self.stream.read_buf(&mut self.pending).await {
                        Ok(1..) => {}
                        Ok(0) | Err(_) => return Err(Reason::Truncated),
                    }
                }
            }
        };
        self.pending.drain(..header.length);
        self.needs_header = false;
        if let Some((address, destination)) = header.addresses {
            let (source, listen) = (
                address.ip().to_canonical(),
                self.session.addresses.get().listen,
            );
            let client = SocketAddr::new(source, address.port());
            self.session.addresses.set(Addresses {
                client,
                source,
                listen,
                destination,
            });
        }
        Ok(())
    }

    /// Waits for further bytes. Returns the end of the connection if it must end instead.
    async fn park(&mut self) -> Option<End> {
        let (deadline, end) = match self.head_since {
            Some(since) => (since + HEAD_TIME, End::Reject(OwnError::SLOW_HEAD)),
            None => (
                Instant::now() + self.session.settings.borrow().idle_timeout,
                End::Close,
            ),
        };
        let mut expiry = pin!(sleep_until(deadline.into()));
        let state = Arc::clone(&self.session.settings.borrow().state);
        let mut needs_room = pin!(state.needs_room.notified());
        let is_idle = self.head_since.is_none();
        // Bytes that trickle in must not postpone the deadline.
        let is_readable = Instant::now() < deadline
            && poll_fn(|context| match self.stream.poll_read_ready(context) {
                Poll::Ready(_) => Poll::Ready(true),
                Poll::Pending if is_idle && needs_room.as_mut().poll(context).is_ready() => {
                    Poll::Ready(false)
                }
                Poll::Pending => expiry.as_mut().poll(context).map(|()| false),
            })
            .await;
        (!is_readable).then_some(end)
    }

    /// Runs hyper. Returns `None` if the connection is to be parked.
    async fn serve_requests(&mut self) -> Option<End> {
        let (session, first) = (self.session, self.session.started.get());
        let (reader, writer) = self.stream.split();
        let socket: &TcpStream = writer.as_ref();
        let io = ClientIo {
            pending: std::mem::take(&mut self.pending).into(),
            reader,
            session,
            is_new: true,
            speaks_http1: true,
        };
        let service = service_fn(|request: http::Request<_>| {
            forward::serve(session, request.map(Source::Http1))
        });
        let mut builder = http1::Builder::new();
        builder
            .half_close(true)
            .auto_date_header(false)
            .max_buf_size(BUFFER_MAX)
            .max_header_size(HEAD_MAX);
        let mut hyper = builder.serve_connection(TokioIo::new(io), service);
        // No urgent data is registered, so this only reports a FIN or a RST, even behind unread bytes.
        let (mut fin, mut has_fin) = (pin!(socket.ready(Interest::PRIORITY)), false);
        let mut tick = pin!(sleep(PARK_TIME));
        let (mut last_started, mut last_active) = (first, Instant::now());
        let mut is_new = true;
        let end = poll_fn(|context| {
            // Both futures keep the waker, and looking at their state costs less than polling them.
            let is_first = std::mem::take(&mut is_new);
            let may_have_fin = || is_first || socket.try_io(Interest::PRIORITY, || Ok(())).is_ok();
            if !has_fin && may_have_fin() && poll_now(fin.as_mut(), context) {
                has_fin = true;
                if has_given_up(session, socket) {
                    return Poll::Ready(Some(End::Reset));
                }
            }
            let must_pause =
                || session.order.get().is_some() || session.worker.stage.get() != Stage::Serving;
            let is_pausing = || {
                must_pause() && session.is_between_requests() && session.upgraded.borrow().is_none()
            };
            if session.order.get() == Some(Order::Reset) {
                return Poll::Ready(Some(End::Reset));
            }
            if is_pausing() {
                return Poll::Ready(None);
            }
            if let Poll::Ready(result) = Pin::new(&mut hyper).poll(context) {
                return Poll::Ready(Some(end_after(session, result)));
            }
            if session.phase.get() == Phase::Answering
                && (session.worker.stage.get() == Stage::Stopping
                    || session.poll_cut_off(context).is_ready())
            {
                return Poll::Ready(Some(End::Reset));
            }
            let may_tick = is_first || tick.is_elapsed();
            while may_tick && poll_now(tick.as_mut(), context) {
                let now = Instant::now();
                if session.has_moved_bytes.take() {
                    last_active = now;
                }
                let has_new_request = std::mem::replace(&mut last_started, session.started.get())
                    != session.started.get();
                if session.is_between_requests() && !has_new_request {
                    return Poll::Ready(None);
                }
                let idle_timeout = session.settings.borrow().idle_timeout;
                if now - last_active >= idle_timeout && !session.is_waiting() {
                    return Poll::Ready(Some(End::Reset));
                }
                // Long polls and streams need fewer ticks.
                let pause = (session.started.get().elapsed() / 4)
                    .min(idle_timeout / 8)
                    .min(HEAD_TIME);
                tick.as_mut().reset((now + pause.max(PARK_TIME)).into());
            }
            if is_pausing() {
                Poll::Ready(None)
            } else {
                Poll::Pending
            }
        })
        .await;
        let parts = hyper.into_parts();
        self.pending = [parts.read_buf, parts.io.into_inner().pending].concat();
        // Some clients send an empty line after a body.
        if end.is_none() && self.pending.trim_ascii().is_empty() {
            self.pending = Vec::new();
        }
        let since = self.head_since.filter(|_| session.started.get() == first);
        self.head_since = (!self.pending.is_empty()).then(|| since.unwrap_or_else(Instant::now));
        end
    }

    async fn finish(mut self, end: End) -> io::Result<()> {
        let session = self.session;
        match end {
            End::Reset if session.vip.is_some() => session
                .worker
                .shared
                .balancer
                .prepare_reset(self.stream.as_fd()),
            End::Reset | End::Http2 => {}
            End::Close => reset_on_close(&self.stream, false),
            End::Linger => self.linger(&[]).await?,
            End::Reject(error) => {
                count_own_answer(session, error.status);
                self.linger(&error.to_bytes()).await?;
            }
            End::Keep => session.worker.keep(self.into_client()?),
            End::Upgrade => {
                if let Some((upstream, lease)) = session.upgraded.take() {
                    let (server, from_server) = upstream.into_socket()?;
                    lease.relay(Tunnel {
                        client: self.into_client()?,
                        server,
                        from_server,
                    });
                }
            }
        }
        Ok(())
    }

    async fn linger(&mut self, answer: &[u8]) -> io::Result<()> {
        reset_on_close(&self.stream, false);
        let lingering = async {
            self.stream.write_all(answer).await?;
            self.stream.shutdown().await?;
            tokio::io::copy(&mut self.stream, &mut tokio::io::sink()).await
        };
        timeout(LINGER_TIME, lingering).await?.map(drop)
    }

    fn into_client(self) -> io::Result<Client> {
        Ok(Client {
            socket: self.stream.into_std()?.into(),
            addresses: self.session.addresses.get(),
            vip: self.session.vip,
            pending: self.pending,
            needs_header: self.needs_header,
            is_counted: self.is_counted,
        })
    }
}

/// Runs `work` for a connection without a request, unless the connection must end or wait for the next
/// agent.
async fn unless_ordered<T>(session: &Session, work: impl Future<Output = T>) -> Result<T, End> {
    let mut work = pin!(work);
    poll_fn(
        |context| match (session.order.get(), session.worker.stage.get()) {
            (Some(Order::Reset), _) => Poll::Ready(Err(End::Reset)),
            (Some(Order::Close), _) => Poll::Ready(Err(End::Close)),
            (None, Stage::Stopping) => Poll::Ready(Err(End::Keep)),
            (None, Stage::Holding) => Poll::Pending,
            (None, Stage::Serving) => work.as_mut().poll(context).map(Ok),
        },
    )
    .await
}

/// Returns true if `future` is ready, even if the task has used up its turn. Otherwise, it keeps the waker.
fn poll_now(future: Pin<&mut impl Future>, context: &mut Context<'_>) -> bool {
    pin!(unconstrained(future)).poll(context).is_ready()
}

/// Returns true if the FIN or RST that has just arrived means that the client reads no answer.
fn has_given_up(session: &Session, socket: &TcpStream) -> bool {
    // A FIN behind a body that is being read is the end of that body.
    let is_reading = session.is_uploading.get() && !session.has_waited.get();
    let is_late = session.last_spoken.get().elapsed() > HALF_CLOSE_TIME && !is_reading;
    session.phase.get() != Phase::Idle && (is_late || socket.peer_addr().is_err())
}

/// Returns what follows after hyper has ended.
fn end_after(session: &Session, result: hyper::Result<()>) -> End {
    match result {
        Ok(()) if session.upgraded.borrow().is_some() => End::Upgrade,
        Ok(()) if session.is_uploading.get() => End::Linger,
        Ok(()) => End::Close,
        Err(error) if error.is_parse_version_h2() => End::Http2,
        // hyper has answered it.
        Err(error) if error.is_parse() => {
            count_own_answer(session, http::StatusCode::BAD_REQUEST);
            End::Linger
        }
        // A FIN could make a cut answer look complete.
        Err(_) => End::Reset,
    }
}

fn count_own_answer(session: &Session, status: http::StatusCode) {
    let counters = &session.settings.borrow().state.counters;
    increment(&counters.requests);
    increment(&counters.errors);
    counters.count_answer(status);
}
