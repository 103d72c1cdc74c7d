//! Decides whether and when a node starts an election (ADR 0028).
//!
//! *Whether*: this module implements pre-vote. A node starts an election only if a quorum confirms
//! that there is no leader. Without pre-vote, a node that was partitioned or suspended returns with
//! a higher term and deposes a leader that all other nodes follow.
//!
//! *When*: openraft waits for the end of the leader's lease, then for a random election timeout.
//! With this module, the voters start elections as soon as the failed leader's lease ends. They take
//! turns, so that they do not split the vote. A node that did not win, or never had a leader, waits
//! for a random election timeout.
//!
//! openraft's own elections are disabled. Enabling them after a successful pre-vote would not be
//! safe: a process that is suspended at that point would still start an election when it resumes,
//! although the result of the pre-vote is outdated.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::async_runtime::WatchReceiver;
use openraft::type_config::alias::AsyncRuntimeOf;
use openraft::{Membership, ServerState};
use serde::{Deserialize, Serialize};

use crate::cluster::{KvCluster, LogId, Member, NodeId, Vote};
use crate::contact::contact_age;
use crate::network::ask_all;
use crate::node::Node;
use crate::role::Phase;

/// Interval between two pre-vote rounds while it is this node's turn to start an election.
const PRE_VOTE_INTERVAL: Duration = Duration::from_millis(10);

/// The request that a node sends to all other voters before it starts an election.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct PreVote {
    /// Last entry of the sender's log. Nodes with a newer log reject the request.
    pub last_log: Option<LogId>,
}

/// Starts elections when it is this node's turn, as long as the node runs.
pub async fn run_elections(node: Arc<Node>) {
    let heartbeat = node.settings.heartbeat();
    let mut timer = ElectionTimer::new(&node);
    // The vote of the last failed leader for which this node has used its turn. A node gets only
    // one turn for each failed leader.
    let mut last_tried_vote = None;
    let mut last_attempt = None;
    loop {
        let vote_before = current_vote(&node);
        let turn = next_turn(&node).filter(|turn| last_tried_vote != Some(turn.previous_vote));
        let (due, retry_interval) = match turn {
            Some(turn) => (turn.due, PRE_VOTE_INTERVAL.min(heartbeat)),
            None => (timer.due(&node), heartbeat),
        };
        let next_attempt = last_attempt.map_or(due, |last_attempt: Instant| {
            due.max(last_attempt + retry_interval)
        });
        let time_left = next_attempt.saturating_duration_since(Instant::now());
        // Wake up at least once per heartbeat, because the due time can change.
        tokio::time::sleep(time_left.min(heartbeat)).await;
        if Instant::now() < next_attempt {
            continue;
        }
        let attempt_start = Instant::now();
        last_attempt = Some(attempt_start);
        if !win_pre_vote(&node).await {
            continue;
        }
        // Since the due time was computed, another node may have started an election or become
        // leader. If this process was suspended during the pre-vote, it may not know that yet, so
        // also start over if the pre-vote took longer than a heartbeat.
        if vote_before != current_vote(&node)
            || has_leader(&node)
            || attempt_start.elapsed() > heartbeat
        {
            continue;
        }
        match turn {
            Some(turn) => last_tried_vote = Some(turn.previous_vote),
            None => timer.restart(&node),
        }
        // Fails only if Raft has stopped.
        let _ = node.raft.trigger().elect(false).await;
    }
}

/// Election timer for a node that has no [`ElectionTurn`]. It expires a random election timeout
/// after the node's vote last changed.
#[derive(Debug)]
struct ElectionTimer {
    vote: Vote,
    due: Instant,
}

impl ElectionTimer {
    fn new(node: &Node) -> Self {
        let vote = current_vote(node);
        let raft = &node.settings.raft;
        let timeout = raft.new_rand_election_timeout::<AsyncRuntimeOf<KvCluster>>();
        // Voters reject other candidates until the lease of the leader that they follow ends.
        let lease = if vote.is_committed() {
            node.settings.leader_lease()
        } else {
            Duration::ZERO
        };
        Self {
            vote,
            due: Instant::now() + lease + Duration::from_millis(timeout),
        }
    }

    fn restart(&mut self, node: &Node) {
        *self = Self::new(node);
    }

    fn due(&mut self, node: &Node) -> Instant {
        if current_vote(node) != self.vote {
            self.restart(node);
        }
        self.due
    }
}

fn current_vote(node: &Node) -> Vote {
    node.raft.metrics().borrow_watched().vote
}

/// This node's turn to start an election after a leader failed.
#[derive(Debug, Clone, Copy)]
struct ElectionTurn {
    /// The vote of the leader that may have failed.
    previous_vote: Vote,
    due: Instant,
}

/// Returns the turn of this node if it has received a message from the current leader. The turn is
/// due when the leader's lease ends, plus one heartbeat for each voter with a smaller id.
///
/// Every turn is delayed by another half heartbeat, which gives the old leader time to notice that
/// its lease has ended.
fn next_turn(node: &Node) -> Option<ElectionTurn> {
    let metrics = node.raft.metrics();
    let metrics = metrics.borrow_watched();
    if metrics.state != ServerState::Follower {
        return None;
    }
    let contact_age = contact_age(&metrics)?;
    let heartbeat = node.settings.heartbeat();
    let membership = metrics.membership_config.membership();
    let own_turn = turn_number(membership, metrics.vote.leader_id.voted_for, node.id())?;
    let lease_end = Instant::now() + node.settings.leader_lease() - contact_age;
    Some(ElectionTurn {
        previous_vote: metrics.vote,
        due: lease_end + heartbeat / 2 + heartbeat * own_turn,
    })
}

