//! The result of a dry run for `lb trace`.

use crate::base::reason::Reason;
use crate::tables::limit::SourceState;
use crate::tables::service::Service;
use crate::tables::target::{Hop, TargetId};
use crate::wire::addr::Address;
use crate::wire::key::FlowKey;

/// Number of entries that a SYN can remove from a table: both flows of the client's previous
/// connection, and both flows of an expired connection that loses its source port.
pub(crate) const REMOVED_MAX: usize = 4;

/// The value of TRACES: the verdict on a SYN, and the data that it is based on.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Trace<A> {
    /// State of the client address, if the service has limits for it.
    pub source: SourceState,
    /// Time at which this state was read, in microseconds since the host started.
    pub checked_at_us: u64,
    /// The service, or all zeros if the SYN matches no service.
    pub service: Service,
    /// Number of open connections in total.
    pub connections: u32,
    /// Number of open connections of the service, if it has a limit.
    pub service_connections: u32,
    /// Number of the [`Rule`](crate::tables::service::Rule) for the client address, or
    /// [`Self::NO_RULE`].
    pub rule: u32,
    /// Targets in the first two slots that were read.
    pub drawn_targets: [TargetId; 2],
    /// Number of slots that were read, or 0 if the client's affinity selected the target.
    pub slots_read: u32,
    /// The last slot that was read.
    pub slot: u32,
    /// The target, or [`TargetId::NONE`].
    pub target: TargetId,
    /// Addresses and ports with which the SYN leaves, if it is forwarded.
    pub rewrite: FlowKey<A>,
    /// The next hop, if the SYN is forwarded.
    pub hop: Hop,
    /// Number of the [`Reason`].
    pub reason: u8,
    /// Number of the target's [`Mode`](crate::tables::target::Mode).
    pub mode: u8,
    /// Nonzero if a rejected SYN is dropped and not answered with a RST.
    pub silent: u8,
    /// Always 0.
    pub reserved: u8,
    /// Target of the connection that would be closed.
    pub(crate) ended_target: TargetId,
    /// Service of the connection that would be closed.
    pub(crate) ended_service: u32,
    /// Keys that would be removed from FLOWS.
    pub(crate) removed_flows: [FlowKey<A>; REMOVED_MAX],
    /// Keys that would be removed from PENDING.
    pub(crate) removed_half_open: [FlowKey<A>; REMOVED_MAX],
    /// Key that would be added to PENDING.
    pub(crate) reserved_key: FlowKey<A>,
}

impl<A: Address> Default for Trace<A> {
    fn default() -> Self {
        let key = FlowKey::default();
        Self {
            source: SourceState::default(),
            checked_at_us: 0,
            service: Service::default(),
            connections: 0,
            service_connections: 0,
            rule: Self::NO_RULE,
            drawn_targets: [TargetId::NONE; 2],
            slots_read: 0,
            slot: 0,
            target: TargetId::NONE,
            rewrite: key,
            hop: Hop::default(),
            reason: Reason::NotOurs as u8,
            mode: 0,
            silent: 0,
            reserved: 0,
            ended_target: TargetId::NONE,
            ended_service: 0,
            removed_flows: [key; REMOVED_MAX],
            removed_half_open: [key; REMOVED_MAX],
            reserved_key: key,
        }
    }
}

impl<A: Address> Trace<A> {
    /// Value of [`Self::rule`] if no rule applies, or if none was needed.
    pub const NO_RULE: u32 = u32::MAX;

    /// Returns true if the SYN would replace an earlier connection or handshake. The earlier
    /// connection either came from the same client port, or has expired and loses its SNAT port to
    /// the new connection.
    pub fn replaces_another(&self) -> bool {
        let none = FlowKey::default();
        self.removed_flows[0] != none || self.removed_half_open[0] != none
    }
}
