//! Runs a Raft cluster of `raft-node` processes, one in each node's namespace. Node IDs start at 1.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddrV4;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::Signal;

use crate::lab::{Lab, Loopback, Namespace, Process, address};
use crate::wait::wait_for;
use crate::{binaries, http};

/// Port of the key-value API.
pub const API_PORT: u16 = 8081;
/// Port of the health and role checks.
pub const HEALTH_PORT: u16 = 10001;
/// Port for traffic between the nodes.
const RAFT_PORT: u16 = 9081;
/// Timeout of a health request in the lab.
const HEALTH_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a node may take to exit after SIGTERM.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// The options of `raft-node` for its timers, with their defaults in milliseconds.
const TIMERS: [(&str, u32); 4] = [
    ("--heartbeat", 50),
    ("--election-min", 150),
    ("--election-max", 300),
    ("--write-timeout", 2000),
];

/// The role that a node reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// `/primary` returns 200.
    Leader,
    /// `/replica` returns 200.
    Replica,
    /// The node answers, but neither path returns 200.
    Unknown,
    /// No answer.
    NoAnswer,
}

/// The cluster of a lab. Dropping it kills the processes.
#[derive(Debug)]
pub struct RaftCluster {
    nodes: Vec<Node>,
    client: Namespace,
    initial_members: usize,
    snapshot_every: Option<u64>,
    read_cost: Option<Duration>,
    /// The factor for the nodes' [`TIMERS`].
    slowdown: u32,
}

#[derive(Debug)]
struct Node {
    id: usize,
    addresses: NodeAddresses,
    namespace: Namespace,
    data: PathBuf,
    log: PathBuf,
    process: Option<Process>,
}

/// The addresses of a node.
#[derive(Debug, Clone, Copy)]
pub struct NodeAddresses {
    raft: SocketAddrV4,
    /// The key-value API.
    pub api: SocketAddrV4,
    /// Health and role checks.
    pub health: SocketAddrV4,
}

impl NodeAddresses {
    fn in_lab(id: usize) -> Self {
        Self {
            raft: SocketAddrV4::new(address::node(id), RAFT_PORT),
            api: api_address(id),
            health: health_address(id),
        }
    }

    fn peer_argument(self, id: usize) -> String {
        format!("{id}={},{},{}", self.raft, self.api, self.health)
    }
}

impl RaftCluster {
    /// Starts a node in each node namespace of the lab. Does not wait for a leader.
    pub fn start(lab: &Lab) -> Result<Self> {
        let mut cluster = Self::new(lab);
        for id in cluster.ids() {
            cluster.start_node(id)?;
        }
        Ok(cluster)
    }

    /// Creates a cluster without starting a node.
    pub fn new(lab: &Lab) -> Self {
        let nodes = (1..).zip(lab.nodes()).map(|(id, namespace)| Node {
            id,
            addresses: NodeAddresses::in_lab(id),
            namespace: namespace.clone(),
            data: lab.data_directory().join(format!("n{id}")),
            log: lab.run_directory().join(format!("n{id}.log")),
            process: None,
        });
        Self {
            nodes: nodes.collect(),
            client: lab.client().clone(),
            initial_members: lab.nodes().len(),
            snapshot_every: None,
            read_cost: None,
            slowdown: lab.slowdown,
        }
    }

    /// Starts `count` nodes on loopback. Does not wait for a leader.
    pub fn start_on_loopback(loopback: &Loopback, count: usize) -> Result<Self> {
        let nodes = (1..=count).map(|id| {
            let [raft, api, health] = loopback.node(id);
            Node {
                id,
                addresses: NodeAddresses { raft, api, health },
                namespace: loopback.host().clone(),
                data: loopback.directory().join(format!("n{id}")),
                log: loopback.directory().join(format!("n{id}.log")),
                process: None,
            }
        });
        let mut cluster = Self {
            nodes: nodes.collect(),
            client: loopback.host().clone(),
            initial_members: count,
            snapshot_every: None,
            read_cost: None,
            slowdown: 1,
        };
        cluster.ids().try_for_each(|id| cluster.start_node(id))?;
        Ok(cluster)
    }

    /// Returns the addresses of a node.
    pub fn addresses(&self, id: usize) -> NodeAddresses {
        self.nodes[id - 1].addresses
    }

