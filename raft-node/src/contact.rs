//! Measures the time since a leader heard from a quorum, and since a replica heard from its leader.
//!
//! This module stores monotonic timestamps, not ages, which would be too low after a process was
//! suspended and resumed. A leader takes the timestamp before a message is sent, so the computed age
//! is never too low.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use openraft::{Instant as _, Membership};
use parking_lot::Mutex;

use crate::cluster::{Member, NodeId, RaftMetrics, Vote};

/// For a leader: when each other node last acknowledged it.
///
/// openraft's `last_quorum_acked` only counts an acknowledgement after the leader's own fsync, so a
/// slow disk would cost the leader its role twice as early (ADR 0021).
#[derive(Debug, Default)]
pub struct QuorumAcks {
    acks: Mutex<Acks>,
}

#[derive(Debug, Default)]
struct Acks {
    /// The leader's vote that the acknowledgements are for.
    vote: Option<Vote>,
    sent_at: BTreeMap<NodeId, Instant>,
}

impl QuorumAcks {
    /// Records that the node `from` acknowledged the leader that was elected with `vote`, in answer
    /// to a message sent at `sent_at`. Ignores acknowledgements for an older vote.
    pub fn record(&self, vote: Vote, from: NodeId, sent_at: Instant) {
        let mut acks = self.acks.lock();
        if Some(vote) > acks.vote {
            *acks = Acks {
                vote: Some(vote),
                sent_at: BTreeMap::new(),
            };
        }
        if acks.vote == Some(vote) {
            let newest = acks.sent_at.entry(from).or_insert(sent_at);
            *newest = sent_at.max(*newest);
        }
    }

    /// Returns when the node `from` last acknowledged the leader that was elected with `vote`.
    pub fn acked_at(&self, vote: Vote, from: NodeId) -> Option<Instant> {
        let acks = self.acks.lock();
        acks.sent_at
            .get(&from)
            .copied()
            .filter(|_| acks.vote == Some(vote))
    }

    /// Returns the latest time at which a quorum of `membership` acknowledged this node, `own_id`,
    /// as the leader that was elected with `vote`. Returns `None` if no quorum has done so.
    ///
    /// The leader counts as having acknowledged itself at `now`.
    pub fn quorum_acked_at(
        &self,
        vote: Vote,
        own_id: NodeId,
        membership: &Membership<NodeId, Member>,
        now: Instant,
    ) -> Option<Instant> {
        let acks = self.acks.lock();
        let acked_at = |voter: &NodeId| match *voter == own_id {
            true => Some(now),
            false if acks.vote == Some(vote) => acks.sent_at.get(voter).copied(),
            false => None,
        };
        // During a membership change there are two configurations, and each needs a quorum.
        membership
            .get_joint_config()
            .iter()
            .map(|voters| {
                let mut ack_times: Vec<Option<Instant>> = voters.iter().map(acked_at).collect();
                ack_times.sort_unstable_by(|a, b| b.cmp(a));
                ack_times.get(voters.len() / 2).copied().flatten()
            })
            .min()
            .flatten()
    }
}

/// Returns the time since this replica accepted a message from the leader of its current term;
/// `None` if there was no such message.
pub fn contact_age(metrics: &RaftMetrics) -> Option<Duration> {
    metrics.last_leader_contact.map(|at| at.elapsed())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const OWN_ID: NodeId = 1;

    fn membership(configs: &[&[NodeId]]) -> Membership<NodeId, Member> {
        let configs: Vec<BTreeSet<NodeId>> = configs
            .iter()
            .map(|config| config.iter().copied().collect())
            .collect();
        let nodes: BTreeMap<NodeId, Member> = configs
            .iter()
            .flatten()
            .map(|&id| (id, Member::default()))
            .collect();
        Membership::new(configs, nodes).unwrap()
    }

    fn vote(term: u64) -> Vote {
        Vote::new_committed(term, OWN_ID)
    }

    /// (configurations, milliseconds since each other node's last acknowledgement, expected age of
    /// the quorum's acknowledgement)
    type Row = (
        &'static [&'static [NodeId]],
        &'static [(NodeId, u64)],
        Option<u64>,
    );

    #[test]
    fn the_quorum_age_is_the_oldest_acknowledgement_in_the_newest_quorum() {
        let table: &[Row] = &[
            (&[&[1]], &[], Some(0)),
            (&[&[1, 2, 3]], &[], None),
            (&[&[1, 2, 3]], &[(2, 40)], Some(40)),
            (&[&[1, 2, 3]], &[(2, 400), (3, 30)], Some(30)),
            (&[&[1, 2]], &[(2, 70)], Some(70)),
            (&[&[1, 2, 3, 4, 5]], &[(2, 10), (3, 20), (4, 30)], Some(20)),
            (&[&[1, 2, 3, 4, 5]], &[(2, 10)], None),
            // A leader that is not a voter does not count toward its own quorum.
            (&[&[2, 3]], &[(2, 10), (3, 90)], Some(90)),
            // A joint configuration needs a quorum of both halves.
            (&[&[1, 2, 3], &[1, 4, 5]], &[(2, 10), (4, 50)], Some(50)),
            (&[&[1, 2, 3], &[1, 4, 5]], &[(2, 10), (3, 10)], None),
        ];
        for (configs, acks, expected) in table {
            let quorum_acks = QuorumAcks::default();
            let now = Instant::now() + Duration::from_secs(1);
            for &(from, age) in *acks {
                quorum_acks.record(vote(3), from, now - Duration::from_millis(age));
            }
            let acked_at = quorum_acks.quorum_acked_at(vote(3), OWN_ID, &membership(configs), now);
            let age = acked_at.map(|at| u64::try_from((now - at).as_millis()).unwrap());
            assert_eq!(age, *expected, "{configs:?} {acks:?}");
        }
    }

    #[test]
    fn acknowledgements_of_an_older_term_do_not_count() {
        let quorum_acks = QuorumAcks::default();
        let now = Instant::now();
        let three_voters = membership(&[&[1, 2, 3]]);
        quorum_acks.record(vote(3), 2, now);
        assert_eq!(
            quorum_acks.quorum_acked_at(vote(4), OWN_ID, &three_voters, now),
            None
        );
        quorum_acks.record(vote(4), 3, now);
        quorum_acks.record(vote(3), 2, now);
        assert_eq!(
            quorum_acks.quorum_acked_at(vote(4), OWN_ID, &three_voters, now),
            Some(now)
        );
        assert_eq!(
            quorum_acks.quorum_acked_at(vote(3), OWN_ID, &three_voters, now),
            None
        );
    }

    #[test]
    fn a_late_answer_does_not_replace_a_newer_one() {
        let quorum_acks = QuorumAcks::default();
        let now = Instant::now() + Duration::from_secs(1);
        quorum_acks.record(vote(3), 2, now);
        quorum_acks.record(vote(3), 2, now - Duration::from_millis(500));
        assert_eq!(
            quorum_acks.quorum_acked_at(vote(3), OWN_ID, &membership(&[&[1, 2, 3]]), now),
            Some(now)
        );
    }
}
