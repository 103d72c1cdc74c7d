//! UDP datagrams built by the tests, with or without a tunnel header.

use std::net::{IpAddr, SocketAddr};

use lb_tests::lab::Namespace;
use lb_tests::lab::address::Family;
use rustix::net::{SendFlags, SocketType, ipproto, sendto, socket};

/// The source port and the destination port.
const PORTS: (u16, u16) = (7001, 7002);
const UDP: u8 = 17;
/// Protocol numbers of IPv4 and IPv6 in a tunnel.
const TUNNEL_PROTOCOLS: (u8, u8) = (4, 41);

/// An empty UDP datagram.
#[derive(Clone, Copy)]
pub struct Datagram {
    from: IpAddr,
    to: IpAddr,
}

impl Datagram {
    /// Creates a datagram between two addresses of the same family.
    pub fn new(from: IpAddr, to: IpAddr) -> Self {
        Self { from, to }
    }

    /// Returns the destination port.
    pub fn port(&self) -> u16 {
        PORTS.1
    }

    /// Returns the datagram as an IP packet. `error` is XORed into its checksum.
    pub fn packet(&self, error: u16) -> Vec<u8> {
        let mut udp = Vec::new();
        for word in [PORTS.0, PORTS.1, 8, self.checksum() ^ error] {
            udp.extend(word.to_be_bytes());
        }
        packet(self.from, self.to, UDP, &udp)
    }

    /// Returns the datagram inside an IP packet of the same family from `from` to `to`.
    pub fn tunnelled(&self, from: IpAddr, to: IpAddr) -> Vec<u8> {
        let protocol = if to.is_ipv4() {
            TUNNEL_PROTOCOLS.0
        } else {
            TUNNEL_PROTOCOLS.1
        };
        // The kernel only fills in the length and checksum of the outer header, so those of the
        // inner header are set here.
        let mut inner = self.packet(0);
        if to.is_ipv4() {
            let length = (inner.len() as u16).to_be_bytes();
            inner[2..4].copy_from_slice(&length);
            let sum = complement(sum_of_words(&inner[..20]));
            inner[10..12].copy_from_slice(&sum.to_be_bytes());
        }
        packet(from, to, protocol, &inner)
    }

    /// Returns the correct checksum, over the pseudo-header and the UDP header (RFC 768).
    fn checksum(&self) -> u16 {
        let addresses = match (self.from, self.to) {
            (IpAddr::V4(from), IpAddr::V4(to)) => {
                sum_of_words(&from.octets()) + sum_of_words(&to.octets())
            }
            (IpAddr::V6(from), IpAddr::V6(to)) => {
                sum_of_words(&from.octets()) + sum_of_words(&to.octets())
            }
            _ => panic!("{} and {} have different families", self.from, self.to),
        };
        let (from, to) = PORTS;
        complement(addresses + u32::from(UDP) + 8 + u32::from(from) + u32::from(to) + 8)
    }
}

/// Sends a packet through a raw socket in `namespace`. The kernel fills in the length and checksum
/// of an IPv4 header.
pub fn send(namespace: &Namespace, packet: &[u8], to: IpAddr) {
    let family = Family::of(to).address_family();
    namespace.enter(|| {
        let raw = socket(family, SocketType::RAW, Some(ipproto::RAW)).unwrap();
        sendto(&raw, packet, SendFlags::empty(), &SocketAddr::new(to, 0)).unwrap();
    });
}

fn packet(from: IpAddr, to: IpAddr, protocol: u8, payload: &[u8]) -> Vec<u8> {
    let mut packet = Vec::new();
    match (from, to) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            // Version, header length without options, and a TTL.
            packet.extend([0x45, 0, 0, 0, 0, 0, 0, 0, 64, protocol, 0, 0]);
            packet.extend(from.octets());
            packet.extend(to.octets());
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            packet.extend([0x60, 0, 0, 0, 0, payload.len() as u8, protocol, 64]);
            packet.extend(from.octets());
            packet.extend(to.octets());
        }
        _ => panic!("{from} and {to} have different families"),
    }
    packet.extend(payload);
    packet
}

fn sum_of_words(bytes: &[u8]) -> u32 {
    let pairs = bytes.as_chunks().0.iter();
    pairs.map(|&pair| u32::from(u16::from_be_bytes(pair))).sum()
}

/// Folds `sum` to 16 bits and returns its one's complement, as for an Internet checksum.
fn complement(mut sum: u32) -> u16 {
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}
