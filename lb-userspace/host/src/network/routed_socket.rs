//! Sends complete IP packets by the host's routes, for destinations with an unknown next hop and for
//! servers on this host.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::net::{
    AddressFamily, SendFlags, SocketFlags, SocketType, ipproto, sendto, socket_with,
};

/// Sockets that send packets and receive none.
#[derive(Debug)]
pub struct RoutedSocket {
    v4: OwnedFd,
    /// `None` if the kernel has no IPv6.
    v6: Option<OwnedFd>,
}

impl RoutedSocket {
    /// Opens a raw socket for each address family.
    ///
    /// # Errors
    /// The system call fails, for example with EPERM without CAP_NET_RAW.
    pub fn open() -> io::Result<Self> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let open = |family| socket_with(family, SocketType::RAW, flags, Some(ipproto::RAW));
        let v6 = match open(AddressFamily::INET6) {
            Err(Errno::AFNOSUPPORT) => None,
            socket => Some(socket?),
        };
        let v4 = open(AddressFamily::INET)?;
        Ok(Self { v4, v6 })
    }

    /// Sends an IP packet, including its header, to `destination`. Does not block, because packets
    /// to neighbours that do not answer stay in the socket's buffer for seconds.
    ///
    /// # Errors
    /// There is no route, the host's firewall rejects the packet, or the buffer is full
    /// ([`io::ErrorKind::WouldBlock`]).
    pub fn send(&self, destination: IpAddr, packet: &[u8]) -> io::Result<()> {
        let socket = match destination {
            IpAddr::V4(_) => &self.v4,
            IpAddr::V6(_) => self.v6.as_ref().ok_or(Errno::AFNOSUPPORT)?,
        };
        let destination = SocketAddr::new(destination, 0);
        match sendto(socket, packet, SendFlags::empty(), &destination) {
            Ok(_) => Ok(()),
            Err(Errno::NOBUFS) => Err(io::ErrorKind::WouldBlock.into()),
            Err(error) => Err(error.into()),
        }
    }
}
