//! Records which node answers at a write service over time, and finds contradictions.

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use super::Failure;
use super::sampling::{Sample, Sampler};
use crate::http::{self, Response};
use crate::lab::Namespace;

/// Number of parallel clients, because a request may hang.
const PROBE_COUNT: usize = 3;
/// Pause between two requests of a client.
const PAUSE: Duration = Duration::from_millis(8);
/// Timeout of a request.
const TIMEOUT: Duration = Duration::from_millis(500);

/// A response: the node, and the role and term that it reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeAnswer {
    /// ID of the node.
    pub node: u64,
    /// The node reported that it is the leader.
    pub leads: bool,
    /// The term that the node reported.
    pub term: u64,
}

/// Requests the node's ID repeatedly, each time on a new connection, because `lb` selects the
/// server for each connection.
#[derive(Debug)]
pub struct LeaderProbe(Vec<Sampler<Result<NodeAnswer, Failure>>>);

impl LeaderProbe {
    /// Starts the requests to `target` from `namespace`.
    pub fn start(namespace: &Namespace, target: impl Into<SocketAddr>) -> Self {
        let target = target.into();
        let samplers =
            (0..PROBE_COUNT).map(|_| Sampler::start(namespace, PAUSE, move || probe(target)));
        Self(samplers.collect())
    }

    /// Combines two probes, to check their results together.
    #[must_use]
    pub fn merge(mut self, other: Self) -> Self {
        self.0.extend(other.0);
        self
    }

    /// Stops the clients and returns all results.
    pub fn stop(self) -> ProbeResults {
        let samples = self.0.into_iter().flat_map(Sampler::stop).collect();
        ProbeResults::new(samples)
    }
}

fn probe(target: SocketAddr) -> Result<NodeAnswer, Failure> {
    let answer = http::get(target, "/whoami", TIMEOUT)?;
    if answer.status != 200 {
        return Err(Failure::Status(answer.status));
    }
    let node_answer = parse_answer(&answer);
    node_answer.ok_or_else(|| Failure::Other("response without a node ID".into()))
}

fn parse_answer(answer: &Response) -> Option<NodeAnswer> {
    Some(NodeAnswer {
        node: answer.header("x-raft-node")?.parse().ok()?,
        leads: answer.header("x-raft-role")? == "leader",
        term: answer.header("x-raft-term")?.parse().ok()?,
    })
}

/// The results of a [`LeaderProbe`].
#[derive(Debug)]
pub struct ProbeResults {
    /// All requests with their results, in the order of their start times.
    pub samples: Vec<Sample<Result<NodeAnswer, Failure>>>,
}

impl ProbeResults {
    fn new(mut samples: Vec<Sample<Result<NodeAnswer, Failure>>>) -> Self {
        samples.sort_by_key(|sample| sample.started);
        Self { samples }
    }

    /// Returns the successful requests.
    pub fn answers(&self) -> impl Iterator<Item = Sample<NodeAnswer>> {
        self.samples.iter().filter_map(|sample| {
            Some(Sample {
                started: sample.started,
                ended: sample.ended,
                value: *sample.value.as_ref().ok()?,
            })
        })
    }

    /// Returns the IDs of the nodes that have answered, without consecutive duplicates.
    pub fn answering_nodes(&self) -> Vec<u64> {
        let mut nodes: Vec<u64> = self.answers().map(|answer| answer.value.node).collect();
        nodes.dedup();
        nodes
    }

    /// Returns the responses that violate this rule: after the leader of a term has answered at the
    /// write service, no other server may answer a connection that is opened later, except for the
    /// leader of a newer term.
    ///
    /// A previous leader may answer until the balancer knows the new leader. It must not answer any
    /// more after the new leader has answered.
    ///
    /// A server reports its term at the time of the response, not the term for which the balancer
    /// has selected it. If a server loses the leadership and gets it back before the balancer
    /// notices, this function reports a false contradiction.
    pub fn contradictions(&self) -> Vec<Contradiction> {
        let mut leaders: Vec<_> = self.answers().filter(|answer| answer.value.leads).collect();
        leaders.sort_by_key(|answer| answer.ended);
        let mut leaders = leaders.into_iter().peekable();
        let mut newest: Option<NodeAnswer> = None;
        let mut contradictions = Vec::new();
        for answer in self.answers() {
            while let Some(leader) = leaders.next_if(|leader| leader.ended < answer.started) {
                if newest.is_none_or(|newest| newest.term < leader.value.term) {
                    newest = Some(leader.value);
                }
            }
            if let Some(leader) = newest
                && answer.value.node != leader.node
                && answer.value.term <= leader.term
            {
                let later = answer.value;
                contradictions.push(Contradiction { leader, later });
            }
        }
        contradictions
    }
}

/// Two responses that contradict each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Contradiction {
    /// The newest leader that had answered before.
    pub leader: NodeAnswer,
    /// The response of another server after that.
    pub later: NodeAnswer,
}

impl fmt::Display for Contradiction {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { leader, later } = self;
        write!(
            out,
            "n{} (term {}) answered after n{}, the leader in term {}",
            later.node, later.term, leader.node, leader.term
        )
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    /// Returns the number of contradictions. Each response is given as (start in ms, end in ms,
    /// node, is leader, term).
    fn contradictions(answers: &[(u64, u64, u64, bool, u64)]) -> usize {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let samples = answers
            .iter()
            .map(|&(start_ms, ended, node, leads, term)| Sample {
                started: at(start_ms),
                ended: at(ended),
                value: Ok(NodeAnswer { node, leads, term }),
            });
        ProbeResults::new(samples.collect()).contradictions().len()
    }

    #[test]
    fn a_server_that_answers_after_its_successor_is_a_contradiction() {
        let old = (0, 1, 1, true, 5);
        let new = (10, 15, 2, true, 6);
        assert_eq!(contradictions(&[old, new]), 0);
        assert_eq!(contradictions(&[old, new, (20, 21, 1, true, 5)]), 1);
        assert_eq!(contradictions(&[old, new, (20, 21, 1, false, 6)]), 1);
        assert_eq!(contradictions(&[old, new, (20, 21, 1, true, 7)]), 0);
        // The connection was opened before the new leader answered.
        assert_eq!(contradictions(&[old, new, (14, 30, 1, true, 5)]), 0);
        // The old leader is a replica now, and there is no new leader yet.
        assert_eq!(contradictions(&[(0, 1, 1, false, 6), new]), 0);
    }
}
