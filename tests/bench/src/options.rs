//! Command line options of the benchmarks. `cargo xtask bench` includes this file, so that it can
//! check the options before it builds anything.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

/// Selects benchmarks and their options.
#[derive(Args, Debug)]
pub struct Options {
    /// Benchmarks to run. Default: all.
    benches: Vec<Bench>,
    /// Limit each benchmark to two minutes. Increases the error.
    #[arg(long)]
    pub quick: bool,
    /// Only for e2e: measure `direct`, the baseline, and the paths with NAME in their name. With
    /// fewer paths, each gets more rounds. Default: the most important paths.
    #[arg(long = "way", value_name = "NAME")]
    pub ways: Vec<String>,
    /// Only for e2e: measure only this load. With fewer loads, each gets more rounds.
    #[arg(long = "load", value_name = "LOAD")]
    pub loads: Vec<Load>,
    /// Only for e2e, micro and fleet: also measure the `lb` program at PATH, in turns with this build.
    /// micro then leaves out the rows that cannot be compared.
    #[arg(long = "compare", value_name = "NAME=PATH", value_parser = parse_build)]
    pub builds: Vec<Build>,
    /// Only for e2e, micro and fleet: build the last release, and add it as with --compare.
    #[arg(long)]
    pub last_release: bool,
    /// Only for micro: also measure Katran's compiled balancer.bpf.c, in turns with lb. micro then
    /// leaves out the rows that cannot be compared.
    #[arg(long, value_name = "OBJECT", value_parser = parse_file)]
    pub katran: Option<PathBuf>,
    /// Only for micro: measure only the cases in turns that have TEXT in their name, such as
    /// "two cores", "ipip" or "1k".
    #[arg(long = "case", value_name = "TEXT")]
    pub cases: Vec<String>,
    /// Only for failover: run only this scenario.
    #[arg(long = "scenario", value_name = "SCENARIO")]
    pub scenarios: Vec<Scenario>,
    /// Only for failover: measure PostgreSQL with Patroni instead of raft-node, and compare lb with
    /// libpq, vip-manager and HAProxy. Default: all faults.
    #[arg(long, value_name = "FAULT", num_args = 0.., require_equals = true, value_delimiter = ',', conflicts_with = "scenarios")]
    pub patroni: Option<Vec<Fault>>,
    /// Only for failover: count the failed requests of real connection pools during planned work,
    /// through lb and through HAProxy. Default: all kinds of work.
    #[arg(long, value_name = "WORK", num_args = 0.., require_equals = true, value_delimiter = ',', conflicts_with_all = ["scenarios", "patroni"])]
    pub pools: Option<Vec<Work>>,
    /// Only for e2e and failover: measure `mode = "http"` instead, beside HAProxy in the same mode.
    /// The scenarios are those of failover. Default: all scenarios.
    #[arg(long, value_name = "SCENARIO", num_args = 0.., require_equals = true, value_delimiter = ',', conflicts_with_all = ["ways", "loads", "scenarios", "patroni", "pools"])]
    pub http: Option<Vec<HttpScenario>>,
    /// Only for e2e and failover: as --http, but with gRPC. failover then uses etcd and grpcio.
    #[arg(long, value_name = "SCENARIO", num_args = 0.., require_equals = true, value_delimiter = ',', conflicts_with_all = ["ways", "loads", "scenarios", "patroni", "pools", "http"])]
    pub grpc: Option<Vec<HttpScenario>>,
    /// Only for --pools: instead, compare lb and HAProxy in these incidents of Patroni, with pools at
    /// 20 and at 500 requests a second. Default: all incidents.
    #[arg(long, value_name = "INCIDENT", num_args = 0.., require_equals = true, value_delimiter = ',', requires = "pools", conflicts_with = "quiet_time")]
    pub scoreboard: Option<Vec<Incident>>,
    /// Only for --pools: the number of rounds. Default: 10, and 1 with --quick or --scoreboard.
    #[arg(long, value_name = "NUMBER", requires = "pools", value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: Option<u32>,
    /// Only for --pools: use the libraries' defaults instead of the settings in the manual. The
    /// scoreboard then has a pool of each library, and no busy one.
    #[arg(long, requires = "pools")]
    pub default_settings: bool,
    /// Only for --pools: lb cannot ask the servers which sessions are idle.
    #[arg(long, requires = "pools")]
    pub without_login: bool,
    /// Only for --pools: the `quiet_time` of lb.
    #[arg(long, value_name = "MILLISECONDS", requires = "pools")]
    pub quiet_time: Option<u32>,
    /// Build nothing, and run the programs `bench`, `lb` and `raft-node` from this directory.
    #[arg(long, value_name = "DIRECTORY")]
    pub binaries: Option<PathBuf>,
}

