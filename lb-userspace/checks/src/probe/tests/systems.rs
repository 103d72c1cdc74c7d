//! The checks of built-in systems, with answers that a healthy cluster does not give.

use serde_json::json;

use super::*;

fn pool_of(system: &str, server: SocketAddr) -> Pool {
    let text = format!(
        "hook = 'none'
        pool.p = {{ system = '{system}', server = '{server}' }}
        service.s = {{ listen = '127.0.0.1:1', pool = 'p', route = 'any' }}"
    );
    Config::parse(&text).unwrap().pools.remove("p").unwrap()
}

#[tokio::test]
async fn rqlite_keeps_its_state_during_a_long_write_but_not_if_it_hangs() {
    let writing = serve(|mut stream| async move {
        if request(&mut stream).await.unwrap().contains("/readyz") {
            stream
                .write_all(b"HTTP/1.1 401 X\r\nContent-Length: 0\r\n\r\n")
                .await
                .unwrap();
        }
        std::future::pending().await
    });
    let (frozen, _listener) = hanging_server().await;
    let outcome = async |server| check(&pool_of("rqlite", server)).await.outcome;
    let writing = writing.await;
    let outcomes = tokio::join!(outcome(writing), outcome(frozen));
    assert_eq!(outcomes, (Outcome::Busy, Outcome::AnswerTimeout));
}

#[tokio::test]
async fn a_candidate_of_consul_is_the_last_resort_and_deposes_no_leader() {
    const BODY: &str = r#"{"Stats": {"raft": {"state": "Candidate", "term": "9"}}}"#;
    let server = pages(
        &[("GET /v1/agent/self", "200 OK", "", BODY)],
        AfterAnswer::Close,
    )
    .await;
    let report = check(&pool_of("consul", server)).await;
    assert_eq!(
        (report.outcome, report.role.unwrap().term),
        (Outcome::LastResort, None)
    );
}

#[test]
fn a_follower_without_contact_to_a_leader_is_the_last_resort() {
    let recent = ["0s", "850µs", "52.3ms", "999ms", "1.5s", "9.999999s"];
    let long_ago = ["never", "10s", "12.3s", "1m0.5s", "26h3m2s"];
    for (system, key) in [("consul", "Stats"), ("nomad", "stats"), ("rqlite", "store")] {
        for (times, expected) in [
            (&recent[..], Outcome::Answered),
            (&long_ago, Outcome::LastResort),
        ] {
            for time in times {
                let page =
                    json!({ key: { "raft": { "state": "Follower", "last_contact": time } } });
                let outcome = outcome_of(&format!("system = '{system}'"), page);
                assert_eq!(outcome, expected, "{system}: {time}");
            }
        }
    }
}

#[test]
fn a_loopback_address_of_etcd_is_only_used_if_there_is_no_other() {
    let discover = pool_of("etcd", "192.0.2.1:2379".parse().unwrap())
        .discover
        .unwrap();
    let list = json!({ "members": [
        { "name": "a", "clientURLs": ["http://127.0.0.1:2379", "http://localhost:2379", "https://a:2379"] },
        { "name": "b", "clientURLs": ["http://127.0.0.1:2379"] },
    ] });
    let entries = discover.parse_entries(&list, 2379).unwrap().into_iter();
    let hosts: Vec<_> = entries.map(|entry| entry.unwrap().address.host()).collect();
    assert_eq!(hosts, ["a", "127.0.0.1"]);
}

/// A server with one answer, for its leader's path and for queries.
struct Says(serde_json::Value);

impl crate::probe::interpret::Answers for Says {
    fn page(&self, path: &str) -> (u16, serde_json::Value) {
        (if path == "/primary" { 200 } else { 503 }, self.results())
    }

    fn results(&self) -> serde_json::Value {
        self.0.clone()
    }
}

fn outcome_of(keys: &str, answer: serde_json::Value) -> Outcome {
    report_of(keys, answer).outcome
}

