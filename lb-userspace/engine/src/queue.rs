//! The queue of connections that wait for a server.
//!
//! The kernel program drops their SYNs and reports them. [`Queues::run_round`] tries the
//! connections again, in the order of their arrival, and rejects those that have waited for too
//! long. The shell calls it every [`ROUND`] while connections wait, and
//! [`Queues::fill_places`] in between.
//!
//! Several handshakes may be in progress when a connection limit only allows one more connection.
//! The connections that exceed the limit then wait in the queue, which stores the last packet of
//! their handshake instead of a SYN.
//!
//! Connections that the proxy has accepted wait in the same order, but have no packet.
//!
//! The queue of each service is bounded. If it is full, a connection whose client is silent is
//! evicted. Otherwise, the client address with the most waiting connections may lose its newest
//! connection to make room for an address with fewer connections.

mod handshakes;
mod pace;
mod reservations;
mod waiting;
mod waiting_list;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use handshakes::{Handshakes, Outcome};
use lb_api::QueueStatus;
use lb_common::tables::verdict::Reason;
use lb_config::wildcard_of;
use pace::Pace;
pub use reservations::Reservations;
pub use waiting::TimestampChange;
use waiting::Waiting;
use waiting_list::WaitingList;

/// Interval between two rounds while connections wait.
pub const ROUND: Duration = Duration::from_millis(2);

/// Maximum number of connections per service that are admitted in one round, which is 10,000 per
/// second. So a new leader does not get all waiting clients at the same moment.
const ADMISSIONS_PER_ROUND: usize = 20;

/// Maximum number of connections per service that are skipped in one round because their client
/// address has reached a limit. The next round continues after them.
const SKIPPED_PER_ROUND: usize = 16;

/// Interval between two sweeps, which remove the connections that are already open.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);

/// Minimum interval between two reports that a service has no server. Otherwise, each rejected
/// connection could cause its own report.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// Limits of a service's queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueLimits {
    /// How long a connection waits. While the service is paused, this timeout is suspended.
    pub timeout: Duration,
    /// While the servers or the service are full, `timeout` is suspended until a connection has waited
    /// for this time.
    pub full_timeout: Duration,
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
    /// The frame, as it was received. Empty for a connection of the proxy.
    pub frame: Box<[u8]>,
    /// The value of the TCP timestamp, if the packet is a SYN with this option.
    pub timestamp: Option<u32>,
    /// True if the service rejects this connection without a RST.
    pub is_rejected_silently: bool,
}

impl WaitingPacket {
    /// Returns the entry for a connection that the proxy has accepted.
    pub fn proxied(connection: Connection) -> Self {
        Self {
            connection,
            ifindex: 0,
            frame: Box::default(),
            timestamp: None,
            is_rejected_silently: false,
        }
    }

    /// Returns true for a connection that the proxy has accepted.
    pub fn is_proxied(&self) -> bool {
        self.frame.is_empty()
    }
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

impl Attempt {
    /// Returns what a verdict with this `reason` means for a waiting connection.
    pub const fn after(reason: Reason) -> Self {
        match reason {
            reason if reason.is_forwarded() => Self::Admitted,
            Reason::SourceFull | Reason::SynLost => Self::ClientLimited,
            Reason::NoTarget => Self::NoServer,
            Reason::ServersFull
            | Reason::ServiceFull
            | Reason::TableFull
            | Reason::PortsExhausted => Self::Full,
            _ => Self::Dropped,
        }
    }
}

/// The state of a connection in the kernel's tables, or in the proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// It is in no table.
    Unknown,
    /// Its SYN was sent to a server, and no answer has passed the balancer.
    Unanswered,
    /// The server has refused its SYN, and the client does not know this.
    Refused,
    /// The server has accepted its SYN, and the client has not acknowledged this.
    Answered,
    /// It is established.
    Open,
    /// It was established, and has ended.
    Closed,
}

