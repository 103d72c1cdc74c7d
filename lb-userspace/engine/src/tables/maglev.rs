//! Maglev's consistent hashing. Each member has slots in a lookup table, in proportion to its
//! weight. If the members change, most slots keep their member.
//!
//! The algorithm is from Eisenbud et al., "Maglev: A Fast and Reliable Software Network Load
//! Balancer", NSDI 2016, section 3.4, but with different permutations. The paper uses arithmetic
//! progressions. If the steps of two members are almost multiples of each other, these members
//! compete for the same slots, and removing one of them moves up to 5 % of the other members'
//! slots. Here, the progressions are cubed modulo the table size, which removes this relation.
//!
//! A table only depends on the members' keys and weights, so all balancers of a cluster have the
//! same table.

use lb_common::tables::packed::MAGLEV_ENTRIES;

/// Size of the table. It is a prime number, so that each permutation visits every slot. It is 2
/// modulo 3, so that the cubes of different numbers are different.
pub const SLOTS: usize = MAGLEV_ENTRIES as usize;

const M: u64 = MAGLEV_ENTRIES as u64;

/// Permutation of the slots for one member: the cubes of `first`, `first + step`, …, each
/// multiplied by `factor`, plus `offset`. It holds the next slot and its three differences, because
/// adding those is faster than multiplying.
struct Permutation([u32; 4]);

impl Permutation {
    fn new(key: &[u8]) -> Self {
        let (high, low) = digest(key);
        let (first, step) = ((high >> 32) % M, (high & 0xffff_ffff) % (M - 1) + 1);
        let (factor, offset) = ((low >> 32) % (M - 1) + 1, (low & 0xffff_ffff) % M);
        let slot = |index: u64| (((first + index * step) % M).pow(3) % M * factor + offset) % M;
        let mut values = [0, 1, 2, 3].map(slot);
        for (from, to) in [(2, 3), (1, 2), (0, 1), (2, 3), (1, 2), (2, 3)] {
            values[to] = (values[to] + M - values[from]) % M;
        }
        Self(values.map(|value| value as u32))
    }

    fn next_slot(&mut self) -> usize {
        let add = |a: u32, b: u32| (a + b).min((a + b).wrapping_sub(MAGLEV_ENTRIES));
        let [slot, first, second, third] = self.0;
        self.0 = [
            add(slot, first),
            add(first, second),
            add(second, third),
            third,
        ];
        slot as usize
    }
}

/// Returns an endless sequence of member indices: the order in which the members take a slot. The
/// members with the highest weight have a turn in every round, and the other members have turns in
/// proportion to their weight.
fn turns(weights: &[u32]) -> impl Iterator<Item = usize> {
    let max_weight = weights.iter().copied().max().unwrap_or(0);
    let mut credits: Vec<u32> = weights.iter().map(|weight| max_weight - weight).collect();
    (0..weights.len()).cycle().filter(move |&member| {
        credits[member] += weights[member];
        let is_due = credits[member] >= max_weight;
        if is_due {
            credits[member] -= max_weight;
        }
        is_due
    })
}

/// Returns the number of slots of each member in the table from [`fill`], without computing the
/// table. Each number is at least 1, and differs from the member's exact share by at most 1 % or
/// about one slot.
pub fn shares(weights: &[u32]) -> Vec<u32> {
    let mut shares = vec![0; weights.len()];
    for member in turns(weights).take(SLOTS) {
        shares[member] += 1;
    }
    shares
}

/// Returns the member of each slot as an index into `members`, which contains keys and weights.
/// Without members, the table is empty.
///
/// The members take turns in their order, so this order must be the same on all balancers: sort
/// them. Members with equal keys share one permutation.
pub fn fill<K: AsRef<[u8]>>(members: &[(K, u32)]) -> Vec<usize> {
    if members.len() <= 1 {
        return vec![0; members.len() * SLOTS];
    }
    let weights: Vec<u32> = members.iter().map(|&(_, weight)| weight).collect();
    let keys = members.iter().map(|(key, _)| key.as_ref());
    let mut permutations: Vec<Permutation> = keys.map(Permutation::new).collect();
    // The search only reads these flags, which fit into the CPU's cache.
    let (mut table, mut is_taken) = (vec![0; SLOTS], vec![false; SLOTS]);
    for member in turns(&weights).take(SLOTS) {
        let permutation = &mut permutations[member];
        // There is always a free slot: the permutation visits all slots, and there are only as many
        // turns as slots.
        let slot = loop {
            let slot = permutation.next_slot();
            if !is_taken[slot] {
                break slot;
            }
        };
        (table[slot], is_taken[slot]) = (member, true);
    }
    table
}

