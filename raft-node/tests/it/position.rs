//! The header `X-Raft-Last-Applied`, on which fresh reads rely.

use serde_json::json;

use crate::cluster::{Cluster, eventually, json};

async fn position_of(cluster: &Cluster, id: u64) -> Option<u64> {
    let answer = cluster.get(cluster.members[&id].health, "/ready").await;
    let headers = answer.ok()?.headers;
    Some(
        headers
            .get("x-raft-last-applied")?
            .to_str()
            .ok()?
            .parse()
            .unwrap(),
    )
}

/// Returns the value in the node's own data.
async fn value_at(cluster: &Cluster, id: u64) -> Option<u64> {
    let answer = cluster.get(cluster.members[&id].api, "/kv/k?consistency=eventual");
    json(&answer.await.unwrap())["value"].as_str()?.parse().ok()
}

/// Checks that each follower has the `value` as soon as it reaches the leader's position.
async fn expect_value(cluster: &Cluster, leader: u64, value: u64) {
    let wanted = position_of(cluster, leader).await.unwrap();
    for id in cluster.others(leader) {
        let position = eventually("the follower has the position", async || {
            position_of(cluster, id).await.filter(|own| *own >= wanted)
        });
        let position = position.await;
        assert_eq!(
            (position, value_at(cluster, id).await),
            (wanted, Some(value))
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_position_follows_the_data_through_snapshots_restarts_and_empty_entries() {
    const LAST: u64 = 120;
    let mut cluster = Cluster::without_elections(3, &["--snapshot-every", "20"]).await;
    let leader = cluster.leader().await;
    let (absent, api) = (cluster.others(leader)[0], cluster.members[&leader].api);
    cluster.kill(absent);
    for value in 0..=LAST {
        let write = json!({"key": "k", "value": value.to_string()});
        let index = json(&cluster.post(api, "/kv", write).await.unwrap())["index"].as_u64();
        assert_eq!(position_of(&cluster, leader).await, Some(index.unwrap()));
        expect_value(&cluster, leader, value).await;
    }

    // The first start loads the leader's snapshot, and the second one the node's own.
    cluster.start(absent);
    expect_value(&cluster, leader, LAST).await;
    cluster.kill(absent);
    cluster.start(absent);
    expect_value(&cluster, leader, LAST).await;

    let before = position_of(&cluster, leader).await;
    cluster.post(api, "/transfer", json!({})).await.unwrap();
    let successor = cluster.leader_after(leader).await;
    assert!(position_of(&cluster, successor).await > before);
    expect_value(&cluster, successor, LAST).await;
}
