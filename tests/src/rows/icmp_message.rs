//! Creates ICMP messages as hosts and routers send them. Like [`super::frame`], it does not use the
//! code under test.

use std::net::IpAddr;

use super::frame::{
    ETH, IP, IP_IN_IP, IP6, IP6_IN_IP6, Leg, Tcp, checksums_valid, fold, ip_checksum_valid,
    link_header, network_header, packet_parts, pseudo_sum, sum, write_word,
};

/// Protocol number of ICMP.
pub const ICMP: u8 = 1;
/// Protocol number of ICMPv6.
pub const ICMP6: u8 = 58;
/// Length of an ICMP header.
pub const ICMP_HEADER: usize = 8;
/// Offset of the checksum in an ICMP header.
const CHECKSUM: usize = 2;

/// Type and code of a message, for IPv4 and for IPv6.
pub type Kind = [(u8, u8); 2];
/// Address unreachable.
pub const UNREACHABLE: Kind = [(3, 1), (1, 3)];
/// Port unreachable.
pub const PORT_UNREACHABLE: Kind = [(3, 3), (1, 4)];
/// The packet is longer than the MTU of a link.
pub const TOO_BIG: Kind = [(3, 4), (2, 0)];
/// Time to live exceeded.
pub const TIME_EXCEEDED: Kind = [(11, 0), (3, 0)];
/// Parameter problem.
pub const PARAMETER_PROBLEM: Kind = [(12, 0), (4, 0)];
/// Echo request.
pub const ECHO: Kind = [(8, 0), (128, 0)];
/// Echo reply.
pub const ECHO_REPLY: Kind = [(0, 0), (129, 0)];
/// Redirect.
pub const REDIRECT: Kind = [(5, 1), (137, 0)];

/// An ICMP message. Change its fields, then call [`build`](Self::build).
#[derive(Clone, Debug)]
pub struct Icmp {
    leg: Leg,
    kind: Kind,
    mtu: u16,
    ttl: u8,
    identification: u16,
    body: Vec<u8>,
    tags: Vec<[u8; 4]>,
}

/// Creates a message of `kind` on `leg` with `body` after its header. The ports of the leg are
/// ignored.
#[must_use]
pub fn message(leg: Leg, kind: Kind, body: &[u8]) -> Icmp {
    Icmp {
        leg,
        kind,
        mtu: 0,
        ttl: 64,
        identification: 0x4321,
        body: body.to_vec(),
        tags: Vec::new(),
    }
}

/// Returns the first `length` bytes of a segment's packet, as quoted in an error.
///
/// # Panics
/// The packet is shorter.
#[must_use]
pub fn quote(segment: &Tcp, length: usize) -> Vec<u8> {
    segment.build()[ETH..ETH + length].to_vec()
}

impl Icmp {
    /// Sets the MTU.
    #[must_use]
    pub fn mtu(mut self, mtu: u16) -> Self {
        self.mtu = mtu;
        self
    }

    /// Sets the time to live.
    #[must_use]
    pub fn ttl(mut self, ttl: u8) -> Self {
        self.ttl = ttl;
        self
    }

    /// Sets the IP identification to 0, as in an error that the kernel program generates.
    #[must_use]
    pub fn generated(mut self) -> Self {
        self.identification = 0;
        self
    }

    /// Sets the VLAN tags (802.1Q, 802.1ad), the outermost first.
    #[must_use]
    pub fn tags(mut self, tags: &[[u8; 4]]) -> Self {
        self.tags = tags.to_vec();
        self
    }

    /// Moves the message to the next leg, with a lower time to live and another body.
    #[must_use]
    pub fn hop(mut self, leg: Leg, body: &[u8]) -> Self {
        self.leg = leg;
        self.ttl -= 1;
        self.body = body.to_vec();
        self
    }

    /// Returns the frame.
    #[must_use]
    pub fn build(&self) -> Vec<u8> {
        let (source, destination) = (self.leg.source.0, self.leg.destination.0);
        let [ipv4, ipv6] = self.kind;
        let (protocol, (kind, code)) = match source {
            IpAddr::V4(_) => (ICMP, ipv4),
            IpAddr::V6(_) => (ICMP6, ipv6),
        };
        let length = ICMP_HEADER + self.body.len();
        let ttl_and_identification = (self.ttl, self.identification);
        let mut bytes = link_header(self.leg, &self.tags);
        bytes.extend(network_header(
            (source, destination),
            protocol,
            ttl_and_identification,
            length,
        ));
        bytes.extend([kind, code, 0, 0, 0, 0]);
        bytes.extend(self.mtu.to_be_bytes());
        bytes.extend(&self.body);
        set_icmp_checksum(&mut bytes);
        bytes
    }
}

/// Sets the ICMP checksum of a frame without IP options. No-op if the packet is too short.
pub fn set_icmp_checksum(frame: &mut [u8]) {
    if let Some(offset) = checksum_offset(frame) {
        write_word(frame, offset, 0);
        let sum = message_sum(frame).expect("a message");
        write_word(frame, offset, !sum);
    }
}

/// Makes the ICMP checksum wrong by adding one.
///
/// # Panics
/// The frame has no ICMP message.
pub fn break_icmp_checksum(frame: &mut [u8]) {
    let offset = checksum_offset(frame).expect("a message");
    let checksum = u16::from_be_bytes([frame[offset], frame[offset + 1]]);
    write_word(frame, offset, fold(u32::from(checksum) + 1));
}

fn checksum_offset(frame: &[u8]) -> Option<usize> {
    let parts = packet_parts(frame)?;
    (parts.transport + ICMP_HEADER <= parts.end).then_some(parts.transport + CHECKSUM)
}

/// Returns the folded sum of an ICMP message, including its checksum.
fn message_sum(frame: &[u8]) -> Option<u16> {
    let parts = packet_parts(frame)?;
    let message = sum(frame.get(parts.transport..parts.end)?);
    let pseudo = match parts.transport - parts.network {
        IP => 0,
        _ => pseudo_sum(frame, parts, ICMP6),
    };
    Some(fold(message + pseudo))
}

/// Returns true if all checksums of a frame are correct: of a TCP segment, an ICMP message, or a
/// tunneled packet with one of these.
#[must_use]
pub fn icmp_checksums_valid(frame: &[u8]) -> bool {
    let Some(parts) = packet_parts(frame) else {
        return false;
    };
    ip_checksum_valid(frame)
        && match parts.protocol {
            ICMP | ICMP6 => message_sum(frame) == Some(0xffff) && quoted_checksum_valid(frame),
            IP_IN_IP | IP6_IN_IP6 => icmp_checksums_valid(&inner_packet(frame)),
            _ => checksums_valid(frame),
        }
}

/// Returns the frame with the inner packet of a tunnel.
///
/// # Panics
/// The frame has no packet.
#[must_use]
pub fn inner_packet(frame: &[u8]) -> Vec<u8> {
    let parts = packet_parts(frame).expect("a packet");
    [&frame[..parts.network], &frame[parts.transport..parts.end]].concat()
}

/// Returns true if the quoted header of an ICMP error has a correct checksum. Also returns true if
/// there is nothing to check, because the header is incomplete or is an IPv6 header.
fn quoted_checksum_valid(frame: &[u8]) -> bool {
    let parts = packet_parts(frame).expect("a packet");
    let quoted = parts.transport + ICMP_HEADER;
    let header = frame.get(quoted..quoted + IP);
    parts.transport - parts.network == IP6
        || header.is_none_or(|header| fold(sum(header)) == 0xffff)
}
