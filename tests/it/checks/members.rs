//! A pool that discovers its servers from the cluster's member list.

use std::process::Command;
use std::time::Duration;

use lb_tests::balancer::{Balancer, Configuration, READ_SERVICE, Status, WRITE_SERVICE};
use lb_tests::cluster::{RaftCluster, Role, api_address, peer_argument};
use lb_tests::lab::{Lab, Spec, address};
use lb_tests::traffic::connections::count_answers;
use lb_tests::traffic::writes::{Plan, WriteStream};
use lb_tests::wait::{pause, wait_until};
use lb_tests::{binaries, privileged};

use crate::fixture::WAIT_TIMEOUT;

const DISCOVER: &str = r#"discover = { path = "/members", interval = "200ms", name = "n{/id}", address = "{/api}", check_address = "{/health}" }"#;

fn servers(status: &Status) -> Vec<String> {
    let servers = status.pools[0].servers.iter();
    let mut names: Vec<String> = servers.map(|server| server.name.clone()).collect();
    names.sort();
    names
}

fn wait_for(balancer: &mut Balancer, names: &[&str]) {
    let what = format!("waiting for {names:?}");
    let has_servers = |status: &Status| servers(status) == names;
    balancer
        .wait_for_status(&what, WAIT_TIMEOUT, has_servers)
        .unwrap();
}

/// Sends a command to node `node_id` of the cluster.
fn run_client_command(lab: &Lab, node_id: usize, arguments: [&str; 2]) {
    let mut command = Command::new(binaries::find("raft-node").unwrap());
    command.args([
        "client",
        "--endpoint",
        &format!("http://{}", api_address(node_id)),
    ]);
    command.args(arguments);
    let output = lab.client().enter(|| command.output()).unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// Waits until the pool consists of these nodes, and each node is a target for writes or for reads.
/// Then checks that clients reach each target for reads.
fn expect_members(lab: &Lab, balancer: &mut Balancer, ids: &[u64]) {
    let names: Vec<String> = ids.iter().map(|id| format!("n{id}")).collect();
    let all_are_targets = |status: &Status| {
        let mut targets = status.targets(READ_SERVICE);
        targets.extend(status.targets(WRITE_SERVICE));
        targets.sort_unstable();
        targets == names && servers(status) == names
    };
    let what = format!("waiting until {names:?} have targets");
    let status = balancer
        .wait_for_status(&what, WAIT_TIMEOUT, all_are_targets)
        .unwrap();
    let answers = count_answers(lab.client(), address::READ, 400, 4);
    assert!(answers.failures.is_empty(), "{answers:?}");
    let answered = answers.by_node.keys().map(|id| format!("n{id}"));
    let mut readers = status.targets(READ_SERVICE);
    readers.sort_unstable();
    assert_eq!(answered.collect::<Vec<_>>(), readers);
}

#[test]
fn nodes_that_leave_the_cluster_are_removed_from_the_pool() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(4).steady_cluster()).unwrap();
    let cluster = RaftCluster::start(&lab).unwrap();
    let leader = cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
    // The configuration only lists the leader.
    let mut configuration = Configuration::for_nodes(&lab);
    configuration
        .servers
        .retain(|server| server.name == format!("n{leader}"));
    configuration.pool = DISCOVER.to_owned();
    let mut balancer = Balancer::start(&lab, &configuration).unwrap();
    wait_for(&mut balancer, &["n1", "n2", "n3", "n4"]);
    balancer.wait_until_serving(WAIT_TIMEOUT).unwrap();

    let writes = WriteStream::start(lab.client(), address::WRITE, &Plan::steady("k"));
    let removed_node = (1..=4).find(|&id| id != leader).unwrap();
    run_client_command(&lab, leader, ["remove", &removed_node.to_string()]);
    let names: Vec<String> = (1..=4)
        .filter(|&id| id != removed_node)
        .map(|id| format!("n{id}"))
        .collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    wait_for(&mut balancer, &names);
    balancer.expect_log("its members are");

    // The next agent already knows the members when it starts.
    balancer.kill().unwrap();
    balancer.start_process().unwrap();
    let status = balancer.wait_for_status("waiting for an answer", WAIT_TIMEOUT, |_| true);
    assert_eq!(servers(&status.unwrap()), names);
    assert!(writes.wait_for_more(21, WAIT_TIMEOUT), "too few writes");
    let report = writes.stop();
    // The removed node does not follow a leader any more.
    let leader = cluster.wait_for_leader(None, WAIT_TIMEOUT).unwrap();
    let lost = report.lost(lab.client(), api_address(leader)).unwrap();
    assert_eq!(lost, Vec::<String>::new());
}

mod variants {
    use super::*;

    #[test]
    fn nodes_that_join_the_cluster_get_reads_until_they_leave() {
        privileged!();
        let lab = Lab::new(&Spec::for_test(5).steady_cluster()).unwrap();
        let mut cluster = RaftCluster::new(&lab).with_initial_members(3);
        for id in 1..=3 {
            cluster.start_node(id).unwrap();
        }
        let leader = cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
        let mut configuration = Configuration::for_nodes(&lab);
        configuration.servers.truncate(3);
        configuration.pool = DISCOVER.to_owned();
        let mut balancer = Balancer::start(&lab, &configuration).unwrap();
        expect_members(&lab, &mut balancer, &[1, 2, 3]);

        let writes = WriteStream::start(lab.client(), address::WRITE, &Plan::steady("k"));
        for id in [4, 5] {
            cluster.start_node(id).unwrap();
            let answers = || cluster.roles()[&id] != Role::NoAnswer;
            assert!(wait_until(WAIT_TIMEOUT, answers), "n{id} does not start");
        }
        // Running nodes are not used until they are members.
        pause(Duration::from_secs(1));
        expect_members(&lab, &mut balancer, &[1, 2, 3]);
        for id in [4, 5] {
            run_client_command(&lab, leader, ["add", &peer_argument(id)]);
        }
        expect_members(&lab, &mut balancer, &[1, 2, 3, 4, 5]);
        for id in [4, 5] {
            run_client_command(&lab, leader, ["remove", &id.to_string()]);
        }
        expect_members(&lab, &mut balancer, &[1, 2, 3]);

        let report = writes.stop();
        assert!(report.acknowledged().count() > 20, "{report:?}");
        let lost = report.lost(lab.client(), api_address(leader)).unwrap();
        assert_eq!(lost, Vec::<String>::new());
    }
}
