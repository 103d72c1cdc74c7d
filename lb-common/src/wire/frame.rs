//! The network and TCP header of a packet, and what they mean.

use crate::base::pod::bytes_of;
use crate::base::reason::Reason;
use crate::wire::checksum::{self, ChecksumForm, PartialChecksum, Sum};
use crate::wire::key::FlowKey;
use crate::wire::network::NetworkHeader;
use crate::wire::tcp::{Flags, TcpHeader, pseudo_sum};

/// A network header without options and the TCP header after it. Together with the Ethernet header,
/// this is all that is read or written in a TCP packet. TCP options come after it.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Headers<N> {
    /// IPv4 or IPv6.
    pub network: N,
    /// TCP.
    pub tcp: TcpHeader,
}

/// A TCP packet after parsing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Segment<A> {
    /// Addresses and ports.
    pub key: FlowKey<A>,
    /// TCP flags.
    pub flags: Flags,
    /// Sequence number of the first byte, in host order.
    pub sequence: u32,
    /// Acknowledgment number, in host order.
    pub acknowledgment: u32,
    /// Length of the packet on the wire. If the kernel divides it into several packets (GSO), the
    /// length of the longest one.
    pub length: u32,
    /// TTL (IPv4) or hop limit (IPv6).
    pub hops: u8,
    /// Length of the payload in bytes.
    pub payload: u32,
}

impl<N: NetworkHeader> Headers<N> {
    /// Length of both headers in bytes.
    pub const LENGTH: usize = size_of::<Self>();

    /// Checks that these are the headers of a complete TCP packet. `available` is the number of
    /// bytes from the network header on.
    ///
    /// # Errors
    /// The reason why the packet is passed to the host.
    #[inline(always)]
    pub fn check(&self, available: usize) -> Result<(), Reason> {
        self.network.carries_tcp()?;
        self.check_length(self.network.packet_length(), available)
    }

    /// Like [`Self::check`], but also accepts [BIG TCP](super::big_tcp) if `is_big`. Returns the
    /// length of the packet.
    ///
    /// # Errors
    /// The reason why the packet is passed to the host.
    #[inline(always)]
    pub fn checked_length(&self, available: usize, is_big: bool) -> Result<u32, Reason> {
        self.network.carries_tcp()?;
        let length = match is_big && self.network.lacks_length() {
            true => available as u32,
            false => self.network.packet_length(),
        };
        self.check_length(length, available).map(|()| length)
    }

    #[inline(always)]
    fn check_length(&self, packet: u32, available: usize) -> Result<(), Reason> {
        let header = self.tcp.length();
        if packet as usize > available
            || header < size_of::<TcpHeader>() as u16
            || packet < N::LENGTH as u32 + header as u32
        {
            return Err(Reason::Malformed);
        }
        Ok(())
    }

    /// Returns the packet's data after parsing.
    #[inline(always)]
    pub fn segment(&self) -> Segment<N::Address> {
        self.segment_with_length(self.network.packet_length())
    }

    /// Like [`Self::segment`], with the result of [`Self::checked_length`].
    #[inline(always)]
    pub fn segment_with_length(&self, length: u32) -> Segment<N::Address> {
        Segment {
            key: self.key(),
            flags: self.tcp.flags,
            sequence: self.tcp.sequence(),
            acknowledgment: self.tcp.acknowledgment(),
            length,
            hops: self.network.hops(),
            payload: length.wrapping_sub(u32::from(N::LENGTH + self.tcp.length())),
        }
    }

    /// Returns the addresses and ports.
    #[inline(always)]
    pub fn key(&self) -> FlowKey<N::Address> {
        FlowKey {
            source: self.network.source(),
            destination: self.network.destination(),
            source_port: self.tcp.source,
            destination_port: self.tcp.destination,
        }
    }

    /// Returns the length of the TCP header and the payload in bytes.
    #[inline(always)]
    pub fn tcp_length(&self) -> u16 {
        (self.network.packet_length() as u16).wrapping_sub(N::LENGTH)
    }

    /// Returns true if the TCP checksum is partial: the sender has left it to its NIC, and the
    /// field only contains the sum of the pseudo header.
    ///
    /// One in 65536 complete checksums looks like this by chance.
    #[inline(always)]
    pub fn has_partial_checksum(&self) -> bool {
        self.tcp.checksum == self.pseudo_sum()
    }

    /// Returns [`Self::has_partial_checksum`] for the headers as they were before their addresses
    /// changed by `address_delta`. The checksum field must not have changed yet.
    #[inline(always)]
    pub fn had_partial_checksum(&self, address_delta: u16) -> bool {
        checksum::plus(self.tcp.checksum, address_delta) == self.pseudo_sum()
    }

    #[inline(always)]
    fn pseudo_sum(&self) -> u16 {
        let (source, destination) = (self.network.source(), self.network.destination());
        pseudo_sum(source, destination, self.tcp_length()).fold()
    }

    /// Returns the form of the TCP checksum. The result is only `Partial` if `partial` says that
    /// the hook keeps partial checksums.
    #[inline(always)]
    pub fn checksum_form(&self, partial: PartialChecksum) -> ChecksumForm {
        match partial {
            PartialChecksum::Keep if self.has_partial_checksum() => ChecksumForm::Partial,
            PartialChecksum::Keep | PartialChecksum::Finish => ChecksumForm::Complete,
        }
    }

    /// Returns the one's complement sum over these headers, for an ICMP error that quotes them. It
    /// includes the TCP checksum that they will have on the wire.
    #[inline(always)]
    #[must_use]
    pub fn quoted_sum(&self, form: ChecksumForm) -> Sum {
        match form {
            ChecksumForm::Complete => checksum::sum(bytes_of(self)),
            // With the complete checksum, the sum over the TCP header will be the complement of the
            // pseudo header's sum, which is in the field now.
            ChecksumForm::Partial => {
                checksum::sum(bytes_of(&self.network)).add_u16(!self.tcp.checksum)
            }
        }
    }

    /// Returns the length of the payload in bytes.
    #[inline(always)]
    pub fn payload_length(&self) -> u16 {
        self.tcp_length().wrapping_sub(self.tcp.length())
    }
}
