//! Keeps a client's data from a server that trusts the PROXY protocol, if that server may have closed
//! its socket (docs/design/0047).
//!
//! A server that sends SYN cookies opens a new connection for each segment with a valid cookie. It
//! would read the data of that segment as the header. The numbers of a segment do not show this,
//! because a cookie stays valid if both numbers are shifted by the same amount. So the balancer must
//! see each way in which the socket can end.

use crate::policy::connection_count::fin_number;
use crate::tables::flow::{Direction, Flow, Progress, Tick};
use crate::tables::target::Target;
use crate::tables::verdict::Reason;
use crate::wire::addr::Address;
use crate::wire::frame::Segment;
use crate::wire::tcp::Flags;

/// How long a client may send data after the server's FIN, in ticks. After 60 s, Linux removes a
/// closed socket without a further packet.
///
/// From that FIN on, `last_seen` of the forward flow is the time of the FIN.
const HALF_CLOSED_MAX: u32 = Tick::from_nanoseconds(30_000_000_000).0;

/// Returns true if this balancer guards the header for the connection of `flow`.
#[inline(always)]
pub(crate) const fn applies<A: Address>(flow: &Flow<A>, target: &Target<A>) -> bool {
    target.proxy_version != 0 && flow.sees_all_replies(target)
}

/// Returns true if a segment of a guarded connection needs the full policy.
#[inline(always)]
pub(crate) const fn needs_policy<A: Address>(flags: Flags, flow: &Flow<A>) -> bool {
    flags.intersects(Flags(Flags::FIN.0 | Flags::RST.0 | Flags::SYN.0))
        || flow.progress().0 & (Progress::SERVER_FIN.0 | Progress::RESET.0) != 0
}

/// Returns the reason for a segment of the client, and the marks that the caller must add to the
/// connection. `flow` is the forward flow.
#[inline(always)]
pub(crate) fn check_client_segment<A: Address>(
    segment: &Segment<A>,
    flow: &Flow<A>,
    now: Tick,
) -> (Reason, Progress) {
    let progress = flow.progress();
    // With two different FINs, a client could hide that the server has closed its socket at once.
    let is_other_fin = segment.flags.intersects(Flags::FIN)
        && progress.contains(Progress::CLIENT_FIN)
        && !progress.is_client_fin_acknowledged_by(fin_number(segment, Direction::Forward));
    let reason = if segment.flags.intersects(Flags::RST) {
        Reason::Forward
    } else if progress.contains(Progress::RESET) {
        Reason::CutOff
    } else if is_other_fin {
        Reason::HeaderPending
    } else if segment.payload == 0 || !progress.contains(Progress::SERVER_FIN) {
        Reason::Forward
    } else if !progress.contains(Progress::SERVER_CLOSED_FIRST) {
        // The server has all data. A RST could destroy the answer that the client is still reading.
        Reason::HeaderPending
    } else if flow.last_seen.is_after(now.minus(HALF_CLOSED_MAX)) {
        Reason::Forward
    } else {
        return (
            Reason::CutOff,
            Progress::INEXACT_RESET.with(Progress::END_SEEN),
        );
    };
    (reason, Progress(0))
}
