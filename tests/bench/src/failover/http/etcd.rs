//! `failover --grpc`: etcd, and the files of the balancers for it.

use std::net::SocketAddrV4;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lb_lab::http::Connection;
use lb_lab::lab::{Lab, Process, address};
use lb_lab::wait::wait_for;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::balancers::address_of;
use super::client::{GRPC_LIBRARIES, Library, MARK};
use super::cluster::{Cluster, Stop};
use super::{GRPC_NAME, TIMEOUT, copies};
use crate::failover::harness::{
    Copies, NODES, Way, backup_lines, lb_init, output_of, server_lines,
};
use crate::options::HttpScenario;

const CLIENT_PORT: u16 = 2379;
const NODE_SCRIPT: &str = include_str!("../../../../../examples/etcd/node.sh");
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The members of the example `etcd`. Dropping it kills them.
#[derive(Debug)]
pub(super) struct Etcd {
    processes: Vec<Process>,
    member_ids: [u64; NODES.len()],
}

impl Cluster for Etcd {
    const BENCH: &str = GRPC_NAME;
    const LIBRARIES: &[Library] = &GRPC_LIBRARIES;

    fn start(lab: &Lab) -> Result<Self> {
        let processes = NODES.into_iter().map(|node| start_node(lab, node));
        let processes = processes.collect::<Result<Vec<_>>>()?;
        let (member_ids, _) = wait_for_members(lab)?;
        Ok(Self {
            processes,
            member_ids,
        })
    }

    /// An election takes up to two seconds, and a write that etcd drops fails after seven.
    fn rounds(scenario: HttpScenario) -> u32 {
        match scenario {
            HttpScenario::Transfer => 5,
            HttpScenario::KillLeader | HttpScenario::Reload | HttpScenario::Restart => 3,
            _ => 1,
        }
    }

    fn lb_toml(lab: &Lab) -> Result<String> {
        let servers = NODES.map(|node| address::node(node).to_string()).join(",");
        let (url, port) = (format!("etcd://{servers}"), address_of(Way::Lb).port());
        let toml = lb_init(lab.balancer(), &[&url, "--http", &port.to_string()])?;
        // Only the two ports at layer 4 would use the kernel program.
        const NO_HOOK: &str = "hook = \"none\"\n";
        Ok(format!("{NO_HOOK}{}", toml.replace(NO_HOOK, "")))
    }

    /// Until a check finds the next leader, the writes go to the followers, which forward them. etcd's
    /// `/health` asks for a quorum, and costs too much for a check every 100 ms.
    fn haproxy_routes() -> String {
        let checked = server_lines(CLIENT_PORT, "check check-proto h1");
        let backups = backup_lines(CLIENT_PORT, "up");
        format!(
            "use_backend up if {{ path /etcdserverpb.KV/Range /etcdserverpb.Watch/Watch }}
  default_backend leader
backend up
  balance roundrobin
  retry-on all-retryable-errors
  option httpchk GET /version
  default-server proto h2 fall 2
  {checked}
backend leader
  retry-on conn-failure
  option allbackups
  option httpchk GET /v2/stats/leader
  default-server proto h2 fall 1
  {checked}
  {backups}"
        )
    }

    fn settle(&self, lab: &Lab) -> Result<usize> {
        Ok(wait_for_members(lab)?.1)
    }

    fn transfer(&mut self, lab: &Lab, leader: usize) -> Result<()> {
        let next = self.id_in_answers(leader % NODES.len() + 1);
        let body = json!({ "targetID": next.to_string() });
        post(lab, leader, "/v3/maintenance/transfer-leadership", &body).map(drop)
    }

    fn stop(&mut self, how: Stop, node: usize) -> Result<()> {
        let process = &mut self.processes[node - 1];
        match how {
            Stop::Terminate => process.terminate(TIMEOUT).map(drop),
            Stop::Kill => process.kill(),
            Stop::Suspend => process.signal(Signal::STOP),
        }
    }

    fn restore(&mut self, lab: &Lab, how: Stop, node: usize) -> Result<()> {
        match how {
            Stop::Terminate | Stop::Kill => self.processes[node - 1] = start_node(lab, node)?,
            Stop::Suspend => self.processes[node - 1].signal(Signal::CONT)?,
        }
        Ok(())
    }

    fn id_in_answers(&self, node: usize) -> u64 {
        self.member_ids[node - 1]
    }

    fn copies(&self, lab: &Lab) -> Result<Copies> {
        let mut get = Command::new("etcdctl");
        get.arg(format!("--endpoints={}", client_address(NODES[0])));
        get.args(["get", "--prefix", MARK, "--write-out=fields"]);
        Ok(copies::from_versions(&output_of(lab.client(), &mut get)?))
    }
}

fn client_address(node: usize) -> SocketAddrV4 {
    SocketAddrV4::new(address::node(node), CLIENT_PORT)
}

fn start_node(lab: &Lab, node: usize) -> Result<Process> {
    let mut command = Command::new("sh");
    command.args(["-c", NODE_SCRIPT, "node.sh", &node.to_string()]);
    command.arg(lab.data_directory().join(format!("n{node}")));
    // The default from etcd 3.5 on. Without it, a member that returns can cause an election.
    command.env("ETCD_PRE_VOTE", "true");
    // Only this API shows the leader by a status code, as HAProxy's check needs it.
    command.env("ETCD_ENABLE_V2", "true");
    let log = lab.run_directory().join(format!("n{node}.log"));
    lab.node(node).spawn(command, &log)
}

/// Waits until all nodes report the same leader. Returns their member IDs, and the leader's node.
fn wait_for_members(lab: &Lab) -> Result<([u64; NODES.len()], usize)> {
    let found = wait_for(TIMEOUT, || {
        let (mut members, mut leaders) = ([0; NODES.len()], [0; NODES.len()]);
        for node in NODES {
            let status = post(lab, node, "/v3/maintenance/status", &json!({})).ok()?;
            let id = |pointer| status.pointer(pointer)?.as_str()?.parse::<u64>().ok();
            (members[node - 1], leaders[node - 1]) = (id("/header/member_id")?, id("/leader")?);
        }
        let is_leader = |member: &u64| leaders.iter().all(|leader| leader == member);
        Some((members, members.iter().position(is_leader)? + 1))
    });
    found.context("the members of etcd do not report one leader")
}

fn post(lab: &Lab, node: usize, path: &str, body: &Value) -> Result<Value> {
    let answer = lab.client().enter(|| {
        Connection::open(client_address(node), REQUEST_TIMEOUT)?.request("POST", path, Some(body))
    })?;
    let (status, json) = (answer.status, answer.json());
    ensure!(status == 200, "n{node} answers {path} with {status} {json}");
    Ok(json)
}
