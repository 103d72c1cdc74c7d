//! BIG TCP: Linux can merge segments into a socket buffer that is too long for the length field of
//! its network header. The field is then 0. Such a packet never appears on a wire.
//!
//! With IPv6, older kernels also insert a hop-by-hop header with the length (RFC 2675), and need it
//! for as long as the packet is on this host. It is moved in front of the IPv6 header while the packet
//! is processed, so that all other code finds the TCP header in its usual place.

use network_types::ip::IpProto;

use crate::wire::ipv6::Ipv6Header;
use crate::wire::network::TCP;

/// Returns true if a packet of this `length` may be too long for its length field.
#[inline(always)]
#[must_use]
pub const fn is_big(length: usize) -> bool {
    length > u16::MAX as usize
}

/// A hop-by-hop header with only the jumbo payload option.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub struct JumboOption {
    /// Next header, length of this header, type of the option, length of the option.
    start: [u8; 4],
    payload_length: [u16; 2],
}

/// The network headers of a jumbogram.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub struct Jumbogram {
    network: Ipv6Header,
    option: JumboOption,
}

/// The network headers of a jumbogram while it is processed.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub struct SwappedJumbogram {
    option: JumboOption,
    network: Ipv6Header,
}

impl Jumbogram {
    /// Returns true if these are the headers that Linux creates for BIG TCP.
    #[inline(always)]
    #[must_use]
    pub fn is_big_tcp(&self) -> bool {
        const JUMBO_PAYLOAD: u8 = 0xc2;
        self.network.payload_length == 0
            && self.network.next_header == IpProto::HopOpt as u8
            && matches!(self.option.start, [TCP, 0, JUMBO_PAYLOAD, 4])
    }

    /// Returns the headers with the option in front.
    #[inline(always)]
    #[must_use]
    pub fn swap(self) -> SwappedJumbogram {
        let Self {
            mut network,
            option,
        } = self;
        network.next_header = TCP;
        SwappedJumbogram { option, network }
    }
}

impl SwappedJumbogram {
    /// Undoes [`Jumbogram::swap`].
    #[inline(always)]
    #[must_use]
    pub fn restore(self) -> Jumbogram {
        let Self {
            mut network,
            option,
        } = self;
        network.next_header = IpProto::HopOpt as u8;
        Jumbogram { network, option }
    }
}
