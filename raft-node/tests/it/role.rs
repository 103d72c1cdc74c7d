//! The reported role when nodes hang, lose their quorum or restart.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::cluster::{Cluster, DEADLINE, SLOW_ELECTIONS, eventually};

#[tokio::test(flavor = "multi_thread")]
async fn a_resumed_old_leader_does_not_report_the_leader_role() {
    let cluster = Cluster::of_three(&SLOW_ELECTIONS).await;
    for _ in 0..2 {
        let old_leader = cluster.leader().await;
        cluster.signal(old_leader, "STOP");
        let new_leader = cluster.leader_after(old_leader).await;
        let body = json!({"key": "k", "value": new_leader.to_string()});
        assert_eq!(
            cluster
                .post(cluster.members[&new_leader].api, "/kv", body)
                .await
                .unwrap()
                .status,
            200
        );
        cluster.signal(old_leader, "CONT");
        let resumed_at = Instant::now();
        let mut answers = 0;
        while answers < 20 || resumed_at.elapsed() < Duration::from_millis(400) {
            let (status, body) = cluster
                .probe(old_leader, "/primary")
                .await
                .expect("a continued node answers");
            assert_eq!(status, 503, "{answers} answers later: {body}");
            answers += 1;
        }
        cluster.replica_ready(old_leader).await;
        assert_eq!(cluster.leader().await, new_leader);
    }
}

