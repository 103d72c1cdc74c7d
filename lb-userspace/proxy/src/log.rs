//! The proxy's records for the connection log. They have the format of the kernel's records.

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, RandomState};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lb_common::policy::connection_log::is_sampled;
use lb_common::tables::SharedSelection as _;
use lb_common::tables::log::{EndKind, EndedConnection, LogCounters, LogSampling};
use lb_common::tables::target::TargetId;
use lb_common::tables::verdict::Reason;
use lb_common::wire::addr::{Ipv4, Ipv6, Port};
use lb_http::{Addresses, Caller};
use lb_kernel::tables::mapped_address;
use parking_lot::Mutex;

use super::policy::{Assignment, Policy, key};
use super::tables::now_us;

/// Maximum number of records that wait for the log's thread. Further records are lost, and counted.
const RECORDS_MAX: usize = 15_000;

/// Maximum length of a request's method in the log, in bytes. This limits the buffer.
const METHOD_MAX: usize = 32;

/// The data for one line of the log.
pub struct LogEntry {
    /// The connection. For a request, only its addresses and the times of the request are set.
    pub ended: EndedConnection,
    /// `None` for the line of a connection.
    pub request: Option<Box<LoggedRequest>>,
}

/// A request that has ended.
pub struct LoggedRequest {
    /// The method.
    pub method: String,
    /// The path. The query is never logged, because it can contain secrets.
    pub path: String,
    /// Its logged headers.
    pub caller: Caller,
    /// The status that the client got. `None`: its connection has ended before.
    pub status: Option<u16>,
    /// The field `error` of an answer of `lb` itself.
    pub error: Option<&'static str>,
    /// True if a server was selected.
    pub has_server: bool,
    /// How often it was sent again.
    pub repeats: u8,
    /// How long it has waited for a server.
    pub waited: Duration,
}

impl From<lb_http::Record> for LogEntry {
    fn from(record: lb_http::Record) -> Self {
        let shorten = |text: &str, max| text[..text.floor_char_boundary(max)].to_owned();
        let (client, client_port) = parts(Some(record.addresses.client));
        let (vip, vip_port) = parts(Some(record.addresses.listen));
        let (server, server_port) = parts(record.server);
        let ended_us = now_us();
        let request = LoggedRequest {
            method: shorten(record.method.as_str(), METHOD_MAX),
            path: shorten(&record.path, lb_http::Record::PATH_MAX),
            caller: record.caller,
            status: record.status.map(|status| status.as_u16()),
            error: record.error,
            has_server: record.server.is_some(),
            repeats: record.repeats,
            waited: record.waited,
        };
        Self {
            ended: EndedConnection {
                ended_us,
                opened_us: ended_us.saturating_sub(record.duration.as_micros() as u64),
                client,
                vip,
                server,
                client_port,
                vip_port,
                server_port,
                ..EndedConnection::default()
            },
            request: Some(Box::new(request)),
        }
    }
}

impl From<EndedConnection> for LogEntry {
    fn from(ended: EndedConnection) -> Self {
        let request = None;
        Self { ended, request }
    }
}

fn parts(address: Option<SocketAddr>) -> (Ipv6, Port) {
    let parts = address.map(|address| (mapped_address(address.ip()), Port::new(address.port())));
    parts.unwrap_or_default()
}

/// A connection that has ended.
pub(super) struct Record {
    pub(super) request: Addresses,
    pub(super) end: EndKind,
    /// Why the connection was not established, or [`Reason::Truncated`], which has the number 0.
    pub(super) reason: Reason,
    pub(super) accepted_us: u64,
    /// Bytes from the client, and from the server.
    pub(super) bytes: [u64; 2],
    pub(super) assignment: Option<Assignment>,
    /// The address that the server saw, and the time that it took to accept, in microseconds.
    pub(super) handshake: Option<(SocketAddr, u32)>,
}

/// The records that are not written yet.
#[derive(Default)]
pub struct LogBuffer(Mutex<State>, AtomicBool);

#[derive(Default)]
struct State {
    sampling: LogSampling,
    records: VecDeque<LogEntry>,
    counters: LogCounters,
}

impl LogBuffer {
    /// Sets which connections are logged. If none are, discards the waiting records.
    pub fn set_sampling(&self, sampling: LogSampling) {
        let mut state = self.0.lock();
        state.sampling = sampling;
        self.1.store(!sampling.is_off(), Ordering::Relaxed);
        if sampling.is_off() {
            state.records = VecDeque::new();
        }
    }

    pub(super) fn is_on(&self) -> bool {
        self.1.load(Ordering::Relaxed)
    }

    pub(super) fn add_request(&self, record: lb_http::Record) {
        let sampling = self.0.lock().sampling;
        let one_in = match record.error {
            Some(_) => sampling.refused,
            None => sampling.ended,
        };
        // A hash of the addresses would select all requests of a kept connection, or none. A counter would
        // fall in step with round robin.
        if one_in > 0 && RandomState::new().hash_one(0).is_multiple_of(one_in.into()) {
            self.push(record.into());
        }
    }

    /// Removes the oldest record, and returns it.
    pub fn next(&self) -> Option<LogEntry> {
        self.0.lock().records.pop_front()
    }

    /// Returns the numbers of submitted and lost records.
    pub fn counters(&self) -> LogCounters {
        self.0.lock().counters
    }

    pub(super) fn add(&self, record: &Record, policy: &Policy) {
        let sampling = self.0.lock().sampling;
        let one_in = match record.end {
            EndKind::Failed => sampling.refused,
            _ => sampling.ended,
        };
        let is_logged = match record.request.source.is_ipv4() {
            true => is_sampled(one_in, &key::<Ipv4>(&record.request)),
            false => is_sampled(one_in, &key::<Ipv6>(&record.request)),
        };
        if is_logged {
            self.push(record.to_entry(policy).into());
        }
    }

    fn push(&self, entry: LogEntry) {
        let mut state = self.0.lock();
        if state.records.len() < RECORDS_MAX {
            state.counters.submitted += 1;
            state.records.push_back(entry);
        } else {
            state.counters.lost += 1;
        }
    }
}

impl Record {
    /// Returns the record of a connection that is rejected now.
    pub(super) fn refused(request: Addresses, reason: Reason) -> Self {
        Self {
            request,
            end: EndKind::Failed,
            reason,
            accepted_us: now_us(),
            bytes: [0; 2],
            assignment: None,
            handshake: None,
        }
    }

    fn to_entry(&self, policy: &Policy) -> EndedConnection {
        let assignment = self.assignment.as_ref();
        let (client, client_port) = parts(Some(self.request.client));
        let (vip, vip_port) = parts(Some(self.request.listen));
        let (source, source_port) = parts(self.handshake.map(|(source, _)| source));
        let (server, server_port) = parts(assignment.map(|to| to.server));
        let target = assignment.map_or(TargetId::NONE, |to| to.target);
        let tables = policy.tables();
        let service = tables.service_at(self.request.listen);
        EndedConnection {
            ended_us: now_us(),
            opened_us: self.accepted_us,
            bytes_sent: self.bytes[0],
            bytes_received: self.bytes[1],
            client,
            vip,
            source,
            server,
            client_port,
            vip_port,
            source_port,
            server_port,
            target,
            handshake_us: self.handshake.map_or(0, |(_, took)| took),
            connections: tables.load(TargetId::NONE).connections,
            service_connections: service
                .map_or(0, |(found, _)| tables.service_connections(found.id)),
            target_connections: assignment.map_or(0, |to| tables.load(to.target).connections),
            reserved: 0,
            end: self.end as u8,
            reason: self.reason as u8,
        }
    }
}
