//! The proxy's connections in the queue. A connection sends a message to the queue's thread, which
//! selects a server when it is the connection's turn.

use std::collections::HashMap;
use std::net::{SocketAddr, SocketAddrV6};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use lb_common::tables::tried::TriedServers;
use lb_common::tables::verdict::Reason;
use lb_engine::queue::{Attempt, Connection, Stage};
use lb_engine::retry::Refusal;
use lb_http::{Addresses, Choice, NoServer};
use lb_kernel::queue::QueueReader;
use lb_kernel::tables::mapped_address;
use parking_lot::Mutex;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{mpsc, oneshot};

use super::policy::{Lease, Policy};
use super::worker::{Command, Mailbox};

/// A server that has refused a connection is tried again after this time.
const RETRY_INTERVAL: Duration = Duration::from_millis(900);

/// How long the queue can ask about a connection after its admission. This is longer than the pace
/// after a failover.
const MEMORY: Duration = Duration::from_secs(5);

/// Time between two searches for the connections that the queue no longer asks about.
const CLEANUP_INTERVAL: Duration = Duration::from_millis(250);

/// The place of a connection in the queue. The connection keeps it if a server refuses.
pub(super) struct Ticket {
    stage: Arc<Mutex<Stage>>,
    queue: mpsc::UnboundedSender<Message>,
    connection: Connection,
    /// True for a request of the mode `http`.
    is_request: bool,
    /// While the connection waits: the way of the answer, and why there is no server.
    answer: Option<(oneshot::Receiver<Result<Lease, Reason>>, Reason)>,
}

/// The way to a waiting connection.
struct Reply {
    sender: oneshot::Sender<Result<Lease, Reason>>,
    /// This is dropped after the sender, so that the connection finds the answer, or that none comes.
    _alarm: Option<Alarm>,
}

/// Wakes the connection at this place of a thread when it is dropped.
struct Alarm(Mailbox, usize);

impl Drop for Alarm {
    fn drop(&mut self) {
        self.0.send(Command::Wake(self.1));
    }
}

/// A message to the queue's thread. Their number is limited by the number of connections.
pub(super) enum Message {
    Wait(Connection, Box<Waiter>),
    GaveUp(Connection),
}

pub(super) struct Waiter {
    request: Addresses,
    is_request: bool,
    tried: TriedServers,
    /// The time of the last message or admission.
    since: Instant,
    /// Why the connection has no server.
    reason: Reason,
    stage: Arc<Mutex<Stage>>,
    /// `None` after the admission or rejection.
    reply: Option<Reply>,
    /// True if it had ended at the last cleanup. A round of the queue has seen that by the next one.
    was_closed: bool,
}

impl Waiter {
    fn select(&self, policy: &Arc<Policy>) -> Result<Lease, Refusal> {
        if !self.is_request {
            return policy.admit(&self.request, &self.tried);
        }
        let choice = Choice {
            targets: self.request.listen,
            tried: &[],
            preferred: None,
        };
        policy
            .admit_request(&self.request, choice, true)
            .map_err(|cause| match cause {
                NoServer::Refused(refusal) => refusal,
                // A reload has removed these targets. The request must not wait for them.
                NoServer::Unknown | NoServer::AllTried => Refusal {
                    reason: Reason::NotOurs,
                    can_wait: false,
                },
            })
    }
}

impl Ticket {
    pub(super) fn new(queue: &mpsc::UnboundedSender<Message>, request: &Addresses) -> Self {
        Self {
            stage: Arc::new(Mutex::new(Stage::Unanswered)),
            queue: queue.clone(),
            connection: Connection {
                client: request.client,
                service: request.listen,
            },
            is_request: false,
            answer: None,
        }
    }

    /// Returns the ticket for a request of the mode `http`. The queue must not take it for an earlier
    /// request of the same connection, so its key has a number.
    pub(super) fn for_request(queue: &mpsc::UnboundedSender<Message>, request: &Addresses) -> Self {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let (mut ticket, client) = (Self::new(queue, request), request.client);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        ticket.connection.client =
            SocketAddrV6::new(mapped_address(client.ip()).into(), client.port(), number, 0).into();
        ticket.is_request = true;
        ticket
    }

