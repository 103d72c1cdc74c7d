//! The servers of all clusters of `fleet`, on one thread. Each answers requests for its role as
//! Patroni does: in HTTP/1.0, with its state as JSON, and then it closes the connection.

use std::collections::HashMap;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;

use lb_lab::lab::Lab;
use rustix::buffer::spare_capacity;
use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};

/// The port of cluster 0 on each node. The other clusters have the following ports.
pub(super) const FIRST_PORT: u16 = 10_000;
pub(super) const NODES: [usize; 3] = [1, 2, 3];

/// How often the thread looks whether the servers were dropped.
const POLL_TIMEOUT: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 100_000_000,
};

const HEADERS: &str = "Server: BaseHTTP/0.6 Python/3.11.2\r\n\
    Date: Fri, 01 Jan 2027 00:00:00 GMT\r\nContent-Type: application/json\r\n";
const STATE: &str = r#""state": "running", "postmaster_start_time": "2027-01-01 00:00:00+00:00",
"server_version": 150014, "xlog": {"location": 67108960}, "timeline": 1, "dcs_last_seen": 1798761600,
"database_system_identifier": "7300000000000000000", "patroni": {"version": "4.0.4", "scope": "db"}"#;

/// A cluster's number, and a node.
type ServerId = (u16, usize);

enum Socket {
    Listener(TcpListener),
    Stream(TcpStream),
}

struct State {
    poller: Arc<OwnedFd>,
    /// By file descriptor.
    sockets: HashMap<u64, (ServerId, Socket)>,
    /// The leading node of each cluster.
    leaders: Vec<usize>,
    /// The number of requests from each address.
    requests: HashMap<IpAddr, u32>,
}

/// The running servers. Dropping this ends their thread.
pub(super) struct Servers(Arc<Mutex<State>>);

impl Servers {
    /// Starts the `clusters`, with node 1 as the leader.
    pub(super) fn start(lab: &Lab, clusters: u16) -> io::Result<Self> {
        let poller = Arc::new(epoll::create(CreateFlags::CLOEXEC)?);
        let servers = Self(Arc::new(Mutex::new(State {
            poller: Arc::clone(&poller),
            sockets: HashMap::new(),
            leaders: vec![1; clusters.into()],
            requests: HashMap::new(),
        })));
        let all: Vec<u16> = (0..clusters).collect();
        for node in NODES {
            servers.revive(lab, &all, node)?;
        }
        let state = Arc::downgrade(&servers.0);
        thread::spawn(move || serve(&poller, &state));
        Ok(servers)
    }

    /// Closes the listeners and the connections of a `node` in these `clusters`, which are sorted.
    pub(super) fn kill(&self, clusters: &[u16], node: usize) {
        let is_killed = |id: &ServerId| id.1 == node && clusters.binary_search(&id.0).is_ok();
        lock(&self.0).sockets.retain(|_, (id, _)| !is_killed(id));
    }

    /// Opens the listeners of a `node` in these `clusters`.
    pub(super) fn revive(&self, lab: &Lab, clusters: &[u16], node: usize) -> io::Result<()> {
        lab.node(node).enter(|| {
            clusters.iter().try_for_each(|&cluster| {
                let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, FIRST_PORT + cluster))?;
                listener.set_nonblocking(true)?;
                let mut state = lock(&self.0);
                let key = state.watch(&listener)?;
                let socket = Socket::Listener(listener);
                state.sockets.insert(key, ((cluster, node), socket));
                Ok(())
            })
        })
    }

    /// Returns the number of requests that have come from `address`.
    pub(super) fn requests(&self, address: IpAddr) -> u32 {
        lock(&self.0).requests.get(&address).copied().unwrap_or(0)
    }

    /// Makes a `node` the leader of these `clusters`.
    pub(super) fn promote(&self, clusters: &[u16], node: usize) {
        let mut state = lock(&self.0);
        for &cluster in clusters {
            state.leaders[usize::from(cluster)] = node;
        }
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

fn serve(poller: &OwnedFd, state: &Weak<Mutex<State>>) {
    let mut events = Vec::with_capacity(64);
    loop {
        // After an interruption, there are no events.
        let _ = epoll::wait(poller, spare_capacity(&mut events), Some(&POLL_TIMEOUT));
        let Some(state) = state.upgrade() else {
            return;
        };
        for event in events.drain(..) {
            if let Err(error) = lock(&state).handle(event.data.u64()) {
                return eprintln!("the servers have failed: {error}");
            }
        }
    }
}

impl State {
    /// Adds a socket to the poller, and returns the key of its events.
    fn watch(&self, socket: &impl AsFd) -> io::Result<u64> {
        let key = socket.as_fd().as_raw_fd() as u64;
        epoll::add(
            &*self.poller,
            socket,
            EventData::new_u64(key),
            EventFlags::IN,
        )?;
        Ok(key)
    }

    fn handle(&mut self, key: u64) -> io::Result<()> {
        match self.sockets.get(&key) {
            Some((id, Socket::Listener(listener))) => {
                if let Ok((stream, client)) = listener.accept() {
                    *self.requests.entry(client.ip()).or_default() += 1;
                    stream.set_nonblocking(true)?;
                    let entry = (self.watch(&stream)?, *id);
                    let socket = Socket::Stream(stream);
                    self.sockets.insert(entry.0, (entry.1, socket));
                }
            }
            Some(((cluster, node), Socket::Stream(stream))) => {
                let is_leader = self.leaders[usize::from(*cluster)] == *node;
                if !answer(stream, is_leader) {
                    self.sockets.remove(&key);
                }
            }
            None => {}
        }
        Ok(())
    }
}

/// Answers a request, which must be in one segment. Returns false if the caller must close the
/// connection.
fn answer(mut stream: &TcpStream, is_leader: bool) -> bool {
    let mut buffer = [0; 1024];
    let request = match stream.read(&mut buffer) {
        Ok(0) => return false,
        Ok(length) => String::from_utf8_lossy(&buffer[..length]),
        Err(error) => return error.kind() == ErrorKind::WouldBlock,
    };
    let status = match request.starts_with("GET /primary ") == is_leader {
        true => "200 OK",
        false => "503 Service Unavailable",
    };
    let role = if is_leader { "primary" } else { "replica" };
    let response = format!("HTTP/1.0 {status}\r\n{HEADERS}\r\n{{\"role\": \"{role}\", {STATE}}}");
    // HAProxy may already have reset the connection.
    let _ = stream.write_all(response.as_bytes());
    false
}
