//! Which replicas a service uses: by their position in the log, and by the service's own test.

use std::sync::Arc;

use lb_config::{ReplicaTest, RolePage};

use super::*;
use crate::RoleReport;

impl TestAgent {
    fn report(&mut self, number: u8, response: Response, change: impl FnOnce(&mut RoleReport)) {
        let mut event = checked(self.now, number, response);
        if let Event::Checked { report, .. } = &mut event {
            change(report.role.as_mut().unwrap());
        }
        self.handle(event);
    }
}

#[test]
fn the_lag_is_the_distance_to_the_position_of_the_last_leader() {
    let mut config = write_and_read();
    limit_lag(&mut config);
    let mut test_agent = TestAgent::with_leader(config);
    let at = |position| move |role: &mut RoleReport| role.position = Some(position);
    test_agent.report(1, Leader(Some(5)), at(1000));
    test_agent.report(2, Replica(Some(5)), at(1005));
    test_agent.report(3, Replica(Some(5)), at(899));
    let servers = &test_agent.agent.status(test_agent.now).pools[0].servers;
    assert_eq!([servers[1].lag, servers[2].lag], [Some(0), Some(101)]);
    assert_eq!(test_agent.targets(READ), [2]);
    test_agent.fail(1, Refused);
    test_agent.report(3, Replica(Some(5)), at(899));
    assert_eq!(test_agent.targets(READ), [2]);
    test_agent.report(3, Replica(Some(5)), at(900));
    assert_eq!(test_agent.targets(READ), [2, 3]);
}

#[test]
fn a_service_only_uses_the_replicas_that_pass_its_test() {
    const SYNC: u16 = 8082;
    let test = Arc::new(ReplicaTest::Page(RolePage::new("/sync")));
    let sync = Service {
        replica: Some(Arc::clone(&test)),
        ..service("sync", SYNC, Route::ReplicasFirst)
    };
    let services = [
        service("write", WRITE, Route::Leader),
        service("read", READ, Route::Replicas),
        sync,
    ];
    let mut test_agent = TestAgent::with_leader(config(&services));
    assert_eq!(test_agent.targets(SYNC), [1]);
    test_agent.report(3, Replica(Some(5)), |role| role.passed_tests.push(test));
    assert_eq!(
        (test_agent.targets(SYNC), test_agent.targets(READ)),
        (vec![3], vec![2, 3])
    );
    let why = explanations(&test_agent.agent.status(test_agent.now).pools[0].servers[1]).join("\n");
    assert!(
        why.contains("sync: gets no new connections: it does not pass"),
        "{why}"
    );
    test_agent.check(3, Replica(Some(5)));
    assert_eq!(test_agent.targets(SYNC), [1]);
}

#[test]
fn connections_to_a_replica_survive_a_restart_and_fewer_failed_tests_than_fall() {
    let test = Arc::new(ReplicaTest::Page(RolePage::new("/sync")));
    let sync = Service {
        replica: Some(Arc::clone(&test)),
        on_change: ConnectionAction::Reset,
        ..service("read", READ, Route::Replicas)
    };
    let config = config(&[service("write", WRITE, Route::Leader), sync]);
    let mut first_agent = TestAgent::with_leader(config.clone());
    first_agent.report(3, Replica(Some(5)), |role| role.passed_tests.push(test));
    let mut test_agent = TestAgent::adopting(config, first_agent.agent.installed().clone());
    assert_eq!(test_agent.targets(READ), [3]);
    for _ in 1..pool().check.fall {
        assert_eq!(reset_targets(&test_agent.check(3, Replica(Some(5)))), []);
        assert_eq!(test_agent.targets(READ), [0; 0]);
    }
    let resets = reset_targets(&test_agent.check(3, Replica(Some(5))));
    assert_eq!(resets, [test_agent.id(READ, 3)]);
}

#[test]
fn a_last_resort_keeps_its_sessions_and_only_gets_new_ones_alone() {
    let mut test = TestAgent::with_leader(write_and_read());
    let mut event = checked(test.now, 3, Replica(Some(5)));
    if let Event::Checked { report, .. } = &mut event {
        report.outcome = crate::Outcome::LastResort;
    }
    assert_eq!(reset_targets(&test.handle(event)), []);
    assert_eq!(test.targets(READ), [2]);
    test.fail(2, Refused);
    assert_eq!(test.targets(READ), [3]);
}

