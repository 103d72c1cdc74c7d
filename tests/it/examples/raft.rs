//! The example `examples/raft`: the sample cluster.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lb_simulator::servers::System;
use lb_tests::balancer::{Balancer, unit};
use lb_tests::cluster::{RaftCluster, api_address};
use lb_tests::http::Connection;
use lb_tests::lab::{Lab, Spec, address};
use lb_tests::wait::wait_for;
use lb_tests::{binaries, privileged};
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

    #[test]
    fn a_raft_url_serves_through_a_crash_and_a_partition() {
        privileged!();
        let lab = Lab::new(&Spec::for_test(3)).unwrap();
        let mut cluster = RaftCluster::start(&lab).unwrap();
        cluster.wait_until_settled(Raft::WAIT_TIMEOUT).unwrap();
        // `Balancer` passes a file to `lb run`, so here it only prepares the directories.
        let balancer = Balancer::on_host(&lab, lab.balancer(), "url", "").unwrap();
        let mut command = Command::new(binaries::find("lb").unwrap());
        let nodes = [1, 2, 3].map(|id| api_address(id).to_string());
        command.args(["run", &format!("raft://{}", nodes.join(","))]);
        command.arg("--bpffs").arg(lab.bpffs().join("url"));
        command
            .arg("--run-dir")
            .arg(lab.run_directory().join("url"));
        unit::restrict(&mut command).unwrap();
        let mut agent = lab.balancer().spawn(command, balancer.log()).unwrap();
        let expect_writer = |lost: Option<usize>| {
            let write = || Raft.write((address::BALANCER, 5000).into(), "k", "v").ok();
            let node = || {
                lab.nat_client()
                    .enter(write)
                    .filter(|&node| Some(node) != lost)
            };
            wait_for(3 * Raft::WAIT_TIMEOUT, node)
                .unwrap_or_else(|| panic!("{}", balancer.output()))
        };
        let first = expect_writer(None);
        cluster.kill(first).unwrap();
        let second = expect_writer(Some(first));
        cluster.start_node(first).unwrap();
        lab.isolate(second).unwrap();
        expect_writer(Some(second));
        let services = balancer.stats().unwrap().services;
        assert!(services.iter().map(|it| it.connections).sum::<u64>() >= 3);
        assert!(agent.terminate(Raft::WAIT_TIMEOUT).unwrap().success());
    }
}