/// In a larger cluster, another node could have a copy of the entry, and commit it later.
#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_a_new_leader_removes_from_the_log_has_an_unknown_outcome() {
    let mut cluster = Cluster::of_three(&["--write-timeout", "60s"]).await;
    let leader = cluster.leader().await;
    let followers = cluster.others(leader);
    followers.iter().for_each(|&id| cluster.kill(id));
    let last_log = async || {
        let (_, body) = cluster.probe(leader, "/health/detailed").await?;
        body["last_log"].as_u64()
    };
    let before = last_log().await;
    let (http, api) = (cluster.http.clone(), cluster.members[&leader].api);
    let write = tokio::spawn(async move {
        let (uri, body) = (format!("http://{api}/kv"), r#"{"key":"k","value":"v"}"#);
        (http.send(hyper::Method::POST, &uri, body.into(), 3 * DEADLINE)).await
    });
    eventually("the write is in the log", async || {
        (last_log().await > before).then_some(())
    })
    .await;

    cluster.signal(leader, "STOP");
    followers.iter().for_each(|&id| cluster.start(id));
    cluster.leader_after(leader).await;
    cluster.signal(leader, "CONT");
    let answer = crate::cluster::json(&write.await.unwrap().unwrap());
    assert_eq!(answer["error"], "outcome_unknown", "{answer}");
    assert!(answer.to_string().contains("lost the lead"), "{answer}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_a_quorum_loses_its_role_and_acknowledges_no_write() {
    let cluster = Cluster::of_three(&["--write-timeout", "600ms"]).await;
    let leader = cluster.leader().await;
    let followers = cluster.others(leader);
    for &follower in &followers {
        cluster.signal(follower, "STOP");
    }
    let reason = eventually("the node loses the leader role", async || {
        let (status, body) = cluster.probe(leader, "/primary").await?;
        (status == 503).then(|| body["reason"].as_str().unwrap_or_default().to_owned())
    })
    .await;
    assert!(reason.contains("quorum"), "{reason}");

    let api = cluster.members[&leader].api;
    let answer = cluster
        .post(api, "/kv", json!({"key": "k", "value": "v"}))
        .await
        .unwrap();
    assert_eq!(answer.status, 504);
    assert_eq!(crate::cluster::json(&answer)["error"], "outcome_unknown");
    for consistency in ["linearizable", "lease"] {
        let path = format!("/kv/k?consistency={consistency}");
        assert_eq!(
            cluster.get(api, &path).await.unwrap().status,
            503,
            "{consistency}"
        );
    }
    assert_eq!(
        cluster
            .get(api, "/kv/k?consistency=eventual")
            .await
            .unwrap()
            .status,
        404
    );

    for follower in followers {
        cluster.signal(follower, "CONT");
    }
    // The followers had no leader for a while, so any node may become leader now.
    let write = async || {
        let api = cluster.members[&cluster.leader_now().await?].api;
        let written = cluster
            .post(api, "/kv", json!({"key": "k", "value": "w"}))
            .await;
        written
            .is_ok_and(|answer| answer.status == 200)
            .then_some(())
    };
    eventually("writes succeed again", write).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_leader_without_peers_reports_no_role() {
    let mut cluster = Cluster::of_three(&[]).await;
    let leader = cluster.leader().await;
    for id in [1, 2, 3] {
        cluster.kill(id);
    }
    cluster.start(leader);
    let first = eventually("it answers", async || {
        cluster.probe(leader, "/primary").await
    })
    .await;
    assert_eq!(first.0, 503, "{}", first.1);
    let started = Instant::now();
    while started.elapsed() < Duration::from_millis(700) {
        for path in ["/primary", "/replica", "/ready"] {
            let (status, body) = cluster.probe(leader, path).await.unwrap();
            assert_eq!(status, 503, "{path}: {body}");
        }
        assert_eq!(cluster.probe(leader, "/live").await.unwrap().0, 200);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_reports_a_new_leader() {
    use http_body_util::BodyExt;
    use hyper_util::rt::TokioIo;

    let mut cluster = Cluster::of_three(&[]).await;
    let leader = cluster.leader().await;
    let watched_node = cluster.others(leader)[0];
    cluster.replica_ready(watched_node).await;
    let health = cluster.members[&watched_node].health;
    let connected_at = Instant::now();
    let stream = tokio::net::TcpStream::connect(health).await.unwrap();
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .unwrap();
    tokio::spawn(connection);
    let request = hyper::Request::get("/watch").header("host", health.to_string());
    let response = sender
        .send_request(request.body(String::new()).unwrap())
        .await
        .unwrap();
    assert_eq!(response.status(), 200);
    let mut body = response.into_body();
    let mut next_line = async || {
        let frame = tokio::time::timeout(DEADLINE, body.frame())
            .await
            .expect("another line");
        let data = frame.unwrap().unwrap().into_data().unwrap();
        serde_json::from_slice::<serde_json::Value>(&data).expect("one whole JSON object per line")
    };
    // The first line is sent at once. Lines without a change are sent once per second.
    let mut last_line = next_line().await;
    let started = Instant::now();
    loop {
        let current_line = next_line().await;
        let has_changed = ["role", "term", "leader", "members_index"]
            .iter()
            .any(|field| current_line[*field] != last_line[*field]);
        if !has_changed {
            assert!(
                connected_at.elapsed() > Duration::from_millis(500),
                "unexpected line without a change: {current_line}"
            );
            break;
        }
        assert!(started.elapsed() < DEADLINE, "the cluster does not settle");
        last_line = current_line;
    }
    assert_eq!(last_line["leader"], leader);
    cluster.kill(leader);
    let killed_at = Instant::now();
    loop {
        let current_line = next_line().await;
        if current_line["leader"]
            .as_u64()
            .is_some_and(|id| id != leader)
        {
            break;
        }
        assert!(killed_at.elapsed() < DEADLINE);
    }
}

mod endurance {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "takes long: cargo xtask test endurance"]
    async fn a_resumed_replica_does_not_depose_the_leader() {
        let cluster = Cluster::of_three(&SLOW_ELECTIONS).await;
        let leader = cluster.leader().await;
        let (_, before) = cluster.probe(leader, "/primary").await.unwrap();
        let replica = cluster.others(leader)[0];
        for _ in 0..2 {
            cluster.signal(replica, "STOP");
            // Longer than any election timeout: without pre-vote, the node would start an election as
            // soon as it resumes.
            tokio::time::sleep(Duration::from_millis(3500)).await;
            cluster.signal(replica, "CONT");
            cluster.replica_ready(replica).await;
        }
        let (status, after) = cluster.probe(leader, "/primary").await.unwrap();
        assert_eq!((status, &after["term"]), (200, &before["term"]));
    }
}
