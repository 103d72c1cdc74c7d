//! Opens the proxy's sockets.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use lb_config::Config;
use lb_kernel::firewall::ListenerFilter;
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use tokio::io::Interest;
use tokio::net::TcpStream;

use super::socket_queues::report_unread;

/// The kernel reduces this length of the listen queue to `net.core.somaxconn`.
const BACKLOG: i32 = 65_535;

/// Silence before the first keepalive. Linux waits for two hours, during which a server would keep the
/// locks of a vanished client. The host's settings decide how long an end may fail to answer.
pub(super) const KEEPALIVE_TIME: Duration = Duration::from_secs(60);

const FLAGS: SocketFlags = SocketFlags::NONBLOCK.union(SocketFlags::CLOEXEC);

fn open(address: SocketAddr) -> io::Result<OwnedFd> {
    let family = match address {
        SocketAddr::V4(_) => AddressFamily::INET,
        SocketAddr::V6(_) => AddressFamily::INET6,
    };
    let socket = rustix::net::socket_with(family, SocketType::STREAM, FLAGS, None)?;
    set_options(&socket)?;
    Ok(socket)
}

/// Sets the options of a new socket, or of one that an earlier release has opened.
pub(super) fn set_options(socket: impl AsFd) -> io::Result<()> {
    // The two ends have already decided how to fill their segments.
    sockopt::set_tcp_nodelay(&socket, true)?;
    report_unread(&socket);
    // If the agent is killed, a FIN would make a cut stream look complete.
    reset_on_close(&socket, true);
    // This host answers the keepalives of each end, so it must notice that the other has vanished.
    sockopt::set_tcp_keepidle(&socket, KEEPALIVE_TIME)?;
    sockopt::set_socket_keepalive(&socket, true)?;
    Ok(())
}

/// Listens on `address`, even if the host does not have it yet: keepalived may add it later.
pub(super) fn listen(
    address: SocketAddr,
    filter: Option<&ListenerFilter>,
) -> io::Result<TcpListener> {
    let socket = open(address)?;
    filter.map_or(Ok(()), |filter| filter.attach(&socket))?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    // Sandboxes such as gVisor lack this option, and do not need it for their own addresses.
    let _ = sockopt::set_ip_freebind(&socket, true);
    if address.is_ipv6() {
        sockopt::set_ipv6_v6only(&socket, true)?;
    }
    rustix::net::bind(&socket, &address)?;
    rustix::net::listen(&socket, BACKLOG)?;
    Ok(socket.into())
}

/// Explains why the proxy cannot listen on `address`, and how to fix it.
pub(super) fn explain_listen_error(address: SocketAddr, error: &io::Error) -> String {
    let port = address.port();
    let why = match error.kind() {
        ErrorKind::AddrInUse => format!(
            "another program has this port; stop it (`ss -ltnp sport = {port}` names it), or \
             choose another port in the file (for a URL, `lb init URL` writes one; `lb try` needs none)"
        ),
        ErrorKind::PermissionDenied => {
            format!("port {port} needs root or CAP_NET_BIND_SERVICE; choose a port from 1024 up")
        }
        _ => error.to_string(),
    };
    format!("cannot listen on {address}: {why}")
}

/// Accepts a connection. Its socket inherits the options of the listener.
pub(super) fn accept(listener: &TcpListener) -> io::Result<(OwnedFd, SocketAddr)> {
    let (socket, client) = rustix::net::acceptfrom_with(listener, FLAGS)?;
    let client = client.and_then(|client| SocketAddr::try_from(client).ok());
    Ok((socket, client.ok_or(ErrorKind::ConnectionAborted)?))
}

/// Connects to a server. Also returns the address and port that the server sees.
///
/// With `has_bytes`, the last ACK of the handshake is held back to share a segment with them. The caller
/// must send them, and then call [`acknowledge`].
pub(super) async fn connect(
    server: SocketAddr,
    has_bytes: bool,
) -> io::Result<(TcpStream, SocketAddr)> {
    let socket = open(server)?;
    if has_bytes {
        // This only saves a segment.
        let _ = sockopt::set_tcp_quickack(&socket, false);
    }
    match rustix::net::connect(&socket, &server) {
        Ok(()) | Err(Errno::INPROGRESS) => {}
        Err(error) => return Err(error.into()),
    }
    let socket = TcpStream::from_std(socket.into())?;
    if socket.ready(Interest::WRITABLE).await?.is_write_closed() {
        // A server that has accepted and then reset the connection may have said why. Reading the
        // error would hide the reset from the relay, so look for data first.
        if rustix::io::ioctl_fionread(&socket)? == 0 {
            return Err(socket
                .take_error()?
                .unwrap_or_else(|| ErrorKind::NotConnected.into()));
        }
    }
    let source = socket.local_addr()?;
    // If nothing listens on a port of this host, the kernel can select it as the source port.
    if source == server {
        return Err(ErrorKind::ConnectionRefused.into());
    }
    Ok((socket, source))
}

/// Ends the delay of ACKs after [`connect`], for which a server with Nagle's algorithm would wait.
pub(super) fn acknowledge(socket: impl AsFd) {
    let _ = sockopt::set_tcp_quickack(socket, true);
}

/// Sends the bytes that were written with `MSG_MORE`.
pub(super) fn send_held_bytes(socket: impl AsFd) {
    let _ = sockopt::set_tcp_nodelay(socket, true);
}

/// Sets whether closing the socket sends a RST instead of a FIN.
pub(super) fn reset_on_close(socket: impl AsFd, is_reset: bool) {
    // This only fails for a descriptor that is no socket.
    let _ = sockopt::set_socket_linger(socket, is_reset.then_some(Duration::ZERO));
}

/// Returns the addresses of this host that lead to the servers, at most one of each family.
pub(super) fn host_addresses(config: &Config) -> Vec<IpAddr> {
    /// Routes are only looked up for this many servers of each family.
    const ATTEMPTS: usize = 4;
    let source_for = |server: SocketAddr, any: IpAddr| {
        // Connecting a UDP socket looks up the route, and sends nothing.
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect(server).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };
    let families = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
    let addresses = families.into_iter().filter_map(|any: IpAddr| {
        let servers = config.pools.values().flat_map(|pool| &pool.servers);
        let servers = servers.map(|server| server.address);
        let servers = servers
            .filter(|server| server.is_ipv4() == any.is_ipv4() && !server.ip().is_loopback());
        servers
            .take(ATTEMPTS)
            .find_map(|server| source_for(server, any))
    });
    addresses.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn clients_and_servers_get_keepalives() {
        let listener = listen((Ipv4Addr::LOCALHOST, 0).into(), None).unwrap();
        listener.set_nonblocking(false).unwrap();
        let (connected, _) = connect(listener.local_addr().unwrap(), false)
            .await
            .unwrap();
        let (accepted, _) = accept(&listener).unwrap();
        for socket in [connected.as_fd(), accepted.as_fd()] {
            assert_eq!(sockopt::socket_keepalive(socket), Ok(true));
            assert_eq!(sockopt::tcp_keepidle(socket), Ok(KEEPALIVE_TIME));
        }
    }
}
