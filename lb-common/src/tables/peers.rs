//! What the kernel program knows about the other balancers, and the tags on packets between them
//! (docs/design/0048).

use crate::base::hash::{below, finish};
use crate::tables::target::{Hop, TargetId};
use crate::wire::addr::Address;

/// Tells another balancer what to do with a packet. The tag is in TCP's urgent pointer, which has no
/// meaning without the flag URG (RFC 9293, 3.1). So the packet does not grow.
#[repr(transparent)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Tag(pub u16);

impl Tag {
    /// An ordinary packet.
    pub const NONE: Self = Self(0);
    /// The packet belongs to a connection that the recipient should know. It is not relayed, and
    /// opens no connection.
    pub const FINAL: Self = Self(Self::RELAY);

    /// The other bits are the ID of a target.
    const DELIVERY: u16 = 1 << 15;
    /// The low byte has the origin in its upper half, and the remaining hops in its lower half.
    const RELAY: u16 = 1 << 14;
    /// More hops than there are balancers. The limit only matters while they disagree about the ring.
    const HOPS: u16 = 8;

    /// Returns the tag for a SYN that the recipient must deliver to its target with this ID.
    #[inline(always)]
    pub const fn delivery(target: TargetId) -> Self {
        Self(Self::DELIVERY | target.0 as u16)
    }

    /// Returns the tag with which a balancer starts to relay a packet. `position` is its place in
    /// `peers.balancers`.
    pub const fn relay_from(position: usize) -> Self {
        Self(Self::RELAY | (position as u16 + 1) << 4 | Self::HOPS)
    }

    /// Returns the target of a [`Self::delivery`].
    #[inline(always)]
    pub const fn target(self) -> Option<TargetId> {
        match self.0 & Self::DELIVERY {
            0 => None,
            _ => Some(TargetId((self.0 & !Self::DELIVERY) as u32)),
        }
    }

    /// Returns true if the packet has made a detour, so its sender is not the way to the client.
    #[inline(always)]
    pub const fn is_detour(self) -> bool {
        self.0 & (Self::DELIVERY | Self::RELAY) == Self::RELAY
    }

    /// Returns true if the balancer with the tag `first` has started to relay this packet.
    #[inline(always)]
    pub const fn began_as(self, first: Self) -> bool {
        self.0 >> 4 == first.0 >> 4
    }

    /// Returns the tag for the next balancer, or `None` if the packet goes no further.
    #[inline(always)]
    pub const fn passed_on(self) -> Option<Self> {
        match self.0 & 0xf {
            0 => None,
            _ => Some(Self(self.0 - 1)),
        }
    }
}

const _: () = assert!(TargetId::CAPACITY <= Tag::DELIVERY as u32);

/// The value of NEXT_PEERS: the next balancer in the ring, for the packets of one NIC.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct NextPeer {
    /// The way to that balancer.
    pub hop: Hop,
    /// The [`Tag::relay_from`] of this balancer.
    pub first_tag: Tag,
    /// Always 0.
    pub reserved: u16,
}

/// The index of the loopback interface, in every network namespace.
pub const LOOPBACK: u32 = 1;

/// Number of entries in PEER_MACS and in NEXT_PEERS.
pub const PEER_NICS_CAPACITY: u32 = 256;

/// Number of stored ways back to clients whose packets were relayed.
pub const SENDERS_CAPACITY: u32 = 1024;

/// Returns the index of a client's way back. If two clients share an index, a RST may take the wrong
/// way, and the client's next packet gets another one.
#[inline(always)]
pub fn sender_index<A: Address>(client: A) -> u32 {
    below(finish(client.hash_into(0)), SENDERS_CAPACITY)
}