/// Returns two 64-bit hashes that never change. FNV-1a alone gives similar hashes for keys that
/// only differ in the last byte, so SplitMix64 is applied to its result.
fn digest(key: &[u8]) -> (u64, u64) {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for &byte in key {
        hash = (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
    }
    let first = mix(hash);
    (first, mix(first.wrapping_add(0x9e37_79b9_7f4a_7c15)))
}

fn mix(mut hash: u64) -> u64 {
    hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ (hash >> 31)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn count_slots(table: &[usize], members: usize) -> Vec<u32> {
        let mut shares = vec![0; members];
        for &member in table {
            shares[member] += 1;
        }
        shares
    }

    fn address(host: impl std::fmt::Display) -> String {
        format!("10.0.0.{host}:8081")
    }

    fn unweighted<T: std::fmt::Display>(hosts: impl IntoIterator<Item = T>) -> Vec<(String, u32)> {
        hosts.into_iter().map(|host| (address(host), 1)).collect()
    }

    /// Returns the fraction of the other members' slots that move if one member is removed.
    fn moved(members: &[(String, u32)], removed: usize) -> f64 {
        let mut remaining = members.to_vec();
        remaining.remove(removed);
        let (old, new) = (fill(members), fill(&remaining));
        let other_slots = (0..SLOTS).filter(|&slot| old[slot] != removed);
        let moved = other_slots
            .clone()
            .filter(|&slot| members[old[slot]].0 != remaining[new[slot]].0);
        moved.count() as f64 / other_slots.count() as f64
    }

    #[test]
    fn the_number_of_slots_is_prime_and_cubes_are_a_permutation() {
        assert!((2..SLOTS).all(|divisor| !SLOTS.is_multiple_of(divisor)));
        assert_eq!(SLOTS % 3, 2);
    }

    #[test]
    fn a_permutation_has_every_slot() {
        let mut permutation = Permutation::new(b"10.0.0.11:8081");
        let visited: BTreeSet<usize> = (0..SLOTS).map(|_| permutation.next_slot()).collect();
        assert_eq!(visited.len(), SLOTS);
    }

    #[test]
    fn no_members_make_an_empty_table() {
        assert!(fill::<&str>(&[]).is_empty());
        assert!(shares(&[]).is_empty());
    }

    #[test]
    fn one_member_owns_every_slot() {
        assert_eq!(fill(&[("10.0.0.11:8081", 7)]), vec![0; SLOTS]);
    }

    /// During an upgrade, balancers with different versions run side by side. With different
    /// tables, a connection would break if another balancer takes it over. The expected values are
    /// from a Python version of the pseudocode in the paper ("Populate"), with the permutation of
    /// this file.
    #[test]
    fn the_table_of_three_servers_is_the_same_in_every_release() {
        let table = fill(&unweighted([11, 12, 13]));
        let bytes: Vec<u8> = table.iter().map(|&member| member as u8).collect();
        assert_eq!(
            table[..16],
            [1, 1, 0, 1, 1, 2, 1, 2, 1, 1, 0, 0, 0, 1, 2, 2]
        );
        assert_eq!(digest(&bytes).0, 0x915c_79d7_e117_0ea3);
    }

    #[test]
    fn equal_keys_still_fill_the_table() {
        assert_eq!(fill(&[("a", 1), ("a", 1)]).len(), SLOTS);
    }

    #[test]
    fn a_member_with_weight_1_among_many_with_weight_256_has_a_slot() {
        let mut weights = vec![256; 200];
        weights.push(1);
        assert!(shares(&weights)[200] >= 1);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        #[test]
        fn shares_differ_by_one_slot_at_most(hosts in prop::collection::btree_set(any::<u8>(), 1..40)) {
            let members = unweighted(&hosts);
            let shares = count_slots(&fill(&members), members.len());
            let (least, most) = (shares.iter().min().unwrap(), shares.iter().max().unwrap());
            prop_assert!(most - least <= 1, "{} to {}", least, most);
        }

        #[test]
        fn shares_follow_the_weights(weights in prop::collection::vec(1..=256_u32, 1..40)) {
            let members: Vec<_> = (0..).map(address).zip(weights.iter().copied()).collect();
            let shares = shares(&weights);
            prop_assert_eq!(&shares, &count_slots(&fill(&members), members.len()));
            let sum: u32 = weights.iter().sum();
            for (&share, &weight) in shares.iter().zip(&weights) {
                let exact = SLOTS as f64 * f64::from(weight) / f64::from(sum);
                let error = (f64::from(share) - exact).abs();
                // Turns are rounded, and the last round may be incomplete, so the error can be
                // slightly more than one slot.
                prop_assert!(error <= (exact / 100.0).max(1.05), "{} for {}", share, exact);
            }
        }

        /// An ideal algorithm would only move the slots of the removed member. Maglev also moves
        /// some slots of other members, to keep the shares equal. In about one of 1000 cases,
        /// slightly more than 1 % of these slots move.
        #[test]
        fn removing_one_of_ten_members_moves_at_most_1_percent_of_the_other_slots(
            hosts in prop::collection::btree_set(any::<u16>(), 10),
        ) {
            let members = unweighted(&hosts);
            let moved = (0..10).map(|removed| moved(&members, removed));
            let moved: Vec<f64> = moved.collect();
            let mean = moved.iter().sum::<f64>() / 10.0;
            prop_assert!(mean <= 0.01, "{} of the others' slots", mean);
            prop_assert!(moved.iter().all(|&moved| moved <= 0.012), "{:?}", moved);
        }

        #[test]
        fn removing_a_weighted_member_moves_at_most_2_percent_of_the_other_slots(
            weights in prop::collection::vec(1..=4_u32, 3..16), removed in any::<prop::sample::Index>(),
        ) {
            let members: Vec<_> = (0..).map(address).zip(weights).collect();
            let moved = moved(&members, removed.index(members.len()));
            prop_assert!(moved <= 0.02, "{} of the others' slots", moved);
        }
    }
}