#[test]
fn replicas_forward_writes_if_no_election_brings_a_leader() {
    let mut test = TestAgent::with_leader(config(&[service("write", WRITE, Route::LeaderFirst)]));
    test.fail(1, Refused);
    assert!(test.targets(WRITE).is_empty());
    test.now += Duration::from_secs(5);
    test.check(2, Replica(Some(5)));
    assert_eq!(test.targets(WRITE), [2, 3]);
    assert_eq!(reset_targets(&test.check(2, Leader(Some(6)))), []);
    assert_eq!(test.writer(), Some(2));
}

/// Returns an agent whose writers have stayed on n1 after a transfer of the lead to n2.
fn after_a_transfer(on_down: Option<ConnectionAction>) -> TestAgent {
    let mut test = TestAgent::with_leader(config(&[Service {
        on_down,
        ..service("write", WRITE, Route::LeaderFirst)
    }]));
    assert_eq!(transfer(&mut test, 1, 2, 6), []);
    test
}

/// Returns the targets that are reset.
fn transfer(test: &mut TestAgent, from: u8, to: u8, term: u64) -> Vec<TargetId> {
    test.now += INTERVAL;
    let mut actions = test.check(from, Replica(Some(term)));
    actions.extend(test.check(to, Leader(Some(term))));
    assert_eq!(test.writer(), Some(to));
    test.now += INTERVAL;
    reset_targets(&actions)
}

#[test]
fn writers_leave_a_former_leader_when_its_successor_fails() {
    let mut test = after_a_transfer(None);
    let [n1, n2] = [1, 2].map(|number| test.id(WRITE, number));
    assert_eq!(reset_targets(&test.check(2, Refused)), []);
    assert_eq!(reset_targets(&test.fail(2, Refused)), [n1]);
    assert_eq!(test.writer(), None);
    // The failure does not count against the connections of a later leader.
    assert_eq!(reset_targets(&test.check(3, Leader(Some(7)))), [n2]);
    assert_eq!(transfer(&mut test, 3, 1, 8), []);

    for is_replaced_first in [false, true] {
        let mut test = after_a_transfer(None);
        let elect = |test: &mut TestAgent| test.check(3, Leader(Some(7)));
        let fail = |test: &mut TestAgent| test.fail(2, Timeout);
        let mut steps = [fail, elect];
        steps.rotate_left(is_replaced_first.into());
        let resets = steps.map(|step| reset_targets(&step(&mut test)));
        assert_eq!(resets, [vec![], vec![n1, n2]], "{is_replaced_first}");
    }
}

#[test]
fn writers_stay_on_a_former_leader_while_no_leader_fails() {
    let mut test = after_a_transfer(None);
    let [n1, n2] = [1, 2].map(|number| test.id(WRITE, number));
    assert_eq!(transfer(&mut test, 2, 3, 7), []);
    assert_eq!(reset_targets(&test.fail(2, Refused)), []);
    let finished = test.wait(crate::durations::FAILURE_TIME);
    assert_eq!(reset_targets(&finished), [n2]);

    let mut test = after_a_transfer(Some(ConnectionAction::Keep));
    assert!(!reset_targets(&test.fail(2, Refused)).contains(&n1));
}

#[test]
fn a_withdrawn_replica_is_in_maintenance_until_it_fails() {
    use lb_api::ServerState::{Down, Maint, Up};
    let mut test = TestAgent::with_leader(clusters::config_with(lb_config::Evidence::Lock));
    let state = |test: &TestAgent| test.agent.status(test.now).pools[0].servers[1].state;
    for (is_withdrawn, expected) in [(true, Maint), (false, Down), (true, Maint)] {
        for _ in 0..5 {
            test.answer(2, NoRole(Some(5)), |report| {
                report.role.as_mut().unwrap().is_withdrawn = is_withdrawn;
            });
            test.wait(INTERVAL);
            test.check(1, Leader(Some(5)));
            test.check(3, Replica(Some(5)));
        }
        assert_eq!((state(&test), test.targets(READ)), (expected, vec![3]));
        assert_eq!(test.concerns().contains("n2"), expected == Down);
    }
    test.check(2, Refused);
    assert_eq!(state(&test), Down);
    (0..3).for_each(|_| drop(test.check(2, Replica(Some(5)))));
    assert_eq!(state(&test), Up);
}
