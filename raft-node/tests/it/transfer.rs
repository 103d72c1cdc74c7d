//! Leadership transfer, and the write outage that it causes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use hyper::Method;
use raft_node::http_client::HttpClient;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use crate::cluster::{BINARY, Cluster, json as body_of};
use crate::writers::{Writers, check};

/// Long timeouts: if a transfer waited for one of them, the measured outage would clearly show it.
const LONG_TIMEOUTS: [&str; 6] = [
    "--heartbeat",
    "500ms",
    "--election-min",
    "2s",
    "--election-max",
    "4s",
];
/// The leader's lease: after a leader's last message, no other node is elected for this time.
const LEADER_LEASE: Duration = Duration::from_secs(4);

/// A client that writes continuously and records when each write was acknowledged.
struct OutageMeter {
    stop: Arc<AtomicBool>,
    acknowledged: JoinHandle<Vec<Instant>>,
}

impl OutageMeter {
    fn start(cluster: &Cluster) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let nodes: Vec<SocketAddr> = cluster.members.values().map(|member| member.api).collect();
        let acknowledged = tokio::spawn(write(nodes, Arc::clone(&stop)));
        Self { stop, acknowledged }
    }

    /// Returns the longest time without an acknowledged write that overlaps `since`..`until`.
    async fn outage(self, since: Instant, until: Instant) -> Duration {
        self.stop.store(true, Ordering::Relaxed);
        let acknowledged = self.acknowledged.await.unwrap();
        let gaps = acknowledged.windows(2).filter_map(|pair| {
            let overlaps = pair[1] >= since && pair[0] <= until;
            overlaps.then_some(pair[1] - pair[0])
        });
        gaps.max().expect("writes before and after")
    }
}

async fn write(nodes: Vec<SocketAddr>, stop: Arc<AtomicBool>) -> Vec<Instant> {
    let http_client = HttpClient::default();
    let mut node_cycle = nodes.iter().copied().cycle();
    let mut target = node_cycle.next().unwrap();
    let mut acknowledged = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let body = json!({"key": "meter", "value": "v"}).to_string();
        let uri = format!("http://{target}/kv");
        let limit = Duration::from_millis(700);
        match http_client
            .send(Method::POST, &uri, body.into(), limit)
            .await
        {
            Ok(answer) if answer.status == 200 => acknowledged.push(Instant::now()),
            Ok(answer) => {
                let hint = body_of(&answer)["leader"]["api"].as_str().map(str::parse);
                match hint {
                    Some(hint) => target = hint.unwrap(),
                    None => {
                        target = node_cycle.next().unwrap();
                        tokio::time::sleep(Duration::from_millis(1)).await;
                    }
                }
            }
            Err(_) => target = node_cycle.next().unwrap(),
        }
    }
    acknowledged
}

fn median(mut outages: Vec<Duration>) -> Duration {
    outages.sort();
    eprintln!("write outages: {outages:?}");
    outages[outages.len() / 2]
}

async fn term(cluster: &Cluster, id: u64) -> u64 {
    let (_, body) = cluster.probe(id, "/primary").await.unwrap();
    body["term"].as_u64().unwrap()
}

