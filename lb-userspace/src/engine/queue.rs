//! The queue of connections that wait for a server.
//!
//! The kernel program drops their SYNs and reports them. [`Queues::run_round`] tries the
//! connections again, in the order of their arrival, and rejects those that have waited for too
//! long. The shell calls it every [`ROUND`] while connections wait.
//!
//! Several handshakes may be in progress when a connection limit only allows one more connection.
//! The connections that exceed the limit then wait in the queue, which stores the last packet of
//! their handshake instead of a SYN.
//!
//! The queue of each service is bounded. If it is half full, new clients are challenged to repeat
//! their SYN, so that forged SYNs cannot fill the queue. If the queue is full, the client address
//! with the most waiting connections may lose its newest connection to make room for an address
//! with fewer connections.

mod reservations;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use crate::api::QueueStatus;
pub use reservations::Reservations;

/// Interval between two rounds while connections wait.
pub const ROUND: Duration = Duration::from_millis(2);

/// Maximum number of connections per service that are admitted in one round, which is 10,000 per
/// second. So a new leader does not get all waiting clients at the same moment.
const ADMISSIONS_PER_ROUND: usize = 20;

/// Maximum number of connections per service that are skipped in one round because their client
/// address has reached a limit. The next round continues after them.
const SKIPPED_PER_ROUND: usize = 16;

/// A silent client counts as gone when its next retransmission, assuming exponential backoff, is
/// overdue by this time. This grace period covers the first retransmission (usually after 1 s) and
/// lost SYNs.
const SILENCE_MIN: Duration = Duration::from_millis(3500);

/// Time that a challenged client has to repeat its SYN. Linux does so within 20 ms.
const CHALLENGE_TIMEOUT: Duration = Duration::from_millis(200);

/// Interval between two sweeps, which remove the connections that are already open or abandoned.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);

/// Minimum interval between two reports that a service has no server. Otherwise, each rejected
/// connection could cause its own report.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// Limits of a service's queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueLimits {
    /// How long a connection waits at most. While the service is paused, this timeout is suspended.
    pub timeout: Duration,
    /// The end of the service's pause.
    pub paused_until: Option<Instant>,
    /// How many connections wait at most.
    pub length: usize,
}

/// The client and the service of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Connection {
    /// The client's address and port.
    pub client: SocketAddr,
    /// The address and port of the service.
    pub service: SocketAddr,
}

/// The last packet of a connection that waits for a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaitingPacket {
    /// The connection.
    pub connection: Connection,
    /// Index of the NIC that the frame arrived on.
    pub ifindex: u32,
    /// The frame, as it was received.
    pub frame: Box<[u8]>,
}

/// Result of an attempt to admit a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attempt {
    /// Its packet was sent to a server.
    Admitted,
    /// No server is available for any connection of this service.
    NoServer,
    /// All servers or the service are full.
    Full,
    /// The connection cannot be admitted now, for example because its client address has reached a
    /// limit. Other connections of this service may be admitted.
    ClientLimited,
    /// The connection no longer needs a server: its client is no longer allowed to connect.
    Dropped,
}

/// Admits, rejects and challenges waiting connections on behalf of the queue.
pub trait Admitter {
    /// Tries to send the packet to a server. `waited` is the time that the connection has spent in
    /// the queue.
    fn admit(&mut self, packet: &WaitingPacket, waited: Duration) -> Attempt;
    /// Returns true if the connection is open: the client has retransmitted its SYN at a time when
    /// a server was available.
    fn is_open(&self, connection: Connection) -> bool;
    /// Rejects the connection in the way that its service is configured to.
    fn reject(&mut self, packet: &WaitingPacket);
    /// Makes the client repeat its SYN at once. A forged client does not.
    fn challenge(&mut self, packet: &WaitingPacket);
}

/// A period in which connections of a service waited because there was no server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wait {
    /// The address and port of the service.
    pub service: SocketAddr,
    /// Time from the first waiting connection until a server was available. It is `None` if the
    /// queue became empty although there is still no server.
    pub resumed_after: Option<Duration>,
    /// How long the connection with the longest wait has waited.
    pub longest: Duration,
    /// How many connections have waited.
    pub connections: u64,
    /// How many connections were rejected.
    pub rejected: u64,
}

/// The queues of all services.
#[derive(Debug, Default)]
pub struct Queues(BTreeMap<SocketAddr, Queue>);

