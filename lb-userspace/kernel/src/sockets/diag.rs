//! Lists and closes the TCP sockets of this host with sock_diag, as `ss` and `ss --kill` do. This
//! works for one network namespace at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::os::fd::RawFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use lb_common::tables::socket::SocketCookie;
use lb_engine::sessions::Silence;
use lb_host::network::sock_diag::{
    AF_INET, AF_INET6, DiagSocket, IPPROTO_TCP, SOCK_DIAG_BY_FAMILY, SOCKET_ID_LENGTH,
    parse_addresses, u16_at, u32_at,
};
use lb_host::process::open_files::explain_exhaustion;
use nix::sched::{CloneFlags, setns};
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_DUMP};

use crate::flows::ConnectionState;

const SOCK_DESTROY: u16 = 21;

const IPPROTO_MPTCP: u32 = 262;
/// The request attribute that specifies the protocol if the protocol number does not fit into a
/// byte.
const INET_DIAG_REQ_PROTOCOL: u16 = 3;

/// Size of the part of `struct inet_diag_sockid` that contains the addresses and ports.
const ADDRESSES_LENGTH: usize = 36;
/// Size of `struct inet_diag_msg`.
const MESSAGE_LENGTH: usize = 72;
/// Offset of `idiag_inode` in `struct inet_diag_msg`.
const INODE_OFFSET: usize = 68;

/// The attribute INET_DIAG_INFO in a message, and the flag that requests it.
const INET_DIAG_INFO: u16 = 2;
const REQUEST_INFO: u8 = 1 << (INET_DIAG_INFO - 1);
/// Offset of `tcpi_last_data_sent` in `struct tcp_info`.
const LAST_DATA_SENT_OFFSET: usize = 44;
/// Offset of `tcpi_last_data_recv`.
const LAST_DATA_RECEIVED_OFFSET: usize = 52;
/// Offset of `tcpi_data_segs_in`.
const DATA_SEGMENTS_IN_OFFSET: usize = 152;
/// Offsets of `idiag_rqueue` and `idiag_wqueue` in `struct inet_diag_msg`.
const QUEUE_OFFSETS: [usize; 2] = [56, 60];

/// All states with a connection, one bit each, as a filter for requests. [`parse_state`] lists
/// their names.
const CONNECTED_STATES: u32 = 1 << 1 | 1 << 2 | 1 << 4 | 1 << 5 | 1 << 8 | 1 << 9 | 1 << 11;

/// Converts the kernel's number of a state. Returns `None` for a socket without a connection.
const fn parse_state(number: u8) -> Option<ConnectionState> {
    match number {
        // TCP_ESTABLISHED.
        1 => Some(ConnectionState::Established),
        // TCP_SYN_SENT.
        2 => Some(ConnectionState::Opening),
        // TCP_FIN_WAIT1, TCP_FIN_WAIT2, TCP_CLOSE_WAIT, TCP_LAST_ACK and TCP_CLOSING.
        4 | 5 | 8 | 9 | 11 => Some(ConnectionState::Closing),
        _ => None,
    }
}

/// A socket with a connection.
#[derive(Clone, Debug)]
pub(super) struct ConnectedSocket {
    pub(super) cookie: SocketCookie,
    pub(super) local: SocketAddr,
    pub(super) remote: SocketAddr,
    pub(super) state: ConnectionState,
    /// Time since the process last sent data.
    pub(super) idle_ms: u32,
    id: [u8; SOCKET_ID_LENGTH],
}

/// Identifies a socket, so that the kernel finds it without a search.
#[derive(Debug)]
pub(super) struct SocketHandle {
    /// The network namespace of the socket. It exists at least as long as this value.
    diag: Arc<SockDiag>,
    family: u8,
    /// The addresses, the ports and the cookie.
    id: [u8; SOCKET_ID_LENGTH],
}

impl SocketHandle {
    /// Closes the connection: the process gets an error at once, and the server a RST. Returns
    /// false if the socket no longer exists. The kernel compares the cookie, so it never closes
    /// another socket with the same addresses.
    pub(super) fn destroy(&self) -> io::Result<bool> {
        self.diag
            .send_request(SOCK_DESTROY, NLM_F_ACK, self.family, 0, &self.id)?;
        match self.diag.0.read_responses(|_| ()) {
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(false),
            outcome => outcome.map(|()| true),
        }
    }