async fn transfer(cluster: &Cluster, from: u64, body: Value) -> (u16, Value) {
    let api = cluster.members[&from].api;
    let answer = cluster.post(api, "/transfer", body).await.unwrap();
    (answer.status.as_u16(), body_of(&answer))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transfer_takes_one_term_and_a_short_write_outage() {
    for size in [3, 5] {
        let mut cluster = Cluster::new(size, &LONG_TIMEOUTS);
        cluster.start_all();
        let writers = Writers::start(&cluster, 2);
        let mut outages = Vec::new();
        for _ in 0..7 {
            let leader = cluster.leader().await;
            writers.wait_for_writes(30).await;
            let term_before = term(&cluster, leader).await;
            let meter = OutageMeter::start(&cluster);
            tokio::time::sleep(Duration::from_millis(300)).await;
            let requested_at = Instant::now();
            let (status, body) = transfer(&cluster, leader, json!({})).await;
            let finished_at = Instant::now();
            assert_eq!(status, 200, "{body}");
            let next = body["leader"].as_u64().unwrap();
            assert_ne!(next, leader);
            assert_eq!(cluster.leader().await, next);
            assert_eq!(term(&cluster, next).await, term_before + 1);
            writers.wait_for_writes(30).await;
            outages.push(meter.outage(requested_at, finished_at).await);
        }
        let outage = median(outages);
        assert!(outage < LEADER_LEASE / 4, "{size} nodes: {outage:?}");
        check(&cluster, &writers.stop().await).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_transfers_leadership_before_it_stops() {
    let mut cluster = Cluster::of_three(&["--drain", "100ms"]).await;
    let mut outages = Vec::new();
    for _ in 0..7 {
        let leader = cluster.leader().await;
        let term_before = term(&cluster, leader).await;
        let meter = OutageMeter::start(&cluster);
        tokio::time::sleep(Duration::from_millis(300)).await;
        let signalled_at = Instant::now();
        cluster.signal(leader, "TERM");
        let next = cluster.leader_after(leader).await;
        assert_eq!(term(&cluster, next).await, term_before + 1);
        assert_eq!(cluster.exit_status(leader).await.code(), Some(0));
        outages.push(meter.outage(signalled_at, Instant::now()).await);
        cluster.start(leader);
        cluster.replica_ready(leader).await;
    }
    // With the default timeouts, the lease ends after 300 ms, and an election timeout would add at
    // least 150 ms. A transfer must be faster than that.
    let outage = median(outages);
    assert!(outage < Duration::from_millis(450), "{outage:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_operator_can_choose_the_next_leader() {
    let cluster = Cluster::of_three(&[]).await;
    let leader = cluster.leader().await;
    for next in cluster.others(leader) {
        let endpoint = format!("http://{}", cluster.members[&leader].api);
        let mut command = tokio::process::Command::new(BINARY);
        command.args(["client", "--endpoint", &endpoint, "transfer", "--to"]);
        let output = command.arg(next.to_string()).output().await.unwrap();
        let printed = String::from_utf8(output.stdout).unwrap();
        assert!(
            printed.starts_with(&format!("node {next} leads, term ")),
            "{printed}{:?}",
            output.stderr
        );
        assert_eq!(cluster.leader().await, next);
    }
    let leader = cluster.leader().await;
    let term_before = term(&cluster, leader).await;
    let (status, body) = transfer(&cluster, leader, json!({"to": leader})).await;
    assert_eq!((status, &body["leader"]), (200, &json!(leader)));
    let (status, body) = transfer(&cluster, leader, json!({"to": 9})).await;
    assert_eq!((status, body["error"].as_str()), (409, Some("not_voter")));
    let (status, body) = transfer(&cluster, leader, json!({"too": 9})).await;
    assert_eq!((status, body["error"].as_str()), (400, Some("malformed")));
    let replica = cluster.others(leader)[0];
    let (status, body) = transfer(&cluster, replica, json!({})).await;
    assert_eq!((status, &body["leader"]["id"]), (503, &json!(leader)));
    assert_eq!(term(&cluster, leader).await, term_before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hung_node_does_not_become_leader() {
    let cluster = Cluster::of_three(&[]).await;
    let leader = cluster.leader().await;
    let followers = cluster.others(leader);
    let (hung_node, healthy_node) = (followers[0], followers[1]);
    cluster.signal(hung_node, "STOP");
    tokio::time::sleep(Duration::from_millis(400)).await;
    let api = cluster.members[&leader].api;
    let write = json!({"key": "k", "value": "v"});
    assert_eq!(cluster.post(api, "/kv", write).await.unwrap().status, 200);
    // The hung node does not have this write.
    let (status, body) = transfer(&cluster, leader, json!({"to": hung_node})).await;
    assert_eq!(
        (status, body["error"].as_str()),
        (503, Some("not_handed_over")),
        "{body}"
    );
    assert_eq!(cluster.leader().await, leader);
    let (status, body) = transfer(&cluster, leader, json!({})).await;
    assert_eq!(
        (status, &body["leader"]),
        (200, &json!(healthy_node)),
        "{body}"
    );
    cluster.signal(hung_node, "CONT");
    cluster.replica_ready(hung_node).await;
    assert_eq!(cluster.leader().await, healthy_node);
}
