//! The packet context: what is known about one packet while it is processed, and what was
//! decided.

use crate::packet::header_segment::{Edit, SegmentEdit};
use crate::packet::nat::Rewrite;
use crate::packet::tunnel::Tunnel;
use crate::policy::choose::Choice;
use crate::policy::{mtu, send_proxy};
use crate::tables::Tables;
use crate::tables::flow::{Direction, Flow, FlowKey, HalfOpenFlow, Progress, TargetVersion, Tick};
use crate::tables::peers::Tag;
use crate::tables::pending_header::PendingHeader;
use crate::tables::service::{Options, ServiceId};
use crate::tables::target::{Hop, Mode, Target, TargetId};
use crate::tables::tried::TriedServers;
use crate::tables::verdict::{Reason, Verdict};
use crate::wire::addr::Address;
use crate::wire::frame::Segment;
use crate::wire::tcp::{Flags, TcpOptions};

/// One packet while it is processed. The steps of the policy share it. It is stored in a map
/// and not on the stack, because the kernel's stack is too small.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PacketContext<A> {
    /// The parsed headers.
    pub segment: Segment<A>,
    /// Arrival time of the packet.
    pub now: Tick,
    /// The next hop to the sender of the packet.
    pub return_hop: Hop,
    /// Nonzero if [`Packet::may_be_merged`](crate::packet::Packet::may_be_merged).
    pub may_be_merged: u32,
    /// The TCP options of a SYN or SYN+ACK.
    pub options: TcpOptions,
    /// Length of [`Self::options`] in bytes, or 0 if the packet has no SYN flag.
    pub options_length: u32,
    /// Nonzero if the options have changed and must be written to the packet.
    pub has_new_options: u32,
    /// The verdict.
    pub verdict: Verdict,
    /// How the packet is rewritten. Only valid if it is forwarded.
    pub rewrite: Rewrite<A>,
    /// The tunnel to the server. Only valid if the target has one.
    pub tunnel: Tunnel<A>,
    /// The MTU for the ICMP error. Only valid if the packet is too big.
    pub exceeded_mtu: u32,
    /// The admission of a new connection.
    pub admission: Admission,
    /// Servers that this connection has already tried.
    pub tried: TriedServers,
    /// The packet's flow, as it was found or is being created. If it is from FLOWS, only the
    /// field `flow` is valid.
    pub half_open: HalfOpenFlow<A>,
    /// Nonzero if the half-open flow in the other direction was found, too, and is in
    /// [`Self::half_open_pair`].
    pub has_pair: u32,
    /// The half-open flow in the other direction.
    pub half_open_pair: HalfOpenFlow<A>,
    /// The key of the reply flow that is being created.
    pub reply_key: FlowKey<A>,
    /// Nonzero if the handshake of [`Self::half_open`] has ended, and its flows must be removed
    /// from PENDING.
    pub handshake_ended: u32,
    /// The connection's header of the PROXY protocol, if the server has not acknowledged it yet.
    pub pending_header: PendingHeader,
    /// The key of the client's packets, which that header names.
    pub client_key: FlowKey<A>,
    /// How the segment changes for that header.
    pub edit: SegmentEdit,
    /// The urgent pointer, in network order.
    pub urgent: u16,
    /// The tag that another balancer has given the packet.
    pub tag: Tag,
    /// The tag with which the packet or its answer leaves.
    pub new_tag: Tag,
    /// The largest MSS that fits the links. Only valid if a packet with options is forwarded.
    pub mss_max: u16,
}

/// Admission of a new connection.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Admission {
    /// The selected target.
    pub(crate) choice: Choice,
    /// The service.
    pub(crate) service: ServiceId,
    /// The service's options. They select between a RST and a silent drop.
    pub(crate) options: Options,
    /// Nonzero if the service sends later connections of the client to the same target.
    pub(crate) has_affinity: u8,
    /// Nonzero if the service selects its targets by their handshake times.
    pub(crate) is_timed: u32,
}

impl<A: Address> Default for PacketContext<A> {
    /// Returns a context without a packet.
    fn default() -> Self {
        let (key, hop, now) = (FlowKey::default(), Hop::default(), Tick(0));
        let target_version = TargetVersion::default();
        let half_open = HalfOpenFlow {
            flow: Flow::new(&key, &key, Direction::Forward, target_version, hop, now),
            server_sequence: 0,
            syn_time_us: 0,
            progress: Progress(0),
        };
        Self {
            segment: Segment::default(),
            now,
            return_hop: hop,
            may_be_merged: 0,
            options: TcpOptions::default(),
            options_length: 0,
            has_new_options: 0,
            verdict: Verdict::without_service(Reason::NotOurs),
            rewrite: Rewrite::default(),
            tunnel: Tunnel::default(),
            exceeded_mtu: 0,
            admission: Admission::default(),
            tried: TriedServers::default(),
            half_open,
            has_pair: 0,
            half_open_pair: half_open,
            reply_key: key,
            handshake_ended: 0,
            pending_header: PendingHeader::default(),
            client_key: key,
            edit: SegmentEdit::NONE,
            urgent: 0,
            tag: Tag::NONE,
            new_tag: Tag::NONE,
            mss_max: 0,
        }
    }
}

impl<A: Address> PacketContext<A> {
    /// Returns the target that is reported to the agent with this verdict. After a retry, this is
    /// the server that did not answer. Returns `None` if that server refused the connection,
    /// because the refusal was already reported.
    #[inline(always)]
    pub const fn reported_target(&self) -> Option<TargetId> {
        match self.verdict.reason {
            Reason::Redispatched if self.tried.unanswered == 0 => None,
            Reason::Redispatched => Some(self.tried.last),
            _ => Some(self.verdict.target),
        }
    }

