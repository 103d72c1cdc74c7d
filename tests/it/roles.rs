//! Tests servers that report different roles and terms: which server gets the writes, and what
//! `lb status` shows.

use std::time::Duration;

use lb_tests::balancer::{Balancer, Configuration, READ_SERVICE, Status, WRITE_SERVICE};
use lb_tests::fake::{FakeNode, ReportedRole};
use lb_tests::lab::{Lab, Spec, address};
use lb_tests::privileged;
use lb_tests::traffic::Failure;
use lb_tests::traffic::connections::{count_answers, request_node_id};
use lb_tests::traffic::leader_probe::LeaderProbe;
use lb_tests::wait::{pause, wait_until};

use crate::failover::WAIT_TIMEOUT;
use crate::failover::trial::check_statuses;

/// Three fake servers and `lb`.
struct Stage {
    balancer: Balancer,
    nodes: Vec<Option<FakeNode>>,
    lab: Lab,
}

impl Stage {
    fn start(claims: [ReportedRole; 3]) -> Self {
        let lab = Lab::new(&Spec::for_test(3)).unwrap();
        let balancer = Balancer::start(&lab, &Configuration::for_nodes(&lab)).unwrap();
        let nodes = (1..)
            .zip(claims)
            .map(|(id, claim)| Some(start_node(&lab, id, claim)));
        Self {
            nodes: nodes.collect(),
            balancer,
            lab,
        }
    }

    fn set_claim(&self, id: usize, claim: ReportedRole) {
        self.nodes[id - 1]
            .as_ref()
            .expect("the node is running")
            .set_role(claim);
    }

    fn stop_node(&mut self, id: usize) {
        self.nodes[id - 1] = None;
    }

    fn start_node(&mut self, id: usize, claim: ReportedRole) {
        self.nodes[id - 1] = Some(start_node(&self.lab, id, claim));
    }

    fn wait_for(&mut self, what: &str, condition: impl FnMut(&Status) -> bool) {
        let found = self.balancer.wait_for_status(what, WAIT_TIMEOUT, condition);
        found.unwrap();
    }

    /// Waits until `lb status` shows this node as the target for writes, and checks that clients
    /// reach it.
    fn expect_writer(&mut self, id: usize) {
        self.wait_for(&format!("n{id} gets the writes"), |status| {
            status.targets(WRITE_SERVICE) == [format!("n{id}")]
        });
        assert_eq!(self.node_at_write_vip(), Ok(id as u64));
    }

    /// Waits until there is no target for writes and `lb status` shows the reason.
    fn expect_no_writer(&mut self, reason: &str) {
        self.wait_for(
            &format!("no target for writes, because {reason:?}"),
            |status| status.targets(WRITE_SERVICE).is_empty() && problem(status).contains(reason),
        );
        assert_eq!(self.node_at_write_vip(), Err(Failure::Refused));
    }

    fn node_at_write_vip(&self) -> Result<u64, Failure> {
        self.lab.client().enter(|| request_node_id(address::WRITE))
    }

    fn expect_read_nodes(&mut self, nodes: &[u64]) {
        let names: Vec<String> = nodes.iter().map(|id| format!("n{id}")).collect();
        self.wait_for(&format!("reads from {names:?}"), |status| {
            let mut targets = status.targets(READ_SERVICE);
            targets.sort_unstable();
            targets == names
        });
        let answers = count_answers(self.lab.client(), address::READ, 100, 4);
        assert!(answers.failures.is_empty(), "{answers:?}");
        assert!(answers.by_node.keys().eq(nodes), "{answers:?}");
    }
}

fn start_node(lab: &Lab, id: usize, claim: ReportedRole) -> FakeNode {
    FakeNode::start(lab.node(id), id as u64, address::node(id), claim).unwrap()
}

fn problem(status: &Status) -> &str {
    status.pools[0].problem.as_deref().unwrap_or_default()
}

#[test]
fn the_leader_with_the_higher_term_gets_the_writes() {
    privileged!();
    let mut stage = Stage::start([
        ReportedRole::leader(5),
        ReportedRole::leader(6),
        ReportedRole::replica(6),
    ]);
    stage.expect_writer(2);
    stage.wait_for("the reason", |status| {
        problem(status)
            .contains("n1 claims to lead in term 5, but the cluster has already reached term 6")
    });
    stage.set_claim(1, ReportedRole::leader(7));
    stage.expect_writer(1);
    stage.set_claim(2, ReportedRole::replica(7));
    stage.wait_for("no problem", |status| problem(status).is_empty());
    stage.expect_writer(1);
}

