//! Smooth weighted round robin, as in nginx.
//!
//! In each turn, every member gains credit equal to its weight. The member with the highest credit
//! gets the turn and pays the sum of all weights. So in one cycle, each member has the right number
//! of turns, and they are spread evenly. Round robin uses this sequence in order. Random selection
//! picks from the same sequence.

use lb_config::slot_count::SEQUENCE_SLOTS_MAX;

/// Returns the number of turns of each member in one cycle: its weight divided by the greatest
/// common divisor. If the cycle would be longer than `slot_limit` or the maximum, the numbers are
/// scaled down approximately. Each member has at least one turn.
#[must_use]
pub fn shares(weights: &[u32], slot_limit: u32) -> Vec<u32> {
    let divisor = weights.iter().copied().fold(0, gcd).max(1);
    let shares: Vec<u32> = weights.iter().map(|weight| weight / divisor).collect();
    let sum: u64 = shares.iter().copied().map(u64::from).sum();
    let members = shares.len() as u64;
    let slot_limit = u64::from(SEQUENCE_SLOTS_MAX.min(slot_limit)).max(members);
    if sum <= slot_limit {
        return shares;
    }
    // One turn for each member is added first, so that rounding down never results in 0.
    let scaled = |share: u32| 1 + u64::from(share) * (slot_limit - members) / sum;
    let scaled = shares.into_iter().map(scaled);
    scaled
        .map(|share| u32::try_from(share).unwrap_or(u32::MAX))
        .collect()
}

/// Returns the member of each turn in one cycle.
#[must_use]
pub fn fill(shares: &[u32]) -> Vec<usize> {
    let sum: i64 = shares.iter().copied().map(i64::from).sum();
    let mut credits = vec![0_i64; shares.len()];
    let next_member = |_| {
        for (credit, &share) in credits.iter_mut().zip(shares) {
            *credit += i64::from(share);
        }
        // If several members have the highest credit, nginx selects the first one.
        let next = (0..credits.len())
            .rev()
            .max_by_key(|&member| credits[member])?;
        credits[next] -= sum;
        Some(next)
    };
    (0..sum).filter_map(next_member).collect()
}

fn gcd(a: u32, b: u32) -> u32 {
    if b == 0 { a } else { gcd(b, a % b) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn shares(weights: &[u32]) -> Vec<u32> {
        super::shares(weights, SEQUENCE_SLOTS_MAX)
    }

    fn letters(weights: &[u32]) -> String {
        let turns = fill(&shares(weights)).into_iter();
        turns
            .map(|member| char::from(b'a' + member as u8))
            .collect()
    }

    /// The first example is from the nginx commit that introduced the algorithm, 52327e0627f4.
    #[test]
    fn turns_are_spread_as_nginx_spreads_them() {
        assert_eq!(letters(&[5, 1, 1]), "aabacaa");
        assert_eq!(letters(&[3, 2, 1]), "abacba");
        assert_eq!(letters(&[5, 3, 2]), "abcaabacba");
        assert_eq!(letters(&[1, 1, 1]), "abc");
        assert_eq!(letters(&[7]), "a");
        assert_eq!(letters(&[]), "");
    }

    #[test]
    fn weights_are_taken_in_lowest_terms() {
        assert_eq!(letters(&[6, 4, 2]), letters(&[3, 2, 1]));
        assert_eq!(shares(&[100, 100]), [1, 1]);
    }

    #[test]
    fn a_sequence_fits_into_the_given_length() {
        assert_eq!(super::shares(&[25_600, 2_560], 11), [10, 1]);
        let shares = super::shares(&[25_600, 25_500, 100], 300);
        assert!(shares.iter().sum::<u32>() <= 300, "{shares:?}");
        assert_eq!(shares[2], 1);
    }

    #[test]
    fn a_sequence_that_is_too_long_is_scaled_down_and_has_every_member() {
        let mut weights = vec![256; 100];
        weights.push(1);
        let shares = shares(&weights);
        let sum: u32 = shares.iter().sum();
        assert!(sum <= SEQUENCE_SLOTS_MAX, "{sum}");
        assert!(sum > SEQUENCE_SLOTS_MAX * 98 / 100, "{sum}");
        assert_eq!(shares[100], 1);
        assert_eq!(shares[0], shares[99]);
    }

    proptest! {
        #[test]
        fn every_cycle_is_exact(weights in prop::collection::vec(1..=256_u32, 1..40)) {
            let shares = shares(&weights);
            let turns = fill(&shares);
            for (member, &share) in shares.iter().enumerate() {
                let found = turns.iter().filter(|&&turn| turn == member).count();
                prop_assert_eq!(found, share as usize);
                let exact = shares[0] * weights[member] == share * weights[0];
                prop_assert!(exact, "{:?}", shares);
            }
        }

        /// The turns of each member are spread evenly over the cycle.
        #[test]
        fn turns_are_even(weights in prop::collection::vec(1..=20_u32, 2..10)) {
            let shares = shares(&weights);
            let turns = fill(&shares);
            for (member, &share) in shares.iter().enumerate() {
                for end in 1..=turns.len() {
                    let count = turns[..end].iter().filter(|&&turn| turn == member).count();
                    let expected = end as f64 * f64::from(share) / turns.len() as f64;
                    prop_assert!((count as f64 - expected).abs() < weights.len() as f64 / 2.0 + 1.0);
                }
            }
        }
    }
}
