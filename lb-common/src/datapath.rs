//! Processes a packet from start to end: parses it, decides what to do with it, and applies the
//! verdict. All hooks share this code. They only differ in how they access packets and maps.
//!
//! A hook calls these functions in turn, so that each can have its own stack frame:
//! 1. [`fast_path`], the fast path for most packets
//! 2. [`parse`], which parses the packet for the full policy
//! 3. [`steer`](crate::policy::steer::steer), the full policy
//! 4. [`write_options`], if the policy has changed the TCP options
//! 5. [`apply_verdict`], which applies the verdict, or
//!    [`translate`](crate::policy::icmp::translate) for a packet that is not TCP

pub use crate::packet::Packet;
use crate::packet::emit;
use crate::packet::nat::{PartialChecksum, Rewrite};
use crate::packet::rewrite_frame;
use crate::packet::tunnel;
use crate::policy::context::PacketContext;
use crate::policy::steer::{find_established, forwarding_reason};
use crate::tables::flow::Tick;
use crate::tables::target::{Hop, Mode};
use crate::tables::tried::TriedServers;
use crate::tables::verdict::{PacketAction, Reason, Verdict};
use crate::tables::{FlowEntry as _, Tables};
use crate::wire::addr::Address;
use crate::wire::checksum;
use crate::wire::network::NetworkHeader;
use crate::wire::tcp::{Flags, TcpHeader};

/// Result for a packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub struct PacketResult {
    /// The verdict.
    pub verdict: Verdict,
    /// Index of the NIC that the packet leaves by, or 0 if it does not leave.
    pub ifindex: u32,
}

impl PacketResult {
    /// Returns the result for a packet that does not leave.
    #[inline(always)]
    pub const fn not_sent(verdict: Verdict) -> Self {
        Self {
            verdict,
            ifindex: 0,
        }
    }
}

/// Result of [`fast_path`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub enum FastPath {
    /// The packet belongs to an established connection, and was rewritten.
    Forwarded(PacketResult),
    /// The packet is not forwarded, for this reason.
    NotForwarded(Reason),
    /// The packet needs the full policy.
    NeedsPolicy,
}

/// Forwards packets of established connections, and recognizes packets that are not for the
/// balancer. Other packets need the full policy.
///
/// `clock` is only called for packets of established connections.
#[inline(always)]
pub fn fast_path<A: Address, P: Packet, T: Tables<A>>(
    packet: &mut P,
    tables: &T,
    partial: PartialChecksum,
    clock: impl Fn() -> Tick,
) -> FastPath {
    let available = packet.available();
    let Some((eth, headers)) = packet.headers::<A>() else {
        return FastPath::NotForwarded(Reason::Truncated);
    };
    let destination = || headers.network.destination();
    let established = match headers.check(available) {
        Ok(()) if tables.may_own_destination(headers) => find_established(tables, headers, clock),
        Ok(()) => return FastPath::NotForwarded(Reason::NotOurs),
        Err(Reason::NotTcp)
            if headers.network.protocol() == A::Header::ICMP
                && tables.may_own_address(destination()) =>
        {
            None
        }
        Err(reason) => return FastPath::NotForwarded(reason),
    };
    let (entry, target) = match established {
        Some((entry, target)) if !entry.get().is_from_new_hop(eth.return_hop(0)) => (entry, target),
        _ if tables.is_own_mac(eth.destination) => return FastPath::NeedsPolicy,
        // The frame is for another machine, and the kernel will ignore it. Such a frame only
        // arrives if the switch floods it and the NIC is in promiscuous mode.
        _ => return FastPath::NotForwarded(Reason::NotOurs),
    };
    if headers.tcp.flags.intersects(Flags::FIN) {
        tables.mark_fin(&headers.key());
    }
    // The flow is read again for each use, because there are not enough registers to keep it.
    let deltas = (entry.get().address_delta, entry.get().port_delta);
    let checksum_step = P::update_checksum(headers, deltas, partial);
    let rewrite = Rewrite::for_flow(|| headers.key(), &entry.get(), &target);
    rewrite_frame(eth, headers, &rewrite);
    // The verdict is computed after the checksum. Otherwise, the kernel's verifier would check the
    // code for the checksum once for each reason.
    let flags = headers.tcp.flags;
    if packet.finish_checksum(&rewrite, checksum_step).is_none() {
        return FastPath::NotForwarded(Reason::Unfinished);
    }
    let flow = entry.get();
    let reason = if flags.intersects(Flags::FIN) {
        Reason::Closing
    } else {
        forwarding_reason(flow.direction())
    };
    FastPath::Forwarded(PacketResult {
        verdict: Verdict::for_flow(reason, &flow, &target),
        ifindex: rewrite.hop.ifindex,
    })
}

