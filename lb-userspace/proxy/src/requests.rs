//! Lends the selection, the queue and the limits to the mode `http`.
//!
//! A connection counts for its client, its service and the total. A request counts for its server.

use std::net::SocketAddr;
use std::os::fd::BorrowedFd;
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use lb_common::tables::service::ServiceId;
use lb_common::tables::target::TargetId;
use lb_common::tables::tried::TriedServers;
use lb_common::tables::verdict::Reason;
use lb_engine::retry::Refusal;
use lb_engine::{Agent, ClientFailure, Event};
use lb_http::{Addresses, Choice, NoServer, RequestCounters, Tunnel};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::handover::KeptConnection;
use super::log::LogBuffer;
use super::policy::{Assignment, Lease, Policy};
use super::sockets::allow_foreign_source;
use super::tables::{Counters, now_us};
use super::thread_tables::{self, ThreadLease};
use super::waiting::{self, Ticket};
use super::worker::Mailbox;
use super::{Shared, log};

/// Least time between two reports that a target turns requests away. More could fill the channel of events.
const REPORT_INTERVAL_US: u64 = 10_000;

/// The parts of the proxy that requests need.
pub(super) struct Lender {
    pub(super) policy: Arc<Policy>,
    pub(super) queue: mpsc::UnboundedSender<waiting::Message>,
    pub(super) events: mpsc::Sender<Event>,
    pub(super) log: Arc<LogBuffer>,
    pub(super) mailboxes: Vec<Mailbox>,
    /// The requests that wait for a check of a target that starts after a time.
    pub(super) awaited_checks: Mutex<Vec<(TargetId, Instant, oneshot::Sender<()>)>>,
}

/// The [`lb_http::Balancer`].
pub(super) struct SharedLender(pub(super) Arc<Lender>, pub(super) Weak<Shared>);

impl Lender {
    fn lend(
        self: &Arc<Self>,
        lease: Lease,
        ticket: Option<Box<Ticket>>,
    ) -> Box<dyn lb_http::Lease> {
        RequestLease::open(SharedLease {
            lease,
            lender: Arc::clone(self),
            ticket,
        })
    }

    fn report(&self, id: TargetId, failure: ClientFailure) {
        // If the channel is full, the next health check finds the failure.
        let _ = self.events.try_send(Event::ClientFailed { id, failure });
    }

    /// Gives the requests what the engine knows about their servers. Returns true if a server with
    /// requests has become DOWN.
    pub(super) fn update(&self, agent: &Agent) -> bool {
        let mut unchecked = std::collections::BTreeSet::new();
        self.awaited_checks.lock().retain(|(id, since, request)| {
            let waits = !request.is_closed() && agent.awaits_check(*id, *since);
            unchecked.extend(waits.then_some(*id));
            waits
        });
        // The check that the first report has asked for may have begun too early.
        for id in unchecked {
            self.report(id, ClientFailure::TurnedAway);
        }
        let mut has_news = false;
        for (id, state) in self.policy.tables().states_to_review() {
            let is_down = agent.is_down(id);
            has_news |= !state.is_down.swap(is_down, Relaxed) && is_down;
        }
        has_news
    }
}

impl lb_http::Balancer for SharedLender {
    fn admit(&self, client: &Addresses, is_counted: bool) -> Result<Box<dyn Send>, Refusal> {
        Ok(Box::new(self.0.policy.admit_client(client, is_counted)?))
    }

    fn reject(&self, client: &Addresses, reason: Reason) {
        self.0.policy.count_at(client.listen, reason);
        self.0
            .log
            .add(&log::Record::refused(*client, reason), &self.0.policy);
    }

    fn prepare_reset(&self, socket: BorrowedFd<'_>) {
        allow_foreign_source(socket);
    }

    fn reserve_descriptor(&self) -> Option<Box<dyn Send>> {
        let shared = self.1.upgrade()?;
        Some(Box::new(shared.descriptors.reserve(shared.clients())?))
    }

    fn select(
        &self,
        client: &Addresses,
        choice: Choice<'_>,
    ) -> Result<Box<dyn lb_http::Lease>, NoServer> {
        if let Some(lease) = thread_tables::select(&self.0, client, choice) {
            return Ok(RequestLease::open(lease));
        }
        let lease = self.0.policy.admit_request(client, choice, false)?;
        Ok(self.0.lend(lease, None))
    }

    fn wait(
        &self,
        client: &Addresses,
        targets: SocketAddr,
        reason: Reason,
    ) -> Pin<Box<dyn Future<Output = Result<Box<dyn lb_http::Lease>, Reason>>>> {
        let (lender, request) = (
            Arc::clone(&self.0),
            Addresses {
                listen: targets,
                ..*client
            },
        );
        lender.policy.count_at(client.listen, Reason::Queued);
        Box::pin(async move {
            let mut ticket = Ticket::for_request(&lender.queue, &request);
            ticket.join(request, TriedServers::QUEUED, reason, None);
            let lease = ticket.wait().await?;
            Ok(lender.lend(lease, Some(Box::new(ticket))))
        })
    }

