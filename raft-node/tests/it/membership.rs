//! Nodes are added and removed while the cluster serves requests.

use std::time::Duration;

use serde_json::{Value, json};

use crate::cluster::{BINARY, Cluster, eventually, json as body_of};
use crate::writers::{Writers, check};

fn voters(listing: &Value) -> Vec<u64> {
    let members = listing["members"].as_array().unwrap();
    members
        .iter()
        .filter(|member| member["voter"] == true)
        .map(|member| member["id"].as_u64().unwrap())
        .collect()
}

async fn listing(cluster: &Cluster, id: u64) -> Value {
    let api = cluster.members[&id].api;
    body_of(&cluster.get(api, "/members").await.unwrap())
}

/// Runs `raft-node client` with the node `node_id` as its endpoint. Returns its exit status and
/// output.
fn client(
    cluster: &Cluster,
    node_id: u64,
    arguments: &[&str],
) -> impl Future<Output = (i32, String)> + Send + 'static {
    let endpoint = format!("http://{}", cluster.members[&node_id].api);
    let mut command = tokio::process::Command::new(BINARY);
    command.args(["client", "--timeout", "30s", "--endpoint", &endpoint]);
    command.args(arguments);
    async move {
        let output = command.output().await.unwrap();
        let text = [output.stdout, output.stderr].concat();
        (
            output.status.code().unwrap(),
            String::from_utf8(text).unwrap(),
        )
    }
}

fn peer_argument(cluster: &Cluster, id: u64) -> String {
    let member = &cluster.members[&id];
    format!("{id}={},{},{}", member.raft, member.api, member.health)
}