    /// Returns false if the packet or its answer leaves without a tag. This and the next two checks
    /// save ordinary packets the calls of the steps for other balancers.
    #[inline(always)]
    pub const fn may_need_tag(&self) -> bool {
        !self.verdict.reason.is_forwarded() || self.half_open.flow.is_direct()
    }

    /// Returns false if the packet is not relayed to another balancer.
    #[inline(always)]
    pub const fn may_be_relayed(&self) -> bool {
        matches!(
            self.verdict.reason,
            Reason::UnknownFlow
                | Reason::StrayReset
                | Reason::NotOurs
                | Reason::Reply
                | Reason::CutOff
        )
    }

    /// Returns true if the packet is for a service, but no table has its connection.
    #[inline(always)]
    pub fn is_unknown(&self) -> bool {
        matches!(
            self.verdict.reason,
            Reason::UnknownFlow | Reason::StrayReset
        ) && self.verdict.target == TargetId::NONE
    }

    /// Returns true if the packet has arrived with a tag, or leaves with one.
    #[inline(always)]
    pub const fn has_tag(&self) -> bool {
        self.tag.0 | self.new_tag.0 != 0
    }

    /// Clears the changes that were decided for the previous packet.
    #[inline(always)]
    pub(crate) const fn clear_changes(&mut self) {
        (self.options_length, self.has_new_options) = (0, 0);
        (self.edit.kind, self.edit.quoted_shift) = (Edit::None, 0);
        self.pending_header.version = 0;
        (self.urgent, self.tag, self.new_tag) = (0, Tag::NONE, Tag::NONE);
    }
}

/// Returns the verdict for a packet of a connection that no longer exists. `reason` must be one of
/// the reasons for which a packet is answered with a RST. If the packet is itself a RST, it is
/// dropped instead, because a RST must never be answered.
#[inline(always)]
pub fn reset_verdict<A: Address>(
    segment: &Segment<A>,
    flow: &Flow<A>,
    target: &Target<A>,
    reason: Reason,
) -> Verdict {
    let reason = if segment.flags.intersects(Flags::RST) {
        Reason::StrayReset
    } else {
        reason
    };
    Verdict::for_flow(reason, flow, target)
}

// The bits in the result of `prepare_rewrite`. Each asks for a further step.
pub(crate) const MAY_EXCEED_MSS: u32 = 1;
pub(crate) const MAY_BE_MULTIPATH: u32 = 2;
pub(crate) const MAY_HAVE_HEADER: u32 = 4;

/// Sets how the packet is rewritten, if its verdict is to forward it. If it cannot be forwarded,
/// changes the reason of the verdict. Returns a bit for each other change that it may need.
#[inline(always)]
pub fn prepare_rewrite<A: Address, T: Tables<A>>(
    tables: &T,
    context: &mut PacketContext<A>,
) -> u32 {
    if context.verdict.reason.is_forwarded()
        && let Some(target) = tables.target(context.half_open.flow.target())
    {
        if must_stall(tables, context, &target) {
            context.verdict.reason = Reason::Stalled;
            return 0;
        }
        context.verdict.reason = set_rewrite(tables, context, &target, context.verdict.reason);
        if !context.verdict.reason.is_forwarded() {
            return 0;
        }
        if mtu::is_too_big(tables, context, &target) {
            context.verdict.reason = Reason::TooBig;
            return 0;
        }
        let mut for_options = 0;
        if context.options_length != 0 {
            context.mss_max = mtu::mss_max(tables, context, &target);
            for_options = match context.options.are_those_of_linux(context.options_length) {
                true if context.options.mss_of_linux() <= context.mss_max => 0,
                true => MAY_EXCEED_MSS,
                false => MAY_EXCEED_MSS | MAY_BE_MULTIPATH,
            };
        }
        return match tables.sends_headers() && send_proxy::may_have_header(context, &target) {
            true => for_options | MAY_HAVE_HEADER,
            false => for_options,
        };
    }
    0
}

/// Returns true if a client's packet must wait until an agent has checked the leader.
///
/// A RST passes, because it is never sent again. A balancer that forwards a packet to a server on this
/// host has a lease of its own. The server's packets pass, because they may belong to a connection
/// that such a balancer has taken over.
#[inline(always)]
fn must_stall<A: Address, T: Tables<A>>(
    tables: &T,
    context: &PacketContext<A>,
    target: &Target<A>,
) -> bool {
    tables.lacks_agent(target.service)
        && context.half_open.flow.direction() == Direction::Forward
        && !context.segment.flags.intersects(Flags::RST)
        && !(tables.has_peers()
            && target.mode() == Mode::Local
            && !context.tag.is_detour()
            && tables.is_peer_mac(context.return_hop.destination))
}

/// Sets how the packet is rewritten, according to the flow in its context. Returns `reason`, or the
/// reason why the packet cannot be forwarded.
#[inline(always)]
pub fn set_rewrite<A: Address, T: Tables<A>>(
    tables: &T,
    context: &mut PacketContext<A>,
    target: &Target<A>,
    reason: Reason,
) -> Reason {
    let (segment, flow) = (&context.segment, &context.half_open.flow);
    if segment.hops <= 1 && target.mode() != Mode::Local {
        return Reason::TtlExpired;
    }
    if tables.has_tunnels() && target.mode() == Mode::Ipip && flow.direction() == Direction::Forward
    {
        context.tunnel = Tunnel::to(target);
        if context.tunnel.is_too_small_for(segment.length) {
            context.exceeded_mtu = context.tunnel.inner_mtu().into();
            return Reason::TooBig;
        }
    }
    context.rewrite = Rewrite::for_flow(|| segment.key, flow, target);
    context.rewrite.hop.set_header_mark(false);
    reason
}
