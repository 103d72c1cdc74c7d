//! `failover --http`: `raft-node`, and the files of the balancers for it.

use std::fs;

use anyhow::{Result, ensure};
use lb_lab::cluster::{API_PORT, HEALTH_PORT, RaftCluster, api_address};
use lb_lab::http;
use lb_lab::lab::{Lab, address};

use super::balancers::address_of;
use super::client::{HTTP_LIBRARIES, Library};
use super::cluster::{Cluster, Stop};
use super::{NAME, TIMEOUT, copies};
use crate::failover::harness::{Copies, NODES, Way, backup_lines, server_lines};
use crate::options::{HttpScenario, Scenario};

impl Cluster for RaftCluster {
    const BENCH: &str = NAME;
    const LIBRARIES: &[Library] = &HTTP_LIBRARIES;

    fn start(lab: &Lab) -> Result<Self> {
        Self::start(lab)
    }

    fn rounds(scenario: HttpScenario) -> u32 {
        match scenario {
            HttpScenario::RollingRestart => 1,
            HttpScenario::KillFollower | HttpScenario::StopFollower => 2,
            _ => 5,
        }
    }

    fn lb_toml(_: &Lab) -> Result<String> {
        let servers = NODES.map(|id| address::node(id).to_string());
        let listen = address_of(Way::Lb);
        Ok(format!(
            r#"hook = "none"
[pool.kv]
system = "raft-node"
server = {servers:?}
[service.api]
listen = "{listen}"
pool = "kv"
mode = "http"
route = "leader"
reads = "replicas-first"
"#
        ))
    }

    /// Until a check finds the next leader, the writes try the other nodes as backup servers. A 503 of
    /// `raft-node` means that the write was not applied, so it is retried.
    fn haproxy_routes() -> String {
        let checked = server_lines(API_PORT, &format!("check port {HEALTH_PORT}"));
        let backups = backup_lines(API_PORT, "ready");
        format!(
            "use_backend ready if METH_GET
  default_backend leader
backend ready
  balance roundrobin
  retry-on all-retryable-errors
  option httpchk GET /ready
  default-server fall 2
  {checked}
backend leader
  retry-on conn-failure 503
  option allbackups
  option httpchk GET /primary
  default-server fall 1
  {checked}
  {backups}"
        )
    }

    fn settle(&self, _: &Lab) -> Result<usize> {
        self.wait_until_settled(TIMEOUT)
    }

    fn transfer(&mut self, lab: &Lab, leader: usize) -> Result<()> {
        Scenario::Handover.inject(lab, self, leader)
    }

    fn stop(&mut self, how: Stop, node: usize) -> Result<()> {
        match how {
            Stop::Terminate => self.terminate(node),
            Stop::Kill => self.kill(node),
            Stop::Suspend => self.suspend(node),
        }
    }

    fn restore(&mut self, _: &Lab, how: Stop, node: usize) -> Result<()> {
        match how {
            Stop::Terminate | Stop::Kill => self.start_node(node),
            Stop::Suspend => self.resume(node),
        }
    }

    fn id_in_answers(&self, node: usize) -> u64 {
        node as u64
    }

    /// A run does not fill the first segment of the logs, so no node has deleted entries.
    fn copies(&self, lab: &Lab) -> Result<Copies> {
        let mut logs = Vec::new();
        for id in NODES {
            // A linearizable read waits until the node has all committed entries.
            let read = || http::get(api_address(id), "/kv/bench", TIMEOUT);
            let status = lab.client().enter(read)?.status;
            ensure!(status == 200, "n{id} answers a read with {status}");
            let mut log = Vec::new();
            for file in fs::read_dir(lab.data_directory().join(format!("n{id}")))? {
                let file = file?;
                if file.file_name().to_string_lossy().starts_with("log-") {
                    log.extend(fs::read(file.path())?);
                }
            }
            logs.push(log);
        }
        Ok(copies::from_logs(&logs))
    }
}
