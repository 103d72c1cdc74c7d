//! Accepts new connections, and gives each to the thread with the fewest connections.
//!
//! Only the first thread accepts, so a new connection wakes at most two threads. Pooled connections
//! last for hours, so the count spreads them better than a race between the threads would.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use lb_kernel::firewall::ListenerFilter;
use lb_kernel::tables::canonical_socket_address;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::sleep;
use tracing::{debug, warn};

use super::policy::Request;
use super::sockets::{accept, set_options};
use super::tables::now_us;
use super::{Listening, Shared};

/// Pause after `accept` has failed, for example because no file descriptor is free. The clients wait
/// in the listen queue meanwhile.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// A new connection that belongs to no thread yet. See [`Connection`](super::connection::Connection)
/// for the fields.
pub(super) struct Accepted {
    pub(super) socket: OwnedFd,
    pub(super) request: Request,
    pub(super) needs_header: bool,
    pub(super) is_counted: bool,
    pub(super) accepted_us: u64,
}

/// Calls `serve` for each new connection of a listener.
pub(super) async fn accept_all(
    shared: &Shared,
    (key, listener): (Listening, Arc<TcpListener>),
    serve: impl Fn(Accepted),
) {
    // The listener may be from an earlier release. It also works without the options.
    let _ = set_options(&listener);
    // SAFETY: the listener owns its file descriptor, always returns the same one, and lives as
    // long as the `AsyncFd`.
    let listener = match unsafe { AsyncFd::register_with_interest(listener, Interest::READABLE) } {
        Ok(listener) => listener,
        Err(error) => return warn!(%error, "a thread of the proxy cannot accept connections"),
    };
    loop {
        let accepted = listener.async_io(Interest::READABLE, |listener| accept(listener));
        match accepted.await {
            Ok((socket, client)) => identify(shared, key, socket, client).map_or((), &serve),
            Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
            Err(error) => {
                debug!(%error, "the proxy cannot accept a connection");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Finds the service that a new connection is for.
fn identify(
    shared: &Shared,
    key: Listening,
    socket: OwnedFd,
    client: SocketAddr,
) -> Option<Accepted> {
    let (source, listen, is_counted, needs_header) = match key {
        Listening::Service(listen) => {
            let settings = shared.settings();
            if let Some(detours) = &shared.detours
                && !settings.of(listen).is_proxied
            {
                detours.count(client, listen);
                // The inherited filter would cost time, and keep the maps of this agent.
                ListenerFilter::detach(&socket);
            }
            let needs_header = settings.expects_header(listen, client.ip());
            (client.ip(), listen, false, needs_header)
        }
        Listening::LocalClients { .. } => {
            // Anyone can connect to this port, but only the hook knows a service for a client.
            let origin = shared.policy.hook.as_ref()?.take_origin(client)?;
            let key = origin.key;
            let source = canonical_socket_address(key.source, key.source_port).ip();
            let listen = canonical_socket_address(key.destination, key.destination_port);
            (source, listen, origin.is_counted != 0, false)
        }
    };
    Some(Accepted {
        socket,
        request: Request {
            client: SocketAddr::new(client.ip(), client.port()),
            source,
            listen,
            destination: listen,
        },
        needs_header,
        is_counted,
        accepted_us: now_us(),
    })
}
