//! The life of one connection: the client's address, a server that accepts, the bytes, and the end.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use lb_common::tables::flow::Direction;
use lb_common::tables::log::EndKind;
use lb_common::tables::tried::TriedServers;
use lb_common::tables::verdict::Reason;
use lb_common::wire::proxy_header::{self, Header, ParseError};
use lb_engine::retry::{CONNECT_TIMEOUT, FailedAttempt, NextStep};
use lb_engine::{ClientFailure, Event};
use lb_kernel::flows::ConnectionState;
use rustix::io::ioctl_fionread;
use rustix::net::{Shutdown, shutdown};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

use super::client_watch::ClientWatch;
use super::idle::wait_until_idle;
use super::policy::{Assignment, Lease, Request};
use super::quiet::{LastSpeaker, wait_for_quiet_close};
use super::registry::{Order, Registration};
use super::relay::{BUFFER_SIZE, Meter, Stream, relay};
use super::sockets::{acknowledge, connect, reset_on_close};
use super::tables::now_us;
use super::waiting::Ticket;
use super::{Shared, log};

/// Time that another balancer has to send its header of the PROXY protocol.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Time that a server has to answer before another one is tried, as for a client's own next SYN.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection of a client.
pub(super) struct Connection {
    pub(super) client: TcpStream,
    pub(super) request: Request,
    /// True until the client's header of the PROXY protocol was read.
    pub(super) needs_header: bool,
    /// True if the connection has counted against the client's rate limit.
    pub(super) is_counted: bool,
    pub(super) accepted_us: u64,
    /// The server that has accepted the connection.
    pub(super) server: Option<Server>,
    pub(super) to_server: Stream,
    pub(super) to_client: Stream,
}

/// The proxy's connection to a server.
pub(super) struct Server {
    pub(super) socket: TcpStream,
    pub(super) lease: Lease,
    /// The address and port that the server sees.
    pub(super) source: SocketAddr,
    pub(super) handshake_us: u32,
}

/// Why a connection was not established.
struct Failure {
    reason: Reason,
    /// The last server that was tried.
    server: Option<Assignment>,
}

impl From<Reason> for Failure {
    fn from(reason: Reason) -> Self {
        let server = None;
        Self { reason, server }
    }
}

impl Connection {
    /// Serves the connection to its end. Returns it if it has to be handed to the next agent.
    pub(super) async fn run(mut self, shared: &Shared, entry: Registration) -> Option<Self> {
        let result = tokio::select! {
            biased;
            order = entry.order() => match order {
                Order::HandOver => return Some(self),
                Order::Reset(end) => Ok(end),
            },
            result = self.serve(shared, &entry) => result,
        };
        drop(entry);
        self.finish(shared, result);
        None
    }

    /// Resets a new connection for which the proxy has no room.
    pub(super) fn reject(mut self, shared: &Shared, reason: Reason) {
        self.needs_header = false;
        shared.policy.count_at(self.request.listen, reason);
        self.finish(shared, Err(reason.into()));
    }

    async fn serve(&mut self, shared: &Shared, entry: &Registration) -> Result<EndKind, Failure> {
        // The queue follows a connection for a while after its admission.
        let mut ticket = None;
        let server = match &mut self.server {
            Some(server) => server,
            None => {
                if self.needs_header {
                    let header = timeout(HEADER_TIMEOUT, self.read_header()).await;
                    header.unwrap_or(Err(Reason::Truncated))?;
                }
                let server = self.find_server(shared, entry, &mut ticket).await?;
                ticket.iter().for_each(Ticket::set_open);
                self.prepare_stream(shared, &server.lease);
                self.server.insert(server)
            }
        };
        let assignment = &server.lease.assignment;
        entry.update(&self.request, assignment, Some(server.source));
        if assignment.is_stale() {
            return Ok(EndKind::ResetByBalancer);
        }
        let speaker = &LastSpeaker::default();
        let meter = Meter {
            assignment,
            speaker,
            last_active: entry.last_active(),
        };
        let streams = (&mut self.to_server, &mut self.to_client);
        let on_half_close = || entry.set_state(ConnectionState::Closing);
        let (sockets, listen) = ((&self.client, &server.socket), self.request.listen);
        let idle_timeout = || shared.service(listen).idle_timeout;
        let session = (assignment.target, [self.request.client, server.source]);
        let quiet = wait_for_quiet_close((shared, entry), session, sockets.into(), speaker);
        // This is first polled when the relay has forwarded the bytes that were already there.
        let idle = async {
            acknowledge(&server.socket);
            wait_until_idle(sockets.into(), entry.last_active(), idle_timeout).await;
        };
        Ok(tokio::select! {
            biased;
            end = relay(sockets, streams, meter, on_half_close) => end,
            () = idle => EndKind::Idle,
            () = quiet => {
                // If a request arrives now, `close` alone would send a RST without a FIN.
                let _ = shutdown(&self.client, Shutdown::Write);
                EndKind::QuietClose
            }
        })
    }

