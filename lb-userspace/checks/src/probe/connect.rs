//! Opens connections for checks.

use std::io;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::os::fd::AsRawFd;
use std::time::Duration;

use lb_common::wire::proxy_header::Header;
use lb_config::ProxyVersion;
use lb_engine::Outcome;
use lb_host::process::open_files;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, timeout_at};

use super::stream::Stream;
use crate::credentials::explain_tls_error;

/// `IP_LOCAL_PORT_RANGE` of linux/in.h, available since Linux 6.3.
const IP_LOCAL_PORT_RANGE: libc::c_int = 51;

/// Range of source ports for checks.
///
/// It excludes the SNAT ports. Otherwise, the data path could mistake a server's answer to a check
/// for a packet of a client's connection. The kernel uses the intersection of this range and the
/// host's ephemeral ports. If the intersection is empty, the kernel ignores this range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourcePorts {
    lowest: u16,
    highest: u16,
}

impl SourcePorts {
    /// Returns the ports below `snat` or the ports above it, whichever range is larger. Privileged
    /// ports are excluded.
    pub fn outside(snat: &RangeInclusive<u16>) -> Self {
        const UNPRIVILEGED: u16 = 1024;
        let (first, last) = (*snat.start(), *snat.end());
        let (below, above) = (first.saturating_sub(UNPRIVILEGED), u16::MAX - last);
        let (lowest, highest) = match above >= below {
            // All ports are SNAT ports. Zero means "no limit".
            true if above == 0 => (0, 0),
            true => (last + 1, u16::MAX),
            false => (UNPRIVILEGED, first - 1),
        };
        Self { lowest, highest }
    }

    /// Sets the range for a socket. Kernels before 6.3 ignore it. That is harmless with the default
    /// settings, because the default SNAT range does not overlap with the default ephemeral ports.
    fn apply_to(self, socket: &TcpSocket) {
        let range = u32::from(self.highest) << 16 | u32::from(self.lowest);
        set_option(socket, libc::IPPROTO_IP, IP_LOCAL_PORT_RANGE, range);
    }
}

/// Purpose of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Only test whether the server accepts the connection.
    ProbePort,
    /// Send a request.
    Request,
    /// Wait for data from the server.
    Listen,
}

/// Connects to `server`. Closing the stream resets the connection, because thousands of checks
/// would otherwise leave many connections in TIME_WAIT. The module `close` closes connections
/// gracefully if a reset would disturb the server.
///
/// If a request follows, the last ACK of the handshake is delayed and sent with the request, which
/// saves a packet. For a port probe, that ACK is never sent. The reset replaces it, and the
/// server's program never sees the connection. HAProxy does the same.
///
/// All other connections begin with the header of the PROXY protocol, if `send_proxy` has a version.
///
/// # Errors
/// The connection failed. [`explain_error`] describes the error.
pub async fn connect(
    server: SocketAddr,
    ports: SourcePorts,
    purpose: Purpose,
    send_proxy: Option<ProxyVersion>,
) -> io::Result<TcpStream> {
    let socket = match server {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_zero_linger()?;
    ports.apply_to(&socket);
    match purpose {
        Purpose::ProbePort => delay_ack(&socket),
        Purpose::Request => {
            delay_ack(&socket);
            socket.set_nodelay(true)?;
        }
        Purpose::Listen => {}
    }
    let mut stream = socket.connect(server).await?;
    if let Some(version) = send_proxy.filter(|_| purpose != Purpose::ProbePort) {
        let header = Header::for_check(version.into(), stream.local_addr()?, server);
        // The server may have answered and closed already. Reading returns the error if there is one.
        let _ = stream.write_all(header.as_bytes()).await;
    }
    Ok(stream)
}

/// Like [`connect`], with a deadline. `limit` is the allowed time, for the message.
///
/// # Errors
/// The result of the check.
pub async fn connect_in_time(
    server: SocketAddr,
    ports: SourcePorts,
    purpose: Purpose,
    send_proxy: Option<ProxyVersion>,
    (deadline, limit): (Instant, Duration),
) -> Result<TcpStream, (Outcome, String)> {
    match timeout_at(deadline, connect(server, ports, purpose, send_proxy)).await {
        Ok(stream) => stream.map_err(|error| explain_error(&error)),
        Err(_) => Err((
            Outcome::ConnectTimeout,
            format!("no connection within {limit:?}"),
        )),
    }
}

/// Returns true if `server` answers a SYN of this host within `limit`. The handshake is not completed.
/// `snat_ports` are the source ports of clients.
pub async fn answers_syn(
    server: SocketAddr,
    snat_ports: &RangeInclusive<u16>,
    limit: Duration,
) -> bool {
    let ports = SourcePorts::outside(snat_ports);
    let deadline = (Instant::now() + limit, limit);
    let stream = connect_in_time(server, ports, Purpose::ProbePort, None, deadline);
    stream.await.is_ok()
}

/// Sends a request, and disables delayed ACKs for the answer.
///
/// Scripts under xinetd write line by line. Their kernel sends the next line only after the
/// previous one was acknowledged. A delayed ACK takes 40 ms, and if the script exits without
/// reading the request, the lines that were not sent yet are lost.
pub async fn send_request(stream: &mut Stream, request: &[u8]) {
    write_request(stream, request).await;
    let _ = stream.tcp().set_quickack(true);
}

/// Sends a request. Errors are ignored: the server may have answered and closed the connection
/// already. Reading the answer returns the error if there is one.
pub async fn write_request(stream: &mut Stream, request: &[u8]) {
    let _ = stream.write_all(request).await;
    // TLS may have buffered a part of the request.
    let _ = stream.flush().await;
}

/// Lets a connection fail if the other host has not acknowledged it for `time`. A server that only hangs
/// still does that, unlike a replaced host, or one behind a firewall that has forgotten the connection.
pub(super) fn end_if_dead(stream: &TcpStream, time: Duration) {
    let (seconds, tcp) = (
        u32::try_from(time.as_secs()).unwrap_or(u32::MAX),
        libc::IPPROTO_TCP,
    );
    set_option(stream, tcp, libc::TCP_KEEPIDLE, seconds.saturating_sub(1));
    set_option(stream, tcp, libc::TCP_KEEPINTVL, 1);
    set_option(
        stream,
        tcp,
        libc::TCP_USER_TIMEOUT,
        seconds.saturating_mul(1000),
    );
    set_option(stream, libc::SOL_SOCKET, libc::SO_KEEPALIVE, 1);
}

/// Delays the last ACK of the handshake. Errors are ignored: it only saves a packet.
fn delay_ack(socket: &TcpSocket) {
    set_option(socket, libc::IPPROTO_TCP, libc::TCP_QUICKACK, 0);
}

/// Sets a socket option. Kernels without this option ignore it.
pub(super) fn set_option(
    socket: &impl AsRawFd,
    level: libc::c_int,
    option: libc::c_int,
    value: u32,
) {
    // SAFETY: the kernel reads four bytes from `value`, which lives until the
    // call returns; `socket` keeps the descriptor open meanwhile.
    let _ = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            level,
            option,
            (&raw const value).cast(),
            size_of_val(&value) as libc::socklen_t,
        )
    };
}

