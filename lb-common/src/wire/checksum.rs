//! The Internet checksum (RFC 1071) and its incremental update (RFC 1624).
//!
//! Sums are computed over words as the CPU loads them. The one's complement sum does not depend on
//! the byte order, as long as all words have the same byte order (RFC 1071, 2B).

/// An unfinished one's complement sum. The carries are in the upper bits. [`Self::fold`] needs a
/// value below 2^47, which is far more than the sum of any packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Sum(pub u64);

impl Sum {
    /// Adds one 16-bit word.
    #[inline(always)]
    #[must_use]
    pub const fn add_u16(self, word: u16) -> Self {
        Self(self.0 + word as u64)
    }

    /// Adds two 16-bit words that were loaded as one 32-bit word.
    #[inline(always)]
    #[must_use]
    pub const fn add_u32(self, words: u32) -> Self {
        Self(self.0 + words as u64)
    }

    /// Adds another sum.
    #[inline(always)]
    #[must_use]
    pub const fn add(self, other: Self) -> Self {
        Self(self.0 + other.0)
    }

    /// Subtracts a sum of fewer than 256 words of 32 bits.
    #[inline(always)]
    #[must_use]
    pub const fn subtract(self, other: Self) -> Self {
        /// A multiple of 0xffff is zero in one's complement. This multiple is larger than `other`,
        /// so the subtraction does not underflow.
        const ZERO: u64 = 0xffff << 24;
        Self(self.0 + (ZERO - other.0))
    }

    /// Returns the sum in 16 bits, with all carries added.
    #[inline(always)]
    pub const fn fold(self) -> u16 {
        let sum = self.0;
        let sum = (sum & 0xffff) + (sum >> 16);
        let sum = (sum & 0xffff) + (sum >> 16);
        let sum = (sum & 0xffff) + (sum >> 16);
        sum as u16
    }

    /// Returns the checksum for the words in this sum.
    #[inline(always)]
    pub const fn checksum(self) -> u16 {
        !self.fold()
    }
}

/// Returns the sum of `bytes`. An odd last byte is padded with zero (RFC 1071, 1).
pub fn sum(bytes: &[u8]) -> Sum {
    let mut total = Sum::default();
    let (words, rest) = bytes.as_chunks();
    for &word in words {
        total = total.add_u16(u16::from_ne_bytes(word));
    }
    match rest {
        [last] => total.add_u16(u16::from_ne_bytes([*last, 0])),
        _ => total,
    }
}

/// Returns the checksum after the words that it covers have changed by `delta` (RFC 1624, equation
/// 3, with `delta` = ~m + m').
#[inline(always)]
pub const fn update(checksum: u16, delta: u16) -> u16 {
    !plus(!checksum, delta)
}

/// Returns the one's complement sum of two words. There is at most one carry.
#[inline(always)]
pub const fn plus(a: u16, b: u16) -> u16 {
    let sum = a as u32 + b as u32;
    ((sum & 0xffff) + (sum >> 16)) as u16
}

/// Returns true if a checksum field is partial. The kernel has added `delta` to the sum of the
/// pseudo header, which has changed the field from `before` to `after`. A partial checksum contains
/// this sum, and a complete one its complement. Returns false if `delta` is zero, because then
/// neither form of checksum changes.
#[inline(always)]
pub const fn was_partial(before: u16, delta: u16, after: u16) -> bool {
    after != before && after == plus(before, delta)
}

/// What to do with a partial checksum: the sender has left it to its NIC, and the field only
/// contains the sum of the pseudo header (CHECKSUM_PARTIAL in Linux).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PartialChecksum {
    /// The balancer must complete it, because the kernel does not do this after native XDP.
    Finish,
    /// The kernel completes it later, because the packet is still a socket buffer (generic XDP and
    /// TC). Only the sum of the pseudo header is updated.
    Keep,
}

/// The form of the checksum in a TCP checksum field.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChecksumForm {
    /// The complete checksum.
    Complete,
    /// Only the sum of the pseudo header. The NIC does the rest.
    Partial,
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_example_of_rfc_1071_sums_to_ddf2() {
        let bytes = [0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7];
        assert_eq!(sum(&bytes).fold().to_be(), 0xddf2);
    }

    #[test]
    fn the_example_of_rfc_1624_gives_zero() {
        // Header checksum 0xdd2f, a field changes from 0x5555 to 0x3285.
        let delta = Sum::default().add_u16(!0x5555).add_u16(0x3285).fold();
        assert_eq!(update(0xdd2f, delta), 0x0000);
    }

    #[test]
    fn a_partial_checksum_is_recognized_by_its_change() {
        for before in 0..=u16::MAX {
            for delta in [0, 1, 0x7fff, 0x8000, 0x8001, 0xfffe, 0xffff] {
                let is_zero = delta == 0 || delta == u16::MAX;
                let partial = plus(before, delta);
                // Zero has two representations, which only differ if nothing else is in the field.
                if before != 0 {
                    assert_eq!(was_partial(before, delta, partial), !is_zero);
                }
                assert!(!was_partial(before, delta, update(before, delta)));
            }
        }
    }

    proptest! {
        #[test]
        fn an_update_equals_a_recomputation(
            mut words in proptest::collection::vec(any::<u16>(), 2..80),
            at in any::<proptest::sample::Index>(),
            new in any::<u16>(),
        ) {
            // Word 0 is never zero, as in every real header. If all words are zero, RFC 1624 does
            // not distinguish the two representations of zero.
            words[0] |= 1;
            let at = 1 + at.index(words.len() - 1);
            let total = |words: &[u16]| words.iter().fold(Sum::default(), |sum, w| sum.add_u16(*w));
            let before = total(&words).checksum();
            let delta = Sum::default().add_u16(!words[at]).add_u16(new).fold();
            words[at] = new;
            prop_assert_eq!(update(before, delta), total(&words).checksum());
        }
    }
}