    /// Reads the header of the PROXY protocol, and takes the client's address from it.
    async fn read_header(&mut self) -> Result<(), Reason> {
        let stream = &mut self.to_server;
        let header = loop {
            match proxy_header::parse(&stream.pending) {
                Ok(header) => break header,
                Err(ParseError::Invalid) => return Err(Reason::Malformed),
                Err(ParseError::Incomplete) => match stream.read_ahead(&self.client).await {
                    Ok(true) => {}
                    Ok(false) | Err(_) => return Err(Reason::Truncated),
                },
            }
        };
        stream.pending.drain(..header.length);
        stream.bytes -= header.length as u64;
        self.needs_header = false;
        if let Some((client, destination)) = header.addresses {
            let source = client.ip().to_canonical();
            self.request = Request {
                client: SocketAddr::new(source, client.port()),
                source,
                destination,
                ..self.request
            };
        }
        Ok(())
    }

    /// Counts the bytes that were read while there was no server, and puts the header of the PROXY
    /// protocol before them.
    fn prepare_stream(&mut self, shared: &Shared, lease: &Lease) {
        let total = &lease.assignment.state.bytes[Direction::Forward as usize];
        total.fetch_add(self.to_server.bytes, Ordering::Relaxed);
        if let Some(version) = shared.service(self.request.listen).send_proxy {
            let header = Header::new(version, self.request.client, self.request.destination);
            let header = header.as_bytes().iter().copied();
            self.to_server.pending.splice(..0, header);
        }
    }

    /// Tries servers until one accepts the connection.
    async fn find_server(
        &mut self,
        shared: &Shared,
        entry: &Registration,
        ticket: &mut Option<Ticket>,
    ) -> Result<Server, Failure> {
        let (policy, request) = (&shared.policy, self.request);
        let mut watch = ClientWatch::new(self.is_counted.then_some(self.accepted_us));
        let mut tried = match std::mem::replace(&mut self.is_counted, true) {
            true => TriedServers::QUEUED,
            false => TriedServers::default(),
        };
        let mut next = match tried.counts_for_rate() || !policy.has_queue(request.listen) {
            true => match policy.admit(&request, &tried) {
                Ok(lease) => Ok(lease),
                Err(refusal) if refusal.can_wait => Err(refusal.reason),
                Err(refusal) => {
                    policy.count_at(request.listen, refusal.reason);
                    return Err(refusal.reason.into());
                }
            },
            // It has already had to wait, so it must not overtake the others.
            false => Err(Reason::NoTarget),
        };
        loop {
            let lease = match next {
                Ok(lease) => lease,
                Err(reason) => {
                    entry.clear();
                    policy.count_at(request.listen, Reason::Queued);
                    let ticket = ticket.get_or_insert_with(|| Ticket::new(&shared.queue, &request));
                    let lease = tokio::select! {
                        biased;
                        () = self.wait_until_given_up(&mut watch) => Err(Reason::ResetRelayed),
                        lease = ticket.wait(request, tried, reason) => lease,
                    }?;
                    tried = TriedServers::QUEUED;
                    lease
                }
            };
            let attempt = self.try_server(shared, entry, lease, &mut tried, &mut watch);
            let (reason, lease) = match attempt.await {
                Ok(server) => return Ok(server),
                Err(failure) => failure,
            };
            let queue_timeout = shared.service(request.listen).queue_timeout;
            let attempt = FailedAttempt {
                reason,
                has_retries: tried.earlier.count() < lease.retries,
                queue_timeout: lease.has_queue.then_some(queue_timeout),
                age: Duration::from_micros(now_us() - self.accepted_us),
            };
            // Release the target first, so that the connection does not count twice against limits.
            let last = lease.assignment.clone();
            drop(lease);
            next = match attempt.next_step(|| policy.admit(&request, &tried)) {
                NextStep::Retry(lease) => {
                    policy.count(last.service, Reason::Redispatched);
                    Ok(lease)
                }
                NextStep::Wait(reason) => Err(reason),
                NextStep::GiveUp(reason) => {
                    policy.count(last.service, reason);
                    let server = Some(last);
                    return Err(Failure { reason, server });
                }
            };
        }
    }

