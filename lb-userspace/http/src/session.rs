//! What the parts of one client's connection share, and what its thread can see.
//!
//! A session has one request at a time. So in HTTP/2, each stream has one beside that of its connection.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use tokio::time::{Sleep, sleep};

use crate::http2::{Channel, Channels};
use crate::settings::Settings;
use crate::upstream::{Upstream, Upstreams};
use crate::worker::{Stage, Worker};
use crate::{Addresses, Lease, OpenRequest, Record};

/// The connection to a server that has answered with the status 101, and its place at that server.
type Upgraded = (Box<Upstream>, Box<dyn Lease>);

/// What a connection does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// It has no request, or only a part of the head.
    Idle,
    /// The answer has not begun.
    Forwarding,
    Answering,
}

/// How a connection has to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    /// After the present answer.
    Close,
    Reset,
}

pub(crate) struct Session {
    pub(crate) worker: Rc<Worker>,
    pub(crate) addresses: Cell<Addresses>,
    pub(crate) vip: Option<IpAddr>,
    pub(crate) settings: RefCell<Arc<Settings>>,
    pub(crate) waker: Waker,
    pub(crate) order: Cell<Option<Order>>,
    pub(crate) phase: Cell<Phase>,
    /// True once the connection takes no more requests.
    pub(crate) is_ending: Cell<bool>,
    /// When the last request has arrived.
    pub(crate) started: Cell<Instant>,
    /// When its last bytes have arrived. This is not updated once it has waited.
    pub(crate) last_spoken: Cell<Instant>,
    pub(crate) has_waited: Cell<bool>,
    /// True if a part of its body is unread.
    pub(crate) is_uploading: Cell<bool>,
    /// False while hyper has bytes for the client.
    pub(crate) is_flushed: Cell<bool>,
    /// True if a byte has passed the client's socket since this was cleared.
    pub(crate) has_moved_bytes: Cell<bool>,
    lease: RefCell<Option<Box<dyn Lease>>>,
    /// The address that the server of `lease` sees.
    pub(crate) source: Cell<Option<SocketAddr>>,
    /// The time that the request has after the reset of its target.
    last_time: RefCell<Option<Pin<Box<Sleep>>>>,
    /// The server at which the client has authenticated its connection.
    pub(crate) login: Cell<Option<SocketAddr>>,
    /// The connections that no other client may use.
    pub(crate) own_upstreams: Upstreams,
    /// The server's side, after the status 101.
    pub(crate) upgraded: RefCell<Option<Upgraded>>,
    /// True for a connection that speaks HTTP/2.
    pub(crate) is_multiplexed: Cell<bool>,
    /// For a stream, the connections of its client to the servers.
    pub(crate) channels: Option<Rc<Channels>>,
    /// The one that carries the stream to the server of `lease`.
    pub(crate) channel: RefCell<Option<Rc<Channel>>>,
}

/// Returns the waker of the present task.
pub(crate) async fn own_waker() -> Waker {
    poll_fn(|context| Poll::Ready(context.waker().clone())).await
}

impl Session {
    pub(crate) fn new(
        worker: Rc<Worker>,
        addresses: Addresses,
        vip: Option<IpAddr>,
        settings: Arc<Settings>,
        waker: Waker,
    ) -> Self {
        let now = Instant::now();
        Self {
            worker,
            addresses: Cell::new(addresses),
            vip,
            settings: RefCell::new(settings),
            waker,
            order: Cell::new(None),
            phase: Cell::new(Phase::Idle),
            is_ending: Cell::new(false),
            started: Cell::new(now),
            last_spoken: Cell::new(now),
            has_waited: Cell::new(false),
            is_uploading: Cell::new(false),
            is_flushed: Cell::new(true),
            has_moved_bytes: Cell::new(false),
            lease: RefCell::default(),
            source: Cell::new(None),
            last_time: RefCell::default(),
            login: Cell::new(None),
            own_upstreams: Upstreams::default(),
            upgraded: RefCell::default(),
            is_multiplexed: Cell::new(false),
            channels: None,
            channel: RefCell::default(),
        }
    }

    /// Returns the session for a stream of this connection.
    pub(crate) fn for_stream(&self, channels: Rc<Channels>, waker: Waker) -> Self {
        let (worker, settings) = (Rc::clone(&self.worker), Arc::clone(&self.settings.borrow()));
        Self {
            channels: Some(channels),
            ..Self::new(worker, self.addresses.get(), None, settings, waker)
        }
    }

