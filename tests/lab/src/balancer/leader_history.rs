//! Checks three rules in a series of `lb status` outputs: the write service has at most one target
//! at a time, each term has one leader, and the term never decreases.

use std::collections::BTreeMap;

use anyhow::Result;

use super::WRITE_SERVICE;
use super::report::Status;
use crate::traffic::sampling::Sample;

/// Returns a description of each violation. Samples without a status are ignored.
pub fn contradictions(statuses: &[Sample<Result<Status>>]) -> Vec<String> {
    let mut leaders: BTreeMap<u64, &str> = BTreeMap::new();
    let mut violations = Vec::new();
    for sample in statuses {
        let Ok(status) = &sample.value else {
            continue;
        };
        let targets = status.targets(WRITE_SERVICE);
        if targets.len() > 1 {
            violations.push(format!("several write targets: {targets:?}"));
        }
        let pool = &status.pools[0];
        let (Some(leader), Some(term)) = (&pool.leader, pool.term) else {
            continue;
        };
        let known_leader = *leaders.entry(term).or_insert(leader);
        if known_leader != leader {
            violations.push(format!(
                "two leaders in term {term}: {known_leader} and {leader}"
            ));
        }
        if leaders.keys().next_back() != Some(&term) {
            violations.push(format!(
                "the term changed back to {term}, with {leader} as the leader"
            ));
        }
    }
    violations
}
