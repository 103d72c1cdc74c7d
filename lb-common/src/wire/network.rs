//! The common interface of IPv4 and IPv6 headers.

use crate::base::pod::Pod;
use crate::base::reason::Reason;
use crate::wire::addr::Address;
use crate::wire::fragment::Fragment;

/// A network header without options in a packet.
pub trait NetworkHeader: Pod + Default + 'static {
    /// The type of its addresses.
    type Address: Address<Header = Self>;

    /// The header that follows this header in a fragment.
    type FragmentExtension: Pod + core::fmt::Debug;

    /// Ethernet type of packets with this header, in network order.
    const ETHER_TYPE: u16;

    /// Length of the header in bytes.
    const LENGTH: u16;

    /// Protocol number of a packet of this family inside of another one (tunnel).
    const ENCAPSULATION_PROTOCOL: u8;

    /// Type and code of the ICMP error about a packet that is too big.
    const TOO_BIG: (u8, u8);

    /// ICMP type of the error "destination unreachable".
    const UNREACHABLE: u8;

    /// Protocol number of ICMP.
    const ICMP: u8;

    /// Whether the ICMP checksum covers addresses: those of the error itself, in a pseudo header,
    /// and those of the quoted packet, which has no header checksum to compensate for them.
    const ICMP_COVERS_ADDRESSES: bool;

    /// Change of the sum over the whole header when the TTL is decremented.
    const HOP_DELTA: u16;

    /// Returns true if this type of ICMP message is an error.
    fn is_icmp_error(kind: u8) -> bool;

    /// Checks that a complete TCP packet comes directly after this header.
    ///
    /// # Errors
    /// The reason why the packet is passed to the host.
    fn carries_tcp(&self) -> Result<(), Reason>;

    /// Parses a header for which [`Self::carries_tcp`] returns [`Reason::Fragment`]. Returns `None`
    /// if the fragmented packet is not TCP.
    fn tcp_fragment(&self, extension: &Self::FragmentExtension) -> Option<Fragment<Self::Address>>;

    /// Returns the length of the packet in bytes, including this header. This is the value in the
    /// header, which may be wrong.
    fn packet_length(&self) -> u32;

    /// Returns true if the length field is 0, as with [BIG TCP](super::big_tcp).
    fn lacks_length(&self) -> bool;

    /// Returns the protocol number of the payload.
    fn protocol(&self) -> u8;

    /// Returns the source address.
    fn source(&self) -> Self::Address;

    /// Returns the destination address.
    fn destination(&self) -> Self::Address;

    /// Returns the TTL or hop limit.
    fn hops(&self) -> u8;

    /// Replaces both addresses. `delta` is the checksum delta for this.
    fn rewrite_addresses(&mut self, source: Self::Address, destination: Self::Address, delta: u16);

    /// Like [`Self::rewrite_addresses`], and also decrements the TTL.
    fn forward(&mut self, source: Self::Address, destination: Self::Address, delta: u16);

    /// Creates the header of a new packet with `payload` bytes of `protocol`.
    fn new(source: Self::Address, destination: Self::Address, protocol: u8, payload: u16) -> Self;

    /// Creates the outer header for this packet in a tunnel. It has the packet's DSCP and ECN, so that
    /// the network treats both alike (RFC 2983, RFC 6040).
    fn outer(&self, source: Self::Address, destination: Self::Address) -> Self;
}

/// TTL of packets that the balancer creates (recommended by RFC 1700).
pub const DEFAULT_TTL: u8 = 64;
/// Protocol number of TCP.
pub const TCP: u8 = network_types::ip::IpProto::Tcp as u8;
