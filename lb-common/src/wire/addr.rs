//! Addresses and ports in network byte order.
//!
//! Each value is a native integer that holds the bytes in network order. So values can be compared,
//! hashed, stored and summed without a conversion. Only this file converts them. Code that is
//! generic over [`Address`] works for IPv4 and IPv6.

use core::fmt;
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::base::hash::mix;
use crate::base::pod::join;
use crate::wire::checksum::Sum;
use crate::wire::ipv4::Ipv4Header;
use crate::wire::ipv6::Ipv6Header;
use crate::wire::key::FlowKey;
use crate::wire::network::NetworkHeader;

/// An IPv4 or IPv6 address.
pub trait Address:
    Copy + Eq + Ord + Default + core::hash::Hash + fmt::Debug + Into<IpAddr> + 'static
{
    /// The network header of this address family.
    type Header: NetworkHeader<Address = Self>;

    /// A key as 64-bit words. The upper half of the last word is 0.
    type KeyWords: Copy + Default + AsRef<[u64]> + AsMut<[u64]>;

    /// Returns the words of `key`.
    fn key_words(key: &FlowKey<Self>) -> Self::KeyWords;

    /// Returns the one's complement sum of the address's 16-bit words (RFC 1071).
    fn sum(self) -> Sum;

    /// Returns `hash` with the address mixed in.
    fn hash_into(self, hash: u32) -> u32;

    /// Returns the address as IPv6. An IPv4 address is mapped (RFC 4291, 2.5.5.2).
    fn mapped(self) -> Ipv6;

    /// Returns true for 127.0.0.0/8 and ::1.
    fn is_loopback(self) -> bool;
}

#[inline(always)]
const fn join_words(low: u32, high: u32) -> u64 {
    low as u64 | (high as u64) << 32
}

#[inline(always)]
const fn port_word<A>(key: &FlowKey<A>) -> u64 {
    join([key.source_port.0, key.destination_port.0]) as u64
}

/// An IPv4 address in network order.
#[repr(transparent)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Ipv4(pub u32);

impl Address for Ipv4 {
    type Header = Ipv4Header;
    type KeyWords = [u64; 2];

    #[inline(always)]
    fn key_words(key: &FlowKey<Self>) -> [u64; 2] {
        [join_words(key.source.0, key.destination.0), port_word(key)]
    }

    #[inline(always)]
    fn sum(self) -> Sum {
        Sum::default().add_u32(self.0)
    }

    #[inline(always)]
    fn hash_into(self, hash: u32) -> u32 {
        mix(hash, self.0)
    }

    #[inline(always)]
    fn is_loopback(self) -> bool {
        self.0.to_ne_bytes()[0] == 127
    }

    #[inline(always)]
    fn mapped(self) -> Ipv6 {
        Ipv6([0, 0, 0xffff_u32.to_be(), self.0])
    }
}

impl From<Ipv4Addr> for Ipv4 {
    fn from(address: Ipv4Addr) -> Self {
        Self(u32::from_ne_bytes(address.octets()))
    }
}

impl From<Ipv4> for Ipv4Addr {
    fn from(address: Ipv4) -> Self {
        Self::from(address.0.to_ne_bytes())
    }
}

impl From<Ipv4> for IpAddr {
    fn from(address: Ipv4) -> Self {
        Self::V4(address.into())
    }
}

impl fmt::Debug for Ipv4 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", Ipv4Addr::from(*self))
    }
}

/// An IPv6 address in network order.
#[repr(transparent)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Ipv6(pub [u32; 4]);

impl Ipv6 {
    /// Returns the IPv4 address that is mapped into this address, if there is one.
    #[inline(always)]
    pub const fn to_mapped_ipv4(self) -> Option<Ipv4> {
        match self.0 {
            [0, 0, marker, address] if marker == 0xffff_u32.to_be() => Some(Ipv4(address)),
            _ => None,
        }
    }
}

