//! Reports the connections of this balancer to one other balancer. A full sync sends all
//! connections, after each connect and then regularly. Changes are sent every few milliseconds.

use std::io::{self, ErrorKind, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use lb_api::LinkFailure;
use lb_common::tables::target::TargetId;
use lb_config::Peers;
use lb_engine::coordination::Notice;
use lb_kernel::flows::{ConnectionReader, Excluded, Reports};
use nix::sys::socket::{setsockopt, sockopt};
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConnection, StreamOwned};

use super::link::Link;
use super::message::{self, Clock, Control, Hello, Status, Target};
use super::state::{Completeness, Role};
use super::{CONNECT_TIMEOUT, PeerRequest, RETRY_PAUSE, SYNC_INTERVAL, TIMEOUT, explain};

/// Time between two polls for changes. A change is not reported by the first poll after the change,
/// but by the second.
const CHANGE_INTERVAL: Duration = Duration::from_millis(4);
/// Time between two messages that show how up to date the other balancer is.
const CLOCK_INTERVAL: Duration = Duration::from_millis(100);
/// Time between two status messages.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

type Stream = StreamOwned<ClientConnection, TcpStream>;

pub(super) struct Reporter {
    link: Link,
    reader: ConnectionReader,
    /// The targets that the other balancer knows, ordered by ID.
    described: Vec<Target>,
}

/// Tells when a periodic task is due.
struct Timer {
    interval: Duration,
    last: Option<Instant>,
}

impl Timer {
    const fn new(interval: Duration) -> Self {
        Self {
            interval,
            last: None,
        }
    }

    /// Returns true on the first call, and then whenever the interval has passed since it last
    /// returned true.
    fn is_due(&mut self) -> bool {
        let is_due = self.last.is_none_or(|last| last.elapsed() >= self.interval);
        if is_due {
            self.last = Some(Instant::now());
        }
        is_due
    }
}

/// State of the full sync, and whether the other balancer has received all changes.
#[derive(Default)]
struct Progress {
    /// A full sync is in progress.
    is_syncing: bool,
    /// The role at the start of the last full sync.
    role: Role,
    completeness: Completeness,
    /// Changes were lost since the start of the last full sync.
    has_lost_changes: bool,
    /// Since the end of the last full sync, no change was lost.
    is_up_to_date: bool,
}

impl Reporter {
    pub(super) fn new(link: Link, reader: ConnectionReader) -> Self {
        Self {
            link,
            reader,
            described: Vec::new(),
        }
    }

    /// Reports until the agent stops.
    pub(super) fn run(mut self) {
        let mut last_failure = None;
        while !self.link.is_closed() {
            // The other balancer only accepts connections from this address.
            let tcp = connect_from(self.link.group.own_address, self.link.address());
            let is_open = tcp.is_ok();
            let greeted = tcp.and_then(|tcp| self.greet(tcp));
            let failure = greeted
                .as_ref()
                .err()
                .and_then(|error| match (is_open, error.kind()) {
                    (false, ErrorKind::ConnectionRefused) => None,
                    (false, _) => Some(LinkFailure::Blocked),
                    // With another key, the handshake would begin.
                    (
                        true,
                        ErrorKind::UnexpectedEof
                        | ErrorKind::ConnectionReset
                        | ErrorKind::BrokenPipe,
                    ) => Some(LinkFailure::Unlisted),
                    (true, _) => None,
                });
            let result = greeted.and_then(|(mut stream, peer)| {
                let result = self.report(&mut stream, &peer);
                match self.link.is_closed() {
                    // The last status tells a stop from a restart.
                    true => self.send_status(&mut stream, Vec::new()),
                    false => result,
                }
            });
            let mut state = self.link.state();
            // A single attempt also fails in this way if that agent is stopping.
            state.failure =
                std::mem::replace(&mut last_failure, failure).filter(|&last| Some(last) == failure);
            state.reporting_since = None;
            state.error = result.err().map(|error| explain(&error));
            drop(state);
            thread::sleep(RETRY_PAUSE);
        }
    }

