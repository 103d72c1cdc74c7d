//! Resets the stale connections of processes on this host. A connection is stale if the generation
//! of its target was incremented after the connection was opened.
//!
//! A thread searches for these connections after each change, and repeats the search until all are
//! closed. A single search is not enough: `connect()` first adds the socket to SOCKETS, and
//! sock_diag only lists the socket later.
//!
//! Connections of a former leader are closed first. After that, targets with few connections come
//! first. The thread checks for a new request after each small batch, so a request does not wait
//! until thousands of other connections are closed.
//!
//! The thread also ends each `connect()` that waits for a server that is DOWN. The open connections
//! of such a server may stay, but a handshake has no work to lose.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use lb_common::tables::socket::SocketCookie;
use lb_common::tables::target::TargetId;
use lb_engine::ResetProgress;
use parking_lot::Mutex;
use tracing::{debug, info, warn};

use super::diag::{
    SockDiag, SocketHandle, can_find_all_namespaces, find_multipath_sockets, find_sockets,
};
use super::known_sockets::KnownSockets;
use super::multipath;
use super::table::{SocketConnection, SocketTable};
use crate::clock;
use crate::worker::Worker;

/// The first pause between two searches. Each further pause is twice as long.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// The longest pause.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The shortest pause if there was nothing to reset.
const PAUSE_IDLE: Duration = Duration::from_millis(500);
/// If there was nothing to reset, the pause is also at least this many times as long as the search
/// took. So the searches use at most 1 % of a CPU core.
const IDLE_PAUSE_FACTOR: u32 = 100;
/// Maximum number of searches for a socket. A socket that is never found is in an inaccessible
/// network namespace, or has no connection.
const MAX_SEARCHES: u32 = 20;
/// The reset of a socket has failed after this many searches, which take about a second.
const FAILED_SEARCHES: u32 = 10;
/// Number of connections that are closed before a new request is considered.
const BATCH: usize = 64;

/// Time between two searches for sockets that no longer exist, but still have an entry.
const MISSING_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum age of an entry, in milliseconds, before its socket can count as missing. sock_diag does
/// not list a new socket at once.
const MISSING_AGE_MS: u64 = 5000;

/// Controls the thread that resets connections. The thread ends when this is dropped.
#[derive(Debug)]
pub struct SocketResets {
    worker: Worker<Vec<TargetId>>,
    shared: Arc<Mutex<Shared>>,
}

/// What the thread and the main loop tell each other.
#[derive(Debug, Default)]
struct Shared {
    /// The targets that were reset after the thread has last begun to read the tables.
    requested: BTreeSet<TargetId>,
    /// The other targets that may have stale connections.
    unfinished: BTreeMap<TargetId, ResetProgress>,
    /// The targets whose servers are DOWN.
    down: BTreeSet<TargetId>,
    has_sockets: bool,
    has_hidden_sockets: bool,
}

/// The attempts to close a stale connection.
#[derive(Clone, Copy)]
struct Search {
    connection: SocketConnection,
    misses: u32,
    is_closed: bool,
}

