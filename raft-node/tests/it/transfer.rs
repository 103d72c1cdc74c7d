//! Leadership transfer. `cargo xtask bench failover` measures the time without writes.

use std::time::Duration;

use serde_json::{Value, json};

use crate::cluster::{BINARY, Cluster, SLOW_ELECTIONS, json as body_of};
use crate::writers::{Writers, check};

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
async fn a_transfer_takes_one_term_and_waits_for_no_timeout() {
    for size in [3, 5] {
        let cluster = Cluster::without_elections(size, &[]).await;
        let writers = Writers::start(&cluster, 2);
        for _ in 0..3 {
            let leader = cluster.leader().await;
            writers.wait_for_writes(30).await;
            let term_before = term(&cluster, leader).await;
            let (status, body) = transfer(&cluster, leader, json!({})).await;
            assert_eq!(status, 200, "{body}");
            let next = body["leader"].as_u64().unwrap();
            assert_ne!(next, leader);
            assert_eq!(cluster.leader().await, next);
            assert_eq!(term(&cluster, next).await, term_before + 1);
        }
        writers.wait_for_writes(30).await;
        check(&cluster, &writers.stop().await).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_transfers_leadership_before_it_stops() {
    let mut cluster = Cluster::without_elections(3, &["--drain", "100ms"]).await;
    for _ in 0..3 {
        let leader = cluster.leader().await;
        let term_before = term(&cluster, leader).await;
        cluster.signal(leader, "TERM");
        let next = cluster.leader_after(leader).await;
        assert_eq!(term(&cluster, next).await, term_before + 1);
        assert_eq!(cluster.exit_status(leader).await.code(), Some(0));
        cluster.start(leader);
        cluster.replica_ready(leader).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_operator_can_choose_the_next_leader() {
    let cluster = Cluster::without_elections(3, &[]).await;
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
    let cluster = Cluster::of_three(&SLOW_ELECTIONS).await;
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
