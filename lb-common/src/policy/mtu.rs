//! Keeps packets within the MTUs of the balancer's links.
//!
//! Client and server only know their own links. A packet that is too big for a link of the balancer
//! is lost without an error, so the MSS of each SYN and SYN+ACK is reduced. ICMP errors cover what
//! the MSS cannot: MTUs that shrink later, and servers that answer the client directly.

use crate::packet::tunnel::Tunnel;
use crate::policy::context::PacketContext;
use crate::tables::Tables;
use crate::tables::flow::{Direction, Flow};
use crate::tables::target::{Mode, Target};
use crate::wire::addr::Address;
use crate::wire::checksum;
use crate::wire::frame::Headers;

/// Packets of up to this length are not compared with an MTU. Linux accepts no smaller path MTU
/// (`net.ipv4.route.min_pmtu`), so an ICMP error would not help.
const MTU_MIN: u32 = 552;

/// Returns the MTU of the way out for packets of `flow`, if a packet of `length` bytes exceeds that
/// MTU. Does not count the header of a tunnel.
#[inline(always)]
pub fn exceeded_mtu<A: Address, T: Tables<A>>(
    tables: &T,
    flow: impl FnOnce() -> Flow<A>,
    target: &Target<A>,
    length: u32,
) -> Option<u16> {
    if length <= MTU_MIN {
        return None;
    }
    let flow = flow();
    let mtu = match flow.direction() {
        Direction::Forward if target.mode() == Mode::Local => return None,
        Direction::Forward => target.mtu,
        Direction::Reply => tables.link_mtu(flow.hop.ifindex).link,
    };
    (length > u32::from(mtu) && mtu != 0).then_some(mtu)
}

/// Returns true if the packet is too big for its way out, and stores the MTU for the ICMP error.
#[inline(always)]
pub(crate) fn is_too_big<A: Address, T: Tables<A>>(
    tables: &T,
    context: &mut PacketContext<A>,
    target: &Target<A>,
) -> bool {
    let length = context.segment.length;
    let Some(mtu) = exceeded_mtu(tables, || context.half_open.flow, target, length) else {
        return false;
    };
    // A packet that exceeds the MTU of the NIC that received it consists of several segments. Their
    // length is not known, and most likely they fit. If they are lost, the sender retransmits
    // single segments, which get the error.
    if context.may_be_merged != 0 {
        let received_mtu = tables.link_mtu(context.return_hop.ifindex).link;
        if received_mtu != 0 && length > u32::from(received_mtu) {
            return false;
        }
    }
    context.exceeded_mtu = mtu.into();
    true
}

/// Returns the largest segment that fits the balancer's links to the client and to the server.
#[inline(always)]
pub(crate) fn mss_max<A: Address, T: Tables<A>>(
    tables: &T,
    context: &PacketContext<A>,
    target: &Target<A>,
) -> u16 {
    let flow = &context.half_open.flow;
    let client_nic = match flow.direction() {
        Direction::Forward => context.return_hop.ifindex,
        Direction::Reply => flow.hop.ifindex,
    };
    let to_server = match target.mode() {
        Mode::Nat | Mode::Dsr => target.mtu,
        Mode::Ipip => Tunnel::to(target).inner_mtu(),
        Mode::Local => 0,
    };
    // The subtraction turns 0, an unknown MTU, into the largest number.
    let to_client = tables.link_mtu(client_nic).narrowest_route;
    let mtu = u32::from(to_server.wrapping_sub(1).min(to_client.wrapping_sub(1))) + 1;
    (mtu.max(MTU_MIN) - Headers::<A::Header>::LENGTH as u32) as u16
}

/// Reduces the MSS option of a SYN or SYN+ACK that is forwarded, so that segments fit the balancer's
/// links. Returns false if the option stays unchanged.
#[inline(always)]
pub fn clamp_mss<A: Address, T: Tables<A>>(_: &T, context: &mut PacketContext<A>) -> bool {
    let length = context.options_length as usize;
    let Some(delta) = context.options.limit_mss(length, context.mss_max) else {
        return false;
    };
    context.rewrite.port_delta = checksum::plus(context.rewrite.port_delta, delta);
    context.has_new_options = 1;
    true
}
