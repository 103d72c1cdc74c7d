//! The TCP header without options.

use core::ops::BitOr;

use network_types::tcp::TcpHdr;

use crate::base::pod::{bytes_of, load_word, opaque, split, store_word};
use crate::wire::addr::{Address, Port};
use crate::wire::checksum::{Sum, plus};
use crate::wire::network::TCP;

/// The TCP header in a packet. 16-bit fields are in network order.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TcpHeader {
    /// Source port.
    pub source: Port,
    /// Destination port.
    pub destination: Port,
    pub(crate) sequence: [u16; 2],
    pub(crate) acknowledgment: [u16; 2],
    /// Length of the header in 32-bit words, in the upper four bits.
    pub data_offset: u8,
    /// The flags.
    pub flags: Flags,
    /// Receive window.
    pub window: u16,
    /// Checksum over pseudo header, header and payload.
    pub checksum: u16,
    /// Urgent pointer.
    pub urgent: u16,
}

impl TcpHeader {
    /// Value of `data_offset` in a header without options.
    pub const PLAIN: u8 = 5 << 4;

    /// Returns the sequence number of the first byte, in host order.
    #[inline(always)]
    pub fn sequence(&self) -> u32 {
        u32::from_be(load_word::<0, _>(&self.sequence))
    }

    /// Returns the sequence number that the sender expects next, in host order.
    #[inline(always)]
    pub fn acknowledgment(&self) -> u32 {
        u32::from_be(load_word::<0, _>(&self.acknowledgment))
    }

    /// Sets the sequence number and the acknowledgment number, which are given in host order.
    #[inline(always)]
    pub fn set_numbers(&mut self, sequence: u32, acknowledgment: u32) {
        self.sequence = split(sequence.to_be());
        self.acknowledgment = split(acknowledgment.to_be());
    }

    /// Returns the sum over this header without its checksum field.
    #[inline(always)]
    pub fn sum(&self) -> Sum {
        Sum::default()
            .add_u16(self.source.0)
            .add_u16(self.destination.0)
            .add_u32(self.sequence().to_be())
            .add_u32(self.acknowledgment().to_be())
            .add_u16(u16::from_ne_bytes([self.data_offset, self.flags.0]))
            .add_u16(self.window)
            .add_u16(self.urgent)
    }

    /// Returns the length of the header in bytes, including options. This is the value in the
    /// header, which may be wrong.
    #[inline(always)]
    pub fn length(&self) -> u16 {
        (self.data_offset >> 4) as u16 * 4
    }
}

const _: () = assert!(size_of::<TcpHeader>() == TcpHdr::LEN);

/// TCP flags.
#[repr(transparent)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Flags(pub u8);

impl Flags {
    /// The sender has no more data.
    pub const FIN: Self = Self(0x01);
    /// The sender opens a connection.
    pub const SYN: Self = Self(0x02);
    /// The connection is reset.
    pub const RST: Self = Self(0x04);
    /// The receiver should deliver the data immediately.
    pub const PSH: Self = Self(0x08);
    /// The acknowledgment number is valid.
    pub const ACK: Self = Self(0x10);
    /// The urgent pointer is valid.
    pub const URG: Self = Self(0x20);

    /// The flags that change the state of a connection.
    const CONTROL: Self = Self(Self::FIN.0 | Self::SYN.0 | Self::RST.0 | Self::ACK.0);

    /// Returns true if all of `bits` are set.
    #[inline(always)]
    pub const fn contains(self, bits: Self) -> bool {
        self.0 & bits.0 == bits.0
    }

    /// Returns true if any of `bits` is set.
    #[inline(always)]
    pub const fn intersects(self, bits: Self) -> bool {
        self.0 & bits.0 != 0
    }

    /// Returns how many sequence numbers the flags use.
    #[inline(always)]
    pub const fn sequence_length(self) -> u32 {
        self.intersects(Self::SYN) as u32 + self.intersects(Self::FIN) as u32
    }

