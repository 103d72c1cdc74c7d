//! Executes the orders of a connection's machine: the system calls, the policy and the queue.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::sync::atomic::Ordering;
use std::time::Duration;

use lb_common::tables::tried::TriedServers;
use lb_common::tables::verdict::Reason;
use lb_common::wire::proxy_header::{self, ParseError};
use lb_engine::retry::Refusal;
use lb_engine::{ClientFailure, Event};
use lb_host::network::send_queue::is_sending;
use lb_http::Addresses;
use lb_kernel::clock;
use rustix::net::{Shutdown, shutdown};
use tracing::debug;

use super::connection::{Client, Parts, Server};
use super::event_loop::Context;
use super::machine::relay::Wire;
use super::machine::setup::{Choice, Surroundings};
use super::machine::{End, Failure, Read};
use super::policy::{Assignment, Lease};
use super::sockets::{finish_connect, start_connect};
use super::stream::Broken;
use super::tables::now_us;
use super::waiting::Ticket;

/// A connection in its thread.
pub(super) struct Orders<'a> {
    pub(super) parts: &'a mut Parts,
    pub(super) key: usize,
    pub(super) context: &'a mut Context,
}

fn socket<'a>(client: &'a Client, server: Option<&'a Server>, end: End) -> BorrowedFd<'a> {
    match end {
        End::Client => client.socket.as_fd(),
        End::Server => server
            .and_then(|it| it.socket.as_ref())
            .expect("the relay has a server")
            .as_fd(),
    }
}

impl Wire for Orders<'_> {
    fn now_us(&self) -> u64 {
        self.context.now_us
    }

    fn is_stale(&self) -> bool {
        self.parts.assignment().is_some_and(Assignment::is_stale)
    }

    fn has_backlog(&self, from: End) -> bool {
        self.parts.streams[from].has_backlog()
    }

    fn flush(&mut self, from: End) -> Result<bool, Failure> {
        let to = socket(&self.parts.client, self.parts.server.as_ref(), from.other());
        self.parts.streams[from].flush(to, &mut self.context.buffers)
    }

    fn transfer(&mut self, from: End, fin_follows: bool) -> Result<Read, (End, Failure)> {
        let Parts {
            client,
            server,
            streams,
            ..
        } = &mut *self.parts;
        let sockets = [from, from.other()].map(|end| socket(client, server.as_ref(), end));
        let before = streams[from].bytes;
        let result = streams[from].transfer(sockets, fin_follows, &mut self.context.buffers);
        if let (length @ 1.., Some(server)) = (streams[from].bytes - before, server) {
            server.lease.assignment.state.counters.bytes[from].fetch_add(length, Ordering::Relaxed);
            (self.parts.last_active, self.parts.last_speaker) = (clock::now(), from);
            if from == End::Client {
                self.parts.answer_start = self.parts.streams[End::Server].bytes;
            }
        }
        result.map_err(|broken| match broken {
            Broken::Source(failure) => (from, failure),
            Broken::Destination(failure) => (from.other(), failure),
        })
    }

    fn send_fin(&mut self, to: End) {
        // If this fails, that end has reset the connection, and an event says so.
        let _ = shutdown(
            socket(&self.parts.client, self.parts.server.as_ref(), to),
            Shutdown::Write,
        );
    }

    fn is_sending(&self, to: End) -> bool {
        is_sending(socket(&self.parts.client, self.parts.server.as_ref(), to))
    }
}

impl Orders<'_> {
    fn listen(&self) -> SocketAddr {
        self.parts.client.request.listen
    }

    fn use_lease(&mut self, lease: Lease) -> Choice {
        let choice = Choice {
            target: lease.assignment.target,
            retries: lease.retries,
            has_queue: lease.has_queue,
        };
        self.parts.server = Some(Server {
            lease,
            socket: None,
            handshake: None,
        });
        (self.parts.serials[End::Server], self.parts.failed) = (0, None);
        choice
    }
}