/// Admits and rejects waiting connections on behalf of the queue.
pub trait Admitter {
    /// Tries to send the packet to a server. `waited` is the time that the connection has spent in
    /// the queue.
    fn admit(
        &mut self,
        packet: &WaitingPacket,
        waited: Duration,
        timestamp: TimestampChange,
    ) -> Attempt;
    /// Returns the state of the connection. A waiting connection is open if the client has
    /// retransmitted its SYN at a time when a server was available.
    fn stage(&self, connection: Connection) -> Stage;
    /// Rejects the connection in the way that its service is configured to.
    fn reject(&mut self, packet: &WaitingPacket);
    /// Makes new and retransmitted SYNs for this service join its queue for a short time, although
    /// a server is available.
    fn hold_back(&mut self, service: SocketAddr);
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
    /// How many connections were sent to a server that did not answer.
    pub unanswered: u64,
    /// How many connections the clients gave up.
    pub abandoned: u64,
}

/// The queues of all services.
#[derive(Debug, Default)]
pub struct Queues {
    /// By the address of the service. The listeners of a wildcard have one queue, at the wildcard.
    /// Boxed, because ascending keys leave the nodes of the map half empty.
    queues: BTreeMap<SocketAddr, Box<Queue>>,
    /// The listeners of each wildcard.
    wildcards: BTreeMap<SocketAddr, Vec<SocketAddr>>,
}

impl Queues {
    /// Sets the listeners of each wildcard. Must be called before [`Self::set_limits`].
    pub fn set_wildcards(&mut self, wildcards: BTreeMap<SocketAddr, Vec<SocketAddr>>) {
        self.wildcards = wildcards;
    }

    fn key(&self, listen: SocketAddr) -> SocketAddr {
        match self.wildcards.get_key_value(&wildcard_of(listen)) {
            Some((&wildcard, listeners)) if listeners.contains(&listen) => wildcard,
            _ => listen,
        }
    }

    /// Returns the queue that has a connection, as from before a reload, or else that of its service.
    fn queue_of(&mut self, connection: Connection) -> Option<&mut Queue> {
        let has_it = |key: &SocketAddr| {
            self.queues
                .get(key)
                .is_some_and(|it| it.numbers.contains_key(&connection))
        };
        let keys = [connection.service, wildcard_of(connection.service)];
        let key = keys
            .into_iter()
            .find(has_it)
            .unwrap_or(self.key(connection.service));
        self.queues.get_mut(&key).map(Box::as_mut)
    }

    /// Sets the services with a queue. If a service has no queue any more, the connections that are
    /// already waiting can still be admitted.
    pub fn set_limits(&mut self, limits: &BTreeMap<SocketAddr, QueueLimits>) {
        let limits =
            BTreeMap::from_iter(limits.iter().map(|(&it, &limits)| (self.key(it), limits)));
        for (service, queue) in &mut self.queues {
            if !limits.contains_key(service) {
                (queue.limits.length, queue.limits.paused_until) = (0, None);
            }
        }
        for (service, limits) in limits {
            self.queues.entry(service).or_default().limits = limits;
        }
    }

    /// Returns true if no connection waits.
    pub fn is_empty(&self) -> bool {
        self.queues.values().all(|queue| queue.is_empty())
    }

    /// Returns the services in which connections wait because there is no server.
    pub fn without_server(&self) -> BTreeSet<SocketAddr> {
        let queues = self.queues.iter();
        let waiting =
            queues.filter(|(_, queue)| queue.no_server_since.is_some() && !queue.is_empty());
        waiting
            .map(|(key, _)| self.wildcards.get(key).map_or(*key, |it| it[0]))
            .collect()
    }

    /// Adds the connection of this packet, or notes that its client is still waiting. If the queue
    /// is full, rejects this connection, or evicts a waiting connection to make room for it.
    pub fn add(&mut self, now: Instant, packet: WaitingPacket, admitter: &mut impl Admitter) {
        match self.queue_of(packet.connection) {
            Some(queue) => queue.add(now, packet, admitter),
            None => admitter.reject(&packet),
        }
    }

