//! Forwards IP fragments of known connections. The host's network stack would reassemble the
//! fragments, find no socket for the segment, and answer with a RST.
//!
//! Each fragment is forwarded by itself, and the receiver reassembles the packet. Only the first
//! fragment has the ports, so they are stored in FRAGMENTS for the other fragments. A fragment that
//! overtakes the first fragment goes to the host, where it expires, and TCP retransmits the segment.
//!
//! A hook calls [`parse_fragment`], [`steer_fragment`](crate::policy::steer::steer_fragment) and
//! [`forward_fragment`] in turn, so that each can have its own stack frame.

use crate::packet::nat::Rewrite;
use crate::packet::{Packet, tunnel};
use crate::policy::connection_count::fin_number;
use crate::policy::context::PacketContext;
use crate::policy::quiet;
use crate::policy::steer::forwarding_reason;
use crate::policy::{closing, header_guard};
use crate::tables::flow::Direction;
use crate::tables::peers::Tag;
use crate::tables::pending_header::PendingHeader;
use crate::tables::target::Mode;
use crate::tables::verdict::{Reason, Verdict};
use crate::tables::{FlowEntry as _, Tables};
use crate::wire::addr::{Address, Port};
use crate::wire::checksum;
use crate::wire::eth::EthernetHeader;
use crate::wire::fragment::FragmentHeaders;
use crate::wire::key::FlowKey;
use crate::wire::network::NetworkHeader as _;
use crate::wire::tcp::{Flags, TcpHeader};

/// Parses a fragment into its context. Returns whether it is the first fragment of its packet, or
/// `None` if it cannot belong to a connection.
#[inline(always)]
pub fn parse_fragment<A: Address, P: Packet, T: Tables<A>>(
    packet: &mut P,
    tables: &T,
    context: &mut PacketContext<A>,
) -> Option<bool> {
    let available = packet.available();
    let (eth, headers) = packet.window::<FragmentHeaders<A::Header>>()?;
    let fragment = headers.network.tcp_fragment(&headers.extension)?;
    context.may_be_merged = 0;
    if tables.has_peers() {
        (context.return_hop.destination, context.tag) = (eth.source, Tag::NONE);
    }
    let segment = &mut context.segment;
    segment.length = headers.network.packet_length();
    segment.hops = headers.network.hops();
    segment.flags = Flags::default();
    if segment.length as usize > available
        || !tables.may_own_address(fragment.key.destination)
        || tables.own_mac(eth.destination).is_none()
    {
        return None;
    }
    let [source_port, destination_port] = if fragment.is_first {
        if (segment.length as usize) < size_of::<FragmentHeaders<A::Header, TcpHeader>>() {
            return None;
        }
        let tcp = &first_fragment::<A, P>(packet)?.data;
        (segment.flags, segment.payload) = (tcp.flags, 0);
        (segment.sequence, segment.acknowledgment) = (tcp.sequence(), tcp.acknowledgment());
        let ports = [tcp.source.0, tcp.destination.0];
        // The ports are also stored if the packet is for the host itself. Otherwise, its other
        // fragments could match the entry of an earlier packet with the same identification.
        tables.set_fragment_ports(&fragment.key, ports);
        ports
    } else {
        tables.fragment_ports(&fragment.key)?
    };
    segment.key = FlowKey {
        source: fragment.key.source,
        destination: fragment.key.destination,
        source_port: Port(source_port),
        destination_port: Port(destination_port),
    };
    Some(fragment.is_first)
}

#[inline(always)]
fn first_fragment<A: Address, P: Packet>(
    packet: &mut P,
) -> Option<&mut FragmentHeaders<A::Header, TcpHeader>> {
    Some(packet.window()?.1)
}

/// Sets the verdict for a fragment of one of our connections. Returns false for other fragments.
#[inline(always)]
pub fn check_fragment<A: Address, T: Tables<A>>(
    tables: &T,
    context: &mut PacketContext<A>,
) -> bool {
    set_fragment_verdict(tables, context).is_some()
}