    /// Returns the socket's own address, and its silence if no bytes are queued. Returns `None` if the
    /// connection is no longer established.
    pub(super) fn sample(&self) -> Option<(SocketAddr, Option<Silence>)> {
        self.query(parse_sample)
    }

    /// Returns true if the server has not answered the SYN yet.
    pub(super) fn is_opening(&self) -> bool {
        let socket = self.query(parse_message);
        socket.is_some_and(|socket| socket.state == ConnectionState::Opening)
    }

    fn query<T>(&self, parse: fn(&[u8]) -> Option<T>) -> Option<T> {
        let (diag, mut answer) = (&self.diag, None);
        let (family, id) = (self.family, &self.id);
        (diag.send_request(SOCK_DIAG_BY_FAMILY, NLM_F_ACK, family, REQUEST_INFO, id)).ok()?;
        diag.0
            .read_responses(|message| answer = parse(message))
            .ok()?;
        answer
    }

    /// Returns the netlink socket that this handle keeps open. Other handles may share it.
    pub(super) fn netlink_socket(&self) -> RawFd {
        self.diag.0.raw_fd()
    }
}

/// Searches this host for the sockets in `wanted`. Calls `visit` for each one that is found and
/// removes it from `wanted`. An error in one network namespace, which may be inaccessible or gone,
/// does not end the search. The first error is returned.
pub(super) fn find_sockets(
    wanted: &mut BTreeSet<SocketCookie>,
    mut visit: impl FnMut(SocketCookie, SocketHandle) -> io::Result<()>,
) -> io::Result<()> {
    let mut result = Ok(());
    let mut namespaces = SockDiag::open_all_namespaces();
    while !wanted.is_empty()
        && let Some(diag) = namespaces.next()
    {
        result = result.and(diag.and_then(|diag| Arc::new(diag).find_sockets(wanted, &mut visit)));
    }
    result
}

/// Returns the inode numbers of the Multipath TCP sockets that these connections belong to. Such a
/// socket has the addresses and ports of its first connection.
///
/// # Errors
/// The kernel does not list these sockets.
pub(super) fn find_multipath_sockets(connections: &[SocketHandle]) -> io::Result<BTreeSet<u64>> {
    let mut inodes = BTreeSet::new();
    let mut remaining: Vec<&SocketHandle> = connections.iter().collect();
    while let Some(first) = remaining.first().copied() {
        let is_in_same_listing = |other: &&SocketHandle| {
            other.family == first.family && Arc::ptr_eq(&other.diag, &first.diag)
        };
        let (same_listing, other_listings): (Vec<_>, Vec<_>) =
            remaining.into_iter().partition(is_in_same_listing);
        let addresses: BTreeSet<_> = same_listing
            .iter()
            .filter_map(|connection| connection.id.get(..ADDRESSES_LENGTH))
            .collect();
        first.diag.list_multipath(first.family, |message| {
            if let Some(id) = message.get(4..4 + ADDRESSES_LENGTH)
                && addresses.contains(id)
            {
                inodes.extend(u32_at(message, INODE_OFFSET).map(u64::from));
            }
        })?;
        remaining = other_listings;
    }
    Ok(inodes)
}

/// A connection to sock_diag in one network namespace.
#[derive(Debug)]
pub(super) struct SockDiag(DiagSocket);

impl SockDiag {
    /// Connects to sock_diag in the network namespace of the calling thread.
    pub(super) fn open() -> io::Result<Self> {
        DiagSocket::open().map(Self)
    }

    /// Connects to sock_diag in this network namespace, and then in all other namespaces that have
    /// a process or a name.
    pub(super) fn open_all_namespaces() -> impl Iterator<Item = io::Result<Self>> {
        let own_namespace_diag = std::iter::once_with(Self::open);
        let other_namespace_files = std::iter::once_with(|| other_namespaces().into_values());
        own_namespace_diag.chain(
            other_namespace_files
                .flatten()
                .map(|file| Self::open_in(&file?)),
        )
    }