    /// Runs the handshake. Returns the other balancer's first message.
    fn greet(&self, tcp: TcpStream) -> io::Result<(Stream, Hello)> {
        let link = &self.link;
        tcp.set_nodelay(true)?;
        tcp.set_read_timeout(Some(TIMEOUT))?;
        tcp.set_write_timeout(Some(TIMEOUT))?;
        // A host without power does not close its connections. Without this timeout, writes would
        // succeed until the send buffer is full. Until then, the reporter would not reconnect, even
        // if that host had already restarted.
        setsockopt(&tcp, sockopt::TcpUserTimeout, &(TIMEOUT.as_millis() as u32))?;
        let name = ServerName::from(link.address());
        let tls = ClientConnection::new(Arc::clone(&link.group.keys.client), name);
        let mut stream = StreamOwned::new(tls.map_err(io::Error::other)?, tcp);
        let peer = message::exchange_hello(&mut stream, &link.group.hello)?;
        Ok((stream, peer))
    }

    /// Reports connections until the connection to the other balancer fails.
    fn report(&mut self, stream: &mut Stream, peer: &Hello) -> io::Result<()> {
        let mut state = self.link.state();
        state.reporting_since = Some(Instant::now());
        state.connections_max = Some(peer.connections_max);
        state.confirmed_until = None;
        state.is_active = false;
        drop(state);
        self.described.clear();
        let mut sync_timer = Timer::new(SYNC_INTERVAL);
        let mut status_timer = Timer::new(STATUS_INTERVAL);
        let mut clock_timer = Timer::new(CLOCK_INTERVAL);
        let mut progress = Progress::default();
        let mut reports = Reports::default();
        let mut sent_notice = None;
        let mut read_at = self.link.clock();
        loop {
            if self.link.is_closed() {
                return Ok(());
            }
            let mut out = Vec::new();
            // The reader is one call behind: it returns the changes made before its previous call.
            let complete_until = std::mem::replace(&mut read_at, self.link.clock());
            reports.clear();
            // Read `received_until` before the status is sent. Otherwise, the other balancer could
            // get the confirmation of connections before the status that refuses them.
            let received_until = self.link.state().received_until;
            let role = self.link.role();
            let mut tables = self.link.reporting_tables();
            tables.push(peer.table);
            let excluded = match role {
                Role::Active => Excluded::Nothing,
                Role::SeveralOrNone => Excluded::OpenFrom(&tables),
                Role::Standby(_) => Excluded::Replicated,
            };
            if !self.reader.read_changes(excluded, &mut reports)? {
                (progress.has_lost_changes, progress.is_up_to_date) = (true, false);
                self.link.state().must_sync = true;
            }
            // The notice comes before the first status. So a balancer that counts as connected has
            // also reported its fitness.
            let notice = Arc::clone(&self.link.group.notice.lock());
            if !sent_notice
                .as_ref()
                .is_some_and(|sent| Arc::ptr_eq(sent, &notice))
            {
                message::write_control(&mut out, &Control::Notice(Notice::clone(&notice)))?;
                sent_notice = Some(notice);
            }
            if status_timer.is_due() | self.link.state().is_status_outdated {
                // Sent at once, because `targets` waits for the main loop.
                self.send_status(stream, std::mem::take(&mut out))?;
                // The targets change if the leader has a new term, for example.
                if role != progress.role || self.targets()? != self.described {
                    self.link.state().must_sync = true;
                }
            }
            sync_timer.interval = self.link.state().sync_interval();
            let needs_sync =
                !progress.is_syncing && std::mem::take(&mut self.link.state().must_sync);
            if needs_sync || (!progress.is_syncing && sync_timer.is_due()) {
                (progress.is_syncing, progress.has_lost_changes) = (true, false);
                // If the sync was requested, the other balancer may have reset replicated
                // connections, so it no longer counts as up to date.
                progress.is_up_to_date &= !needs_sync;
                (progress.role, progress.completeness) = (role, Completeness::at_start());
                self.reader.restart();
                message::write_control(&mut out, &Control::SyncStart)?;
                self.describe_targets(&mut out)?;
            }
            let has_all_connections = progress.completeness.record(role == Role::Active);
            // A standby sends no connections in a full sync, because its copies may be outdated.
            let has_more = progress.is_syncing
                && !matches!(role, Role::Standby(_))
                && self.reader.read_next(excluded, &mut reports)?;
            let mut used_targets = reports.targets.iter();
            if !used_targets.all(|(&id, &generation)| self.is_described(id, generation)) {
                self.describe_targets(&mut out)?;
            }
            message::write_connections(&mut out, &reports)?;
            if progress.is_syncing && !has_more {
                (progress.is_syncing, progress.is_up_to_date) = (false, !progress.has_lost_changes);
                message::write_control(
                    &mut out,
                    &Control::SyncEnd {
                        has_all_connections,
                    },
                )?;
            }
            if clock_timer.is_due() {
                let clock = Clock {
                    complete_until: progress.is_up_to_date.then_some(complete_until),
                    received_until,
                };
                message::write_control(&mut out, &Control::Clock(clock))?;
            }
            if !out.is_empty() {
                stream.write_all(&out)?;
                stream.flush()?;
            }
            if !progress.is_syncing {
                thread::sleep(CHANGE_INTERVAL);
            }
        }
    }

