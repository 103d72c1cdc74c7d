//! Replication between two balancers: adds the connections of the other balancer to FLOWS for the
//! agent, and records in CHANGES which connections of this balancer have changed.
//!
//! The agent runs the program with a "packet" that contains a list of connections
//! ([`lb_common::tables::replication`]).

use aya_ebpf::programs::XdpContext;
use lb_common::base::atomic::fetch_add;
use lb_common::policy::context::PacketContext;
use lb_common::policy::replicate;
use lb_common::tables::layout::Pod;
use lb_common::tables::replication::{
    CHANGE_OF_IPV6, REPLICATED_MAX, ReplicatedConnection, change_index,
};
use lb_common::wire::addr::Ipv6;

use crate::kernel;
use crate::maps::CHANGES;
use crate::packet::Buffer as _;
use crate::tables::AddressFamily;

/// Nonzero if there is another balancer. The agent sets this before it loads the program.
#[unsafe(no_mangle)]
#[unsafe(link_section = ".rodata")]
static HAS_PEER: u8 = 0;

/// Returns true if changes of connections are recorded. The verifier knows the answer, and removes
/// the code for the other case.
#[inline(always)]
pub fn has_peer() -> bool {
    kernel::setting(&HAS_PEER) != 0
}

/// Returns this CPU's context for replicated connections.
#[inline(always)]
pub fn context<'a, A: AddressFamily>() -> Option<&'a mut PacketContext<A>> {
    let context = A::MAPS.replicated.get_ptr_mut(0);
    // SAFETY: the element exists as long as the map, and belongs to this CPU. No function keeps its
    // reference while another one gets it. Zeros are a valid context.
    context.map(|context| unsafe { &mut *context })
}

/// Adds the connections in the list to FLOWS. Returns how many had each
/// [`ReplicationResult`](lb_common::tables::replication::ReplicationResult).
///
/// Each connection is added by a global function, which the verifier checks only once, and not for
/// each position in the list.
#[inline(always)]
pub fn replicate<A: AddressFamily>(list: &XdpContext) -> u32 {
    let mut results: u32 = 0;
    for index in 0..REPLICATED_MAX {
        let offset = index * size_of::<ReplicatedConnection<A>>();
        let Some(connection) = list.at::<ReplicatedConnection<A>>(offset) else {
            break;
        };
        let Some(context) = context::<A>() else {
            break;
        };
        // SAFETY: `at` has checked the range.
        unsafe {
            copy(&raw const (*connection).key, &mut context.segment.key);
            copy(
                &raw const (*connection).forward,
                &mut context.half_open.flow,
            );
            copy(
                &raw const (*connection).reply,
                &mut context.half_open_pair.flow,
            );
        }
        results = results.wrapping_add(A::replicate_one());
    }
    results
}

/// Adds the connection in the context. Returns what its result adds to the return code.
#[inline(always)]
pub fn replicate_one<A: AddressFamily>() -> u32 {
    replicate::replicate(A::update_replicated, A::make_room, A::add_replicated).summand()
}

/// Copies a value from a packet, which is only guaranteed to begin at an even address. Without
/// volatile accesses, the compiler would use the stack, which is too small.
///
/// # Safety
/// `from` is valid.
#[inline(always)]
unsafe fn copy<T: Pod>(from: *const T, to: &mut T) {
    let (from, to) = (from.cast::<u16>(), core::ptr::from_mut(to).cast::<u16>());
    for word in 0..size_of::<T>() / size_of::<u16>() {
        // SAFETY: both values have this word, and any bits are valid.
        unsafe { to.add(word).write_volatile(from.add(word).read_volatile()) };
    }
}

/// Adds the bucket of a forward flow to CHANGES.
#[inline(always)]
pub fn record_change<A: AddressFamily>(index_plus_one: u32) {
    let family = match size_of::<A>() == size_of::<Ipv6>() {
        true => CHANGE_OF_IPV6,
        false => 0,
    };
    let Some(count) = CHANGES.get_ptr_mut(0) else {
        return;
    };
    // SAFETY: the element exists as long as the map. The counter is only its lower half.
    let number = unsafe { fetch_add(count.cast(), 1) };
    let Some(change) = CHANGES.get_ptr_mut(change_index(number)) else {
        return;
    };
    // SAFETY: the element exists as long as the map, and is stored as a whole.
    unsafe { change.write_volatile(family | index_plus_one as u64) };
}