impl SocketResets {
    /// Starts the thread. It first resets stale connections that are already in `table`, because a
    /// previous agent may have died before it had done that.
    ///
    /// If lb `steers` processes of this host and the kernel cannot reset their connections, a
    /// warning is logged.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(table: SocketTable, steers: bool) -> io::Result<Self> {
        let shared = Arc::default();
        let worker = ResetWorker {
            shared: Arc::clone(&shared),
            table,
            known_sockets: KnownSockets::default(),
            searches: BTreeMap::new(),
            deposed: BTreeSet::new(),
            next_missing_search: Instant::now(),
            lists_multipath: true,
            has_warned: false,
        };
        Worker::start("socket-resets", move |receiver| {
            worker.run(&receiver, steers)
        })
        .map(|worker| Self { worker, shared })
    }

    /// Resets all stale connections now, because the generations of `targets` were incremented. The
    /// connections of the `deposed` targets, which no longer lead, come first.
    pub fn reset(&self, targets: &[TargetId], deposed: Vec<TargetId>) {
        self.shared.lock().requested.extend(targets);
        self.worker.send(deposed);
    }

    /// Returns the targets that may still have stale connections.
    #[must_use]
    pub fn unfinished(&self) -> BTreeMap<TargetId, ResetProgress> {
        let shared = self.shared.lock();
        let mut unfinished = shared.unfinished.clone();
        for &target in &shared.requested {
            unfinished.entry(target).or_default();
        }
        unfinished
    }

    /// Returns true if there were steered sockets when the thread last read the tables.
    #[must_use]
    pub fn has_sockets(&self) -> bool {
        self.shared.lock().has_sockets
    }

    /// Returns true if there are steered sockets that the thread cannot find.
    #[must_use]
    pub fn has_hidden_sockets(&self) -> bool {
        self.shared.lock().has_hidden_sockets
    }

    /// Replaces the targets whose servers are DOWN.
    pub fn set_down(&self, targets: BTreeSet<TargetId>) {
        let mut shared = self.shared.lock();
        if shared.down != targets {
            shared.down = targets;
            self.worker.send(Vec::new());
        }
    }
}

struct ResetWorker {
    shared: Arc<Mutex<Shared>>,
    table: SocketTable,
    known_sockets: KnownSockets,
    /// The sockets that have to be closed.
    searches: BTreeMap<SocketCookie, Search>,
    /// Targets that no longer lead, and may have stale connections.
    deposed: BTreeSet<TargetId>,
    /// When the next search for sockets that no longer exist is due.
    next_missing_search: Instant,
    /// True if the kernel can list Multipath TCP sockets.
    lists_multipath: bool,
    has_warned: bool,
}