/// The directory with the clients of `--pools`, in the directory of the results.
pub const POOL_CLIENTS: &str = "pool-clients";

/// HAProxy 3, in the same directory.
pub const NEW_HAPROXY: &str = "haproxy3";

impl Options {
    /// Returns the selected benchmarks.
    pub fn benches(&self) -> &[Bench] {
        match self.benches[..] {
            [] if self.patroni.is_some() || self.pools.is_some() => &[Bench::Failover],
            [] if self.http.is_some() || self.grpc.is_some() => &[Bench::E2e, Bench::Failover],
            [] => Bench::value_variants(),
            _ => &self.benches,
        }
    }
}

/// Another build of `lb`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Build {
    /// Its name in the result rows.
    pub name: String,
    /// The program.
    pub program: PathBuf,
}

fn parse_build(text: &str) -> Result<Build, String> {
    match text.split_once('=') {
        Some((name, path)) if !name.is_empty() => Ok(Build {
            name: name.to_owned(),
            program: parse_file(path)?,
        }),
        _ => Err("write a name and the path of a program, for example old=/tmp/lb".to_owned()),
    }
}

fn parse_file(path: &str) -> Result<PathBuf, String> {
    match std::fs::canonicalize(path) {
        Ok(file) if file.is_file() => Ok(file),
        _ => Err(format!("{path} is not a file")),
    }
}

/// What the client of e2e sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Load {
    /// New connections with one request each, 64 at a time.
    Connections,
    /// As connections, while the kernel measures the time of the programs at TC.
    ProgramTime,
    /// As connections, for long enough to measure the CPU time of the agent.
    AgentTime,
    /// Requests on 64 open connections.
    Requests,
    /// Much data on one connection.
    Bulk,
    /// New connections with one request each, one at a time.
    ConnectionLatency,
    /// Requests on one open connection.
    RequestLatency,
}

/// A benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Bench {
    /// Time per packet in the kernel program.
    Micro,
    /// Connections, requests and bytes per second: direct, lb, nftables, HAProxy, nginx.
    E2e,
    /// Latency at fixed rates, and the highest rate, of PostgreSQL and Redis: direct, lb, HAProxy, PgBouncer.
    Databases,
    /// A thousand clusters: idle cost beside HAProxy, and the loss of 300 leaders at once.
    Fleet,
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
    /// Stale reads with and without `fresh_reads`, and what that key costs, beside HAProxy.
    FreshReads,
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

/// Planned work on the servers of connection pools.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Work {
    /// A switchover of Patroni, while the clients write.
    PatroniSwitchover,
    /// `SENTINEL FAILOVER`, while the clients write.
    RedisSwitchover,
    /// Drain and restart each replica of Patroni, while the clients read.
    ReplicaRestart,
}

/// Planned work or a fault, while HTTP or gRPC clients write and read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum HttpScenario {
    /// Transfer the leadership to another node.
    Transfer,
    /// Stop each node (SIGTERM), and start it again.
    RollingRestart,
    /// Kill a follower (SIGKILL).
    KillFollower,
    /// Stop a follower (SIGSTOP). Its kernel still accepts connections.
    StopFollower,
    /// Kill the leader (SIGKILL).
    KillLeader,
    /// Change the service of lb, and reload.
    Reload,
    /// Restart lb as systemd does.
    Restart,
}

/// A row of the scoreboard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Incident {
    /// A switchover within `lb pause --drain --switchover`.
    PausedSwitchover,
    /// A switchover without a command to the balancers.
    Switchover,
    /// SIGKILL for Patroni and PostgreSQL on the primary.
    Crash,
    /// The primary's host vanishes.
    PowerLoss,
    /// SIGKILL for the primary's Patroni, while PostgreSQL keeps running.
    DeadPatroni,
    /// etcd does not answer for 25 s.
    LostEtcd,
    /// No packet passes between the balancers and the servers for 5 s.
    NetworkGap,
    /// A replica replays nothing for 40 s, and is 32 MB behind.
    LaggingReplica,
    /// Each replica is drained and restarted.
    RollingRestart,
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
