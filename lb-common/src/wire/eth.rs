//! The Ethernet II header and VLAN tags.

use network_types::eth::{EthHdr, EtherType};

use crate::base::pod::{cast, join, load_word, store_word};
use crate::wire::addr::Mac;

/// The Ethernet header in a packet.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct EthernetHeader {
    /// Destination address.
    pub destination: Mac,
    /// Source address.
    pub source: Mac,
    /// Type of the payload, in network order.
    pub ether_type: u16,
}

impl EthernetHeader {
    /// Length in bytes, without VLAN tags.
    pub const LENGTH: usize = size_of::<Self>();
    /// `ether_type` of an IPv4 packet, in network order.
    pub const IPV4: u16 = EtherType::Ipv4 as u16;
    /// `ether_type` of an IPv6 packet, in network order.
    pub const IPV6: u16 = EtherType::Ipv6 as u16;

    /// Creates the header of a frame to this next hop.
    #[inline(always)]
    pub const fn new(hop: Hop, ether_type: u16) -> Self {
        Self {
            destination: hop.destination,
            source: hop.source,
            ether_type,
        }
    }

    /// Sets the addresses for this next hop.
    #[inline(always)]
    pub fn set_next_hop(&mut self, hop: Hop) {
        let [a, b, c] = hop.address_words();
        store_word::<0, _>(self, a);
        store_word::<4, _>(self, b);
        store_word::<8, _>(self, c);
    }

    /// Returns the next hop back to the sender of this frame, which arrived on the NIC `ifindex`.
    #[inline(always)]
    pub fn return_hop(&self, ifindex: u32) -> Hop {
        // The source address, and then the destination address.
        cast([
            load_word::<6, _>(self),
            join([self.source.0[2], self.destination.0[0]]),
            load_word::<2, _>(self),
            ifindex,
        ])
    }
}

/// The next hop of a packet: its Ethernet addresses, and the NIC that the packet leaves by.
#[repr(C)]
#[derive(Clone, Copy, Eq, Hash, Debug, Default)]
#[expect(clippy::derived_hash_with_manual_eq, reason = "both use all fields")]
pub struct Hop {
    /// Address of the neighbor.
    pub destination: Mac,
    /// Address of this host.
    pub source: Mac,
    /// Index of this host's NIC.
    pub ifindex: u32,
}

impl PartialEq for Hop {
    #[inline(always)]
    fn eq(&self, other: &Self) -> bool {
        self.has_addresses_of(*other) && self.ifindex == other.ifindex
    }
}

impl Hop {
    /// Returns both Ethernet addresses as three 32-bit words. Copying or comparing these words
    /// needs far fewer instructions than for two values of six bytes.
    #[inline(always)]
    const fn address_words(self) -> [u32; 3] {
        let [a, b, c, _ifindex]: [u32; 4] = cast(self);
        [a, b, c]
    }

    /// Returns true if `other` has the same Ethernet addresses.
    #[inline(always)]
    pub const fn has_addresses_of(self, other: Self) -> bool {
        let ([a, b, c], [x, y, z]) = (self.address_words(), other.address_words());
        (a ^ x) | (b ^ y) | (c ^ z) == 0
    }

    /// Returns a copy that stays in registers. The compiler puts an ordinary copy on the stack.
    #[inline(always)]
    #[must_use]
    pub const fn copy_by_words(self) -> Self {
        self.with_ifindex(self.ifindex)
    }

    /// Returns this next hop with another NIC.
    #[inline(always)]
    #[must_use]
    pub const fn with_ifindex(self, ifindex: u32) -> Self {
        let [a, b, c] = self.address_words();
        cast([a, b, c, ifindex])
    }
}

/// A VLAN tag (IEEE 802.1Q), which follows an `ether_type` that announces it.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct VlanTag {
    /// Priority and VLAN ID, in network order.
    pub control: u16,
    /// Type of the payload, in network order.
    pub ether_type: u16,
}

impl VlanTag {
    /// Length in bytes.
    pub const LENGTH: usize = size_of::<Self>();
    /// Largest number of tags in a frame: one from the customer and one from the provider.
    pub const MAX: usize = 2;

    /// Returns true if a tag follows this `ether_type`.
    #[inline(always)]
    pub const fn follows(ether_type: u16) -> bool {
        ether_type == EtherType::Ieee8021q as u16 || ether_type == EtherType::Ieee8021ad as u16
    }
}

const _: () = assert!(size_of::<EthernetHeader>() == EthHdr::LEN);
