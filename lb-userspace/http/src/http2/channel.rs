//! The connections to servers that the streams of one client share.
//!
//! No other client uses them. A server has one window for each connection, and ends a connection with too
//! many resets, so one client could stall or fail the calls of all.

use std::cell::{Cell, OnceCell, RefCell};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use foldhash::HashMap;
use h2::client::{Builder, Connection, SendRequest};
use lb_config::Alpn;
use tokio::sync::Mutex;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, timeout};

use super::pipe::Part;
use super::windows::{CONNECTION_WINDOW, Windows};
use crate::message::ANSWER_HEAD_MAX;
use crate::request::Attempt;
use crate::transport::{ConnectError, IDLE_TIME, Peer, ServerSocket, ServerStream, TLS_ERROR};

/// Time for the last frames of a connection. Then the server gets a RST.
const CLOSE_TIME: Duration = Duration::from_secs(1);

/// A connection to a server. Its task has one reference to it, and each of its streams has one.
pub(super) struct Channel {
    server: Peer,
    /// The address and port that the server sees.
    pub(super) source: SocketAddr,
    pub(super) sender: RefCell<SendRequest<Part>>,
    state: Cell<State>,
    /// True if it has got a stream since this was cleared.
    was_used: Cell<bool>,
    /// True if it outlasts its client.
    lingers: Cell<bool>,
    task: OnceCell<Waker>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Open,
    /// It takes no more streams, and is closed after the last one.
    Retired,
    /// The same, with a RST, so that the server does not get old requests when it is reachable again.
    Abandoned,
}

impl Channel {
    /// Waits for the server's settings. So a server that hangs, or only speaks HTTP/1, gets
    /// no byte of a request.
    async fn open(
        socket: Box<ServerSocket>,
        windows: Rc<Windows>,
    ) -> Result<Rc<Self>, ConnectError> {
        let (server, source, window) = (socket.peer, socket.source, windows.size());
        let handshake = Builder::new()
            .enable_push(false)
            // An answer that crosses a cancellation would count as an error, and end the connection.
            .max_local_error_reset_streams(None)
            .initial_max_send_streams(0)
            .initial_window_size(window)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_header_list_size(ANSWER_HEAD_MAX as u32)
            .handshake(ServerStream::new(socket));
        let (sender, mut connection) = handshake.await.or(Err(ConnectError::Local))?;
        poll_fn(|context| match Pin::new(&mut connection).poll(context) {
            Poll::Ready(Err(error)) if error.get_io().is_some_and(|it| it.kind() == TLS_ERROR) => {
                Poll::Ready(Err(ConnectError::Tls))
            }
            Poll::Ready(_) => Poll::Ready(Err(ConnectError::OtherVersion(Alpn::Http2))),
            Poll::Pending if sender.current_max_send_streams() == 0 => Poll::Pending,
            Poll::Pending => Poll::Ready(Ok(())),
        })
        .await?;
        let channel = Rc::new(Self {
            server,
            source,
            sender: RefCell::new(sender),
            state: Cell::new(State::Open),
            was_used: Cell::new(true),
            lingers: Cell::new(false),
            task: OnceCell::new(),
        });
        spawn_local(Rc::clone(&channel).run(Box::new(connection), windows, window));
        Ok(channel)
    }

    async fn run(
        self: Rc<Self>,
        mut connection: Box<Connection<ServerStream, Part>>,
        windows: Rc<Windows>,
        mut window: u32,
    ) {
        let mut tick = pin!(sleep(IDLE_TIME));
        let mut is_first = true;
        let has_ended = poll_fn(|context| {
            self.task.get_or_init(|| context.waker().clone());
            let has_streams = Rc::strong_count(&self) > 1;
            // The timer keeps the waker, and looking at its state costs less than polling it.
            let is_due = std::mem::take(&mut is_first) || tick.is_elapsed();
            while is_due && tick.as_mut().poll(context).is_ready() {
                if !self.was_used.take() && !has_streams {
                    return Poll::Ready(false);
                }
                tick.as_mut().reset(Instant::now() + IDLE_TIME);
            }
            windows.update(&mut window, |size| connection.set_initial_window_size(size));
            match self.state.get() {
                State::Abandoned if !has_streams => Poll::Ready(true),
                State::Retired if !has_streams => Poll::Ready(false),
                _ => Pin::new(&mut connection).poll(context).map(|_| true),
            }
        })
        .await;
        self.retire();
        // Without a sender, h2 sends GOAWAY.
        drop(self);
        if !has_ended {
            let _ = timeout(CLOSE_TIME, connection).await;
        }
    }

