//! Accepts connections of the other balancers. Each handshake has its own thread, because any
//! program on their hosts can connect, and can send its handshake byte by byte.

use std::collections::VecDeque;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::{io, thread};

use lb_config::Peers;
use parking_lot::Mutex;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use tokio_rustls::rustls::{ServerConnection, StreamOwned};
use tracing::{debug, warn};

use super::link::{Group, Link};
use super::message::{self, Hello};
use super::{CONNECT_TIMEOUT, RETRY_PAUSE, TIMEOUT, explain, spawn};

/// Maximum number of unfinished handshakes of one host. A further connection closes the oldest.
pub(super) const HANDSHAKES_MAX: usize = 16;

pub(super) type Stream = StreamOwned<ServerConnection, TcpStream>;

/// Gets each connection that has proved that it has the key.
type Greeted = SyncSender<(Stream, Hello)>;

/// The sockets of unfinished handshakes with their remote addresses, oldest first.
type Handshakes = Arc<Mutex<VecDeque<(SocketAddr, TcpStream)>>>;

/// Where the connections from the host of one other balancer go.
#[derive(Clone)]
pub(super) struct Entrance {
    link: Link,
    handshakes: Handshakes,
    greeted: Greeted,
}

impl Entrance {
    pub(super) fn new(link: Link, greeted: Greeted) -> Self {
        Self {
            link,
            handshakes: Handshakes::default(),
            greeted,
        }
    }
}

/// Accepts connections until the agent stops.
pub(super) fn run(group: &Group, entrances: &[Entrance]) {
    let address = SocketAddr::new(group.own_address, Peers::PORT);
    let mut has_warned = false;
    while !group.requests.is_closed() {
        match listen(group, address) {
            Ok(listener) => accept_connections(&listener, entrances, || group.requests.is_closed()),
            Err(error) if !has_warned && group.started.elapsed() > 2 * RETRY_PAUSE => {
                has_warned = true;
                warn!(%address, %error, "cannot receive connections of the other balancer");
            }
            Err(_) => {}
        }
        thread::sleep(RETRY_PAUSE);
    }
}

/// Opens the port for the other balancers. An error is also stored for the status.
pub(super) fn listen(group: &Group, address: SocketAddr) -> io::Result<TcpListener> {
    let listener = TcpListener::bind(address).and_then(|listener| {
        // After a reload, the next listener needs the port.
        set_socket_timeout(&listener, Timeout::Recv, Some(RETRY_PAUSE))?;
        Ok(listener)
    });
    let describe = |error| format!("this host cannot listen on {address}: {}", explain(error));
    for state in group.states.lock().iter_mut() {
        state.receive_error = listener.as_ref().err().map(describe);
    }
    listener
}

/// Starts a handshake for each connection, until `listener` fails or `is_closed` returns true.
pub(super) fn accept_connections(
    listener: &TcpListener,
    entrances: &[Entrance],
    is_closed: impl Fn() -> bool,
) {
    while !is_closed() {
        let (tcp, address) = match listener.accept() {
            Ok(connection) => connection,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            Err(_) => return,
        };
        let is_sender =
            |entrance: &&Entrance| entrance.link.address() == address.ip().to_canonical();
        let Some(entrance) = entrances.iter().find(is_sender) else {
            debug!(%address, "rejected a connection that is not from the other balancer");
            continue;
        };
        if let Err(error) = start_handshake(entrance.clone(), tcp, address) {
            debug!(%address, %error, "cannot start a handshake");
        }
    }
}

fn start_handshake(entrance: Entrance, tcp: TcpStream, address: SocketAddr) -> io::Result<()> {
    let Entrance {
        link,
        handshakes,
        greeted,
    } = entrance;
    let mut unfinished = handshakes.lock();
    if unfinished.len() >= HANDSHAKES_MAX
        && let Some((_, oldest)) = unfinished.pop_front()
    {
        // This fails only if the connection has already ended.
        drop(oldest.shutdown(Shutdown::Both));
    }
    unfinished.push_back((address, tcp.try_clone()?));
    drop(unfinished);
    spawn("peer-handshake", move || {
        let result = greet(&link, tcp);
        handshakes.lock().retain(|(other, _)| *other != address);
        match result {
            // This fails only if the agent is stopping.
            Ok(connection) => drop(greeted.send(connection)),
            Err(error) => {
                let (peer, error) = (link.address(), explain(&error));
                debug!(%peer, error, "the other balancer could not connect");
            }
        }
    })
}

/// Runs the TLS handshake and exchanges the `Hello` messages. An error is also stored for the
/// status.
pub(super) fn greet(link: &Link, tcp: TcpStream) -> io::Result<(Stream, Hello)> {
    let exchange = || {
        tcp.set_read_timeout(Some(CONNECT_TIMEOUT))?;
        tcp.set_write_timeout(Some(TIMEOUT))?;
        let tls = ServerConnection::new(Arc::clone(&link.group.keys.server));
        let mut stream = StreamOwned::new(tls.map_err(io::Error::other)?, tcp);
        let peer = message::exchange_hello(&mut stream, &link.group.hello)?;
        stream.get_ref().set_read_timeout(Some(TIMEOUT))?;
        Ok((stream, peer))
    };
    exchange().inspect_err(|error| link.state().receive_error = Some(explain(error)))
}