    /// Limits the initial cluster to the first `count` nodes. The remaining nodes start with
    /// `--join`.
    pub fn with_initial_members(mut self, count: usize) -> Self {
        self.initial_members = count;
        self
    }

    /// Sets after how many applied log entries a node takes a snapshot. Only affects nodes that are
    /// started later.
    pub fn snapshot_every(mut self, entries: u64) -> Self {
        self.snapshot_every = Some(entries);
        self
    }

    /// Returns the IDs of all nodes.
    pub fn ids(&self) -> std::ops::RangeInclusive<usize> {
        1..=self.nodes.len()
    }

    /// Starts node `id`, with the data from its previous run.
    pub fn start_node(&mut self, id: usize) -> Result<()> {
        let mut command = Command::new(binaries::find("raft-node")?);
        command.arg("serve").args(["--id", &id.to_string()]);
        let peer_argument = |peer| self.addresses(peer).peer_argument(peer);
        if id <= self.initial_members {
            for peer in 1..=self.initial_members {
                command.arg("--peer").arg(peer_argument(peer));
            }
        } else {
            command.args(["--join", "--peer", &peer_argument(id)]);
        }
        if let Some(entries) = self.snapshot_every {
            command.args(["--snapshot-every", &entries.to_string()]);
        }
        if let Some(cost) = self.read_cost {
            command.args(["--read-cost", &format!("{}us", cost.as_micros())]);
        }
        if self.slowdown > 1 {
            for (option, milliseconds) in TIMERS {
                command.args([option, &format!("{}ms", milliseconds * self.slowdown)]);
            }
        }
        let node = self.node_mut(id);
        ensure!(node.process.is_none(), "node {id} is already running");
        fs::create_dir_all(&node.data)
            .with_context(|| format!("cannot create {}", node.data.display()))?;
        command.arg("--data").arg(&node.data);
        node.process = Some(node.namespace.spawn(command, &node.log)?);
        Ok(())
    }

    /// Kills the running nodes, and starts all nodes with timers that are `factor` times as long as
    /// by default. Their data is kept.
    pub fn restart_slower(&mut self, factor: u32) -> Result<()> {
        self.slowdown = factor;
        for node in &mut self.nodes {
            node.process = None;
        }
        self.ids().try_for_each(|id| self.start_node(id))
    }

    /// Sets the CPU time that each read uses up. Only affects nodes that are started later.
    pub fn set_read_cost(&mut self, cost: Duration) {
        self.read_cost = Some(cost);
    }

    /// Kills a node with SIGKILL. Its data is kept.
    pub fn kill(&mut self, id: usize) -> Result<()> {
        self.process_mut(id)?.kill()?;
        self.node_mut(id).process = None;
        Ok(())
    }

    /// Sends SIGTERM and waits until the node has exited.
    pub fn terminate(&mut self, id: usize) -> Result<()> {
        let status = self.process_mut(id)?.terminate(SHUTDOWN_TIMEOUT)?;
        self.node_mut(id).process = None;
        ensure!(status.success(), "node {id} exited with {status}");
        Ok(())
    }

    /// Sends SIGTERM to all running nodes and waits until they have exited.
    pub fn terminate_all(&mut self) -> Result<()> {
        let running: Vec<usize> = self.ids().filter(|&id| self.pid(id).is_some()).collect();
        for &id in &running {
            // Signal all nodes first, so that they drain in parallel.
            self.signal(id, Signal::TERM)?;
        }
        running.into_iter().try_for_each(|id| self.terminate(id))
    }

    /// Stops a node with SIGSTOP. Its kernel still accepts connections.
    pub fn suspend(&mut self, id: usize) -> Result<()> {
        self.signal(id, Signal::STOP)
    }

    /// Continues a node with SIGCONT.
    pub fn resume(&mut self, id: usize) -> Result<()> {
        self.signal(id, Signal::CONT)
    }

    /// Sends a signal to a node.
    pub fn signal(&mut self, id: usize, signal: Signal) -> Result<()> {
        self.process_mut(id)?.signal(signal)
    }

    /// Returns the process ID of a node, if it is running.
    pub fn pid(&self, id: usize) -> Option<u32> {
        self.nodes[id - 1].process.as_ref().map(Process::pid)
    }