impl ResetWorker {
    fn run(mut self, receiver: &Receiver<Vec<TargetId>>, steers: bool) {
        if steers && !SockDiag::open().is_ok_and(|diag| diag.can_destroy()) {
            warn!(
                "this kernel cannot reset connections of other processes (it needs \
                 CONFIG_INET_DIAG_DESTROY), so all clients on this host use the proxy"
            );
        }
        let mut pause = PAUSE_MIN;
        loop {
            let started = Instant::now();
            match self.check(receiver) {
                Ok(None) => {
                    pause = PAUSE_MIN;
                    continue;
                }
                Ok(Some(true)) => pause = (pause * 2).min(PAUSE_MAX),
                Ok(Some(false)) => pause = PAUSE_IDLE.max(started.elapsed() * IDLE_PAUSE_FACTOR),
                Err(error) => {
                    pause = (pause * 2).min(PAUSE_MAX);
                    if !std::mem::replace(&mut self.has_warned, true) {
                        warn!(%error, "cannot find the connections of this host to reset");
                    }
                }
            }
            match receiver.recv_timeout(pause) {
                Ok(deposed) => {
                    self.deposed.extend(deposed);
                    pause = PAUSE_MIN;
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    /// Resets stale connections. Returns `Some(true)` if stale connections may remain, and `None`
    /// if a new request has interrupted the work. If there are no stale connections, looks up the
    /// sockets that may have to be closed later.
    fn check(&mut self, receiver: &Receiver<Vec<TargetId>>) -> io::Result<Option<bool>> {
        self.take_requests();
        let connections = self.table.sockets()?;
        self.shared.lock().has_sockets = !connections.is_empty();
        let mut due = self.due_connections(&connections)?;
        self.publish_progress();
        if due.is_empty() {
            self.deposed.clear();
            let has_hidden_sockets = self.known_sockets.update(&connections);
            self.shared.lock().has_hidden_sockets = has_hidden_sockets;
            self.abort_handshakes(&connections);
            self.release_missing(&connections)?;
            return Ok(Some(false));
        }
        sort_by_urgency(&mut due, &self.deposed);
        let deposed_count =
            due.partition_point(|connection| self.deposed.contains(&connection.target));
        let (of_deposed, of_other_targets) = due.split_at(deposed_count);
        let (mut result, mut at_once, mut left) = (Ok(()), due.len(), 0);
        for connections in [of_deposed, of_other_targets] {
            let Some(unknown) = self.destroy(connections, receiver) else {
                return Ok(None);
            };
            at_once -= unknown.len();
            result = result.and(self.known_sockets.look_up(&unknown));
            let Some(missing) = self.destroy(&unknown, receiver) else {
                return Ok(None);
            };
            left += missing.len();
            for connection in missing {
                let search = self.searches.entry(connection.cookie);
                search.and_modify(|search| search.misses += 1);
            }
        }
        self.publish_progress();
        self.abort_handshakes(&connections);
        let ended = due.len() - left;
        debug!(ended, at_once, left, "reset connections of this host");
        result.map(|()| Some(left != 0))
    }

    /// Must be called before the tables are read. A later request stays in `requested`, so the result
    /// of this reading cannot mark it as finished.
    fn take_requests(&self) {
        let mut shared = self.shared.lock();
        for target in std::mem::take(&mut shared.requested) {
            shared.unfinished.entry(target).or_default();
        }
    }

    fn publish_progress(&self) {
        let mut unfinished = BTreeMap::new();
        for search in self.searches.values().filter(|search| !search.is_closed) {
            let progress = unfinished.entry(search.connection.target).or_default();
            if search.misses >= FAILED_SEARCHES {
                *progress = ResetProgress::Failed;
            }
        }
        self.shared.lock().unfinished = unfinished;
    }

    /// Ends each `connect()` with a known socket that waits for a server that is DOWN.
    fn abort_handshakes(&mut self, connections: &[SocketConnection]) {
        let down = self.shared.lock().down.clone();
        let mut closed = Vec::new();
        for connection in connections {
            if down.contains(&connection.target) && self.known_sockets.is_opening(connection) {
                closed.extend(self.known_sockets.destroy(connection));
            }
        }
        self.disconnect_multipath(&closed);
    }

    /// Removes the entries of sockets that no longer exist. The kernel program removes an entry
    /// when the connection ends, but older releases did not do this for sockets that belong to the
    /// kernel (Multipath TCP, NFS).
    ///
    /// Removes nothing if some network namespaces may be hidden from the agent, as they are with
    /// `lb.service` and in containers. A leftover entry only makes a connection count too high, but
    /// an open connection without an entry is not reset after a leader change.
    fn release_missing(&mut self, connections: &[SocketConnection]) -> io::Result<()> {
        if Instant::now() < self.next_missing_search {
            return Ok(());
        }
        self.next_missing_search = Instant::now() + MISSING_INTERVAL;
        let now = clock::now();
        let is_old = |connection: &SocketConnection| {
            connection.opened.milliseconds_before(now) >= MISSING_AGE_MS
        };
        let old_connections = connections.iter().filter(|connection| is_old(connection));
        let mut missing: BTreeSet<_> = old_connections
            .map(|connection| connection.cookie)
            .collect();
        if missing.is_empty() || !can_find_all_namespaces() {
            return Ok(());
        }
        // Search twice: the kernel can skip a socket if others are closed while it lists them.
        for _ in 0..2 {
            // If a network namespace is not accessible, the sockets may be there.
            if find_sockets(&mut missing, |_, _| Ok(())).is_err() {
                return Ok(());
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        // Read the entries again: a socket may have been closed or connected again meanwhile.
        let mut orphans = self.table.sockets()?;
        orphans.retain(|connection| missing.contains(&connection.cookie) && is_old(connection));
        for orphan in &orphans {
            self.table.release(orphan.cookie)?;
        }
        if !orphans.is_empty() {
            info!(
                sockets = orphans.len(),
                "removed the entries of sockets that no longer exist"
            );
        }
        Ok(())
    }

    /// Returns the stale connections that have to be closed, and removes connections that are not
    /// stale from `searches`.
    fn due_connections(
        &mut self,
        connections: &[SocketConnection],
    ) -> io::Result<Vec<SocketConnection>> {
        let stale = self
            .table
            .stale_sockets(connections)?
            .into_iter()
            .map(|connection| {
                let previous = self.searches.get(&connection.cookie);
                // The process may have connected the same socket again, and the new connection may
                // be stale, too.
                let previous = previous.filter(|search| search.connection == connection);
                let new = Search {
                    connection,
                    misses: 0,
                    is_closed: false,
                };
                (connection.cookie, previous.copied().unwrap_or(new))
            });
        self.searches = stale.collect();
        let due = self.searches.values();
        let due = due.filter(|search| !search.is_closed && search.misses < MAX_SEARCHES);
        Ok(due.map(|search| search.connection).collect())
    }

    /// Closes the connections with a known socket. Returns the remaining connections, or `None` if
    /// there is a new request.
    fn destroy(
        &mut self,
        connections: &[SocketConnection],
        receiver: &Receiver<Vec<TargetId>>,
    ) -> Option<Vec<SocketConnection>> {
        let mut unknown = Vec::new();
        for batch in connections.chunks(BATCH) {
            if let Ok(deposed) = receiver.try_recv() {
                self.deposed.extend(deposed);
                return None;
            }
            let mut closed = Vec::new();
            for connection in batch {
                match self.known_sockets.destroy(connection) {
                    Some(handle) => {
                        closed.push(handle);
                        let search = self.searches.entry(connection.cookie);
                        search.and_modify(|search| search.is_closed = true);
                    }
                    None => unknown.push(*connection),
                }
            }
            self.disconnect_multipath(&closed);
        }
        Some(unknown)
    }

    /// Disconnects the Multipath TCP sockets to which the `closed` connections belong. They would
    /// stay connected otherwise.
    fn disconnect_multipath(&mut self, closed: &[SocketHandle]) {
        if !self.lists_multipath {
            return;
        }
        match find_multipath_sockets(closed) {
            Ok(sockets) if sockets.is_empty() => {}
            Ok(sockets) => {
                let disconnected = multipath::disconnect(&sockets);
                let found = sockets.len();
                debug!(
                    found,
                    disconnected, "disconnected sockets for Multipath TCP"
                );
            }
            // Do not ask again, because the kernel would try to load the missing module each time.
            Err(_) => self.lists_multipath = false,
        }
    }
}

/// Sorts connections of `deposed` targets first. After that, targets with few connections come
/// first.
fn sort_by_urgency(connections: &mut [SocketConnection], deposed: &BTreeSet<TargetId>) {
    let mut counts: BTreeMap<TargetId, usize> = BTreeMap::new();
    for connection in &*connections {
        *counts.entry(connection.target).or_default() += 1;
    }
    connections.sort_by_key(|SocketConnection { target, .. }| {
        (!deposed.contains(target), counts.get(target), *target)
    });
}

#[cfg(test)]
mod tests {
    use lb_common::tables::flow::Tick;
    use lb_common::tables::target::Generation;

    use super::*;

    #[test]
    fn connections_of_former_leaders_and_of_small_targets_come_first() {
        let (large, small, leader) = (TargetId(1), TargetId(2), TargetId(3));
        let connection = |(cookie, target)| SocketConnection {
            cookie: SocketCookie(cookie),
            target,
            generation: Generation(0),
            opened: Tick(0),
        };
        let targets = [large, leader, large, small, large, leader, leader, leader];
        let mut connections: Vec<_> = (1..).zip(targets).map(connection).collect();
        sort_by_urgency(&mut connections, &BTreeSet::from([leader]));
        let order: Vec<TargetId> = connections
            .iter()
            .map(|connection| connection.target)
            .collect();
        let expected = [leader, leader, leader, leader, small, large, large, large];
        assert_eq!(order, expected);
    }
}
