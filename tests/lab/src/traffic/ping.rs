//! ICMP echo requests of any length.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::net::{SocketType, ipproto, socket};

use crate::lab::Namespace;
use crate::lab::address::Family;

/// Timeout of a reply.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Length of an ICMP echo header: type, code, checksum, identifier and sequence number.
const HEADER_LENGTH: usize = 8;

/// Sends an ICMP echo request with `payload` bytes from `namespace` to `to`, and waits for the
/// reply.
///
/// # Errors
/// There is no reply within five seconds, or the reply does not match the request.
pub fn ping(namespace: &Namespace, to: IpAddr, payload: usize) -> Result<()> {
    // On a ping socket, the kernel sets the identifier and the checksum.
    namespace.set_sysctl("ipv4/ping_group_range", "0 2147483647")?;
    let (protocol, request_type, reply_type) = match to {
        IpAddr::V4(_) => (ipproto::ICMP, 8, 0),
        IpAddr::V6(_) => (ipproto::ICMPV6, 128, 129),
    };
    let family = Family::of(to).address_family();
    let socket = namespace.enter(|| socket(family, SocketType::DGRAM, Some(protocol)))?;
    let socket = UdpSocket::from(socket);
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.connect(SocketAddr::new(to, 0))?;
    let mut message = vec![0; HEADER_LENGTH + payload];
    message[0] = request_type;
    message[HEADER_LENGTH..].fill(b'p');
    socket.send(&message)?;
    let mut answer = vec![0; message.len() + 1];
    let length = socket
        .recv(&mut answer)
        .with_context(|| format!("no reply from {to}"))?;
    ensure!(
        answer[0] == reply_type && answer[HEADER_LENGTH..length] == message[HEADER_LENGTH..],
        "unexpected reply from {to}: {:?}",
        &answer[..length]
    );
    Ok(())
}
