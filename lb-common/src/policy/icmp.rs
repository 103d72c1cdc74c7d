//! Translation of ICMP errors about our connections. Without this translation, path MTU discovery
//! would not work through the balancer.
//!
//! An error quotes a packet that the balancer has sent. The reverse of its addresses and ports is
//! the key of the connection's other flow. The error is rewritten like a packet of that flow, and
//! so are the headers that it quotes. So the error reaches the original sender of the quoted
//! packet, which recognizes that packet. As with Linux' connection tracking, the source of the
//! error is then the address of that sender's peer, and not the router that sent it.

use crate::base::pod::{join, split};
use crate::packet::Packet;
use crate::packet::nat::Rewrite;
use crate::packet::tunnel;
use crate::policy::context::{PacketContext, set_rewrite};
use crate::tables::flow::{Direction, Progress};
use crate::tables::target::Mode;
use crate::tables::verdict::{Reason, Verdict};
use crate::tables::{FlowEntry, Tables};
use crate::wire::addr::Address;
use crate::wire::checksum::{self, Sum};
use crate::wire::icmp::IcmpError;
use crate::wire::key::address_delta;
use crate::wire::network::NetworkHeader as _;
use crate::wire::tcp::Flags;

/// Returns true if the packet is an error "destination unreachable" that answers a SYN to a server.
/// Firewalls and kube-proxy refuse connections in this way. If so, sets the context as if the server
/// had sent a RST. The caller must then run the policy, and call [`forward_error`] if the verdict is
/// to forward the packet.
#[inline(always)]
pub fn parse_refusal<A: Address, P: Packet, T: Tables<A>>(
    packet: &mut P,
    tables: &T,
    context: &mut PacketContext<A>,
) -> bool {
    if context.verdict.reason != Reason::NotTcp {
        return false;
    }
    let available = packet.available();
    let Some((_, error)) = packet.window::<IcmpError<A::Header>>() else {
        return false;
    };
    if error.check(available).is_err() || !error.is_unreachable() {
        return false;
    }
    context.segment.key = error.key().reversed();
    context.segment.length = size_of::<IcmpError<A::Header>>() as u32;
    context.segment.hops = error.network.hops();
    context.segment.flags = Flags::RST;
    tables
        .half_open(&context.segment.key)
        .is_some_and(|pending| {
            pending.flow.direction() == Direction::Reply
                && !pending.progress.contains(Progress::ANSWERED)
        })
}

/// Rewrites an error if its verdict is to forward it. Returns the index of the NIC that it leaves by,
/// or 0.
#[inline(always)]
pub fn forward_error<A: Address, P: Packet>(packet: &mut P, context: &mut PacketContext<A>) -> u32 {
    if !context.verdict.reason.is_forwarded() {
        return 0;
    }
    if apply_translation(packet, context).is_none() {
        context.verdict.reason = Reason::Unfinished;
        return 0;
    }
    context.rewrite.hop.ifindex
}

/// Parses a packet that is IP but not TCP. Returns true if it is an error: the caller must then run
/// [`check_error`] and [`forward_error`].
#[inline(always)]
pub fn parse_error<A: Address, P: Packet>(packet: &mut P, context: &mut PacketContext<A>) -> bool {
    let available = packet.available();
    let Some((_, error)) = packet.window::<IcmpError<A::Header>>() else {
        return false;
    };
    if error.check(available).is_err() {
        return false;
    }
    context.segment.key = error.key().reversed();
    context.segment.length = error.network.packet_length();
    context.segment.hops = error.network.hops();
    context.segment.flags = Flags::default();
    true
}

/// Sets the verdict for an error about one of our connections. Returns false for other errors.
#[inline(always)]
pub fn check_error<A: Address, T: Tables<A>>(tables: &T, context: &mut PacketContext<A>) -> bool {
    set_translation_verdict(tables, context).is_some()
}

#[inline(always)]
fn set_translation_verdict<A: Address, T: Tables<A>>(
    tables: &T,
    context: &mut PacketContext<A>,
) -> Option<()> {
    let key = &context.segment.key;
    match tables.flow(key) {
        Some(entry) => context.half_open.flow = entry.get(),
        None => {
            let pending = tables.half_open(key)?;
            context.half_open.flow = pending.flow;
            context.edit.quoted_shift = pending.progress.header_length();
        }
    }
    let flow = &context.half_open.flow;
    let target = tables.target(flow.target())?;
    // The ends of a stale connection get a RST with their next packet, and need no error.
    if tables.generation(flow.target()) != flow.generation {
        return None;
    }
    let reason = set_rewrite(tables, context, &target, Reason::IcmpTranslated);
    matches!(reason, Reason::IcmpTranslated | Reason::TtlExpired)
        .then(|| context.verdict = Verdict::for_flow(reason, &context.half_open.flow, &target))
}

#[inline(always)]
fn apply_translation<A: Address, P: Packet>(
    packet: &mut P,
    context: &PacketContext<A>,
) -> Option<()> {
    let rewrite = &context.rewrite;
    let (eth, error) = packet.window::<IcmpError<A::Header>>()?;
    rewrite_error::<A>(error, rewrite, context.verdict.mode);
    if context.verdict.direction == Direction::Reply && context.edit.quoted_shift != 0 {
        raise_quoted_sequence(error, context.edit.quoted_shift);
    }
    if rewrite.is_local == 0 {
        eth.set_next_hop(rewrite.hop);
        packet.update_packet_sum(A::Header::HOP_DELTA);
    }
    if context.verdict.mode == Mode::Ipip {
        return tunnel::encapsulate(packet, &context.tunnel);
    }
    Some(())
}

/// Restores the sequence number of a quoted SYN, which was lowered for the header of the PROXY
/// protocol. A client ignores an error with any other number.
#[inline(always)]
fn raise_quoted_sequence<N>(error: &mut IcmpError<N>, shift: u32) {
    let before = join(error.tcp.sequence);
    let after = u32::from_be(before).wrapping_add(shift).to_be();
    error.tcp.sequence = split(after);
    let delta = Sum::default()
        .add_u32(after)
        .subtract(Sum::default().add_u32(before));
    error.icmp.checksum = checksum::update(error.icmp.checksum, delta.fold());
}

/// Rewrites an error, and the headers that it quotes, for the flow with this `rewrite`.
#[inline(always)]
fn rewrite_error<A: Address>(error: &mut IcmpError<A::Header>, rewrite: &Rewrite<A>, mode: Mode) {
    let IcmpError {
        network,
        icmp,
        quoted,
        tcp,
    } = error;
    let new_key = &rewrite.to;
    let old_addresses = (network.source(), network.destination());
    // A server that answers clients directly has the VIP as its own address, so the error keeps its
    // original source address.
    let source = if mode.sees_replies() {
        new_key.source
    } else {
        old_addresses.0
    };
    let delta = address_delta(old_addresses, (source, new_key.destination));
    if rewrite.is_local == 0 {
        network.forward(source, new_key.destination, delta);
    } else {
        network.rewrite_addresses(source, new_key.destination, delta);
    }
    // The quoted packet went in the opposite direction, between the same addresses.
    quoted.rewrite_addresses(new_key.destination, new_key.source, rewrite.address_delta);
    tcp.source = new_key.destination_port;
    tcp.destination = new_key.source_port;
    let mut sum = Sum::default().add_u16(rewrite.port_delta);
    if A::Header::ICMP_COVERS_ADDRESSES {
        sum = sum.add_u16(delta).add_u16(rewrite.address_delta);
    }
    icmp.checksum = checksum::update(icmp.checksum, sum.fold());
}