    /// Removes a waiting connection whose client has given up.
    pub fn abandon(&mut self, connection: Connection) {
        if let Some(queue) = self.queue_of(connection)
            && let Some(&number) = queue.numbers.get(&connection)
            && let Some(waiting) = queue.waiting.remove(number)
        {
            // The next round finds that the connection is gone, and ends the wait if it was the last.
            queue.handshakes.insert(waiting.since, number, waiting);
        }
    }

    /// Removes the waiting packets of a service whose VIP has moved to another balancer. Their
    /// clients retransmit to that balancer, and a second handshake from here could break the first.
    pub fn abandon_packets(&mut self, service: SocketAddr) {
        let waiting = self.queues.get(&self.key(service)).into_iter();
        let waiting = waiting.flat_map(|queue| queue.waiting.by_number().values());
        let packets = waiting.filter(|waiting| {
            !waiting.packet.is_proxied() && waiting.packet.connection.service == service
        });
        let connections: Vec<_> = packets.map(|waiting| waiting.packet.connection).collect();
        for connection in connections {
            if let Some(queue) = self.queue_of(connection) {
                queue.moved.extend(queue.numbers.get(&connection));
            }
            self.abandon(connection);
        }
    }

    /// Looks for another server for a connection whose server has refused it or has failed. If there
    /// is none, the connection waits or is rejected. `syn` returns the client's SYN, if it is still
    /// stored. Otherwise, the client's own next SYN has the same effect.
    pub fn retry(
        &mut self,
        now: Instant,
        connection: Connection,
        syn: impl FnOnce() -> Option<WaitingPacket>,
        admitter: &mut impl Admitter,
    ) {
        if !matches!(
            admitter.stage(connection),
            Stage::Unanswered | Stage::Refused
        ) {
            return;
        }
        if let Some(queue) = self.queue_of(connection)
            && let Some(&number) = queue.numbers.get(&connection)
        {
            if let Some(waiting) = queue.handshakes.remove(number) {
                queue.waiting.insert(number, waiting);
            }
        } else if let Some(packet) = syn() {
            let attempt = admitter.admit(&packet, Duration::ZERO, TimestampChange::Keep);
            if !matches!(attempt, Attempt::Admitted | Attempt::Dropped) {
                self.add(now, packet, admitter);
            }
        }
    }

    /// Tries the waiting connections in the order of their arrival, and rejects those that have
    /// waited for too long. Returns a [`Wait`] for each service in which connections have just
    /// stopped waiting for a server.
    pub fn run_round(&mut self, now: Instant, admitter: &mut impl Admitter) -> Vec<Wait> {
        let mut ended = Vec::new();
        for (&service, queue) in &mut self.queues {
            if !queue.is_empty() {
                queue.run_round(now, admitter);
                let service = self.wildcards.get(&service).map_or(service, |it| it[0]);
                ended.extend(queue.take_ended_wait(now, service));
            }
        }
        ended
    }

    /// Runs a round only for the queues that have found their servers or their service full. Call it
    /// when the proxy has freed a place or added a connection: a request can take less time than a
    /// [`ROUND`]. Queues can share a limit, so the queue with the longest wait comes first.
    pub fn fill_places(&mut self, now: Instant, admitter: &mut impl Admitter) -> Vec<Wait> {
        let full = self.queues.iter_mut().filter(|(_, queue)| queue.is_full);
        let full = full.filter_map(|(&service, queue)| {
            let (_, first) = queue.waiting.by_number().first_key_value()?;
            Some((first.since, service, queue))
        });
        let (mut full, mut ended) = (full.collect::<Vec<_>>(), Vec::new());
        full.sort_by_key(|&(since, ..)| since);
        for (_, service, queue) in full {
            queue.run_round(now, admitter);
            let service = self.wildcards.get(&service).map_or(service, |it| it[0]);
            ended.extend(queue.take_ended_wait(now, service));
        }
        ended
    }

