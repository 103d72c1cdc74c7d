//! The life of a client's connection, from the preface of HTTP/2 on.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use h2::server::{Builder, SendResponse};
use h2::{Reason, RecvStream};
use http::Request;
use tokio::task::spawn_local;
use tokio::time::{Sleep, sleep, timeout};
use tracing::debug;

use super::channel::Channels;
use super::pipe::{Leftovers, Part};
use super::stream::{self, FIXED_COST};
use super::windows::{CONNECTION_WINDOW, STREAMS_MAX};
use crate::message::HEAD_MAX;
use crate::request::{Activity, End, HEAD_TIME, Idleness, Order, Session, Stage};
use crate::service::Holding;
use crate::transport::{ClientStream, Socket};

/// The most streams that a client may cancel within [`CANCEL_PERIOD`] before their answers begin. Each one
/// can start work at a server, although it does not count as open (CVE-2023-44487).
const CANCELS_MAX: u32 = STREAMS_MAX;
const CANCEL_PERIOD: Duration = Duration::from_secs(1);

/// The most streams that a connection starts in one turn. Their memory only counts once their tasks have run.
const ACCEPTS_MAX: usize = 64;

/// The tables of h2 never shrink. They keep this size for each stream that a connection has had at one time.
const TABLE_COST: usize = 2 << 10;

/// The tables for so many streams belong to the fixed cost of a connection.
const FREE_TABLES: usize = 100;

/// How long a connection without streams waits for the client to confirm a GOAWAY. The gRPC library for C
/// and Python reads from an idle connection only every 5 s.
const GOAWAY_TIME: Duration = Duration::from_millis(200);

/// What the streams of a connection share.
struct Streams {
    connection: Rc<Session>,
    channels: Channels,
    /// The start of the period, and the streams that were cancelled in it.
    cancels: Cell<(Instant, u32)>,
    /// The streams that have ended since the client has last taken all bytes. h2 may still have their heads.
    unwritten: Cell<u32>,
    leftovers: Leftovers,
}

/// What a connection does.
enum State {
    Open,
    /// It has sent a GOAWAY, and for this time takes the streams that were on their way.
    Announcing(Pin<Box<Sleep>>),
    /// It ends after its last stream.
    Draining,
    /// It sends its last GOAWAY.
    Closing,
}

struct Connection<'a> {
    session: &'a Session,
    socket: &'a Socket,
    h2: h2::server::Connection<ClientStream<'a>, Part>,
    streams: Rc<Streams>,
    state: State,
    idleness: Idleness,
    /// The window of a stream, as the client knows it.
    window: u32,
    holding: Holding<'a>,
    /// The streams that it has started since h2 has last had no new one.
    burst: usize,
    /// The most streams that h2 has had at one time.
    peak: usize,
}

/// Serves the streams of a connection until it ends. `pending` has the bytes that were already read.
pub(crate) async fn serve(session: &Rc<Session>, socket: &Socket, pending: Vec<u8>) -> End {
    let channels = Channels::new();
    let window = channels.windows.size();
    let handshake = Builder::new()
        .max_concurrent_streams(STREAMS_MAX)
        .max_concurrent_reset_streams(STREAMS_MAX as usize)
        .max_pending_accept_reset_streams(CANCELS_MAX as usize)
        .initial_window_size(window)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_header_list_size(HEAD_MAX as u32)
        .handshake(ClientStream {
            socket,
            pending: pending.into(),
        });
    // A handshake of TLS can end while the agent stops, which then has to wait for the first streams.
    let stopping_since = (session.thread.stage() >= Stage::Holding).then(Instant::now);
    session.activity.set(Activity::Multiplexed(stopping_since));
    let mut handshake = Box::pin(timeout(HEAD_TIME, handshake));
    let handshake = poll_fn(move |context| match session.order() {
        Some(Order::Reset) => Poll::Ready(None),
        _ => handshake.as_mut().poll(context).map(Result::ok),
    });
    let Some(Ok(h2)) = handshake.await else {
        return End::Reset;
    };
    let mut connection = Connection {
        session,
        socket,
        h2,
        streams: Rc::new(Streams {
            connection: Rc::clone(session),
            channels,
            cancels: Cell::new((Instant::now(), 0)),
            unwritten: Cell::new(0),
            leftovers: Leftovers::default(),
        }),
        state: State::Open,
        idleness: Idleness::new(),
        window,
        holding: Holding::new(&session.thread.shared.held, FIXED_COST),
        burst: 0,
        peak: 0,
    };
    poll_fn(|context| connection.poll(context)).await
}

