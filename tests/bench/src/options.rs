//! Command line options of the benchmarks. `cargo xtask bench` includes this file, so that it can
//! check the options before it builds anything.

use clap::{Args, ValueEnum};

/// Selects benchmarks and their options.
#[derive(Args, Debug)]
pub struct Options {
    /// Benchmarks to run. Default: all.
    benches: Vec<Bench>,
    /// Limit each benchmark to two minutes. Increases the error.
    #[arg(long)]
    pub quick: bool,
    /// Only for e2e: measure `direct` and the forwarding paths with NAME in their name. With fewer
    /// paths, each gets more rounds. Default: the seven most important paths.
    #[arg(long = "way", value_name = "NAME")]
    pub ways: Vec<String>,
    /// Only for failover: run only this scenario.
    #[arg(long = "scenario", value_name = "SCENARIO")]
    pub scenarios: Vec<Scenario>,
    /// Only for failover: measure PostgreSQL with Patroni instead of raft-node, and compare lb with
    /// libpq, vip-manager and HAProxy. Default: all faults.
    #[arg(long, value_name = "FAULT", num_args = 0.., require_equals = true, value_delimiter = ',', conflicts_with = "scenarios")]
    pub patroni: Option<Vec<Fault>>,
}

impl Options {
    /// Returns the selected benchmarks.
    pub fn benches(&self) -> &[Bench] {
        match self.benches[..] {
            [] if self.patroni.is_some() => &[Bench::Failover],
            [] => Bench::value_variants(),
            _ => &self.benches,
        }
    }
}

/// A benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Bench {
    /// Time per packet in the kernel program.
    Micro,
    /// Connections, requests and bytes per second: direct, lb, nftables, HAProxy, nginx.
    E2e,
    /// Cost of many flows, services and targets.
    Scale,
    /// CPU time of the agent with 1000 services and 20,000 servers.
    Large,
    /// Packets per second on one core, through a driver.
    Pps,
    /// Cost of health checks for a thousand servers.
    Probes,
    /// Writes and reads per second of the sample cluster, compared with etcd.
    Cluster,
    /// Share of connections that wait for a retransmission.
    Stalls,
    /// Time to replicate a new connection, and all connections, to the other balancer.
    Replication,
    /// Duration of a write outage when the leader is lost, compared with HAProxy.
    Failover,
}

/// A fault of Patroni's primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Fault {
    /// A planned switchover.
    Switchover,
    /// Stop Patroni (SIGTERM), which shuts PostgreSQL down.
    Stop,
    /// Kill Patroni and PostgreSQL (SIGKILL).
    Kill,
    /// Take the link down, and kill all processes of the host.
    PowerLoss,
}

/// A fault of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Scenario {
    /// Kill the leader (SIGKILL).
    Kill,
    /// Stop the leader (SIGSTOP). Its kernel still accepts connections.
    Stop,
    /// Take the leader's link down.
    LinkCut,
    /// Disconnect the leader from the other nodes. Balancers and clients can still reach it.
    Isolate,
    /// Transfer the leadership to another node.
    Handover,
    /// Stop a replica (SIGSTOP) while clients read.
    StoppedReplica,
}
