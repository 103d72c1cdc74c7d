//! Opens the proxy's sockets.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use lb_config::{Config, Mode, Service, wildcard_of};
use lb_kernel::firewall::ListenerFilter;
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::IpTransparent;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};

use super::socket_queues::{retransmission_max, set_retransmission_max};

/// The kernel reduces this length of the listen queue to `net.core.somaxconn`.
const BACKLOG: i32 = 65_535;

/// Silence before the first keepalive. Linux waits for two hours, during which a server would keep the
/// locks of a vanished client. The host's settings decide how long an end may fail to answer.
pub(super) const KEEPALIVE_TIME: Duration = Duration::from_secs(60);

/// How a socket finds out that the other end has vanished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Probes {
    /// Silence before the first keepalive.
    idle: Duration,
    interval: Duration,
    count: u32,
    /// The longest time between two retransmissions. `None` before Linux 6.15.
    retransmission_max: Option<Duration>,
}

impl Probes {
    /// For the clients of the mode `http`. `lb` answers the pings of their servers, which therefore cannot
    /// notice a vanished client. The keepalives end after 50 s. With unacknowledged bytes, Linux sends no
    /// keepalives, but its 15 retransmissions take as long. `TCP_USER_TIMEOUT` would also reset a client
    /// that only reads slowly.
    pub(super) const HTTP: Self = Self {
        idle: Duration::from_secs(20),
        interval: Duration::from_secs(5),
        count: 6,
        retransmission_max: Some(Duration::from_secs(4)),
    };

    /// Returns the values for layer 4, where the host's settings decide how long an end may fail to answer.
    pub(super) fn of_host() -> io::Result<Self> {
        let new = Self::of(open((Ipv4Addr::UNSPECIFIED, 0).into())?)?;
        let idle = KEEPALIVE_TIME;
        Ok(Self { idle, ..new })
    }

    fn of(socket: impl AsFd) -> io::Result<Self> {
        Ok(Self {
            idle: sockopt::tcp_keepidle(&socket)?,
            interval: sockopt::tcp_keepintvl(&socket)?,
            count: sockopt::tcp_keepcnt(&socket)?,
            retransmission_max: retransmission_max(&socket),
        })
    }

    /// Sets the values. The connections of a listener inherit them. Without them, a socket also works.
    pub(super) fn set(self, socket: impl AsFd) {
        // A value that was never set follows later changes of the host's settings.
        if Self::of(&socket).is_ok_and(|present| present == self) {
            return;
        }
        let _ = sockopt::set_tcp_keepidle(&socket, self.idle);
        let _ = sockopt::set_tcp_keepintvl(&socket, self.interval);
        let _ = sockopt::set_tcp_keepcnt(&socket, self.count);
        if let Some(time) = self.retransmission_max {
            set_retransmission_max(&socket, time);
        }
    }
}

/// Sets the options of a socket at layer 4 that may have belonged to the mode `http`.
pub(super) fn reset_options(socket: impl AsFd) {
    let _ = set_options(&socket);
    let _ = Probes::of_host().map(|probes| probes.set(&socket));
}

const FLAGS: SocketFlags = SocketFlags::NONBLOCK.union(SocketFlags::CLOEXEC);

fn open(address: SocketAddr) -> io::Result<OwnedFd> {
    let family = match address {
        SocketAddr::V4(_) => AddressFamily::INET,
        SocketAddr::V6(_) => AddressFamily::INET6,
    };
    Ok(rustix::net::socket_with(
        family,
        SocketType::STREAM,
        FLAGS,
        None,
    )?)
}

/// Sets all options that a lasting connection needs.
pub(super) fn set_options(socket: impl AsFd) -> io::Result<()> {
    send_at_once(&socket);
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
    let socket = bind(address, filter)?;
    rustix::net::listen(&socket, BACKLOG)?;
    Ok(socket.into())
}

fn bind(address: SocketAddr, filter: Option<&ListenerFilter>) -> io::Result<OwnedFd> {
    let socket = open(address)?;
    set_options(&socket)?;
    filter.map_or(Ok(()), |filter| filter.attach(&socket))?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    // Sandboxes such as gVisor lack this option, and do not need it for their own addresses.
    let _ = sockopt::set_ip_freebind(&socket, true);
    if address.is_ipv6() {
        sockopt::set_ipv6_v6only(&socket, true)?;
    }
    rustix::net::bind(&socket, &address)?;
    Ok(socket)
}

/// Returns why services of `config` could not listen, if the listeners at `own` are taken over or
/// closed first. No client can notice this attempt.
#[must_use]
pub fn find_port_conflicts(config: &Config, own: &[SocketAddr]) -> Vec<String> {
    let services = config.listening_services();
    let services = services.filter(|it| it.mode.is_proxy() || config.obeys_firewall());
    let mut ports = BTreeSet::new();
    let conflicts = services.filter_map(|service| {
        let listen = service.listen;
        let is_own = own.contains(&listen) || own.contains(&wildcard_of(listen));
        let error = bind(listen, None).err().filter(|_| !is_own)?;
        // A wildcard is one service for each address.
        ports
            .insert(listen.port())
            .then(|| explain_listen_error(service, &error))
    });
    conflicts.collect()
}

