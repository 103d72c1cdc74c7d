//! Benchmarks of faults and planned work. In each of them, `lb` and its rivals are in front of one
//! cluster, and see the same event at the same time.
//!
//! `harness` has what they share: the ways, the balancers, the clients' output, the rounds and the
//! rows. Each other folder adds its systems, its clients and its scenarios:
//!
//! - [`raft`]: how long writes to `raft-node` fail, and which part of that time each component needs.
//! - [`patroni`]: the failover of PostgreSQL.
//! - [`pools`]: real connection pools.
//! - [`http`]: real HTTP and gRPC clients, through the mode `http`.

mod harness;
pub mod http;
pub mod patroni;
pub mod pools;
pub mod raft;

use self::harness::{DOUBLED, LOST, Way};
use self::http::fresh_reads;
use crate::report::Row;

/// Returns true if this row must fail its benchmark, because it counts acknowledged writes that
/// were lost, doubled or not seen by a fresh read.
pub fn shows_harm(row: &Row) -> bool {
    let counts = |what| row.name.ends_with(what);
    let must_be_zero = match row.bench.as_str() {
        raft::NAME => counts(": lost"),
        pools::NAME | http::NAME | http::GRPC_NAME => {
            row.path == Way::Lb.name() && (counts(LOST) || counts(DOUBLED))
        }
        fresh_reads::NAME => row.path == Way::FreshReads.name() && counts(fresh_reads::STALE),
        // The scoreboard has crashes of a cluster with asynchronous replication, which lose writes.
        _ => false,
    };
    must_be_zero && row.max > 0.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_doubled_and_unseen_writes_fail_a_benchmark() {
        for (bench, name, path, fails) in [
            ("failover", "SIGKILL: lost", "HAProxy, tuned", true),
            ("failover-pools", "a, b: doubled writes", "lb", true),
            ("failover-http", "a: lost writes", "lb", true),
            ("failover-grpc", "a: doubled writes", "lb", true),
            ("failover-http", "a: lost writes", "HAProxy", false),
            ("failover-http", "a: failed writes", "lb", false),
            ("failover-scoreboard", "a: lost writes", "lb", false),
            ("fresh-reads", "stale reads", "lb, fresh_reads", true),
            ("fresh-reads", "stale reads", "lb, reads", false),
        ] {
            let harms = |count| shows_harm(&Row::new(bench, name, path, "count", &[count]));
            assert_eq!([0.0, 1.0].map(harms), [false, fails], "{bench}, {name}");
        }
    }
}
