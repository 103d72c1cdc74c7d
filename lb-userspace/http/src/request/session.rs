//! A task as its thread sees it: the connection of a client, or in HTTP/2 one of its streams. A session has
//! one request at a time.

use std::cell::{Cell, OnceCell, RefCell};
use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Instant;

use http::HeaderValue;

use super::{Stage, Thread};
use crate::message::{Origin, OwnError};
use crate::service::{Addresses, Alarm, Holding, Lease, OpenRequest, Settings};
use crate::transport::{IdleSockets, ServerSocket};

/// What a session does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Activity {
    /// It has no request, or only a part of the head.
    Idle,
    /// It has a request, which has arrived at this time.
    Running(Instant),
    /// Its streams have the requests. The time is that of the agent's last step towards its end.
    Multiplexed(Option<Instant>),
    /// It relays an upgraded connection, for whose end the agent does not wait.
    Upgraded,
    /// It takes no more requests.
    Ending,
}

/// Whether a client speaks TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Security {
    /// It is not admitted yet, or has sent nothing to a port with TLS.
    Unknown,
    Plain,
    Handshake,
    Encrypted,
}

/// How a session has to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Order {
    /// After the present answer.
    Close,
    Reset,
}

/// How a connection leaves its version of HTTP.
pub(crate) enum End {
    /// With a FIN, because the client has sent all that it will send.
    Close,
    /// With a FIN, after what the client still sends.
    Linger,
    /// The same, after an answer of `lb` to a request that was not read.
    Reject(OwnError),
    Reset,
    /// To the proxy, after an upgrade or CONNECT.
    Upgrade(Box<Upgraded>),
    /// To the next agent.
    Keep,
    /// To HTTP/2.
    Http2,
}

/// The server's side of a connection after an upgrade or CONNECT.
pub(crate) struct Upgraded {
    pub(crate) server: Box<ServerSocket>,
    pub(crate) lease: Box<dyn Lease>,
    /// The answer, and the bytes that have followed it.
    pub(crate) from_server: Vec<u8>,
}

pub(crate) struct Session {
    pub(crate) thread: Rc<Thread>,
    /// Its key in the thread's sessions.
    key: usize,
    /// For a stream, the key of its connection.
    parent: Option<usize>,
    pub(crate) addresses: Cell<Addresses>,
    pub(crate) vip: Option<IpAddr>,
    pub(crate) settings: RefCell<Rc<Settings>>,
    security: Cell<Security>,
    /// The certificate that the client has proven, as the value of `Client-Cert`.
    pub(crate) certificate: RefCell<Option<HeaderValue>>,
    task: Waker,
    order: Cell<Option<Order>>,
    alarm: OnceCell<Arc<Alarm>>,
    pub(crate) activity: Cell<Activity>,
    /// When the connection has begun, or its last request has ended.
    pub(crate) idle_since: Cell<Instant>,
    /// Its request, if that has a server.
    pub(crate) open_request: Cell<Option<OpenRequest>>,
    /// True if the queue or `answer_timeout` will end its request with an answer, so `idle_timeout` must not.
    pub(crate) has_deadline: Cell<bool>,
    /// The server at which the client has authenticated its connection.
    pub(crate) login: Cell<Option<SocketAddr>>,
    /// The connections to servers that no other client may use.
    pub(crate) idle: Arc<IdleSockets>,
}

impl Session {
    /// Registers the present task as the connection of a client.
    pub(crate) async fn start(
        thread: Rc<Thread>,
        addresses: Addresses,
        vip: Option<IpAddr>,
        settings: Rc<Settings>,
    ) -> Rc<Self> {
        Self::register(thread, None, addresses, vip, settings, own_waker().await)
    }

    /// Registers the present task as a stream of this connection.
    pub(crate) async fn start_stream(&self) -> Rc<Self> {
        let (task, thread) = (own_waker().await, Rc::clone(&self.thread));
        Self::register(
            thread,
            Some(self.key),
            self.addresses.get(),
            None,
            self.settings(),
            task,
        )
    }

    fn register(
        thread: Rc<Thread>,
        parent: Option<usize>,
        addresses: Addresses,
        vip: Option<IpAddr>,
        settings: Rc<Settings>,
        task: Waker,
    ) -> Rc<Self> {
        Rc::new_cyclic(|session| {
            let key = thread.sessions.borrow_mut().insert(session.clone());
            Self {
                thread,
                key,
                parent,
                addresses: Cell::new(addresses),
                vip,
                settings: RefCell::new(settings),
                security: Cell::new(Security::Unknown),
                certificate: RefCell::default(),
                task,
                order: Cell::new(None),
                alarm: OnceCell::new(),
                activity: Cell::new(Activity::Idle),
                idle_since: Cell::new(Instant::now()),
                open_request: Cell::new(None),
                has_deadline: Cell::new(false),
                login: Cell::new(None),
                idle: Arc::default(),
            }
        })
    }

