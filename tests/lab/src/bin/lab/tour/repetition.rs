//! Decides whether a failed step is repeated.
//!
//! On a busy machine, the nodes miss heartbeats and change their roles by themselves. Then requests
//! fail or reach other nodes, although `lb` is right. The evidence for this comes from the logs of
//! the nodes, and never from `lb`. A step only passes if one attempt passes all of its checks.

use std::collections::BTreeMap;
use std::fmt;

use lb_lab::cluster::{RaftCluster, Role};

/// A failure that no change of roles explains, so its step is not repeated.
#[derive(Debug)]
pub struct Conclusive(pub String);

impl fmt::Display for Conclusive {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

/// The changes of roles that can make a step fail.
#[derive(Debug, Clone, Copy)]
pub enum Disturbance {
    /// Each change.
    AnyChange,
    /// A running leader loses its role. For the step that causes an election itself.
    LeaderLosesRole,
    /// A running leader loses its role after another one has. For the step that transfers the
    /// leadership itself.
    SecondLeaderLosesRole,
}

/// The roles that each node has had so far, oldest first.
#[derive(Debug)]
pub struct RoleHistory(BTreeMap<usize, Vec<Role>>);

impl RoleHistory {
    /// Reads the logs of the nodes.
    pub fn read(cluster: &RaftCluster) -> Self {
        let roles = cluster.ids().map(|id| (id, cluster.logged_roles(id)));
        Self(roles.collect())
    }

    /// Returns a node that has had this disturbance since `earlier` was read.
    pub fn find_disturbed_node(&self, earlier: &Self, disturbance: Disturbance) -> Option<usize> {
        let changes = self.0.iter().flat_map(|(&id, roles)| {
            let known = earlier.0[&id].len();
            let changes = roles.windows(2).skip(known.saturating_sub(1));
            changes.map(move |change| (id, change[0]))
        });
        let (counts_any_role, planned) = match disturbance {
            Disturbance::AnyChange => (true, 0),
            Disturbance::LeaderLosesRole => (false, 0),
            Disturbance::SecondLeaderLosesRole => (false, 1),
        };
        let mut changes = changes.filter(|&(_, old)| counts_any_role || old == Role::Leader);
        changes.nth(planned).map(|(id, _)| id)
    }
}

#[cfg(test)]
mod tests {
    use Role::{Leader, Replica, Unknown};

    use super::*;

    /// Returns the results for both disturbances, if the first `known` roles are from before the step.
    fn disturbances(roles: &[Role], known: usize) -> [bool; 2] {
        let history = |roles: &[Role]| RoleHistory([(1, roles.to_vec())].into());
        let (earlier, later) = (history(&roles[..known]), history(roles));
        [Disturbance::AnyChange, Disturbance::LeaderLosesRole]
            .map(|disturbance| later.find_disturbed_node(&earlier, disturbance).is_some())
    }

    #[test]
    fn changes_before_a_step_do_not_disturb_it() {
        assert_eq!(disturbances(&[Leader, Unknown, Leader], 3), [false, false]);
    }

    #[test]
    fn the_election_after_the_kill_does_not_disturb_its_step() {
        assert_eq!(disturbances(&[Replica, Unknown, Leader], 1), [true, false]);
    }

    #[test]
    fn only_a_further_loss_disturbs_the_transfer() {
        let earlier = RoleHistory([(1, vec![Leader]), (2, vec![Replica])].into());
        let find = |successor: &[Role]| {
            let later = RoleHistory([(1, vec![Leader, Replica]), (2, successor.to_vec())].into());
            later.find_disturbed_node(&earlier, Disturbance::SecondLeaderLosesRole)
        };
        assert_eq!(find(&[Replica, Unknown, Leader]), None);
        assert_eq!(find(&[Replica, Leader, Unknown]), Some(2));
    }

    #[test]
    fn a_leader_that_loses_its_role_disturbs_each_step() {
        assert_eq!(disturbances(&[Leader, Unknown, Leader], 1), [true, true]);
        assert_eq!(disturbances(&[Replica, Leader, Replica], 1), [true, true]);
    }
}