impl Queues {
    /// Sets the services with a queue. If a service has no queue any more, the connections that are
    /// already waiting can still be admitted.
    pub fn set_limits(&mut self, limits: &BTreeMap<SocketAddr, QueueLimits>) {
        for (service, queue) in &mut self.0 {
            if !limits.contains_key(service) {
                (queue.limits.length, queue.limits.paused_until) = (0, None);
            }
        }
        for (&service, &limits) in limits {
            self.0.entry(service).or_default().limits = limits;
        }
    }

    /// Returns true if no connection waits.
    pub fn is_empty(&self) -> bool {
        self.0.values().all(|queue| queue.waiting.is_empty())
    }

    /// Adds the connection of this packet, or notes that its client is still waiting. If the queue
    /// is full, rejects this connection, or evicts a waiting connection to make room for it.
    pub fn add(&mut self, now: Instant, packet: WaitingPacket, admitter: &mut impl Admitter) {
        match self.0.get_mut(&packet.connection.service) {
            Some(queue) => queue.add(now, packet, admitter),
            None => admitter.reject(&packet),
        }
    }

    /// Tries the waiting connections in the order of their arrival, and rejects those that have
    /// waited for too long. Returns a [`Wait`] for each service in which connections have just
    /// stopped waiting for a server.
    pub fn run_round(&mut self, now: Instant, admitter: &mut impl Admitter) -> Vec<Wait> {
        let mut ended = Vec::new();
        for (&service, queue) in &mut self.0 {
            if !queue.waiting.is_empty() {
                queue.run_round(now, admitter);
                ended.extend(queue.take_ended_wait(now, service));
            }
        }
        ended
    }

    /// Returns the state of all queues, by address and port of the service.
    pub fn status(&self, now: Instant) -> BTreeMap<SocketAddr, QueueStatus> {
        let queues = self.0.iter();
        queues
            .map(|(&service, queue)| (service, queue.status(now)))
            .collect()
    }
}

#[derive(Debug)]
struct Waiting {
    packet: WaitingPacket,
    since: Instant,
    last_packet: Instant,
}

impl Waiting {
    /// Returns true if the client's next retransmission is overdue, assuming exponential backoff.
    fn is_abandoned(&self, now: Instant) -> bool {
        let repeated_after = self.last_packet - self.since;
        now - self.last_packet > repeated_after * 2 + SILENCE_MIN
    }
}

/// The queue of one service.
#[derive(Debug, Default)]
struct Queue {
    limits: QueueLimits,
    /// The waiting connections by arrival number, which increases with each new connection.
    waiting: BTreeMap<u64, Waiting>,
    /// The arrival number of each connection, by client address and port.
    numbers: HashMap<SocketAddr, u64>,
    /// The arrival numbers of the connections from each source. See [`source_of`].
    sources: HashMap<IpAddr, BTreeSet<u64>>,
    /// The sources, ordered by how many of their connections wait.
    sources_by_count: BTreeSet<(usize, IpAddr)>,
    /// The arrival numbers of challenged connections. Their clients have not repeated the SYN.
    challenged: BTreeSet<u64>,
    next_number: u64,
    /// The arrival number at which the next round begins.
    next_tried: u64,
    /// When abandoned connections were last removed.
    last_sweep: Option<Instant>,
    /// The last round in which the service was paused.
    last_paused: Option<Instant>,
    counts: Counts,
    wait: WaitSoFar,
    /// When it was last reported that there is still no server. It is `None` if there has been no
    /// such report since a server was last available.
    last_report: Option<Instant>,
}

/// Counters since the start.
#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    waiting_max: usize,
    admitted: u64,
    rejected: u64,
    abandoned: u64,
    /// Sum of the waiting times of all admitted connections.
    total_admitted_wait: Duration,
}

/// Statistics for the next [`Wait`] report. They restart when the queue becomes empty, unless the
/// report is postponed because of [`REPORT_INTERVAL`].
#[derive(Clone, Copy, Debug, Default)]
struct WaitSoFar {
    /// When the first connection arrived that found no server.
    begun: Option<Instant>,
    /// Time from `begun` until a connection was admitted, or `None` if there is still no server.
    resumed_after: Option<Duration>,
    /// When the queue became empty, if the wait was not reported.
    emptied: Option<Instant>,
    longest: Duration,
    connections: u64,
    /// Value of [`Counts::rejected`] when these statistics were restarted.
    rejected_before: u64,
}

