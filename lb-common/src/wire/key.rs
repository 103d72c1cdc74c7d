//! Addresses and ports of a packet, and how their replacement changes checksums.

use crate::wire::addr::{Address, Port};
use crate::wire::checksum::Sum;

/// Addresses and ports of a packet. The key of FLOWS and PENDING consists of the addresses and
/// ports with which a packet arrives. The type is also used for those with which it leaves.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct FlowKey<A> {
    /// Source address.
    pub source: A,
    /// Destination address.
    pub destination: A,
    /// Source port.
    pub source_port: Port,
    /// Destination port.
    pub destination_port: Port,
}

impl<A: Address> FlowKey<A> {
    /// Returns the key of packets in the opposite direction.
    #[inline(always)]
    #[must_use]
    pub fn reversed(&self) -> Self {
        Self {
            source: self.destination,
            destination: self.source,
            source_port: self.destination_port,
            destination_port: self.source_port,
        }
    }
}

/// Returns the checksum deltas (RFC 1624: ~m + m') of the addresses and of the ports, for a packet
/// that arrives with `from` and leaves with `to`.
#[inline(always)]
pub fn deltas<A: Address>(from: &FlowKey<A>, to: &FlowKey<A>) -> (u16, u16) {
    let addresses = address_delta((from.source, from.destination), (to.source, to.destination));
    let ports = ports(to.source_port, to.destination_port)
        .subtract(ports(from.source_port, from.destination_port));
    (addresses, ports.fold())
}

/// Returns the checksum delta for new source and destination addresses.
#[inline(always)]
pub fn address_delta<A: Address>(from: (A, A), to: (A, A)) -> u16 {
    let sum = to.0.sum().add(to.1.sum());
    sum.subtract(from.0.sum()).subtract(from.1.sum()).fold()
}

#[inline(always)]
fn ports(source: Port, destination: Port) -> Sum {
    Sum::default().add_u16(source.0).add_u16(destination.0)
}
