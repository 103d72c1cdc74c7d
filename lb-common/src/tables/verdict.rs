//! Verdicts: the result for a packet, and the reason.

pub use crate::base::reason::{PacketAction, Reason};
use crate::tables::flow::{Direction, Flow};
use crate::tables::service::ServiceId;
use crate::tables::target::{Mode, Target, TargetId};
use crate::wire::addr::Address;

/// The result for a packet: the reason, which decides what is done with it ([`Verdict::action`]),
/// and the service and target.
///
/// This is not an enum with data, because every field must always have a value. The compiler fills
/// the unused bytes of an enum from any register, and the kernel's verifier rejects a program that
/// stores half a pointer.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub struct Verdict {
    /// The reason.
    pub reason: Reason,
    /// Direction of the packet.
    pub direction: Direction,
    /// How packets reach the server.
    pub mode: Mode,
    /// The packet is dropped instead of answered with a RST.
    pub silent: bool,
    /// The service, or 0 if there is none.
    pub service: ServiceId,
    /// If `reason` is [`Reason::Queued`], the reason with which the connection is refused if it
    /// cannot wait any longer. Otherwise, the same as `reason`.
    pub refusal: Reason,
    /// Always 0. Padding without a value would be stored from any register, which the verifier
    /// rejects.
    pub reserved: u8,
    /// The target, or [`TargetId::NONE`].
    pub target: TargetId,
}

impl Verdict {
    /// Returns the verdict on a packet without a service.
    #[inline(always)]
    pub const fn without_service(reason: Reason) -> Self {
        Self::for_service(reason, ServiceId(0))
    }

    /// Returns the verdict on a packet that is for `service` but belongs to no connection.
    #[inline(always)]
    pub const fn for_service(reason: Reason, service: ServiceId) -> Self {
        Self {
            reason,
            direction: Direction::Forward,
            mode: Mode::Nat,
            silent: false,
            service,
            refusal: reason,
            reserved: 0,
            target: TargetId::NONE,
        }
    }

    /// Returns the verdict on a packet of `flow`, which is a connection to `target`.
    #[inline(always)]
    pub fn for_flow<A: Address>(reason: Reason, flow: &Flow<A>, target: &Target<A>) -> Self {
        Self {
            reason,
            direction: flow.direction(),
            mode: target.mode(),
            silent: false,
            service: target.service,
            refusal: reason,
            reserved: 0,
            target: flow.target(),
        }
    }

    /// Returns what is done with the packet.
    #[inline(always)]
    pub fn action(&self) -> PacketAction {
        match self.reason.action() {
            PacketAction::Reset if self.silent => PacketAction::Drop,
            PacketAction::Transmit if self.mode == Mode::Local => PacketAction::Deliver,
            action => action,
        }
    }
}
