//! Inserts the header of the PROXY protocol, without translating later sequence numbers
//! (docs/design/0047).
//!
//! The SYN gets a sequence number that is lower by the length of the header. The header then fills
//! the gap before the client's first byte. Until the server has acknowledged the header:
//!
//! | packet | action |
//! |---|---|
//! | client's SYN | lower its sequence number, and remove its data |
//! | client's ACK without data | replace it by the header |
//! | client's segment that begins in the gap | replace it by the header, because it could forge one |
//! | client's segment that could carry a SYN cookie | replace it by the header, for the same reason |
//! | server's ACK without data, of the gap | the header was lost: answer with the header |
//! | other packet of the server that acknowledges the gap | raise its acknowledgment number |
//!
//! So the timers of the two ends repeat a lost header.

use crate::base::order;
use crate::packet::header_segment::Edit;
use crate::policy::connection_count;
use crate::policy::context::PacketContext;
use crate::tables::flow::{Direction, Progress};
use crate::tables::pending_header::PendingHeader;
use crate::tables::target::Target;
use crate::tables::verdict::Reason;
use crate::tables::{FlowEntry as _, Tables};
use crate::wire::addr::Address;
use crate::wire::checksum::{self, Sum};
use crate::wire::tcp::Flags;

/// How often a header is sent in answer to the server. Without a limit, a server that answers each
/// header with the same ACK would exchange packets with the balancer forever. One lost header
/// causes an ACK for each segment in the client's first window.
const REPEATS_MAX: u8 = 100;

/// A client sends at most this many bytes before the server's first ACK, because the window in a
/// SYN+ACK is not scaled.
const FIRST_WINDOW: u32 = 1 << 16;

/// Returns true if `number` comes before `limit` (RFC 9293, 3.4).
#[inline(always)]
const fn is_before(number: u32, limit: u32) -> bool {
    (number.wrapping_sub(limit) as i32) < 0
}

/// Returns false if a packet that is forwarded needs none of the steps in this module.
#[inline(always)]
pub(crate) fn may_have_header<A: Address>(context: &PacketContext<A>, target: &Target<A>) -> bool {
    let flow = &context.half_open.flow;
    let is_marked = match flow.direction() {
        Direction::Forward => PendingHeader::of_flow(flow).is_some(),
        Direction::Reply => flow.hop.has_header_mark(),
    };
    (context.pending_header.version != 0 || is_marked || target.proxy_version != 0)
        && target.mode().sees_replies()
}

/// Returns true if the connection of a packet that is forwarded has a pending header, which is then
/// in the context. The caller must continue with [`write_header`] and [`insert_header`].
#[inline(always)]
pub fn find_pending_header<A: Address, T: Tables<A>>(
    tables: &T,
    context: &mut PacketContext<A>,
) -> bool {
    let (segment, flow) = (&context.segment, &context.half_open.flow);
    let Some(target) = tables.target(flow.target()) else {
        return false;
    };
    context.client_key = flow.forward_key(|| segment.key, &target);
    // The steps for PENDING have stored the header.
    if context.pending_header.version != 0 {
        return true;
    }
    let Some(forward) = tables.flow(&context.client_key) else {
        return false;
    };
    if let Some(header) = PendingHeader::of_flow(&forward.get()) {
        context.pending_header = header;
        return true;
    }
    // A SYN can pass through an old flow that the server no longer knows. That connection would have
    // no header, or one that the client has written. The client's next SYN replaces the closed flow.
    // One SYN or SYN+ACK alone may be a late copy, so it does not close the flow.
    if !segment.flags.intersects(Flags::SYN) {
        return false;
    }
    let is_second = forward
        .add_progress(Progress::DOUBTED)
        .contains(Progress::DOUBTED);
    if flow.direction() == Direction::Reply && segment.flags.intersects(Flags::ACK) {
        let marks = Progress::INEXACT_RESET.with(Progress::END_SEEN);
        if is_second && !forward.add_progress(marks).is_closed() {
            forward.record_change();
            let client = flow.client_address(&segment.key);
            connection_count::count_closed(tables, target.service, flow.target(), client);
        }
        context.verdict.reason = Reason::CutOff;
    } else if segment.flags.is_initial_syn() && segment.payload != 0 {
        // With TCP Fast Open, the server would read this data before its answer arrives here.
        context.verdict.reason = Reason::HeaderPending;
    }
    false
}

/// Writes the bytes of the pending header to the context. Returns false if that is not possible.
#[inline(always)]
pub fn write_header<A: Address, T: Tables<A>>(_: &T, context: &mut PacketContext<A>) -> bool {
    let Some(version) = context.pending_header.version() else {
        return false;
    };
    context.edit.header.write(version, &context.client_key);
    context.edit.sum = context.edit.header.sum();
    true
}

/// Decides how a packet of a connection with a pending header changes. Returns false if it is only
/// rewritten like any other packet.
#[inline(always)]
pub fn insert_header<A: Address, T: Tables<A>>(tables: &T, context: &mut PacketContext<A>) -> bool {
    context.edit.sequence = context.segment.sequence;
    context.edit.acknowledgment = context.segment.acknowledgment;
    context.edit.quoted_shift = context.edit.header.length();
    context.edit.kind = match context.half_open.flow.direction() {
        Direction::Forward => edit_client_segment(tables, context),
        Direction::Reply => edit_server_segment(tables, context),
    };
    let sum = |sequence: u32, acknowledgment: u32| {
        Sum::default()
            .add_u32(sequence.to_be())
            .add_u32(acknowledgment.to_be())
    };
    let before = sum(context.segment.sequence, context.segment.acknowledgment);
    let delta = sum(context.edit.sequence, context.edit.acknowledgment).subtract(before);
    // Like the ports, the numbers are not part of a partial checksum.
    context.rewrite.port_delta = checksum::plus(context.rewrite.port_delta, delta.fold());
    context.edit.kind != Edit::None
}

