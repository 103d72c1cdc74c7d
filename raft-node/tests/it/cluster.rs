//! A cluster of real `raft-node` processes on loopback. Each node has its own IP address. Tests can
//! start, stop, suspend and kill nodes, and send requests to them.
//!
//! All waits have a deadline. The processes are killed when the cluster is dropped. If a test
//! fails, their logs are printed.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use raft_node::cluster::{Member, NodeId};
use raft_node::http_client::{HttpAnswer, HttpClient};
use serde_json::Value;
use tempfile::TempDir;

/// Much longer than any operation in these tests takes on a busy machine.
pub const DEADLINE: Duration = Duration::from_secs(20);
const REQUEST_LIMIT: Duration = Duration::from_secs(10);

/// Longer than [`DEADLINE`]: with these options, no election begins while a test waits.
const NO_ELECTIONS: [&str; 4] = ["--election-min", "60s", "--election-max", "120s"];

/// Options with which a short stall of the machine causes no election.
pub const SLOW_ELECTIONS: [&str; 4] = ["--election-min", "1s", "--election-max", "1500ms"];

/// The binary under test.
pub const BINARY: &str = env!("CARGO_BIN_EXE_raft-node");

pub struct Cluster {
    pub members: BTreeMap<NodeId, Member>,
    pub http: HttpClient,
    directory: TempDir,
    running: BTreeMap<NodeId, Child>,
    initial_ids: Vec<NodeId>,
    options: Vec<&'static str>,
}

/// Returns addresses that no other test uses, even in another process: one IP address per node, and
/// free ports on it.
pub fn free_member() -> Member {
    static NEXT_HOST: AtomicU8 = AtomicU8::new(1);
    let pid = std::process::id();
    let [_, _, high, low] = (pid % 0xfffe + 1).to_be_bytes();
    let host = NEXT_HOST.fetch_add(1, Ordering::Relaxed);
    let ip = IpAddr::V4(Ipv4Addr::new(127, high.max(2), low, host));
    // Bind all three at the same time, so that the ports differ.
    let listeners = [(); 3].map(|()| TcpListener::bind((ip, 0)).unwrap());
    let [raft, api, health] = listeners.map(|listener| listener.local_addr().unwrap());
    Member { raft, api, health }
}