    /// Returns true for a packet in the middle of a connection: an ACK without SYN, FIN and RST.
    #[inline(always)]
    pub const fn is_plain_ack(self) -> bool {
        self.0 & Self::CONTROL.0 == Self::ACK.0
    }

    /// Returns true for a FIN with ACK, but without SYN and RST.
    #[inline(always)]
    pub const fn is_fin_with_ack(self) -> bool {
        self.0 & Self::CONTROL.0 == Self::ACK.0 | Self::FIN.0
    }

    /// Returns true for a SYN with ACK, but without FIN and RST.
    #[inline(always)]
    pub const fn is_syn_with_ack(self) -> bool {
        self.0 & Self::CONTROL.0 == Self::ACK.0 | Self::SYN.0
    }

    /// Returns true for the first packet of a connection: a SYN without ACK, FIN and RST. PSH and
    /// the flags for ECN (RFC 3168) do not matter.
    #[inline(always)]
    pub const fn is_initial_syn(self) -> bool {
        self.0 & Self::CONTROL.0 == Self::SYN.0
    }
}

impl BitOr for Flags {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

/// The TCP options of a segment: the last 40 bytes of its headers. If the options are shorter than
/// that, the first bytes belong to the TCP and network headers before them.
///
/// The kernel's verifier needs a constant length for each access to a packet. 40 bytes from the
/// start of the options could reach beyond the end of a short packet, but the 40 bytes before their
/// end always exist.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TcpOptions {
    pub(crate) words: [u16; Self::LENGTH_MAX / 2],
}

impl TcpOptions {
    /// Largest length of all options in bytes (RFC 9293, 3.1).
    pub const LENGTH_MAX: usize = 40;
    /// The kind of the option for Multipath TCP.
    pub const MULTIPATH: u8 = 30;
    /// The kind of an option for experiments (RFC 4727), which receivers ignore.
    pub const EXPERIMENT: u8 = 253;

    const END: u8 = 0;
    const NO_OPERATION: u8 = 1;
    const MSS: u8 = 2;
    const MSS_LENGTH: u8 = 4;

    /// Copies the options of a packet. An assignment would need three times as many instructions.
    #[inline(always)]
    pub fn copy_from(&mut self, other: &Self) {
        macro_rules! copy_words {
            ($($offset:literal)+) => {
                $(store_word::<$offset, _>(&mut self.words, load_word::<$offset, _>(&other.words));)+
            };
        }
        copy_words!(0 4 8 12 16 20 24 28 32 36);
    }

    /// Returns the last 12 bytes of the options as three words.
    #[inline(always)]
    pub fn last_words(&self) -> [u32; 3] {
        [
            load_word::<28, _>(self),
            load_word::<32, _>(self),
            load_word::<36, _>(self),
        ]
    }

    /// Returns the sum over the options, which are `length` bytes long.
    #[inline(always)]
    pub fn sum(&self, length: u32) -> Sum {
        let mut sum = Sum::default();
        macro_rules! add_words {
            ($($offset:literal)+) => {$(
                // 1 if the word is an option, and else 0. The kernel's verifier would follow a branch.
                let is_option = opaque(opaque(length + $offset + (64 - Self::LENGTH_MAX as u32)) >> 6 & 1);
                sum = sum.add_u32(load_word::<$offset, _>(self).wrapping_mul(is_option));
            )+};
        }
        add_words!(0 4 8 12 16 20 24 28 32 36);
        sum
    }

    /// Returns true for the options of nearly all SYNs and SYN+ACKs of Linux: MSS, SACK permitted,
    /// timestamps, no operation and window scale. This is much cheaper than [`Self::find`].
    #[inline(always)]
    pub fn are_those_of_linux(&self, length: u32) -> bool {
        let differs = |word: u32, mask: [u8; 4], kinds_and_lengths: [u8; 4]| {
            word & u32::from_ne_bytes(mask) ^ u32::from_ne_bytes(kinds_and_lengths)
        };
        let difference = (length ^ 20)
            | differs(load_word::<20, _>(self), [!0, !0, 0, 0], [2, 4, 0, 0])
            | differs(load_word::<24, _>(self), [!0; 4], [4, 2, 8, 10])
            | differs(load_word::<36, _>(self), [!0, !0, !0, 0], [1, 3, 3, 0]);
        // Otherwise, the compiler would use a branch for each word, and the verifier follow each.
        opaque(difference) == 0
    }

