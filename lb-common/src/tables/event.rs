//! Events: messages from the kernel program to the agent through a ring buffer.
//!
//! If there are too many events, some are dropped. The counters are always complete.

use crate::tables::flow::FlowKey;
use crate::tables::service::ServiceId;
use crate::tables::target::TargetId;
use crate::tables::verdict::Reason;
use crate::wire::addr::Ipv6;

/// How urgent an event is. Each urgency has its own budget, so that events about ordinary
/// connections cannot displace events about problems, and clients cannot displace events about
/// failed servers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Urgency {
    /// A connection was opened or closed. Only sent if the agent logs each of them (level debug).
    Ordinary = 0,
    /// A problem that the operator should solve.
    Trouble = 1,
    /// A server refused a client or did not answer. The agent checks this server.
    BackendFailure = 2,
    /// A connection waits for a server. These events are in a map of their own, QUEUED.
    Queued = 3,
    /// Not an event: a packet is relayed. The budget keeps a flood away from the other balancers.
    Relayed = 4,
}

impl Urgency {
    /// Number of urgencies.
    pub const COUNT: u32 = Self::Relayed as u32 + 1;

    /// Returns the number of events that a CPU may send within [`BUDGET_WINDOW_TICKS`]. The budget
    /// for waiting connections is larger, because many clients connect at the same time after a
    /// failover.
    #[inline(always)]
    #[must_use]
    pub const fn events_per_window(self) -> u32 {
        match self {
            Self::Ordinary | Self::Trouble | Self::BackendFailure => 64,
            Self::Queued | Self::Relayed => 2048,
        }
    }
}

/// Length of a budget's window in ticks: about 67 ms.
pub const BUDGET_WINDOW_TICKS: u32 = 64;

/// The budget of one urgency on one CPU.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Budget {
    /// Number of the current window, counted since the host started.
    pub window: u32,
    /// Events that were sent in this window.
    pub spent: u32,
}

impl Budget {
    /// Spends the budget on one event of this urgency at the time `tick`. Returns the new budget,
    /// or `None` if the budget is used up.
    #[inline(always)]
    #[must_use]
    pub const fn spend(self, urgency: Urgency, tick: crate::tables::flow::Tick) -> Option<Self> {
        let window = tick.0 / BUDGET_WINDOW_TICKS;
        let spent = if window == self.window { self.spent } else { 0 };
        if spent >= urgency.events_per_window() {
            return None;
        }
        Some(Self {
            window,
            spent: spent + 1,
        })
    }
}

impl Reason {
    /// Returns the urgency of events with this reason, or `None` if the reason is only counted.
    #[inline(always)]
    pub const fn urgency(self) -> Option<Urgency> {
        match self {
            Self::Established | Self::Closing | Self::ResetRelayed => Some(Urgency::Ordinary),
            Self::BackendRefused
            | Self::SynUnanswered
            | Self::RefusalWithheld
            | Self::Redispatched => Some(Urgency::BackendFailure),
            Self::NoTarget
            | Self::HandshakeLost
            | Self::TableFull
            | Self::PortsExhausted
            | Self::ServersFull
            | Self::ServiceFull
            | Self::Firewall
            | Self::Denied
            | Self::TtlExpired
            | Self::Unfinished => Some(Urgency::Trouble),
            Self::Truncated
            | Self::NotIp
            | Self::Options
            | Self::Fragment
            | Self::NotTcp
            | Self::Malformed
            | Self::NotOurs
            | Self::Forward
            | Self::IcmpTranslated
            | Self::TooBig
            | Self::Reply
            | Self::Opened
            | Self::SynRetransmitted
            | Self::Handshake
            | Self::CutOff
            | Self::UnknownFlow
            | Self::SourceFull
            | Self::SourceRate
            | Self::Queued
            | Self::HeaderRepeated
            | Self::HeaderPending
            | Self::Relayed
            | Self::NotDelivered
            | Self::QuietClose
            | Self::Probe
            | Self::NoAgent
            | Self::Stalled
            | Self::SynLost
            | Self::StrayReset => None,
        }
    }
}

/// An entry of EVENTS. Addresses and ports are those that the packet leaves with. If it is
/// answered with a RST, they are those of the RST.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Event {
    /// Source and destination. IPv4 addresses are mapped into IPv6.
    pub key: FlowKey<Ipv6>,
    /// The target, or [`TargetId::NONE`]. For a SYN that goes to another server, it is the target
    /// that did not answer.
    pub target: TargetId,
    /// The service.
    pub service: ServiceId,
    /// Number of the [`Reason`].
    pub reason: u8,
    /// Number of the packet's [`crate::tables::flow::Direction`].
    pub direction: u8,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::flow::Tick;

    #[test]
    fn a_budget_is_used_up_and_is_renewed_in_the_next_window() {
        let urgency = Urgency::Trouble;
        let mut budget = Budget::default();
        for _ in 0..urgency.events_per_window() {
            budget = budget.spend(urgency, Tick(7)).expect("within the budget");
        }
        assert_eq!(budget.spend(urgency, Tick(BUDGET_WINDOW_TICKS - 1)), None);
        let next = budget
            .spend(urgency, Tick(BUDGET_WINDOW_TICKS))
            .expect("a new window");
        assert_eq!(next.spent, 1);
    }
}
