//! The SYNs that the host's firewall is judging (docs/design/0055).

use crate::tables::flow::FlowKey;

/// Number of entries in JUDGED_SYNS. An entry decides within microseconds. Afterwards, it saves the
/// firewall some work, and may be evicted.
pub const JUDGED_SYNS_CAPACITY: u32 = 1 << 14;

/// Size of the ring buffer CLOSED, in bytes. It holds 50 ms of 400,000 connections a second.
pub const CLOSED_BYTES: u32 = 1 << 20;

/// The key in NIC_DETOURS for all NICs without an entry of their own. It is the largest, so it is
/// written last.
pub const OTHER_NICS: u32 = u32::MAX;

/// How far a SYN has come in the host's network stack. It never goes back to an earlier stage.
#[repr(transparent)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Stage(pub u8);

impl Stage {
    /// The SYN was passed to the host.
    pub const SENT: Self = Self(0);
    /// The host has looked for a listener. This proves nothing, because rules such as `-m socket`
    /// also look for one, before the INPUT rules.
    pub const LOOKED_UP: Self = Self(1);
    /// The host has answered with a RST after a lookup, although there is a listener. Either a rule
    /// has rejected the SYN, or a new agent has begun to listen just after the lookup.
    pub const IN_DOUBT: Self = Self(2);
    /// The host's TCP has received the SYN.
    pub const ACCEPTED: Self = Self(3);
    /// The kernel path has the connection.
    pub const FORWARDED: Self = Self(4);
    /// The listener has the connection, for the proxy.
    pub const PROXIED: Self = Self(5);
}

/// Why the kernel path cannot take a connection.
#[repr(transparent)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Detour(pub u8);

impl Detour {
    /// It can. In NIC_DETOURS: the proxy does not step in on this NIC.
    pub const NONE: Self = Self(0);
    /// The host has delayed the SYN until its copy was gone.
    pub const DELAYED: Self = Self(1);
    /// The SYN has passed the hook, but the host has changed its destination.
    pub const REDIRECTED: Self = Self(2);
    /// The SYN has arrived on a NIC without the hook.
    pub const OTHER_NIC: Self = Self(3);
    /// The client is on this host, and was not steered in `connect()`.
    pub const LOCAL: Self = Self(4);
    /// The host has a null route to the client, so only its own TCP knows whether it may answer.
    pub const NULL_ROUTE: Self = Self(5);
}

/// The value of JUDGED_SYNS. Up to 0.3.0, the last four bytes were one number with the stage, so the
/// other fields are zero on the usual way to [`Stage::ACCEPTED`].
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct JudgedSyn {
    /// The sequence number, which a retransmission repeats.
    pub sequence: u32,
    /// How far the SYN has come.
    pub stage: Stage,
    /// Why the kernel path cannot take the connection.
    pub detour: Detour,
    /// The start of [`Stage::FORWARDED`], in units of 1024 ticks.
    pub since: u16,
}

/// JUDGED_SYNS, by the addresses and ports of the SYN.
pub trait JudgedSyns<A> {
    /// Returns a copy of an entry.
    fn judged_syn(&self, key: &FlowKey<A>) -> Option<JudgedSyn>;
    /// Adds or replaces an entry. If there is no room, an old entry is evicted.
    fn insert_judged_syn(&self, key: &FlowKey<A>, syn: &JudgedSyn);
    /// Raises the stage of an entry, and sets `since`; no-op if it does not exist, or has a later stage.
    fn advance_judged_syn(&self, key: &FlowKey<A>, stage: Stage, since: u16);
    /// Sets only the detour of an entry to [`Detour::DELAYED`]; no-op if it does not exist.
    fn set_delayed(&self, key: &FlowKey<A>);
    /// Removes an entry; no-op if it does not exist.
    fn remove_judged_syn(&self, key: &FlowKey<A>);
}

/// What the listener of a service knows about a SYN that it has received.
pub trait Arrival {
    /// Returns true if the service lets the proxy step in.
    fn has_fallback(&self) -> bool;
    /// Returns the entry of NIC_DETOURS.
    fn detour_of_nic(&self) -> Detour;
    /// Returns true if the host has a null route to the client.
    fn has_null_route(&self) -> bool;
}
