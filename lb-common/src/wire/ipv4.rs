//! The IPv4 header without options.

use core::mem::offset_of;

use network_types::ip::{IpProto, Ipv4Hdr};

use crate::base::pod::{join, load_word, split, store_word};
use crate::base::reason::Reason;
use crate::wire::addr::Ipv4;
use crate::wire::checksum::{self, Sum};
use crate::wire::eth::EthernetHeader;
use crate::wire::fragment::{Fragment, FragmentKey};
use crate::wire::network::{DEFAULT_TTL, NetworkHeader, TCP};

/// The IPv4 header in a packet. 16-bit fields are in network order.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Ipv4Header {
    /// Version 4, and the header length in 32-bit words.
    pub version_length: u8,
    /// DSCP and ECN.
    pub traffic_class: u8,
    /// Length of header and payload in bytes.
    pub total_length: u16,
    /// Identification.
    pub identification: u16,
    /// Flags and fragment offset.
    pub fragment: u16,
    /// Time to live.
    pub ttl: u8,
    /// Protocol of the payload.
    pub protocol: u8,
    /// The header's checksum.
    pub checksum: u16,
    pub(crate) source: [u16; 2],
    pub(crate) destination: [u16; 2],
}

const SOURCE: usize = offset_of!(Ipv4Header, source);
const DESTINATION: usize = offset_of!(Ipv4Header, destination);

/// Change of the header checksum when the TTL is decremented. It does not depend on the previous
/// TTL.
const TTL_DELTA: u16 = !u16::from_ne_bytes([1, 0]);

impl Ipv4Header {
    /// Value of `version_length` in a header without options.
    pub const PLAIN: u8 = 0x45;
    /// Bits of `fragment` that are only set in fragments: more fragments follow, or the offset.
    pub const FRAGMENTED: u16 = 0x3fff_u16.to_be();
    /// Bit of `fragment`: do not fragment.
    pub const DONT_FRAGMENT: u16 = 0x4000_u16.to_be();

    /// Returns the sum over the header without its checksum field.
    #[inline(always)]
    fn sum(&self) -> Sum {
        Sum::default()
            .add_u16(u16::from_ne_bytes([
                self.version_length,
                self.traffic_class,
            ]))
            .add_u16(self.total_length)
            .add_u16(self.identification)
            .add_u16(self.fragment)
            .add_u16(u16::from_ne_bytes([self.ttl, self.protocol]))
            .add_u32(join(self.source))
            .add_u32(join(self.destination))
    }
}

impl NetworkHeader for Ipv4Header {
    type Address = Ipv4;
    type FragmentExtension = [u16; 0];

    const ETHER_TYPE: u16 = EthernetHeader::IPV4;
    const LENGTH: u16 = size_of::<Self>() as u16;
    const ENCAPSULATION_PROTOCOL: u8 = IpProto::Ipv4 as u8;
    const TOO_BIG: (u8, u8) = (3, 4);
    const UNREACHABLE: u8 = 3;
    const ICMP: u8 = IpProto::Icmp as u8;
    const ICMP_COVERS_ADDRESSES: bool = false;
    /// The header's own checksum compensates for the change of the TTL.
    const HOP_DELTA: u16 = 0;

    /// The errors are: destination unreachable, time exceeded and parameter problem.
    #[inline(always)]
    fn is_icmp_error(kind: u8) -> bool {
        kind == 3 || kind == 11 || kind == 12
    }

    #[inline(always)]
    fn carries_tcp(&self) -> Result<(), Reason> {
        if self.version_length != Self::PLAIN {
            return Err(Reason::Options);
        }
        if self.fragment & Self::FRAGMENTED != 0 {
            return Err(Reason::Fragment);
        }
        if self.protocol != TCP {
            return Err(Reason::NotTcp);
        }
        Ok(())
    }

    #[inline(always)]
    fn tcp_fragment(&self, _: &[u16; 0]) -> Option<Fragment<Ipv4>> {
        const OFFSET: u16 = 0x1fff_u16.to_be();
        (self.protocol == TCP).then(|| Fragment {
            key: FragmentKey {
                source: self.source(),
                destination: self.destination(),
                identification: self.identification.into(),
            },
            is_first: self.fragment & OFFSET == 0,
        })
    }

    #[inline(always)]
    fn packet_length(&self) -> u32 {
        u16::from_be(self.total_length) as u32
    }

    #[inline(always)]
    fn lacks_length(&self) -> bool {
        self.total_length == 0
    }

    #[inline(always)]
    fn source(&self) -> Ipv4 {
        Ipv4(load_word::<SOURCE, _>(self))
    }

    #[inline(always)]
    fn destination(&self) -> Ipv4 {
        Ipv4(load_word::<DESTINATION, _>(self))
    }

    #[inline(always)]
    fn hops(&self) -> u8 {
        self.ttl
    }

    #[inline(always)]
    fn protocol(&self) -> u8 {
        self.protocol
    }

    #[inline(always)]
    fn rewrite_addresses(&mut self, source: Ipv4, destination: Ipv4, delta: u16) {
        self.checksum = checksum::update(self.checksum, delta);
        store_word::<SOURCE, _>(self, source.0);
        store_word::<DESTINATION, _>(self, destination.0);
    }

    #[inline(always)]
    fn forward(&mut self, source: Ipv4, destination: Ipv4, delta: u16) {
        self.ttl = self.ttl.wrapping_sub(1);
        self.rewrite_addresses(source, destination, checksum::plus(delta, TTL_DELTA));
    }

    #[inline(always)]
    fn new(source: Ipv4, destination: Ipv4, protocol: u8, payload: u16) -> Self {
        let mut header = Self {
            version_length: Self::PLAIN,
            total_length: (Self::LENGTH + payload).to_be(),
            fragment: Self::DONT_FRAGMENT,
            ttl: DEFAULT_TTL,
            protocol,
            source: split(source.0),
            destination: split(destination.0),
            ..Self::default()
        };
        header.checksum = header.sum().checksum();
        header
    }

    #[inline(always)]
    fn outer(&self, source: Ipv4, destination: Ipv4) -> Self {
        let length = self.packet_length() as u16;
        let plain = Self::new(source, destination, Self::ENCAPSULATION_PROTOCOL, length);
        let mut header = Self {
            traffic_class: self.traffic_class,
            checksum: 0,
            ..plain
        };
        header.checksum = header.sum().checksum();
        header
    }
}

const _: () = assert!(size_of::<Ipv4Header>() == Ipv4Hdr::LEN);