fn report_of(keys: &str, answer: serde_json::Value) -> lb_engine::CheckReport {
    let text = format!(
        "hook = 'none'
        pool.p = {{ {keys}, server = '192.0.2.1' }}
        service.s = {{ listen = '127.0.0.1:1', pool = 'p', route = 'any' }}"
    );
    let pool = &Config::parse(&text).unwrap().pools["p"];
    let interpreter = crate::probe::interpret::Interpreter::new(pool, &pool.servers[0]);
    interpreter.check(&Says(answer), std::time::Instant::now())
}

#[test]
fn a_leader_of_patroni_fails_while_it_rejects_logins() {
    for (answer, passes) in [
        (json!({ "role": "primary", "state": "stopping" }), false),
        (json!({ "role": "primary", "state": "restarting" }), false),
        (
            json!({ "role": "primary", "state": "restarting", "xlog": {} }),
            true,
        ),
        (
            json!({ "role": "primary", "replication": [{ "state": "stopping" }] }),
            true,
        ),
    ] {
        assert_eq!(
            outcome_of("system = 'patroni'", answer.clone()).passed(),
            passes,
            "{answer}"
        );
    }
}

#[test]
fn a_desynced_galera_node_stays_up_with_any_method_of_state_transfer() {
    let answer =
        json!({ "wsrep_local_state_comment": "Donor/Desynced", "wsrep_sst_method": "rsync" });
    assert_eq!(
        outcome_of("system = 'galera', login.user = 'lb'", answer),
        Outcome::LastResort
    );
}

#[test]
fn a_paused_patroni_is_in_maintenance() {
    for (answer, is_in_maintenance) in [
        (json!({ "role": "primary", "pause": true }), true),
        (json!({ "role": "primary" }), false),
    ] {
        let report = report_of("system = 'patroni'", answer);
        assert_eq!(report.role.unwrap().is_in_maintenance, is_in_maintenance);
    }
}

#[test]
fn a_patroni_that_refuses_reads_can_still_run_as_a_replica() {
    for (role, state, expected) in [
        ("replica", "running", true),
        ("replica", "starting", false),
        ("primary", "running", false),
    ] {
        let report = report_of(
            "system = 'patroni'",
            json!({ "role": role, "state": state }),
        );
        assert_eq!(
            report.role.unwrap().runs_as_replica,
            expected,
            "{role}, {state}"
        );
    }
}

#[test]
fn only_a_working_replica_with_the_tag_noloadbalance_is_withdrawn() {
    for (state, replication, tags, expected) in [
        (
            "running",
            "replication_state",
            json!({ "noloadbalance": true }),
            true,
        ),
        (
            "running",
            "replication_state",
            json!({ "nofailover": true }),
            false,
        ),
        ("running", "other", json!({ "noloadbalance": true }), false),
        (
            "stopped",
            "replication_state",
            json!({ "noloadbalance": true }),
            false,
        ),
    ] {
        let answer = json!({
            "role": "replica", "state": state, replication: "streaming", "tags": tags,
            "patroni": { "version": "4.1.0" },
        });
        let report = report_of("system = 'patroni'", answer.clone());
        assert_eq!(report.role.unwrap().is_withdrawn, expected, "{answer}");
    }
}

#[test]
fn only_a_patroni_that_can_report_its_replication_is_disconnected() {
    for (role, version, state, is_disconnected) in [
        ("replica", "3.0.4", None, true),
        ("replica", "4.1.0", None, true),
        ("replica", "3.0.2", None, false),
        ("replica", "2.1.7", None, false),
        ("replica", "4.1.0", Some("streaming"), false),
        ("replica", "4.1.0", Some("in archive recovery"), false),
        ("primary", "4.1.0", None, false),
    ] {
        let mut answer =
            json!({ "role": role, "server_version": 170_002, "patroni": { "version": version } });
        if let Some(state) = state {
            answer["replication_state"] = state.into();
        }
        let report = report_of("system = 'patroni'", answer.clone());
        assert_eq!(
            report.role.unwrap().is_disconnected,
            is_disconnected,
            "{answer}"
        );
    }
}