    /// Returns the MSS of options that [are those of Linux](Self::are_those_of_linux).
    #[inline(always)]
    pub fn mss_of_linux(&self) -> u16 {
        u32::from_be(load_word::<20, _>(self)) as u16
    }

    /// Returns the offset of the first option of this `kind`. There are `length` bytes of options.
    #[inline(always)]
    pub fn find(&self, length: usize, kind: u8) -> Option<usize> {
        let bytes = bytes_of(self);
        let start = Self::LENGTH_MAX.wrapping_sub(length);
        let mut offset = start;
        for _ in 0..Self::LENGTH_MAX {
            if offset >= Self::LENGTH_MAX - 1 {
                return None;
            }
            let (found, length_byte) = (*bytes.get(offset)?, *bytes.get(offset + 1)?);
            if found == Self::END {
                return None;
            }
            if found == kind {
                // After an invalid length, the mask below can wrap the offset to a position before
                // the first option.
                return (offset >= start).then_some(offset);
            }
            // `has_length` is 0 for NO_OPERATION, which has only one byte, and 1 for all other
            // kinds. A branch would multiply the paths that the kernel's verifier checks.
            let has_length = (usize::from(found) + 255 - usize::from(Self::NO_OPERATION)) >> 8;
            let option_length = has_length * usize::from(length_byte) + (1 - has_length);
            // The mask only matters for invalid lengths. With the mask, the kernel's verifier sees
            // the same range of offsets in every iteration. Otherwise, the verifier would check the
            // loop again for each possible offset.
            offset = (offset + option_length) & 63;
        }
        None
    }

    /// Reduces the option for the maximum segment size to `limit`. There are `length` bytes of
    /// options. Returns the change of the one's complement sum over the segment, or `None` if there
    /// is no such option with a larger value.
    #[inline(always)]
    pub fn limit_mss(&mut self, length: usize, limit: u16) -> Option<u16> {
        let offset = self.find(length, Self::MSS)?;
        let byte = |index| bytes_of(self).get(offset + index).copied();
        if byte(1)? != Self::MSS_LENGTH || u16::from_be_bytes([byte(2)?, byte(3)?]) <= limit {
            return None;
        }
        let [high, low] = limit.to_be_bytes();
        let delta = self.set_byte(offset + 2, high);
        Some(plus(delta, self.set_byte(offset + 3, low)))
    }

    /// Replaces the byte at this offset. Returns the change of the one's complement sum over the
    /// segment.
    #[inline(always)]
    pub fn set_byte(&mut self, offset: usize, value: u8) -> u16 {
        let Some(word) = self.words.get_mut(offset / 2) else {
            return 0;
        };
        let (other_byte, new_byte) = match offset % 2 {
            0 => ([0, u8::MAX], [value, 0]),
            _ => ([u8::MAX, 0], [0, value]),
        };
        let before = Sum::default().add_u16(*word);
        *word = *word & u16::from_ne_bytes(other_byte) | u16::from_ne_bytes(new_byte);
        Sum::default().add_u16(*word).subtract(before).fold()
    }
}

/// Returns the sum of TCP's pseudo header (RFC 9293, 3.1; RFC 8200, 8.1). `length` is the length of
/// the TCP header and the payload in bytes.
#[inline(always)]
pub fn pseudo_sum<A: Address>(source: A, destination: A, length: u16) -> Sum {
    source
        .sum()
        .add(destination.sum())
        .add_u16(u16::from(TCP).to_be())
        .add_u16(length.to_be())
}
