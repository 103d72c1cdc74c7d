//! One connection: its sockets, and the machine that decides what happens to them.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use lb_common::tables::flow::Tick;
use lb_common::tables::log::EndKind;
use lb_common::tables::verdict::Reason;
use lb_common::wire::proxy_header::Header;
use lb_engine::durations::SHORT_SILENCE;
use lb_engine::sessions::{LARGE_ANSWER, Silence};
use lb_http::Addresses;
use lb_kernel::clock;
use lb_kernel::flows::{self, ConnectionState};
use rustix::net::{Shutdown, shutdown};
use serde::{Deserialize, Serialize};
use tracing::debug;

use super::event_loop::Context;
use super::idle::IdleWatch;
use super::machine::relay::Relay;
use super::machine::setup::Setup;
use super::machine::{End, Readiness, Step};
use super::orders::Orders;
use super::policy::{Assignment, Lease};
use super::socket_queues::{arrivals, has_queued_bytes, since_last_data};
use super::sockets::{acknowledge, reset_on_close, set_options};
use super::stream::Stream;
use super::tables::now_us;
use super::waiting::Ticket;
use super::{Shared, log};

/// Most connections end before this age, and so need no timeout and no keepalives.
const FIRST_SAMPLE_US: u64 = 250_000;

/// How often a drain looks at a connection that only the server has closed.
const SERVER_FIN_SAMPLE_US: u64 = 500_000;

/// A client, before it belongs to a thread.
pub(super) struct Client {
    pub(super) socket: OwnedFd,
    pub(super) request: Addresses,
    /// True until the client's header of the PROXY protocol was read.
    pub(super) needs_header: bool,
    /// True if the connection has counted against the client's rate limit.
    pub(super) is_counted: bool,
    pub(super) accepted_us: u64,
}

/// The proxy's connection to a server.
pub(super) struct Server {
    pub(super) lease: Lease,
    /// `None` until the first attempt to connect.
    pub(super) socket: Option<OwnedFd>,
    /// Once the server has accepted: the address and port that it sees, and the time of the handshake.
    pub(super) handshake: Option<(SocketAddr, u32)>,
}

/// All of a connection that the orders of its machine change.
pub(super) struct Parts {
    pub(super) client: Client,
    pub(super) server: Option<Server>,
    /// The last server that has failed.
    pub(super) failed: Option<Assignment>,
    /// The bytes from each end.
    pub(super) streams: [Stream; 2],
    /// The queue follows a connection for a while after its admission.
    pub(super) ticket: Option<Box<Ticket>>,
    /// Tell the events of the present sockets from those of earlier ones.
    pub(super) serials: [u32; 2],
    /// True while the server's socket holds back its acknowledgments.
    pub(super) delays_acks: bool,
    pub(super) last_active: Tick,
    pub(super) last_speaker: End,
    /// The number of bytes from the server before the last request.
    pub(super) answer_start: u64,
}

/// A connection of a client.
pub(super) struct Connection {
    pub(super) parts: Parts,
    pub(super) ends: [Readiness; 2],
    /// `None` as soon as the bytes are relayed.
    setup: Option<Setup>,
    relay: Relay,
    idle: IdleWatch,
    idle_sample_us: u64,
    /// `None`: no order to close quiet connections needs one.
    quiet_sample_us: Option<u64>,
}

/// What the sockets do not show to the next agent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Progress {
    /// True if the server has spoken last.
    is_answered: bool,
    is_half_closed: bool,
    is_complete: [bool; 2],
}

/// How a connection has ended, or why it was not established.
pub(super) type Ending = Result<EndKind, Reason>;

impl Connection {
    /// Returns a new connection, or one of the previous agent. Its bytes may already have arrived.
    pub(super) fn new(client: Client, server: Option<Server>, streams: [Stream; 2]) -> Self {
        let setup = server
            .is_none()
            .then(|| Setup::new(client.accepted_us, client.needs_header, client.is_counted));
        let ready = Readiness {
            is_readable: true,
            is_writable: true,
            ..Readiness::default()
        };
        Self {
            parts: Parts {
                client,
                server,
                failed: None,
                streams,
                ticket: None,
                serials: [0; 2],
                delays_acks: false,
                last_active: clock::now(),
                last_speaker: End::Client,
                answer_start: 0,
            },
            ends: [ready; 2],
            setup,
            relay: Relay::default(),
            idle: IdleWatch::default(),
            idle_sample_us: 0,
            quiet_sample_us: Some(0),
        }
    }