/// Describes a connection error. If this host is the cause and not the server or the network, the
/// outcome is [`Outcome::NotChecked`].
pub fn explain_error(error: &io::Error) -> (Outcome, String) {
    if let Some(why) = explain_tls_error(error) {
        return (Outcome::TlsFailed, why);
    }
    match error.raw_os_error() {
        Some(libc::ECONNREFUSED) => (Outcome::Refused, "connection refused".to_owned()),
        Some(libc::ETIMEDOUT) => (Outcome::ConnectTimeout, "no answer to a SYN".to_owned()),
        Some(libc::ECONNRESET | libc::EHOSTUNREACH | libc::EHOSTDOWN | libc::ENETUNREACH) => {
            (Outcome::ConnectFailed, error.to_string())
        }
        // An IPv6 firewall rejected the connection. With IPv4, the error would be EHOSTUNREACH.
        Some(libc::EACCES) => {
            let detail = "a firewall rejects the connection".to_owned();
            (Outcome::ConnectFailed, detail)
        }
        _ => {
            let cause = open_files::explain_exhaustion(error).unwrap_or_else(|| error.to_string());
            (Outcome::NotChecked, cause)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_do_not_use_the_snat_ports() {
        let table = [
            (1024..=32_767, (32_768, 65_535)),
            (40_000..=65_535, (1024, 39_999)),
            (10_000..=20_000, (20_001, 65_535)),
            (30_000..=60_000, (1024, 29_999)),
            (1024..=65_535, (0, 0)),
        ];
        for (snat, (lowest, highest)) in table {
            assert_eq!(
                SourcePorts::outside(&snat),
                SourcePorts { lowest, highest },
                "{snat:?}"
            );
        }
    }

    #[test]
    fn after_an_error_of_this_host_the_server_counts_as_not_checked() {
        let table = [
            (libc::EMFILE, Outcome::NotChecked, "LimitNOFILE="),
            (libc::ENFILE, Outcome::NotChecked, "fs.file-max"),
            (libc::ENOBUFS, Outcome::NotChecked, "memory"),
            (
                libc::EADDRNOTAVAIL,
                Outcome::NotChecked,
                "ip_local_port_range",
            ),
            (libc::EPERM, Outcome::NotChecked, "not permitted"),
            (libc::ENETDOWN, Outcome::NotChecked, "Network is down"),
            (
                libc::EHOSTUNREACH,
                Outcome::ConnectFailed,
                "No route to host",
            ),
            (
                libc::ENETUNREACH,
                Outcome::ConnectFailed,
                "Network is unreachable",
            ),
            (libc::EACCES, Outcome::ConnectFailed, "firewall"),
            (libc::ECONNREFUSED, Outcome::Refused, "connection refused"),
        ];
        for (errno, expected, text) in table {
            let (outcome, detail) = explain_error(&io::Error::from_raw_os_error(errno));
            assert_eq!(outcome, expected, "{detail}");
            assert!(detail.contains(text), "{detail}");
        }
    }

    #[tokio::test]
    async fn a_check_uses_a_port_of_its_range() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let ports = SourcePorts {
            lowest: 40_000,
            highest: 40_099,
        };
        let server = listener.local_addr().unwrap();
        let stream = connect(server, ports, Purpose::Request, None)
            .await
            .unwrap();
        let port = stream.local_addr().unwrap().port();
        assert!((40_000..=40_099).contains(&port), "{port}");
    }
}
