//! The path check: reserves source ports for the agent, and tells it about handshakes of clients.

use aya_ebpf::programs::XdpContext;
use lb_common::policy::probe::reserve_port;
use lb_common::tables::probe::{Reservation, awaits_handshake, has_seen_handshake};
use lb_common::tables::target::TargetId;
use lb_common::tables::variables::handshake_watch;

use crate::global::from_words;
use crate::kernel;
use crate::maps::variable;
use crate::reap::read_words;
use crate::tables::{AddressFamily, Maps};

/// Makes the [`Reservation`] in `request`. Returns 1, or 0 if its port is taken.
#[inline(always)]
pub fn reserve<A: AddressFamily>(request: &XdpContext) -> u32 {
    read_words::<A>(request, 0).map_or(0, A::reserve_one)
}

/// The rest of [`reserve`], which needs a stack frame of its own.
#[inline(always)]
pub fn reserve_one<A: AddressFamily>(words: A::KeyWords) -> u32 {
    let reservation = from_words::<A, Reservation<A>>(words);
    u32::from(reserve_port(&Maps, &reservation, kernel::now()))
}

/// Records that a client has finished a handshake with a target, if the agent waits for that.
#[inline(always)]
pub fn note_handshake(id: TargetId) {
    let Some(watch) = variable(handshake_watch(id)) else {
        return;
    };
    // SAFETY: the element exists as long as the map, and is read and stored as a whole.
    unsafe {
        if watch.read_volatile() == awaits_handshake(id) {
            watch.write_volatile(has_seen_handshake(id));
        }
    }
}