impl Queue {
    fn add(&mut self, now: Instant, packet: WaitingPacket, admitter: &mut impl Admitter) {
        let client = packet.connection.client;
        if let Some(number) = self.numbers.get(&client)
            && let Some(waiting) = self.waiting.get_mut(number)
        {
            waiting.last_packet = now;
            waiting.packet = packet;
            self.challenged.remove(number);
            return;
        }
        if self.waiting.len() >= self.limits.length {
            if let Some(number) = self.forged_number(now) {
                // Evict the probably forged connection without a RST. If its client is real, it can
                // still retransmit its SYN.
                self.counts.abandoned += 1;
                self.remove(number);
            } else {
                self.counts.rejected += 1;
                let displaced = self.number_to_displace(source_of(client));
                let Some(displaced) = displaced.and_then(|number| self.remove(number)) else {
                    admitter.reject(&packet);
                    return;
                };
                admitter.reject(&displaced.packet);
            }
        }
        let emptied = self.wait.emptied.take();
        if emptied.is_some_and(|emptied| now - emptied >= REPORT_INTERVAL) {
            self.begin_wait();
        }
        let number = self.next_number;
        self.next_number += 1;
        self.numbers.insert(client, number);
        self.update_source(source_of(client), |numbers| {
            numbers.insert(number);
        });
        if self.waiting.len() >= self.limits.length / 2 {
            self.challenged.insert(number);
            admitter.challenge(&packet);
        }
        let waiting = Waiting {
            packet,
            since: now,
            last_packet: now,
        };
        self.waiting.insert(number, waiting);
        self.wait.connections += 1;
        self.counts.waiting_max = self.counts.waiting_max.max(self.waiting.len());
    }

    /// Returns the arrival number of the oldest challenged connection, if its client has not
    /// repeated its SYN in time.
    fn forged_number(&self, now: Instant) -> Option<u64> {
        let first = self.challenged.first()?;
        let is_over = now - self.waiting.get(first)?.since >= CHALLENGE_TIMEOUT;
        is_over.then_some(*first)
    }

    /// Selects a connection to evict in favor of `source`: the newest one from the source with the
    /// most connections. That source must have at least two more connections than `source` and
    /// occupy at least a tenth of the queue. So a flood of forged sources does not displace clients
    /// that only have a few connections.
    fn number_to_displace(&self, source: IpAddr) -> Option<u64> {
        let own_count = self.sources.get(&source).map_or(0, BTreeSet::len);
        let (count, largest_source) = self.sources_by_count.last()?;
        if *count < own_count + 2 || *count < self.limits.length / 10 {
            return None;
        }
        self.sources.get(largest_source)?.last().copied()
    }

    fn remove(&mut self, number: u64) -> Option<Waiting> {
        let waiting = self.waiting.remove(&number)?;
        self.challenged.remove(&number);
        let client = waiting.packet.connection.client;
        self.numbers.remove(&client);
        self.update_source(source_of(client), |numbers| {
            numbers.remove(&number);
        });
        Some(waiting)
    }

    /// Removes a connection that has got a server, and counts how long it has waited.
    fn remove_admitted(&mut self, now: Instant, number: u64) {
        if let Some(waiting) = self.remove(number) {
            let waited = now - waiting.since;
            self.counts.admitted += 1;
            self.counts.total_admitted_wait += waited;
            self.wait.longest = self.wait.longest.max(waited);
        }
    }

    /// Applies `change` to the arrival numbers of a source, and updates `sources_by_count`.
    fn update_source(&mut self, source: IpAddr, change: impl FnOnce(&mut BTreeSet<u64>)) {
        let numbers = self.sources.entry(source).or_default();
        self.sources_by_count.remove(&(numbers.len(), source));
        change(numbers);
        if numbers.is_empty() {
            self.sources.remove(&source);
        } else {
            self.sources_by_count.insert((numbers.len(), source));
        }
    }

    fn run_round(&mut self, now: Instant, admitter: &mut impl Admitter) {
        if self.limits.paused_until.is_some_and(|until| now < until) {
            self.last_paused = Some(now);
        }
        self.admit_waiting(now, admitter);
        self.remove_gone(now, admitter);
        while let Some((&number, first)) = self.waiting.first_key_value()
            && now - self.timeout_start(first) >= self.limits.timeout
        {
            if admitter.is_open(first.packet.connection) {
                self.remove_admitted(now, number);
            } else if let Some(waiting) = self.remove(number) {
                self.counts.rejected += 1;
                self.wait.longest = self.wait.longest.max(now - waiting.since);
                admitter.reject(&waiting.packet);
            }
        }
    }

    /// Returns the time from which a connection's timeout is counted: its arrival, or the last
    /// round in which the service was paused, whichever is later.
    fn timeout_start(&self, waiting: &Waiting) -> Instant {
        let since = waiting.since;
        self.last_paused.map_or(since, |paused| paused.max(since))
    }

