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
        let mut requests = Vec::new();
        for batch in connections.chunks(BATCH) {
            requests.clear();
            for connection in batch {
                write_request(&mut requests, connection);
            }
            rustix::net::send(&self.0, &requests, SendFlags::empty())?;
        }
        Ok(())
    }
}

fn write_request(out: &mut Vec<u8>, (client, destination): &(SocketAddr, SocketAddr)) {
    let start = out.len();
    let family = if client.is_ipv4() { AF_INET } else { AF_INET6 };
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&DELETE.to_ne_bytes());
    out.extend_from_slice(&NLM_F_REQUEST.to_ne_bytes());
    out.extend_from_slice(&[0; 8]);
    out.extend_from_slice(&[family, 0, 0, 0]);
    // The numbers are those of CTA_TUPLE_ORIG, CTA_TUPLE_*, CTA_IP_* and CTA_PROTO_*.
    write_nested(out, 1, |out| {
        write_nested(out, 1, |out| {
            write_address(out, 1, client.ip());
            write_address(out, 2, destination.ip());
        });
        write_nested(out, 2, |out| {
            write_attribute(out, 1, &[IPPROTO_TCP]);
            write_attribute(out, 2, &client.port().to_be_bytes());
            write_attribute(out, 3, &destination.port().to_be_bytes());
        });
    });
    let length = (out.len() - start) as u32;
    out[start..][..4].copy_from_slice(&length.to_ne_bytes());
}

fn write_address(out: &mut Vec<u8>, kind: u16, address: IpAddr) {
    match address {
        IpAddr::V4(address) => write_attribute(out, kind, &address.octets()),
        IpAddr::V6(address) => write_attribute(out, kind + 2, &address.octets()),
    }
}

fn write_nested(out: &mut Vec<u8>, kind: u16, write_content: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    write_attribute(out, kind | NESTED, &[]);
    write_content(out);
    let length = (out.len() - start) as u16;
    out[start..][..2].copy_from_slice(&length.to_ne_bytes());
}

fn write_attribute(out: &mut Vec<u8>, kind: u16, value: &[u8]) {
    out.extend_from_slice(&(4 + value.len() as u16).to_ne_bytes());
    out.extend_from_slice(&kind.to_ne_bytes());
    out.extend_from_slice(value);
    out.resize(out.len().next_multiple_of(4), 0);
}
