//! Processes a packet from start to end: parses it, decides what to do with it, and applies the
//! verdict. All hooks share this code. They only differ in how they access packets and maps.
//!
//! A hook calls these functions in turn, so that each can have its own stack frame:
//! 1. [`fast_path`], the fast path for most packets
//! 2. [`parse`], which parses the packet for the full policy
//! 3. [`steer`](crate::policy::steer::steer), the full policy
//! 4. with `[peers]`, [`relay`]
//! 5. [`write_options`], if the policy has changed the TCP options, and then [`apply_edit`], if it
//!    has changed the segment for the PROXY protocol
//! 6. [`apply_verdict`], which applies the verdict, or
//!    the functions in [`icmp`](crate::policy::icmp) for a packet that is not TCP, or
//!    the functions in [`fragment`](crate::policy::fragment) for a fragment
//! 7. with `[peers]`, [`write_tag`]

pub use crate::packet::Packet;
use crate::packet::header_segment::{self, Edit};
use crate::packet::nat::{PartialChecksum, Rewrite};
use crate::packet::too_big::reply_too_big;
use crate::packet::tunnel::Tunnel;
use crate::packet::{rewrite_frame, tunnel};
use crate::policy::connection_count::fin_number;
use crate::policy::context::PacketContext;
use crate::policy::mtu::exceeded_mtu;
use crate::policy::relay::relay;
use crate::policy::steer::{find_established, forwarding_reason};
use crate::tables::flow::Tick;
use crate::tables::peers::{LOOPBACK, Tag};
use crate::tables::target::{Hop, Mode};
use crate::tables::tried::TriedServers;
use crate::tables::verdict::{PacketAction, Reason, Verdict};
use crate::tables::{FlowEntry as _, Tables};
use crate::wire::addr::{Address, Mac};
use crate::wire::checksum::{self, ChecksumForm, Sum};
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
// With the variant hidden in a field of the verdict, the compiler forgets which reasons a forwarded
// packet can have, and tests for all of them.
#[repr(u32)]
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
    let length = packet.longest_segment::<A>(available as u32);
    let Some((eth, headers)) = packet.headers::<A>() else {
        return match short_frame_reason::<A, P>(packet) {
            Reason::Fragment => FastPath::NeedsPolicy,
            reason => FastPath::NotForwarded(reason),
        };
    };
    let destination = || headers.network.destination();
    let established = match headers.check(available) {
        Ok(()) if tables.may_own_destination(headers) => find_established(tables, headers, clock),
        // A reply that returns through this balancer has the client's address as its destination.
        Ok(()) if tables.has_peers() && headers.tcp.urgent != 0 => None,
        Ok(()) => return FastPath::NotForwarded(Reason::NotOurs),
        Err(Reason::NotTcp)
            if headers.network.protocol() == A::Header::ICMP
                && tables.may_own_address(destination()) =>
        {
            None
        }
        Err(Reason::Fragment) => return FastPath::NeedsPolicy,
        Err(reason) => return unparsed_result(packet, tables, reason),
    };
    let (entry, target) = match established {
        Some((entry, target)) if !entry.get().needs_policy(eth.return_hop(0)) => (entry, target),
        _ => return result_by_mac(tables, &mut eth.destination),
    };
    // The mode is read for each use, like the flow below.
    let is_tunneled = || tables.has_tunnels() && target.mode() == Mode::Ipip;
    if exceeded_mtu(tables, || entry.get(), &target, length).is_some()
        || (is_tunneled() && Tunnel::to(&target).is_too_small_for(length))
    {
        return FastPath::NeedsPolicy;
    }
    if headers.tcp.flags.intersects(Flags::FIN) {
        let fin = headers.segment();
        tables.mark_fin(&fin.key, fin_number(&fin, entry.get().direction()));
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
    if is_tunneled() && tunnel::encapsulate(packet, &Tunnel::to(&target)).is_none() {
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

/// Returns the result for a packet that the fast path cannot parse for this `reason`.
#[inline(always)]
fn unparsed_result<A: Address, P: Packet, T: Tables<A>>(
    packet: &mut P,
    tables: &T,
    reason: Reason,
) -> FastPath {
    // BIG TCP is left to the full policy, which costs little once for more than 64 KiB.
    if !packet.is_big() || reason == Reason::NotTcp {
        return FastPath::NotForwarded(reason);
    }
    match packet.window::<A::Header>() {
        Some((eth, network))
            if tables.has_peers() || tables.may_own_address(network.destination()) =>
        {
            result_by_mac(tables, &mut eth.destination)
        }
        _ => FastPath::NotForwarded(Reason::NotOurs),
    }
}

/// Returns the result for a packet that the fast path does not forward, and that may be ours.
#[inline(always)]
fn result_by_mac<A: Address, T: Tables<A>>(tables: &T, destination: &mut Mac) -> FastPath {
    if let Some(own) = tables.own_mac(*destination) {
        // Answers leave from this address. A bond in the mode `balance-alb` would also send them from
        // the address of one port through another port, and the switch would then lose that address.
        *destination = own;
        FastPath::NeedsPolicy
    } else if tables.is_virtual_mac(*destination) {
        // The host may just have got the VIP, and would then answer with a RST.
        FastPath::NotForwarded(Reason::NotDelivered)
    } else {
        // The frame is for another machine: the kernel ignores it, or a bridge forwards it.
        FastPath::NotForwarded(Reason::NotOurs)
    }
}

/// Returns the reason for passing a packet of an address family that no service uses.
#[inline(always)]
pub fn unused_family_reason<A: Address, P: Packet>(packet: &mut P) -> Reason {
    match packet.window::<A::Header>() {
        Some((_, network)) => network.carries_tcp().err().unwrap_or(Reason::NotOurs),
        None => Reason::Truncated,
    }
}

/// Returns the reason for a frame that is too short for a TCP header. The last fragment of a packet
/// can be that short.
#[inline(always)]
fn short_frame_reason<A: Address, P: Packet>(packet: &mut P) -> Reason {
    match packet.window::<A::Header>() {
        Some((_, network)) if network.carries_tcp() == Err(Reason::Fragment) => Reason::Fragment,
        _ => Reason::Truncated,
    }
}

/// Parses the packet into its context. Returns false if the packet already has a verdict, and
/// true if [`steer`](crate::policy::steer::steer) must decide.
#[inline(always)]
pub fn parse<A: Address, P: Packet>(
    packet: &mut P,
    context: &mut PacketContext<A>,
    now: Tick,
) -> bool {
    context.clear_changes();
    context.now = now;
    let (available, is_big, ifindex) = (packet.available(), packet.is_big(), packet.ifindex());
    let Some((eth, headers)) = packet.headers::<A>() else {
        context.verdict = Verdict::without_service(short_frame_reason::<A, P>(packet));
        return false;
    };
    context.segment = match headers.checked_length(available, is_big) {
        Ok(length) => headers.segment_with_length(length),
        Err(reason) => {
            context.verdict = Verdict::without_service(reason);
            return false;
        }
    };
    context.urgent = headers.tcp.urgent;
    context.tried = TriedServers::default();
    context.return_hop = eth.return_hop(ifindex);
    let header_length = headers.tcp.length();
    parse_size_and_options(packet, context, header_length);
    true
}

/// Completes the context of a segment with a TCP header of `header_length` bytes.
#[inline(always)]
fn parse_size_and_options<A: Address, P: Packet>(
    packet: &mut P,
    context: &mut PacketContext<A>,
    header_length: u16,
) {
    let options_length = (header_length as usize).saturating_sub(size_of::<TcpHeader>());
    context.segment.length = packet.longest_segment::<A>(context.segment.length);
    context.may_be_merged = packet.may_be_merged().into();
    if context.segment.flags.intersects(Flags::SYN)
        && let Some(options) = packet.options::<A>(options_length)
    {
        context.options.copy_from(options);
        context.options_length = options_length as u32;
    }
}

/// Parses a packet that leaves this host. Returns false if it cannot be a reply of a server on this
/// host, and true if [`steer_reply`](crate::policy::steer::steer_reply) must decide.
#[inline(always)]
pub fn parse_reply<A: Address, P: Packet, T: Tables<A>>(
    packet: &mut P,
    tables: &T,
    context: &mut PacketContext<A>,
    now: Tick,
) -> bool {
    let (available, is_big, ifindex) = (packet.available(), packet.is_big(), packet.ifindex());
    let Some((eth, headers)) = packet.headers::<A>() else {
        return false;
    };
    let Ok(length) = headers.checked_length(available, is_big) else {
        return false;
    };
    if !tables.may_own_address(headers.network.source()) {
        return false;
    }
    context.segment = headers.segment_with_length(length);
    context.now = now;
    context.return_hop = eth.return_hop(ifindex);
    context.clear_changes();
    let header_length = headers.tcp.length();
    parse_size_and_options(packet, context, header_length);
    true
}

/// Directs the rewritten reply of a server on this host to the NIC on which the client's packets
/// arrive. Returns the index of that NIC, or 0 if the reply continues on the host's route.
#[inline(always)]
pub fn redirect_reply<A: Address, P: Packet>(packet: &mut P, context: &PacketContext<A>) -> u32 {
    let (hop, ifindex) = (context.rewrite.hop, packet.ifindex());
    let Some((eth, _)) = packet.headers::<A>() else {
        return 0;
    };
    // The ports of a bond share their Ethernet addresses, and only the bond knows which ports work.
    if (eth.destination, eth.source) == (hop.destination, hop.source) {
        return 0;
    }
    if hop.ifindex == ifindex {
        if context.new_tag != Tag::NONE {
            eth.set_next_hop(hop);
        }
        return 0;
    }
    eth.set_next_hop(hop);
    hop.ifindex
}

/// Writes the TCP options of a SYN or SYN+ACK to the packet. Must be called before [`apply_verdict`] if the
/// policy has changed them. Returns false if the frame is too short.
#[inline(always)]
pub fn write_options<A: Address, P: Packet>(packet: &mut P, context: &PacketContext<A>) -> bool {
    let options = packet.options::<A>(context.options_length as usize);
    options
        .map(|options| options.copy_from(&context.options))
        .is_some()
}

/// Changes the segment for the PROXY protocol. Must be called after [`write_options`] and before
/// [`apply_verdict`], if the context has an edit. Returns false if that fails, and the packet then
/// has the reason `Unfinished`.
#[inline(always)]
pub fn apply_edit<A: Address, P: Packet>(
    packet: &mut P,
    context: &mut PacketContext<A>,
    partial: PartialChecksum,
) -> bool {
    let edit = &context.edit;
    let applied = if edit.kind == Edit::Numbers {
        let headers = packet.headers::<A>();
        headers.map(|(_, headers)| headers.tcp.set_numbers(edit.sequence, edit.acknowledgment))
    } else {
        header_segment::rebuild(packet, edit, &context.rewrite, partial)
    };
    if applied.is_none() {
        context.verdict.reason = Reason::Unfinished;
    }
    applied.is_some()
}

/// Returns true if [`apply_edit`] or [`apply_verdict`] will give the packet another network header.
#[inline(always)]
pub fn replaces_network_header<A>(context: &PacketContext<A>) -> bool {
    match context.verdict.action() {
        PacketAction::Reset | PacketAction::Notify => true,
        PacketAction::Transmit if context.verdict.mode == Mode::Ipip => true,
        _ => context.edit.rebuilds(),
    }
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
            reply_too_big(
                packet,
                context.return_hop,
                &context.segment.key,
                context.exceeded_mtu as u16,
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

/// Replaces the [`Tag`] of a TCP segment that leaves this host. Must be called after
/// [`apply_verdict`], if the context has a tag. Returns false if nothing changes.
#[inline(always)]
pub fn write_tag<A: Address, P: Packet>(
    packet: &mut P,
    context: &PacketContext<A>,
    partial: PartialChecksum,
) -> bool {
    let verdict = &context.verdict;
    let is_segment = match verdict.action() {
        PacketAction::Reset => true,
        PacketAction::Transmit => verdict.mode != Mode::Ipip,
        PacketAction::Deliver => context.new_tag != Tag::NONE,
        PacketAction::Pass | PacketAction::Notify | PacketAction::Drop => false,
    };
    is_segment && set_urgent_pointer::<A, P>(packet, context.new_tag.0.to_be(), partial).is_some()
}

#[inline(always)]
fn set_urgent_pointer<A: Address, P: Packet>(
    packet: &mut P,
    urgent: u16,
    partial: PartialChecksum,
) -> Option<()> {
    let tcp = &packet.headers::<A>()?.1.tcp;
    if tcp.flags.intersects(Flags::URG) {
        return None;
    }
    let before = tcp.checksum;
    let form = packet.checksum_form::<A>(partial)?;
    let tcp = &mut packet.headers::<A>()?.1.tcp;
    let delta = Sum::default().add_u16(urgent);
    let delta = delta.subtract(Sum::default().add_u16(tcp.urgent)).fold();
    tcp.urgent = urgent;
    tcp.checksum = match form {
        ChecksumForm::Partial => before,
        ChecksumForm::Complete => checksum::update(before, delta),
    };
    Some(())
}

/// Relays a packet that leaves this host and is no known reply, if it is for a connection of another
/// balancer. This happens if that balancer uses a source address that this host has, too. Returns
/// true if the packet has a verdict.
#[inline(always)]
pub fn relay_reply<A: Address, P: Packet, T: Tables<A>>(
    packet: &P,
    tables: &T,
    context: &mut PacketContext<A>,
) -> bool {
    context.verdict = Verdict::without_service(Reason::NotOurs);
    context.return_hop.ifindex == LOOPBACK && relay(packet, tables, context)
}

#[inline(always)]
fn forward<A: Address, P: Packet>(
    packet: &mut P,
    context: &PacketContext<A>,
    partial: PartialChecksum,
) -> Option<()> {
    if context.edit.rebuilds() {
        return Some(());
    }
    packet.rewrite(&context.rewrite, partial)?;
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
