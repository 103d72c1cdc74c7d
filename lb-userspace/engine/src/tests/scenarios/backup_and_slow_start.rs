//! Backup servers and slow start.

use super::*;
use crate::{AdminState, AgentReport};

const MINUTE: Duration = Duration::from_secs(60);

/// Returns a write service and a read service with a modified pool.
fn config_with_pool(read: Route, edit: impl Fn(&mut lb_config::Pool)) -> Config {
    let mut config = config(&[
        service("write", WRITE, Route::Leader),
        service("read", READ, read),
    ]);
    config.pools.values_mut().for_each(edit);
    config
}

fn with_backup(read: Route) -> TestAgent {
    TestAgent::with_leader(config_with_pool(read, |pool| pool.servers[2].backup = true))
}

fn with_slow_start() -> TestAgent {
    TestAgent::with_leader(config_with_pool(Route::Any, |pool| {
        pool.slow_start = Some(MINUTE)
    }))
}

/// Advances the clock while all checks pass: n1 leads, and the others follow.
fn pass_checks_for(test_agent: &mut TestAgent, time: Duration) -> Vec<Action> {
    let end = test_agent.now + time;
    let mut actions = Vec::new();
    while test_agent.now < end {
        actions.extend(test_agent.check(1, Leader(Some(5))));
        actions.extend(test_agent.check(2, Replica(Some(5))));
        actions.extend(test_agent.check(3, Replica(Some(5))));
        actions.extend(test_agent.wait(INTERVAL));
    }
    actions
}

/// Returns the weights of n1, n2 and n3 in the read service.
fn weights(test_agent: &TestAgent) -> [u32; 3] {
    let targets = &test_agent.agent.installed().targets;
    [1, 2, 3].map(|number| targets[&test_agent.id(READ, number)].weight)
}

#[test]
fn a_backup_gets_connections_only_without_other_servers() {
    for (route, fallback_targets) in [(Route::Replicas, vec![3]), (Route::ReplicasFirst, vec![1])] {
        let mut test_agent = with_backup(route);
        assert_eq!(test_agent.targets(READ), [2], "{route}");
        test_agent.check(2, Refused);
        assert_eq!(test_agent.targets(READ), fallback_targets, "{route}");
        test_agent.check(2, Replica(Some(5)));
        test_agent.check(2, Replica(Some(5)));
        assert_eq!(test_agent.targets(READ), [2], "{route}");
    }
}

#[test]
fn on_change_applies_to_a_backup_when_other_servers_are_back() {
    for (on_change, expects_reset) in [
        (ConnectionAction::Keep, false),
        (ConnectionAction::Drain, false),
        (ConnectionAction::Reset, true),
    ] {
        let mut config = config_with_pool(Route::Replicas, |pool| pool.servers[2].backup = true);
        config.services.get_mut("read").unwrap().on_change = on_change;
        let mut test_agent = TestAgent::with_leader(config);
        test_agent.fail(2, Refused);
        let backup = test_agent.id(READ, 3);
        test_agent.check(2, Replica(Some(5)));
        let actions = test_agent.check(2, Replica(Some(5)));
        assert_eq!(
            reset_targets(&actions).contains(&backup),
            expects_reset,
            "{on_change}"
        );
    }
}

#[test]
fn a_backup_that_leads_gets_the_writes() {
    let mut test_agent = with_backup(Route::Replicas);
    test_agent.check(3, Leader(Some(6)));
    assert_eq!(test_agent.writer(), Some(3));
}

#[test]
fn slow_start_raises_the_weight_in_steps() {
    let mut test_agent = with_slow_start();
    assert_eq!(
        weights(&test_agent),
        [100; 3],
        "no slow start when the agent starts"
    );
    test_agent.fail(2, Refused);
    pass_checks_for(&mut test_agent, INTERVAL * 2);
    assert_eq!(weights(&test_agent), [100, 10, 100]);
    let actions = pass_checks_for(&mut test_agent, MINUTE / 2);
    assert_eq!(weights(&test_agent), [100, 60, 100]);
    assert_eq!(
        reset_targets(&actions),
        [],
        "a larger share resets no connections"
    );
    pass_checks_for(&mut test_agent, MINUTE / 2);
    assert_eq!(weights(&test_agent), [100; 3]);
}

#[test]
fn a_server_that_fails_again_restarts_slow_start() {
    let mut test_agent = with_slow_start();
    test_agent.fail(2, Refused);
    pass_checks_for(&mut test_agent, MINUTE / 2);
    test_agent.fail(2, Refused);
    pass_checks_for(&mut test_agent, INTERVAL * 2);
    assert_eq!(weights(&test_agent), [100, 10, 100]);
}

/// Takes n2 out of use with `state`, and makes it ready again. Returns the weights afterwards.
fn weights_after(state: AdminState) -> [u32; 3] {
    let mut test_agent = with_slow_start();
    for (admin, targets) in [(state, vec![1, 3]), (AdminState::Ready, vec![1, 2, 3])] {
        test_agent.handle(Event::AgentChecked {
            pool: "kv".into(),
            server: "n2".into(),
            report: Ok(AgentReport {
                admin: Some(admin),
                ..AgentReport::default()
            }),
        });
        assert_eq!(test_agent.targets(READ), targets, "{admin:?}");
    }
    weights(&test_agent)
}

#[test]
fn there_is_no_slow_start_after_a_drain() {
    assert_eq!(weights_after(AdminState::Drain), [100; 3]);
    assert_eq!(weights_after(AdminState::Maint), [100, 10, 100]);
}

#[test]
fn a_leader_has_no_slow_start() {
    let mut test_agent = with_slow_start();
    test_agent.check(2, Refused);
    test_agent.check(2, Leader(Some(6)));
    assert_eq!(test_agent.writer(), Some(2));
    assert_eq!(weights(&test_agent)[1], 100);
}
