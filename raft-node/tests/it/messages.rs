//! A node's reaction to the messages of a leader. The test takes the place of that leader.

use openraft::raft::AppendEntriesRequest;
use openraft::vote::RaftLeaderId;
use raft_node::cluster::{KvCluster, LogId, Vote};
use serde_json::{Value, json};

use crate::cluster::{Cluster, DEADLINE, eventually};

const COMMIT_INDEX: u64 = 100;

/// Starts node 1 with an empty log and without a cluster.
async fn empty_node() -> Cluster {
    let mut cluster = Cluster::new(1, &["--join", "--election-max", "60s"]);
    cluster.start(1);
    eventually("the node answers", async || cluster.probe(1, "/live").await).await;
    cluster
}

/// Sends node 1 a heartbeat of node 2, and returns the answer.
async fn send_heartbeat(cluster: &Cluster, term: u64, previous_index: Option<u64>) -> Value {
    let vote = Vote::new_committed(term, 2);
    let log_id = |index| LogId::new(vote.leader_id.to_committed(), index);
    let message = AppendEntriesRequest::<KvCluster> {
        vote,
        prev_log_id: previous_index.map(log_id),
        entries: Vec::new(),
        leader_commit: Some(log_id(COMMIT_INDEX)),
    };
    let uri = format!("http://{}/raft/1/append", cluster.members[&1].raft);
    let body = postcard::to_vec(&message).unwrap().into();
    let answer = cluster.http.send(hyper::Method::POST, &uri, body, DEADLINE);
    crate::cluster::json(&answer.await.unwrap())
}

/// An upgrade node by node needs this.
#[tokio::test(flavor = "multi_thread")]
async fn the_answers_to_a_leader_have_the_form_of_the_last_release() {
    let cluster = empty_node().await;
    assert_eq!(send_heartbeat(&cluster, 5, None).await, "Success");
    assert_eq!(send_heartbeat(&cluster, 5, Some(7)).await, "Conflict");
    let vote = json!({"leader_id": {"term": 5, "voted_for": 2}, "committed": true});
    let answer = send_heartbeat(&cluster, 4, None).await;
    assert_eq!(answer, json!({"HigherVote": vote}));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_without_the_committed_entries_reports_its_lag() {
    let cluster = empty_node().await;
    assert_eq!(cluster.probe(1, "/replica").await.unwrap().0, 503);
    send_heartbeat(&cluster, 5, Some(COMMIT_INDEX)).await;
    let body = eventually("the node is a replica", async || {
        let (status, body) = cluster.probe(1, "/replica").await?;
        (status == 200).then_some(body)
    })
    .await;
    assert_eq!(body["lag"], COMMIT_INDEX, "{body}");
    let path = format!("/replica?lag={}", COMMIT_INDEX - 1);
    assert_eq!(cluster.probe(1, &path).await.unwrap().0, 503);
}
