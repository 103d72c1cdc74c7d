//! How a new cluster is created.

use crate::cluster::{Cluster, eventually};

#[tokio::test(flavor = "multi_thread")]
async fn a_late_node_of_a_new_cluster_does_not_depose_the_leader() {
    // Node 3 is the most likely to depose the leader: if two candidates have the same term, the
    // higher id wins. It is tested several times, because the outcome depends on timing.
    for late_node in [1, 2, 3, 3, 3, 3, 3, 3, 3, 3] {
        let mut cluster = Cluster::new(3, &[]);
        let early_nodes: Vec<u64> = (1..=3).filter(|id| *id != late_node).collect();
        for &id in &early_nodes {
            cluster.start(id);
        }
        let leader = cluster.leader().await;
        let (_, before) = cluster.probe(leader, "/primary").await.unwrap();
        cluster.start(late_node);
        cluster.replica_ready(late_node).await;
        let (status, after) = cluster.probe(leader, "/primary").await.unwrap();
        assert_eq!(
            (status, &after["term"]),
            (200, &before["term"]),
            "node {late_node} came late"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_forms_a_cluster() {
    let mut cluster = Cluster::new(1, &[]);
    cluster.start(1);
    assert_eq!(cluster.leader().await, 1);
    let api = cluster.members[&1].api;
    let body = serde_json::json!({"key": "k", "value": "v"});
    assert_eq!(cluster.post(api, "/kv", body).await.unwrap().status, 200);
    cluster.kill(1);
    cluster.start(1);
    assert_eq!(cluster.leader().await, 1);
    assert_eq!(cluster.get(api, "/kv/k").await.unwrap().status, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_restarts_without_its_data_gets_a_copy_from_the_leader() {
    let mut cluster = Cluster::without_elections(3, &[]).await;
    let leader = cluster.leader().await;
    let replica = cluster.others(leader)[0];
    let body = serde_json::json!({"key": "k", "value": "v"});
    let written = cluster
        .post(cluster.members[&leader].api, "/kv", body)
        .await;
    assert_eq!(written.unwrap().status, 200);
    let has_key = async |cluster: &Cluster| {
        let (_, body) = cluster.probe(replica, "/health/detailed").await?;
        (body["keys"] == 1).then_some(())
    };
    eventually("the replica has the key", async || has_key(&cluster).await).await;
    cluster.kill(replica);
    std::fs::remove_dir_all(cluster.data(replica)).unwrap();
    cluster.start(replica);
    eventually("the replica has the key again", async || {
        has_key(&cluster).await
    })
    .await;
}
