//! Paused services.

use lb_config::{Pause, RejectAction};

use super::*;

const PAUSE: Duration = Duration::from_secs(3);

/// Returns the configuration with a paused write service.
fn paused(now: Instant, reset_after: Option<Duration>) -> Config {
    let mut config = write_and_read();
    config.services.get_mut("write").unwrap().pause = Some(Pause {
        is_handover: false,
        until: now + PAUSE,
        reset_at: reset_after.map(|time| now + time),
    });
    config
}

/// Advances the clock, while all servers answer their checks. Returns the actions.
fn wait(test_agent: &mut TestAgent, time: Duration) -> Vec<Action> {
    let end = test_agent.now + time;
    let mut actions = Vec::new();
    while test_agent.now < end {
        actions.extend(test_agent.wait(INTERVAL.min(end - test_agent.now)));
        actions.extend(test_agent.check(1, Leader(Some(5))));
        actions.extend(test_agent.check(2, Replica(Some(5))));
        actions.extend(test_agent.check(3, Replica(Some(5))));
    }
    actions
}

fn notices(actions: &[Action]) -> Vec<String> {
    let notices = actions.iter().filter_map(|action| match action {
        Action::Notice(notice) => Some(notice.to_string()),
        _ => None,
    });
    notices.collect()
}

fn on_no_target(test_agent: &TestAgent) -> RejectAction {
    let services = &test_agent.agent.installed().services;
    services[&vip(WRITE)].settings.on_no_target
}

#[test]
fn new_connections_wait_and_open_ones_continue_until_the_timeout() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let config = paused(test_agent.now, None);
    let actions = test_agent.configure(config);
    assert_eq!(test_agent.writer(), None);
    assert_eq!(on_no_target(&test_agent), RejectAction::Drop);
    assert_eq!(test_agent.targets(READ), [2, 3]);
    assert_eq!(notices(&actions), ["service write is paused"]);

    let status = test_agent.agent.status(test_agent.now);
    let write = &status.services[1];
    assert_eq!(write.state, ServiceState::Paused);
    assert_eq!(write.resumes_in_ms, Some(3000));
    let why = &explanations(&status.pools[0].servers[0]);
    let expected = "service write: gets no new connections: the service is paused";
    assert!(why.iter().any(|why| why == expected), "{why:?}");

    let actions = wait(&mut test_agent, PAUSE - TICK);
    assert_eq!(
        (reset_targets(&actions), test_agent.writer()),
        (vec![], None)
    );
    let actions = wait(&mut test_agent, TICK);
    assert_eq!(test_agent.writer(), Some(1));
    assert_eq!(on_no_target(&test_agent), RejectAction::Reset);
    assert_eq!(
        notices(&actions),
        ["service write is serving after its pause"]
    );
}

#[test]
fn a_new_leader_during_a_pause_gets_the_waiting_connections() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let old = test_agent.id(WRITE, 1);
    let config = paused(test_agent.now, None);
    test_agent.configure(config);
    let actions = test_agent.check(2, Leader(Some(6)));
    assert_eq!(reset_targets(&actions), [old]);
    assert_eq!(test_agent.writer(), None);
    test_agent.configure(write_and_read());
    assert_eq!(test_agent.writer(), Some(2));
}

#[test]
fn a_service_without_a_leader_reports_this_after_its_pause() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let config = paused(test_agent.now, None);
    test_agent.configure(config);
    test_agent.check(1, Refused);
    let actions = test_agent.configure(write_and_read());
    assert_eq!(
        notices(&actions),
        ["service write has no server after its pause"]
    );
}

#[test]
fn a_drain_resets_open_connections_at_its_deadline() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let (id, time) = (test_agent.id(WRITE, 1), PAUSE / 3);
    let config = paused(test_agent.now, Some(time));
    assert_eq!(reset_targets(&test_agent.configure(config)), []);
    assert_eq!(reset_targets(&wait(&mut test_agent, time - TICK)), []);
    assert_eq!(reset_targets(&wait(&mut test_agent, TICK)), [id]);
    wait(&mut test_agent, PAUSE - time);
    assert_eq!(test_agent.writer(), Some(1));
}

#[test]
fn the_earlier_deadline_of_a_pause_and_a_drained_server_counts() {
    let time = PAUSE / 3;
    for (of_pause, of_server) in [(time, 100 * time), (2 * time, time)] {
        let mut test_agent = TestAgent::with_leader(write_and_read());
        let id = test_agent.id(WRITE, 1);
        let mut config = paused(test_agent.now, Some(of_pause));
        drain_server(&mut config, 1, test_agent.now, of_server);
        assert_eq!(reset_targets(&test_agent.configure(config)), []);
        assert_eq!(reset_targets(&wait(&mut test_agent, time - TICK)), []);
        assert_eq!(reset_targets(&wait(&mut test_agent, TICK)), [id]);
    }
}