#[inline(always)]
fn edit_client_segment<A: Address, T: Tables<A>>(
    tables: &T,
    context: &mut PacketContext<A>,
) -> Edit {
    let (segment, first) = (&context.segment, context.pending_header.client_first);
    let length = context.edit.header.length();
    if segment.flags.intersects(Flags::RST) {
        // In FLOWS, the server has most likely received the header. Any other number answers a
        // packet of an older connection.
        if segment.sequence != first || tables.has_flow(&segment.key) {
            return Edit::None;
        }
        context.edit.sequence = first.wrapping_sub(length);
        return Edit::Numbers;
    }
    if segment.flags.intersects(Flags::SYN) {
        return edit_syn(tables, context);
    }
    let is_empty_ack = segment.flags.is_plain_ack() && segment.payload == 0;
    // A SYN cookie stays valid if both numbers are shifted by the same amount. So a segment behind
    // the gap could open the connection, too, if it had another acknowledgment number.
    let follows_header = segment.sequence.wrapping_sub(first) < FIRST_WINDOW
        && segment.acknowledgment == context.pending_header.server_first;
    if !is_empty_ack && follows_header {
        return Edit::None;
    }
    // Another CPU may have overwritten the header while this CPU was reading it. That CPU first
    // removes the mark, and then overwrites the sequence number. So the copy of the header comes
    // before this load of the mark.
    order::barrier();
    let forward = tables.flow(&segment.key);
    if forward.is_some_and(|forward| PendingHeader::of_flow(&forward.get()).is_none()) {
        return Edit::None;
    }
    context.edit.sequence = first.wrapping_sub(length);
    Edit::Header
}

#[inline(always)]
fn edit_syn<A: Address, T: Tables<A>>(tables: &T, context: &mut PacketContext<A>) -> Edit {
    let is_handshake = matches!(
        context.verdict.reason,
        Reason::Opened | Reason::Redispatched | Reason::SynUnanswered | Reason::SynRetransmitted
    );
    if !is_handshake {
        context.verdict.reason = Reason::HeaderPending;
        return Edit::None;
    }
    let length = context.edit.header.length();
    let reply_key = context.rewrite.to.reversed();
    if let Some(reply) = tables.half_open(&reply_key)
        && reply.progress.header_length() == 0
    {
        // The copy is in the context, because the kernel's stack is too small for it.
        context.half_open_pair = *reply;
        let progress = &mut context.half_open_pair.progress;
        *progress = progress.with(Progress::for_header(0, length));
        tables.update_half_open(&reply_key, &context.half_open_pair);
    }
    context.edit.sequence = context.segment.sequence.wrapping_sub(length);
    // Data in a SYN (TCP Fast Open) would take the place of the header. The client sends it again,
    // because the server does not acknowledge it.
    if context.segment.payload == 0 {
        return Edit::Numbers;
    }
    context.edit.sum = context.options.sum(context.options_length);
    Edit::SynWithoutData
}

#[inline(always)]
fn edit_server_segment<A: Address, T: Tables<A>>(
    tables: &T,
    context: &mut PacketContext<A>,
) -> Edit {
    let (segment, first) = (&context.segment, context.pending_header.client_first);
    let start = first.wrapping_sub(context.edit.header.length());
    if !segment.flags.intersects(Flags::ACK) {
        return Edit::None;
    }
    if segment.flags.intersects(Flags::SYN) && segment.acknowledgment != start {
        // The server answers another SYN, which has left no gap or a different gap.
        context.verdict.reason = Reason::CutOff;
        return Edit::None;
    }
    let forward = tables.flow(&context.client_key);
    if is_before(segment.acknowledgment, start) {
        return Edit::None;
    }
    if !is_before(segment.acknowledgment, first) {
        if let Some(forward) = forward {
            // The reply flow comes first: once the forward flow has no mark, no later packet clears
            // the mark of the reply flow.
            if let Some(reply) = tables.flow(&segment.key) {
                reply.set_client_hop(context.rewrite.hop);
            }
            order::barrier();
            forward.set_client_hop(context.rewrite.hop);
            forward.record_change();
        }
        return Edit::None;
    }
    let is_empty_ack = segment.flags.is_plain_ack() && segment.payload == 0;
    if let Some(forward) = forward
        && is_empty_ack
        && context.pending_header.repeats < REPEATS_MAX
    {
        context.pending_header.repeats += 1;
        forward.set_client_hop(context.pending_header.to_hop());
        // The server's own sequence number would acknowledge data that the client may lack.
        context.edit.acknowledgment = context.pending_header.server_first;
        context.edit.sequence = start;
        context.rewrite.to = segment.key.reversed();
        context.rewrite.hop = context.return_hop;
        context.rewrite.is_local = 0;
        context.verdict.reason = Reason::HeaderRepeated;
        context.verdict.direction = Direction::Forward;
        return Edit::RepeatedHeader;
    }
    context.edit.acknowledgment = first;
    Edit::Numbers
}
