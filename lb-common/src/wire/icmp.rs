//! ICMP errors (RFC 792, RFC 4443) about TCP packets, with all headers that are read or written.

use crate::base::pod::bytes_of;
use crate::base::reason::Reason;
use crate::wire::addr::{Address as _, Port};
use crate::wire::checksum::{self, Sum};
use crate::wire::frame::Headers;
use crate::wire::key::FlowKey;
use crate::wire::network::NetworkHeader;
use crate::wire::tcp::TcpHeader;

/// The ICMP header in a packet. 16-bit fields are in network order.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct IcmpHeader {
    /// Type of the message.
    pub kind: u8,
    /// Code, which depends on the type.
    pub code: u8,
    /// Checksum over the message. With ICMPv6, also over a pseudo header.
    pub checksum: u16,
    /// The rest of the header, which depends on the type. In an error about a packet that is too
    /// big, it is the MTU. IPv6 uses both words for the MTU, and IPv4 only the second word.
    pub rest: [u16; 2],
}

/// The part of a TCP header that every error quotes (RFC 792).
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct QuotedTcp {
    /// Source port.
    pub source: Port,
    /// Destination port.
    pub destination: Port,
    pub(crate) sequence: [u16; 2],
}

/// An ICMP error with its network header, and the headers of the packet that it quotes.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct IcmpError<N> {
    /// Network header of the error.
    pub network: N,
    /// ICMP header of the error.
    pub icmp: IcmpHeader,
    /// Network header of the quoted packet.
    pub quoted: N,
    /// Ports of the quoted packet.
    pub tcp: QuotedTcp,
}

/// Headers of an ICMP error from the balancer. The quoted packet comes after them.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct IcmpErrorHeaders<N> {
    /// The network header.
    pub network: N,
    /// The ICMP header.
    pub icmp: IcmpHeader,
}

impl<N: NetworkHeader> IcmpErrorHeaders<N> {
    /// Returns the error for the sender of a packet with this `key`: only packets of up to `mtu`
    /// bytes can be forwarded. `quoted` is the sum over the packet's headers, which the error
    /// quotes after its own headers.
    #[inline(always)]
    pub fn too_big(key: &FlowKey<N::Address>, mtu: u16, quoted: Sum) -> Self {
        let length = (size_of::<IcmpHeader>() + size_of::<Headers<N>>()) as u16;
        let (kind, code) = N::TOO_BIG;
        let mut icmp = IcmpHeader {
            kind,
            code,
            rest: [0, mtu.to_be()],
            ..IcmpHeader::default()
        };
        let mut sum = quoted.add(checksum::sum(bytes_of(&icmp)));
        if N::ICMP_COVERS_ADDRESSES {
            let addresses = key.source.sum().add(key.destination.sum());
            let protocol = (N::ICMP as u16).to_be();
            sum = sum.add(addresses).add_u16(protocol).add_u16(length.to_be());
        }
        icmp.checksum = sum.checksum();
        Self {
            network: N::new(key.destination, key.source, N::ICMP, length),
            icmp,
        }
    }
}

const _: () = assert!(size_of::<QuotedTcp>() < size_of::<TcpHeader>());

impl<N: NetworkHeader> IcmpError<N> {
    /// Checks that this is an error about a TCP packet. `available` is the number of bytes from the
    /// network header on. An error that is not sent to the source of the quoted packet is forged.
    ///
    /// # Errors
    /// [`Reason::NotTcp`]: the packet is passed to the host.
    #[inline(always)]
    pub fn check(&self, available: usize) -> Result<(), Reason> {
        let packet = self.network.packet_length() as usize;
        if self.network.protocol() != N::ICMP
            || !N::is_icmp_error(self.icmp.kind)
            || packet > available
            || packet < size_of::<Self>()
            || self.quoted.carries_tcp().is_err()
            || self.quoted.source() != self.network.destination()
        {
            return Err(Reason::NotTcp);
        }
        Ok(())
    }

    /// Returns true if the error says that the destination is unreachable. With IPv4, a packet that
    /// is too big has the same type, but is not meant here.
    #[inline(always)]
    pub fn is_unreachable(&self) -> bool {
        self.icmp.kind == N::UNREACHABLE && (self.icmp.kind, self.icmp.code) != N::TOO_BIG
    }

    /// Returns the addresses and ports of the quoted packet.
    #[inline(always)]
    pub fn key(&self) -> FlowKey<N::Address> {
        FlowKey {
            source: self.quoted.source(),
            destination: self.quoted.destination(),
            source_port: self.tcp.source,
            destination_port: self.tcp.destination,
        }
    }
}
