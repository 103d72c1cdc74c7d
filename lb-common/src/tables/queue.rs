//! The queue of connections that wait for a server: what the kernel program and the agent tell each
//! other about them.
//!
//! The kernel program drops the client's packet and sends a copy to the agent. When a server may be
//! available, the agent runs a second instance of the kernel program on this packet, and sends the
//! resulting frame.

use crate::tables::flow::Tick;
use crate::tables::service::ServiceId;
use crate::tables::target::TargetId;
use crate::tables::verdict::{PacketAction, Reason, Verdict};
use crate::wire::addr::Port;

/// A copy of a frame, in QUEUED or RECENT_SYNS.
///
/// QUEUED also has shorter entries: the key of a connection that a server has refused, as a
/// [`FlowKey`](crate::tables::flow::FlowKey) with IPv6 addresses.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QueuedFrame {
    /// Index of the NIC that the frame arrived on.
    pub ifindex: u32,
    /// Length of the frame in bytes.
    pub length: u32,
    /// Type of the VLAN tag that the kernel has removed from the frame, in network order, or 0 if
    /// no tag was removed.
    pub vlan_type: u16,
    /// Priority and VLAN ID of the removed tag, in network order.
    pub vlan_control: u16,
    /// Arrival time of the frame.
    pub time: Tick,
    /// Nonzero if the service rejects this connection without a RST.
    pub is_rejected_silently: u32,
    /// The frame, as it was received.
    pub words: [u32; Self::LENGTH_MAX / size_of::<u32>()],
}

impl QueuedFrame {
    /// Longest frame that is reported. The headers of a SYN are shorter.
    pub const LENGTH_MAX: usize = 256;
}

/// An element of RECENT_SYNS: the last SYNs from the client ports with the same
/// [`recent_syn_index`]. A new copy replaces the oldest one. With a single copy in each element, two
/// of 20 random ports would collide in one of six cases.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RecentSyns {
    /// Number of SYNs that were stored. It wraps around.
    pub count: u32,
    /// The copies, as a ring.
    pub copies: [QueuedFrame; Self::LENGTH],
}

impl RecentSyns {
    /// Number of copies. It is a power of two, so that the ring continues when `count` wraps around.
    pub const LENGTH: usize = 8;

    /// Returns the position in `copies` for the next SYN.
    #[inline(always)]
    pub const fn next_position(&self) -> usize {
        self.count as usize % Self::LENGTH
    }

    /// Returns all positions in `copies`, from the newest copy to the oldest.
    pub fn newest_first(&self) -> impl Iterator<Item = usize> {
        let oldest = self.next_position();
        (oldest..oldest + Self::LENGTH)
            .rev()
            .map(|position| position % Self::LENGTH)
    }
}

/// Size of RECENT_SYNS. It is odd, because `connect()` of Linux prefers even ports.
pub const RECENT_SYNS_CAPACITY: u32 = 127;

/// Returns the element of RECENT_SYNS for the SYN from a client's `port`.
#[inline(always)]
pub const fn recent_syn_index(port: Port) -> u32 {
    port.number() as u32 % RECENT_SYNS_CAPACITY
}

/// A deadline for one service. Before the deadline, new connections must
/// wait behind those that are already in the service's queue. The agent sets the deadline whenever
/// a waiting connection finds the service full, or has to wait for the pace of admissions. The value
/// expires by itself, so it has no lasting effect if the agent stops.
#[repr(transparent)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WaitingUntil(pub Tick);

impl WaitingUntil {
    /// The value expires after this many ticks: 0.1 s.
    const TICKS: u32 = 95;

    /// Returns the value for a service that is full `now`.
    #[must_use]
    pub const fn after(now: Tick) -> Self {
        Self(Tick(now.0.wrapping_add(Self::TICKS)))
    }

    /// Returns true if new connections wait at the time `now`.
    #[inline(always)]
    #[must_use]
    pub const fn includes(self, now: Tick) -> bool {
        // The clocks of two CPUs may differ by a jiffy.
        self.0.0.wrapping_sub(now.0) <= Self::TICKS + 10
    }
}

/// The verdict on a packet from the queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Admission {
    /// The reason. If the connection is not admitted, the frame is the refusal for the client. The
    /// agent may send it later, or not at all.
    pub reason: Reason,
    /// Index of the NIC that the frame is to be sent to. It is 0 if the frame goes to this host's
    /// own network stack, or is not sent at all.
    pub ifindex: u32,
}

impl Admission {
    /// Returns the return code of the program for this verdict. `ifindex` is the NIC that the frame
    /// leaves by.
    #[inline(always)]
    pub fn return_code(verdict: &Verdict, ifindex: u32) -> u32 {
        let ifindex = match verdict.action() {
            PacketAction::Transmit | PacketAction::Reset | PacketAction::Notify => ifindex,
            PacketAction::Pass | PacketAction::Deliver | PacketAction::Drop => 0,
        };
        ifindex << 8 | verdict.reason as u32
    }

    /// Returns the verdict with this return code.
    pub fn from_return_code(code: u32) -> Option<Self> {
        Some(Self {
            reason: Reason::from_number(code as u8)?,
            ifindex: code >> 8,
        })
    }
}

/// The server and the service in the verdict on the last packet from the queue.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AdmissionTarget {
    /// The server, or [`TargetId::NONE`].
    pub target: TargetId,
    /// The service, or 0.
    pub service: ServiceId,
    /// Always 0.
    pub reserved: u16,
}

/// The index of a number of connections that were admitted from the queue, but are not
/// counted yet, because their handshake has not ended.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ReservedIndex(pub u32);

impl ReservedIndex {
    /// The number of indexes.
    pub const CAPACITY: u32 = TargetId::CAPACITY + ServiceId::CAPACITY;

    /// The index of all servers together.
    pub const TOTAL: Self = Self::of_target(TargetId::NONE);

    /// Returns the index of a server.
    #[inline(always)]
    pub const fn of_target(id: TargetId) -> Self {
        Self(id.0)
    }

    /// Returns the index of a service.
    #[inline(always)]
    pub const fn of_service(id: ServiceId) -> Self {
        Self(TargetId::CAPACITY + id.0 as u32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_connections_wait_until_the_time_has_expired() {
        let now = Tick(u32::MAX - 3);
        let until = WaitingUntil::after(now);
        let at = |ticks| Tick(now.0.wrapping_add(ticks));
        assert!(until.includes(now) && until.includes(at(95)));
        assert!(!until.includes(at(96)));
        // On a host that has run for longer than 26 days.
        assert!(!WaitingUntil::default().includes(Tick(u32::MAX / 2 + 7)));
        assert!(!WaitingUntil::default().includes(Tick(7)));
    }

    #[test]
    fn a_return_code_contains_the_reason_and_the_nic() {
        let admission = |reason| {
            let verdict = Verdict::without_service(reason);
            Admission::from_return_code(Admission::return_code(&verdict, 70_000))
        };
        let expected = |reason, ifindex| Some(Admission { reason, ifindex });
        assert_eq!(admission(Reason::Opened), expected(Reason::Opened, 70_000));
        assert_eq!(
            admission(Reason::NoTarget),
            expected(Reason::NoTarget, 70_000)
        );
        assert_eq!(admission(Reason::Denied), expected(Reason::Denied, 0));
    }
}
