//! The short path for the second and the third packet of an ordinary handshake: both flows are in
//! PENDING, and nothing about the connection has changed since its SYN.
//!
//! Each function takes the place of [`handshake::find_half_open`]. For an ordinary handshake, it
//! also has the effect of the general steps that follow, without their repeated lookups and their
//! checks for other packets. It leaves all other packets to these steps.

use crate::policy::context::PacketContext;
use crate::policy::handshake::{self, Search};
use crate::tables::Tables;
use crate::tables::flow::{Direction, Progress};
use crate::tables::verdict::{Reason, Verdict};
use crate::wire::addr::Address;

/// Searches PENDING for a SYN+ACK. Sets the verdict if this is the server's first answer.
#[inline(always)]
pub fn answer_handshake<A: Address, T: Tables<A>>(
    tables: &T,
    context: &mut PacketContext<A>,
) -> Search {
    let Some(entry) = handshake::copy_half_open(tables, context) else {
        return Search::NotFound;
    };
    let reply = &context.half_open;
    // Any mark shows an earlier answer, a refusal, or a header of the PROXY protocol.
    if reply.progress == Progress(0)
        && let Some(target) = ordinary_target(tables, context, Direction::Reply)
    {
        tables.set_answer(&entry, &context.segment.key, context.segment.sequence);
        handshake::measure_handshake(tables, reply);
        context.verdict = Verdict::for_flow(Reason::Handshake, &reply.flow, &target);
        return Search::Decided;
    }
    Search::Found
}

/// Searches PENDING for an ACK. Sets the verdict if the ACK moves its connection to FLOWS.
#[inline(always)]
pub fn complete_handshake<A: Address, T: Tables<A>>(
    tables: &T,
    context: &mut PacketContext<A>,
) -> Search {
    if handshake::copy_half_open(tables, context).is_none() {
        return Search::NotFound;
    }
    let (segment, flow) = (&context.segment, &context.half_open.flow);
    let reply = &context.half_open_pair;
    if let Some(target) = ordinary_target(tables, context, Direction::Forward)
        && reply.progress == Progress::ANSWERED
        && reply.flow.hop == context.return_hop
        // With any other result, `establish` has taken back its changes.
        && handshake::establish(tables, segment, flow, &target, reply) == Reason::Established
    {
        tables.remove_half_open(&flow.pair_key(&segment.key, &target));
        tables.remove_half_open(&segment.key);
        context.verdict = Verdict::for_flow(Reason::Established, flow, &target);
        return Search::Decided;
    }
    Search::Found
}

/// Returns the target of the packet's flow, if the flow has this `direction`, has a flow in the
/// other direction, and is not stale.
#[inline(always)]
fn ordinary_target<A: Address, T: Tables<A>>(
    tables: &T,
    context: &PacketContext<A>,
    direction: Direction,
) -> Option<T::TargetEntry> {
    let flow = &context.half_open.flow;
    let target = tables.target(flow.target())?;
    let is_ordinary = context.has_pair != 0
        && flow.direction() == direction
        && target.mode().sees_replies()
        && tables.generation(flow.target()) == flow.generation;
    is_ordinary.then_some(target)
}
