//! Clients that write continuously and remember all acknowledged writes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use raft_node::http_client::HttpClient;
use serde_json::json;
use tokio::task::JoinSet;

use crate::cluster::{Cluster, eventually, json as body_of};

const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(700);

pub struct Writers {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
    tasks: JoinSet<Written>,
}

/// The writes of one client. The client alternates between creating a new key and increasing a
/// counter, which is stored under a key of its own. `keys` lists the new keys that were
/// acknowledged.
pub struct Written {
    name: String,
    keys: Vec<String>,
    /// The last acknowledged value of the counter.
    acknowledged: u64,
    /// The last value that was sent, whether or not it was acknowledged.
    tried: u64,
}

impl Writers {
    pub fn start(cluster: &Cluster, count: usize) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged = Arc::new(AtomicU64::new(0));
        let nodes: Vec<SocketAddr> = cluster.members.values().map(|member| member.api).collect();
        let mut tasks = JoinSet::new();
        for number in 0..count {
            let (stop, acknowledged, nodes) =
                (Arc::clone(&stop), Arc::clone(&acknowledged), nodes.clone());
            tasks.spawn(write(format!("w{number}"), nodes, stop, acknowledged));
        }
        Self {
            stop,
            acknowledged,
            tasks,
        }
    }

    /// Waits until `count` more writes are acknowledged.
    pub async fn wait_for_writes(&self, count: u64) {
        let goal = self.acknowledged.load(Ordering::Relaxed) + count;
        let is_goal_reached =
            async || (self.acknowledged.load(Ordering::Relaxed) >= goal).then_some(());
        eventually("writes are acknowledged", is_goal_reached).await;
    }

    pub async fn stop(self) -> Vec<Written> {
        self.stop.store(true, Ordering::Relaxed);
        self.tasks.join_all().await
    }
}

async fn write(
    name: String,
    nodes: Vec<SocketAddr>,
    stop: Arc<AtomicBool>,
    count: Arc<AtomicU64>,
) -> Written {
    let http_client = HttpClient::default();
    let mut written = Written {
        name,
        keys: Vec::new(),
        acknowledged: 0,
        tried: 0,
    };
    let mut node_cycle = nodes.iter().copied().cycle();
    let mut target = node_cycle.next().unwrap();
    while !stop.load(Ordering::Relaxed) {
        // Without a pause, the writers would take the CPU from the heartbeats of all clusters.
        tokio::time::sleep(Duration::from_millis(5)).await;
        written.tried += 1;
        let number = written.tried;
        // Alternate between a new key and the client's counter.
        let (key, value) = match number % 2 {
            0 => (format!("{}-{number}", written.name), number),
            _ => (format!("{}-counter", written.name), number),
        };
        let body = json!({"key": key, "value": value.to_string()}).to_string();
        let uri = format!("http://{target}/kv");
        let answer = http_client
            .send(hyper::Method::POST, &uri, body.into(), ATTEMPT_TIMEOUT)
            .await;
        match answer {
            Ok(answer) if answer.status == 200 => {
                count.fetch_add(1, Ordering::Relaxed);
                match number % 2 {
                    0 => written.keys.push(key),
                    _ => written.acknowledged = number,
                }
            }
            Ok(answer) => {
                let hint = body_of(&answer)["leader"]["api"]
                    .as_str()
                    .and_then(|api| api.parse().ok());
                target = hint.unwrap_or_else(|| node_cycle.next().unwrap());
            }
            Err(_) => {
                target = node_cycle.next().unwrap();
            }
        }
    }
    written
}

/// Reads all keys on every running node. Fails if an acknowledged write is missing.
pub async fn check(cluster: &Cluster, written: &[Written]) {
    let leader = cluster.leader().await;
    let mut nodes = cluster.others(leader);
    nodes.push(leader);
    for id in nodes {
        let api = cluster.members[&id].api;
        let mut consistency = "linearizable";
        for Written {
            name,
            keys,
            acknowledged,
            tried,
        } in written
        {
            assert!(
                *acknowledged > 0 && !keys.is_empty(),
                "{name} wrote nothing"
            );
            let path = format!("/kv/{name}-counter?consistency={consistency}");
            let counter = value(cluster, api, &path)
                .await
                .unwrap_or_else(|| panic!("node {id} lost {name}-counter"));
            let counter: u64 = counter.parse().unwrap();
            assert!(
                (*acknowledged..=*tried).contains(&counter),
                "node {id}: {name}-counter is {counter}, acknowledged was {acknowledged}, tried {tried}"
            );
            // After the linearizable read, the node has all writes. So eventual reads are
            // sufficient.
            consistency = "eventual";
            for key in keys {
                let found = value(
                    cluster,
                    api,
                    &format!("/kv/{key}?consistency={consistency}"),
                )
                .await;
                let number = key.rsplit('-').next().unwrap();
                assert_eq!(
                    found.as_deref(),
                    Some(number),
                    "node {id} lost {key}, which was acknowledged"
                );
            }
        }
    }
}

async fn value(cluster: &Cluster, api: SocketAddr, path: &str) -> Option<String> {
    let answer = cluster.get(api, path).await.unwrap();
    body_of(&answer)["value"].as_str().map(str::to_owned)
}
