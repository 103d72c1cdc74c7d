//! The connections with HTTP/1 that a thread or a client keeps for its next requests.
//!
//! No task watches them, so the end of a connection is found when it is taken, or by the sweep.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use foldhash::HashMap;
use parking_lot::Mutex;

use super::{Peer, ServerSocket};
use crate::decision::Reuse;

/// Servers close idle connections, some after 2 s. A write on a connection that is just being closed would
/// be in doubt, so a write only takes one that was used within this time.
const FRESH_TIME: Duration = Duration::from_millis(500);

/// An idle connection is closed after this time. Node and Apache close theirs after 5 s.
pub(crate) const IDLE_TIME: Duration = Duration::from_secs(3);

/// A connection, and the end of its last request.
type Entry = (Box<ServerSocket>, Instant);

/// The connections by their server. The one that was used last comes last. Other threads only take the lock
/// for a server with `max_connections`.
#[derive(Default)]
pub(crate) struct IdleSockets(Mutex<HashMap<Peer, Vec<Entry>>>);

impl IdleSockets {
    pub(crate) fn put(&self, socket: Box<ServerSocket>) {
        let mut all = self.0.lock();
        all.entry(socket.peer)
            .or_default()
            .push((socket, Instant::now()));
    }

    /// `must_be_fresh` is true if the request cannot be repeated.
    pub(crate) fn take(&self, server: Peer, must_be_fresh: bool) -> Option<Box<ServerSocket>> {
        let mut all = self.0.lock();
        let idle = all.get_mut(&server)?;
        while let Some((socket, since)) = idle.pop() {
            if must_be_fresh && since.elapsed() > FRESH_TIME {
                // The new connection takes its place, so that rare writes do not collect connections.
                socket.prepare_close();
                return None;
            }
            if socket.socket.is_silent() {
                return Some(socket);
            }
            socket.prepare_close();
        }
        None
    }

    /// Closes the connections that were idle for too long. Returns true if there are others.
    pub(crate) fn sweep(&self) -> bool {
        let mut all = self.0.lock();
        all.retain(|_, idle| {
            let is_over = |(it, since): &mut Entry| {
                let limit = match it.reuse() {
                    Reuse::SameClientSoon => FRESH_TIME,
                    _ => IDLE_TIME,
                };
                since.elapsed() > limit || !it.socket.is_silent()
            };
            idle.extract_if(.., is_over)
                .for_each(|(it, _)| it.prepare_close());
            !idle.is_empty()
        });
        !all.is_empty()
    }

    /// Closes one connection to this server. Returns false if there is none.
    pub(super) fn close_one(&self, server: SocketAddr) -> bool {
        let mut all = self.0.lock();
        let mut matching = all.iter_mut().filter(|(peer, _)| peer.address == server);
        let closed = matching.find_map(|(_, idle)| idle.pop());
        closed.map(|(it, _)| it.prepare_close()).is_some()
    }

    pub(crate) fn close_all(&self) {
        let all = std::mem::take(&mut *self.0.lock()).into_values().flatten();
        all.for_each(|(it, _)| it.prepare_close());
    }
}
