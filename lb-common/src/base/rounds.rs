//! Loops that stay loops in the kernel program. The compiler would unroll them, and the verifier
//! needs time for each instruction.

use crate::base::pod::opaque_successor;

/// Counts from 0 to below `count`.
#[inline(always)]
pub(crate) const fn rounds(count: u32) -> Rounds {
    Rounds { next: 0, count }
}

/// See [`rounds`].
pub(crate) struct Rounds {
    /// Has 64 bits. If a smaller counter is on the stack, the verifier of Linux 6.1 and older forgets
    /// its value, and mistakes the loop for an infinite loop.
    next: u64,
    count: u32,
}

impl Iterator for Rounds {
    type Item = u32;

    #[inline(always)]
    fn next(&mut self) -> Option<u32> {
        let round = self.next;
        if round >= u64::from(self.count) {
            return None;
        }
        self.next = opaque_successor(round);
        Some(round as u32)
    }
}
