//! The example `examples/etcd`.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lb_simulator::servers::{Role, System, Word};
use lb_tests::http::{self, Connection};
use lb_tests::lab::{Process, address};
use lb_tests::privileged;
use lb_tests::wait::{pause, wait_until};
use serde_json::{Value, json};

use super::Dialect;
use super::dialect::{IdleSession, idle_http_session};
use super::failover::{Example, READ, WRITE};
use super::models::expect_model;
use super::servers::{NodeFailure, target_nodes};

const TIMEOUT: Duration = Duration::from_secs(3);
const PORT: u16 = 2379;
/// The port of the service that routes each request.
const HTTP_PORT: u16 = 8080;

/// Maps the member IDs to nodes. etcd selects these IDs itself, so the test asks each node for its
/// ID. The IDs do not change.
#[derive(Default)]
struct Etcd(Mutex<Vec<(String, usize)>>);

impl Etcd {
    /// Returns the node with the member ID in the response.
    fn node_of(&self, answer: &Value) -> Result<usize> {
        let member = answer["header"]["member_id"].as_str();
        let member = member.context("the response has no member ID")?;
        let mut known = self.0.lock().expect("the lock is not poisoned");
        if known.is_empty() {
            for id in 1..=3 {
                let status = status((address::node(id), PORT).into())?;
                let member = status["header"]["member_id"]
                    .as_str()
                    .context("no member ID")?;
                known.push((member.to_owned(), id));
            }
        }
        let node = known
            .iter()
            .find(|(known_member, _)| known_member == member);
        Ok(node.context("unknown member ID")?.1)
    }
}

impl Dialect for Etcd {
    const EXAMPLE: &'static str = "etcd";
    const REQUIREMENTS: &'static [&'static str] = &["etcd", "etcdctl"];
    const PORT: u16 = PORT;
    const SERVICES: [u16; 2] = [2379, 2381];
    const COMMAND: Option<&'static str> = Some("etcdctl --endpoints 10.87.0.100:2379");
    const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

    // etcd expects keys and values in base64. The keys and values of the tests are already valid
    // base64.

    fn write(&self, target: SocketAddr, key: &str, value: &str) -> Result<usize> {
        let body = json!({ "key": key, "value": value });
        let answer = ask(target, "/v3/kv/put", &body)?;
        let node = self.node_of(&answer)?;
        // A follower accepts writes, too, and forwards them to the leader.
        let status = status((address::node(node), PORT).into())?;
        ensure!(
            status["leader"] == status["header"]["member_id"],
            "n{node} is a follower: {status}"
        );
        Ok(node)
    }

    fn read(&self, target: SocketAddr, key: &str) -> Result<(usize, Option<String>)> {
        let body = json!({ "key": key, "serializable": true });
        let answer = ask(target, "/v3/kv/range", &body)?;
        let value = answer["kvs"][0]["value"].as_str();
        Ok((self.node_of(&answer)?, value.map(str::to_owned)))
    }

    fn session(&self, target: SocketAddr, limit: Duration) -> Result<IdleSession> {
        let mut connection = Connection::open(target, limit)?;
        connection.request("GET", "/health", None)?;
        Ok(idle_http_session(connection))
    }
}

fn status(target: SocketAddr) -> Result<Value> {
    ask(target, "/v3/maintenance/status", &json!({}))
}

fn ask(target: SocketAddr, path: &str, body: &Value) -> Result<Value> {
    let answer = Connection::open(target, TIMEOUT)?.request("POST", path, Some(body))?;
    ensure!(answer.status == 200, "status {}", answer.status);
    Ok(answer.json())
}

#[test]
fn writes_follow_the_leader_of_etcd_and_reads_its_followers() {
    privileged!();
    let add_service = |toml: &mut String| {
        *toml += &format!(
            "[service.http]\nlisten = \"{}:{HTTP_PORT}\"\npool = \"etcd\"\nmode = \"http\"\n\
             route = \"leader-first\"\nreads = \"replicas-first\"\n",
            address::BALANCER
        );
    };
    let Some(mut example) = Example::start(Etcd::default(), add_service) else {
        return;
    };
    example.expect_models(System::Etcd);
    example.expect_no_lag();
    example.expect_discovery();
    example.expect_detection("etcd", &[], 3);
    check_etcdctl_at_one_port_in_transfers(&mut example);
    for failure in [NodeFailure::Kill, NodeFailure::Power] {
        let term = example.expect_term();
        let failed_node = example.fail_primary(failure);
        example.expect_term_after(term);
        example.restart_as_replica(failed_node);
    }
    check_that_a_learner_gets_no_reads_until_it_is_promoted(&mut example);
    // This is the last step, because the returning follower causes an election.
    check_writes_while_a_follower_is_disconnected(&mut example);
    example.finish();
}

