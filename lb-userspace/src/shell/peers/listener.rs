//! Accepts connections of the other balancer. Each handshake has its own thread, because any
//! program on the other host can connect, and can send its handshake byte by byte.

use std::collections::VecDeque;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::{io, thread};

use lb_config::Peers;
use parking_lot::Mutex;
use tokio_rustls::rustls::{ServerConnection, StreamOwned};
use tracing::{debug, warn};

use super::message::{self, Hello};
use super::{CONNECT_TIMEOUT, RETRY_PAUSE, Shared, TIMEOUT, explain, spawn};

/// Maximum number of unfinished handshakes. A further connection closes the oldest.
pub(super) const HANDSHAKES_MAX: usize = 16;

pub(super) type Stream = StreamOwned<ServerConnection, TcpStream>;

/// Gets each connection that has proved that it has the key.
type Greeted = SyncSender<(Stream, Hello)>;

/// The sockets of unfinished handshakes with their remote addresses, oldest first.
type Handshakes = Arc<Mutex<VecDeque<(SocketAddr, TcpStream)>>>;

/// Accepts connections until the agent stops.
pub(super) fn run(shared: &Arc<Shared>, greeted: &Greeted) {
    let address = SocketAddr::new(shared.own_address, Peers::PORT);
    let mut has_warned = false;
    while !shared.requests.is_closed() {
        match listen(shared, address) {
            Ok(listener) => accept_connections(shared, &listener, greeted),
            Err(error) if !has_warned => {
                has_warned = true;
                warn!(%address, %error, "cannot receive connections of the other balancer");
            }
            Err(_) => {}
        }
        thread::sleep(RETRY_PAUSE);
    }
}

/// Opens the port for the other balancer. An error is also stored for the status.
pub(super) fn listen(shared: &Shared, address: SocketAddr) -> io::Result<TcpListener> {
    let listener = TcpListener::bind(address);
    let describe = |error| format!("this host cannot listen on {address}: {}", explain(error));
    shared.state().receive_error = listener.as_ref().err().map(describe);
    listener
}

/// Starts a handshake for each connection, until `listener` fails.
pub(super) fn accept_connections(shared: &Arc<Shared>, listener: &TcpListener, greeted: &Greeted) {
    let handshakes = Handshakes::default();
    while let Ok((tcp, address)) = listener.accept() {
        if address.ip().to_canonical() != shared.peer_address {
            debug!(%address, "rejected a connection that is not from the other balancer");
        } else if let Err(error) = start_handshake(shared, (tcp, address), &handshakes, greeted) {
            debug!(%address, %error, "cannot start a handshake");
        }
    }
}

fn start_handshake(
    shared: &Arc<Shared>,
    (tcp, address): (TcpStream, SocketAddr),
    handshakes: &Handshakes,
    greeted: &Greeted,
) -> io::Result<()> {
    let mut unfinished = handshakes.lock();
    if unfinished.len() >= HANDSHAKES_MAX
        && let Some((_, oldest)) = unfinished.pop_front()
    {
        // This fails only if the connection has already ended.
        drop(oldest.shutdown(Shutdown::Both));
    }
    unfinished.push_back((address, tcp.try_clone()?));
    drop(unfinished);
    let (shared, handshakes, greeted) =
        (Arc::clone(shared), Arc::clone(handshakes), greeted.clone());
    spawn("peer-handshake", move || {
        let result = greet(&shared, tcp);
        handshakes.lock().retain(|(other, _)| *other != address);
        match result {
            // This fails only if the agent is stopping.
            Ok(connection) => drop(greeted.send(connection)),
            Err(error) => {
                let (peer, error) = (shared.peer_address, explain(&error));
                debug!(%peer, error, "the other balancer could not connect");
            }
        }
    })
}

/// Runs the TLS handshake and exchanges the `Hello` messages. An error is also stored for the
/// status.
pub(super) fn greet(shared: &Shared, tcp: TcpStream) -> io::Result<(Stream, Hello)> {
    let exchange = || {
        tcp.set_read_timeout(Some(CONNECT_TIMEOUT))?;
        tcp.set_write_timeout(Some(TIMEOUT))?;
        let tls = ServerConnection::new(Arc::clone(&shared.keys.server));
        let mut stream = StreamOwned::new(tls.map_err(io::Error::other)?, tcp);
        let peer = message::exchange_hello(&mut stream, &shared.hello)?;
        stream.get_ref().set_read_timeout(Some(TIMEOUT))?;
        Ok((stream, peer))
    };
    exchange().inspect_err(|error| shared.state().receive_error = Some(explain(error)))
}