#[test]
fn two_leaders_with_the_same_term_get_no_writes() {
    privileged!();
    let mut stage = Stage::start([
        ReportedRole::leader(5),
        ReportedRole::leader(5),
        ReportedRole::replica(5),
    ]);
    stage.expect_no_writer("n1 and n2 claim to lead in term 5: no writer");
    stage.set_claim(1, ReportedRole::replica(5));
    stage.expect_writer(2);
    // A second leader can also appear during normal operation.
    stage.set_claim(3, ReportedRole::leader(5));
    stage.expect_no_writer("n2 and n3 claim to lead in term 5: no writer");
    stage.set_claim(3, ReportedRole::leader(6));
    stage.expect_writer(3);
}

#[test]
fn a_leader_without_a_term_is_replaced_by_one_with_a_term() {
    privileged!();
    let leader_without_term = ReportedRole::leader_without_term();
    let mut stage = Stage::start([
        leader_without_term,
        ReportedRole::none(),
        ReportedRole::none(),
    ]);
    stage.expect_writer(1);
    stage.set_claim(2, leader_without_term);
    stage.expect_no_writer("n1 and n2 claim to lead without a term: no writer");
    stage.set_claim(3, ReportedRole::leader(1));
    stage.expect_writer(3);
    stage.set_claim(3, ReportedRole::none());
    stage.expect_no_writer(
        "n1 claims to lead without a term, but the cluster has already reached term 1",
    );
}

#[test]
fn a_term_that_goes_backwards_is_not_accepted() {
    privileged!();
    let mut stage = Stage::start([
        ReportedRole::leader(6),
        ReportedRole::replica(6),
        ReportedRole::replica(6),
    ]);
    stage.expect_writer(1);
    stage.set_claim(1, ReportedRole::leader(5));
    stage.expect_no_writer(
        "n1 claims to lead in term 5, but the cluster has already reached term 6",
    );
    stage.set_claim(1, ReportedRole::none());
    stage.set_claim(2, ReportedRole::leader(5));
    stage.expect_no_writer(
        "n2 claims to lead in term 5, but the cluster has already reached term 6",
    );
    // The leader is also deposed if a replica reports a newer term.
    stage.set_claim(2, ReportedRole::leader(7));
    stage.expect_writer(2);
    stage.set_claim(3, ReportedRole::replica(8));
    stage.expect_no_writer(
        "n2 claims to lead in term 7, but the cluster has already reached term 8",
    );
    let accept = ["accept", "kv/n2"];
    let refused = stage.balancer.lb(&accept).unwrap_err().to_string();
    assert!(refused.contains("n3 is in a newer term"), "{refused}");
    // The message suggests the command that is needed after a cluster was reinitialized.
    stage.set_claim(3, ReportedRole::replica(7));
    stage.expect_no_writer(
        "only if the cluster was reinitialized, for example by pg_upgrade: lb accept kv/n2",
    );
    assert_eq!(stage.balancer.lb(&accept).unwrap(), "kv/n2 leads, term 7\n");
    stage.expect_writer(2);
    stage.set_claim(2, ReportedRole::leader(6));
    stage.expect_no_writer(
        "n2 claims to lead in term 6, but the cluster has already reached term 7",
    );
    // A restarted agent does not remember the terms that the previous agent has seen.
    stage.set_claim(3, ReportedRole::replica(6));
    assert!(stage.balancer.terminate().unwrap().success());
    stage.balancer.start_process().unwrap();
    stage.expect_writer(2);
}

#[test]
fn a_leader_that_omits_its_term_once_keeps_its_clients() {
    privileged!();
    let mut stage = Stage::start([
        ReportedRole::leader(5),
        ReportedRole::replica(5),
        ReportedRole::replica(5),
    ]);
    stage.expect_writer(1);
    let log_length = stage.balancer.output().len();
    stage.set_claim(1, ReportedRole::leader_without_term());
    stage.wait_for("a leader without a term", |status| {
        let n1 = &status.pools[0].servers[0];
        n1.role == "leader" && n1.term.is_none()
    });
    assert_eq!(stage.node_at_write_vip(), Ok(1));
    stage.set_claim(1, ReportedRole::leader(5));
    stage.wait_for("a leader with its term", |status| {
        status.pools[0].servers[0].term == Some(5)
    });
    let new_log = &stage.balancer.output()[log_length..];
    assert!(!new_log.contains("leads"), "{new_log}");
    stage.set_claim(2, ReportedRole::leader(6));
    stage.expect_writer(2);
}

