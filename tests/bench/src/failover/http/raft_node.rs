//! `failover --http`: `raft-node`, and the files of the balancers for it.

use anyhow::Result;
use lb_lab::cluster::{HEALTH_PORT, RaftCluster, api_address};
use lb_lab::lab::{Lab, address};

use super::balancers::{Way, for_each_node};
use super::client::{HTTP_LIBRARIES, Library};
use super::cluster::{Cluster, Stop};
use super::copies::Copies;
use super::{NAME, NODES, TIMEOUT};
use crate::failover::scenario::Scenario;
use crate::options::HttpScenario;

impl Cluster for RaftCluster {
    const BENCH: &str = NAME;
    const LIBRARIES: &[Library] = &HTTP_LIBRARIES;

    fn start(lab: &Lab) -> Result<Self> {
        Self::start(lab)
    }

    fn rounds(scenario: HttpScenario) -> usize {
        match scenario {
            HttpScenario::RollingRestart => 1,
            HttpScenario::KillFollower | HttpScenario::StopFollower => 2,
            _ => 5,
        }
    }

    fn lb_toml(_: &Lab) -> Result<String> {
        let servers = NODES.map(|id| address::node(id).to_string());
        let listen = Way::Lb.address();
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
        let checked = for_each_node(|id| {
            format!("server n{id} {} check port {HEALTH_PORT}", api_address(id))
        });
        let backups = for_each_node(|id| {
            format!(
                "server any{id} {} backup track ready/n{id}",
                api_address(id)
            )
        });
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

    fn copies(&self, lab: &Lab) -> Result<Copies> {
        Copies::read(lab)
    }
}