    pub(super) fn open_in(namespace: &File) -> io::Result<Self> {
        // setns changes the namespace of a thread, so use a new thread and end it afterwards. The
        // socket stays in the namespace where it was opened.
        thread::scope(|scope| {
            let handle = scope.spawn(|| {
                setns(namespace, CloneFlags::CLONE_NEWNET)?;
                Self::open()
            });
            let result = handle.join();
            result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Calls `visit` for each socket with a connection.
    pub(super) fn for_each_connection(
        &self,
        mut visit: impl FnMut(&ConnectedSocket),
    ) -> io::Result<()> {
        let mut families = [AF_INET, AF_INET6].into_iter();
        families.try_for_each(|family| self.list(family, REQUEST_INFO, &mut visit))
    }

    /// Searches this namespace for the sockets in `wanted`. Calls `visit` for each one that is
    /// found and removes it from `wanted`.
    fn find_sockets(
        self: &Arc<Self>,
        wanted: &mut BTreeSet<SocketCookie>,
        mut visit: impl FnMut(SocketCookie, SocketHandle) -> io::Result<()>,
    ) -> io::Result<()> {
        // Listing one address family is slow, because the kernel reads all connections of the host,
        // and a client may be waiting for its reset. Usually all sockets are found in the first
        // family, and the second family is skipped.
        for family in [AF_INET, AF_INET6] {
            let mut found = Vec::new();
            self.list(family, 0, |socket| {
                if wanted.contains(&socket.cookie) {
                    found.push((socket.cookie, socket.id));
                }
            })?;
            for (cookie, id) in found {
                let diag = Arc::clone(self);
                visit(cookie, SocketHandle { diag, family, id })?;
                wanted.remove(&cookie);
            }
            if wanted.is_empty() {
                break;
            }
        }
        Ok(())
    }

    fn list(
        &self,
        family: u8,
        extensions: u8,
        mut visit: impl FnMut(&ConnectedSocket),
    ) -> io::Result<()> {
        self.send_request(
            SOCK_DIAG_BY_FAMILY,
            NLM_F_DUMP,
            family,
            extensions,
            &[0; SOCKET_ID_LENGTH],
        )?;
        self.0.read_responses(|body| {
            if let Some(socket) = parse_message(body) {
                visit(&socket);
            }
        })
    }

    /// Calls `visit` with a `struct inet_diag_msg` for each Multipath TCP socket.
    fn list_multipath(&self, family: u8, visit: impl FnMut(&[u8])) -> io::Result<()> {
        let mut body = vec![family, 0, 0, 0];
        body.extend(CONNECTED_STATES.to_ne_bytes());
        body.extend([0; SOCKET_ID_LENGTH]);
        body.extend(8_u16.to_ne_bytes());
        body.extend(INET_DIAG_REQ_PROTOCOL.to_ne_bytes());
        body.extend(IPPROTO_MPTCP.to_ne_bytes());
        self.0
            .send_message(SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, &body)?;
        self.0.read_responses(visit)
    }

    /// Returns true if the kernel can close sockets of other processes. Tries it with a socket that
    /// does not exist.
    pub(super) fn can_destroy(&self) -> bool {
        let sent = self.send_request(SOCK_DESTROY, NLM_F_ACK, AF_INET, 0, &[0; SOCKET_ID_LENGTH]);
        let answer = sent.and_then(|()| self.0.read_responses(|_| ()));
        answer.map_or_else(
            |error| error.raw_os_error() == Some(libc::ENOENT),
            |()| true,
        )
    }

    /// Sends a request. `extensions` selects additional attributes for the response.
    fn send_request(
        &self,
        kind: u16,
        flags: u16,
        family: u8,
        extensions: u8,
        id: &[u8; SOCKET_ID_LENGTH],
    ) -> io::Result<()> {
        let mut body = vec![family, IPPROTO_TCP, extensions, 0];
        body.extend(CONNECTED_STATES.to_ne_bytes());
        body.extend(id);
        self.0.send_message(kind, flags, &body)
    }
}

/// Returns true if this process can find the network namespaces of all processes of this host.
///
/// Returns false in a container, where process 1 is not in the host's PID namespace. Also returns
/// false if this process lacks `CAP_SYS_PTRACE`, which is needed to read the namespaces of process
/// 1.
pub(super) fn can_find_all_namespaces() -> bool {
    /// Inode number of the host's PID namespace (`PROC_PID_INIT_INO`).
    const HOST_PID_NAMESPACE: u64 = 0xefff_fffc;
    let first_process = fs::metadata("/proc/1/ns/pid");
    first_process.is_ok_and(|namespace| namespace.ino() == HOST_PID_NAMESPACE)
}

/// Returns the other network namespaces that have a process or a name (`ip netns`), by their
/// numbers. Returns an error for a namespace if there is no free file descriptor.
fn other_namespaces() -> BTreeMap<u64, io::Result<File>> {
    let mut namespaces = BTreeMap::new();
    let Ok(own_namespace) = fs::metadata("/proc/thread-self/ns/net") else {
        return namespaces;
    };
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let processes = processes.map(|process| process.path().join("ns/net"));
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let named_namespaces = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(3);
        let is_namespace = fields.next()?.starts_with("net:[");
        is_namespace.then(|| fields.next().map(PathBuf::from))?
    });
    for path in processes.chain(named_namespaces) {
        // Another mount may hide a named namespace. Then there is an ordinary file at this path.
        if let Ok(namespace) = fs::metadata(&path)
            && namespace.dev() == own_namespace.dev()
            && namespace.ino() != own_namespace.ino()
            && !matches!(namespaces.get(&namespace.ino()), Some(Ok(_)))
        {
            match File::open(&path) {
                // The process has ended.
                Err(error) if explain_exhaustion(&error).is_none() => {}
                file => {
                    namespaces.insert(namespace.ino(), file);
                }
            }
        }
    }
    namespaces
}

/// Parses a `struct inet_diag_msg` with its attributes.
fn parse_message(message: &[u8]) -> Option<ConnectedSocket> {
    let id: [u8; SOCKET_ID_LENGTH] = *message.get(4..)?.first_chunk()?;
    let [local, remote] = parse_addresses(message)?;
    Some(ConnectedSocket {
        cookie: SocketCookie(u64::from(u32_at(&id, 40)?) | u64::from(u32_at(&id, 44)?) << 32),
        local,
        remote,
        state: parse_state(*message.get(1)?)?,
        idle_ms: parse_info(message, LAST_DATA_SENT_OFFSET).unwrap_or_default(),
        id,
    })
}

fn parse_sample(message: &[u8]) -> Option<(SocketAddr, Option<Silence>)> {
    let sent_ms = parse_info(message, LAST_DATA_SENT_OFFSET)?;
    let received_ms = parse_info(message, LAST_DATA_RECEIVED_OFFSET)?;
    let has_received = parse_info(message, DATA_SEGMENTS_IN_OFFSET)? > 0;
    let is_established = parse_state(*message.get(1)?)? == ConnectionState::Established;
    let is_flushed = QUEUE_OFFSETS.map(|offset| u32_at(message, offset)) == [Some(0); 2];
    let silence = is_flushed.then_some(Silence {
        time: Duration::from_millis(received_ms.min(sent_ms).into()),
        // The kernel counts jiffies. If both times are equal, their order is not known.
        is_answered: has_received && received_ms < sent_ms,
        unread: Some(0),
    });
    is_established.then_some((parse_addresses(message)?[0], silence))
}

/// Returns the field at `offset` in the `struct tcp_info` of a message.
fn parse_info(message: &[u8], offset: usize) -> Option<u32> {
    let mut attributes = message.get(MESSAGE_LENGTH..)?;
    loop {
        let length = usize::from(u16_at(attributes, 0)?);
        if u16_at(attributes, 2)? == INET_DIAG_INFO {
            return u32_at(attributes, 4 + offset);
        }
        attributes = attributes.get(length.max(4).next_multiple_of(4)..)?;
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_connection_is_found_by_its_addresses() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (local, remote) = (client.local_addr().unwrap(), client.peer_addr().unwrap());
        let mut states = Vec::new();
        let diag = SockDiag::open().unwrap();
        diag.for_each_connection(|socket| {
            if (socket.local, socket.remote) == (local, remote) {
                states.push(socket.state);
            }
        })
        .unwrap();
        assert_eq!(states, [ConnectionState::Established]);
    }
}
