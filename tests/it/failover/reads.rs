//! Reads from the available replicas, or from the leader if there is no replica.

use std::collections::BTreeMap;
use std::net::SocketAddrV4;

use lb_tests::balancer::READ_SERVICE;
use lb_tests::deployment::Deployment;
use lb_tests::lab::{Spec, address};
use lb_tests::privileged;
use lb_tests::traffic::connections::{Answers, count_answers};

use super::WAIT_TIMEOUT;
use super::trial::name;

/// Number of connections to find out which nodes answer. The probability to miss a replica is
/// 2^-100.
const CONNECTIONS: usize = 100;

#[test]
fn a_failed_replica_gets_no_reads_until_it_recovers() {
    privileged!();
    let mut it = Deployment::start(&Spec::for_test(3)).unwrap();
    let leader = it.cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
    let replicas: Vec<usize> = it.cluster.ids().filter(|&id| id != leader).collect();
    let [one, other] = replicas[..] else {
        unreachable!("three nodes");
    };
    expect_read_nodes(&mut it, &[one, other]);

    it.cluster.kill(one).unwrap();
    expect_read_nodes(&mut it, &[other]);
    it.cluster.start_node(one).unwrap();
    expect_read_nodes(&mut it, &[one, other]);

    // The node's kernel still accepts connections.
    it.cluster.suspend(other).unwrap();
    expect_read_nodes(&mut it, &[one]);
    it.cluster.resume(other).unwrap();
    expect_read_nodes(&mut it, &[one, other]);

    // The node answers, but does not know a leader any more.
    it.lab.isolate(one).unwrap();
    expect_read_nodes(&mut it, &[other]);
    it.lab.end_isolation(one).unwrap();
    expect_read_nodes(&mut it, &[one, other]);
    it.shut_down().unwrap();
}

#[test]
fn without_a_replica_reads_go_to_the_leader() {
    privileged!();
    let mut it = Deployment::start(&Spec::for_test(1)).unwrap();
    expect_read_nodes(&mut it, &[1]);
    let answers = count_answers(it.lab.client(), address::WRITE, 10, 2);
    assert_eq!(answers.by_node, BTreeMap::from([(1, 10)]));
    it.shut_down().unwrap();
}

/// Waits until `lb` uses exactly these nodes for reads. Then all reads must succeed, and each node
/// must get some.
fn expect_read_nodes(it: &mut Deployment, nodes: &[usize]) {
    let mut names: Vec<String> = nodes.iter().map(|&id| name(id)).collect();
    names.sort_unstable();
    it.balancer
        .wait_for_status(&format!("reads from {names:?}"), WAIT_TIMEOUT, |status| {
            let mut targets = status.targets(READ_SERVICE);
            targets.sort_unstable();
            targets == names
        })
        .unwrap();
    let answers = ask(it, address::READ);
    assert_eq!(answers.failures, BTreeMap::new());
    let mut expected: Vec<u64> = nodes.iter().map(|&id| id as u64).collect();
    expected.sort_unstable();
    assert!(answers.by_node.keys().eq(&expected), "{answers:?}");
}

fn ask(it: &Deployment, target: SocketAddrV4) -> Answers {
    count_answers(it.lab.client(), target, CONNECTIONS, 4)
}
