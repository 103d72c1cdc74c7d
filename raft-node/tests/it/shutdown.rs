//! Shutdown of a node.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::cluster::{Cluster, eventually};
use crate::writers::{Writers, check};

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_replica_is_not_ready_but_serves_while_it_drains() {
    let mut cluster = Cluster::without_elections(3, &["--drain", "5s"]).await;
    let leader = cluster.leader().await;
    let replica = cluster.others(leader)[0];
    cluster.replica_ready(replica).await;
    let signalled_at = Instant::now();
    cluster.signal(replica, "TERM");
    eventually("it is not ready", async || {
        (cluster.probe(replica, "/ready").await?.0 == 503).then_some(())
    })
    .await;
    let answer = cluster
        .get(cluster.members[&replica].api, "/kv/k")
        .await
        .unwrap();
    assert_eq!(
        answer.status, 404,
        "reads still work, and the key does not exist"
    );
    assert_eq!(cluster.probe(replica, "/live").await.unwrap().0, 200);
    assert_eq!(cluster.exit_status(replica).await.code(), Some(0));
    assert!(
        signalled_at.elapsed() >= Duration::from_secs(5),
        "the node stopped before the end of the drain time"
    );
    assert_eq!(cluster.leader().await, leader);
}

#[tokio::test(flavor = "multi_thread")]
async fn open_connections_do_not_delay_the_shutdown() {
    let mut cluster = Cluster::new(1, &["--drain", "0s"]);
    cluster.start_all();
    let leader = cluster.leader().await;
    let member = cluster.members[&leader].clone();
    // Open one connection that sends no data, and one for `/watch`.
    let _idle_connection = tokio::net::TcpStream::connect(member.api).await.unwrap();
    let uri = format!("http://{}/watch", member.health);
    let http_client = cluster.http.clone();
    let watch = tokio::spawn(async move {
        http_client
            .send(
                hyper::Method::GET,
                &uri,
                Default::default(),
                Duration::from_secs(20),
            )
            .await
    });
    assert_eq!(
        cluster
            .post(member.api, "/kv", json!({"key": "a", "value": "b"}))
            .await
            .unwrap()
            .status,
        200
    );
    cluster.signal(leader, "INT");
    assert_eq!(cluster.exit_status(leader).await.code(), Some(0));
    watch
        .await
        .unwrap()
        .expect("the response of /watch ends without an error");
}

mod endurance {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "takes long: cargo xtask test endurance"]
    async fn a_stopping_leader_loses_no_acknowledged_write() {
        let mut cluster = Cluster::without_elections(3, &["--drain", "5s"]).await;
        let writers = Writers::start(&cluster, 3);
        writers.wait_for_writes(50).await;
        let leader = cluster.leader().await;
        cluster.signal(leader, "TERM");
        let next_leader = cluster.leader_after(leader).await;
        assert!(
            cluster.probe(leader, "/live").await.is_some(),
            "the old leader stopped before node {next_leader} became leader"
        );
        assert_eq!(cluster.exit_status(leader).await.code(), Some(0));
        cluster.start(leader);
        cluster.replica_ready(leader).await;
        writers.wait_for_writes(50).await;
        check(&cluster, &writers.stop().await).await;
    }
}
