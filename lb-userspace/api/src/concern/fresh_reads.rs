//! The note about fresh reads that do not relieve the leader.

use super::{Concern, Urgency};
use crate::ServiceStatus;

/// Fewer reads in a minute are no load, and one election could explain their share.
const READS_MIN: u64 = 50;

/// Returns a note if the leader has got over nine tenths of the fresh reads of the last minute.
pub(super) fn busy_leader(service: &ServiceStatus) -> Option<Concern> {
    let reads = service.last_minute.as_ref()?.fresh_reads?;
    let (at_leader, total) = (reads.at_leader(), reads.total());
    if total < READS_MIN || at_leader * 10 <= total * 9 {
        return None;
    }
    let reasons = [
        (
            reads.no_follower,
            "No follower was available or selected: see their state, and `reads`.",
        ),
        (
            reads.no_position,
            "The followers gave no usable position: let them send the header X-Raft-Last-Applied, too.",
        ),
        (
            reads.behind,
            "The followers were behind: a longer `catch_up_time` lets reads wait for them.",
        ),
    ];
    let (_, fix) = reasons.into_iter().max_by_key(|&(count, _)| count)?;
    Some(Concern {
        urgency: Urgency::Note,
        what: format!(
            "The leader has got {at_leader} of the {total} reads of {} in the last minute.",
            service.name
        ),
        mend: fix.to_owned(),
        manual: "guides/fresh-reads.md#if-the-leader-gets-most-reads".to_owned(),
    })
}
