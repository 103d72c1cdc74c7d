//! Services, which clients connect to, as the kernel program stores them.

use crate::tables::packed::Packing;
use crate::tables::tried::PackedServers;
use crate::wire::addr::{Address, Ipv6, Port};

/// The ID of a service, which is also the index of its counters. 0 is a valid ID.
#[repr(transparent)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct ServiceId(pub u16);

impl ServiceId {
    /// Largest number of services.
    pub const CAPACITY: u32 = 4096;
    /// Number of services for which the maps always have room.
    pub const ROOM_MIN: u32 = 1024;
    /// No service has this ID. In PREFIXES, it has the clients that `allow = "private"` admits.
    pub const PRIVATE: Self = Self(u16::MAX);
}

/// The key of SERVICES: the VIP and the port that a client connects to.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Listener<A> {
    /// The VIP.
    pub address: A,
    /// The port.
    pub port: Port,
    pub(super) reserved: u16,
}

impl<A: Address> Listener<A> {
    /// Creates the key for `address` and `port`.
    #[inline(always)]
    pub const fn new(address: A, port: Port) -> Self {
        Self {
            address,
            port,
            reserved: 0,
        }
    }

    /// Returns the key with an IPv6 address, for maps that both families share.
    #[inline(always)]
    pub fn mapped(&self) -> Listener<Ipv6> {
        Listener::new(self.address.mapped(), self.port)
    }
}

/// The algorithm that selects a slot for a new connection.
#[repr(u8)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub enum Algorithm {
    /// By a hash of addresses and ports.
    #[default]
    Maglev = 0,
    /// By a hash of the client's address.
    SourceHash = 1,
    /// One slot after the other.
    RoundRobin = 2,
    /// A random slot.
    Random = 3,
    /// Of two random slots, the one with fewer open connections in relation to its weight.
    LeastConnections = 4,
    /// Of two random slots, the one with the smaller product of handshake time and open
    /// connections, in relation to its weight.
    LeastLatency = 5,
}

impl Algorithm {
    /// Returns the algorithm with this number, or `Maglev` for an unknown number.
    #[inline(always)]
    pub const fn from_number(number: u8) -> Self {
        match number {
            1 => Self::SourceHash,
            2 => Self::RoundRobin,
            3 => Self::Random,
            4 => Self::LeastConnections,
            5 => Self::LeastLatency,
            _ => Self::Maglev,
        }
    }
}

/// Options of a service, one bit each.
#[repr(transparent)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Options(pub u8);

impl Options {
    /// If no target is available, the SYN is dropped and not answered with a RST.
    pub const DROP_NO_TARGET: Self = Self(1);
    /// If a limit is reached, the SYN is dropped and not answered with a RST.
    pub const DROP_FULL: Self = Self(2);
    /// The service has rules in PREFIXES.
    pub const HAS_RULES: Self = Self(4);
    /// A client address without a rule is denied. Without [`Self::HAS_RULES`], this bit means
    /// [`Self::allows_private`], because no other bit is free.
    pub const DENY_BY_DEFAULT: Self = Self(8);
    /// Position of the two bits that store how many other servers are tried if a server refuses a
    /// connection or does not answer.
    const RETRIES_SHIFT: u32 = 4;
    /// If no target is available or a limit is reached, the connection waits in the agent's queue.
    pub const QUEUE: Self = Self(64);
    /// Clients on this host connect to the agent's proxy, which can try another server.
    pub const PROXY_LOCAL_CLIENTS: Self = Self(128);

    /// Returns true if all of `options` are set.
    #[inline(always)]
    pub const fn contains(self, options: Self) -> bool {
        self.0 & options.0 == options.0
    }

    /// Returns true if the service can deny a client.
    #[inline(always)]
    pub const fn restricts_clients(self) -> bool {
        self.0 & (Self::HAS_RULES.0 | Self::DENY_BY_DEFAULT.0) != 0
    }

    /// Returns true if a client address without a rule of the service needs one of [`ServiceId::PRIVATE`].
    #[inline(always)]
    pub const fn allows_private(self) -> bool {
        self.0 & (Self::HAS_RULES.0 | Self::DENY_BY_DEFAULT.0) == Self::DENY_BY_DEFAULT.0
    }

    /// Returns the number of retries on other servers.
    #[inline(always)]
    pub const fn retries(self) -> u32 {
        (self.0 as u32 >> Self::RETRIES_SHIFT) & PackedServers::MAX
    }

    /// Returns these options with this number of retries, at most [`PackedServers::MAX`].
    #[must_use]
    pub const fn with_retries(self, retries: u8) -> Self {
        let retries = if retries as u32 > PackedServers::MAX {
            PackedServers::MAX as u8
        } else {
            retries
        };
        Self(self.0 | retries << Self::RETRIES_SHIFT)
    }

    /// Returns these options, together with `options` if `condition` is true.
    #[must_use]
    pub const fn with(self, options: Self, condition: bool) -> Self {
        if condition {
            Self(self.0 | options.0)
        } else {
            self
        }
    }
}

