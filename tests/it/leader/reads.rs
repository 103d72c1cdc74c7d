//! Reads go to the available replicas, or to the leader if there is no replica.

use std::collections::BTreeMap;
use std::net::SocketAddrV4;

use lb_tests::balancer::{DataPath, READ_SERVICE};
use lb_tests::deployment::Deployment;
use lb_tests::lab::{Spec, address};
use lb_tests::traffic::connections::{Answers, count_answers};

use super::trial::name;
use crate::fixture::{WAIT_TIMEOUT, test_each_data_path};

/// Number of connections to find out which nodes answer. The probability of missing a replica is
/// 2^-100.
const CONNECTIONS: usize = 100;

test_each_data_path!(
    a_failed_replica_gets_no_reads_until_it_recovers,
    without_a_replica_reads_go_to_the_leader,
);

fn a_failed_replica_gets_no_reads_until_it_recovers(path: DataPath) {
    let mut deployment = Deployment::start_on(path, &Spec::for_test(3).steady_cluster()).unwrap();
    let leader = deployment.cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
    let replicas: Vec<usize> = deployment
        .cluster
        .ids()
        .filter(|&id| id != leader)
        .collect();
    let [first_replica, second_replica] = replicas[..] else {
        unreachable!("three nodes");
    };
    expect_read_nodes(&mut deployment, &[first_replica, second_replica]);

    deployment.cluster.kill(first_replica).unwrap();
    expect_read_nodes(&mut deployment, &[second_replica]);
    deployment.cluster.start_node(first_replica).unwrap();
    expect_read_nodes(&mut deployment, &[first_replica, second_replica]);

    // The node's kernel still accepts connections.
    deployment.cluster.suspend(second_replica).unwrap();
    expect_read_nodes(&mut deployment, &[first_replica]);
    deployment.cluster.resume(second_replica).unwrap();
    expect_read_nodes(&mut deployment, &[first_replica, second_replica]);

    // The node answers, but does not know a leader any more.
    deployment.lab.isolate(first_replica).unwrap();
    expect_read_nodes(&mut deployment, &[second_replica]);
    deployment.lab.end_isolation(first_replica).unwrap();
    expect_read_nodes(&mut deployment, &[first_replica, second_replica]);
    deployment.shut_down().unwrap();
}

fn without_a_replica_reads_go_to_the_leader(path: DataPath) {
    let mut deployment = Deployment::start_on(path, &Spec::for_test(1)).unwrap();
    expect_read_nodes(&mut deployment, &[1]);
    let answers = count_answers(deployment.lab.client(), address::WRITE, 10, 2);
    assert_eq!(answers.by_node, BTreeMap::from([(1, 10)]));
    deployment.shut_down().unwrap();
}

/// Waits until `lb` uses exactly these nodes for reads. Then all reads must succeed, and each node
/// must get some.
fn expect_read_nodes(deployment: &mut Deployment, nodes: &[usize]) {
    let mut names: Vec<String> = nodes.iter().map(|&id| name(id)).collect();
    names.sort_unstable();
    deployment
        .balancer
        .wait_for_status(&format!("reads from {names:?}"), WAIT_TIMEOUT, |status| {
            let mut targets = status.targets(READ_SERVICE);
            targets.sort_unstable();
            targets == names
        })
        .unwrap();
    let answers = ask(deployment, address::READ);
    assert_eq!(answers.failures, BTreeMap::new());
    let mut expected: Vec<u64> = nodes.iter().map(|&id| id as u64).collect();
    expected.sort_unstable();
    assert!(answers.by_node.keys().eq(&expected), "{answers:?}");
}

fn ask(deployment: &Deployment, target: SocketAddrV4) -> Answers {
    count_answers(deployment.lab.client(), target, CONNECTIONS, 4)
}
