//! Keeps the connections with HTTP/1 to a server within its `max_connections`.
//!
//! The selection only counts requests. But an idle connection also takes a place at the server, and one with a
//! worker for each connection serves no other client meanwhile.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Instant;

use foldhash::HashMap;
use parking_lot::Mutex;

use super::{IDLE_TIME, IdleSockets};

/// What all threads know about the connections to servers with a limit.
#[derive(Default)]
pub(crate) struct LimitedServers {
    /// The connections that any client may use. If each thread had its own, they would close each other's.
    pub(crate) idle: IdleSockets,
    servers: Mutex<HashMap<SocketAddr, Server>>,
}

#[derive(Default)]
struct Server {
    /// Each connection has a clone.
    place: Place,
    /// The clients that have kept a connection for themselves, and when. They may have taken it again.
    owners: VecDeque<(Instant, Weak<IdleSockets>)>,
}

/// A connection counts for its server until this is dropped.
#[derive(Clone, Default)]
pub(crate) struct Place(Arc<()>);

impl Server {
    fn count_connections(&self) -> usize {
        Arc::strong_count(&self.place.0) - 1
    }
}

impl LimitedServers {
    /// Returns the place for a new connection, and closes idle ones to stay within `limit`.
    pub(crate) fn reserve(&self, address: SocketAddr, limit: u32) -> Place {
        let mut servers = self.servers.lock();
        let server = servers.entry(address).or_default();
        while server.count_connections() >= limit as usize {
            match server.owners.pop_front() {
                Some((_, owner)) => _ = owner.upgrade().map(|it| it.close_one(address)),
                None if self.idle.close_one(address) => {}
                None => break,
            }
        }
        server.place.clone()
    }

    /// Lets [`Self::reserve`] close the connection to this server that was just put into `owner`.
    pub(crate) fn add_owner(&self, address: SocketAddr, owner: &Arc<IdleSockets>) {
        let (mut servers, now) = (self.servers.lock(), Instant::now());
        let owners = &mut servers.entry(address).or_default().owners;
        while owners
            .pop_front_if(|(since, _)| now - *since > IDLE_TIME)
            .is_some()
        {}
        owners.push_back((now, Arc::downgrade(owner)));
    }

    /// Closes the shared connections that were idle for too long. Returns true if there are others.
    pub(crate) fn sweep(&self) -> bool {
        let has_idle = self.idle.sweep();
        self.servers
            .lock()
            .retain(|_, it| it.count_connections() > 0);
        has_idle
    }
}
