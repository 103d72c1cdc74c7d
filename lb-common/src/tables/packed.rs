//! Packed Maglev tables (docs/design/0015).
//!
//! A service with a packed table has one slot for each of its targets. Each entry of the table is the
//! number of such a slot, so it needs only a few bits instead of a whole slot. The words of the table
//! follow the service's members in SLOTS.

/// Number of entries in a Maglev table. It must be a prime that is 2 modulo 3 (ADR 0014). This is the
/// largest such prime for which a plain table and the IDs of 1024 servers fit into 16384 slots. Half
/// the size would be too small for the guarantee of `lb_engine::tables::maglev`: if one of ten servers
/// is removed, at most 1 % of the entries of other servers change.
pub const MAGLEV_ENTRIES: u32 = 15_359;

/// The width of an entry in a packed table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Packing(u8);

impl Packing {
    /// The service has no packed table: the algorithm selects a slot directly.
    pub const NONE: Self = Self(0);

    /// Returns the narrowest entries for this number of targets. Wider entries than a byte would save
    /// little.
    pub const fn for_targets(count: usize) -> Self {
        Self(match count {
            1..=2 => 1,
            3..=4 => 2,
            5..=16 => 4,
            17..=256 => 8,
            _ => 0,
        })
    }

    /// Returns the packing for the result of [`Self::bits`].
    #[inline(always)]
    pub const fn from_bits(bits: u8) -> Self {
        Self(bits)
    }

    /// Returns the number of bits of an entry.
    pub const fn bits(self) -> u8 {
        self.0
    }

    /// Returns the number of words of the table.
    pub const fn words(self) -> u32 {
        (MAGLEV_ENTRIES * self.0 as u32).div_ceil(u32::BITS)
    }

    /// Returns the number of the word that has this `entry`, and the entry's position in the word.
    #[inline(always)]
    pub const fn locate(self, entry: u32) -> (u32, u32) {
        let bit = entry.wrapping_mul(self.0 as u32);
        (bit / u32::BITS, bit % u32::BITS)
    }

    /// Returns the value of an `entry`. `word_at` returns a word of the table.
    #[inline(always)]
    pub fn read(self, entry: u32, word_at: impl FnOnce(u32) -> u32) -> u32 {
        let (word, shift) = self.locate(entry);
        word_at(word).wrapping_shr(shift) & !u32::MAX.wrapping_shl(self.0 as u32)
    }
}
