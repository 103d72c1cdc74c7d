//! Sends packets with any source address to this host's own network stack.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd as _, OwnedFd};

use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrStorage, sendto, socket,
};

/// A socket for each address family. They receive nothing.
#[derive(Debug)]
pub struct HostSocket {
    v4: OwnedFd,
    /// This is `None` if the kernel does not support IPv6.
    v6: Option<OwnedFd>,
}

impl HostSocket {
    /// Opens the sockets.
    ///
    /// # Errors
    /// The system call fails, for example with EPERM without CAP_NET_RAW.
    pub fn open() -> io::Result<Self> {
        // With `IPPROTO_RAW`, the caller supplies the IP header.
        let open = |family| {
            let protocol = SockProtocol::Raw;
            socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)
        };
        Ok(Self {
            v4: open(AddressFamily::Inet)?,
            v6: open(AddressFamily::Inet6).ok(),
        })
    }

    /// Sends an IP packet, including its header, to `address`, which belongs to this host.
    ///
    /// # Errors
    /// The system call fails. The packet was not sent.
    pub fn send(&self, address: IpAddr, packet: &[u8]) -> io::Result<()> {
        let socket = match address {
            IpAddr::V4(_) => &self.v4,
            IpAddr::V6(_) => self.v6.as_ref().ok_or(io::ErrorKind::Unsupported)?,
        };
        let address = SockaddrStorage::from(SocketAddr::new(address, 0));
        sendto(socket.as_raw_fd(), packet, &address, MsgFlags::empty())?;
        Ok(())
    }
}
