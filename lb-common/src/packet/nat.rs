//! Network address translation: rewrites headers and updates checksums.

use crate::tables::flow::{Direction, Flow, FlowKey};
use crate::tables::target::{Hop, Mode, Target};
use crate::wire::addr::Address;
use crate::wire::checksum;
pub use crate::wire::checksum::PartialChecksum;
use crate::wire::frame::Headers;
use crate::wire::network::NetworkHeader;

/// How a packet is rewritten.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Rewrite<A> {
    /// The new addresses and ports.
    pub to: FlowKey<A>,
    /// Checksum delta of the new addresses.
    pub address_delta: u16,
    /// Checksum delta of the new ports.
    pub port_delta: u16,
    /// The next hop.
    pub hop: Hop,
    /// Nonzero if the packet goes to a server on this host, or comes from such a server. Its
    /// Ethernet addresses and its TTL then stay unchanged, and [`Self::hop`] is not used.
    pub is_local: u32,
}

impl<A: Address> Rewrite<A> {
    /// Returns the rewrite for packets of `flow`, which has this `key` and belongs to `target`.
    #[inline(always)]
    pub fn for_flow(key: impl FnOnce() -> FlowKey<A>, flow: &Flow<A>, target: &Target<A>) -> Self {
        Self {
            to: flow.rewritten_key_with(key, target),
            address_delta: flow.address_delta,
            port_delta: flow.port_delta,
            hop: match flow.direction() {
                Direction::Forward => target.hop.copy_by_words(),
                Direction::Reply => flow.hop.copy_by_words(),
            },
            is_local: matches!(target.mode(), Mode::Local) as u32,
        }
    }
}

/// What is left to do for the TCP checksum of a rewritten packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub enum ChecksumStep {
    /// Nothing.
    None,
    /// The checksum field contains the sum of the pseudo header. It must be replaced by the
    /// complement of the sum over the TCP header and payload.
    ComputeSum,
}

/// Rewrites addresses and ports, and decrements the TTL if the packet leaves this host. Does not
/// change the TCP checksum.
///
/// If the TTL is decremented, the caller has checked that it is greater than 1.
#[inline(always)]
pub fn rewrite_headers<A: Address>(headers: &mut Headers<A::Header>, rewrite: &Rewrite<A>) {
    let Headers { network, tcp } = headers;
    let to = &rewrite.to;
    if rewrite.is_local == 0 {
        network.forward(to.source, to.destination, rewrite.address_delta);
    } else {
        network.rewrite_addresses(to.source, to.destination, rewrite.address_delta);
    }
    tcp.source = to.source_port;
    tcp.destination = to.destination_port;
}

/// Updates the TCP checksum for new addresses and ports, with their
/// [`deltas`](crate::wire::key::deltas).
#[inline(always)]
pub fn update_checksum<N: NetworkHeader>(
    headers: &mut Headers<N>,
    (addresses, ports): (u16, u16),
    partial: PartialChecksum,
) -> ChecksumStep {
    if !headers.has_partial_checksum() {
        let delta = checksum::plus(addresses, ports);
        headers.tcp.checksum = checksum::update(headers.tcp.checksum, delta);
        return ChecksumStep::None;
    }
    // The checksum field contains the sum of the pseudo header, which does not include the ports.
    headers.tcp.checksum = checksum::plus(headers.tcp.checksum, addresses);
    match partial {
        PartialChecksum::Keep => ChecksumStep::None,
        PartialChecksum::Finish => ChecksumStep::ComputeSum,
    }
}
