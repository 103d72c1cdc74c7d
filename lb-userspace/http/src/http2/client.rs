//! The life of a client's connection, from the preface of HTTP/2 on.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::{Duration, Instant};

use bytes::Bytes;
use h2::server::{Builder, SendResponse};
use h2::{Reason, RecvStream};
use http::Request;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::{CONNECTION_WINDOW, Channels, STREAM_WINDOW, stream};
use crate::client::{End, HEAD_MAX, HEAD_TIME};
use crate::client_io::{BUFFER_MAX, ClientIo};
use crate::session::{Order, Session, own_waker};
use crate::worker::{Registered, Stage};

/// The most open streams of a connection.
const STREAMS_MAX: u32 = 1000;

/// The most streams that a client may cancel within [`CANCEL_PERIOD`] before their answers begin. Each one
/// can start work at a server, although it does not count as open (CVE-2023-44487).
const CANCELS_MAX: u32 = STREAMS_MAX;
const CANCEL_PERIOD: Duration = Duration::from_secs(1);

/// How long a connection without streams waits for the client to confirm a GOAWAY. The gRPC library for C
/// and Python reads from an idle connection only every 5 s.
const GOAWAY_TIME: Duration = Duration::from_millis(200);

/// What the streams of a connection share.
struct Streams {
    connection: Rc<Session>,
    channels: Rc<Channels>,
    /// The start of the period, and the streams that were cancelled in it.
    cancels: Cell<(Instant, u32)>,
}

/// What a connection does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Open,
    /// It has sent a GOAWAY, and still takes the streams that were on their way.
    Announcing,
    /// It ends after its last stream.
    Draining,
    /// It sends its last GOAWAY.
    Closing,
}

/// Serves the streams of a connection until it ends.
pub(crate) async fn serve(session: &Rc<Session>, io: ClientIo<'_>) -> End {
    let handshake = Builder::new()
        .max_concurrent_streams(STREAMS_MAX)
        .max_concurrent_reset_streams(STREAMS_MAX as usize)
        .max_pending_accept_reset_streams(CANCELS_MAX as usize)
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_header_list_size(HEAD_MAX as u32)
        .max_send_buffer_size(BUFFER_MAX)
        .handshake(io);
    let Ok(Ok(mut connection)) = timeout(HEAD_TIME, handshake).await else {
        return End::Reset;
    };
    session.is_multiplexed.set(true);
    let streams = Rc::new(Streams {
        connection: Rc::clone(session),
        channels: Rc::default(),
        cancels: Cell::new((Instant::now(), 0)),
    });
    let idle_timeout = || session.settings.borrow().idle_timeout;
    let (mut state, mut last_active) = (State::Open, Instant::now());
    let mut tick = pin!(sleep(Duration::ZERO));
    poll_fn(|context| {
        loop {
            while tick.as_mut().poll(context).is_ready() {
                let now = Instant::now();
                if state == State::Announcing {
                    state = State::Draining;
                }
                if session.has_moved_bytes.take() {
                    last_active = now;
                } else if now - last_active >= idle_timeout() {
                    last_active = now;
                    match (state, connection.has_streams()) {
                        (State::Open, false) => session.give(Order::Close),
                        (_, true) if streams.has_waiting() => {}
                        _ => session.give(Order::Reset),
                    }
                }
                let pause = (idle_timeout() / 8).clamp(GOAWAY_TIME, HEAD_TIME);
                tick.as_mut().reset((now + pause).into());
            }
            let must_close = match session.order.get() {
                Some(Order::Reset) => return Poll::Ready(End::Reset),
                Some(Order::Close) => true,
                None => session.worker.stage.get() != Stage::Serving,
            };
            if state == State::Open && must_close {
                connection.graceful_shutdown();
                state = State::Announcing;
                tick.as_mut().reset((Instant::now() + GOAWAY_TIME).into());
                continue;
            }
            while let Poll::Ready(next) = connection.poll_accept(context) {
                match next {
                    Some(Ok((request, respond))) => streams.accept(request, respond),
                    Some(Err(error)) => {
                        let client = session.addresses.get().client;
                        debug!(%client, %error, "a connection for HTTP/2 has failed");
                        return Poll::Ready(End::Linger);
                    }
                    None => return Poll::Ready(End::Linger),
                }
            }
            if state != State::Draining || connection.has_streams() {
                return Poll::Pending;
            }
            connection.abrupt_shutdown(Reason::NO_ERROR);
            state = State::Closing;
        }
    })
    .await
}

impl Streams {
    fn accept(self: &Rc<Self>, request: Request<RecvStream>, mut respond: SendResponse<Bytes>) {
        // A client can ignore the GOAWAY.
        if self.cancels.get().1 > CANCELS_MAX {
            return respond.send_reset(Reason::REFUSED_STREAM);
        }
        let streams = Rc::clone(self);
        // The future is large, and tokio would copy it several times.
        spawn_local(Box::pin(async move {
            let channels = Rc::clone(&streams.channels);
            let session = streams.connection.for_stream(channels, own_waker().await);
            let session = Registered::new(session);
            if stream::serve(&session, request, respond).await.is_err() {
                streams.count_cancel();
            }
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

    /// Returns true if the queue or `answer_timeout` will end a stream with an answer.
    fn has_waiting(&self) -> bool {
        let waiting = self.connection.worker.map_sessions(|session| {
            let is_own = Rc::ptr_eq(session.channels.as_ref()?, &self.channels);
            (is_own && session.is_waiting()).then_some(())
        });
        !waiting.is_empty()
    }
}