/// Returns the number of voters before `own_id` in the order of turns, without the failed `leader`;
/// `None` if `own_id` is not a voter.
fn turn_number(
    membership: &Membership<NodeId, Member>,
    leader: NodeId,
    own_id: NodeId,
) -> Option<u32> {
    let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
    let voters_before = voters.iter().filter(|id| **id != leader && **id < own_id);
    let voters_before = u32::try_from(voters_before.count()).ok()?;
    voters.contains(&own_id).then_some(voters_before)
}

/// Returns true if this node is a leader with a valid lease, or follows one.
pub fn has_leader(node: &Node) -> bool {
    let metrics = node.raft.metrics();
    let metrics = metrics.borrow_watched();
    let age = match metrics.state {
        ServerState::Leader => node.quorum_acked_at(&metrics).map(|at| at.elapsed()),
        _ => contact_age(&metrics),
    };
    age.is_some_and(|age| age <= node.settings.leader_lease())
}

/// Answers the pre-vote request of another node: true if this node has no leader and no newer log.
pub fn grant_pre_vote(node: &Node, request: &PreVote) -> bool {
    !has_leader(node) && request.last_log >= node.log.last_log_id()
}

async fn win_pre_vote(node: &Node) -> bool {
    if *node.phase().borrow() != Phase::Serving || node.is_removed() || has_leader(node) {
        return false;
    }
    let last_log = node.log.last_log_id();
    let membership = node
        .raft
        .metrics()
        .borrow_watched()
        .membership_config
        .clone();
    let is_voter = membership.voter_ids().any(|id| id == node.id());
    let granted = BTreeSet::from([node.id()]);
    let limit = node.settings.heartbeat();
    is_voter && win_quorum(node, granted, "pre-vote", &PreVote { last_log }, limit).await
}

/// Sends `message` to the voters that are not in `granted`. Returns true as soon as `granted` and
/// the voters that answer `true` within `limit` are a quorum.
pub async fn win_quorum<Q: Serialize>(
    node: &Node,
    mut granted: BTreeSet<NodeId>,
    path: &str,
    message: &Q,
    limit: Duration,
) -> bool {
    let membership = node
        .raft
        .metrics()
        .borrow_watched()
        .membership_config
        .clone();
    let membership = membership.membership();
    if is_quorum(membership, &granted) {
        return true;
    }
    let voters_to_ask = membership
        .voter_ids()
        .filter(|id| !granted.contains(id))
        .filter_map(|id| Some(node.peers.peer(id, membership.get_node(&id)?)))
        .collect();
    ask_all(
        voters_to_ask,
        path,
        message,
        limit,
        |from, is_granted: bool| {
            if is_granted {
                granted.insert(from);
            }
            is_quorum(membership, &granted)
        },
    )
    .await
}

/// Returns true if `granted` includes a majority of every configuration, and there is at least one
/// configuration.
fn is_quorum(membership: &Membership<NodeId, Member>, granted: &BTreeSet<NodeId>) -> bool {
    let has_majority =
        |voters: &BTreeSet<NodeId>| voters.intersection(granted).count() > voters.len() / 2;
    let configs = membership.get_joint_config();
    !configs.is_empty() && configs.iter().all(has_majority)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// (configurations, nodes that granted the vote, whether they are a quorum)
    type Row = (&'static [&'static [NodeId]], &'static [NodeId], bool);

    fn membership(configs: &[&[NodeId]], learners: &[NodeId]) -> Membership<NodeId, Member> {
        let configs: Vec<BTreeSet<NodeId>> = configs
            .iter()
            .map(|config| config.iter().copied().collect())
            .collect();
        let nodes: BTreeMap<NodeId, Member> = configs
            .iter()
            .flatten()
            .chain(learners)
            .map(|&id| (id, Member::default()))
            .collect();
        Membership::new(configs, nodes).unwrap()
    }

    #[test]
    fn turns_skip_the_previous_leader() {
        let members = membership(&[&[1, 2, 4], &[2, 4, 7]], &[3]);
        let turn_numbers =
            |leader| [1, 2, 3, 4, 7, 9].map(|own_id| turn_number(&members, leader, own_id));
        assert_eq!(
            turn_numbers(9),
            [Some(0), Some(1), None, Some(2), Some(3), None]
        );
        assert_eq!(
            turn_numbers(2),
            [Some(0), Some(1), None, Some(1), Some(2), None]
        );
    }

    #[test]
    fn a_quorum_is_a_majority_of_every_configuration() {
        let table: &[Row] = &[
            (&[], &[1], false),
            (&[&[1]], &[1], true),
            (&[&[1, 2]], &[1], false),
            (&[&[1, 2, 3]], &[1], false),
            (&[&[1, 2, 3]], &[1, 3], true),
            (&[&[1, 2, 3]], &[1, 4, 5], false),
            (&[&[1, 2, 3], &[3, 4, 5]], &[1, 2], false),
            (&[&[1, 2, 3], &[3, 4, 5]], &[2, 3, 4], true),
        ];
        for (configs, granted, expected) in table {
            let granted = granted.iter().copied().collect();
            assert_eq!(
                is_quorum(&membership(configs, &[]), &granted),
                *expected,
                "{configs:?} {granted:?}"
            );
        }
    }
}