    /// Keeps further streams from it, because its server is gone.
    pub(super) fn abandon(&self) {
        self.state.set(State::Abandoned);
    }

    /// Keeps it open for [`IDLE_TIME`], even if its client leaves. A server that has answered early is still
    /// reading, and Node.js drops the rest of the body if the connection ends.
    pub(super) fn linger(&self) {
        self.lingers.set(true);
        self.was_used.set(true);
    }

    fn close(&self) {
        self.retire();
        self.task.get().inspect(|task| task.wake_by_ref());
    }

    fn retire(&self) {
        if self.state.get() == State::Open {
            self.state.set(State::Retired);
        }
    }

    pub(super) fn has_got_goaway(&self) -> bool {
        let context = &mut Context::from_waker(Waker::noop());
        let readiness = self.sender.borrow_mut().poll_ready(context);
        matches!(readiness, Poll::Ready(Err(error)) if error.is_go_away() && error.is_remote())
    }

    /// Returns false after a GOAWAY, too.
    fn is_open(&self) -> bool {
        let context = &mut Context::from_waker(Waker::noop());
        self.state.get() == State::Open
            && matches!(
                self.sender.borrow_mut().poll_ready(context),
                Poll::Ready(Ok(()))
            )
    }
}

/// The channels of a client's connection.
pub(super) struct Channels {
    pub(super) windows: Rc<Windows>,
    all: RefCell<Vec<Weak<Channel>>>,
    /// Streams that arrive together open one channel to a server, not one each.
    turns: RefCell<HashMap<SocketAddr, Rc<Mutex<()>>>>,
}

impl Channels {
    pub(super) fn new() -> Self {
        Self {
            windows: Rc::new(Windows::new()),
            all: RefCell::default(),
            turns: RefCell::default(),
        }
    }

    /// Returns a channel on which the server allows another stream.
    pub(super) fn take(&self, server: Peer) -> Option<Rc<Channel>> {
        let all = self.all.borrow();
        let channel = all.iter().filter_map(Weak::upgrade).find(|channel| {
            let streams_with_this = Rc::strong_count(channel) - 1;
            channel.server == server
                && streams_with_this <= channel.sender.borrow().current_max_send_streams()
                && channel.is_open()
        })?;
        channel.was_used.set(true);
        Some(channel)
    }

    /// Returns a channel after `take` has found none.
    pub(super) async fn open(&self, attempt: &Attempt<'_>) -> Result<Rc<Channel>, ConnectError> {
        let turn = Rc::clone(self.turns.borrow_mut().entry(attempt.server).or_default());
        let _turn = turn.lock().await;
        if let Some(channel) = self.take(attempt.peer) {
            return Ok(channel);
        }
        let socket = attempt.open_socket(Alpn::Http2).await?;
        // The future is large, and each stream that waits for its turn would have room for it.
        let channel = Box::pin(Channel::open(socket, Rc::clone(&self.windows))).await?;
        let mut all = self.all.borrow_mut();
        all.retain(|it| it.strong_count() > 0);
        all.push(Rc::downgrade(&channel));
        Ok(channel)
    }

    /// Closes the channels without a stream.
    pub(super) fn close_idle(&self) {
        let all = self.all.borrow();
        let idle = all.iter().filter(|it| it.strong_count() == 1);
        idle.filter_map(Weak::upgrade).for_each(|it| it.close());
    }
}

impl Drop for Channels {
    fn drop(&mut self) {
        self.all
            .get_mut()
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|it| !it.lingers.get())
            .for_each(|it| it.close());
    }
}
