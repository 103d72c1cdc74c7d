//! Reads the steered sockets and their targets. Most sockets are in SOCKET_CELLS. SOCKETS stores
//! the sockets that did not fit there.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::sync::Arc;

use aya::maps::{Array, MapData};
use lb_common::tables::flow::Tick;
use lb_common::tables::service::ServiceId;
use lb_common::tables::socket::{SocketCookie, SteeredSocket};
use lb_common::tables::target::{Generation, Target, TargetId};
use lb_common::wire::addr::{Ipv4, Ipv6};

use super::cells::Cells;
use super::diag::{SockDiag, find_sockets};
use crate::bpf_syscall::{MapWalk, run_program};
use crate::flows;
use crate::load::{ConnectionTables, Current, Datapath, OpenError};
use crate::tables::{Family, socket_address};

/// Number of entries of SOCKETS that are read per system call.
const ENTRIES_PER_CALL: usize = 4096;

/// Sockets of processes on this host that were steered from a VIP to a server in `connect()`. The
/// kernel program removes them when the processes close them.
pub struct SocketTable {
    v4: FamilySockets<Ipv4>,
    v6: FamilySockets<Ipv6>,
    generations: Array<MapData, Generation>,
    current: Current,
}

struct FamilySockets<A: Family> {
    cells: Cells<A>,
    sockets: MapData,
    targets: Arc<Array<MapData, Target<A>>>,
}

/// A steered socket with its target, and the target's generation when the socket was connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SocketConnection {
    pub(super) cookie: SocketCookie,
    pub(super) target: TargetId,
    pub(super) generation: Generation,
    pub(super) opened: Tick,
}

impl SocketTable {
    /// Opens the tables of `datapath`.
    ///
    /// # Errors
    /// A map does not exist or has another type.
    pub fn open(datapath: &Datapath) -> Result<Self, OpenError> {
        Ok(Self {
            v4: FamilySockets::open(datapath, &datapath.v4)?,
            v6: FamilySockets::open(datapath, &datapath.v6)?,
            generations: datapath.reopen_typed_map("GENERATIONS")?,
            current: datapath.current(),
        })
    }

    /// Removes the entry of a socket, and counts its connection as closed. The agent runs a kernel
    /// program for this, because all other entries are also removed in the kernel.
    pub(super) fn release(&self, SocketCookie(cookie): SocketCookie) -> io::Result<()> {
        if let Some(program) = self.current.get().program(super::RELEASE_PROGRAM) {
            // The second word is padding: the kernel does not accept a shorter input.
            let input = [cookie.to_ne_bytes(), [0; 8]].concat();
            run_program(&program.as_fd(), &input)?;
        }
        Ok(())
    }

