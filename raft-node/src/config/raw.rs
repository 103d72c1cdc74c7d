//! The command line. Each argument is checked on its own here.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::{Args, Parser, Subcommand, ValueEnum};

use crate::cluster::{Member, NodeId};

/// A sample Raft cluster: a replicated key-value store. Each node reports its role to a load
/// balancer
#[derive(Debug, Parser)]
#[command(name = "raft-node", version)]
pub struct CommandLine {
    /// The command.
    #[command(subcommand)]
    pub command: Command,
}

/// The commands of the program.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run one node of the cluster
    ///
    /// Reads are linearizable by default, on every node: a replica asks the leader for its commit
    /// index, and answers when it has applied the log up to this index. `?consistency=lease` reads
    /// from the leader only. The leader answers without asking the other nodes if they have
    /// confirmed it recently. `?consistency=eventual` returns the node's own data, which may be
    /// outdated.
    ///
    /// Exit status: 0 after SIGTERM or SIGINT, 1 on an error, 2 if the command line is invalid.
    Serve(ServeArgs),
    /// Read and write keys, or manage the members and the leader of the cluster
    ///
    /// Requests are redirected to the leader automatically. If the outcome of a put or delete is
    /// unknown, it is sent again, so it may take effect twice.
    ///
    /// Exit status: 0 on success, 1 on an error or if the key does not exist, 2 if the command line
    /// is invalid.
    Client(ClientArgs),
}

/// Arguments of `serve`.
#[derive(Debug, Args)]
pub struct ServeArgs {
    /// Id of this node
    #[arg(long, value_name = "N")]
    pub id: NodeId,
    /// Directory for the log, the vote and the snapshot; created if it does not exist
    #[arg(long, value_name = "DIR")]
    pub data: PathBuf,
    /// A node of the initial cluster; repeat for each node, including this one
    #[arg(
        long = "peer",
        value_name = "ID=RAFT_ADDR,API_ADDR,HEALTH_ADDR",
        required = true
    )]
    pub peers: Vec<Peer>,
    /// Listen on this IP address instead of the one in this node's --peer; the ports stay the same
    #[arg(long, value_name = "IP")]
    pub listen: Option<IpAddr>,
    /// Do not create a cluster, but wait until an existing cluster adds this node
    #[arg(long)]
    pub join: bool,
    /// Interval of the leader's heartbeats, and timeout of each Raft message including its write to
    /// disk; use several times the duration of an fsync
    #[arg(long, value_name = "TIME", default_value = "50ms", value_parser = humantime::parse_duration)]
    pub heartbeat: Duration,
    /// Minimum election timeout of a node that lost an election or never had a leader; after a
    /// leader failure, voters start elections one after the other instead
    #[arg(long, value_name = "TIME", default_value = "150ms", value_parser = humantime::parse_duration)]
    pub election_min: Duration,
    /// Maximum election timeout; also how long voters reject other candidates after the leader's
    /// last message
    #[arg(long, value_name = "TIME", default_value = "300ms", value_parser = humantime::parse_duration)]
    pub election_max: Duration,
    /// How long a client waits for a quorum; then a write returns 504 (outcome unknown) and a read
    /// 503
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = humantime::parse_duration)]
    pub write_timeout: Duration,
    /// Write a snapshot after this many log entries, and purge the entries in it
    #[arg(long, value_name = "N", default_value_t = 5000, value_parser = clap::value_parser!(u64).range(1..))]
    pub snapshot_every: u64,
    /// How long to continue serving after SIGTERM, while the node reports "not ready" to health
    /// probes
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = humantime::parse_duration)]
    pub drain: Duration,
    /// For benchmarks: the CPU time that each read uses up, like an expensive query; such reads
    /// run one at a time
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub read_cost: Option<Duration>,
    /// Format of the log on stderr; RUST_LOG selects the messages
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    pub log_format: LogFormat,
}

/// Arguments of `client`.
#[derive(Debug, Args)]
pub struct ClientArgs {
    /// A node, or a load balancer in front of the nodes; repeat for several
    #[arg(long = "endpoint", value_name = "http://IP:PORT", required = true)]
    pub endpoints: Vec<Endpoint>,
    /// Time limit for all attempts together
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = humantime::parse_duration)]
    pub timeout: Duration,
    /// The command.
    #[command(subcommand)]
    pub command: ClientCommand,
}

/// The commands of `raft-node client`.
#[derive(Debug, Subcommand)]
pub enum ClientCommand {
    /// A single request.
    #[command(flatten)]
    Request(ClientRequest),
    /// Measure the throughput and latency of the cluster
    ///
    /// Writes go to the leader (with --api etcd, to the first endpoint), reads to all endpoints.
    /// The benchmark creates keys named bench-N.
    Bench(BenchArgs),
}

