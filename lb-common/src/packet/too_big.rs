//! The ICMP error for path MTU discovery (RFC 1191, RFC 8201). A packet gets this error even if it
//! may be fragmented, because the balancer does not fragment packets.

use crate::packet::Packet;
use crate::wire::addr::Address;
use crate::wire::checksum::PartialChecksum;
use crate::wire::eth::Hop;
use crate::wire::icmp::IcmpErrorHeaders;
use crate::wire::key::FlowKey;

/// Turns a packet into the ICMP error that reports `mtu` to its sender. `key` is the key of the
/// packet, and `next_hop` the next hop to its sender. The error quotes the headers.
#[inline(always)]
pub fn reply_too_big<A: Address, P: Packet>(
    packet: &mut P,
    next_hop: Hop,
    key: &FlowKey<A>,
    mtu: u16,
    partial: PartialChecksum,
) -> Option<()> {
    packet.truncate::<A>()?;
    packet.headers::<A>()?.0.set_next_hop(next_hop);
    let quoted = packet.quoted_sum::<A>(partial)?;
    packet.prepend(&IcmpErrorHeaders::<A::Header>::too_big(key, mtu, quoted))
}
