//! Removes entries from the host's connection tracking, as `conntrack -D` does.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::{fs, io};

use rtnetlink::packet_core::NLM_F_REQUEST;
use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType, netlink, sockopt};

use super::sock_diag::{AF_INET, AF_INET6, IPPROTO_TCP};

/// IPCTNL_MSG_CT_DELETE in NFNL_SUBSYS_CTNETLINK.
const DELETE: u16 = 1 << 8 | 2;
/// NLA_F_NESTED.
const NESTED: u16 = 1 << 15;

/// Requests in one system call. They must fit into the socket's send buffer.
const BATCH: usize = 256;

/// Returns true if the host tracks any connection.
#[must_use]
pub fn is_in_use() -> bool {
    let count = fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_count");
    count.is_ok_and(|count| count.trim() != "0")
}

/// A netlink socket for connection tracking.
#[derive(Debug)]
pub struct Conntrack(OwnedFd);

impl Conntrack {
    /// Opens the socket.
    ///
    /// # Errors
    /// The kernel has no netlink for netfilter.
    pub fn open() -> io::Result<Self> {
        let (family, protocol) = (AddressFamily::NETLINK, Some(netlink::NETFILTER));
        let socket =
            rustix::net::socket_with(family, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?;
        // The only answers are errors about missing entries, which are never read.
        sockopt::set_socket_recv_buffer_size(&socket, 0)?;
        Ok(Self(socket))
    }

    /// Removes the entries of these TCP connections, each given as client and destination.
    ///
    /// # Errors
    /// The system call fails.
    pub fn remove(&self, connections: &[(SocketAddr, SocketAddr)]) -> io::Result<()> {
        for batch in connections.chunks(BATCH) {
            let requests: Vec<u8> = batch.iter().flat_map(request).collect();
            rustix::net::send(&self.0, &requests, SendFlags::empty())?;
        }
        Ok(())
    }
}

fn request((client, destination): &(SocketAddr, SocketAddr)) -> Vec<u8> {
    let address = |kind, address: &SocketAddr| match address.ip() {
        IpAddr::V4(address) => attribute(kind, &[&address.octets()]),
        IpAddr::V6(address) => attribute(kind + 2, &[&address.octets()]),
    };
    let port = |kind, address: &SocketAddr| attribute(kind, &[&address.port().to_be_bytes()]);
    // The numbers are those of CTA_IP_*, CTA_PROTO_*, CTA_TUPLE_* and CTA_TUPLE_ORIG.
    let addresses = attribute(1 | NESTED, &[&address(1, client), &address(2, destination)]);
    let protocol = attribute(1, &[&[IPPROTO_TCP]]);
    let ports = attribute(
        2 | NESTED,
        &[&protocol, &port(2, client), &port(3, destination)],
    );
    let tuple = attribute(1 | NESTED, &[&addresses, &ports]);
    let family = if client.is_ipv4() { AF_INET } else { AF_INET6 };
    let length = (20 + tuple.len() as u32).to_ne_bytes();
    let (kind, flags) = (DELETE.to_ne_bytes(), NLM_F_REQUEST.to_ne_bytes());
    [
        &length[..],
        &kind,
        &flags,
        &[0; 8],
        &[family, 0, 0, 0],
        &tuple,
    ]
    .concat()
}

fn attribute(kind: u16, parts: &[&[u8]]) -> Vec<u8> {
    let value = parts.concat();
    let length = (4 + value.len() as u16).to_ne_bytes();
    let mut bytes = [&length[..], &kind.to_ne_bytes(), &value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}
