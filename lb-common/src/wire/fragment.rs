//! Fragments of TCP packets (RFC 791, 2.3; RFC 8200, 4.5).

use crate::wire::addr::{Address, Ipv6};
use crate::wire::network::NetworkHeader;

/// The headers of a fragment, and the start of its data as a `T`.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub struct FragmentHeaders<N: NetworkHeader, T = [u16; 0]> {
    /// IPv4 or IPv6.
    pub network: N,
    /// The fragment header of IPv6. Empty with IPv4.
    pub extension: N::FragmentExtension,
    /// The start of the data. Only the first fragment of a packet has the TCP header here.
    pub data: T,
}

/// A fragment after parsing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fragment<A> {
    /// The packet that the fragment is a part of.
    pub key: FragmentKey<A>,
    /// True if the fragment has the offset 0.
    pub is_first: bool,
}

/// The key of FRAGMENTS: the fields that are equal in all fragments of a packet.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct FragmentKey<A> {
    /// Source address.
    pub source: A,
    /// Destination address.
    pub destination: A,
    /// The field "identification", in network order.
    pub identification: u32,
}

impl<A: Address> FragmentKey<A> {
    /// Returns the key with IPv6 addresses, because both families share the map.
    #[inline(always)]
    pub fn mapped(&self) -> FragmentKey<Ipv6> {
        FragmentKey {
            source: self.source.mapped(),
            destination: self.destination.mapped(),
            identification: self.identification,
        }
    }
}
