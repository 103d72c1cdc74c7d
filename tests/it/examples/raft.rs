//! The example `examples/raft`: the sample cluster.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lb_simulator::servers::System;
use lb_tests::http::Connection;
use lb_tests::privileged;
use serde_json::json;

use super::Dialect;
use super::dialect::{IdleSession, idle_http_session};
use super::failover::Example;
use super::servers::NodeFailure;

const TIMEOUT: Duration = Duration::from_secs(3);

struct Raft;

impl Dialect for Raft {
    const EXAMPLE: &'static str = "raft";
    const REQUIREMENTS: &'static [&'static str] = &[];
    const PORT: u16 = 8081;
    const SERVICES: [u16; 2] = [8080, 8081];
    const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

    fn write(&self, target: SocketAddr, key: &str, value: &str) -> Result<usize> {
        let body = json!({ "key": key, "value": value });
        let answer = Connection::open(target, TIMEOUT)?.request("POST", "/kv", Some(&body))?;
        ensure!(answer.status == 200, "status {}", answer.status);
        let node = answer.header("x-raft-node").context("no node ID")?;
        Ok(node.parse()?)
    }

    fn read(&self, target: SocketAddr, key: &str) -> Result<(usize, Option<String>)> {
        let path = format!("/kv/{key}?consistency=eventual");
        let answer = Connection::open(target, TIMEOUT)?.request("GET", &path, None)?;
        ensure!(
            [200, 404].contains(&answer.status),
            "status {}",
            answer.status
        );
        let node = answer
            .header("x-raft-node")
            .context("no node ID")?
            .parse()?;
        Ok((node, answer.json()["value"].as_str().map(str::to_owned)))
    }

    fn session(&self, target: SocketAddr, limit: Duration) -> Result<IdleSession> {
        let mut connection = Connection::open(target, limit)?;
        connection.request("GET", "/whoami", None)?;
        Ok(idle_http_session(connection))
    }
}

mod lab {
    use super::*;

    #[test]
    fn writes_follow_the_leader_of_the_sample_cluster_and_reads_its_replicas() {
        privileged!();
        let Some(mut example) = Example::start(Raft, |_| {}) else {
            return;
        };
        example.expect_models(System::RaftNode);
        example.expect_no_lag();
        example.expect_discovery();
        example.expect_detection("raft-node", &[], 3);
        for failure in [NodeFailure::Kill, NodeFailure::Power] {
            let term = example.expect_term();
            let failed_node = example.fail_primary(failure);
            example.expect_term_after(term);
            example.restart_as_replica(failed_node);
        }
        example.finish();
    }
}
