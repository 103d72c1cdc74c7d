//! Decides whether a RST or FIN belongs to its connection (docs/design/0057).
//!
//! An end ignores a segment with wrong numbers, so the balancer must not count the connection as
//! closed either. It compares the segment with the last acknowledgment numbers of both flows. If
//! neither matches, the stored numbers may be out of date. So the segment is forwarded, and the agent
//! asks the client whether it still has the connection.

use crate::policy::connection_count::{self, fin_number};
use crate::policy::context::PacketContext;
use crate::policy::steer::forwarding_reason;
use crate::policy::{header_guard, quiet};
use crate::tables::flow::{Direction, Progress};
use crate::tables::flow_buckets::UNKNOWN_ACKNOWLEDGMENT;
use crate::tables::verdict::Reason;
use crate::tables::{FlowEntry, Tables};
use crate::wire::addr::Address;
use crate::wire::frame::Segment;
use crate::wire::tcp::Flags;

/// How far a number may be ahead of the stored number, because of data that is not acknowledged yet.
/// A random number is within this distance once in 4096 times.
const WINDOW: u32 = 1 << 20;

/// How well a number matches the stored one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Match {
    None,
    InWindow,
    Exact,
}

impl Match {
    /// Compares `number` with `stored`, which is `None` in a table without room for the numbers.
    #[inline(always)]
    const fn of(number: u32, stored: Option<u32>) -> Self {
        let Some(stored) = stored else {
            return Self::Exact;
        };
        match number.wrapping_sub(stored) {
            0 if stored != UNKNOWN_ACKNOWLEDGMENT => Self::Exact,
            // This includes the answer to a challenge that the agent has sent without a number.
            0..WINDOW => Self::InWindow,
            _ => Self::None,
        }
    }
}

/// Returns true if the acknowledgment number of a FIN fits the earlier packets of its flow. This
/// needs no other flow, so the fast path can check it.
///
/// Without earlier packets, the FIN counts: it only closes one direction, and nothing would ask for
/// it again.
#[inline(always)]
pub(crate) fn is_expected_fin<A>(entry: &impl FlowEntry<A>, acknowledgment: u32) -> bool {
    entry.acknowledgment().is_none_or(|stored| {
        stored == UNKNOWN_ACKNOWLEDGMENT || acknowledgment.wrapping_sub(stored) < WINDOW
    })
}

/// Returns how well a RST or FIN matches its connection. `own` is the entry of its flow, and `other`
/// that of the opposite flow, which does not exist if the server answers the client directly.
#[inline(always)]
fn compare<A, E: FlowEntry<A>>(segment: &Segment<A>, own: &E, other: Option<&E>) -> Match {
    let expected = other.map_or(Some(UNKNOWN_ACKNOWLEDGMENT), E::acknowledgment);
    let by_sequence = Match::of(segment.sequence, expected);
    if by_sequence == Match::Exact || !segment.flags.intersects(Flags::ACK) {
        by_sequence
    } else if !segment.flags.intersects(Flags::RST) && is_expected_fin(own, segment.acknowledgment)
    {
        Match::InWindow
    } else {
        match Match::of(segment.acknowledgment, own.acknowledgment()) {
            Match::None => by_sequence,
            by_acknowledgment => by_acknowledgment,
        }
    }
}

/// Stores what a segment shows about its connection in FLOWS, and sets the final reason of its
/// verdict. Returns false if the verdict is already final, because the flow is stale.
#[inline(always)]
pub fn track_segment<A: Address, T: Tables<A>>(tables: &T, context: &mut PacketContext<A>) -> bool {
    if !matches!(context.verdict.reason, Reason::Forward | Reason::Reply) {
        return false;
    }
    let Some(reason) = tracked_reason(tables, context) else {
        return false;
    };
    (context.verdict.reason, context.verdict.refusal) = (reason, reason);
    true
}

/// Returns `None` if another CPU has removed the connection in the meantime.
#[inline(always)]
fn tracked_reason<A: Address, T: Tables<A>>(
    tables: &T,
    context: &PacketContext<A>,
) -> Option<Reason> {
    let (segment, flow) = (&context.segment, &context.half_open.flow);
    let (key, flags) = (&segment.key, segment.flags);
    let entry = tables.flow(key)?;
    let target = tables.target(flow.target())?;
    let is_from_client = flow.direction() == Direction::Forward;
    let is_guarded = tables.sends_headers() && header_guard::applies(flow, &target);
    // The guard measures the time since the server's FIN.
    let now = match is_guarded && flow.progress().contains(Progress::SERVER_FIN) {
        true => flow.last_seen,
        false => context.now,
    };
    quiet::touch(&entry, now);
    let (mut reason, mut marks) = (forwarding_reason(flow.direction()), Progress(0));
    if is_guarded && is_from_client {
        (reason, marks) = header_guard::check_client_segment(segment, flow, context.now);
    }
    if reason.is_forwarded() && flags.intersects(Flags::RST | Flags::FIN) {
        let other = tables.flow(&flow.pair_key(key, &target));
        let mut found = compare(segment, &entry, other.as_ref());
        if is_guarded
            && !is_from_client
            && let Some(forward) = &other
        {
            if flags.intersects(Flags::RST) {
                // The client can make this RST look stale, by a packet with a false number.
                if found == Match::None && forward.get().progress().contains(Progress::SERVER_FIN) {
                    found = Match::InWindow;
                }
            } else if found != Match::None {
                quiet::touch(forward, context.now);
            }
        }
        (reason, marks) = match (found, flags.intersects(Flags::RST)) {
            (Match::Exact, true) => (
                Reason::ResetRelayed,
                Progress::RESET.with(Progress::END_SEEN),
            ),
            (Match::InWindow, true) => (
                Reason::ResetRelayed,
                Progress::INEXACT_RESET.with(Progress::END_SEEN),
            ),
            (Match::Exact | Match::InWindow, false) => (Reason::Closing, marks),
            // If the server accepted this segment, it would close its socket unnoticed.
            (Match::None, _) if is_guarded && is_from_client => {
                (Reason::HeaderPending, Progress::DOUBTED)
            }
            (Match::None, true) => (Reason::ResetRelayed, Progress::DOUBTED),
            (Match::None, false) => (reason, Progress::DOUBTED),
        };
    }
    if marks != Progress(0) {
        connection_count::update_progress(tables, (key, flow), &target, &entry, |progress| {
            // Further RSTs often answer older packets, so they say nothing about the first one.
            match progress.contains(Progress::RESET) {
                true => Progress::RESET,
                false => marks,
            }
        });
    } else if reason.is_forwarded() && flags.intersects(Flags::ACK) {
        quiet::record_segment(&entry, segment, now);
    }
    if reason == Reason::Closing {
        tables.mark_fin(key, fin_number(segment, flow.direction()));
    }
    Some(reason)
}