/// `etcdctl` speaks gRPC. Each node leads once, so each stream is on a node that changes its role.
fn check_etcdctl_at_one_port_in_transfers(example: &mut Example<Etcd>) {
    const TTL: u64 = 3;
    let first_leader = example.write_until_success(Duration::ZERO);
    let client = example.lab.client().clone();
    let etcdctl = |target: SocketAddr, arguments: &str| {
        let mut command = Command::new("etcdctl");
        command.arg(format!("--endpoints={target}"));
        command.args(arguments.split(' '));
        command
    };
    let run_at = |target, arguments: &str| {
        let output = client.output(&mut etcdctl(target, arguments)).unwrap();
        assert!(output.status.success(), "{arguments}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let port = SocketAddr::from((address::BALANCER, HTTP_PORT));
    let run = |arguments: &str| run_at(port, arguments);
    let member_at = |target, arguments: &str| {
        let answer = run_at(target, &format!("{arguments} --write-out=json"));
        let answer: Value = serde_json::from_str(&answer).unwrap();
        answer["header"]["member_id"].as_u64().unwrap()
    };
    let node = |id| SocketAddr::from((address::node(id), PORT));
    let members = [1, 2, 3].map(|id| member_at(node(id), "get watched"));

    let start = |name: &str, arguments: &str| {
        let log = example.lab.run_directory().join(format!("{name}.log"));
        client.spawn(etcdctl(port, arguments), &log).unwrap()
    };
    let expect_output = |process: &Process, text: &str| {
        let found = wait_until(Etcd::WAIT_TIMEOUT, || process.output().contains(text));
        assert!(found, "no {text:?} in {:?}", process.output());
    };
    let granted = run(&format!("lease grant {TTL}"));
    let lease = granted.split(' ').nth(1).unwrap();
    let keep_alive = start("keep-alive", &format!("lease keep-alive {lease}"));
    run(&format!("put leased yes --lease={lease}"));
    let watch = start("watch", "watch watched --rev=1");
    let holder = start("holder", &format!("lock mutex --ttl={TTL}"));
    expect_output(&holder, "mutex/");
    let waiter = start("waiter", &format!("lock mutex --ttl={TTL}"));
    // etcdctl would open a stream again without a message, so the test counts them at the members.
    let started_streams = || {
        let count = |id| {
            let metrics = client.enter(|| http::get(node(id), "/metrics", TIMEOUT));
            let metrics = String::from_utf8(metrics.unwrap().body).unwrap();
            let lines = metrics.lines().filter(|line| {
                line.starts_with("grpc_server_started_total") && line.contains("bidi_stream")
            });
            let counts = lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u32>().unwrap());
            counts.sum::<u32>()
        };
        (1..=3).map(count).sum::<u32>()
    };
    // Three leases and two watches.
    let are_open = wait_until(Etcd::WAIT_TIMEOUT, || started_streams() == 5);
    assert!(are_open, "{} streams", started_streams());

    for round in 0..3 {
        let (old, new) = (
            (first_leader + round - 1) % 3 + 1,
            (first_leader + round) % 3 + 1,
        );
        run_at(node(old), &format!("move-leader {:x}", members[new - 1]));
        example.wait_for("the new leader and its followers", |status| {
            let readers = target_nodes(status, READ);
            target_nodes(status, WRITE) == [new] && readers.len() == 2 && !readers.contains(&new)
        });
        let leader = members[new - 1];
        assert_eq!(
            member_at(port, &format!("put watched round{round}")),
            leader
        );
        expect_output(&watch, &format!("round{round}"));
        let readers: BTreeSet<u64> = (0..4).map(|_| member_at(port, "get watched")).collect();
        assert!(
            readers.len() == 2 && !readers.contains(&leader),
            "{readers:?}"
        );
    }
    // A new leader extends each lease by its election timeout of one second.
    pause(Duration::from_secs(TTL + 2));
    assert_eq!(run("get leased --print-value-only"), "yes\n");
    assert_eq!(waiter.output(), "", "the lock has two holders");
    assert_eq!(started_streams(), 5, "{}", example.logs());
    // The holder cannot release the lock any more, so its lease expires.
    drop(holder);
    expect_output(&waiter, "mutex/");
    drop(keep_alive);
}

/// In etcd 3.4, a member that is disconnected from the others starts elections without a pre-vote,
/// so its term increases repeatedly. `lb` can still reach this member, and must keep sending writes
/// to the leader.
fn check_writes_while_a_follower_is_disconnected(example: &mut Example<Etcd>) {
    let leader = example.write_until_success(Duration::ZERO);
    let isolated = leader % 3 + 1;
    example.lab.isolate(isolated).unwrap();
    example.wait_for("reads only from the other follower", |status| {
        status.targets(READ).len() == 1
    });
    let model = Word {
        role: Role::None,
        upstream: None,
        ..Word::healthy(System::Etcd, isolated, leader, 1)
    };
    expect_model(&example.lab, &example.balancer, model);
    for _ in 0..50 {
        assert_eq!(
            example.write_until_success(Duration::ZERO),
            leader,
            "{}",
            example.logs()
        );
        pause(Duration::from_millis(60));
    }
    example.lab.end_isolation(isolated).unwrap();
    example.write_until_success(Etcd::WAIT_TIMEOUT);
    example.wait_for_all_nodes();
}

/// A learner follows the leader and rejects linearizable reads.
fn check_that_a_learner_gets_no_reads_until_it_is_promoted(example: &mut Example<Etcd>) {
    let leader = example.write_until_success(Duration::ZERO);
    let (learner, follower) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let node = |id| SocketAddr::from((address::node(id), PORT));
    let member_id = |id| {
        let status = status(node(id))?;
        let member = status["header"]["member_id"].as_str();
        anyhow::Ok(member.context("no member ID")?.to_owned())
    };
    // Remove the member and add it again as a learner. etcd rejects this until its members have
    // been connected for some seconds.
    let member = example.in_client(|_| member_id(learner)).unwrap();
    let member = json!({ "ID": member });
    let removed = wait_until(Etcd::WAIT_TIMEOUT, || {
        let answer = example.in_client(|_| ask(node(leader), "/v3/cluster/member/remove", &member));
        answer.is_ok()
    });
    assert!(removed, "{}", example.logs());
    example
        .servers
        .fail_node(&example.lab, learner, NodeFailure::Kill)
        .unwrap();
    let data = example.lab.data_directory().join(format!("n{learner}"));
    fs::remove_dir_all(data).unwrap();
    let peer = format!("http://{}:2380", address::node(learner));
    let member = json!({ "peerURLs": [peer], "isLearner": true });
    let joined = wait_until(Etcd::WAIT_TIMEOUT, || {
        let answer = example.in_client(|_| ask(node(leader), "/v3/cluster/member/add", &member));
        answer.is_ok()
    });
    assert!(joined, "{}", example.logs());
    let environment = [("ETCD_INITIAL_CLUSTER_STATE", "existing")];
    let started = example
        .servers
        .start_node_with(&example.lab, learner, &environment);
    started.unwrap();
    let is_learner = wait_until(Etcd::WAIT_TIMEOUT, || {
        let status = example.in_client(|_| status(node(learner)));
        status.is_ok_and(|status| status["isLearner"] == true && status["leader"].is_string())
    });
    assert!(is_learner, "{}", example.logs());
    // At the start, the member does not know that it is a learner.
    example.wait_for("reads only from the follower", |status| {
        target_nodes(status, READ) == [follower]
    });
    for _ in 0..20 {
        let status = example.balancer.status().unwrap();
        assert_eq!(target_nodes(&status, READ), [follower]);
        pause(Duration::from_millis(50));
    }
    let promoted = wait_until(Etcd::WAIT_TIMEOUT, || {
        let answer = example.in_client(|_| {
            let member = json!({ "ID": member_id(learner)? });
            ask(node(leader), "/v3/cluster/member/promote", &member)
        });
        answer.is_ok()
    });
    assert!(promoted, "{}", example.logs());
    example.wait_for_all_nodes();
}