/// Starts a node that is not in the cluster yet.
async fn join(cluster: &mut Cluster, id: u64) {
    cluster.prepare_node(id);
    cluster.start(id);
    let answers = async || cluster.probe(id, "/live").await;
    eventually("the new node answers", answers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_grows_from_three_to_five_and_shrinks_to_three_under_load() {
    let mut cluster = Cluster::of_three(&["--snapshot-every", "100"]).await;
    let writers = Writers::start(&cluster, 2);
    writers.wait_for_writes(150).await;
    for id in [4, 5] {
        join(&mut cluster, id).await;
        let (status, body) = cluster.probe(id, "/ready").await.unwrap();
        assert_eq!(status, 503, "the node is not a member yet: {body}");
        // Node 1 may not be the leader: the client is redirected.
        let (status, printed) = client(&cluster, 1, &["add", &peer_argument(&cluster, id)]).await;
        assert_eq!(status, 0, "{printed}");
        assert!(printed.contains(&format!("\n   {id}  voter")), "{printed}");
        cluster.replica_ready(id).await;
        writers.wait_for_writes(50).await;
    }
    let leader = cluster.leader().await;
    assert_eq!(voters(&listing(&cluster, leader).await), [1, 2, 3, 4, 5]);

    // Remove a follower, and then the leader, which has to transfer leadership first.
    let follower = cluster.others(leader)[0];
    for removed_node in [follower, leader] {
        let (status, printed) = client(
            &cluster,
            removed_node,
            &["remove", &removed_node.to_string()],
        )
        .await;
        assert_eq!(status, 0, "{printed}");
        assert!(
            !printed.contains(&format!("\n   {removed_node}  ")),
            "{printed}"
        );
        let reason = eventually("the node reports that it was removed", async || {
            let (status, body) = cluster.probe(removed_node, "/replica").await?;
            let reason = body["reason"].as_str()?.to_owned();
            (status == 503 && reason.contains("removed")).then_some(reason)
        })
        .await;
        assert_eq!(reason, "removed from the cluster");
        let api = cluster.members[&removed_node].api;
        for path in ["/kv/k", "/kv/k?consistency=eventual"] {
            let answer = cluster.get(api, path).await.unwrap();
            assert_eq!(
                (answer.status.as_u16(), &body_of(&answer)["error"]),
                (503, &json!("removed"))
            );
        }
        let write = json!({"key": "k", "value": "v"});
        let answer = cluster.post(api, "/kv", write).await.unwrap();
        assert_eq!(
            (answer.status.as_u16(), &body_of(&answer)["error"]),
            (503, &json!("removed"))
        );
        writers.wait_for_writes(50).await;
    }
    // After a restart, the node still reports that it was removed.
    cluster.kill(leader);
    cluster.start(leader);
    eventually("the node reports that it was removed", async || {
        let (_, body) = cluster.probe(leader, "/ready").await?;
        (body["reason"] == "removed from the cluster").then_some(())
    })
    .await;
    cluster.kill(leader);
    cluster.kill(follower);
    let remaining_voters: Vec<u64> = (1..=5)
        .filter(|id| ![leader, follower].contains(id))
        .collect();
    let current_leader = cluster.leader().await;
    assert_eq!(
        voters(&listing(&cluster, current_leader).await),
        remaining_voters
    );
    writers.wait_for_writes(50).await;
    check(&cluster, &writers.stop().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_member_list_includes_its_log_index() {
    let mut cluster = Cluster::of_three(&[]).await;
    let leader = cluster.leader().await;
    let replica = cluster.others(leader)[0];
    cluster.replica_ready(replica).await;
    let first_list = listing(&cluster, replica).await;
    assert_eq!(
        (
            &first_list["node"],
            &first_list["leader"],
            &first_list["changing"]
        ),
        (&json!(replica), &json!(leader), &json!(false))
    );
    let member = &first_list["members"][usize::try_from(leader).unwrap() - 1];
    let addresses = &cluster.members[&leader];
    assert_eq!(
        *member,
        json!({"id": leader, "raft": addresses.raft, "api": addresses.api, "health": addresses.health, "voter": true, "leader": true})
    );
    let (status, health_port_list) = cluster.probe(replica, "/members").await.unwrap();
    assert_eq!(
        (status, &health_port_list["members"]),
        (200, &first_list["members"])
    );

    join(&mut cluster, 4).await;
    let new_node_list = listing(&cluster, 4).await;
    assert_eq!(
        (&new_node_list["index"], &new_node_list["members"]),
        (&Value::Null, &json!([]))
    );
    let (status, printed) = client(
        &cluster,
        leader,
        &["add", "--learner", &peer_argument(&cluster, 4)],
    )
    .await;
    assert!(
        status == 0 && printed.contains("\n   4  learner"),
        "{printed}"
    );
    cluster.replica_ready(4).await;
    let index = |listing: &Value| listing["index"].as_u64();
    let newer_list = eventually("the replica has the new membership", async || {
        let current_list = listing(&cluster, replica).await;
        (index(&current_list) > index(&first_list)).then_some(current_list)
    })
    .await;
    assert_eq!(voters(&newer_list), [1, 2, 3]);
    assert_eq!(newer_list["members"][3]["voter"], false);
    assert!(newer_list["commit_index"].as_u64() >= index(&newer_list));
    let (_, report) = cluster.probe(replica, "/replica").await.unwrap();
    assert_eq!(report["members_index"], newer_list["index"]);
    // Add the learner again, now as a voter. Repeating this request changes nothing.
    for _ in 0..2 {
        let (status, printed) =
            client(&cluster, leader, &["add", &peer_argument(&cluster, 4)]).await;
        assert!(
            status == 0 && printed.contains("\n   4  voter"),
            "{printed}"
        );
    }
    assert_eq!(voters(&listing(&cluster, leader).await), [1, 2, 3, 4]);
    let (status, printed) = client(&cluster, replica, &["members"]).await;
    assert!(
        status == 0 && printed.starts_with(&format!("node {replica}: term ")),
        "{printed}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_changes_and_changes_without_a_quorum_are_rejected() {
    let mut cluster = Cluster::of_three(&[]).await;
    let leader = cluster.leader().await;
    let replica = cluster.others(leader)[0];
    let api = cluster.members[&leader].api;
    let answer = cluster.delete(api, "/members/77").await.unwrap();
    assert_eq!(
        (answer.status.as_u16(), voters(&body_of(&answer))),
        (200, vec![1, 2, 3])
    );
    let replica_api = cluster.members[&replica].api;
    let answer = cluster.delete(replica_api, "/members/77").await.unwrap();
    assert_eq!(
        (answer.status.as_u16(), &body_of(&answer)["leader"]["id"]),
        (503, &json!(leader))
    );
    let addresses = &cluster.members[&leader];
    let body = json!({"id": replica, "raft": addresses.raft, "api": addresses.api, "health": addresses.health});
    let answer = cluster.post(api, "/members", body).await.unwrap();
    assert_eq!(
        (answer.status.as_u16(), &body_of(&answer)["error"]),
        (409, &json!("other_addresses"))
    );

    cluster.kill(replica);
    let healthy_replica = cluster.others(leader)[0];
    tokio::time::sleep(Duration::from_millis(400)).await;
    let answer = cluster
        .delete(api, &format!("/members/{healthy_replica}"))
        .await
        .unwrap();
    assert_eq!(
        (answer.status.as_u16(), &body_of(&answer)["error"]),
        (409, &json!("no_quorum_left"))
    );
    let (status, printed) = client(&cluster, leader, &["remove", &replica.to_string()]).await;
    assert_eq!(status, 0, "a dead node can be removed: {printed}");
    assert_eq!(voters(&listing(&cluster, leader).await).len(), 2);
}

mod endurance {
    use super::*;

    /// Each round starts a membership change and kills the leader a few milliseconds later, each time
    /// at a later step of the change.
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "takes long: cargo xtask test endurance"]
    async fn a_change_survives_a_kill_of_the_leader() {
        let mut cluster = Cluster::of_three(&["--snapshot-every", "200"]).await;
        let writers = Writers::start(&cluster, 2);
        writers.wait_for_writes(50).await;
        join(&mut cluster, 4).await;
        // An odd number of rounds, so that node 4 is a member at the end.
        for round in 0..9u64 {
            let leader = cluster.leader().await;
            let followers = cluster.others(leader);
            let contacted_node = *followers.iter().find(|id| **id != 4).unwrap();
            let is_addition = round % 2 == 0;
            let new_peer = peer_argument(&cluster, 4);
            let arguments: &[&str] = if is_addition {
                &["add", &new_peer]
            } else {
                &["remove", "4"]
            };
            let change = tokio::spawn(client(&cluster, contacted_node, arguments));
            tokio::time::sleep(Duration::from_millis(4 + round * 4)).await;
            cluster.kill(leader);
            // The client sends the request again to the next leader.
            let (status, printed) = change.await.unwrap();
            assert_eq!(status, 0, "round {round}: {printed}");
            cluster.start(leader);
            let expected_voters: &[u64] = if is_addition {
                &[1, 2, 3, 4]
            } else {
                &[1, 2, 3]
            };
            eventually("the change is complete", async || {
                let current_list = listing(&cluster, cluster.leader_now().await?).await;
                (voters(&current_list) == expected_voters && current_list["changing"] == false)
                    .then_some(())
            })
            .await;
            writers.wait_for_writes(30).await;
        }
        check(&cluster, &writers.stop().await).await;
    }
}
