//! Removes expired connections from FLOWS for the agent. The kernel program does this, so that all
//! changes of the connection counts are in one place and use atomic operations.
//!
//! The agent runs this program with a "packet" that contains a list of connections
//! ([`lb_common::tables::reap_list`]).

use core::mem::MaybeUninit;

use aya_ebpf::programs::XdpContext;
use lb_common::policy::connection_count;
use lb_common::tables::reap_list::{CANDIDATES_MAX, Candidate};

use crate::global::from_words;
use crate::kernel;
use crate::packet::Buffer as _;
use crate::tables::{AddressFamily, Maps};

/// Removes the connections in the list that have been idle for long enough. Returns their number.
///
/// Each connection is removed by a global function, which the verifier checks only once, and not
/// for each position in the list. Without this global function, Linux up to 6.1 rejects the
/// program, because each possible number of removed connections is a separate case for its
/// verifier.
#[inline(always)]
pub fn reap<A: AddressFamily>(list: &XdpContext) -> u32 {
    const { assert!(size_of::<A::KeyWords>() == size_of::<Candidate<A>>()) };
    let mut reaped = 0;
    for index in 0..CANDIDATES_MAX {
        let Some(candidate) = read_words::<A>(list, index) else {
            break;
        };
        reaped += A::reap_one(candidate);
    }
    reaped
}

/// Returns the element at `index` of a list whose elements are as long as the words of a key.
#[inline(always)]
pub fn read_words<A: AddressFamily>(list: &XdpContext, index: usize) -> Option<A::KeyWords> {
    let element = list.at::<A::KeyWords>(index * size_of::<A::KeyWords>())?;
    // The list is only guaranteed to begin at an even address. `read_unaligned` would need
    // twice as much stack.
    let mut words = MaybeUninit::<A::KeyWords>::uninit();
    let (from, to) = (element.cast::<u64>(), words.as_mut_ptr().cast::<u64>());
    for word in 0..size_of::<A::KeyWords>() / size_of::<u64>() {
        // SAFETY: `at` has checked the range, and both values have this word.
        unsafe { kernel::copy_unaligned(from.add(word), to.add(word)) };
    }
    // SAFETY: all words were written.
    Some(unsafe { words.assume_init() })
}

/// Removes one connection. Returns 1, or 0 if it stays.
#[inline(always)]
pub fn reap_one<A: AddressFamily>(candidate: A::KeyWords) -> u32 {
    let Candidate { key, idle_since } = from_words::<A, Candidate<A>>(candidate);
    u32::from(connection_count::remove_if_idle(&Maps, &key, idle_since))
}
