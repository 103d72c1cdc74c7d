//! What the benchmark needs from the system behind the balancers.

use anyhow::Result;
use lb_lab::lab::Lab;

use super::client::Library;
use crate::failover::harness::Copies;
use crate::options::HttpScenario;

/// The running nodes of a system, with its clients and the files of its balancers.
pub(super) trait Cluster: Sized {
    /// The name of the benchmark.
    const BENCH: &str;
    /// Each of them runs once for each balancer.
    const LIBRARIES: &[Library];

    /// Starts all nodes.
    fn start(lab: &Lab) -> Result<Self>;

    /// Returns the number of rounds in a full run.
    fn rounds(scenario: HttpScenario) -> u32;

    /// Returns the file of `lb`. Its last section is the service for the clients.
    fn lb_toml(lab: &Lab) -> Result<String>;

    /// Returns the rules of HAProxy's frontend, followed by the backends.
    fn haproxy_routes() -> String;

    /// Waits until all nodes have a role, and returns the leader.
    fn settle(&self, lab: &Lab) -> Result<usize>;

    /// Transfers the leadership to another node.
    fn transfer(&mut self, lab: &Lab, leader: usize) -> Result<()>;

    /// Makes a node unavailable.
    fn stop(&mut self, how: Stop, node: usize) -> Result<()>;

    /// Undoes [`Self::stop`].
    fn restore(&mut self, lab: &Lab, how: Stop, node: usize) -> Result<()>;

    /// Returns the number by which the answers name a node.
    fn id_in_answers(&self, node: usize) -> u64;

    /// Returns how often each write was applied.
    fn copies(&self, lab: &Lab) -> Result<Copies>;
}

/// How a node becomes unavailable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stop {
    /// SIGTERM, and a wait for the exit.
    Terminate,
    /// SIGKILL.
    Kill,
    /// SIGSTOP.
    Suspend,
}
