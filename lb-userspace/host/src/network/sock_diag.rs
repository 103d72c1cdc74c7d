//! The netlink protocol sock_diag, with which `ss` lists the sockets of a host.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsRawFd as _, OwnedFd, RawFd};
use std::path::Path;
use std::{fs, io};

use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, recv, send};
use rtnetlink::packet_core::{NLM_F_DUMP, NLM_F_REQUEST};
use rustix::net::{AddressFamily, Protocol, SocketFlags, SocketType, netlink, socket_with};

/// The request for sockets.
pub const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// IPv4, in a request.
pub const AF_INET: u8 = 2;
/// IPv6, in a request.
pub const AF_INET6: u8 = 10;
/// TCP, in a request.
pub const IPPROTO_TCP: u8 = 6;
/// Size of `struct inet_diag_sockid`.
pub const SOCKET_ID_LENGTH: usize = 48;

/// Size of `struct nlmsghdr`.
const HEADER_LENGTH: usize = 16;
/// The offset of the inode in `struct inet_diag_msg`.
const INODE: usize = 68;
/// The state TCP_LISTEN, as a filter for requests.
const LISTENING: u32 = 1 << 10;
/// The state TCP_ESTABLISHED, as a filter for requests.
const ESTABLISHED: u32 = 1 << 1;

/// A netlink socket for sock_diag.
#[derive(Debug)]
pub struct DiagSocket(OwnedFd);

impl DiagSocket {
    /// Opens a socket in the network namespace of the calling thread.
    pub fn open() -> io::Result<Self> {
        Self::with_protocol(netlink::SOCK_DIAG)
    }

    /// Opens a socket for another protocol of netlink, whose messages have the same header.
    pub(super) fn with_protocol(protocol: Protocol) -> io::Result<Self> {
        let fd = socket_with(
            AddressFamily::NETLINK,
            SocketType::RAW,
            SocketFlags::CLOEXEC,
            Some(protocol),
        )?;
        Ok(Self(fd))
    }

    /// Returns the number of the socket.
    pub fn raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }

    /// Returns the addresses on which sockets of this `protocol` listen. For `/proc/net/tcp`, the kernel
    /// would also read its table of connections, which takes milliseconds even if it is empty.
    pub fn listeners(&self, protocol: u8) -> io::Result<Vec<SocketAddr>> {
        self.find_listeners(protocol, |_| true)
    }

    /// Returns the addresses of the TCP listeners that a process has open.
    pub fn listeners_of(&self, pid: u32) -> io::Result<Vec<SocketAddr>> {
        let mut files = BTreeSet::new();
        for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
            match fs::read_link(entry?.path()) {
                Ok(target) => drop(files.insert(target)),
                // The process has closed the file meanwhile.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        self.find_listeners(IPPROTO_TCP, |inode| {
            files.contains(Path::new(&format!("socket:[{inode}]")))
        })
    }

    /// Returns the local and the remote address of each established TCP connection.
    pub fn connections(&self) -> io::Result<Vec<[SocketAddr; 2]>> {
        self.find_sockets(IPPROTO_TCP, ESTABLISHED, |_| true)
    }

    fn find_listeners(
        &self,
        protocol: u8,
        has_inode: impl Fn(u32) -> bool,
    ) -> io::Result<Vec<SocketAddr>> {
        let sockets = self.find_sockets(protocol, LISTENING, has_inode)?;
        Ok(sockets.into_iter().map(|[local, _]| local).collect())
    }

    fn find_sockets(
        &self,
        protocol: u8,
        states: u32,
        has_inode: impl Fn(u32) -> bool,
    ) -> io::Result<Vec<[SocketAddr; 2]>> {
        let mut sockets = Vec::new();
        for family in [AF_INET, AF_INET6] {
            let mut body = vec![family, protocol, 0, 0];
            body.extend(states.to_ne_bytes());
            body.extend([0; SOCKET_ID_LENGTH]);
            self.send_message(SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, &body)?;
            self.read_responses(|message| {
                if u32_at(message, INODE).is_some_and(&has_inode) {
                    sockets.extend(parse_addresses(message));
                }
            })?;
        }
        Ok(sockets)
    }

    /// Sends a request with this `body`.
    pub fn send_message(&self, kind: u16, flags: u16, body: &[u8]) -> io::Result<()> {
        let mut message = Vec::with_capacity(HEADER_LENGTH + body.len());
        message.extend(((HEADER_LENGTH + body.len()) as u32).to_ne_bytes());
        message.extend(kind.to_ne_bytes());
        message.extend((flags | NLM_F_REQUEST).to_ne_bytes());
        message.extend([0; 8]);
        message.extend(body);
        send(self.0.as_raw_fd(), &message, MsgFlags::empty())?;
        Ok(())
    }

    /// Calls `visit` for each message until the end of the response.
    pub fn read_responses(&self, mut visit: impl FnMut(&[u8])) -> io::Result<()> {
        let mut buffer = vec![0; 1 << 16];
        loop {
            let length = match recv(self.0.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
                Err(Errno::EINTR) => continue,
                length => length?,
            };
            let mut rest = buffer.get(..length).unwrap_or_default();
            while let (Some(length), Some(kind)) = (u32_at(rest, 0), u16_at(rest, 4)) {
                let length = length as usize;
                let body = rest
                    .get(HEADER_LENGTH..length)
                    .ok_or(io::ErrorKind::InvalidData)?;
                match i32::from(kind) {
                    // A listing that has failed also ends with NLMSG_DONE, which then contains the
                    // error code.
                    libc::NLMSG_DONE | libc::NLMSG_ERROR => {
                        return match u32_at(body, 0).unwrap_or_default() as i32 {
                            0 => Ok(()),
                            error => Err(io::Error::from_raw_os_error(-error)),
                        };
                    }
                    _ => visit(body),
                }
                rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
            }
        }
    }
}

/// Returns the local and the remote address in a `struct inet_diag_msg`.
pub fn parse_addresses(message: &[u8]) -> Option<[SocketAddr; 2]> {
    let address = |port_offset, offset: usize| {
        let octets: [u8; 16] = *message.get(offset..)?.first_chunk()?;
        let [a, b, c, d, ..] = octets;
        let ip = match *message.first()? {
            AF_INET => IpAddr::from([a, b, c, d]),
            _ => Ipv6Addr::from(octets).to_canonical(),
        };
        Some(SocketAddr::new(
            ip,
            u16::from_be(u16_at(message, port_offset)?),
        ))
    };
    Some([address(4, 8)?, address(6, 24)?])
}

/// Returns a number of a message.
pub fn u16_at(bytes: &[u8], offset: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(
        bytes.get(offset..offset + 2)?.try_into().ok()?,
    ))
}

/// Returns a number of a message.
pub fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(
        bytes.get(offset..offset + 4)?.try_into().ok()?,
    ))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn the_listeners_of_both_families_are_found() {
        // A host may have no IPv6.
        let listeners = ["127.0.0.1:0", "[::1]:0"].map(TcpListener::bind);
        assert!(listeners[0].is_ok());
        let found = DiagSocket::open().unwrap().listeners(IPPROTO_TCP).unwrap();
        for listener in listeners.iter().flatten() {
            assert!(found.contains(&listener.local_addr().unwrap()));
        }
    }

    #[test]
    fn a_failed_listing_is_an_error_and_not_an_empty_list() {
        const EXPERIMENTAL_PROTOCOL: u8 = 253;
        let result = DiagSocket::open().unwrap().listeners(EXPERIMENTAL_PROTOCOL);
        assert_eq!(result.unwrap_err().raw_os_error(), Some(libc::ENOENT));
    }
}
