//! Per-CPU counters: packets and bytes by reason, packets by service and reason, and traffic by
//! target.

use crate::tables::flow::Direction;
use crate::tables::service::ServiceId;
use crate::tables::target::TargetId;
use crate::tables::verdict::Reason;

/// A number of packets, and their bytes from the IP header on.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Traffic {
    /// Packets.
    pub packets: u64,
    /// Bytes.
    pub bytes: u64,
}

/// Counters of a target's connections.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TargetCounters {
    /// SYNs of new connections.
    pub opened: u64,
    /// Finished handshakes.
    pub established: u64,
    /// Connections that the server refused.
    pub refused: u64,
    /// Packets that were answered with a RST, because `lb` has reset the target's connections.
    pub cut_off: u64,
}

/// Returns the index of a target's [`Traffic`] for one direction in TARGET_TRAFFIC.
///
/// Each direction has its own element, because a map lookup checks the index at run time. If both
/// directions were an array inside one value, the verifier would have to know that a direction read
/// from memory is 0 or 1.
#[inline(always)]
pub const fn target_traffic_index(target: TargetId, direction: Direction) -> u32 {
    target.0.wrapping_mul(2).wrapping_add(direction as u32)
}

/// Number of counters in VERDICTS, and per service in SERVICE_VERDICTS. Each reason uses one
/// counter. The rest are spare, so that new reasons do not change the map layout.
pub const REASONS_STRIDE: u32 = 64;
const _: () = assert!(Reason::COUNT <= REASONS_STRIDE as usize);

/// Returns the index of a service's counter for `reason` in SERVICE_VERDICTS.
///
/// Packets of established connections are not counted there: their number is the sum over the
/// service's targets.
#[inline(always)]
pub const fn service_verdict_index(service: ServiceId, reason: Reason) -> u32 {
    service.0 as u32 * REASONS_STRIDE + reason as u32
}