    /// Returns the state of all queues, by address and port of the service.
    pub fn status(&self, now: Instant) -> BTreeMap<SocketAddr, QueueStatus> {
        let queues = self.queues.iter();
        let mut all = BTreeMap::from_iter(queues.map(|(&key, queue)| (key, queue.status(now))));
        // The first listener of a wildcard has its counts, so that sums over all listeners are right.
        for (wildcard, listeners) in &self.wildcards {
            if let Some(status) = all.remove(wildcard) {
                let empty = Queue {
                    limits: self.queues[wildcard].limits,
                    ..Queue::default()
                }
                .status(now);
                all.extend(listeners.iter().map(|&listen| (listen, empty)));
                all.insert(listeners[0], status);
            }
        }
        all
    }
}

/// The queue of one service.
#[derive(Debug, Default)]
struct Queue {
    limits: QueueLimits,
    /// The connections that need a server.
    waiting: WaitingList,
    handshakes: Handshakes,
    /// Those of `handshakes` whose clients have not given up, but continue at another balancer.
    moved: BTreeSet<u64>,
    /// The arrival number of each connection in `waiting` or `handshakes`, by client address and
    /// port.
    numbers: HashMap<Connection, u64>,
    next_number: u64,
    /// The arrival number at which the next round begins.
    next_tried: u64,
    /// When open connections were last removed.
    last_sweep: Option<Instant>,
    /// The last round in which the service was paused.
    last_paused: Option<Instant>,
    /// The last round that has found the servers or the service full.
    last_full: Option<Instant>,
    /// True from such a round until a round finds no server. A new leader only gets the regular rounds.
    is_full: bool,
    /// Since when the rounds have found no server.
    no_server_since: Option<Instant>,
    pace: Option<Pace>,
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
    unanswered: u64,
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
    /// The counters when these statistics were restarted.
    counts_before: Counts,
}

impl Queue {
    fn is_empty(&self) -> bool {
        self.numbers.is_empty()
    }