#[test]
fn a_restarted_agent_does_not_select_the_old_leader() {
    privileged!();
    // The old leader comes first in the configuration, so it is checked first.
    let mut stage = Stage::start([
        ReportedRole::leader(5),
        ReportedRole::leader(6),
        ReportedRole::replica(6),
    ]);
    stage.expect_writer(2);
    let leader_probe = LeaderProbe::start(stage.lab.client(), address::WRITE);
    let statuses = stage.balancer.watch_status(Duration::from_millis(10));
    for _ in 0..3 {
        stage.balancer.kill().unwrap();
        stage.balancer.start_process().unwrap();
        stage.wait_for("all servers checked", |status| {
            problem(status).contains("n1 claims to lead in term 5")
        });
    }
    stage.expect_writer(2);
    let probe_results = leader_probe.stop();
    let contradictions: Vec<String> = probe_results
        .contradictions()
        .iter()
        .map(ToString::to_string)
        .collect();
    assert!(
        contradictions.is_empty(),
        "{} wrong responses: {:?}",
        contradictions.len(),
        contradictions.first()
    );
    check_statuses(&statuses.stop());
}

#[test]
fn rapid_leader_changes_are_followed_in_order() {
    privileged!();
    let mut stage = Stage::start([
        ReportedRole::leader(1),
        ReportedRole::replica(1),
        ReportedRole::replica(1),
    ]);
    stage.expect_writer(1);
    let leader_probe = LeaderProbe::start(stage.lab.client(), address::WRITE);
    let statuses = stage.balancer.watch_status(Duration::from_millis(10));
    let (mut leader, mut term) = (1, 1);
    for round in 0..30 {
        // Change the leader twice. Depending on the round, the old leader stops claiming to lead
        // immediately, or after a pause that is shorter or longer than the check interval.
        for _ in 0..2 {
            let next = leader % 3 + 1;
            term += 1;
            stage.set_claim(next, ReportedRole::leader(term));
            pause(Duration::from_millis(round % 7 * 15));
            stage.set_claim(leader, ReportedRole::replica(term));
            leader = next;
        }
        // Wait until `lb` has seen the change. If a server lost the role and got it back before
        // `lb` noticed, the probe would report a contradiction.
        stage.wait_for("the latest term", |status| {
            status.pools[0].term == Some(term)
        });
    }
    stage.expect_writer(leader);
    let probe_results = leader_probe.stop();
    let contradictions: Vec<String> = probe_results
        .contradictions()
        .iter()
        .map(ToString::to_string)
        .collect();
    assert!(
        contradictions.is_empty(),
        "{} wrong responses: {:?}",
        contradictions.len(),
        contradictions.first()
    );
    println!(
        "nodes that answered, one after the other: {:?}",
        probe_results.answering_nodes()
    );
    assert!(
        probe_results.answering_nodes().len() > 3,
        "too few leader changes were followed"
    );
    check_statuses(&statuses.stop());
}

#[test]
fn reads_only_go_to_the_leader_if_no_replica_is_up() {
    privileged!();
    let mut stage = Stage::start([
        ReportedRole::leader(5),
        ReportedRole::replica(5),
        ReportedRole::replica(5),
    ]);
    stage.expect_read_nodes(&[2, 3]);
    stage.stop_node(3);
    stage.expect_read_nodes(&[2]);
    stage.set_claim(2, ReportedRole::none());
    stage.expect_read_nodes(&[1]);
    stage.expect_writer(1);
    stage.start_node(3, ReportedRole::replica(5));
    stage.expect_read_nodes(&[3]);
    for id in 1..=3 {
        if id != 2 {
            stage.stop_node(id);
        }
    }
    stage.wait_for("no targets", |status| {
        [WRITE_SERVICE, READ_SERVICE]
            .iter()
            .all(|name| status.targets(name).is_empty())
    });
    let refused =
        || stage.lab.client().enter(|| request_node_id(address::READ)) == Err(Failure::Refused);
    assert!(wait_until(Duration::ZERO, refused));
}
