//! Relays packets of unknown connections to the other balancers (docs/design/0048).
//!
//! A connection is replicated after its handshake. Until then, only the balancer that got the SYN
//! knows it, but the next packet can reach any balancer: in a split brain, the ARP entries of client
//! and server may name different ones. Such a packet goes around the ring of connected balancers. If
//! it comes back, it gets the verdict that it would have got without them.

use crate::packet::Packet;
use crate::packet::header_segment::Edit;
use crate::policy::context::PacketContext;
use crate::tables::Tables;
use crate::tables::flow::Direction;
use crate::tables::peers::{Tag, sender_index};
use crate::tables::service::Listener;
use crate::tables::verdict::{Reason, Verdict};
use crate::wire::addr::{Address, Port};
use crate::wire::tcp::Flags;

/// Changes the verdict of a packet that another balancer may know. Returns true if it is relayed.
/// Must be called after the policy, and before the packet is changed.
#[inline(always)]
pub fn relay<A: Address, P: Packet, T: Tables<A>>(
    packet: &P,
    tables: &T,
    context: &mut PacketContext<A>,
) -> bool {
    let (segment, verdict) = (&context.segment, &context.verdict);
    let is_from_client = match verdict.reason {
        _ if context.is_unknown() => true,
        Reason::NotOurs => false,
        // Another balancer may have reused the source port of an old connection.
        Reason::Reply | Reason::CutOff
            if verdict.direction == Direction::Reply && segment.flags.intersects(Flags::SYN) =>
        {
            false
        }
        _ => return false,
    };
    if segment.flags.is_initial_syn()
        || segment.flags.intersects(Flags::URG)
        || segment.hops <= 1
        || context.tag == Tag::FINAL
    {
        return false;
    }
    let next = tables.next_peer(context.return_hop.ifindex);
    let Some(next) = next else {
        return drop_if_relayed(context);
    };
    let sender = sender_index(segment.key.source);
    if !context.tag.is_detour() {
        if !may_start(packet, tables, context, is_from_client) {
            return false;
        }
        if is_from_client {
            tables.set_sender(sender, &context.return_hop);
        }
        context.new_tag = next.first_tag;
    } else if context.tag.began_as(next.first_tag) {
        if is_from_client {
            tables.read_sender(sender, &mut context.return_hop);
            context.new_tag = Tag::NONE;
        }
        return false;
    } else if let Some(tag) = context.tag.passed_on() {
        context.new_tag = tag;
    } else {
        return drop_if_relayed(context);
    }
    context.verdict = Verdict::without_service(Reason::Relayed);
    (context.has_new_options, context.edit.kind) = (0, Edit::None);
    let rewrite = &mut context.rewrite;
    (rewrite.to, rewrite.hop) = (context.segment.key, next.hop);
    (rewrite.address_delta, rewrite.port_delta, rewrite.is_local) = (0, 0, 0);
    true
}

/// Drops a relayed packet that cannot go further. A RST could end a connection that a later balancer
/// in the ring has. Returns false.
#[inline(always)]
fn drop_if_relayed<A>(context: &mut PacketContext<A>) -> bool {
    if context.tag.is_detour() && !context.verdict.reason.is_forwarded() {
        context.verdict = Verdict::without_service(Reason::NotDelivered);
    }
    false
}

#[inline(always)]
fn may_start<A: Address, P: Packet, T: Tables<A>>(
    packet: &P,
    tables: &T,
    context: &PacketContext<A>,
    is_from_client: bool,
) -> bool {
    let key = &context.segment.key;
    let is_for_peers = match is_from_client {
        // That balancer has forwarded the packet, and would forward it again.
        true => !tables.is_peer_mac(context.return_hop.destination),
        // The source address for NAT is also an address of this host, whose programs may use it.
        false => {
            tables.is_nat_endpoint(&Listener::new(key.source, key.source_port))
                && tables.is_nat_endpoint(&Listener::new(key.destination, Port(0)))
                && !packet.has_socket(key)
        }
    };
    is_for_peers && tables.may_relay()
}
