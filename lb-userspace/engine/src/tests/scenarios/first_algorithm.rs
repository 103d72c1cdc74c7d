//! Services that use one server at a time: `algorithm = "first"`.

use super::*;

/// Response of a healthy server.
const PASSED: Response = Replica(Some(5));

fn one_at_a_time(failback: bool, on_change: ConnectionAction) -> Config {
    config(&[Service {
        algorithm: Algorithm::First,
        failback,
        on_change,
        ..service("read", READ, Route::Any)
    }])
}

#[test]
fn a_server_is_not_used_until_all_earlier_servers_have_been_checked() {
    let mut test_agent = TestAgent::new(one_at_a_time(true, ConnectionAction::Keep));
    test_agent.check(2, PASSED);
    assert_eq!(test_agent.targets(READ), [0; 0]);
    test_agent.check(1, Refused);
    assert_eq!(test_agent.targets(READ), [2]);
}

#[test]
fn the_next_server_takes_over_until_the_first_one_is_back() {
    let mut test_agent = TestAgent::new(one_at_a_time(true, ConnectionAction::Reset));
    test_agent.check(1, PASSED);
    assert_eq!(test_agent.targets(READ), [1]);
    test_agent.check(2, PASSED);
    test_agent.check(3, PASSED);
    assert_eq!(test_agent.targets(READ), [1]);
    let first = test_agent.id(READ, 1);
    assert_eq!(reset_targets(&test_agent.fail(1, Refused)), [first]);
    assert_eq!(test_agent.targets(READ), [2]);
    let second = test_agent.id(READ, 2);
    test_agent.check(1, PASSED);
    let failback_actions = test_agent.check(1, PASSED);
    assert_eq!(test_agent.targets(READ), [1]);
    assert_eq!(
        reset_targets(&failback_actions),
        [second],
        "otherwise, two servers would get writes"
    );
}

#[test]
fn without_failback_the_current_server_stays_also_after_a_restart() {
    let config = one_at_a_time(false, ConnectionAction::Reset);
    let mut test_agent = TestAgent::new(config.clone());
    test_agent.check(1, Refused);
    test_agent.check(2, PASSED);
    assert_eq!(test_agent.targets(READ), [2]);
    test_agent.check(1, PASSED);
    assert_eq!(reset_targets(&test_agent.check(1, PASSED)), []);
    assert_eq!(test_agent.targets(READ), [2]);
    let mut restarted = TestAgent::adopting(config, test_agent.agent.installed().clone());
    for server in [1, 3, 2] {
        restarted.check(server, PASSED);
        assert_eq!(restarted.targets(READ), [2]);
    }
    restarted.fail(2, Refused);
    assert_eq!(restarted.targets(READ), [1]);
}

#[test]
fn a_lost_route_resets_no_connections() {
    let mut test_agent = TestAgent::new(one_at_a_time(true, ConnectionAction::Reset));
    test_agent.check(2, Refused);
    test_agent.check(3, Refused);
    test_agent.check(1, PASSED);
    assert_eq!(test_agent.targets(READ), [1]);
    let route_loss_actions = test_agent.handle(Event::RouteChanged {
        server: server_address(1).ip(),
        route: Err("it is unplugged".to_owned()),
    });
    assert_eq!(reset_targets(&route_loss_actions), []);
    assert_eq!(test_agent.targets(READ), [0; 0]);
}

fn hear(test_agent: &mut TestAgent, decided: Option<u8>, down: &[u8]) -> Vec<Action> {
    let choices = crate::PeerChoices {
        decided: decided.map(server_address),
        down: down.iter().copied().map(server_address).collect(),
    };
    let choices = BTreeMap::from([("read".into(), choices)]);
    test_agent.agent.set_peer_choices(choices);
    test_agent.agent.handle_all(test_agent.now, [])
}

#[test]
fn a_balancer_uses_the_server_of_the_deciding_balancer_or_none() {
    let mut test_agent = TestAgent::new(one_at_a_time(false, ConnectionAction::Reset));
    test_agent.check(1, PASSED);
    test_agent.check(2, PASSED);
    let first = test_agent.id(READ, 1);
    assert_eq!(reset_targets(&hear(&mut test_agent, Some(2), &[])), [first]);
    assert_eq!(test_agent.targets(READ), [2]);
    let choices = test_agent.agent.first_choices();
    assert_eq!(choices["read"].server, server_address(2));
    test_agent.fail(2, Refused);
    assert_eq!(test_agent.targets(READ), [0; 0]);
    hear(&mut test_agent, None, &[]);
    assert_eq!(test_agent.targets(READ), [1]);
}

#[test]
fn a_failback_waits_for_all_balancers_but_their_failed_checks_move_nothing() {
    let mut test_agent = TestAgent::new(one_at_a_time(true, ConnectionAction::Reset));
    test_agent.check(1, Refused);
    test_agent.check(2, PASSED);
    hear(&mut test_agent, None, &[1]);
    test_agent.check(1, PASSED);
    test_agent.check(1, PASSED);
    assert_eq!(test_agent.targets(READ), [2]);
    hear(&mut test_agent, None, &[]);
    assert_eq!(test_agent.targets(READ), [1]);
    assert_eq!(hear(&mut test_agent, None, &[1]), []);
}

#[test]
fn without_failback_the_current_server_stays_after_a_pause() {
    let config = one_at_a_time(false, ConnectionAction::Reset);
    let mut test_agent = TestAgent::new(config.clone());
    for (server, response) in [(1, Refused), (2, PASSED), (1, PASSED), (1, PASSED)] {
        test_agent.check(server, response);
    }
    let mut paused = config.clone();
    paused.services.get_mut("read").unwrap().pause = Some(lb_config::Pause {
        is_handover: false,
        until: test_agent.now + DRAIN,
        reset_at: None,
    });
    for (config, targets) in [(paused, &[][..]), (config, &[2])] {
        let config = Box::new(config);
        test_agent.handle(Event::Configured { config });
        test_agent.check(3, PASSED);
        assert_eq!(test_agent.targets(READ), targets);
        let choices = test_agent.agent.first_choices();
        assert_eq!(choices["read"].server, server_address(2));
    }
}

#[test]
fn sessions_move_from_a_server_that_has_failed_here_but_not_only_for_another_balancer() {
    for has_failed in [true, false] {
        let mut config = one_at_a_time(false, ConnectionAction::Move);
        config.services.get_mut("read").unwrap().on_down = Some(ConnectionAction::Keep);
        let mut test_agent = TestAgent::new(config);
        test_agent.check(1, PASSED);
        test_agent.check(2, PASSED);
        let first = test_agent.id(READ, 1);
        if has_failed {
            test_agent.fail(1, Timeout);
        }
        let mut actions = hear(&mut test_agent, Some(2), &[]);
        for _ in 0..60 {
            actions.extend(test_agent.wait(Duration::from_secs(1)));
            actions.extend(test_agent.check(1, PASSED));
            actions.extend(test_agent.check(2, PASSED));
        }
        assert_eq!(test_agent.targets(READ), [2]);
        assert_eq!(reset_targets(&actions).contains(&first), has_failed);
    }
}