#[inline(always)]
fn set_fragment_verdict<A: Address, T: Tables<A>>(
    tables: &T,
    context: &mut PacketContext<A>,
) -> Option<()> {
    let segment = &context.segment;
    let entry = tables.flow(&segment.key);
    match &entry {
        Some(entry) => context.half_open.flow = entry.get(),
        None => context.half_open.flow = tables.half_open(&segment.key)?.flow,
    }
    let flow = &context.half_open.flow;
    // The connection was reset, so the RST of the host is the right answer.
    if tables.generation(flow.target()) != flow.generation {
        return None;
    }
    // A fragment could take the place of a header of the PROXY protocol. TCP retransmits it.
    let target = tables.target(flow.target())?;
    let is_handshake = entry.is_none() && flow.direction() == Direction::Forward;
    let is_guarded = header_guard::applies(flow, &target)
        && flow.direction() == Direction::Forward
        && header_guard::needs_policy(segment.flags, flow);
    if PendingHeader::of_flow(flow).is_some()
        || (is_handshake && target.proxy_version != 0)
        || is_guarded
    {
        context.verdict = Verdict::for_flow(Reason::HeaderPending, flow, &target);
        return Some(());
    }
    if let Some(entry) = entry {
        quiet::touch(&entry, context.now);
        let is_fin = segment.flags.intersects(Flags::FIN);
        if !is_fin || closing::is_expected_fin(&entry, segment.acknowledgment) {
            quiet::record_segment(&entry, segment, context.now);
            if is_fin {
                tables.mark_fin(&segment.key, fin_number(segment, flow.direction()));
            }
        }
    }
    context.verdict = Verdict::for_flow(forwarding_reason(flow.direction()), flow, &target);
    Some(())
}

/// Applies the verdict to a fragment. Returns the index of the NIC that the fragment leaves by, or 0
/// if it does not leave.
#[inline(always)]
pub fn forward_fragment<A: Address, P: Packet>(
    packet: &mut P,
    context: &mut PacketContext<A>,
    is_first: bool,
) -> u32 {
    // The ICMP error for a fragment that is too big would have to quote the TCP header.
    if context.verdict.reason != Reason::TooBig {
        if !context.verdict.reason.is_forwarded() {
            return 0;
        }
        if rewrite_fragment(packet, context, is_first).is_some() {
            return context.rewrite.hop.ifindex;
        }
    }
    context.verdict.reason = Reason::Unfinished;
    0
}

#[inline(always)]
fn rewrite_fragment<A: Address, P: Packet>(
    packet: &mut P,
    context: &PacketContext<A>,
    is_first: bool,
) -> Option<()> {
    let rewrite = &context.rewrite;
    let Rewrite {
        to, address_delta, ..
    } = rewrite;
    // With IPv4, the header checksum cancels the change of the addresses.
    let mut sum_delta = match A::Header::ETHER_TYPE {
        EthernetHeader::IPV4 => 0,
        _ => *address_delta,
    };
    if is_first {
        // The checksum is complete, because the sender computes it before the fragmentation.
        let tcp = &mut first_fragment::<A, P>(packet)?.data;
        let delta = checksum::plus(*address_delta, rewrite.port_delta);
        tcp.checksum = checksum::update(tcp.checksum, delta);
        (tcp.source, tcp.destination) = (to.source_port, to.destination_port);
        sum_delta = checksum::plus(sum_delta, !*address_delta);
    }
    let (eth, network) = packet.window::<A::Header>()?;
    if rewrite.is_local == 0 {
        eth.set_next_hop(rewrite.hop);
        network.forward(to.source, to.destination, *address_delta);
        sum_delta = checksum::plus(sum_delta, A::Header::HOP_DELTA);
    } else {
        network.rewrite_addresses(to.source, to.destination, *address_delta);
    }
    packet.update_packet_sum(sum_delta);
    match context.verdict.mode {
        Mode::Ipip => tunnel::encapsulate(packet, &context.tunnel),
        _ => Some(()),
    }
}