    /// Returns the number of connections of each target.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn connection_counts(&self) -> io::Result<BTreeMap<TargetId, u64>> {
        let mut counts = BTreeMap::new();
        for connection in self.entries()? {
            *counts.entry(connection.target).or_default() += 1;
        }
        Ok(counts)
    }

    /// Returns the `sockets` that were connected before the last reset of their target's
    /// connections, so they must be reset, too.
    pub(super) fn stale_sockets(
        &self,
        sockets: &[SocketConnection],
    ) -> io::Result<Vec<SocketConnection>> {
        let targets: BTreeSet<TargetId> = sockets.iter().map(|socket| socket.target).collect();
        let current = targets.into_iter().map(|target| {
            let current = self.generations.get(&target.0, 0);
            Ok((target, current.map_err(io::Error::other)?))
        });
        let current: BTreeMap<TargetId, Generation> = current.collect::<io::Result<_>>()?;
        let stale = sockets.iter().copied();
        Ok(stale
            .filter(|socket| current.get(&socket.target) != Some(&socket.generation))
            .collect())
    }

    /// Returns all steered sockets.
    pub(super) fn sockets(&self) -> io::Result<Vec<SocketConnection>> {
        let mut entries = self.entries()?;
        entries.retain(|entry| !entry.cookie.is_of_proxy());
        Ok(entries)
    }

    /// Returns all steered sockets, and the connections of the proxy that the kernel counts.
    pub(super) fn entries(&self) -> io::Result<Vec<SocketConnection>> {
        let mut connections = Vec::new();
        self.v4
            .for_each(|connection| connections.push(connection))?;
        self.v6
            .for_each(|connection| connections.push(connection))?;
        Ok(connections)
    }

    /// Returns the open connections in all network namespaces of this host.
    ///
    /// # Errors
    /// A table cannot be read, or sock_diag fails.
    pub fn connections(&self) -> io::Result<Vec<flows::Connection>> {
        Ok(self.connections_by_socket()?.into_values().collect())
    }

    /// Resets the open connections with the local address and port `client`, in all network
    /// namespaces of this host, and returns them. Port 0 selects all ports.
    ///
    /// # Errors
    /// A table cannot be read, or sock_diag fails.
    pub fn reset_matching(
        &self,
        filter: &flows::ConnectionFilter,
    ) -> io::Result<Vec<flows::Connection>> {
        let mut connections = self.connections_by_socket()?;
        connections.retain(|_, open| filter.matches(open.service, open.target, open.client));
        let mut sockets = connections.keys().copied().collect();
        find_sockets(&mut sockets, |_, socket| socket.destroy().map(drop))?;
        Ok(connections.into_values().collect())
    }

    fn connections_by_socket(&self) -> io::Result<BTreeMap<SocketCookie, flows::Connection>> {
        let mut steered = BTreeMap::new();
        self.v4.add_to(&mut steered)?;
        self.v6.add_to(&mut steered)?;
        steered.retain(|cookie, _| !cookie.is_of_proxy());
        let mut connections = BTreeMap::new();
        if steered.is_empty() {
            return Ok(connections);
        }
        for diag in SockDiag::open_all_namespaces() {
            if steered.is_empty() {
                break;
            }
            // Another network namespace may be inaccessible, or gone by now.
            let Ok(diag) = diag else { continue };
            diag.for_each_connection(|socket| {
                let Some((connection, service, vip)) = steered.remove(&socket.cookie) else {
                    return;
                };
                let current = self.generations.get(&connection.target.0, 0).ok();
                let connection = flows::Connection {
                    service,
                    target: connection.target,
                    client: socket.local,
                    vip,
                    snat: socket.local,
                    server: Some(socket.remote),
                    state: match current == Some(connection.generation) {
                        true => socket.state,
                        false => flows::ConnectionState::Stale,
                    },
                    has_server_fin: false,
                    idle_ms: socket.idle_ms.into(),
                };
                connections.insert(socket.cookie, connection);
            })?;
        }
        Ok(connections)
    }
}

impl<A: Family> FamilySockets<A> {
    fn open(datapath: &Datapath, tables: &ConnectionTables<A>) -> Result<Self, OpenError> {
        let cells = Cells::of(&datapath.reopen_map(A::SOCKET_CELLS)?);
        Ok(Self {
            cells: cells.map_err(OpenError::SocketCells)?,
            sockets: datapath.reopen_map(A::SOCKETS)?,
            targets: Arc::clone(&tables.targets),
        })
    }

    fn for_each(&self, mut visit: impl FnMut(SocketConnection)) -> io::Result<()> {
        let mut visit = |cookie, steered: &SteeredSocket<A>| {
            visit(SocketConnection {
                cookie,
                target: steered.target,
                generation: steered.generation,
                opened: steered.opened,
            });
        };
        for (cookie, steered) in self.cells.entries() {
            visit(cookie, &steered);
        }
        // If no cell has overflowed, SOCKETS is empty. Skip it, because reading an empty hash map
        // takes milliseconds.
        if !self.cells.has_overflow() {
            return Ok(());
        }
        let fd = self.sockets.fd();
        let mut walk = MapWalk::<SocketCookie, SteeredSocket<A>>::new(fd, ENTRIES_PER_CALL);
        while let Some(entries) = walk.next_entries()? {
            for (&cookie, steered) in entries {
                visit(cookie, steered);
            }
        }
        Ok(())
    }

    /// Adds each socket with its service and VIP to `steered`.
    fn add_to(
        &self,
        steered: &mut BTreeMap<SocketCookie, (SocketConnection, ServiceId, SocketAddr)>,
    ) -> io::Result<()> {
        let mut connections = Vec::new();
        self.for_each(|connection| connections.push(connection))?;
        for connection in connections {
            let target = self.targets.get(&connection.target.0, 0);
            let target = target.map_err(io::Error::other)?;
            let vip = socket_address(target.vip, target.vip_port);
            steered.insert(connection.cookie, (connection, target.service, vip));
        }
        Ok(())
    }
}
