//! Writes the line of version 1.
//!
//! No branch depends on the addresses, because the kernel's verifier would follow each combination
//! of branches. Conditions are numbers instead: 1 for true, and 0 for false.

use super::{Header, SIGNATURE_V1};
use crate::base::pod::opaque;
use crate::wire::addr::{Address, Ipv4, Ipv6, Port};
use crate::wire::key::FlowKey;

/// Repeats `$body` for each index. Linux 7.3 verifies the whole program twice if a loop reads an
/// array on the stack.
macro_rules! unroll {
    ($name:ident in [$($index:literal)+] $body:block) => {
        $({
            const $name: usize = $index;
            $body
        })+
    };
}

impl Header {
    #[inline(always)]
    pub(super) fn push_line<A: Address>(&mut self, key: &FlowKey<A>) {
        let is_ipv4 = size_of::<A>() == size_of::<Ipv4>();
        self.push(SIGNATURE_V1);
        self.push(if is_ipv4 { b"TCP4" } else { b"TCP6" });
        self.push_address(key.source);
        self.push_address(key.destination);
        self.push_port(key.source_port);
        self.push_port(key.destination_port);
        self.push(b"\r\n");
    }

    #[inline(always)]
    fn push_address<A: Address>(&mut self, address: A) {
        self.push(b" ");
        match address.mapped() {
            Ipv6([.., last]) if size_of::<A>() == size_of::<Ipv4>() => self.push_ipv4(last),
            address => self.push_ipv6(address),
        }
    }

    #[inline(always)]
    fn push_port(&mut self, port: Port) {
        self.push(b" ");
        self.push_decimal(port.number().into(), &[10_000, 1000, 100, 10]);
    }

    #[inline(always)]
    fn push_ipv4(&mut self, address: u32) {
        unroll!(INDEX in [0 1 2 3] {
            self.push_decimal(address.to_ne_bytes()[INDEX].into(), &[100, 10]);
            self.push_times(b'.', u32::from(INDEX != 3));
        });
    }

    /// Appends `number` without leading zeros. `powers` are the values of all digits but the last.
    #[inline(always)]
    fn push_decimal(&mut self, number: u32, powers: &[u32]) {
        for &power in powers {
            self.push_times(b'0' + (number / power % 10) as u8, reaches(number, power));
        }
        self.push(&[b'0' + (number % 10) as u8]);
    }

    /// Appends the short form of RFC 5952, 4, because servers log the text as it is.
    #[inline(always)]
    fn push_ipv6(&mut self, Ipv6(words): Ipv6) {
        let group = |index: usize| u32::from_be(words[index / 2]) >> (16 - index % 2 * 16) & 0xffff;
        let mut zeros = 0;
        unroll!(INDEX in [0 1 2 3 4 5 6 7] {
            zeros |= (reaches(group(INDEX), 1) ^ 1) << INDEX;
        });
        let omitted = longest_run(zeros);
        let first_omitted = omitted & !(omitted << 1);
        self.push_times(b':', omitted & 1);
        unroll!(INDEX in [0 1 2 3 4 5 6 7] {
            let is_written = opaque(!omitted >> INDEX & 1);
            self.push_group(group(INDEX), is_written);
            let is_followed = is_written & u32::from(INDEX != 7);
            self.push_times(b':', is_followed | first_omitted >> INDEX & 1);
        });
    }

    /// Appends 16 bits without leading zeros. `group` is 0 unless it `is_written`.
    #[inline(always)]
    fn push_group(&mut self, group: u32, is_written: u32) {
        self.push_times(hex_digit(group >> 12), reaches(group, 0x1000));
        self.push_times(hex_digit(group >> 8), reaches(group, 0x100));
        self.push_times(hex_digit(group >> 4), reaches(group, 0x10));
        self.push_times(hex_digit(group), is_written);
    }
}

/// Returns 1 if `number` is at least `limit`, and 0 otherwise. Both have at most 16 bits.
#[inline(always)]
fn reaches(number: u32, limit: u32) -> u32 {
    // Without `opaque`, the compiler turns the arithmetic back into a branch.
    opaque(opaque(number + (1 << 16) - limit) >> 16 & 1)
}

/// Returns the digit for the lowest four bits of `number`.
#[inline(always)]
fn hex_digit(number: u32) -> u8 {
    let value = number & 0xf;
    (u32::from(b'0') + value + reaches(value, 10) * u32::from(b'a' - b'0' - 10)) as u8
}

/// Returns the longest run of at least two set bits in a byte, or 0 if there is none. Of runs with
/// the same length, it returns the lowest.
#[inline(always)]
fn longest_run(bits: u32) -> u32 {
    let (mut starts, mut run) = (bits & bits >> 1, 0b11);
    for _ in 2..8 {
        let longer = starts & starts >> 1;
        let exists = reaches(longer, 1);
        starts ^= (starts ^ longer) & opaque(exists.wrapping_neg());
        run |= run << exists;
    }
    starts.isolate_lowest_one() * run
}