    /// Connects to the server of `lease`, or to another one if it does not answer. Adds the servers
    /// that fail to `tried`.
    async fn try_server(
        &self,
        shared: &Shared,
        entry: &Registration,
        mut lease: Lease,
        tried: &mut TriedServers,
        watch: &mut ClientWatch,
    ) -> Result<Server, (Reason, Lease)> {
        'servers: loop {
            let assignment = lease.assignment.clone();
            entry.update(&self.request, &assignment, None);
            let with_this = TriedServers {
                last: assignment.target,
                earlier: tried.pack(),
                unanswered: 0,
            };
            let report = |failure| {
                let id = assignment.target;
                // If the channel is full, the next health check finds the failure.
                let _ = shared.events.try_send(Event::ClientFailed { id, failure });
            };
            if !lease.is_in_kernel {
                assignment.state.opened.fetch_add(1, Ordering::Relaxed);
                shared.policy.count(assignment.service, Reason::Opened);
            }
            let started = Instant::now();
            let has_bytes = ioctl_fionread(&self.client).is_ok_and(|length| length > 0);
            let mut connecting = std::pin::pin!(connect(assignment.server, has_bytes));
            let reason = loop {
                if assignment.is_stale() {
                    *tried = TriedServers::QUEUED;
                    return Err((Reason::CutOff, lease));
                }
                let result = tokio::select! {
                    biased;
                    result = &mut connecting => Some(result),
                    () = watch.wait_during_handshake(&self.client) => break Reason::ResetRelayed,
                    () = entry.became_stale() => continue,
                    () = sleep(ANSWER_TIMEOUT) => None,
                };
                match result {
                    Some(Ok((socket, source))) => {
                        let handshake_us = (started.elapsed().as_micros() as u32).max(1);
                        shared.policy.count_established(&lease, handshake_us);
                        return Ok(Server {
                            socket,
                            lease,
                            source,
                            handshake_us,
                        });
                    }
                    Some(Err(error)) => break reason_for(&error, assignment.server),
                    None => report(ClientFailure::Unanswered),
                }
                if with_this.earlier.count() < lease.retries
                    && let Ok(other) = shared.policy.admit(&self.request, &with_this)
                {
                    shared
                        .policy
                        .count(assignment.service, Reason::Redispatched);
                    (lease, *tried) = (other, with_this);
                    continue 'servers;
                }
                if started.elapsed() >= CONNECT_TIMEOUT {
                    break Reason::SynUnanswered;
                }
            };
            if reason == Reason::BackendRefused {
                assignment.state.refused.fetch_add(1, Ordering::Relaxed);
                report(ClientFailure::Refused);
            }
            *tried = with_this;
            return Err((reason, lease));
        }
    }

    /// Returns when a client in the queue has given up. Without a request, any FIN means this.
    async fn wait_until_given_up(&mut self, watch: &mut ClientWatch) {
        watch.start();
        while self.to_server.pending.len() < BUFFER_SIZE {
            match self.to_server.read_ahead(&self.client).await {
                Ok(true) => {}
                Ok(false) if self.to_server.bytes > 0 => break,
                Ok(false) | Err(_) => return,
            }
        }
        watch.wait_until_given_up(&self.client).await;
    }

    /// Closes or resets both sockets, and counts and logs the end.
    fn finish(mut self, shared: &Shared, result: Result<EndKind, Failure>) {
        if matches!(
            result,
            Ok(EndKind::ClientClosed | EndKind::ServerClosed | EndKind::QuietClose)
        ) {
            reset_on_close(&self.client, false);
            if let Some(server) = &self.server {
                reset_on_close(&server.socket, false);
            }
        }
        let (end, reason, assignment) = match (result, &self.server) {
            (Ok(end), Some(_)) => (end, Reason::Truncated, None),
            (Ok(_), None) => (EndKind::Failed, Reason::CutOff, None),
            (Err(Failure { reason, server }), _) => (EndKind::Failed, reason, server),
        };
        if self.needs_header {
            debug!(client = %self.request.client, "no valid header of the PROXY protocol");
            shared.policy.count_at(self.request.listen, reason);
        }
        let mut record = log::Record {
            request: self.request,
            end,
            reason,
            accepted_us: self.accepted_us,
            bytes: [self.to_server.bytes, self.to_client.bytes],
            assignment,
            handshake: None,
        };
        if let Some(Server {
            lease,
            source,
            handshake_us,
            ..
        }) = self.server.take()
        {
            let state = &lease.assignment.state;
            match end {
                EndKind::ServerReset => drop(state.resets.fetch_add(1, Ordering::Relaxed)),
                EndKind::ResetByBalancer => drop(state.cut_off.fetch_add(1, Ordering::Relaxed)),
                _ => {}
            }
            record.assignment = Some(lease.assignment.clone());
            record.handshake = Some((source, handshake_us));
        }
        if !self.needs_header {
            shared.log.add(&record, &shared.policy);
        }
    }
}

/// Returns the verdict for an error of `connect()`.
fn reason_for(error: &io::Error, server: SocketAddr) -> Reason {
    debug!(%server, %error, "the proxy cannot connect to a server");
    match (error.kind(), error.raw_os_error()) {
        (ErrorKind::AddrNotAvailable, _) => Reason::PortsExhausted,
        (ErrorKind::OutOfMemory, _) | (_, Some(libc::EMFILE | libc::ENFILE | libc::ENOBUFS)) => {
            Reason::TableFull
        }
        _ => Reason::BackendRefused,
    }
}
