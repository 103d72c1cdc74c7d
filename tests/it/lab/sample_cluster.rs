//! Tests the sample Raft cluster without a balancer.

use std::collections::BTreeMap;
use std::time::Instant;

use lb_tests::cluster::{RaftCluster, Role, api_address};
use lb_tests::lab::{Lab, Spec};
use lb_tests::privileged;
use lb_tests::traffic::connections::count_answers;
use lb_tests::traffic::writes::{Plan, WriteStream};
use lb_tests::wait::wait_until;

use crate::fixture::WAIT_TIMEOUT;

fn start_cluster() -> (RaftCluster, Lab) {
    let lab = Lab::new(&Spec::for_test(3).steady_cluster()).unwrap();
    let cluster = RaftCluster::start(&lab).unwrap();
    (cluster, lab)
}

#[test]
fn one_node_leads_and_each_node_reports_its_own_id() {
    privileged!();
    let (cluster, lab) = start_cluster();
    let leader = cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
    let roles = cluster.roles();
    assert_eq!(roles[&leader], Role::Leader);
    assert_eq!(
        roles
            .values()
            .filter(|role| **role == Role::Replica)
            .count(),
        2
    );
    for id in cluster.ids() {
        let answers = count_answers(lab.client(), api_address(id), 20, 4);
        assert_eq!(answers.by_node, BTreeMap::from([(id as u64, 20)]));
        assert_eq!(answers.failures, BTreeMap::new());
    }
}

#[test]
fn acknowledged_writes_survive_the_kill_of_every_node_at_once() {
    privileged!();
    let (mut cluster, lab) = start_cluster();
    let leader = cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
    let stream = WriteStream::start(lab.client(), api_address(leader), &Plan::steady("k"));
    assert!(stream.wait_for_more(21, WAIT_TIMEOUT), "too few writes");
    for id in cluster.ids() {
        cluster.kill(id).unwrap();
    }
    let report = stream.stop();
    assert!(report.acknowledged().count() > 20, "{report:?}");
    for id in cluster.ids() {
        cluster.start_node(id).unwrap();
    }
    let leader = cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
    let lost = report.lost(lab.client(), api_address(leader)).unwrap();
    assert_eq!(lost, Vec::<String>::new());
}

#[test]
fn an_isolated_leader_stops_claiming_to_lead_and_another_node_does() {
    privileged!();
    let (cluster, lab) = start_cluster();
    let old_leader = cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
    lab.isolate(old_leader).unwrap();
    let isolated_at = Instant::now();
    let new_leader = cluster
        .wait_for_leader(Some(old_leader), WAIT_TIMEOUT)
        .unwrap();
    println!(
        "n{new_leader} is the leader {:?} after n{old_leader} was isolated",
        isolated_at.elapsed()
    );
    assert!(wait_until(WAIT_TIMEOUT, || {
        cluster.roles()[&old_leader] == Role::Unknown
    }));
    lab.end_isolation(old_leader).unwrap();
    assert!(wait_until(WAIT_TIMEOUT, || cluster.roles()[&old_leader]
        == Role::Replica));
}

#[test]
fn a_stopped_leader_is_replaced() {
    privileged!();
    let (mut cluster, _lab) = start_cluster();
    let old_leader = cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
    cluster.suspend(old_leader).unwrap();
    let new_leader = cluster
        .wait_for_leader(Some(old_leader), WAIT_TIMEOUT)
        .unwrap();
    assert_eq!(cluster.roles()[&old_leader], Role::NoAnswer);
    cluster.resume(old_leader).unwrap();
    assert!(wait_until(WAIT_TIMEOUT, || cluster.roles()[&old_leader]
        == Role::Replica));
    // The previous leader may be elected again.
    assert!(wait_until(WAIT_TIMEOUT, || cluster.leader().is_some()));
    assert_ne!(new_leader, old_leader);
}