/// Each reset makes the balancers send their connections again, so it would repeat without end.
#[test]
fn replicated_connections_are_refused_after_the_deadline_of_a_drain() {
    let time = PAUSE / 3;
    for is_pause in [true, false] {
        let mut test_agent = TestAgent::with_leader(write_and_read());
        let id = test_agent.id(WRITE, 1);
        let is_accepted = |test_agent: &mut TestAgent| {
            let (_, description) = test_agent
                .agent
                .describe_targets()
                .find(|(found, _)| *found == id)
                .unwrap();
            test_agent.agent.expect_connections(&[description])[0].is_ok()
        };
        let mut config = write_and_read();
        if is_pause {
            config = paused(test_agent.now, Some(time));
        } else {
            drain_server(&mut config, 1, test_agent.now, time);
        }
        test_agent.configure(config);
        assert!(is_accepted(&mut test_agent));
        assert_eq!(reset_targets(&wait(&mut test_agent, time)), [id]);

        assert!(!is_accepted(&mut test_agent));
        assert_eq!(reset_targets(&wait(&mut test_agent, TICK)), []);

        test_agent.configure(write_and_read());
        assert!(is_accepted(&mut test_agent));
    }
}

#[test]
fn a_restart_during_a_pause_does_not_reset_the_connections_to_the_leader() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let config = paused(test_agent.now, None);
    test_agent.configure(config.clone());
    let installed = test_agent.agent.installed().clone();
    let leader = test_agent.id(WRITE, 1);
    let (_, first) = Agent::new(config.clone(), installed.clone(), Instant::now());
    assert!(!reset_targets(&first).contains(&leader), "{first:?}");
    assert_eq!(notices(&first), Vec::<String>::new());
    let mut test_agent = TestAgent::adopting(config, installed);
    for (number, response) in [
        (1, Leader(Some(5))),
        (2, Replica(Some(5))),
        (3, Replica(Some(5))),
    ] {
        let actions = test_agent.check(number, response);
        assert!(!reset_targets(&actions).contains(&leader), "n{number}");
    }
    assert_eq!(test_agent.writer(), None);
    wait(&mut test_agent, PAUSE);
    assert_eq!(test_agent.writer(), Some(1));
}

#[test]
fn a_pause_that_has_ended_without_an_agent_lasts_until_the_leader_is_known() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let config = paused(test_agent.now - PAUSE, None);
    test_agent.configure(config.clone());
    let installed = test_agent.agent.installed().clone();
    let leader = test_agent.id(WRITE, 1);
    let mut test_agent = TestAgent::adopting(config, installed);
    let mut actions = test_agent.wait(TICK);
    for (number, response) in [
        (1, Leader(Some(5))),
        (2, Replica(Some(5))),
        (3, Replica(Some(5))),
    ] {
        actions.extend(test_agent.check(number, response));
    }
    actions.extend(test_agent.wait(TICK));
    assert_eq!(test_agent.writer(), Some(1));
    assert!(!reset_targets(&actions).contains(&leader), "{actions:?}");
}

#[test]
fn with_peers_a_new_agent_waits_for_their_commands_before_it_ends_a_drain() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let leader = test_agent.id(WRITE, 1);
    let mut config = paused(test_agent.now, Some(Duration::ZERO));
    config.peers = Some(lb_config::Peers {
        balancers: vec![[10, 0, 1, 1].into(), [10, 0, 1, 2].into()],
        key_file: lb_config::FileReference {
            path: "/key".into(),
            offset: 0,
        },
        active: lb_config::ActiveBalancers::default(),
        delivery: lb_config::Delivery::default(),
    });
    test_agent = TestAgent::adopting(config, test_agent.agent.installed().clone());
    let early = wait(&mut test_agent, crate::durations::COMMAND_WAIT - TICK);
    assert!(!reset_targets(&early).contains(&leader));
    assert!(reset_targets(&wait(&mut test_agent, TICK)).contains(&leader));
}

/// Moves both services to other ports. Returns the former targets of the leader and of a replica.
fn move_services(is_restart: bool) -> (TestAgent, Config, [TargetId; 2]) {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let former = [test_agent.id(WRITE, 1), test_agent.id(READ, 2)];
    let moved = config(&[
        service("write", 9000, Route::Leader),
        service("read", 9001, Route::Replicas),
    ]);
    let mut actions = Vec::new();
    if is_restart {
        test_agent = TestAgent::adopting(moved.clone(), test_agent.agent.installed().clone());
    } else {
        actions.extend(test_agent.configure(moved.clone()));
    }
    actions.extend(test_agent.check(1, Leader(Some(5))));
    actions.extend(test_agent.check(2, Replica(Some(5))));
    actions.extend(test_agent.check(3, Replica(Some(5))));
    assert_eq!(reset_targets(&actions), []);
    (test_agent, moved, former)
}

#[test]
fn writers_of_a_former_address_end_with_a_drain_of_the_leader_or_with_its_lead() {
    for is_restart in [false, true] {
        for reset_after in [None, Some(PAUSE)] {
            let (mut test_agent, mut moved, [writers, _]) = move_services(is_restart);
            moved.services.get_mut("write").unwrap().pause = Some(Pause {
                is_handover: false,
                until: test_agent.now + PAUSE,
                reset_at: reset_after.map(|time| test_agent.now + time),
            });
            let resets = reset_targets(&test_agent.configure(moved));
            assert_eq!(resets.contains(&writers), reset_after.is_some());
        }
        let (mut test_agent, _, [writers, readers]) = move_services(is_restart);
        let resets = reset_targets(&test_agent.check(3, Leader(Some(6))));
        assert!(resets.contains(&writers) && !resets.contains(&readers));
    }
}