    fn add(&mut self, now: Instant, packet: WaitingPacket, admitter: &mut impl Admitter) {
        let (connection, client) = (packet.connection, packet.connection.client);
        if let Some(&number) = self.numbers.get(&connection)
            && let Some(mut waiting) =
                (self.waiting.remove(number)).or_else(|| self.handshakes.remove(number))
        {
            waiting.update(now, packet);
            self.waiting.insert(number, waiting);
            return;
        }
        if self.waiting.by_number().len() >= self.limits.length {
            if let Some(number) = self.waiting.select_silent(now) {
                // There is no RST: if the client is real, it can still retransmit its SYN.
                self.counts.abandoned += 1;
                self.remove(number);
            } else {
                self.counts.rejected += 1;
                let displaced = self.waiting.select_displaced(client);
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
        self.numbers.insert(connection, number);
        let stage = admitter.stage(packet.connection);
        self.waiting
            .insert(number, Waiting::new(now, packet, stage));
        if let Some(pace) = &mut self.pace {
            pace.count_arrival();
        }
        self.wait.connections += 1;
        self.counts.waiting_max = self.counts.waiting_max.max(self.waiting.by_number().len());
    }

    fn remove(&mut self, number: u64) -> Option<Waiting> {
        let waiting = self.waiting.remove(number)?;
        self.numbers.remove(&waiting.packet.connection);
        Some(waiting)
    }

    /// Counts a connection that is established, and how long it has waited.
    fn count_admitted(&mut self, now: Instant, waiting: &Waiting) {
        let waited = now - waiting.since;
        self.counts.admitted += 1;
        self.counts.total_admitted_wait += waited;
        self.wait.longest = self.wait.longest.max(waited);
    }

    fn run_round(&mut self, now: Instant, admitter: &mut impl Admitter) {
        if self.limits.paused_until.is_some_and(|until| now < until) {
            self.last_paused = Some(now);
        }
        self.admit_waiting(now, admitter);
        self.remove_open(now, admitter);
        self.end_expired(now, admitter);
        self.follow_handshakes(now, admitter);
        if self.waiting.by_number().is_empty() {
            (self.no_server_since, self.pace) = (None, None);
        }
    }

    /// Returns a function that tells whether a connection has waited for too long. The timeout is
    /// counted from its arrival, or from the last round in which the service was paused, whichever
    /// is later.
    fn expiry_at(&self, now: Instant) -> impl Fn(&Waiting) -> bool + use<> {
        let (last_paused, last_full, limits) = (self.last_paused, self.last_full, self.limits);
        move |&Waiting { since, .. }| {
            let since = last_paused.map_or(since, |paused| paused.max(since));
            let not_full_since = last_full.map_or(since, |full| full.max(since));
            let longest = limits.timeout.max(limits.full_timeout);
            now - not_full_since >= limits.timeout || now - since >= longest
        }
    }

    /// Ends the wait of the connections that have waited for too long. They are only rejected if
    /// there is no server for them, and never because of the pace.
    fn end_expired(&mut self, now: Instant, admitter: &mut impl Admitter) {
        let is_expired = self.expiry_at(now);
        while let Some((&number, first)) = self.waiting.by_number().first_key_value()
            && is_expired(first)
        {
            if !matches!(
                self.admit(now, number, admitter),
                Attempt::Admitted | Attempt::Dropped
            ) && let Some(waiting) = self.remove(number)
            {
                self.counts.rejected += 1;
                self.wait.longest = self.wait.longest.max(now - waiting.since);
                admitter.reject(&waiting.packet);
            }
        }
    }

    fn follow_handshakes(&mut self, now: Instant, admitter: &mut impl Admitter) {
        let is_expired = self.expiry_at(now);
        for (number, waiting, outcome) in self.handshakes.follow(now, is_expired, admitter) {
            let has_moved = self.moved.remove(&number);
            match outcome {
                Outcome::Connected => self.count_admitted(now, &waiting),
                Outcome::Abandoned if has_moved => {}
                Outcome::Abandoned => self.counts.abandoned += 1,
                Outcome::Unanswered => self.counts.unanswered += 1,
                Outcome::Returned => {
                    self.waiting.insert(number, waiting);
                    continue;
                }
            }
            self.wait.longest = self.wait.longest.max(now - waiting.since);
            self.numbers.remove(&waiting.packet.connection);
        }
    }

    /// Returns the wait that has just ended, if the connections waited because there was no server.
    fn take_ended_wait(&mut self, now: Instant, service: SocketAddr) -> Option<Wait> {
        if !self.is_empty() {
            return None;
        }
        let was_reported = self
            .last_report
            .is_some_and(|last| now - last < REPORT_INTERVAL);
        if self.wait.begun.is_some() && self.wait.resumed_after.is_none() && was_reported {
            self.wait.emptied = Some(now);
            return None;
        }
        let ended = self.begin_wait();
        ended.begun?;
        self.last_report = ended.resumed_after.is_none().then_some(now);
        Some(Wait {
            service,
            resumed_after: ended.resumed_after,
            longest: ended.longest,
            connections: ended.connections,
            rejected: self.counts.rejected - ended.counts_before.rejected,
            unanswered: self.counts.unanswered - ended.counts_before.unanswered,
            abandoned: self.counts.abandoned - ended.counts_before.abandoned,
        })
    }

    /// Starts a new wait, and returns the previous one.
    fn begin_wait(&mut self) -> WaitSoFar {
        let next = WaitSoFar {
            counts_before: self.counts,
            ..WaitSoFar::default()
        };
        std::mem::replace(&mut self.wait, next)
    }

    fn admit_waiting(&mut self, now: Instant, admitter: &mut impl Admitter) {
        self.pace.take_if(|pace| pace.is_over(now));
        if let Some(pace) = &mut self.pace {
            pace.make_room(now, |connection| {
                matches!(admitter.stage(connection), Stage::Closed | Stage::Unknown)
            });
        }
        let mut room = ADMISSIONS_PER_ROUND.min(self.handshakes.room(now));
        let mut skipped = 0;
        let mut next = std::mem::take(&mut self.next_tried);
        while room > 0
            && let Some((&number, waiting)) = self.waiting.by_number().range(next..).next()
        {
            let (connection, since) = (waiting.packet.connection, waiting.since);
            if self.pace.as_ref().is_some_and(|pace| !pace.allows(now)) {
                admitter.hold_back(connection.service);
                break;
            }
            next = number + 1;
            match self.admit(now, number, admitter) {
                Attempt::Admitted => room -= 1,
                Attempt::Dropped => {}
                Attempt::ClientLimited => skipped += 1,
                Attempt::NoServer => {
                    self.wait.begun.get_or_insert(since);
                    self.wait.resumed_after = None;
                    self.no_server_since.get_or_insert(now);
                    (self.pace, self.is_full) = (None, false);
                    break;
                }
                Attempt::Full => {
                    (self.last_full, self.is_full) = (Some(now), true);
                    admitter.hold_back(connection.service);
                    break;
                }
            }
            if skipped == SKIPPED_PER_ROUND {
                self.next_tried = next;
                break;
            }
        }
    }

    /// Tries to admit a waiting connection. If the result is [`Attempt::Admitted`] or
    /// [`Attempt::Dropped`], the connection is no longer in `waiting`.
    fn admit(&mut self, now: Instant, number: u64, admitter: &mut impl Admitter) -> Attempt {
        let Some(waiting) = self.waiting.by_number().get(&number) else {
            return Attempt::Dropped;
        };
        let (connection, waited) = (waiting.packet.connection, now - waiting.since);
        let attempt = match waiting.was_served(admitter.stage(connection)) {
            true => Attempt::Admitted,
            false => try_to_admit(now, waiting, admitter),
        };
        if attempt == Attempt::Dropped {
            self.counts.rejected += 1;
            self.remove(number);
        } else if attempt == Attempt::Admitted {
            if let Some(begun) = self.wait.begun {
                self.wait.resumed_after.get_or_insert(now - begun);
            }
            if let Some(since) = self.no_server_since.take() {
                let connections = self.waiting.by_number().len();
                self.pace = Pace::after(now, waited.min(now - since), connections);
            }
            if let Some(pace) = &mut self.pace {
                pace.count_admission(now, connection);
            }
            if let Some(waiting) = self.waiting.remove(number) {
                self.handshakes.insert(now, number, waiting);
            }
        }
        attempt
    }

    /// Removes the connections that are open, because a retransmitted SYN has found a server.
    fn remove_open(&mut self, now: Instant, admitter: &impl Admitter) {
        if self
            .last_sweep
            .is_some_and(|last| now - last < SWEEP_INTERVAL)
        {
            return;
        }
        self.last_sweep = Some(now);
        let all = self.waiting.by_number().iter();
        let open = all
            .filter(|(_, waiting)| waiting.was_served(admitter.stage(waiting.packet.connection)));
        for number in open.map(|(&number, _)| number).collect::<Vec<_>>() {
            if let Some(waiting) = self.remove(number) {
                self.count_admitted(now, &waiting);
            }
        }
    }

    fn status(&self, now: Instant) -> QueueStatus {
        let Counts {
            waiting_max,
            admitted,
            rejected,
            unanswered,
            abandoned,
            total_admitted_wait,
        } = self.counts;
        let waiting = self.waiting.by_number();
        let firsts = [waiting.values().next(), self.handshakes.unanswered().next()];
        let since = firsts.into_iter().flatten().map(|first| first.since).min();
        let longest = since.map_or(Duration::ZERO, |since| now - since);
        QueueStatus {
            waiting: (waiting.len() + self.handshakes.unanswered().count()) as u64,
            waiting_max: waiting_max as u64,
            longest_ms: longest.as_millis() as u64,
            admitted,
            average_ms: total_admitted_wait.as_millis() as u64 / admitted.max(1),
            rejected,
            unanswered,
            abandoned,
        }
    }
}

fn try_to_admit(now: Instant, waiting: &Waiting, admitter: &mut impl Admitter) -> Attempt {
    let timestamp = waiting.timestamp_change(now);
    admitter.admit(&waiting.packet, now - waiting.since, timestamp)
}

#[cfg(test)]
mod tests;
