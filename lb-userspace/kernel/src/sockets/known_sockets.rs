//! Looks up steered sockets in advance, so that they can be closed without delay. The kernel finds
//! a socket quickly by its addresses and ports, but has to search all connections of the host for a
//! cookie. The lookup in advance is only worthwhile for connections that stay open, such as those
//! of clients that wait for a reply.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use lb_common::tables::socket::SocketCookie;
use tracing::debug;

use super::diag::{SocketHandle, find_sockets};
use super::table::SocketConnection;
use crate::clock;

/// Minimum age of a connection before its socket is looked up. Most connections end sooner.
const MIN_AGE: Duration = Duration::from_millis(200);

/// Maximum number of known sockets. They take about 10 MB.
const MAX_SOCKETS: usize = 1 << 16;

/// If more netlink sockets than this are open, all known sockets are looked up again in a single
/// search, so that the old netlink sockets are closed. Each search opens a netlink socket for each
/// network namespace. A netlink socket stays open as long as any TCP socket that it found is known.
const MAX_NETLINK_SOCKETS: usize = 64;

/// The known sockets. The value is `None` if the socket was not found, or was already closed.
#[derive(Debug, Default)]
pub(super) struct KnownSockets(BTreeMap<SocketCookie, (SocketConnection, Option<SocketHandle>)>);

impl KnownSockets {
    /// Removes sockets that are no longer in `connections`, and looks up new ones that are old
    /// enough. Returns true if a connection is still open whose socket an earlier call has not found.
    pub(super) fn update(&mut self, connections: &[SocketConnection]) -> bool {
        if self.count_netlink_sockets() > MAX_NETLINK_SOCKETS {
            // Start over: a single search for all sockets needs only one netlink socket for each
            // network namespace.
            self.0.clear();
        }
        let mut previous = std::mem::take(&mut self.0);
        let now = clock::now();
        let is_old_enough = |connection: &SocketConnection| {
            u128::from(connection.opened.milliseconds_before(now)) >= MIN_AGE.as_millis()
        };
        let mut new_connections = Vec::new();
        for &connection in connections {
            let known = previous
                .remove(&connection.cookie)
                .filter(|(previous_connection, _)| *previous_connection == connection);
            if let Some(known) = known {
                self.0.insert(connection.cookie, known);
            } else if is_old_enough(&connection)
                && self.0.len() + new_connections.len() < MAX_SOCKETS
            {
                new_connections.push(connection);
            }
        }
        let has_hidden = self.0.values().any(|(_, handle)| handle.is_none());
        // Ignore errors: if the socket has to be closed, it is searched again, and errors are
        // logged then.
        let _ = self.look_up(&new_connections);
        has_hidden
    }

    fn count_netlink_sockets(&self) -> usize {
        let handles = self.0.values().filter_map(|(_, handle)| handle.as_ref());
        let netlink_sockets: BTreeSet<_> = handles.map(SocketHandle::netlink_socket).collect();
        netlink_sockets.len()
    }

    /// Looks up the sockets of these connections.
    ///
    /// # Errors
    /// A network namespace cannot be searched.
    pub(super) fn look_up(&mut self, connections: &[SocketConnection]) -> io::Result<()> {
        if connections.is_empty() {
            return Ok(());
        }
        for connection in connections {
            self.0.insert(connection.cookie, (*connection, None));
        }
        let mut wanted = connections
            .iter()
            .map(|connection| connection.cookie)
            .collect();
        let result = find_sockets(&mut wanted, |cookie, handle| {
            if let Some((_, known)) = self.0.get_mut(&cookie) {
                *known = Some(handle);
            }
            Ok(())
        });
        let handles = self.0.values().filter(|(_, handle)| handle.is_some());
        debug!(
            known = handles.count(),
            "looked up connections of this host"
        );
        result
    }

    /// Returns true if the socket is known, and its server has not answered the SYN yet.
    pub(super) fn is_opening(&self, connection: &SocketConnection) -> bool {
        let known = self.0.get(&connection.cookie);
        let handle = known.and_then(|(_, handle)| handle.as_ref());
        handle.is_some_and(SocketHandle::is_opening)
    }

    /// Closes a connection if its socket is known. Returns the handle of the socket if it was
    /// closed.
    pub(super) fn destroy(&mut self, connection: &SocketConnection) -> Option<SocketHandle> {
        let known = self.0.get_mut(&connection.cookie);
        let known = known.filter(|(known, _)| known == connection);
        let handle = known.and_then(|(_, handle)| handle.take());
        handle.filter(|handle| handle.destroy().unwrap_or(false))
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use lb_common::tables::flow::Tick;
    use lb_common::tables::target::{Generation, TargetId};

    use super::super::diag::SockDiag;
    use super::*;

    #[test]
    fn a_socket_is_known_until_it_reconnects_or_closes() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let mut cookie = SocketCookie::default();
        let local = client.local_addr().unwrap();
        let diag = SockDiag::open().unwrap();
        diag.for_each_connection(|socket| {
            if socket.local == local {
                cookie = socket.cookie;
            }
        })
        .unwrap();
        let opened = |age: Duration| SocketConnection {
            cookie,
            target: TargetId(1),
            generation: Generation(1),
            opened: clock::now().minus((age.as_nanos() as u64 / Tick::NANOSECONDS) as u32),
        };
        let (new_connection, old_connection) = (opened(Duration::ZERO), opened(2 * MIN_AGE));
        let mut known_sockets = KnownSockets::default();
        let mut is_known = |connections: &[SocketConnection]| {
            known_sockets.update(connections);
            known_sockets.0.values().any(|(_, handle)| handle.is_some())
        };
        assert!(!is_known(&[new_connection]));
        assert!(is_known(&[old_connection]));
        assert!(
            !is_known(&[new_connection]),
            "its process has connected it anew"
        );
        assert!(is_known(&[old_connection]));
        assert!(!is_known(&[]));
    }

    #[test]
    fn sockets_that_are_found_one_by_one_need_few_file_descriptors() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let clients = (0..MAX_NETLINK_SOCKETS + 10).map(|_| TcpStream::connect(address).unwrap());
        let _clients: Vec<TcpStream> = clients.collect();
        let mut connections = Vec::new();
        let diag = SockDiag::open().unwrap();
        diag.for_each_connection(|socket| {
            if socket.remote == address {
                connections.push(SocketConnection {
                    cookie: socket.cookie,
                    target: TargetId(1),
                    generation: Generation(1),
                    opened: clock::now().minus(1000),
                });
            }
        })
        .unwrap();
        let mut known_sockets = KnownSockets::default();
        let mut most_netlink_sockets = 0;
        for count in 1..=connections.len() {
            known_sockets.update(&connections[..count]);
            most_netlink_sockets = most_netlink_sockets.max(known_sockets.count_netlink_sockets());
        }
        assert_eq!(most_netlink_sockets, MAX_NETLINK_SOCKETS + 1);
    }
}