    fn await_check(&self, target: TargetId) -> oneshot::Receiver<()> {
        let (sender, checked) = oneshot::channel();
        self.0
            .awaited_checks
            .lock()
            .push((target, Instant::now(), sender));
        checked
    }

    fn is_logging(&self) -> bool {
        self.0.log.is_on()
    }

    fn log(&self, record: lb_http::Record) {
        self.0.log.add_request(record);
    }
}

/// The place of a request at its server.
trait Place: Send + 'static {
    fn assignment(&self) -> &Assignment;
    fn counters(&self) -> &Counters;
    fn lender(&self) -> &Lender;
    /// Tells the queue that the handshake has ended, if the request has waited.
    fn end_handshake(&self) {}
}

impl Place for ThreadLease {
    fn assignment(&self) -> &Assignment {
        &self.0.assignment
    }

    fn counters(&self) -> &Counters {
        &self.0.counts.counters
    }

    fn lender(&self) -> &Lender {
        &self.0.lender
    }
}

/// A place in the shared tables.
struct SharedLease {
    lease: Lease,
    lender: Arc<Lender>,
    /// The queue limits the handshakes of the requests that it has admitted.
    ticket: Option<Box<Ticket>>,
}

impl Place for SharedLease {
    fn assignment(&self) -> &Assignment {
        &self.lease.assignment
    }

    fn counters(&self) -> &Counters {
        &self.lease.assignment.state.counters
    }

    fn lender(&self) -> &Lender {
        &self.lender
    }

    fn end_handshake(&self) {
        self.ticket.iter().for_each(|ticket| ticket.set_open());
    }
}

impl Drop for SharedLease {
    fn drop(&mut self) {
        // Otherwise, the queue would count a request whose server has refused it as given up.
        self.end_handshake();
    }
}

struct RequestLease<P>(P);

impl<P: Place> RequestLease<P> {
    fn open(place: P) -> Box<dyn lb_http::Lease> {
        place.counters().opened.fetch_add(1, Relaxed);
        Box::new(Self(place))
    }
}

impl<P: Place> lb_http::Lease for RequestLease<P> {
    fn target(&self) -> (ServiceId, TargetId, SocketAddr) {
        let assignment = self.0.assignment();
        (assignment.service, assignment.target, assignment.server)
    }

    fn time_after_reset(&self) -> Option<Duration> {
        let assignment = self.0.assignment();
        assignment
            .is_stale()
            .then(|| *assignment.state.time_after_reset.lock())
    }

    fn is_down(&self) -> bool {
        self.0.assignment().state.is_down.load(Relaxed)
    }

    fn counters(&self) -> &RequestCounters {
        &self.0.counters().requests
    }

    fn count_connected(&self, handshake: Option<Duration>) {
        self.0.end_handshake();
        self.0.counters().established.fetch_add(1, Relaxed);
        if let Some(time) = handshake {
            let (policy, micros) = (&self.0.lender().policy, (time.as_micros() as u32).max(1));
            policy.add_handshake_time(self.0.assignment().target, micros);
        }
    }

    fn count_bytes(&self, bytes: [u64; 2]) {
        for (counter, bytes) in self.0.counters().bytes.iter().zip(bytes) {
            if bytes > 0 {
                counter.fetch_add(bytes, Relaxed);
            }
        }
    }

    fn count_cut_off(&self) {
        self.0.counters().cut_off.fetch_add(1, Relaxed);
    }

    fn report(&self, failure: ClientFailure) {
        let Assignment { target, state, .. } = self.0.assignment();
        if failure == ClientFailure::Refused {
            self.0.counters().refused.fetch_add(1, Relaxed);
        }
        let now = now_us();
        let is_due = |last: u64| (now >= last + REPORT_INTERVAL_US).then_some(now);
        if failure != ClientFailure::TurnedAway
            || state
                .reported_us
                .try_update(Relaxed, Relaxed, is_due)
                .is_ok()
        {
            self.0.lender().report(*target, failure);
        }
    }

    fn relay(self: Box<Self>, tunnel: Tunnel) {
        let Lender {
            mailboxes, policy, ..
        } = self.0.lender();
        let mailboxes = mailboxes.iter();
        if let Some(mailbox) = mailboxes.min_by_key(|it| it.connections().load(Relaxed))
            && let Some(connection) = KeptConnection::of_tunnel(tunnel, self.0.assignment(), policy)
        {
            mailbox.resume(connection);
        }
    }
}
