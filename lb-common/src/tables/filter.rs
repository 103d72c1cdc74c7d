//! A Bloom filter with one hash function. It excludes most packets that are not for the balancer,
//! without any other lookup.

use crate::tables::service::Listener;
use crate::tables::target::Snat;
use crate::wire::addr::{Address, Port};

/// The value of ADDRESSES. One bit is set for the VIP and port of each service, and one for each
/// block of ports of a SNAT address. Another bit is set for each of these addresses alone, because
/// ICMP packets have no port. Bits are never cleared: an outdated bit only causes unnecessary
/// lookups.
#[repr(transparent)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AddressFilter(pub [u64; Self::WORDS]);

/// A bit of an [`AddressFilter`]: index of its word, and a word with only this bit set.
pub type FilterBit = (usize, u64);

impl AddressFilter {
    const WORDS: usize = 512;
    const BITS: u32 = 15;

    /// A filter without addresses.
    pub const EMPTY: Self = Self([0; Self::WORDS]);

    // These values are hashed in place of a port number, for a block of ports and for an address
    // without a port. Port numbers are smaller, so they cannot be confused with these values.
    const PORT_BLOCK: u32 = 1 << 16;
    const ANY_PORT: u32 = 1 << 17;

    /// Returns the bit for an address without a port.
    #[inline(always)]
    pub fn address_bit<A: Address>(address: A) -> FilterBit {
        Self::hashed_bit(address, Self::ANY_PORT)
    }

    /// Returns the bits for a port of an address: as a single port, and as part of a block. A
    /// packet may be ours if one of them is set.
    #[inline(always)]
    pub fn port_bits<A: Address>(address: A, port: Port) -> [FilterBit; 2] {
        [
            Self::hashed_bit(address, u32::from(port.0)),
            Self::hashed_bit(address, Self::port_block(port.number())),
        ]
    }

    /// Returns the block of a port. SNAT addresses have thousands of ports, and a bit for each
    /// would be too many.
    #[inline(always)]
    const fn port_block(port: u16) -> u32 {
        Self::PORT_BLOCK | port as u32 >> 10
    }

    #[inline(always)]
    fn hashed_bit<A: Address>(address: A, part: u32) -> FilterBit {
        let sum = address.sum().0;
        let mixed = (sum ^ (sum >> 32)) as u32 ^ part.wrapping_mul(0x85eb_ca6b);
        let hash = mixed.wrapping_mul(0x9e37_79b1) >> (32 - Self::BITS);
        ((hash >> 6) as usize % Self::WORDS, 1 << (hash % 64))
    }

    /// Adds the VIP and port of a service.
    pub fn add_listener<A: Address>(&mut self, listener: &Listener<A>) {
        self.add_address(listener.address);
        self.set(Self::hashed_bit(
            listener.address,
            u32::from(listener.port.0),
        ));
    }

    /// Adds a SNAT address and its ports.
    pub fn add_snat<A: Address>(&mut self, snat: &Snat<A>) {
        self.add_address(snat.address);
        // One port of each block is enough, and the last block can be incomplete.
        let last = snat.port_count.checked_sub(1);
        for offset in (0..snat.port_count).step_by(1 << 10).chain(last) {
            let block = Self::port_block(snat.first_port.saturating_add(offset));
            self.set(Self::hashed_bit(snat.address, block));
        }
    }

    /// Adds an address without a port.
    pub fn add_address<A: Address>(&mut self, address: A) {
        self.set(Self::address_bit(address));
    }

    fn set(&mut self, (word, bit): FilterBit) {
        self.0[word] |= bit;
    }

    /// Returns true if `address` may be ours.
    pub fn contains<A: Address>(&self, address: A) -> bool {
        self.is_set(Self::address_bit(address))
    }

    /// Returns true if packets to this port of `address` may be for us.
    pub fn contains_port<A: Address>(&self, address: A, port: Port) -> bool {
        let [port_bit, block_bit] = Self::port_bits(address, port);
        self.is_set(port_bit) || self.is_set(block_bit)
    }

    fn is_set(&self, (word, bit): FilterBit) -> bool {
        self.0[word] & bit != 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::addr::{Ipv4, Ipv6};

    const OWN_IPV4: Ipv4 = Ipv4(u32::from_ne_bytes([10, 0, 0, 100]));
    const OWN_IPV6: Ipv6 = Ipv6([1, 2, 3, 4]);

    fn listener<A: Address>(address: A) -> Listener<A> {
        Listener::new(address, Port::new(8080))
    }

    #[test]
    fn added_addresses_match_and_few_others_do() {
        let mut filter = AddressFilter::EMPTY;
        filter.add_listener(&listener(OWN_IPV4));
        filter.add_listener(&listener(OWN_IPV6));
        assert!(filter.contains(OWN_IPV4) && filter.contains(OWN_IPV6));
        let false_positives = (0..1_000_000_u32)
            .filter(|&address| filter.contains(Ipv4(address)))
            .count();
        assert!(false_positives < 1000, "{false_positives}");
    }

    #[test]
    fn only_service_ports_of_a_vip_match() {
        let mut filter = AddressFilter::EMPTY;
        filter.add_listener(&listener(OWN_IPV4));
        filter.add_listener(&listener(OWN_IPV6));
        let matching = |&port: &u16| {
            let port = Port::new(port);
            filter.contains_port(OWN_IPV4, port) || filter.contains_port(OWN_IPV6, port)
        };
        let matching: Vec<u16> = (0..=u16::MAX).filter(matching).collect();
        assert!(matching.contains(&8080));
        assert!(matching.len() < 100, "{matching:?}");
    }

    #[test]
    fn the_port_range_of_a_snat_address_matches() {
        for (first, count) in [(1024, 31_744), (1, u16::MAX), (60_000, 1), (50_000, 15_536)] {
            let mut filter = AddressFilter::EMPTY;
            filter.add_snat(&Snat {
                address: OWN_IPV4,
                first_port: first,
                port_count: count,
            });
            assert!(filter.contains(OWN_IPV4));
            for offset in 0..count {
                assert!(filter.contains_port(OWN_IPV4, Port::new(first + offset)));
            }
            let other_ports =
                (0..1024).filter(|port| !(first..=first + (count - 1)).contains(port));
            let false_positives =
                other_ports.filter(|&port| filter.contains_port(OWN_IPV4, Port::new(port)));
            assert!(false_positives.count() < 100);
        }
    }
}