/// Explains why a service cannot listen, and how to fix it.
pub(super) fn explain_listen_error(service: &Service, error: &io::Error) -> String {
    let (name, address) = (service.name.without_address(), service.listen);
    let port = address.port();
    let bypass = match service.mode {
        Mode::Proxy | Mode::Http => "",
        _ => "; to share the port, add the line firewall = \"bypass\" at the top of the file",
    };
    let option = match service.mode {
        Mode::Http => "--http",
        _ => "--listen-port",
    };
    let why = match error.kind() {
        ErrorKind::AddrInUse => format!(
            "another program has this port; stop it (`ss -ltnp sport = {port}` names it), or \
             choose another port in the file (for a URL, with {option}; `lb try` needs \
             none){bypass}"
        ),
        ErrorKind::PermissionDenied => {
            format!("port {port} needs root or CAP_NET_BIND_SERVICE; choose a port from 1024 up")
        }
        _ => error.to_string(),
    };
    format!("service {name} cannot listen on {address}: {why}")
}

/// Accepts a connection. Its socket inherits the options of the listener.
pub(super) fn accept(listener: &TcpListener) -> io::Result<(OwnedFd, SocketAddr)> {
    let (socket, client) = rustix::net::acceptfrom_with(listener, FLAGS)?;
    let client = client.and_then(|client| SocketAddr::try_from(client).ok());
    Ok((socket, client.ok_or(ErrorKind::ConnectionAborted)?))
}

/// Like [`accept`], for a listener that is probably empty, because it has just returned a connection.
/// Linux creates a socket before it looks at the queue, so a failed `accept` costs ten times as much as `poll`.
pub(super) fn accept_another(listener: &TcpListener) -> io::Result<(OwnedFd, SocketAddr)> {
    let mut events = [PollFd::new(listener, PollFlags::IN)];
    match poll(&mut events, Some(&Timespec::default())) {
        Ok(0) => Err(ErrorKind::WouldBlock.into()),
        _ => accept(listener),
    }
}

/// Starts to connect to a server. A short connection needs no more options than this sets.
///
/// With `has_bytes`, the last ACK of the handshake is held back to share a segment with them. The caller
/// must send them, and then call [`acknowledge`].
pub(super) fn start_connect(server: SocketAddr, has_bytes: bool) -> io::Result<OwnedFd> {
    let socket = open(server)?;
    reset_on_close(&socket, true);
    if has_bytes {
        // This only saves a segment.
        let _ = sockopt::set_tcp_quickack(&socket, false);
    }
    match rustix::net::connect(&socket, &server) {
        Ok(()) | Err(Errno::INPROGRESS) => Ok(socket),
        Err(error) => Err(error.into()),
    }
}

/// Returns the address and port that the server sees, or why the handshake has failed.
pub(super) fn finish_connect(
    socket: &OwnedFd,
    server: SocketAddr,
    has_error: bool,
) -> io::Result<SocketAddr> {
    // A server that has accepted and then reset the connection may have said why. Reading the error
    // would hide the reset from the relay, so look for data first.
    if has_error && rustix::io::ioctl_fionread(socket)? == 0 {
        sockopt::socket_error(socket)??;
        return Err(ErrorKind::NotConnected.into());
    }
    let source = SocketAddr::try_from(rustix::net::getsockname(socket)?)?;
    // If nothing listens on a port of this host, the kernel can select it as the source port.
    match source == server {
        true => Err(ErrorKind::ConnectionRefused.into()),
        false => Ok(source),
    }
}

/// Ends the delay of ACKs after [`start_connect`], for which a server with Nagle's algorithm would wait.
pub(super) fn acknowledge(socket: impl AsFd) {
    let _ = sockopt::set_tcp_quickack(socket, true);
}

/// Turns Nagle's algorithm off: the two ends have already decided how to fill their segments.
pub(super) fn send_at_once(socket: impl AsFd) {
    let _ = sockopt::set_tcp_nodelay(socket, true);
}

/// Sets whether closing the socket sends a RST instead of a FIN.
pub(super) fn reset_on_close(socket: impl AsFd, is_reset: bool) {
    // This only fails for a descriptor that is no socket.
    let _ = sockopt::set_socket_linger(socket, is_reset.then_some(Duration::ZERO));
}

/// Lets a socket send although its address has left this host.
pub(super) fn allow_foreign_source(socket: impl AsFd) {
    // Without CAP_NET_ADMIN, the client only gets a RST from the address's new host, when it sends.
    let _ = setsockopt(&socket, IpTransparent, &true);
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

    #[test]
    fn a_client_inherits_the_keepalives_of_the_listener() {
        let listener = listen((Ipv4Addr::LOCALHOST, 0).into(), None).unwrap();
        listener.set_nonblocking(false).unwrap();
        let _client = start_connect(listener.local_addr().unwrap(), false).unwrap();
        let (socket, _) = accept(&listener).unwrap();
        assert_eq!(sockopt::socket_keepalive(&socket), Ok(true));
        assert_eq!(sockopt::tcp_keepidle(&socket), Ok(KEEPALIVE_TIME));
    }

    #[test]
    fn a_client_inherits_the_probes_of_the_listeners_present_mode() {
        let listener = listen((Ipv4Addr::LOCALHOST, 0).into(), None).unwrap();
        listener.set_nonblocking(false).unwrap();
        let next_client = || {
            let _client = start_connect(listener.local_addr().unwrap(), false).unwrap();
            Probes::of(accept(&listener).unwrap().0).unwrap()
        };
        let host = Probes::of_host().unwrap();
        Probes::HTTP.set(&listener);
        let expected = Probes {
            retransmission_max: host.retransmission_max.and(Probes::HTTP.retransmission_max),
            ..Probes::HTTP
        };
        assert_eq!(next_client(), expected);
        assert!(expected.idle + expected.interval * expected.count < Duration::from_secs(60));
        reset_options(&listener);
        assert_eq!(next_client(), host);
    }
}