/// Calls `poll` repeatedly until it returns a value. Fails at the deadline.
pub async fn eventually<T>(description: &str, mut poll: impl AsyncFnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(found) = poll().await {
            return found;
        }
        assert!(
            started.elapsed() < DEADLINE,
            "timeout after {DEADLINE:?}: {description}"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

impl Cluster {
    /// Prepares `size` nodes without starting them.
    pub fn new(size: u64, options: &[&'static str]) -> Self {
        let members: BTreeMap<_, _> = (1..=size).map(|id| (id, free_member())).collect();
        Self {
            initial_ids: members.keys().copied().collect(),
            members,
            http: HttpClient::default(),
            // After a build, a sync on the disk can take longer than an election may.
            directory: TempDir::new_in("/dev/shm").unwrap(),
            running: BTreeMap::new(),
            options: options.to_vec(),
        }
    }

    /// Starts three nodes, and waits until each one knows the leader and the members.
    pub async fn of_three(options: &[&'static str]) -> Self {
        let mut cluster = Self::new(3, options);
        cluster.start_all();
        cluster.leader().await;
        for id in 1..=3 {
            eventually("the node knows the leader and the members", async || {
                let (_, list) = cluster.probe(id, "/members").await?;
                (list["index"].is_u64() && list["leader"].is_u64()).then_some(())
            })
            .await;
        }
        cluster
    }

    /// Starts a cluster in which only a transfer changes the leader, however slow the machine is.
    pub async fn without_elections(size: u64, options: &[&'static str]) -> Self {
        // Node 1 starts with the usual timeouts, because the first leader needs an election.
        let mut cluster = Self::new(size, options);
        cluster.start(1);
        eventually("node 1 has created the cluster", async || {
            let (_, body) = cluster.probe(1, "/primary").await?;
            (body["term"].as_u64()? > 0).then_some(())
        })
        .await;
        cluster.options.extend(NO_ELECTIONS);
        // Each new node is a candidate in term 1. If it won and node 1 deposed it, it would have the
        // longest log, and no node could lead again. In a bare majority, it lacks the vote of node 1.
        let majority = size / 2 + 1;
        (2..=majority).for_each(|id| cluster.start(id));
        cluster.leader().await;
        (majority + 1..=size).for_each(|id| cluster.start(id));
        eventually("another node leads", async || {
            if cluster.leader().await != 1 {
                return Some(());
            }
            let api = cluster.members[&1].api;
            let _ = cluster.post(api, "/transfer", serde_json::json!({})).await;
            None
        })
        .await;
        cluster.kill(1);
        cluster.start(1);
        for id in cluster.others(cluster.leader().await) {
            cluster.replica_ready(id).await;
        }
        cluster
    }

    pub fn start_all(&mut self) {
        for id in self.members.keys().copied().collect::<Vec<_>>() {
            self.start(id);
        }
    }

    pub fn data(&self, id: NodeId) -> PathBuf {
        self.directory.path().join(format!("node-{id}"))
    }

    /// Returns the command that starts a node. Nodes that are not in the initial cluster start with
    /// `--join`.
    pub fn command(&self, id: NodeId) -> Command {
        let mut command = Command::new(BINARY);
        command
            .arg("serve")
            .arg("--id")
            .arg(id.to_string())
            .arg("--data")
            .arg(self.data(id));
        let joins = !self.initial_ids.contains(&id);
        for (peer, Member { raft, api, health }) in &self.members {
            if self.initial_ids.contains(peer) || *peer == id {
                command
                    .arg("--peer")
                    .arg(format!("{peer}={raft},{api},{health}"));
            }
        }
        if joins {
            command.arg("--join");
        }
        command.args(&self.options).env_remove("RUST_LOG");
        command
    }

    pub fn start(&mut self, id: NodeId) {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log_path(id))
            .unwrap();
        let child = self
            .command(id)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap();
        assert!(
            self.running.insert(id, child).is_none(),
            "node {id} already runs"
        );
    }

    /// Prepares another node that is not in the initial cluster.
    pub fn prepare_node(&mut self, id: NodeId) {
        self.members.insert(id, free_member());
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&mut self, id: NodeId) {
        let mut child = self.running.remove(&id).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    pub fn signal(&self, id: NodeId, signal: &str) {
        let pid = self.running[&id].id().to_string();
        let sent = Command::new("kill")
            .args(["-s", signal, &pid])
            .status()
            .unwrap();
        assert!(sent.success(), "cannot send {signal} to {pid}");
    }

    /// Waits until a node exits, and returns its exit status.
    pub async fn exit_status(&mut self, id: NodeId) -> ExitStatus {
        let mut child = self.running.remove(&id).unwrap();
        eventually("the node ends", async || child.try_wait().unwrap()).await
    }

    pub async fn get(&self, address: SocketAddr, path: &str) -> anyhow::Result<HttpAnswer> {
        let uri = format!("http://{address}{path}");
        self.http
            .send(hyper::Method::GET, &uri, Default::default(), REQUEST_LIMIT)
            .await
    }

    pub async fn post(
        &self,
        address: SocketAddr,
        path: &str,
        body: Value,
    ) -> anyhow::Result<HttpAnswer> {
        let uri = format!("http://{address}{path}");
        self.http
            .send(
                hyper::Method::POST,
                &uri,
                body.to_string().into(),
                REQUEST_LIMIT,
            )
            .await
    }

    pub async fn delete(&self, address: SocketAddr, path: &str) -> anyhow::Result<HttpAnswer> {
        let uri = format!("http://{address}{path}");
        self.http
            .send(
                hyper::Method::DELETE,
                &uri,
                Default::default(),
                REQUEST_LIMIT,
            )
            .await
    }

    /// Sends a health probe. Returns the status and body, or `None` if there is no answer.
    pub async fn probe(&self, id: NodeId, path: &str) -> Option<(u16, Value)> {
        let answer = self.get(self.members[&id].health, path).await.ok()?;
        Some((answer.status.as_u16(), json(&answer)))
    }

    /// Waits until a running node reports that it is the leader.
    pub async fn leader(&self) -> NodeId {
        eventually("there is a leader", async || self.leader_now().await).await
    }

    pub async fn leader_now(&self) -> Option<NodeId> {
        for &id in self.running.keys() {
            if self.probe_succeeds(id, "/primary").await {
                return Some(id);
            }
        }
        None
    }

    /// Waits for a leader other than `old`.
    pub async fn leader_after(&self, old: NodeId) -> NodeId {
        eventually("there is another leader", async || {
            self.leader_now().await.filter(|id| *id != old)
        })
        .await
    }

    pub async fn replica_ready(&self, id: NodeId) {
        eventually("the replica is ready", async || {
            self.probe_succeeds(id, "/replica").await.then_some(())
        })
        .await;
    }

    /// Returns all running nodes except `id`.
    pub fn others(&self, id: NodeId) -> Vec<NodeId> {
        self.running
            .keys()
            .copied()
            .filter(|other| *other != id)
            .collect()
    }

    async fn probe_succeeds(&self, id: NodeId, path: &str) -> bool {
        let uri = format!("http://{}{path}", self.members[&id].health);
        let limit = Duration::from_millis(500);
        let answer = self
            .http
            .send(hyper::Method::GET, &uri, Default::default(), limit)
            .await;
        answer.is_ok_and(|answer| answer.status == 200)
    }

    fn log_path(&self, id: NodeId) -> PathBuf {
        self.directory.path().join(format!("node-{id}.log"))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in self.running.values_mut() {
            // SIGKILL also ends a suspended process.
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            for id in self.members.keys() {
                let log = fs::read_to_string(self.log_path(*id)).unwrap_or_default();
                eprintln!("--- node {id}\n{log}");
            }
        }
    }
}

pub fn json(answer: &HttpAnswer) -> Value {
    serde_json::from_slice(&answer.body).unwrap_or(Value::Null)
}
