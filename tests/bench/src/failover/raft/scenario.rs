//! Injects faults into the cluster and undoes them.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use lb_lab::cluster::{RaftCluster, api_address};
use lb_lab::http::Connection;
use lb_lab::lab::Lab;

use crate::failover::harness::set_link;
use crate::options::Scenario;

/// Timeout for the response to a leadership transfer.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

impl Scenario {
    /// Returns the name in the result rows.
    pub fn name(self) -> &'static str {
        match self {
            Self::Kill => "SIGKILL",
            Self::Stop => "SIGSTOP",
            Self::LinkCut => "link cut",
            Self::Isolate => "isolated",
            Self::Handover => "handover",
            Self::StoppedReplica => "SIGSTOP of a replica",
        }
    }

    /// Returns the name without spaces, for use in file names.
    pub fn slug(self) -> String {
        self.name().replace(' ', "-")
    }

    /// Injects the fault into `node`.
    pub fn inject(self, lab: &Lab, cluster: &mut RaftCluster, node: usize) -> Result<()> {
        match self {
            Self::Kill => cluster.kill(node),
            Self::Stop | Self::StoppedReplica => cluster.suspend(node),
            Self::LinkCut => set_link(lab, node, "down"),
            Self::Isolate => lab.isolate(node),
            Self::Handover => hand_over(lab, node),
        }
    }

    /// Undoes the fault.
    pub fn undo(self, lab: &Lab, cluster: &mut RaftCluster, node: usize) -> Result<()> {
        match self {
            Self::Kill => cluster.start_node(node),
            Self::Stop | Self::StoppedReplica => cluster.resume(node),
            Self::LinkCut => set_link(lab, node, "up"),
            Self::Isolate => lab.end_isolation(node),
            Self::Handover => Ok(()),
        }
    }
}

fn hand_over(lab: &Lab, node: usize) -> Result<()> {
    let answer = lab.client().enter(|| {
        let mut connection = Connection::open(api_address(node), HANDOVER_TIMEOUT)?;
        connection.request("POST", "/transfer", None)
    });
    let answer = answer.with_context(|| format!("the handover request to n{node} failed"))?;
    let (status, json) = (answer.status, answer.json());
    ensure!(
        status == 200,
        "n{node} rejects the handover: {status} {json}"
    );
    Ok(())
}