    /// Asks for a server. `reason` is why there is none now. The answer wakes the connection at `place`.
    pub(super) fn join(
        &mut self,
        request: Addresses,
        tried: TriedServers,
        reason: Reason,
        place: Option<(Mailbox, usize)>,
    ) {
        let (sender, answer) = oneshot::channel();
        self.answer = Some((answer, reason));
        let waiter = Waiter {
            request,
            is_request: self.is_request,
            tried,
            since: Instant::now(),
            reason,
            stage: Arc::clone(&self.stage),
            was_closed: false,
            reply: Some(Reply {
                sender,
                _alarm: place.map(|(mailbox, key)| Alarm(mailbox, key)),
            }),
        };
        // Without the thread, the answer is an error.
        let _ = (self.queue).send(Message::Wait(self.connection, Box::new(waiter)));
    }

    /// Returns the queue's answer, once it has come.
    pub(super) fn answer(&mut self) -> Option<Result<Lease, Reason>> {
        let (answer, reason) = self.answer.as_mut()?;
        match answer.try_recv() {
            Ok(answer) => Some(answer),
            Err(TryRecvError::Empty) => None,
            Err(TryRecvError::Closed) => Some(Err(*reason)),
        }
    }

    /// Waits for the queue's answer.
    pub(super) async fn wait(&mut self) -> Result<Lease, Reason> {
        let (answer, reason) = self.answer.as_mut().ok_or(Reason::NoTarget)?;
        answer.await.unwrap_or(Err(*reason))
    }

    /// Tells the queue that the server has accepted the connection.
    pub(super) fn set_open(&self) {
        *self.stage.lock() = Stage::Open;
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        // The queue recognizes the connection that has given up by this.
        self.answer = None;
        let mut stage = self.stage.lock();
        if *stage == Stage::Open {
            *stage = Stage::Closed;
        } else {
            *stage = Stage::Unknown;
            let _ = self.queue.send(Message::GaveUp(self.connection));
        }
    }
}

/// What the queue has to do for a connection of the proxy.
pub enum Change {
    /// It needs a server.
    Waits(Connection),
    /// It no longer needs one.
    GaveUp(Connection),
    /// A connection or a request has ended that has counted against a limit.
    FreePlace,
}

/// The waiting connections, as the queue's thread sees them.
pub struct WaitingClients {
    policy: Arc<Policy>,
    messages: mpsc::UnboundedReceiver<Message>,
    waiters: HashMap<Connection, Waiter>,
    last_cleanup: Instant,
}

/// Returns the key for the `index`th connection from one address and port. Several clients can have
/// the same ones, behind different balancers or in different containers.
fn alias(connection: Connection, index: u32) -> Connection {
    let Connection { client, service } = connection;
    let address = mapped_address(client.ip()).into();
    let client = match index {
        0 => client,
        _ => SocketAddr::V6(SocketAddrV6::new(address, client.port(), 0, index)),
    };
    Connection { client, service }
}

impl WaitingClients {
    pub(super) fn new(policy: Arc<Policy>, messages: mpsc::UnboundedReceiver<Message>) -> Self {
        Self {
            policy,
            messages,
            waiters: HashMap::new(),
            last_cleanup: Instant::now(),
        }
    }