    /// Returns true if the request must end now.
    pub(crate) fn must_stop(&self) -> bool {
        self.worker.stage.get() == Stage::Stopping || self.order.get() == Some(Order::Reset)
    }

    /// Returns true if the queue or `answer_timeout` will end the request with an answer.
    pub(crate) fn is_waiting(&self) -> bool {
        let has_answer_timeout =
            self.settings.borrow().answer_timeout.is_some() && !self.is_uploading.get();
        self.phase.get() == Phase::Forwarding && (self.source.get().is_none() || has_answer_timeout)
    }

    pub(crate) fn give(&self, order: Order) {
        if self.order.get() != Some(Order::Reset) {
            self.order.set(Some(order));
        }
        self.waker.wake_by_ref();
    }

    /// Returns true if a server takes all requests of a connection for those of this client.
    pub(crate) fn is_private(&self) -> bool {
        self.login.get().is_some() || self.settings.borrow().send_proxy.is_some()
    }

    /// Returns true if hyper has no state but the first bytes of the next request.
    pub(crate) fn is_between_requests(&self) -> bool {
        self.phase.get() == Phase::Idle && self.is_flushed.get() && !self.is_uploading.get()
    }

    /// Replaces the server of the request, and returns the previous one.
    pub(crate) fn set_lease(&self, lease: Option<Box<dyn Lease>>) -> Option<Box<dyn Lease>> {
        self.source.set(None);
        self.last_time.take();
        self.channel.take();
        self.lease.replace(lease)
    }

    /// Keeps further streams from the connection of this one, whose server is gone.
    pub(crate) fn abandon_channel(&self) {
        self.channel.borrow().as_ref().inspect(|it| it.abandon());
    }

    pub(crate) fn with_lease<T>(&self, read: impl FnOnce(&dyn Lease) -> T) -> Option<T> {
        self.lease.borrow().as_deref().map(read)
    }

    /// Is ready when the request must end, because the connections of its target were reset.
    pub(crate) fn poll_cut_off(&self, context: &mut Context<'_>) -> Poll<()> {
        let Some(time) = self.with_lease(|lease| lease.time_after_reset()).flatten() else {
            return Poll::Pending;
        };
        let mut last_time = self.last_time.borrow_mut();
        let expired = last_time
            .get_or_insert_with(|| Box::pin(sleep(time)))
            .as_mut()
            .poll(context);
        expired.map(|()| _ = self.with_lease(|lease| lease.count_cut_off()))
    }

    pub(crate) fn describe(&self) -> Option<OpenRequest> {
        let (service, target, server) = self.with_lease(|lease| lease.target())?;
        let (addresses, source, started) =
            (self.addresses.get(), self.source.get(), self.started.get());
        Some(OpenRequest {
            addresses,
            service,
            target,
            server,
            source,
            started,
        })
    }

    pub(crate) fn note_tls(&self) {
        let client = (self.addresses.get().client.ip(), Instant::now());
        *self.settings.borrow().state.tls_client.lock() = Some(client);
    }
}

/// A request runs until this is dropped.
pub(crate) struct Running {
    pub(crate) session: Rc<Session>,
    /// `None` if requests are not logged.
    pub(crate) record: Option<Box<Record>>,
}

impl Running {
    pub(crate) fn start<B>(session: &Rc<Session>, request: &http::Request<B>) -> Self {
        let now = Instant::now();
        session.phase.set(Phase::Forwarding);
        session.started.set(now);
        session.last_spoken.set(now);
        session.has_waited.set(false);
        let record = session.worker.shared.balancer.is_logging().then(|| {
            Box::new(Record {
                addresses: session.addresses.get(),
                method: request.method().clone(),
                uri: request.uri().clone(),
                status: None,
                error: None,
                server: None,
                repeats: 0,
                waited: Default::default(),
                duration: Default::default(),
            })
        });
        Self {
            session: Rc::clone(session),
            record,
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.session.phase.set(Phase::Idle);
        self.session.set_lease(None);
        if let Some(mut record) = self.record.take() {
            record.duration = self.session.started.get().elapsed();
            self.session.worker.shared.balancer.log(*record);
        }
    }
}
