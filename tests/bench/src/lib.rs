//! `cargo xtask bench`: the cost of packets, connections and bytes, compared with a minimal program
//! and with other load balancers.
//!
//! - [`micro`]: runs the kernel program on single packets with BPF_PROG_TEST_RUN.
//! - [`realistic`]: the same with 100 servers and used ports, beside Katran and other builds.
//! - [`connect_cost`]: cost of `connect()` on the balancer's host.
//! - [`e2e`]: a client, a balancer and a server in a lab, under load, with `lb`, other load
//!   balancers ([`peers`]) and minimal programs ([`relay`]).
//! - [`databases`]: pgbench and redis-benchmark, through `lb`, HAProxy and PgBouncer.
//! - [`fleet`]: a thousand clusters, idle and in a failover of many of them.
//! - [`scale`]: many flows and services. Uses [`full_table`] for an agent with many flows.
//! - [`large`]: CPU time of the agent with thousands of servers.
//! - [`pps`]: packets per second through a network driver.
//! - [`probes`]: CPU time of the agent for checks of many servers.
//! - [`cluster`]: the sample cluster compared with etcd.
//! - [`failover`]: duration of a write outage when the leader is lost, compared with HAProxy.
//! - [`stalls`]: connections that wait for a retransmission.
//! - [`replication`]: replication of connections between a pair of balancers.
//! - [`stack`]: stack usage of the kernel programs.
//! - [`turns`], [`cores`]: the method that compares paths on a shared machine.
//! - [`report`], [`plot`], [`markdown`]: the table, the JSON, the figures, and tables for the manual.
//! - [`packets`]: packets and tables for the measurements, which the tests use, too.
//! - [`options`]: command line options.
//!
//! For the meaning of each row, see `tests/bench/README.md`. [`datapath`] loads the kernel program,
//! and [`workload`] describes the packets that it is measured with.

pub mod cluster;
pub mod connect_cost;
pub mod cores;
pub mod databases;
pub mod datapath;
pub mod e2e;
pub mod failover;
pub mod fleet;
pub mod flows;
pub mod full_table;
pub mod large;
pub mod markdown;
pub mod micro;
pub mod options;
pub mod packets;
pub mod peers;
pub mod plot;
pub mod pps;
pub mod probes;
pub mod realistic;
pub mod relay;
pub mod replication;
pub mod report;
pub mod scale;
pub mod stack;
pub mod stalls;
pub mod turns;
pub mod workload;

use std::error::Error;
use std::fmt;

use lb_lab::lab::Spec;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Describes a lab in which the cost of packets or connections is measured.
pub(crate) fn benchmark_spec(nodes: usize) -> Spec {
    Spec::for_test(nodes)
        .without_connection_tracking("all hosts share the CPUs, so its cost would be measured, too")
}

/// Lets this process open as many files as its hard limit allows.
pub(crate) fn raise_file_limit() -> rustix::io::Result<()> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let current = maximum;
    setrlimit(Resource::Nofile, Rlimit { current, maximum })
}

/// The benchmark cannot run because the kernel lacks a feature.
#[derive(Debug)]
pub struct Unsupported(
    /// The missing feature and the kernel's error.
    pub String,
);

impl fmt::Display for Unsupported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the kernel does not support {}", self.0)
    }
}

impl Error for Unsupported {}

/// How long a benchmark may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effort {
    /// As long as needed for reliable results.
    Full,
    /// Less than two minutes for each benchmark, with a larger error.
    Quick,
    /// A few seconds, to check that the benchmark works.
    Smoke,
}