    /// Returns a number that only a connection and its streams have in this thread.
    pub(crate) fn connection_key(&self) -> usize {
        self.parent.unwrap_or(self.key)
    }

    pub(crate) const fn is_stream(&self) -> bool {
        self.parent.is_some()
    }

    pub(crate) fn settings(&self) -> Rc<Settings> {
        Rc::clone(&self.settings.borrow())
    }

    pub(crate) fn client(&self) -> IpAddr {
        self.addresses.get().client.ip().to_canonical()
    }

    /// Returns what the servers learn about the client of this connection.
    pub(crate) fn origin(&self) -> Origin {
        let (settings, address) = (self.settings.borrow(), self.client());
        Origin {
            address,
            rule: settings.forwarded_for(address),
            is_encrypted: self.has_tls(),
            guards_certificate: settings.has_tls() || self.has_tls(),
            certificate: self.certificate.borrow().clone(),
        }
    }

    pub(crate) fn security(&self) -> Security {
        self.security.get()
    }

    /// Returns true if this connection has a state of TLS, which the next agent cannot continue.
    pub(crate) fn has_tls(&self) -> bool {
        matches!(self.security(), Security::Handshake | Security::Encrypted)
    }

    pub(crate) fn set_security(&self, security: Security) {
        self.security.set(security);
        self.check_security();
    }

    /// Ends a connection that a reload has made less secure than its service.
    pub(crate) fn check_security(&self) {
        let settings = self.settings.borrow();
        let is_outdated = match self.security() {
            Security::Unknown | Security::Handshake => false,
            Security::Plain => settings.tls.port.is_some(),
            Security::Encrypted => {
                settings.needs_certificate && self.certificate.borrow().is_none()
            }
        };
        if is_outdated {
            self.give(Order::Close);
        }
    }

    /// Returns true if the connection must end after the answer that begins now.
    pub(crate) fn is_ending(&self) -> bool {
        self.order().is_some() || self.has_tls() && self.thread.stage() != Stage::Serving
    }

    pub(crate) fn wake(&self) {
        self.task.wake_by_ref();
    }

    pub(crate) fn give(&self, order: Order) {
        self.order.update(|earlier| earlier.max(Some(order)));
        self.wake();
    }

    pub(crate) fn order(&self) -> Option<Order> {
        match self.has_lost_memory() {
            true => Some(Order::Reset),
            false => self.order.get(),
        }
    }

    /// Returns true if the request must end now.
    pub(crate) fn must_stop(&self) -> bool {
        self.thread.stage() == Stage::Stopping || self.order() == Some(Order::Reset)
    }

    /// Returns true if a budget has taken back the memory of a holding.
    pub(crate) fn has_lost_memory(&self) -> bool {
        self.alarm.get().is_some_and(|it| it.is_raised())
    }

    /// Calls [`Holding::set`]. If the budget takes the memory back, the session has [`Order::Reset`].
    pub(crate) fn hold(&self, holding: &mut Holding<'_>, bytes: usize, progress: u64) {
        let create = || Arc::new(Alarm::new(self.task.clone()));
        holding.set(bytes, progress, || {
            Arc::clone(self.alarm.get_or_init(create))
        });
    }

    /// Returns true if one of its streams has a deadline.
    pub(crate) fn has_stream_with_deadline(&self) -> bool {
        self.thread
            .has_session(|it| it.parent == Some(self.key) && it.has_deadline.get())
    }

    /// Must be polled before a connection without a request reads. It is pending while the connection has to
    /// wait for the next agent.
    pub(crate) fn poll_permission(&self) -> Poll<Result<(), End>> {
        match (self.order(), self.thread.stage()) {
            (Some(Order::Reset), _) => Poll::Ready(Err(End::Reset)),
            (Some(Order::Close), _) => Poll::Ready(Err(End::Close)),
            (None, Stage::Stopping) if self.has_tls() => Poll::Ready(Err(End::Close)),
            (None, Stage::Stopping) => Poll::Ready(Err(End::Keep)),
            (None, Stage::Holding) if !self.has_tls() => Poll::Pending,
            (None, Stage::Serving | Stage::Finishing | Stage::Holding) => Poll::Ready(Ok(())),
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.thread.sessions.borrow_mut().remove(self.key);
        self.idle.close_all();
    }
}

async fn own_waker() -> Waker {
    poll_fn(|context| Poll::Ready(context.waker().clone())).await
}
