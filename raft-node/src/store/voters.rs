//! Detects clusters in which one voter is a quorum. In such a cluster, an append must wait for this
//! node's disk, because no other node has the entries.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::cluster::Member;
use crate::cluster::NodeId;

type Membership = openraft::Membership<NodeId, Member>;

/// The memberships in the log and the snapshot. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct Voters {
    /// Maps the log index of each membership to whether one voter is a quorum in that membership.
    single_voter: Arc<Mutex<BTreeMap<u64, bool>>>,
}

impl Voters {
    /// Records the membership of the log entry at `index`.
    pub(super) fn record(&self, index: u64, membership: &Membership) {
        let is_single_voter = membership
            .get_joint_config()
            .iter()
            .any(|voters| voters.len() < 2);
        self.single_voter.lock().insert(index, is_single_voter);
    }

    /// Removes the memberships of log entries from `first_removed` on.
    pub(super) fn truncate(&self, first_removed: u64) {
        self.single_voter.lock().split_off(&first_removed);
    }

    /// Removes the memberships before the one that is in effect at `upto`.
    pub(super) fn purge(&self, upto: u64) {
        let mut memberships = self.single_voter.lock();
        let current_index = memberships
            .range(..=upto)
            .next_back()
            .map(|(&index, _)| index);
        *memberships = memberships.split_off(&current_index.unwrap_or(0));
    }

    /// Returns true if one voter can be a quorum now, or if the membership is not known.
    pub(super) fn may_be_single_voter(&self) -> bool {
        let memberships = self.single_voter.lock();
        let last = memberships.last_key_value();
        last.is_none_or(|(_, &is_single_voter)| is_single_voter)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn membership(configs: &[&[NodeId]]) -> Membership {
        let configs: Vec<BTreeSet<NodeId>> = configs
            .iter()
            .map(|voters| voters.iter().copied().collect())
            .collect();
        let nodes: BTreeMap<NodeId, Member> = configs
            .iter()
            .flatten()
            .map(|&id| (id, Member::default()))
            .collect();
        Membership::new(configs, nodes).unwrap()
    }

    #[test]
    fn only_the_newest_membership_is_used() {
        let voters = Voters::default();
        assert!(voters.may_be_single_voter(), "no membership is known");
        voters.record(0, &membership(&[&[1]]));
        assert!(voters.may_be_single_voter());
        voters.record(5, &membership(&[&[1], &[1, 2, 3]]));
        assert!(
            voters.may_be_single_voter(),
            "a joint configuration with a single voter"
        );
        voters.record(6, &membership(&[&[1, 2, 3]]));
        assert!(!voters.may_be_single_voter());
        voters.truncate(6);
        assert!(voters.may_be_single_voter());
        voters.record(6, &membership(&[&[1, 2]]));
        voters.purge(9);
        assert!(!voters.may_be_single_voter());
        voters.truncate(6);
        assert!(
            voters.may_be_single_voter(),
            "the older membership was purged"
        );
    }
}
