//! Tests servers that report different roles and terms: which server gets the writes, and what
//! `lb status` shows. These tests show that the parts are connected. The cases of the decision are
//! in the scenarios of `lb-engine`.

use std::time::Duration;

use lb_tests::balancer::{DataPath, Status, WRITE_SERVICE};
use lb_tests::fake::ReportedRole;
use lb_tests::lab::address;
use lb_tests::traffic::Failure;
use lb_tests::traffic::connections::request_node_id;
use lb_tests::traffic::leader_probe::LeaderProbe;
use lb_tests::wait::pause;

use super::trial::check_statuses;
use crate::fixture::{Site, test_each_data_path};

fn site(path: DataPath, roles: [ReportedRole; 3]) -> Site {
    // The tests wait for many changes, so the checks are more frequent than in other tests.
    let check = r#"interval = "100ms", timeout = "2s", rise = 1, fall = 10"#;
    Site::on(path)
        .roles(&roles)
        .start_with(|configuration| configuration.check = check.to_owned())
}

impl Site {
    /// Waits until `lb status` shows this node as the target for writes, and checks that clients
    /// reach it.
    fn expect_writer(&mut self, id: usize) {
        self.wait_for_status(&format!("n{id} gets the writes"), |status| {
            status.targets(WRITE_SERVICE) == [format!("n{id}")]
        });
        assert_eq!(self.node_at_write_vip(), Ok(id as u64));
    }

    /// Waits until there is no target for writes and `lb status` shows the reason.
    fn expect_no_writer(&mut self, reason: &str) {
        self.wait_for_status(
            &format!("no target for writes, because {reason:?}"),
            |status| status.targets(WRITE_SERVICE).is_empty() && problem(status).contains(reason),
        );
        let rejection = self.configuration.data_path.rejection();
        assert_eq!(self.node_at_write_vip(), Err(rejection));
    }

    fn node_at_write_vip(&self) -> Result<u64, Failure> {
        self.lab.client().enter(|| request_node_id(address::WRITE))
    }
}

fn problem(status: &Status) -> &str {
    status.pools[0].problem.as_deref().unwrap_or_default()
}

test_each_data_path!(
    a_term_that_goes_backwards_is_not_accepted,
    a_restarted_agent_does_not_select_the_old_leader
);

fn a_term_that_goes_backwards_is_not_accepted(path: DataPath) {
    let mut site = site(
        path,
        [
            ReportedRole::leader(6),
            ReportedRole::replica(6),
            ReportedRole::replica(6),
        ],
    );
    site.expect_writer(1);
    site.set_role(1, ReportedRole::leader(5));
    site.expect_no_writer(
        "n1 claims to lead in term 5, but the cluster has already reached term 6",
    );
    site.set_role(2, ReportedRole::leader(7));
    site.expect_writer(2);
    // The leader is also deposed if most replicas report a newer term.
    site.set_role(1, ReportedRole::replica(8));
    site.set_role(3, ReportedRole::replica(8));
    site.expect_no_writer(
        "n2 claims to lead in term 7, but the cluster has already reached term 8",
    );
    let accept = ["accept", "kv/n2"];
    let refused = site.balancer.lb(&accept).unwrap_err().to_string();
    assert!(refused.contains("is in a newer term"), "{refused}");
    // Alone, it looks like a restored leader, and only the operator knows which it is.
    site.set_role(1, ReportedRole::none());
    site.set_role(3, ReportedRole::none());
    site.expect_no_writer("for example after a restore: lb accept kv/n2");
    assert_eq!(site.balancer.lb(&accept).unwrap(), "kv/n2 leads, term 7\n");
    site.expect_writer(2);
}

fn a_restarted_agent_does_not_select_the_old_leader(path: DataPath) {
    // The old leader comes first in the configuration, so it is checked first.
    let mut site = site(
        path,
        [
            ReportedRole::leader(5),
            ReportedRole::leader(6),
            ReportedRole::replica(6),
        ],
    );
    site.expect_writer(2);
    let leader_probe = LeaderProbe::start(site.lab.client(), address::WRITE);
    let statuses = site.balancer.watch_status(Duration::from_millis(10));
    for _ in 0..3 {
        site.balancer.kill().unwrap();
        site.balancer.start_process().unwrap();
        site.wait_for_status("all servers checked", |status| {
            problem(status).contains("n1 claims to lead in term 5")
        });
    }
    site.expect_writer(2);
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

fn rapid_leader_changes_are_followed_in_order(path: DataPath) {
    let mut site = site(
        path,
        [
            ReportedRole::leader(1),
            ReportedRole::replica(1),
            ReportedRole::replica(1),
        ],
    );
    site.expect_writer(1);
    let leader_probe = LeaderProbe::start(site.lab.client(), address::WRITE);
    let statuses = site.balancer.watch_status(Duration::from_millis(10));
    let (mut leader, mut term) = (1, 1);
    for round in 0..30 {
        // Change the leader twice. Depending on the round, the old leader stops claiming to lead
        // immediately, or after a pause that is shorter or longer than the check interval.
        for _ in 0..2 {
            let next = leader % 3 + 1;
            term += 1;
            site.set_role(next, ReportedRole::leader(term));
            pause(Duration::from_millis(round % 7 * 15));
            site.set_role(leader, ReportedRole::replica(term));
            leader = next;
        }
        // Wait until `lb` has seen the change. If a server lost the role and got it back before
        // `lb` noticed, the probe would report a contradiction.
        site.wait_for_status("the latest term", |status| {
            status.pools[0].term == Some(term)
        });
    }
    site.expect_writer(leader);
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

mod variants {
    use super::*;

    test_each_data_path!(rapid_leader_changes_are_followed_in_order);
}
