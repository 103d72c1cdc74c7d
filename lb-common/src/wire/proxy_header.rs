//! Headers of the PROXY protocol, which give a server the address of its client.
//!
//! The specification is `doc/proxy-protocol.txt` of HAProxy. The kernel program and the agent write
//! headers with the same code.

mod received;
mod text;

use core::net::{IpAddr, Ipv6Addr, SocketAddr};

pub use received::{ParseError, Received, parse};

use crate::base::pod::{bytes_of, bytes_of_mut, load_word, store_word};
use crate::wire::addr::{Address, Ipv4, Ipv6, Port};
use crate::wire::checksum::Sum;
use crate::wire::frame::Headers;
use crate::wire::key::FlowKey;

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

impl Version {
    /// Returns the version with this number, or `None` for any other number.
    #[inline(always)]
    pub const fn from_number(number: u8) -> Option<Self> {
        match number {
            1 => Some(Self::V1),
            2 => Some(Self::V2),
            _ => None,
        }
    }
}

/// A header to send.
#[repr(C, align(8))]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    /// The header, and zeros after it.
    words: [u16; Self::CAPACITY / 2],
    length: u32,
}

impl Header {
    /// Length of the longest header in bytes: version 1 with IPv6 addresses.
    pub const LENGTH_MAX: usize = 104;
    /// A power of two, so that a mask shows the verifier that an offset is valid.
    const CAPACITY: usize = Self::LENGTH_MAX.next_power_of_two();

    /// No bytes.
    pub const EMPTY: Self = Self {
        words: [0; Self::CAPACITY / 2],
        length: 0,
    };

    /// Returns the header for a connection from `client` to `destination`. It names IPv4 addresses
    /// if both are IPv4 or IPv4-mapped, and IPv6 addresses otherwise.
    pub fn new(version: Version, client: SocketAddr, destination: SocketAddr) -> Self {
        fn key<A>([source, destination]: [A; 2], [from, to]: [u16; 2]) -> FlowKey<A> {
            FlowKey {
                source,
                destination,
                source_port: Port::new(from),
                destination_port: Port::new(to),
            }
        }
        let mut header = Self::EMPTY;
        let ports = [client.port(), destination.port()];
        match [client, destination].map(|address| address.ip().to_canonical()) {
            [IpAddr::V4(from), IpAddr::V4(to)] => {
                header.write(version, &key([from, to].map(Ipv4::from), ports));
            }
            both => header.write(version, &key(both.map(to_ipv6).map(Ipv6::from), ports)),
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
        &bytes_of(&self.words)[..self.length as usize]
    }

    /// Returns the length in bytes.
    #[inline(always)]
    pub const fn length(&self) -> u32 {
        self.length
    }

    /// Returns the one's complement sum over the header.
    #[inline(always)]
    pub fn sum(&self) -> Sum {
        let words = self.words.iter().take(Self::LENGTH_MAX / 2);
        words.fold(Sum::default(), |sum, &word| sum.add_u16(word))
    }

    /// Copies the header to a packet, with zeros after it.
    #[inline(always)]
    pub fn copy_to(&self, to: &mut [u16; Self::LENGTH_MAX / 2]) {
        macro_rules! copy_words {
            ($($offset:literal)+) => {
                $(store_word::<$offset, _>(to, load_word::<$offset, _>(&self.words));)+
            };
        }
        copy_words!(0 4 8 12 16 20 24 28 32 36 40 44 48 52 56 60 64 68 72 76 80 84 88 92 96 100);
    }

    /// Replaces this header by the one for a client whose packets have this `key`. This works in
    /// place, because the kernel's stack has no room for a header.
    #[inline(always)]
    pub fn write<A: Address>(&mut self, version: Version, key: &FlowKey<A>) {
        *self = Self::EMPTY;
        match version {
            Version::V1 => self.push_line(key),
            Version::V2 => self.push_block(key),
        }
    }

    #[inline(always)]
    fn push_block<A: Address>(&mut self, key: &FlowKey<A>) {
        let family = if size_of::<A>() == size_of::<Ipv4>() {
            TCP4
        } else {
            TCP6
        };
        self.push(SIGNATURE_V2);
        self.push(&[PROXY, family, 0, size_of::<FlowKey<A>>() as u8]);
        for address in [key.source, key.destination] {
            let Ipv6([a, b, c, d]) = address.mapped();
            if family == TCP6 {
                self.push(&a.to_ne_bytes());
                self.push(&b.to_ne_bytes());
                self.push(&c.to_ne_bytes());
            }
            self.push(&d.to_ne_bytes());
        }
        self.push(&key.source_port.0.to_ne_bytes());
        self.push(&key.destination_port.0.to_ne_bytes());
    }

    #[inline(always)]
    fn push(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            self.push_times(byte, 1);
        }
    }

    /// Appends `byte` 0 or 1 `times`. With 0, the next byte overwrites it.
    #[inline(always)]
    fn push_times(&mut self, byte: u8, times: u32) {
        let offset = self.length as usize % Self::CAPACITY;
        if let Some(place) = bytes_of_mut(&mut self.words).get_mut(offset) {
            *place = byte;
        }
        self.length = self.length.wrapping_add(times);
    }
}

/// A segment with room for the longest header. The kernel's verifier needs a constant length for
/// each access to a packet, so a packet first grows to this size, and is truncated afterwards.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub struct HeaderSegment<N> {
    pub(crate) headers: Headers<N>,
    pub(crate) options: [[u16; 2]; 3],
    pub(crate) payload: [u16; Header::LENGTH_MAX / 2],
}

const fn to_ipv6(address: IpAddr) -> Ipv6Addr {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    }
}

#[cfg(test)]
mod tests;
