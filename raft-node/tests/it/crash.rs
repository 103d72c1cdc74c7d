//! Leaders and whole clusters are killed under load.

use std::time::Instant;

use crate::cluster::Cluster;
use crate::writers::{Writers, check};

const ROUNDS: usize = 5;

#[tokio::test(flavor = "multi_thread")]
async fn no_acknowledged_write_is_lost_when_the_whole_cluster_is_killed() {
    let mut cluster = Cluster::of_three(&["--snapshot-every", "150"]).await;
    let writers = Writers::start(&cluster, 4);
    for _ in 0..3 {
        writers.wait_for_writes(200).await;
        for id in [1, 2, 3] {
            cluster.kill(id);
        }
        cluster.start_all();
        cluster.leader().await;
    }
    writers.wait_for_writes(50).await;
    check(&cluster, &writers.stop().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_far_behind_catches_up_from_a_snapshot() {
    let mut cluster = Cluster::of_three(&["--snapshot-every", "20"]).await;
    let leader = cluster.leader().await;
    let lagging_node = cluster.others(leader)[0];
    cluster.kill(lagging_node);
    let api = cluster.members[&leader].api;
    // Write sequentially, so that each write gets its own log entry.
    for number in 0..120 {
        let body = serde_json::json!({"key": format!("k{number}"), "value": "v"});
        assert_eq!(cluster.post(api, "/kv", body).await.unwrap().status, 200);
    }
    let purged = crate::cluster::eventually("the log is purged", async || {
        let (_, detail) = cluster.probe(leader, "/health/detailed").await?;
        detail["purged"].as_u64().filter(|purged| *purged > 40)
    })
    .await;
    cluster.start(lagging_node);
    cluster.replica_ready(lagging_node).await;
    let path = "/kv/k0?consistency=linearizable";
    assert_eq!(
        cluster
            .get(cluster.members[&lagging_node].api, path)
            .await
            .unwrap()
            .status,
        200
    );
    let (_, detail) = cluster
        .probe(lagging_node, "/health/detailed")
        .await
        .unwrap();
    assert!(detail["snapshot"].as_u64().unwrap() >= purged, "{detail}");

    // Restart the node: now it loads the snapshot from disk.
    cluster.kill(lagging_node);
    cluster.start(lagging_node);
    cluster.replica_ready(lagging_node).await;
    for number in 0..120 {
        let path = format!("/kv/k{number}?consistency=eventual");
        assert_eq!(
            cluster
                .get(cluster.members[&lagging_node].api, &path)
                .await
                .unwrap()
                .status,
            200,
            "{path}"
        );
    }
}

mod endurance {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "takes long: cargo xtask test endurance"]
    async fn no_acknowledged_write_is_lost_when_leaders_are_killed() {
        // The snapshot interval is small, so that there are snapshots and purges during the test.
        let mut cluster = Cluster::of_three(&["--snapshot-every", "200"]).await;
        let writers = Writers::start(&cluster, 4);
        let mut outages = Vec::new();
        for _ in 0..ROUNDS {
            writers.wait_for_writes(100).await;
            let leader = cluster.leader().await;
            cluster.kill(leader);
            let killed_at = Instant::now();
            let next_leader = cluster.leader_after(leader).await;
            outages.push(killed_at.elapsed());
            writers.wait_for_writes(100).await;
            cluster.start(leader);
            cluster.replica_ready(leader).await;
            assert_eq!(
                cluster.leader().await,
                next_leader,
                "a node that comes back does not depose the leader"
            );
        }
        let written = writers.stop().await;
        eprintln!("time without a leader: {outages:?}");
        check(&cluster, &written).await;
    }
}
