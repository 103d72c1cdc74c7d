//! Sets of addresses or ports.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Subnets, Ipv6Subnets};

/// A set of numbers, as sorted inclusive ranges with gaps between them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ranges(Vec<(u128, u128)>);

impl FromIterator<(u128, u128)> for Ranges {
    fn from_iter<I: IntoIterator<Item = (u128, u128)>>(ranges: I) -> Self {
        let mut ranges = Vec::from_iter(ranges);
        ranges.retain(|(first, last)| first <= last);
        ranges.sort();
        ranges.dedup_by(|next, previous| {
            let touches = next.0 <= previous.1.saturating_add(1);
            if touches {
                previous.1 = previous.1.max(next.1);
            }
            touches
        });
        Self(ranges)
    }
}

impl Ranges {
    /// Returns the number of an address. IPv4 addresses are mapped into IPv6.
    pub fn number(address: IpAddr) -> u128 {
        match address {
            IpAddr::V4(address) => address.to_ipv6_mapped().into(),
            IpAddr::V6(address) => address.into(),
        }
    }

    /// Returns the numbers of the first and the last address of a network.
    pub fn bounds(network: IpNet) -> (u128, u128) {
        (
            Self::number(network.network()),
            Self::number(network.broadcast()),
        )
    }

    /// Returns the addresses of a network.
    pub fn of_network(network: IpNet) -> Self {
        Self(vec![Self::bounds(network)])
    }

    /// Returns the addresses that other hosts can have in the family of `address`. So a rule that only
    /// excepts loopback or multicast applies to all clients.
    pub(super) fn of_family(address: IpAddr) -> Self {
        let v4 = |first_byte| Self::number(Ipv4Addr::new(first_byte, 0, 0, 0).into());
        match address {
            IpAddr::V4(_) => Self(vec![(v4(1), v4(127) - 1), (v4(128), v4(224) - 1)]),
            // This also leaves out the mapped addresses, which stand for IPv4 in the kernel's tables.
            IpAddr::V6(_) => Self(vec![(1 << 112, (0xff << 120) - 1)]),
        }
    }

    pub(super) fn as_slice(&self) -> &[(u128, u128)] {
        &self.0
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the parts of the set from `first` to `last`.
    pub(super) fn within(&self, (first, last): (u128, u128)) -> impl Iterator<Item = (u128, u128)> {
        let start = self.0.partition_point(|range| range.1 < first);
        let overlapping = self.0[start..]
            .iter()
            .take_while(move |range| range.0 <= last);
        overlapping.map(move |range| (range.0.max(first), range.1.min(last)))
    }

    /// Returns true if the set has this number.
    pub fn contains(&self, number: u128) -> bool {
        self.within((number, number)).next().is_some()
    }

    pub(super) fn intersection(&self, other: &Self) -> Self {
        Self(
            self.0
                .iter()
                .flat_map(|&range| other.within(range))
                .collect(),
        )
    }

    pub(super) fn union(&self, other: &Self) -> Self {
        self.0.iter().chain(&other.0).copied().collect()
    }

    pub(super) fn difference(&self, other: &Self) -> Self {
        let mut rest = Vec::new();
        for &(first, last) in &self.0 {
            let mut start = Some(first);
            for hole in other.within((first, last)) {
                let before = start.filter(|&start| start < hole.0);
                rest.extend(before.map(|start| (start, hole.0 - 1)));
                start = hole.1.checked_add(1).filter(|&start| start <= last);
            }
            rest.extend(start.map(|start| (start, last)));
        }
        Self(rest)
    }

    /// Returns the networks that make up a set of addresses.
    pub(super) fn networks(&self) -> Vec<IpNet> {
        let mut networks = Vec::new();
        for &(first, last) in &self.0 {
            let (first, last) = (Ipv6Addr::from(first), Ipv6Addr::from(last));
            match first.to_ipv4_mapped().zip(last.to_ipv4_mapped()) {
                Some((first, last)) => {
                    networks.extend(Ipv4Subnets::new(first, last, 0).map(IpNet::V4))
                }
                None => networks.extend(Ipv6Subnets::new(first, last, 0).map(IpNet::V6)),
            }
        }
        networks
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn ranges_behave_like_the_bits_of_a_number(a: u16, b: u16, is_at_the_end: bool) {
            let start = if is_at_the_end { u128::MAX - 15 } else { 0 };
            let set = |bits: u16| -> Ranges {
                let members = (0..16_u128).filter(|bit| (bits >> bit) & 1 == 1);
                members.map(|bit| (start + bit, start + bit)).collect()
            };
            prop_assert_eq!(set(a).union(&set(b)), set(a | b));
            prop_assert_eq!(set(a).intersection(&set(b)), set(a & b));
            prop_assert_eq!(set(a).difference(&set(b)), set(a & !b));
        }
    }
}
