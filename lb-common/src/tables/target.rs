//! Targets: a target is one server of one service, as the kernel program stores it.

use crate::tables::service::ServiceId;
use crate::wire::addr::{Address, Port};
pub use crate::wire::eth::Hop;
use crate::wire::proxy_header::Version;

/// The ID of a target. It is a small number, and is not reused while a flow refers to it.
#[repr(transparent)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct TargetId(pub u32);

impl TargetId {
    /// No target: the value of an empty slot.
    pub const NONE: Self = Self(0);
    /// Largest number of targets, including [`Self::NONE`].
    pub const CAPACITY: u32 = 1 << 15;
}

/// Number of times that the connections of a target were reset. A flow stores the generation in
/// which it was opened. If the target's generation has changed, the flow is stale, and its packets
/// are answered with a RST.
#[repr(transparent)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Generation(pub u32);

impl Generation {
    /// The generation that is stored in a flow to reset its connection after it was idle for too
    /// long. No target has this generation.
    pub const EXPIRED: Self = Self(u32::MAX);
    /// The generation that is stored in a flow when an operator resets its connection. No target
    /// has this generation.
    pub const OPERATOR_RESET: Self = Self(u32::MAX - 1);
    /// The generation that is stored in a flow when the agent closes its quiet connection with a
    /// FIN. No target has this generation.
    pub const CLOSED_QUIETLY: Self = Self(u32::MAX - 2);
    /// The generation that is stored in a flow for a moment before [`Self::CLOSED_QUIETLY`]. Its
    /// packets are dropped. No target has this generation. If the agent dies at this moment, the
    /// next agent resets the connection like any stale connection of its target.
    pub const HELD: Self = Self(u32::MAX - 3);

    /// Returns true if this generation marks a connection that was reset individually. Returns
    /// false if the connection was reset together with all connections of its target, or was not
    /// reset.
    #[inline(always)]
    pub const fn resets_single_connection(self) -> bool {
        self.0 >= Self::CLOSED_QUIETLY.0
    }
}

/// How packets reach a target's server.
#[repr(u8)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub enum Mode {
    /// Both addresses and both ports are translated. The server answers to the balancer.
    #[default]
    Nat = 0,
    /// The server is on this host. The destination address and port are translated.
    Local = 1,
    /// Only the Ethernet addresses are changed. The server answers the client directly.
    Dsr = 2,
    /// The packet is sent through an IP tunnel. The server answers the client directly.
    Ipip = 3,
}

impl Mode {
    /// Returns the mode with this number, or `Nat` for an unknown number.
    #[inline(always)]
    pub const fn from_number(number: u8) -> Self {
        match number {
            1 => Self::Local,
            2 => Self::Dsr,
            3 => Self::Ipip,
            _ => Self::Nat,
        }
    }

    /// Returns true if the server's packets pass through the balancer.
    #[inline(always)]
    pub const fn sees_replies(self) -> bool {
        matches!(self, Self::Nat | Self::Local)
    }
}

/// The value of TARGETS. If it is all zeros, the ID is not in use.
///
/// Addresses, ports, service and mode do not change while the ID is in use, because open
/// connections depend on them.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Target<A> {
    /// The server's address.
    pub server: A,
    /// Source address of tunnel packets: an address of the balancer.
    pub tunnel_source: A,
    /// The VIP of the service.
    pub vip: A,
    /// The next hop to the server. Not used if the server is on this host.
    pub hop: Hop,
    /// Limit of open connections, or 0 if there is no limit.
    pub connections_max: u32,
    /// The server's port, or 0 if the ID is not in use.
    pub port: Port,
    /// The port of the VIP.
    pub vip_port: Port,
    /// The service of the target.
    pub service: ServiceId,
    /// Index of the target's first entry in SNATS.
    pub first_snat: u16,
    /// Number of the target's entries in SNATS.
    pub snat_count: u8,
    /// Number of the [`Version`] of the PROXY protocol for new connections, or 0 if they get no
    /// header. In earlier releases, this was the upper byte of [`Self::snat_count`].
    pub proxy_version: u8,
    /// Weight of the server in relation to the other servers of the service.
    pub weight: u16,
    /// Largest packet on the path to the server, in bytes, or 0 if the size is not known.
    pub mtu: u16,
    /// Number of the [`Mode`].
    pub mode: u8,
    /// Nonzero if the target gets new connections.
    pub accepts_connections: u8,
}

impl<A: Address> Target<A> {
    /// Returns true if this ID is in use.
    #[inline(always)]
    pub fn is_installed(&self) -> bool {
        self.port != Port(0)
    }

    /// Returns the version of the PROXY protocol, or `None` if new connections get no header.
    #[inline(always)]
    pub const fn proxy_version(&self) -> Option<Version> {
        Version::from_number(self.proxy_version)
    }

    /// Returns how packets reach the server.
    #[inline(always)]
    pub const fn mode(&self) -> Mode {
        Mode::from_number(self.mode)
    }
}

/// The value of SNATS: a source address and a range of source ports for NAT. Servers see this
/// address instead of the client's.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Snat<A> {
    /// The address.
    pub address: A,
    /// The first port, in host order.
    pub first_port: u16,
    /// Number of ports.
    pub port_count: u16,
}

/// Number of entries in SNATS for each address family.
pub const SNATS_CAPACITY: u32 = 64;

/// The value of LOAD: the load of a target. The entry for [`TargetId::NONE`] holds the total of all
/// targets.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Load {
    /// Open connections, from the end of the handshake until they are closed.
    pub connections: u32,
    /// Moving average of the handshake time in microseconds, or 0 if it has not been measured yet.
    pub handshake_time_us: u32,
}

impl Load {
    /// The weight of a new sample in the average is 1 / `SMOOTHING`.
    const SMOOTHING: u32 = 8;

    /// Returns the average after another handshake of `sample` microseconds.
    #[inline(always)]
    pub const fn with_sample(self, sample: u32) -> u32 {
        // 0 would mean that nothing was measured.
        let sample = if sample == 0 { 1 } else { sample };
        if self.handshake_time_us == 0 {
            return sample;
        }
        let decayed = self.handshake_time_us - self.handshake_time_us / Self::SMOOTHING;
        decayed.saturating_add(sample / Self::SMOOTHING + (sample < Self::SMOOTHING) as u32)
    }
}