impl Surroundings for Orders<'_> {
    fn now_us(&self) -> u64 {
        // The time of a handshake selects servers, so the start of the thread's turn is too coarse.
        now_us()
    }

    fn read_ahead(&mut self) -> Result<Read, Failure> {
        self.parts.streams[End::Client]
            .read_ahead(self.parts.client.socket.as_fd(), &mut self.context.buffers)
    }

    fn request_length(&self) -> usize {
        self.parts.streams[End::Client].pending.len()
    }

    fn reserve_memory(&mut self) -> bool {
        self.parts.streams[End::Client].reserve_memory(&self.context.buffers)
    }

    fn take_header(&mut self) -> Result<bool, Reason> {
        let (client, stream) = (&mut self.parts.client, &mut self.parts.streams[End::Client]);
        let header = match proxy_header::parse(&stream.pending) {
            Ok(header) => header,
            Err(ParseError::Invalid) => return Err(Reason::Malformed),
            Err(ParseError::Incomplete) => return Ok(false),
        };
        stream.pending.drain(..header.length);
        stream.bytes -= header.length as u64;
        client.needs_header = false;
        if let Some((address, destination)) = header.addresses {
            let source = address.ip().to_canonical();
            client.request = Addresses {
                client: SocketAddr::new(source, address.port()),
                source,
                destination,
                ..client.request
            };
        }
        Ok(true)
    }

    fn has_queue(&self) -> bool {
        self.context.shared.policy.has_queue(self.listen())
    }

    fn may_half_close(&self) -> bool {
        self.context.shared.service(self.listen()).may_half_close
    }

    fn queue_timeout(&self) -> Duration {
        self.context.shared.service(self.listen()).queue_timeout
    }

    fn select(&mut self, tried: &TriedServers) -> Result<Choice, Refusal> {
        self.parts.client.is_counted = true;
        let lease = self
            .context
            .shared
            .policy
            .admit(&self.parts.client.request, tried)?;
        Ok(self.use_lease(lease))
    }

    fn is_stale(&self) -> bool {
        Wire::is_stale(self)
    }

    fn release(&mut self) {
        self.parts.failed = self
            .parts
            .server
            .take()
            .map(|server| server.lease.assignment.clone());
        self.parts.serials[End::Server] = 0;
    }

    fn join_queue(&mut self, tried: TriedServers, reason: Reason) {
        let (request, context) = (self.parts.client.request, &self.context);
        let ticket = self
            .parts
            .ticket
            .get_or_insert_with(|| Box::new(Ticket::new(&context.shared.queue, &request)));
        ticket.join(
            request,
            tried,
            reason,
            Some((context.mailbox.clone(), self.key)),
        );
        self.parts.failed = None;
    }

    fn queue_answer(&mut self) -> Option<Result<Choice, Reason>> {
        let answer = self.parts.ticket.as_mut()?.answer()?;
        Some(answer.map(|lease| self.use_lease(lease)))
    }

    fn connect(&mut self) -> Result<(), Reason> {
        let has_bytes = self.request_length() > 0;
        let server = self.parts.server.as_mut().ok_or(Reason::NoTarget)?;
        let assignment = &server.lease.assignment;
        if !server.lease.is_in_kernel() {
            assignment
                .state
                .counters
                .opened
                .fetch_add(1, Ordering::Relaxed);
            self.context
                .shared
                .policy
                .count(assignment.service, Reason::Opened);
        }
        let failed = |error| reason_for(&error, assignment.server);
        let socket = start_connect(assignment.server, has_bytes).map_err(failed)?;
        self.parts.serials[End::Server] = self
            .context
            .watch(&socket, self.key, End::Server)
            .map_err(failed)?;
        (
            server.socket,
            self.parts.delays_acks,
            self.parts.last_active,
        ) = (Some(socket), has_bytes, clock::now());
        self.parts.streams[End::Client].set_new_destination();
        Ok(())
    }

    fn finish_connect(&mut self, has_error: bool, took_us: u64) -> Result<(), Reason> {
        let server = self.parts.server.as_mut().ok_or(Reason::NoTarget)?;
        let (socket, address) = (
            server.socket.as_ref().ok_or(Reason::NoTarget)?,
            server.lease.assignment.server,
        );
        let source = finish_connect(socket, address, has_error)
            .map_err(|error| reason_for(&error, address))?;
        let took_us = (took_us as u32).max(1);
        self.context
            .shared
            .policy
            .count_established(&server.lease, took_us);
        server.handshake = Some((source, took_us));
        self.parts
            .ticket
            .iter()
            .for_each(|ticket| ticket.set_open());
        Ok(())
    }

    fn report(&mut self, failure: ClientFailure) {
        let Some(assignment) = self.parts.assignment() else {
            return;
        };
        if failure == ClientFailure::Refused {
            assignment
                .state
                .counters
                .refused
                .fetch_add(1, Ordering::Relaxed);
        }
        // If the channel is full, the next health check finds the failure.
        let _ = self.context.shared.events.try_send(Event::ClientFailed {
            id: assignment.target,
            failure,
        });
    }

    fn count(&mut self, reason: Reason) {
        self.context.shared.policy.count_at(self.listen(), reason);
    }
}

/// Returns the verdict for an error of `connect()`.
fn reason_for(error: &io::Error, server: SocketAddr) -> Reason {
    debug!(%server, %error, "the proxy cannot connect to a server");
    match (error.kind(), error.raw_os_error()) {
        (ErrorKind::AddrNotAvailable, _) => Reason::PortsExhausted,
        (ErrorKind::OutOfMemory, _)
        | (_, Some(libc::EMFILE | libc::ENFILE | libc::ENOBUFS | libc::ENOSPC)) => {
            Reason::TableFull
        }
        _ => Reason::BackendRefused,
    }
}