    /// Does all that is possible now. `key` is the connection's place in its thread.
    pub(super) fn advance(&mut self, key: usize, context: &mut Context) -> Step<Ending> {
        let mut orders = Orders {
            parts: &mut self.parts,
            key,
            context,
        };
        let step = match self
            .setup
            .as_mut()
            .map(|setup| setup.advance(&mut self.ends, &mut orders))
        {
            None => self.relay.advance(&mut self.ends, &mut orders).map(Ok),
            Some(Step::Done(Ok(()))) => {
                orders.parts.open(&orders.context.shared);
                (self.setup, self.idle_sample_us) = (None, orders.context.now_us + FIRST_SAMPLE_US);
                self.relay.advance(&mut self.ends, &mut orders).map(Ok)
            }
            Some(step) => step.map(|result| result.map(|()| EndKind::Failed)),
        };
        // The bytes that were already there are on their way.
        if self.parts.delays_acks
            && let Some((socket, _)) = self.parts.accepted()
        {
            acknowledge(socket);
            self.parts.delays_acks = false;
        }
        match step {
            Step::Wait if self.setup.is_none() => self.sample(context),
            // A reader that never takes its last bytes is idle, too.
            Step::At(time) if self.setup.is_none() => match self.sample(context) {
                Step::At(sample) => Step::At(sample.min(time)),
                step => step,
            },
            step => step,
        }
    }

    /// Makes the next [`Self::advance`] look at the order to close the connection when it is quiet.
    pub(super) fn request_quiet_sample(&mut self) {
        self.quiet_sample_us = Some(0);
    }

    /// Ends a connection that is idle, or quiet in a drain.
    fn sample(&mut self, context: &Context) -> Step<Ending> {
        let is_due = self.quiet_sample_us.is_some_and(|it| it <= context.now_us);
        if (is_due || self.relay.has_server_fin()) && self.is_closed_quietly(context) {
            // If a request arrives now, `close` alone would send a RST without a FIN.
            let _ = shutdown(&self.parts.client.socket, Shutdown::Write);
            return Step::Done(Ok(EndKind::QuietClose));
        }
        if let Some((server, _)) = self
            .parts
            .accepted()
            .filter(|_| self.idle_sample_us <= context.now_us)
        {
            if self.idle.is_new() {
                let _ = set_options(server);
            }
            let timeout = context
                .shared
                .service(self.parts.client.request.listen)
                .idle_timeout;
            let arrivals = [&self.parts.client.socket, server].map(arrivals);
            match self
                .idle
                .sample(arrivals, &mut self.parts.last_active, timeout)
            {
                Some(pause) => self.idle_sample_us = context.now_us + pause.as_micros() as u64,
                None => return Step::Done(Ok(EndKind::Idle)),
            }
        }
        Step::At(
            self.idle_sample_us
                .min(self.quiet_sample_us.unwrap_or(u64::MAX)),
        )
    }

    /// Returns true if a drain closes the connection now, between two requests (docs/design/0056).
    fn is_closed_quietly(&mut self, context: &Context) -> bool {
        self.quiet_sample_us = None;
        let Parts {
            client,
            streams,
            last_active,
            last_speaker,
            ..
        } = &self.parts;
        let order = self
            .parts
            .assignment()
            .and_then(|it| context.quiet_orders.get(&it.target));
        let Some((order, (server, source))) = order
            .filter(|it| it.remaining() > 0)
            .zip(self.parts.accepted())
        else {
            return false;
        };
        let has_backlog = streams.iter().any(Stream::has_backlog);
        let is_sending = || [&client.socket, server].into_iter().any(has_queued_bytes);
        let mut time = Duration::from_millis(last_active.milliseconds_before(clock::now()));
        let answer = streams[End::Server]
            .bytes
            .saturating_sub(self.parts.answer_start);
        if answer >= LARGE_ANSWER.into() {
            // A slow client takes it from the send buffer long after the server has sent it.
            time = time.min(since_last_data(&client.socket).unwrap_or(time));
        }
        if self.relay.has_server_fin()
            && let Some(needed) = order.rule.silence_after_server_fin()
        {
            self.quiet_sample_us = Some(context.now_us + SERVER_FIN_SAMPLE_US);
            return time >= needed && !has_backlog && !is_sending();
        }
        // After a FIN, the other end closes the connection when it is done.
        let is_flushed = !self.relay.is_closing() && !has_backlog;
        let silence = is_flushed.then_some(Silence {
            time,
            is_answered: *last_speaker == End::Server,
            unread: Some(answer),
        });
        // A connection in steady use is not closed while its request is probably being answered.
        let silence = silence.filter(|it| it.is_answered || it.time >= SHORT_SILENCE);
        let pause = order.rule.next_sample(Instant::now());
        self.quiet_sample_us = pause.map(|pause| context.now_us + pause.as_micros() as u64);
        order.permits([client.request.client, source], silence) && !is_sending() && order.take_one()
    }