    /// Waits for the next change. Nothing is lost if the call is cancelled.
    pub async fn next_change(&mut self) -> Change {
        loop {
            let message = tokio::select! {
                message = self.messages.recv() => message,
                () = self.policy.free_place.notified() => return Change::FreePlace,
            };
            match message {
                Some(Message::Wait(connection, waiter)) => {
                    return Change::Waits(self.add(connection, *waiter));
                }
                Some(Message::GaveUp(connection)) => {
                    let keys = (0..).map(|index| alias(connection, index));
                    let mut known = keys.map_while(|key| self.waiters.get_key_value(&key));
                    let is_gone = |waiter: &Waiter| {
                        (waiter.reply.as_ref()).is_some_and(|reply| reply.sender.is_closed())
                    };
                    let key = known.find_map(|(&key, waiter)| is_gone(waiter).then_some(key));
                    if let Some(key) = key {
                        self.waiters.entry(key).and_modify(|gone| gone.reply = None);
                        return Change::GaveUp(key);
                    }
                }
                None => return std::future::pending().await,
            }
        }
    }

    fn add(&mut self, connection: Connection, waiter: Waiter) -> Connection {
        if self.last_cleanup.elapsed() >= CLEANUP_INTERVAL {
            self.last_cleanup = Instant::now();
            self.waiters.retain(|_, waiter| {
                let stage = *waiter.stage.lock();
                let was_closed = std::mem::replace(&mut waiter.was_closed, stage == Stage::Closed);
                stage == Stage::Unanswered || !was_closed && waiter.since.elapsed() < MEMORY
            });
        }
        let is_other = |other: &Waiter| {
            !Arc::ptr_eq(&other.stage, &waiter.stage) && *other.stage.lock() == Stage::Unanswered
        };
        let mut keys = (0..).map(|index| alias(connection, index));
        let key = keys.find(|key| !self.waiters.get(key).is_some_and(is_other));
        let key = key.unwrap_or(connection);
        self.waiters.insert(key, waiter);
        key
    }

    /// Tries to give a server to a connection that has `waited`.
    pub fn admit(
        &mut self,
        connection: Connection,
        waited: Duration,
        log: Option<&QueueReader>,
    ) -> Attempt {
        let Some(waiter) = self.waiters.get_mut(&connection) else {
            return Attempt::Dropped;
        };
        // The queue repeats an admission until the server answers. The host repeats our SYNs.
        if waiter.reply.is_none() {
            return Attempt::Admitted;
        }
        if waiter.tried.is_empty() || waiter.since.elapsed() >= RETRY_INTERVAL {
            waiter.tried = TriedServers::QUEUED;
        }
        let (result, attempt) = match waiter.select(&self.policy) {
            Ok(lease) => (Ok(lease), Attempt::Admitted),
            // The only servers that are left have refused it.
            Err(Refusal {
                reason: Reason::ServersFull,
                ..
            }) if !waiter.tried.is_empty() => {
                return Attempt::NoServer;
            }
            Err(Refusal { reason, .. }) => match Attempt::after(reason) {
                Attempt::Dropped => (Err(reason), Attempt::Dropped),
                attempt => {
                    waiter.reason = reason;
                    return attempt;
                }
            },
        };
        if let Some(reader) = log.filter(|_| result.is_ok() && !waiter.is_request) {
            let (client, service) = (waiter.request.client, connection.service);
            reader.add_wait(Connection { client, service }, waited);
        }
        waiter.since = Instant::now();
        drop(waiter.reply.take().map(|reply| reply.sender.send(result)));
        attempt
    }

    /// Returns true if the proxy has this connection, and it needs a server.
    pub fn is_waiting(&self, connection: Connection) -> bool {
        (self.waiters.get(&connection)).is_some_and(|waiter| waiter.reply.is_some())
    }

    /// Rejects a connection.
    pub fn reject(&mut self, connection: Connection) {
        if let Some(waiter) = self.waiters.get_mut(&connection) {
            drop((waiter.reply.take()).map(|reply| reply.sender.send(Err(waiter.reason))));
        }
    }

    /// Returns the state of a connection, or `None` if the proxy does not know it.
    pub fn stage(&self, connection: Connection) -> Option<Stage> {
        let stage = *self.waiters.get(&connection)?.stage.lock();
        Some(stage).filter(|&stage| stage != Stage::Unknown)
    }

    /// Returns the proxy's tables.
    pub fn policy(&self) -> &Policy {
        &self.policy
    }
}