    fn is_described(&self, id: TargetId, generation: u32) -> bool {
        let index = self
            .described
            .binary_search_by_key(&id.0, |target| target.id.into());
        index.is_ok_and(|index| self.described[index].generation == generation)
    }

    fn describe_targets(&mut self, out: &mut Vec<u8>) -> io::Result<()> {
        /// Maximum number of targets in one message.
        const TARGETS_MAX: usize = 1024;
        self.described = self.targets()?;
        for part in self.described.chunks(TARGETS_MAX) {
            message::write_control(out, &Control::Targets(part.to_vec()))?;
        }
        Ok(())
    }

    /// Returns the installed targets, ordered by ID.
    fn targets(&self) -> io::Result<Vec<Target>> {
        let targets = self.link.ask(PeerRequest::Describe)?.into_iter();
        let targets = targets.map(|(id, generation, description)| Target {
            id: id.0 as u16,
            generation: generation.0,
            description,
        });
        Ok(targets.collect())
    }

    /// Sends the messages in `out`, and then the status.
    fn send_status(&self, stream: &mut Stream, mut out: Vec<u8>) -> io::Result<()> {
        message::write_control(&mut out, &Control::Status(self.status()))?;
        stream.write_all(&out)?;
        stream.flush()
    }

    fn status(&self) -> Status {
        let sweep = self.link.sweep();
        self.link.update_role(&sweep);
        let mut state = self.link.state();
        let status = Status {
            open: sweep.forwarded + sweep.replicated,
            is_active: state.is_active,
            ..state.own_status.clone()
        };
        state.own_status.needs_sync = false;
        state.is_status_outdated = false;
        status
    }
}

/// Opens a TCP connection from `own_address` to the agent at `peer`. Does not use tokio, because
/// its timers panic after the agent has begun to shut the runtime down.
fn connect_from(own_address: IpAddr, peer: IpAddr) -> io::Result<TcpStream> {
    let family = match peer {
        IpAddr::V4(_) => AddressFamily::INET,
        IpAddr::V6(_) => AddressFamily::INET6,
    };
    let socket = net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    let tcp = TcpStream::from(socket);
    net::bind(&tcp, &SocketAddr::new(own_address, 0))?;
    // For a blocking socket, this is also the timeout of `connect()`.
    tcp.set_write_timeout(Some(CONNECT_TIMEOUT))?;
    match net::connect(&tcp, &SocketAddr::new(peer, Peers::PORT)) {
        Ok(()) => Ok(tcp),
        Err(Errno::INPROGRESS) => Err(io::ErrorKind::TimedOut.into()),
        Err(error) => Err(error.into()),
    }
}
