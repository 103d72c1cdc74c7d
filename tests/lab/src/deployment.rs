//! Starts a complete setup in a lab: a Raft cluster with `lb` in front of it.

use std::time::Duration;

use anyhow::{Result, ensure};

use crate::balancer::{Balancer, Configuration, DataPath};
use crate::cluster::RaftCluster;
use crate::lab::{Lab, Spec};

/// Timeout for the first election, and for `lb` to find the leader.
pub const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A lab in which all nodes are running and `lb` serves. Dropping it ends all processes.
#[derive(Debug)]
pub struct Deployment {
    /// The `lb` process. Declared before the lab, so that it is dropped first.
    pub balancer: Balancer,
    /// The Raft nodes.
    pub cluster: RaftCluster,
    /// The lab.
    pub lab: Lab,
}

impl Deployment {
    /// Creates the lab and starts all processes. Returns when there is a leader, all other nodes
    /// are replicas, and both services have a target.
    pub fn start(spec: &Spec) -> Result<Self> {
        Self::start_with(spec, |_| {}, |_| {})
    }

    /// Same as [`start`](Self::start), with this data path.
    pub fn start_on(path: DataPath, spec: &Spec) -> Result<Self> {
        Self::start_with(spec, |configuration| configuration.data_path = path, |_| {})
    }

    /// Same as [`start`](Self::start), with changes to the configuration of `lb`. Calls `progress`
    /// with a description of each step.
    pub fn start_with(
        spec: &Spec,
        change: impl FnOnce(&mut Configuration),
        mut progress: impl FnMut(&str),
    ) -> Result<Self> {
        progress("creating the network namespaces");
        let lab = Lab::new(spec)?;
        progress("starting the Raft nodes");
        let cluster = RaftCluster::start(&lab)?;
        progress("waiting for a leader");
        cluster.wait_until_settled(START_TIMEOUT)?;
        progress("starting lb");
        let mut configuration = Configuration::for_nodes(&lab);
        change(&mut configuration);
        let mut balancer = Balancer::start(&lab, &configuration)?;
        progress("waiting until both services have targets");
        balancer.wait_until_serving(START_TIMEOUT)?;
        Ok(Self {
            balancer,
            cluster,
            lab,
        })
    }

    /// Ends all processes with SIGTERM, `lb` first, and removes the lab.
    ///
    /// # Errors
    /// A process does not exit, or not with status 0. The lab is removed in any case.
    pub fn shut_down(mut self) -> Result<()> {
        if self.balancer.pid().is_some() {
            let status = self.balancer.terminate()?;
            ensure!(status.success(), "lb exited with {status}");
        }
        self.cluster.terminate_all()
    }
}
