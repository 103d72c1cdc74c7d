//! Many short connections with one request each. Counts which node has answered.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use super::Failure;
use crate::http::{self, Connection};
use crate::lab::{Namespace, join_result};

/// Timeout of a connection.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Connections that take longer had to wait for a retransmission: Linux retransmits a SYN after one
/// second.
const STALL_TIME: Duration = Duration::from_millis(900);

/// Responses by node, and failures by kind.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Answers {
    /// Number of responses for each node ID.
    pub by_node: BTreeMap<u64, usize>,
    /// Number of failures of each kind.
    pub failures: BTreeMap<Failure, usize>,
    /// Connections that took longer than 900 ms, whether they failed or not.
    pub stalled: usize,
}

impl Answers {
    /// Returns the number of connections.
    pub fn total(&self) -> usize {
        self.by_node.values().sum::<usize>() + self.failures.values().sum::<usize>()
    }

    /// Returns the difference between the nodes with the most and the fewest responses, relative to
    /// the most: 0.1 is 10 %. Ignores nodes without a response.
    pub fn imbalance(&self) -> f64 {
        let counts = || self.by_node.values().map(|&count| count as f64);
        let max = counts().fold(0.0, f64::max);
        let min = counts().fold(f64::INFINITY, f64::min);
        if max == 0.0 { 0.0 } else { (max - min) / max }
    }

    /// Sends a request to `target` from the calling thread's namespace and counts the result.
    pub(super) fn send_request(&mut self, target: SocketAddr) {
        let started = Instant::now();
        self.add(request_node_id(target));
        self.stalled += usize::from(started.elapsed() > STALL_TIME);
    }

    fn add(&mut self, answer: Result<u64, Failure>) {
        match answer {
            Ok(node) => *self.by_node.entry(node).or_default() += 1,
            Err(failure) => *self.failures.entry(failure).or_default() += 1,
        }
    }

    /// Adds the counts of another client.
    pub fn merge(&mut self, other: Self) {
        self.stalled += other.stalled;
        for (node, count) in other.by_node {
            *self.by_node.entry(node).or_default() += count;
        }
        for (failure, count) in other.failures {
            *self.failures.entry(failure).or_default() += count;
        }
    }
}

/// Opens `count` connections from `namespace` to `target`, up to `concurrency` in parallel, with a
/// request `GET /whoami` on each.
pub fn count_answers(
    namespace: &Namespace,
    target: impl Into<SocketAddr>,
    count: usize,
    concurrency: usize,
) -> Answers {
    let target = target.into();
    let next_number = AtomicUsize::new(0);
    let work = || {
        let mut answers = Answers::default();
        while next_number.fetch_add(1, Ordering::Relaxed) < count {
            answers.send_request(target);
        }
        answers
    };
    namespace.enter(|| {
        thread::scope(|scope| {
            // New threads inherit the namespace.
            let workers: Vec<_> = (0..concurrency).map(|_| scope.spawn(work)).collect();
            let mut total = Answers::default();
            for worker in workers {
                total.merge(join_result(worker.join()));
            }
            total
        })
    })
}

/// Opens a connection from the calling thread's namespace and returns the ID of the node that
/// answers.
pub fn request_node_id(target: impl Into<SocketAddr>) -> Result<u64, Failure> {
    let answer = http::get(target, "/whoami", TIMEOUT)?;
    node_of(&answer)
}

/// Same as [`request_node_id`], from a given source port. The connection ends with a RST, so that
/// the same 4-tuple can be used again immediately.
pub fn request_node_id_from_port(target: impl Into<SocketAddr>, port: u16) -> Result<u64, Failure> {
    let mut connection = Connection::open_from(port, target, TIMEOUT)?;
    let answer = connection.request("GET", "/whoami", None)?;
    connection.abort()?;
    node_of(&answer)
}

fn node_of(answer: &http::Response) -> Result<u64, Failure> {
    if answer.status != 200 {
        return Err(Failure::Status(answer.status));
    }
    answer.json()["node"]
        .as_u64()
        .ok_or_else(|| Failure::Other("the response contains no node ID".into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_are_counted_by_node_and_failures_by_kind() {
        let mut answers = Answers::default();
        for answer in [Ok(2), Ok(3), Ok(3), Ok(3), Ok(3), Err(Failure::Reset)] {
            answers.add(answer);
        }
        let mut merged = answers.clone();
        merged.merge(answers);
        assert_eq!(merged.by_node, BTreeMap::from([(2, 2), (3, 8)]));
        assert_eq!(merged.failures, BTreeMap::from([(Failure::Reset, 2)]));
        assert_eq!(merged.total(), 12);
        assert!((merged.imbalance() - 0.75).abs() < 1e-9);
        assert!(Answers::default().imbalance() < 1e-9);
    }
}