/// The value of SERVICES: where the service's targets are in SLOTS, and its limits. A limit of 0
/// means no limit.
///
/// The service's table consists of [`Self::slot_count`] entries in SLOTS, starting at
/// [`Self::first_slot`]. Each new connection selects one of these slots. They are followed by the
/// members: [`Self::member_count`] entries that list each target once. A [packed table](Packing)
/// comes last. So a single update of this value switches the service to a different table.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Service {
    /// Index of the first slot.
    pub first_slot: u32,
    /// Number of slots. 1 for a service with the route `leader`.
    pub slot_count: u32,
    /// Number of targets, which are listed after the slots.
    pub member_count: u32,
    /// Limit of open connections.
    pub connections_max: u32,
    /// Limit of open connections of a client address.
    pub source_connections_max: u32,
    /// Microseconds between two new connections of a client address.
    pub source_interval_us: u32,
    /// Number of new connections that a client address may open at once.
    pub source_burst: u32,
    /// How long a client stays with its target after its last new connection, in ticks. A value of
    /// 0 turns affinity off.
    pub affinity_timeout: u32,
    /// The ID of the service.
    pub id: ServiceId,
    /// Number of the [`Algorithm`] in the lowest three bits, then [`Self::is_direct_only`], and the
    /// [`Packing`] in the upper half. A program of release 0.2.0 takes a service with a packing for Maglev,
    /// and selects one of its slots.
    pub algorithm: u8,
    /// Further options.
    pub options: Options,
}

impl Service {
    /// The bit for [`Self::is_direct_only`]. [`Options`] has no room for it.
    const DIRECT_ONLY: u8 = 8;

    /// Returns the algorithm that selects a slot.
    #[inline(always)]
    pub const fn algorithm(&self) -> Algorithm {
        Algorithm::from_number(self.algorithm & (Self::DIRECT_ONLY - 1))
    }

    /// Returns true if a client on this host must not be sent to the proxy if it can connect directly,
    /// not even to wait. The firewall has to see the client's own socket.
    #[inline(always)]
    pub const fn is_direct_only(&self) -> bool {
        self.algorithm & Self::DIRECT_ONLY != 0
    }

    /// Returns this service, for which [`Self::is_direct_only`] is true if `condition` is.
    #[must_use]
    pub const fn with_direct_only(mut self, condition: bool) -> Self {
        if condition {
            self.algorithm |= Self::DIRECT_ONLY;
        }
        self
    }

    /// Returns the value of the field [`algorithm`](Self#structfield.algorithm).
    pub const fn encode_algorithm(algorithm: Algorithm, packing: Packing) -> u8 {
        algorithm as u8 | packing.bits() << 4
    }

    /// Returns the width of the entries in the service's packed table.
    #[inline(always)]
    pub const fn packing(&self) -> Packing {
        Packing::from_bits(self.algorithm >> 4)
    }

    /// Returns true if the service's table consists of one slot.
    #[inline(always)]
    pub const fn has_one_slot(&self) -> bool {
        self.slot_count == 1 && self.packing().bits() == 0
    }

    /// Returns true if the service has limits per client address.
    #[inline(always)]
    pub const fn limits_sources(&self) -> bool {
        self.source_connections_max != 0 || self.source_interval_us != 0
    }
}

/// Largest number of entries in SLOTS. It is enough for the largest numbers of services and targets.
pub const SLOTS_MAX: u32 = 1 << 29;

/// A client address at a service: the key of SOURCES and AFFINITIES.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SourceKey<A> {
    /// The client's address.
    pub address: A,
    /// The service.
    pub service: ServiceId,
    pub(super) reserved: u16,
}

impl<A: Address> SourceKey<A> {
    /// Creates the key for a client `address` at `service`.
    #[inline(always)]
    pub const fn new(address: A, service: ServiceId) -> Self {
        Self {
            address,
            service,
            reserved: 0,
        }
    }
}

/// The key of PREFIXES, an LPM trie, without its prefix length: service and client address.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Prefix<A> {
    /// The service's ID in network order. The prefix always includes all of its bits.
    pub(super) service: u32,
    /// The address.
    pub(super) address: A,
}

impl<A: Address> Prefix<A> {
    /// Prefix length of a single address.
    pub const HOST_BITS: u32 = Self::key_bits(size_of::<A>() as u32 * 8);

    /// Creates the key for a client `address` at `service`.
    #[inline(always)]
    pub const fn new(service: ServiceId, address: A) -> Self {
        Self {
            service: (service.0 as u32).to_be(),
            address,
        }
    }

    /// The service.
    pub const fn service(&self) -> ServiceId {
        ServiceId(u32::from_be(self.service) as u16)
    }

    /// The address.
    pub const fn address(&self) -> A {
        self.address
    }

    /// Returns the prefix length for an address prefix of `bits` bits.
    pub const fn key_bits(bits: u32) -> u32 {
        u32::BITS + bits
    }
}

/// The value of PREFIXES.
#[repr(transparent)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Rule(pub u32);

impl Rule {
    /// New connections are rejected.
    pub const DENY: Self = Self(0);
    /// New connections are allowed.
    pub const ALLOW: Self = Self(1);
}

/// Number of entries in PREFIXES for each address family. During a change, old and new entries
/// exist at the same time.
pub const PREFIXES_CAPACITY: u32 = 2048;
