//! The IPv6 header (RFC 8200) without extension headers.

use network_types::ip::{IpProto, Ipv6Hdr};

use crate::base::pod::{join, load_words, split, store_words};
use crate::base::reason::Reason;
use crate::wire::addr::Ipv6;
use crate::wire::eth::EthernetHeader;
use crate::wire::fragment::{Fragment, FragmentKey};
use crate::wire::network::{DEFAULT_TTL, NetworkHeader, TCP};

/// The IPv6 header in a packet. 16-bit fields are in network order.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Ipv6Header {
    /// Version 6, and the upper half of the traffic class.
    pub version_class: u8,
    /// Lower half of the traffic class, and the upper bits of the flow label.
    pub class_label: u8,
    /// The rest of the flow label.
    pub label: u16,
    /// Length of the payload in bytes.
    pub payload_length: u16,
    /// Protocol of the payload, or type of an extension header.
    pub next_header: u8,
    /// Hop limit.
    pub hop_limit: u8,
    pub(crate) source: [[u16; 2]; 4],
    pub(crate) destination: [[u16; 2]; 4],
}

impl Ipv6Header {
    /// The version, in the upper half of `version_class`.
    pub const VERSION: u8 = 6 << 4;
}

/// The extension headers other than the fragment header: hop-by-hop options, routing,
/// authentication, destination options.
const EXTENSIONS: [u8; 4] = [
    IpProto::HopOpt as u8,
    IpProto::Ipv6Route as u8,
    IpProto::Ah as u8,
    IpProto::Ipv6Opts as u8,
];

impl NetworkHeader for Ipv6Header {
    type Address = Ipv6;
    type FragmentExtension = [u16; 4];

    const ETHER_TYPE: u16 = EthernetHeader::IPV6;
    const LENGTH: u16 = size_of::<Self>() as u16;
    const ENCAPSULATION_PROTOCOL: u8 = IpProto::Ipv6 as u8;
    const TOO_BIG: (u8, u8) = (2, 0);
    const UNREACHABLE: u8 = 1;
    const ICMP: u8 = IpProto::Ipv6Icmp as u8;
    const ICMP_COVERS_ADDRESSES: bool = true;
    const HOP_DELTA: u16 = !u16::from_ne_bytes([0, 1]);

    /// The errors are: destination unreachable, packet too big, time exceeded and parameter
    /// problem.
    #[inline(always)]
    fn is_icmp_error(kind: u8) -> bool {
        matches!(kind, 1..=4)
    }

    #[inline(always)]
    fn carries_tcp(&self) -> Result<(), Reason> {
        if self.version_class & 0xf0 != Self::VERSION {
            return Err(Reason::Malformed);
        }
        let [a, b, c, d] = EXTENSIONS;
        match self.next_header {
            TCP => Ok(()),
            next if next == IpProto::Ipv6Frag as u8 => Err(Reason::Fragment),
            next if next == a || next == b || next == c || next == d => Err(Reason::Options),
            _ => Err(Reason::NotTcp),
        }
    }

    #[inline(always)]
    fn tcp_fragment(&self, extension: &[u16; 4]) -> Option<Fragment<Ipv6>> {
        const OFFSET: u16 = 0xfff8_u16.to_be();
        let [next_header, offset, identification @ ..] = *extension;
        (next_header.to_ne_bytes()[0] == TCP).then(|| Fragment {
            key: FragmentKey {
                source: self.source(),
                destination: self.destination(),
                identification: join(identification),
            },
            is_first: offset & OFFSET == 0,
        })
    }

    #[inline(always)]
    fn packet_length(&self) -> u32 {
        u16::from_be(self.payload_length) as u32 + Self::LENGTH as u32
    }

    #[inline(always)]
    fn lacks_length(&self) -> bool {
        self.payload_length == 0
    }

    #[inline(always)]
    fn source(&self) -> Ipv6 {
        Ipv6(load_words(&self.source))
    }

    #[inline(always)]
    fn destination(&self) -> Ipv6 {
        Ipv6(load_words(&self.destination))
    }

    #[inline(always)]
    fn hops(&self) -> u8 {
        self.hop_limit
    }

    #[inline(always)]
    fn protocol(&self) -> u8 {
        self.next_header
    }

    #[inline(always)]
    fn rewrite_addresses(&mut self, source: Ipv6, destination: Ipv6, _delta: u16) {
        store_words(&mut self.source, source.0);
        store_words(&mut self.destination, destination.0);
    }

    #[inline(always)]
    fn forward(&mut self, source: Ipv6, destination: Ipv6, delta: u16) {
        self.hop_limit = self.hop_limit.wrapping_sub(1);
        self.rewrite_addresses(source, destination, delta);
    }

    #[inline(always)]
    fn new(source: Ipv6, destination: Ipv6, protocol: u8, payload: u16) -> Self {
        Self {
            version_class: Self::VERSION,
            payload_length: payload.to_be(),
            next_header: protocol,
            hop_limit: DEFAULT_TTL,
            source: store(source),
            destination: store(destination),
            ..Self::default()
        }
    }

    #[inline(always)]
    fn outer(&self, source: Ipv6, destination: Ipv6) -> Self {
        let length = self.packet_length() as u16;
        Self {
            version_class: self.version_class,
            class_label: self.class_label & 0xf0,
            ..Self::new(source, destination, Self::ENCAPSULATION_PROTOCOL, length)
        }
    }
}

#[inline(always)]
const fn store(Ipv6([a, b, c, d]): Ipv6) -> [[u16; 2]; 4] {
    [split(a), split(b), split(c), split(d)]
}

const _: () = assert!(size_of::<Ipv6Header>() == Ipv6Hdr::LEN);