    /// Returns the nodes that have exited by themselves since the last call.
    pub fn take_exited(&mut self) -> Vec<usize> {
        let mut exited = Vec::new();
        for node in &mut self.nodes {
            let status = node.process.as_mut().and_then(Process::exit_status);
            if status.is_some() {
                node.process = None;
                exited.push(node.id);
            }
        }
        exited
    }

    /// Returns the last lines of a node's log, for error messages.
    pub fn last_lines(&self, id: usize, count: usize) -> String {
        let node = &self.nodes[id - 1];
        let log = fs::read_to_string(&node.log).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(count)..].join("\n")
    }

    /// Returns the role in each line that a node has logged for a change of its role, its term or its
    /// leader, oldest first.
    pub fn logged_roles(&self, id: usize) -> Vec<Role> {
        let log = fs::read_to_string(&self.nodes[id - 1].log).unwrap_or_default();
        let lines = log
            .lines()
            .filter_map(|line| line.split_once(" role role="));
        let roles = lines.map(|(_, fields)| match fields.split(' ').next() {
            Some("\"leader\"") => Role::Leader,
            Some("\"replica\"") => Role::Replica,
            _ => Role::Unknown,
        });
        roles.collect()
    }

    /// Returns the role that each node reports. The requests are sent from the client's namespace.
    pub fn roles(&self) -> BTreeMap<usize, Role> {
        let role = |id| (id, role_of(self.addresses(id).health));
        self.client.enter(|| self.ids().map(role).collect())
    }

    /// Returns the leader, or `None` if no node or more than one node reports this role.
    pub fn leader(&self) -> Option<usize> {
        let roles = self.roles();
        let mut leaders = roles.iter().filter(|(_, role)| **role == Role::Leader);
        match (leaders.next(), leaders.next()) {
            (Some((id, _)), None) => Some(*id),
            _ => None,
        }
    }

    /// Waits until there is a leader and all other running nodes are replicas. Returns the leader.
    pub fn wait_until_settled(&self, time_limit: Duration) -> Result<usize> {
        let leader = wait_for(time_limit, || {
            let roles = self.roles();
            let running = self.nodes.iter().filter(|node| node.process.is_some());
            let have_roles = running
                .map(|node| roles[&node.id])
                .all(|role| matches!(role, Role::Leader | Role::Replica));
            self.leader().filter(|_| have_roles)
        });
        self.or_error(leader, time_limit, "not all nodes were leader or replica")
    }

    /// Waits for a leader other than `old`.
    pub fn wait_for_leader(&self, old: Option<usize>, time_limit: Duration) -> Result<usize> {
        let found = wait_for(time_limit, || {
            self.leader().filter(|&leader| Some(leader) != old)
        });
        self.or_error(found, time_limit, "no leader was elected")
    }

    fn or_error(&self, found: Option<usize>, time_limit: Duration, problem: &str) -> Result<usize> {
        let Some(id) = found else {
            bail!(
                "{problem} within {time_limit:?}: {:?}; node 1's log ends:\n{}",
                self.roles(),
                self.last_lines(1, 20)
            );
        };
        Ok(id)
    }

    fn node_mut(&mut self, id: usize) -> &mut Node {
        &mut self.nodes[id - 1]
    }

    fn process_mut(&mut self, id: usize) -> Result<&mut Process> {
        self.node_mut(id)
            .process
            .as_mut()
            .with_context(|| format!("node {id} is not running"))
    }
}

/// Returns the API address of a node.
pub fn api_address(id: usize) -> SocketAddrV4 {
    SocketAddrV4::new(address::node(id), API_PORT)
}

/// Returns the health check address of a node.
pub fn health_address(id: usize) -> SocketAddrV4 {
    SocketAddrV4::new(address::node(id), HEALTH_PORT)
}

/// Returns a node with its addresses, in the format of `raft-node --peer`.
pub fn peer_argument(id: usize) -> String {
    NodeAddresses::in_lab(id).peer_argument(id)
}

/// Returns the role of a node. The request is sent from the calling thread's namespace.
fn role_of(health: SocketAddrV4) -> Role {
    let is_ok = |path| http::get(health, path, HEALTH_TIMEOUT).map(|answer| answer.status == 200);
    match is_ok("/primary") {
        Err(_) => Role::NoAnswer,
        Ok(true) => Role::Leader,
        Ok(false) => match is_ok("/replica") {
            Err(_) => Role::NoAnswer,
            Ok(true) => Role::Replica,
            Ok(false) => Role::Unknown,
        },
    }
}