impl Connection<'_> {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<End> {
        let (session, channels) = (self.session, &self.streams.channels);
        channels.windows.update(&mut self.window, |size| {
            self.h2.set_initial_window_size(size)
        });
        if session.thread.shared.descriptors.are_scarce() {
            channels.close_idle();
        }
        loop {
            let must_close = match session.order() {
                Some(Order::Reset) => return Poll::Ready(End::Reset),
                Some(Order::Close) => true,
                None => session.thread.stage() >= Stage::Holding,
            };
            if must_close && matches!(self.state, State::Open) {
                self.h2.graceful_shutdown();
                self.state = State::Announcing(Box::pin(sleep(GOAWAY_TIME)));
            }
            if let State::Announcing(time) = &mut self.state
                && time.as_mut().poll(context).is_ready()
            {
                self.state = State::Draining;
            }
            if self.poll_accept(context).is_ready() {
                return Poll::Ready(End::Linger);
            }
            if !matches!(self.state, State::Draining) || self.h2.has_streams() {
                break;
            }
            self.h2.abrupt_shutdown(Reason::NO_ERROR);
            self.state = State::Closing;
        }
        self.account();
        self.end_if_silent(context);
        Poll::Pending
    }

    /// Starts the new streams. Is ready when the connection has ended.
    fn poll_accept(&mut self, context: &mut Context<'_>) -> Poll<()> {
        for _ in 0..ACCEPTS_MAX {
            let Poll::Ready(next) = self.h2.poll_accept(context) else {
                self.peak = self.peak.max(std::mem::take(&mut self.burst));
                return Poll::Pending;
            };
            self.burst += 1;
            match next {
                Some(Ok((request, respond))) => self.streams.accept(request, respond),
                Some(Err(error)) => {
                    let client = self.session.addresses.get().client;
                    debug!(%client, %error, "a connection for HTTP/2 has failed");
                    return Poll::Ready(());
                }
                None => return Poll::Ready(()),
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }

    fn account(&mut self) {
        let unwritten = &self.streams.unwritten;
        unwritten.update(|it| {
            if self.socket.is_full() {
                it.min(STREAMS_MAX)
            } else {
                0
            }
        });
        let ended = self.streams.leftovers.count().max(unwritten.get() as usize);
        let open = Rc::strong_count(&self.streams) - 1;
        self.streams.channels.windows.streams.set(open as u32);
        self.peak = self.peak.max(open).min(STREAMS_MAX as usize);
        // Only a connection without streams can end for its tables without failing a request.
        let tables = match open {
            0 => self.peak.saturating_sub(FREE_TABLES),
            _ => 0,
        };
        let bytes = (ended * FIXED_COST).max(tables * TABLE_COST);
        self.session
            .hold(&mut self.holding, bytes, self.socket.progress());
    }

    fn end_if_silent(&mut self, context: &mut Context<'_>) {
        let timeout = self.session.settings.borrow().idle_timeout;
        if self.idleness.poll_silence(context, self.socket, timeout) < timeout {
            return;
        }
        self.idleness.restart(self.socket, Instant::now());
        match (&self.state, self.h2.has_streams()) {
            (State::Open, false) => self.session.give(Order::Close),
            (_, true) if self.session.has_stream_with_deadline() => {}
            _ => self.session.give(Order::Reset),
        }
    }
}

impl Streams {
    fn accept(self: &Rc<Self>, request: Request<RecvStream>, mut respond: SendResponse<Part>) {
        // A client can ignore the GOAWAY.
        if self.cancels.get().1 > CANCELS_MAX {
            return respond.send_reset(Reason::REFUSED_STREAM);
        }
        let streams = Rc::clone(self);
        // The future is large, and tokio would copy it several times.
        spawn_local(Box::pin(async move {
            let session = streams.connection.start_stream().await;
            let (channels, leftovers) = (&streams.channels, &streams.leftovers);
            match stream::serve(
                &session,
                &streams.connection,
                channels,
                leftovers,
                request,
                respond,
            )
            .await
            {
                Ok(()) => streams.unwritten.update(|it| it.saturating_add(1)),
                Err(_) => streams.count_cancel(),
            }
            streams.connection.idle_since.set(Instant::now());
        }));
    }

    /// Closes a connection with too many cancelled streams. Its other streams finish, and the client
    /// reconnects, within its limits for connections.
    fn count_cancel(&self) {
        let (start, count) = match self.cancels.get() {
            (start, count) if count > CANCELS_MAX || start.elapsed() < CANCEL_PERIOD => {
                (start, count + 1)
            }
            _ => (Instant::now(), 1),
        };
        self.cancels.set((start, count));
        if count > CANCELS_MAX {
            self.connection.give(Order::Close);
        }
    }
}