/// The requests of a client.
#[derive(Debug, Subcommand)]
pub enum ClientRequest {
    /// Set KEY to VALUE
    Put {
        /// The key
        key: String,
        /// The value
        value: String,
    },
    /// Print the value of KEY
    Get {
        /// The key
        key: String,
        /// Consistency of the read
        #[arg(long, default_value = "linearizable")]
        consistency: Consistency,
    },
    /// Delete KEY
    Delete {
        /// The key
        key: String,
    },
    /// Print the members of the cluster, as known by the first node that answers
    Members,
    /// Add a node that was started with --join; returns when the node has caught up and votes
    Add {
        /// Id and addresses of the new node
        #[arg(value_name = "ID=RAFT_ADDR,API_ADDR,HEALTH_ADDR")]
        member: Peer,
        /// Add the node without a vote; to let it vote later, add it again without this option
        #[arg(long)]
        learner: bool,
    },
    /// Remove a node; a leader first transfers leadership. Fails if the remaining voters have no
    /// quorum
    Remove {
        /// Id of the node
        id: NodeId,
    },
    /// Transfer leadership to another node, without an election timeout
    Transfer {
        /// Id of the new leader [default: the voter with the longest log]
        #[arg(long, value_name = "N")]
        to: Option<NodeId>,
    },
}

/// Arguments of `client bench`.
#[derive(Debug, Args)]
pub struct BenchArgs {
    /// Workload to measure; repeat for several [default: put, linearizable, eventual]
    #[arg(long = "workload", value_name = "WORKLOAD")]
    pub workloads: Vec<Workload>,
    /// Number of clients; each has one pending request
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::builder::RangedU64ValueParser::<usize>::new().range(1..=4096))]
    pub clients: usize,
    /// Number of keys that are read and written
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub keys: u64,
    /// Length of the values in bytes
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub value_bytes: usize,
    /// Duration of one run
    #[arg(long, value_name = "TIME", default_value = "3s", value_parser = humantime::parse_duration)]
    pub duration: Duration,
    /// Number of runs per workload
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::builder::RangedU64ValueParser::<usize>::new().range(1..=1000))]
    pub runs: usize,
    /// API of the endpoints
    #[arg(long, value_name = "API", default_value = "kv")]
    pub api: Api,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// The workloads of a benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Workload {
    /// Writes.
    Put,
    /// Linearizable reads.
    Linearizable,
    /// Reads from the leader with a valid lease.
    Lease,
    /// Reads of the data that a node has applied.
    Eventual,
}

impl Workload {
    /// Returns the name in the benchmark's output.
    pub fn name(self) -> &'static str {
        match self {
            Workload::Put => "put",
            Workload::Linearizable => "get linearizable",
            Workload::Lease => "get lease",
            Workload::Eventual => "get eventual",
        }
    }
}

/// The APIs that a benchmark supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Api {
    /// API of this program.
    Kv,
    /// API of etcd version 3, over gRPC.
    Etcd,
}

/// Consistency of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Consistency {
    /// Includes every write acknowledged before the read. Any node; needs a confirmation of the
    /// leader by its quorum.
    #[default]
    Linearizable,
    /// Like linearizable if all clocks run at the same speed. Leader only; needs no additional
    /// messages.
    Lease,
    /// Returns what the node has applied. Any node, except one that was removed.
    Eventual,
}

impl Consistency {
    /// Returns the value in the query string.
    pub fn name(self) -> &'static str {
        match self {
            Consistency::Linearizable => "linearizable",
            Consistency::Lease => "lease",
            Consistency::Eventual => "eventual",
        }
    }
}

/// Format of log messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// A node of the initial cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// The id of the node.
    pub id: NodeId,
    /// The addresses of the node.
    pub member: Member,
}

impl FromStr for Peer {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        const FORMAT: &str = "expected ID=RAFT_ADDR,API_ADDR,HEALTH_ADDR, for example 1=10.0.0.11:9081,10.0.0.11:8081,10.0.0.11:10001";
        let (id, addresses) = text.split_once('=').context(FORMAT)?;
        let id = id
            .parse()
            .with_context(|| format!("`{id}` is not a node number"))?;
        let addresses: Vec<&str> = addresses.split(',').collect();
        let [raft, api, health] = addresses[..] else {
            bail!(FORMAT);
        };
        let address = |text: &str| -> anyhow::Result<SocketAddr> {
            text.parse()
                .with_context(|| format!("`{text}` is not an address of the form IP:PORT"))
        };
        Ok(Self {
            id,
            member: Member {
                raft: address(raft)?,
                api: address(api)?,
                health: address(health)?,
            },
        })
    }
}

/// The base URL of a node, without a trailing slash.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint(String);

impl Endpoint {
    /// Returns the endpoint for the API address of a node.
    pub fn from_api_address(api: SocketAddr) -> Self {
        Self(format!("http://{api}"))
    }

    /// Returns host and port.
    pub fn authority(&self) -> &str {
        self.0.strip_prefix("http://").unwrap_or(&self.0)
    }

    /// Returns the URL of `path`, which starts with a slash.
    pub fn url(&self, path: &str) -> String {
        format!("{}{path}", self.0)
    }
}

impl FromStr for Endpoint {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let is_valid = |uri: hyper::Uri| {
            uri.scheme_str() == Some("http")
                && uri.host().is_some()
                && matches!(uri.path(), "/" | "")
                && uri.query().is_none()
        };
        ensure!(
            text.parse().is_ok_and(is_valid),
            "expected http://IP:PORT or http://NAME:PORT"
        );
        Ok(Self(text.trim_end_matches('/').to_owned()))
    }
}
