//! Tunnels: IPv4 in IPv4 (RFC 2003), IPv6 in IPv6 (RFC 2473).
//!
//! Only the TTL of the inner packet changes.

use crate::packet::Packet;
use crate::tables::target::Target;
use crate::wire::addr::Address;
use crate::wire::network::NetworkHeader as _;

/// A tunnel to a server.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Tunnel<A> {
    /// Address of the balancer.
    pub source: A,
    /// Address of the server.
    pub destination: A,
    /// Largest packet on the path, including the outer header.
    pub mtu: u32,
}

impl<A: Address> Tunnel<A> {
    /// Returns the tunnel to a target.
    #[inline(always)]
    pub fn to(target: &Target<A>) -> Self {
        Self {
            source: target.tunnel_source,
            destination: target.server,
            mtu: match target.mtu {
                0 => u16::MAX as u32,
                mtu => mtu as u32,
            },
        }
    }

    /// Returns the size of the largest packet that fits into the tunnel.
    #[inline(always)]
    pub fn inner_mtu(&self) -> u16 {
        (self.mtu as u16).saturating_sub(A::Header::LENGTH)
    }

    /// Returns true if a packet of `length` bytes does not fit.
    #[inline(always)]
    pub fn is_too_small_for(&self, length: u32) -> bool {
        length > self.inner_mtu() as u32
    }
}

/// Encapsulates a packet for this tunnel.
#[inline(always)]
pub fn encapsulate<A: Address, P: Packet>(packet: &mut P, tunnel: &Tunnel<A>) -> Option<()> {
    if !P::can_encapsulate() {
        return None;
    }
    let (_, inner) = packet.window::<A::Header>()?;
    let outer = inner.outer(tunnel.source, tunnel.destination);
    packet.encapsulate(&outer)
}