/// Parses the packet into its context. Returns false if the packet already has a verdict, and
/// true if [`steer`](crate::policy::steer::steer) must decide.
#[inline(always)]
pub fn parse<A: Address, P: Packet>(
    packet: &mut P,
    context: &mut PacketContext<A>,
    now: Tick,
) -> bool {
    (context.options_length, context.has_new_options) = (0, 0);
    let (available, ifindex) = (packet.available(), packet.ifindex());
    let Some((eth, headers)) = packet.headers::<A>() else {
        context.verdict = Verdict::without_service(Reason::Truncated);
        return false;
    };
    if let Err(reason) = headers.check(available) {
        context.verdict = Verdict::without_service(reason);
        return false;
    }
    context.segment = headers.segment();
    context.now = now;
    context.tried = TriedServers::default();
    context.return_hop = eth.return_hop(ifindex);
    let options_length = (headers.tcp.length() as usize).saturating_sub(size_of::<TcpHeader>());
    context.segment.length = packet.longest_segment::<A>(context.segment.length);
    if context.segment.flags.is_initial_syn()
        && let Some(options) = packet.options::<A>(options_length)
    {
        context.options.copy_from(options);
        context.options_length = options_length as u32;
    }
    true
}

/// Parses a packet that leaves this host. Returns false if it cannot be a reply of a server on this
/// host, and true if [`steer_reply`](crate::policy::steer::steer_reply) must decide. Unlike
/// [`parse`], does not set [`PacketContext::return_hop`].
#[inline(always)]
pub fn parse_reply<A: Address, P: Packet, T: Tables<A>>(
    packet: &mut P,
    tables: &T,
    context: &mut PacketContext<A>,
    now: Tick,
) -> bool {
    let available = packet.available();
    let Some((_, headers)) = packet.headers::<A>() else {
        return false;
    };
    if headers.check(available).is_err() || !tables.may_own_address(headers.network.source()) {
        return false;
    }
    context.segment = headers.segment();
    context.now = now;
    context.options_length = 0;
    true
}

/// Writes the TCP options of a SYN to the packet. Must be called before [`apply_verdict`] if the
/// policy has changed them. Returns false if the frame is too short.
#[inline(always)]
pub fn write_options<A: Address, P: Packet>(packet: &mut P, context: &PacketContext<A>) -> bool {
    let options = packet.options::<A>(context.options_length as usize);
    options
        .map(|options| options.copy_from(&context.options))
        .is_some()
}

/// Applies the verdict to the packet. Returns the index of the NIC that the packet leaves by, or
/// 0 if it does not leave.
#[inline(always)]
pub fn apply_verdict<A: Address, P: Packet>(
    packet: &mut P,
    context: &mut PacketContext<A>,
    partial: PartialChecksum,
) -> u32 {
    let (is_applied, ifindex) = match context.verdict.action() {
        PacketAction::Pass | PacketAction::Drop => return 0,
        PacketAction::Transmit | PacketAction::Deliver => (
            forward(packet, context, partial),
            context.rewrite.hop.ifindex,
        ),
        PacketAction::Notify => (
            tunnel::reply_too_big(
                packet,
                context.return_hop,
                &context.segment.key,
                &context.tunnel,
                partial,
            ),
            context.return_hop.ifindex,
        ),
        PacketAction::Reset => (
            send_reset::<A, P>(packet, context.return_hop, partial),
            context.return_hop.ifindex,
        ),
    };
    if is_applied.is_none() {
        context.verdict.reason = Reason::Unfinished;
        return 0;
    }
    ifindex
}

#[inline(always)]
fn forward<A: Address, P: Packet>(
    packet: &mut P,
    context: &mut PacketContext<A>,
    partial: PartialChecksum,
) -> Option<()> {
    let rewrite = &mut context.rewrite;
    if context.verdict.reason == Reason::RefusalWithheld {
        let delta = emit::invalidate_ack(packet.headers::<A>()?.1);
        rewrite.port_delta = checksum::plus(rewrite.port_delta, delta);
    }
    packet.rewrite(rewrite, partial)?;
    match context.verdict.mode {
        Mode::Ipip => tunnel::encapsulate(packet, &context.tunnel),
        _ => Some(()),
    }
}

#[inline(always)]
fn send_reset<A: Address, P: Packet>(
    packet: &mut P,
    next_hop: Hop,
    partial: PartialChecksum,
) -> Option<()> {
    packet.headers::<A>()?.0.set_next_hop(next_hop);
    packet.reset::<A>(partial)
}
