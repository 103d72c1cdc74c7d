//! Closes quiet connections of processes on this host. Their packets do not pass lb, so it cannot
//! send a FIN or hold a request: it destroys the socket right after a quiet sample.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use lb_common::tables::socket::SocketCookie;
use lb_common::tables::target::TargetId;
use tracing::debug;

use super::diag::{SocketHandle, find_multipath_sockets, find_sockets};
use super::multipath;
use super::table::SocketTable;
use crate::quiet::QuietOrders;

/// The steered sockets that wait for a quiet moment.
pub struct QuietSockets {
    table: SocketTable,
    sockets: Vec<(TargetId, SocketHandle)>,
}

impl QuietSockets {
    /// Returns an empty set of sockets.
    #[must_use]
    pub const fn new(table: SocketTable) -> Self {
        let sockets = Vec::new();
        Self { table, sockets }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.sockets.is_empty()
    }

    /// Finds the sockets of the targets in `orders`.
    pub(crate) fn search(&mut self, orders: &QuietOrders) -> io::Result<()> {
        self.sockets.clear();
        let sockets = self.table.sockets()?.into_iter();
        let sockets = sockets.filter(|socket| orders.contains_key(&socket.target));
        let targets: BTreeMap<_, _> = sockets.map(|found| (found.cookie, found.target)).collect();
        let mut wanted: BTreeSet<SocketCookie> = targets.keys().copied().collect();
        let found = find_sockets(&mut wanted, |cookie, handle| {
            self.sockets.push((targets[&cookie], handle));
            Ok(())
        });
        // The thread `socket-resets` reports a network namespace that is not accessible.
        if let Err(error) = found {
            debug!(%error, "cannot search all network namespaces for quiet connections");
        }
        Ok(())
    }

    /// Takes a sample of each socket, and closes the quiet ones.
    pub(crate) fn close_quiet(&mut self, orders: &QuietOrders) {
        let ended = self.sockets.extract_if(.., |(target, socket)| {
            let order = orders.get(target).filter(|order| order.remaining() > 0);
            order
                .zip(socket.sample())
                .is_some_and(|(order, (source, silence))| {
                    order.permits([source; 2], silence)
                        && order.take_one()
                        && socket.destroy().unwrap_or(false)
                })
        });
        let closed: Vec<SocketHandle> = ended.map(|(_, socket)| socket).collect();
        // A Multipath TCP socket would stay connected without its connection.
        if let Ok(sockets) = find_multipath_sockets(&closed)
            && !sockets.is_empty()
        {
            multipath::disconnect(&sockets);
        }
    }
}
