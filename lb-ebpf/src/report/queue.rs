//! What the agent's queue gets from the kernel program: packets of waiting connections, the SYNs
//! that it may have to repeat, and refusals.

use lb_common::base::atomic::{Word as _, WordPtr};
use lb_common::base::order;
use lb_common::policy::context::PacketContext;
use lb_common::tables::Selection;
use lb_common::tables::event::Urgency;
use lb_common::tables::flow::FlowKey;
use lb_common::tables::queue::{QueuedFrame, RecentSyns, recent_syn_index};
use lb_common::wire::addr::{Ipv6, Port};

use super::{mapped, spend_budget};
use crate::maps::{QUEUED, RECENT_SYNS};
use crate::packet::Hook;
use crate::tables::{AddressFamily, Maps};

/// Sends a copy of the packet to the queue. The copy is lost if the frame is too long, the buffer is
/// full or the budget is used up. The agent then gets the client's next packet instead.
#[inline(always)]
pub fn send_packet<A>(packet: &impl Hook, context: &PacketContext<A>) -> Option<()> {
    spend_budget(Urgency::Queued)?;
    let mut entry = QUEUED.reserve::<QueuedFrame>(0)?;
    // SAFETY: the kernel's buffer is initialized memory, and every bit pattern is a valid entry.
    let copied = copy(packet, context, unsafe { entry.assume_init_mut() });
    match copied {
        Some(()) => entry.submit(0),
        None => entry.discard(0),
    }
    copied
}

/// Stores a copy of a SYN that is sent to a server.
#[inline(always)]
pub fn store_syn<A>(packet: &impl Hook, context: &PacketContext<A>) -> Option<()> {
    let element = RECENT_SYNS.get_ptr_mut(recent_syn_index(context.segment.key.source_port))?;
    // SAFETY: the element belongs to this CPU, and programs on one CPU do not interrupt each other.
    let syns = unsafe { &mut *element };
    let position = syns.next_position();
    syns.count = syns.count.wrapping_add(1);
    copy(packet, context, syns.copies.get_mut(position)?)
}

/// Returns the copies for a client with this `port`, without reading them.
#[inline(always)]
pub fn recent_syns(port: Port) -> Option<&'static RecentSyns> {
    RECENT_SYNS.get(recent_syn_index(port))
}

/// Starts to read the copy that [`store_syn`] replaces next.
#[inline(always)]
pub fn prefetch_syn(syns: &RecentSyns) {
    if let Some(oldest) = syns.copies.get(syns.next_position()) {
        // SAFETY: the pointers come from references.
        unsafe {
            (&raw const oldest.length).read_volatile();
            // A SYN reaches into the next cache line.
            (&raw const oldest.words[12]).read_volatile();
        }
    }
}

/// Reports the connection of a withheld refusal. If the report is lost, the client's own next SYN
/// gets another server.
#[inline(always)]
pub fn send_refusal<A: AddressFamily>(context: &PacketContext<A>) -> Option<()> {
    spend_budget(Urgency::Queued)?;
    let flow = &context.half_open.flow;
    let target = Selection::<A>::target(&Maps, flow.target())?;
    let key = mapped(&flow.pair_key(&context.segment.key, &target));
    QUEUED.output::<FlowKey<Ipv6>>(&key, 0).ok()
}

/// The length of the copy is 0 until the copy is complete, because the agent may read it meanwhile.
#[inline(always)]
fn copy<A>(packet: &impl Hook, context: &PacketContext<A>, to: &mut QueuedFrame) -> Option<()> {
    // SAFETY: the pointer comes from a reference.
    unsafe { WordPtr::at(&raw mut to.length) }.store(0);
    // The 0 comes before the first byte of the new copy.
    order::barrier();
    to.ifindex = packet.ifindex();
    to.time = context.now;
    to.is_rejected_silently = context.verdict.silent.into();
    packet.copy_frame(to)?;
    // SAFETY: the pointer comes from a reference.
    let length = unsafe { WordPtr::at(&raw mut to.length) };
    // The whole copy comes before its length.
    order::publish(length, packet.length() as u32);
    Some(())
}
