//! Headers of the PROXY protocol, which give a server the address of its client.
//!
//! The specification is `doc/proxy-protocol.txt` of HAProxy.

mod received;

use core::fmt::{self, Write as _};
use core::net::{IpAddr, Ipv6Addr, SocketAddr};

pub use received::{ParseError, Received, parse};

/// The first bytes of a header of version 1.
const SIGNATURE_V1: &[u8] = b"PROXY ";
/// The first bytes of a header of version 2.
const SIGNATURE_V2: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
/// Version 2, for a connection that the sender has opened for itself.
const LOCAL: u8 = 0x20;
/// Version 2, for the connection of a client.
const PROXY: u8 = 0x21;
/// TCP over IPv4.
const TCP4: u8 = 0x11;
/// TCP over IPv6.
const TCP6: u8 = 0x21;

/// A version of the PROXY protocol.
#[repr(u8)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Version {
    /// A line of text.
    V1 = 1,
    /// The binary format.
    V2 = 2,
}

/// A header to send.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    bytes: [u8; 128],
    length: usize,
}

impl Header {
    const EMPTY: Self = Self {
        bytes: [0; 128],
        length: 0,
    };

    /// Returns the header for a connection from `client` to `destination`. It names IPv4 addresses
    /// if both are IPv4 or IPv4-mapped, and IPv6 addresses otherwise.
    pub fn new(version: Version, client: SocketAddr, destination: SocketAddr) -> Self {
        let mut header = Self::EMPTY;
        let ports = [client.port(), destination.port()];
        match (client.ip().to_canonical(), destination.ip().to_canonical()) {
            (IpAddr::V4(from), IpAddr::V4(to)) if version == Version::V1 => {
                _ = write!(
                    header,
                    "PROXY TCP4 {from} {to} {} {}\r\n",
                    ports[0], ports[1]
                );
            }
            (from, to) if version == Version::V1 => {
                let (from, to) = (to_ipv6(from), to_ipv6(to));
                _ = write!(
                    header,
                    "PROXY TCP6 {from} {to} {} {}\r\n",
                    ports[0], ports[1]
                );
            }
            (IpAddr::V4(from), IpAddr::V4(to)) => {
                header.push_v2(TCP4, &from.octets(), &to.octets(), ports)
            }
            (from, to) => {
                header.push_v2(TCP6, &to_ipv6(from).octets(), &to_ipv6(to).octets(), ports)
            }
        }
        header
    }

    /// Returns the header for a health check from `local` to `server`, as HAProxy sends it: version
    /// 1 names these addresses, and version 2 has the command LOCAL.
    pub fn for_check(version: Version, local: SocketAddr, server: SocketAddr) -> Self {
        if version == Version::V1 {
            return Self::new(version, local, server);
        }
        let mut header = Self::EMPTY;
        header.push(SIGNATURE_V2);
        header.push(&[LOCAL, 0, 0, 0]);
        header
    }

    /// Returns the bytes to send.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.length]
    }

    fn push(&mut self, bytes: &[u8]) {
        self.bytes[self.length..][..bytes.len()].copy_from_slice(bytes);
        self.length += bytes.len();
    }

    fn push_v2(&mut self, family: u8, from: &[u8], to: &[u8], ports: [u16; 2]) {
        self.push(SIGNATURE_V2);
        self.push(&[PROXY, family, 0, 2 * from.len() as u8 + 4]);
        self.push(from);
        self.push(to);
        self.push(ports.map(u16::to_be_bytes).as_flattened());
    }
}

impl fmt::Write for Header {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.push(text.as_bytes());
        Ok(())
    }
}

const fn to_ipv6(address: IpAddr) -> Ipv6Addr {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    }
}

#[cfg(test)]
mod tests;