    /// Returns the connection for `lb flows`, if it has a server.
    pub(super) fn describe(&self, now: Tick) -> Option<flows::Connection> {
        let (request, assignment) = (&self.parts.client.request, self.parts.assignment()?);
        Some(flows::Connection {
            service: assignment.service,
            target: assignment.target,
            client: request.client,
            vip: request.listen,
            snat: self
                .parts
                .accepted()
                .map_or(request.client, |(_, source)| source),
            server: Some(assignment.server),
            state: match self.setup {
                Some(_) => ConnectionState::Opening,
                None if self.relay.is_closing() => ConnectionState::Closing,
                None => ConnectionState::Established,
            },
            has_server_fin: self.relay.has_server_fin(),
            idle_ms: self.parts.last_active.milliseconds_before(now),
        })
    }

    /// Returns what the next agent needs. It connects again if no byte has reached the server.
    pub(super) fn hand_over(mut self, shared: &Shared) -> Option<(Parts, Progress)> {
        if let Some(end) = self.relay.reset_by().filter(|_| self.relay.is_aborted()) {
            self.finish(shared, Ok(end));
            return None;
        }
        self.parts.server.take_if(|_| self.setup.is_some());
        let progress = Progress {
            is_answered: self.parts.last_speaker == End::Server,
            is_half_closed: self.setup.is_some_and(|setup| setup.is_half_closed),
            is_complete: self.relay.is_complete,
        };
        Some((self.parts, progress))
    }

    /// Continues where the previous agent has stopped.
    pub(super) fn with_progress(mut self, progress: Progress) -> Self {
        self.parts.last_speaker = if progress.is_answered {
            End::Server
        } else {
            End::Client
        };
        self.relay.is_complete = progress.is_complete;
        if let Some(setup) = &mut self.setup {
            setup.is_half_closed = progress.is_half_closed;
        }
        self
    }

    /// Closes or resets both sockets, and counts and logs the end.
    pub(super) fn finish(self, shared: &Shared, ending: Ending) {
        let (end, reason) = match ending {
            // The reason is the number 0.
            Ok(end) if self.setup.is_none() => (end, Reason::Truncated),
            Ok(_) => (EndKind::Failed, Reason::CutOff),
            Err(reason) => (EndKind::Failed, reason),
        };
        let Parts {
            client,
            server,
            failed,
            streams,
            ..
        } = self.parts;
        if matches!(
            end,
            EndKind::ClientClosed | EndKind::ServerClosed | EndKind::QuietClose
        ) {
            let server = server.iter().flat_map(|server| &server.socket);
            server
                .chain([&client.socket])
                .for_each(|socket| reset_on_close(socket, false));
        }
        if client.needs_header {
            debug!(client = %client.request.client, "no valid header of the PROXY protocol");
            return shared.policy.count_at(client.request.listen, reason);
        }
        let server = server.filter(|server| server.handshake.is_some());
        let state = server.as_ref().map(|server| &server.lease.assignment.state);
        match (end, state) {
            (EndKind::ServerReset, Some(state)) => {
                _ = state.counters.resets.fetch_add(1, Ordering::Relaxed)
            }
            (EndKind::ResetByBalancer, Some(state)) => {
                _ = state.counters.cut_off.fetch_add(1, Ordering::Relaxed)
            }
            _ => {}
        }
        let record = log::Record {
            request: client.request,
            end,
            reason,
            accepted_us: client.accepted_us,
            bytes: streams.map(|stream| stream.bytes),
            handshake: server.as_ref().and_then(|server| server.handshake),
            // This ends the lease, so that the record does not count its own connection.
            assignment: server
                .map(|server| server.lease.assignment.clone())
                .or(failed),
        };
        shared.log.add(&record, &shared.policy);
    }
}

impl Parts {
    pub(super) fn assignment(&self) -> Option<&Assignment> {
        self.server.as_ref().map(|server| &server.lease.assignment)
    }

    /// Returns the socket of a server that has accepted, and the address that this server sees.
    pub(super) fn accepted(&self) -> Option<(&OwnedFd, SocketAddr)> {
        let server = self.server.as_ref()?;
        Some((server.socket.as_ref()?, server.handshake?.0))
    }

    /// Counts the bytes that were read while there was no server, and puts the header of the PROXY
    /// protocol before them.
    fn open(&mut self, shared: &Shared) {
        let (request, bytes) = (self.client.request, self.streams[End::Client].bytes);
        if let Some(assignment) = self.assignment() {
            assignment.state.counters.bytes[End::Client].fetch_add(bytes, Ordering::Relaxed);
        }
        if let Some(version) = shared.service(request.listen).send_proxy {
            let header = Header::new(version, request.client, request.destination);
            self.streams[End::Client]
                .pending
                .splice(..0, header.as_bytes().iter().copied());
        }
        self.last_active = clock::now();
    }
}

impl Client {
    /// Resets a new connection for which the proxy has no room.
    pub(super) fn reject(mut self, shared: &Shared) {
        (self.needs_header, self.accepted_us) = (false, now_us());
        shared
            .policy
            .count_at(self.request.listen, Reason::TableFull);
        Connection::new(self, None, Default::default()).finish(shared, Err(Reason::TableFull));
    }
}
