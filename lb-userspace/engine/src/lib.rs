//! Decisions of the agent, without any IO. The IO is in the `shell` of `lb-userspace`, which sends the
//! events and executes the actions.
//!
//! [`Balancer`] takes events, requests and the notices of other balancers, and returns actions. It
//! has no clock, files, sockets, BPF maps, log or random numbers: the time is an argument, and the
//! same input always results in the same actions. The modules, in the order from input to output:
//!
//! - `event`: input, for example the result of a health check
//! - `host_rules`: which firewall rules and IPsec policies of the host apply to a connection
//! - `server`: the health of one server
//! - `record`: what is stored about a cluster, and shared with other balancers
//! - `verdict`: which server of a cluster gets the writes, and which ones get no clients
//! - `pool`: all servers of a pool, and which of them a service may use
//! - `tables`: the desired contents of the kernel's tables, and the steps to get there
//! - `queue`: connections that wait for a server
//! - `fate`, `durations`: what happens to the open connections of a server, and when
//! - `sessions`: which connections of a drain are closed before its deadline
//! - `rebalance`: how many connections each server must lose for an even load
//! - `retry`: connections of the proxy that a server has not accepted
//! - `layers`: the file, the discovered servers and the commands, which make up the configuration
//! - `agent`: the tables for one configuration; also drains, reloads, DNS lookups and the status
//! - `action`: output, for example a plan or a log message
//! - `traffic`: the times of requests, and which services and servers fail too many
//! - `coordination`: the agreement with the other balancers
//! - `balancer`: connects all of these, and changes the configuration

pub mod action;
pub mod agent;
pub mod balancer;
pub mod coordination;
pub mod durations;
pub mod event;
mod fate;
pub mod host_rules;
pub mod layers;
mod pool;
pub mod queue;
pub mod rebalance;
mod record;
pub mod retry;
pub mod server;
pub mod sessions;
pub mod tables;
#[cfg(test)]
mod tests;
pub mod traffic;
mod verdict;

use std::time::Duration;

pub use action::{
    Action, CheckInterval, NicVips, Notice, PathProbe, ProblemSource, UnconfiguredVips,
};
pub use agent::Agent;
pub use agent::drain_policy::ResetCause;
pub use agent::first_server::{FirstChoice, PeerChoices};
pub use agent::local_clients::ResetProgress;
pub use agent::outlook::Reach;
pub use agent::replication::{Refusal, TargetDescription};
pub use agent::requests::KnownLeader;
pub use agent::status::Summary;
pub use balancer::Balancer;
pub use event::{
    Answer, Certificate, CheckReport, ClientFailure, Event, Identity, LookupFailure, LroNics,
    NextHop, Outcome, ProbeResult, Role, RoleReport, SentinelLeader, ServerPath, WatchReport,
};
pub use fate::table_of_open_connections;
pub use lb_config::AdminState;
pub use record::Testimony;
pub use server::agent_check::{AgentReport, OperationalState, Share};
pub use tables::installed::{KernelTables, Op, ServiceEntry, Settings, TargetEntry};
pub use verdict::Leader;

/// Interval in which the `shell` sends [`Event::Tick`].
pub const TICK: Duration = Duration::from_millis(100);
