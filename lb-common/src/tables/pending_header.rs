//! What the tables store about a connection whose server has not acknowledged its header of the
//! PROXY protocol yet (docs/design/0047).
//!
//! The tables have no fields for this, and their layout must not change:
//! - In PENDING, the field `progress` of the forward flow is [`PendingHeader::client_first`]. In the
//!   reply flow, the upper half of this field has the header's version and length.
//! - In FLOWS, a [`PendingHeader`] replaces the Ethernet addresses of the forward flow. The reply
//!   flow has the multicast bit in its source address, which no NIC has. The fast path forwards
//!   neither flow.

use crate::base::pod::cast;
use crate::tables::flow::{Direction, Flow, HalfOpenFlow, Progress};
use crate::tables::target::Hop;
use crate::wire::addr::Address;
use crate::wire::proxy_header::Version;

/// The first byte in the forward flow. No packet comes from such an address, because it is a
/// multicast address. It differs from the first byte of a
/// [`ReplicaMark`](crate::tables::replication::ReplicaMark).
const FORWARD_MARK: u8 = 3;
/// The multicast bit in the first word of an Ethernet address.
const MULTICAST: u16 = u16::from_ne_bytes([1, 0]);

/// A header that the server has not acknowledged yet.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PendingHeader {
    /// Sequence number of the client's first byte. The header ends before it.
    pub client_first: u32,
    /// Sequence number of the server's first byte. Only valid after the server's SYN+ACK.
    pub server_first: u32,
    /// Number of the [`Version`], or 0 if no header is pending.
    pub version: u8,
    /// How often the header was sent in answer to a packet of the server.
    pub repeats: u8,
}

impl PendingHeader {
    /// Returns the header of a connection in PENDING.
    #[inline(always)]
    pub const fn of_handshake<A>(forward: &HalfOpenFlow<A>, reply: &HalfOpenFlow<A>) -> Self {
        Self {
            client_first: forward.progress.0,
            server_first: reply.server_sequence.wrapping_add(1),
            version: reply.progress.header_version(),
            repeats: 0,
        }
    }

    /// Returns the header in a forward flow of FLOWS, or `None` if no header is pending.
    #[inline(always)]
    pub fn of_flow<A: Address>(forward: &Flow<A>) -> Option<Self> {
        let [first, server_first, client_first, _]: [u32; 4] = cast(forward.hop);
        let [mark, version, repeats, _] = first.to_ne_bytes();
        (mark == FORWARD_MARK && forward.direction() == Direction::Forward).then_some(Self {
            client_first,
            server_first,
            version,
            repeats,
        })
    }

    /// Returns the version, or `None` if no header is pending.
    #[inline(always)]
    pub const fn version(&self) -> Option<Version> {
        Version::from_number(self.version)
    }

    /// Returns this header as the Ethernet addresses of a forward flow.
    #[inline(always)]
    pub const fn to_hop(self) -> Hop {
        let first = u32::from_ne_bytes([FORWARD_MARK, self.version, self.repeats, 0]);
        cast([first, self.server_first, self.client_first, 0])
    }
}

impl Hop {
    /// Returns true if this next hop of a reply flow has the mark for a pending header.
    #[inline(always)]
    pub const fn has_header_mark(&self) -> bool {
        self.source.0[0] & MULTICAST != 0
    }

    /// Sets or clears the mark for a pending header in the next hop of a reply flow.
    #[inline(always)]
    pub const fn set_header_mark(&mut self, is_pending: bool) {
        self.source.0[0] = self.source.0[0] & !MULTICAST | (MULTICAST * is_pending as u16);
    }
}

/// These methods are only for a reply flow in PENDING.
impl Progress {
    /// Returns the marks of a new connection that gets a header of this version and length.
    #[inline(always)]
    pub const fn for_header(version: u8, length: u32) -> Self {
        Self((version as u32) << 24 | (length & 0xff) << 16)
    }

    /// Returns the number of the header's [`Version`], or 0 if the connection gets no header.
    #[inline(always)]
    pub const fn header_version(self) -> u8 {
        (self.0 >> 24) as u8
    }

    /// Returns the length of the header in bytes, or 0 if the connection gets no header.
    #[inline(always)]
    pub const fn header_length(self) -> u32 {
        self.0 >> 16 & 0xff
    }
}