impl Address for Ipv6 {
    type Header = Ipv6Header;
    type KeyWords = [u64; 5];

    #[inline(always)]
    fn key_words(key: &FlowKey<Self>) -> [u64; 5] {
        let ([a, b, c, d], [e, f, g, h]) = (key.source.0, key.destination.0);
        [
            join_words(a, b),
            join_words(c, d),
            join_words(e, f),
            join_words(g, h),
            port_word(key),
        ]
    }

    #[inline(always)]
    fn sum(self) -> Sum {
        let [a, b, c, d] = self.0;
        Sum::default().add_u32(a).add_u32(b).add_u32(c).add_u32(d)
    }

    #[inline(always)]
    fn hash_into(self, hash: u32) -> u32 {
        let [a, b, c, d] = self.0;
        mix(mix(mix(mix(hash, a), b), c), d)
    }

    #[inline(always)]
    fn is_loopback(self) -> bool {
        let [a, b, c, d] = self.0;
        // One comparison, because each branch costs the verifier a path.
        a | b | c | (d ^ 1_u32.to_be()) == 0
    }

    #[inline(always)]
    fn mapped(self) -> Ipv6 {
        self
    }
}

impl From<Ipv6Addr> for Ipv6 {
    fn from(address: Ipv6Addr) -> Self {
        let bytes = address.octets();
        let word = |offset: usize| {
            u32::from_ne_bytes([
                bytes[offset],
                bytes[offset + 1],
                bytes[offset + 2],
                bytes[offset + 3],
            ])
        };
        Self([word(0), word(4), word(8), word(12)])
    }
}

impl From<Ipv6> for Ipv6Addr {
    fn from(Ipv6(words): Ipv6) -> Self {
        let mut bytes = [0; 16];
        bytes.copy_from_slice(words.map(u32::to_ne_bytes).as_flattened());
        Self::from(bytes)
    }
}

impl From<Ipv6> for IpAddr {
    fn from(address: Ipv6) -> Self {
        Self::V6(address.into())
    }
}

impl fmt::Debug for Ipv6 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", Ipv6Addr::from(*self))
    }
}

/// A TCP port in network order.
#[repr(transparent)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Port(pub u16);

impl Port {
    /// Creates a port from a number in host order.
    #[inline(always)]
    pub const fn new(number: u16) -> Self {
        Self(number.to_be())
    }

    /// Returns the port number in host order.
    #[inline(always)]
    pub const fn number(self) -> u16 {
        u16::from_be(self.0)
    }
}

impl fmt::Debug for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.number())
    }
}

/// An Ethernet address. It consists of 16-bit words, because a packet is only guaranteed to
/// begin at an even address.
#[repr(transparent)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Mac(pub [u16; 3]);

impl Mac {
    /// Returns the address as a key of MACS.
    #[inline(always)]
    #[must_use]
    pub const fn key(self) -> u64 {
        let Self([ab, cd, ef]) = self;
        ab as u64 | (cd as u64) << 16 | (ef as u64) << 32
    }

    /// The reverse of [`Self::key`].
    #[inline(always)]
    #[must_use]
    pub const fn from_key(key: u64) -> Self {
        Self([key as u16, (key >> 16) as u16, (key >> 32) as u16])
    }
}

impl From<[u8; 6]> for Mac {
    fn from([a, b, c, d, e, f]: [u8; 6]) -> Self {
        Self([
            u16::from_ne_bytes([a, b]),
            u16::from_ne_bytes([c, d]),
            u16::from_ne_bytes([e, f]),
        ])
    }
}

impl From<Mac> for [u8; 6] {
    fn from(Mac([ab, cd, ef]): Mac) -> Self {
        let ([a, b], [c, d], [e, f]) = (ab.to_ne_bytes(), cd.to_ne_bytes(), ef.to_ne_bytes());
        [a, b, c, d, e, f]
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, f] = <[u8; 6]>::from(*self);
        write!(out, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{f:02x}")
    }
}

impl fmt::Debug for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
