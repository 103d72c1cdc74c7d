//! Finds targets with orphaned reply flows, which have no forward flow.
//!
//! A reply flow is orphaned if its removal fails because another CPU holds the lock of its part of
//! the table for too long.
//!
//! To find the orphans themselves, the agent has to look up the forward flow of each reply flow. To
//! avoid these lookups, it first compares the numbers of forward and reply flows. The table is not
//! read atomically: if connections begin and end meanwhile, a single sweep may count more reply
//! flows than forward flows. Only orphans cause such a surplus in many sweeps in a row. Targets
//! that answer their clients directly have no reply flows.

use std::collections::{BTreeMap, BTreeSet};

use lb_common::tables::target::TargetId;

/// A target is searched for orphans after it had more reply flows than forward flows in this many
/// sweeps in a row.
const SWEEPS_IN_A_ROW: u32 = 10;

/// The targets with more reply flows than forward flows, each with the number of consecutive sweeps
/// that found this surplus.
#[derive(Debug, Default)]
pub(super) struct OrphanDetector(BTreeMap<TargetId, u32>);

impl OrphanDetector {
    /// Adds the counts of a sweep. Returns the targets to search for orphans. For these targets,
    /// the count of consecutive sweeps starts again from zero.
    pub(super) fn update(
        &mut self,
        forward: &BTreeMap<TargetId, u64>,
        replies: &BTreeMap<TargetId, u64>,
    ) -> BTreeSet<TargetId> {
        let mut suspects = BTreeSet::new();
        let mut candidates = BTreeMap::new();
        for (&target, &replies) in replies {
            if replies <= forward.get(&target).copied().unwrap_or_default() {
                continue;
            }
            let sweeps = self.0.get(&target).copied().unwrap_or_default() + 1;
            if sweeps < SWEEPS_IN_A_ROW {
                candidates.insert(target, sweeps);
            } else {
                suspects.insert(target);
            }
        }
        self.0 = candidates;
        suspects
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAT: TargetId = TargetId(1);
    const DIRECT: TargetId = TargetId(2);

    /// Returns the numbers of the sweeps after which a target is searched for orphans. `sweeps` has
    /// the target's numbers of forward and reply flows in each sweep. A second target never has
    /// reply flows.
    fn suspicious_sweeps(sweeps: impl Iterator<Item = (u64, u64)>) -> Vec<usize> {
        let mut detector = OrphanDetector::default();
        let mut searches = Vec::new();
        for (number, (forward, replies)) in (1..).zip(sweeps) {
            let forward = BTreeMap::from([(NAT, forward), (DIRECT, 1)]);
            let suspects = detector.update(&forward, &BTreeMap::from([(NAT, replies)]));
            if !suspects.is_empty() {
                assert_eq!(suspects, BTreeSet::from([NAT]));
                searches.push(number);
            }
        }
        searches
    }

    #[test]
    fn a_lasting_surplus_of_reply_flows_is_reported_every_ten_sweeps() {
        assert_eq!(
            suspicious_sweeps([(3, 4)].into_iter().cycle().take(25)),
            [10, 20]
        );
        assert_eq!(
            suspicious_sweeps([(0, 1)].into_iter().cycle().take(10)),
            [10]
        );
    }

    #[test]
    fn changing_connections_and_targets_without_replies_are_not_reported() {
        let churn = [(5, 7), (7, 7), (9, 8), (5, 6), (6, 7)];
        assert!(suspicious_sweeps(churn.into_iter().cycle().take(100)).is_empty());
        assert!(suspicious_sweeps([(4, 3)].into_iter().cycle().take(100)).is_empty());
    }
}
