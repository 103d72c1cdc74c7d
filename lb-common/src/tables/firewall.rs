//! The SYNs that the host's firewall is judging (docs/design/0055).

use crate::tables::flow::FlowKey;

/// Number of entries in JUDGED_SYNS. An entry is only needed for microseconds, but each CPU keeps up
/// to 128 free entries for itself.
pub const JUDGED_SYNS_CAPACITY: u32 = 1 << 14;

/// How far a SYN has come in the host's network stack. It never goes back to an earlier stage.
#[repr(transparent)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Stage(pub u32);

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
}

/// The value of JUDGED_SYNS.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct JudgedSyn {
    /// The sequence number, which a retransmission repeats.
    pub sequence: u32,
    /// How far the SYN has come.
    pub stage: Stage,
}

/// JUDGED_SYNS, by the addresses and ports of the SYN.
pub trait JudgedSyns<A> {
    /// Returns a copy of an entry.
    fn judged_syn(&self, key: &FlowKey<A>) -> Option<JudgedSyn>;
    /// Adds or replaces an entry. If there is no room, an old entry is evicted.
    fn insert_judged_syn(&self, key: &FlowKey<A>, syn: &JudgedSyn);
    /// Raises the stage of an entry; no-op if it does not exist, or has a later stage.
    fn advance_judged_syn(&self, key: &FlowKey<A>, stage: Stage);
    /// Removes an entry; no-op if it does not exist.
    fn remove_judged_syn(&self, key: &FlowKey<A>);
}