    /// Returns the wait that has just ended, if the connections waited because there was no server.
    fn take_ended_wait(&mut self, now: Instant, service: SocketAddr) -> Option<Wait> {
        if !self.waiting.is_empty() {
            return None;
        }
        let was_reported = self
            .last_report
            .is_some_and(|last| now - last < REPORT_INTERVAL);
        if self.wait.begun.is_some() && self.wait.resumed_after.is_none() && was_reported {
            self.wait.emptied = Some(now);
            return None;
        }
        let rejected = self.counts.rejected - self.wait.rejected_before;
        let ended = self.begin_wait();
        ended.begun?;
        self.last_report = ended.resumed_after.is_none().then_some(now);
        Some(Wait {
            service,
            resumed_after: ended.resumed_after,
            longest: ended.longest,
            connections: ended.connections,
            rejected,
        })
    }

    /// Starts a new wait, and returns the previous one.
    fn begin_wait(&mut self) -> WaitSoFar {
        let next = WaitSoFar {
            rejected_before: self.counts.rejected,
            ..WaitSoFar::default()
        };
        std::mem::replace(&mut self.wait, next)
    }

    fn admit_waiting(&mut self, now: Instant, admitter: &mut impl Admitter) {
        let (mut admitted, mut dropped) = (Vec::new(), Vec::new());
        let mut skipped = 0;
        let first = std::mem::take(&mut self.next_tried);
        for (&number, waiting) in self.waiting.range(first..) {
            let waited = now - waiting.since;
            let attempt = match admitter.is_open(waiting.packet.connection) {
                true => Attempt::Admitted,
                false => admitter.admit(&waiting.packet, waited),
            };
            match attempt {
                Attempt::Admitted => {
                    if let Some(begun) = self.wait.begun {
                        self.wait.resumed_after.get_or_insert(now - begun);
                    }
                    admitted.push(number);
                }
                Attempt::Dropped => dropped.push(number),
                Attempt::ClientLimited => skipped += 1,
                Attempt::NoServer => {
                    self.wait.begun.get_or_insert(waiting.since);
                    self.wait.resumed_after = None;
                    break;
                }
                Attempt::Full => break,
            }
            if skipped == SKIPPED_PER_ROUND {
                self.next_tried = number + 1;
                break;
            }
            if admitted.len() == ADMISSIONS_PER_ROUND {
                break;
            }
        }
        for number in admitted {
            self.remove_admitted(now, number);
        }
        self.counts.rejected += dropped.len() as u64;
        for number in dropped {
            self.remove(number);
        }
    }

    /// Removes connections that are open, connections that the client has given up, and forged
    /// connections, for which no SYN is ever retransmitted.
    fn remove_gone(&mut self, now: Instant, admitter: &impl Admitter) {
        if self
            .last_sweep
            .is_some_and(|last| now - last < SWEEP_INTERVAL)
        {
            return;
        }
        self.last_sweep = Some(now);
        let (mut open, mut abandoned) = (Vec::new(), Vec::new());
        for (&number, waiting) in &self.waiting {
            if admitter.is_open(waiting.packet.connection) {
                open.push(number);
            } else if waiting.is_abandoned(now) {
                abandoned.push(number);
            }
        }
        for number in open {
            self.remove_admitted(now, number);
        }
        self.counts.abandoned += abandoned.len() as u64;
        for number in abandoned {
            self.remove(number);
        }
    }

    fn status(&self, now: Instant) -> QueueStatus {
        let Counts {
            waiting_max,
            admitted,
            rejected,
            abandoned,
            total_admitted_wait,
        } = self.counts;
        let first = self.waiting.first_key_value();
        let longest = first.map_or(Duration::ZERO, |(_, first)| now - first.since);
        QueueStatus {
            waiting: self.waiting.len() as u64,
            waiting_max: waiting_max as u64,
            longest_ms: longest.as_millis() as u64,
            admitted,
            average_ms: total_admitted_wait.as_millis() as u64 / admitted.max(1),
            rejected,
            abandoned,
        }
    }
}

/// Returns the source of a client, which is the unit for sharing the queue fairly. It is the IPv4
/// address, or the /64 network of an IPv6 address, because an IPv6 client can use all addresses of
/// its network.
fn source_of(client: SocketAddr) -> IpAddr {
    match client.ip() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address @ IpAddr::V4(_) => address,
    }
}

#[cfg(test)]
mod tests;
