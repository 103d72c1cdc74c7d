//! Reasons other than health checks to exclude a server: its lag, its agent check and failed client
//! connections. Also the initial state before the first check.

use std::net::IpAddr;

use lb_config::{InitState, Observe};

use super::*;
use crate::{AdminState, AgentReport, ClientFailure, OperationalState, Outcome, Share};

fn lagging(now: Instant, number: u8, response: Response, lag: u64) -> Event {
    with_lag(checked(now, number, response), Some(lag))
}

fn agent_event(number: u8, report: AgentReport) -> Event {
    Event::AgentChecked {
        pool: "kv".into(),
        server: format!("n{number}").as_str().into(),
        report: Ok(report),
    }
}

fn client_failure_event(id: TargetId, failure: ClientFailure) -> Event {
    Event::ClientFailed { id, failure }
}

/// Returns a write service and a read service with a modified pool.
fn config_with_pool(edit: impl Fn(&mut lb_config::Pool)) -> Config {
    let mut config = write_and_read();
    config.pools.values_mut().for_each(edit);
    config
}

fn states(test_agent: &TestAgent) -> [ServerState; 3] {
    let status = test_agent.agent.status(test_agent.now);
    let states: Vec<ServerState> = status.pools[0]
        .servers
        .iter()
        .map(|server| server.state)
        .collect();
    states.try_into().unwrap()
}

fn explain(test_agent: &TestAgent, number: usize) -> String {
    let status = test_agent.agent.status(test_agent.now);
    explanations(&status.pools[0].servers[number - 1]).join("\n")
}

#[test]
fn a_lagging_replica_gets_no_reads_until_it_has_caught_up() {
    let mut test_agent = TestAgent::new(config_with_pool(|pool| {
        pool.role.as_mut().unwrap().max_lag = Some(10);
    }));
    test_agent.handle(lagging(test_agent.now, 1, Leader(Some(5)), 0));
    test_agent.handle(lagging(test_agent.now, 2, Replica(Some(5)), 10));
    test_agent.handle(lagging(test_agent.now, 3, Replica(Some(5)), 11));
    assert_eq!(
        (test_agent.writer(), test_agent.targets(READ)),
        (Some(1), vec![2])
    );
    assert!(
        explain(&test_agent, 3).contains("lag 11, too large for reads"),
        "{}",
        explain(&test_agent, 3)
    );
    test_agent.check(2, Timeout);
    assert_eq!(
        test_agent.targets(READ),
        [2],
        "a timeout does not change the lag"
    );
    test_agent.handle(lagging(test_agent.now, 3, Replica(Some(5)), 3));
    assert_eq!(test_agent.targets(READ), [2, 3]);
}

#[test]
fn with_max_lag_a_replica_without_a_lag_gets_no_reads() {
    let mut test_agent = TestAgent::new(config_with_pool(|pool| {
        pool.role.as_mut().unwrap().max_lag = Some(10);
    }));
    test_agent.check(1, Leader(Some(5)));
    test_agent.check(2, Replica(Some(5)));
    test_agent.handle(lagging(test_agent.now, 3, Replica(Some(5)), 0));
    assert_eq!(
        (test_agent.writer(), test_agent.targets(READ)),
        (Some(1), vec![3])
    );
    // The leader has no lag, because it follows no other server.
    let status = test_agent.agent.status(test_agent.now);
    let lagging = status.pools[0].servers.iter().map(|server| server.lagging);
    assert_eq!(lagging.collect::<Vec<_>>(), [false, true, false]);
    test_agent.handle(with_lag(watch_event(3, Leader(Some(4))), None));
    assert_eq!(
        test_agent.targets(READ),
        [3],
        "a watch message may omit the lag"
    );
    test_agent.now += Duration::from_millis(5);
    test_agent.check(3, Replica(Some(5)));
    assert_eq!(test_agent.targets(READ), [0; 0], "an old lag is not used");
}

#[test]
fn only_the_agent_check_can_end_a_drain_or_down_that_it_requested() {
    let empty_report = AgentReport::default();
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let read = test_agent.id(READ, 2);
    let admin = |admin| AgentReport {
        admin: Some(admin),
        ..AgentReport::default()
    };
    test_agent.handle(agent_event(2, admin(AdminState::Drain)));
    assert_eq!(test_agent.targets(READ), [3]);
    assert_eq!(states(&test_agent)[1], ServerState::Drain);
    test_agent.handle(agent_event(2, empty_report.clone()));
    test_agent.check(2, Replica(Some(5)));
    assert_eq!(
        test_agent.targets(READ),
        [3],
        "the agent has not reported ready"
    );
    test_agent.handle(agent_event(2, admin(AdminState::Maint)));
    assert_eq!(states(&test_agent)[1], ServerState::Maint);
    test_agent.handle(agent_event(2, admin(AdminState::Ready)));
    assert_eq!(test_agent.targets(READ), [2, 3]);

    let down = AgentReport {
        operating: Some(OperationalState::Down("fail: disk".into())),
        ..empty_report.clone()
    };
    let actions = test_agent.handle(agent_event(2, down));
    assert_eq!(
        (test_agent.targets(READ), states(&test_agent)[1]),
        (vec![3], ServerState::Down)
    );
    assert_eq!(reset_targets(&actions), [read], "on_down = reset");
    let is_reported = actions.iter().any(|action| match action {
        Action::Notice(notice) => {
            notice.to_string() == "server kv/n2 is DOWN: its agent reports fail: disk"
        }
        _ => false,
    });
    assert!(is_reported, "{actions:?}");
    test_agent.check(2, Replica(Some(5)));
    assert_eq!(
        test_agent.targets(READ),
        [3],
        "checks alone do not bring it back"
    );
    let up = AgentReport {
        operating: Some(OperationalState::Up),
        ..empty_report
    };
    test_agent.handle(agent_event(2, up));
    assert_eq!(test_agent.targets(READ), [2, 3]);
}

#[test]
fn an_unreachable_agent_changes_nothing_and_is_reported() {
    let mut test_agent = TestAgent::with_leader(config_with_pool(|pool| {
        pool.servers[1].agent_address = Some(server_address(2));
    }));
    test_agent.handle(Event::AgentChecked {
        pool: "kv".into(),
        server: "n2".into(),
        report: Err("the agent: connection refused".into()),
    });
    assert_eq!(test_agent.targets(READ), [2, 3]);
    assert!(explain(&test_agent, 2).contains("agent: the agent: connection refused"));
}

#[test]
fn an_unknown_word_of_an_agent_is_reported_and_the_others_apply() {
    let mut test_agent = TestAgent::with_leader(config_with_pool(|pool| {
        pool.servers[1].agent_address = Some(server_address(2));
    }));
    let report = AgentReport {
        operating: Some(OperationalState::Down("down".into())),
        unknown_word: Some("overloaded".into()),
        ..AgentReport::default()
    };
    test_agent.handle(agent_event(2, report));
    assert_eq!(test_agent.targets(READ), [3]);
    let explanation = explain(&test_agent, 2);
    let expected = "agent: down; unknown word \"overloaded\"";
    assert!(explanation.contains(expected), "{explanation}");
}

#[test]
fn a_draining_leader_gets_no_connections_and_is_still_the_leader() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let drain = AgentReport {
        admin: Some(AdminState::Drain),
        ..AgentReport::default()
    };
    let actions = test_agent.handle(agent_event(1, drain));
    assert_eq!(test_agent.writer(), None);
    assert_eq!(reset_targets(&actions), [], "its connections may finish");
    let status = test_agent.agent.status(test_agent.now);
    assert_eq!(status.pools[0].leader, Some("n1".into()));
}

#[test]
fn an_agent_check_scales_or_replaces_the_configured_weight() {
    let mut config = config_with_pool(|pool| {
        for server in &mut pool.servers {
            server.agent_address = Some(server.address);
        }
    });
    let read = config.services.get_mut("read").unwrap();
    read.algorithm = Algorithm::RoundRobin;
    let mut test_agent = TestAgent::with_leader(config);
    let share = |test_agent: &TestAgent, number| {
        let id = test_agent.id(READ, number);
        let slots = test_agent.agent.installed().slots_of(vip(READ));
        (
            slots.iter().filter(|&&slot| slot == id).count(),
            slots.len(),
        )
    };
    assert_eq!(share(&test_agent, 2), (1, 2));
    let percent = |percent| AgentReport {
        share: Some(Share::Percent(percent)),
        ..AgentReport::default()
    };
    test_agent.handle(agent_event(2, percent(25)));
    assert_eq!(
        (share(&test_agent, 2), share(&test_agent, 3)),
        ((1, 5), (4, 5))
    );
    let weight = |weight| AgentReport {
        share: Some(Share::Weight(weight)),
        ..AgentReport::default()
    };
    test_agent.handle(agent_event(2, weight(20)));
    test_agent.handle(agent_event(3, weight(40)));
    assert_eq!(
        (share(&test_agent, 2), share(&test_agent, 3)),
        ((1, 3), (2, 3))
    );
    // Whatever weights the agent checks report, the table stays within its half.
    test_agent.handle(agent_event(2, weight(256)));
    test_agent.handle(agent_event(3, weight(255)));
    let (own_slots, length) = share(&test_agent, 2);
    assert!(
        length <= 512 && own_slots.abs_diff(length / 2) <= 2,
        "{own_slots} of {length}"
    );
    test_agent.handle(agent_event(3, weight(1)));
    test_agent.handle(agent_event(2, percent(25)));
    let limit = AgentReport {
        max_connections: Some(30),
        ..AgentReport::default()
    };
    test_agent.handle(agent_event(2, limit));
    let id = test_agent.id(READ, 2);
    assert_eq!(
        test_agent.agent.installed().targets[&id].max_connections,
        Some(30)
    );
    let actions = test_agent.handle(agent_event(2, percent(0)));
    assert_eq!(
        (test_agent.targets(READ), reset_targets(&actions)),
        (vec![3], vec![])
    );
    assert_eq!(states(&test_agent)[1], ServerState::Drain);
}

fn config_with_observe() -> Config {
    config_with_pool(|pool| {
        pool.check.observe = Observe::Layer4;
        pool.check.breaker.error_limit = 3;
    })
}

/// Advances the clock while all checks pass.
fn pass_checks_for(test_agent: &mut TestAgent, time: Duration) {
    let end = test_agent.now + time;
    while test_agent.now < end {
        test_agent.wait(TICK);
        test_agent.check(1, Leader(Some(5)));
        test_agent.check(2, Replica(Some(5)));
        test_agent.check(3, Replica(Some(5)));
    }
}

/// A server process hangs. When its accept queue is full, this looks like a network problem.
#[test]
fn the_first_failed_check_is_reported_with_the_last_one() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let fail_check = |test_agent: &mut TestAgent, outcome, detail: &str| {
        let mut event = checked(test_agent.now, 2, Timeout);
        if let Event::Checked { report, .. } = &mut event {
            (report.outcome, report.detail) = (outcome, detail.to_owned());
        }
        test_agent.handle(event)
    };
    let first = |test_agent: &TestAgent| {
        let status = test_agent.agent.status(test_agent.now);
        let first = status.pools[0].servers[1].first_failure.clone();
        first.map(|first| (first.code, first.detail, first.ago_ms))
    };
    fail_check(&mut test_agent, Outcome::AnswerTimeout, "no answer");
    fail_check(&mut test_agent, Outcome::AnswerTimeout, "no answer again");
    assert_eq!(first(&test_agent), None, "the last check has the same code");
    test_agent.wait(INTERVAL);
    let actions = fail_check(&mut test_agent, Outcome::ConnectTimeout, "no connection");
    let message = actions.iter().find_map(|action| match action {
        Action::Notice(notice) => Some(notice.to_string()),
        _ => None,
    });
    assert_eq!(
        message.as_deref(),
        Some("server kv/n2 is DOWN: L4TOUT no connection; first failure: L7TOUT no answer")
    );
    test_agent.wait(INTERVAL);
    fail_check(&mut test_agent, Outcome::ConnectTimeout, "no connection");
    let expected = ("L7TOUT".to_owned(), "no answer".to_owned(), 200);
    assert_eq!(first(&test_agent), Some(expected));
    let explanation = explain(&test_agent, 2);
    assert!(
        explanation.contains("first failed check: L7TOUT: no answer, 200.0ms ago"),
        "{explanation}"
    );
    test_agent.check(2, Replica(Some(5)));
    fail_check(&mut test_agent, Outcome::ConnectTimeout, "no connection");
    assert_eq!(first(&test_agent), None, "a check has passed in between");
}

#[test]
fn an_open_circuit_stops_new_connections_until_checks_have_passed() {
    let mut test_agent = TestAgent::with_leader(config_with_observe());
    let id = test_agent.id(READ, 2);
    test_agent.handle(client_failure_event(id, ClientFailure::Refused));
    test_agent.handle(client_failure_event(id, ClientFailure::Unanswered));
    assert_eq!(test_agent.targets(READ), [2, 3]);
    let actions = test_agent.handle(client_failure_event(id, ClientFailure::Unanswered));
    assert_eq!(
        (test_agent.targets(READ), states(&test_agent)[1]),
        (vec![3], ServerState::Down)
    );
    assert_eq!(reset_targets(&actions), [], "open connections stay open");
    assert!(
        explain(&test_agent, 2).contains("circuit: open"),
        "{}",
        explain(&test_agent, 2)
    );
    pass_checks_for(&mut test_agent, Duration::from_secs(59));
    assert_eq!(test_agent.targets(READ), [3]);
    pass_checks_for(&mut test_agent, Duration::from_secs(1));
    assert!(
        explain(&test_agent, 2).contains("circuit: half-open; 1 check"),
        "{}",
        explain(&test_agent, 2)
    );
    pass_checks_for(&mut test_agent, TICK);
    assert_eq!(
        (test_agent.targets(READ), states(&test_agent)[1]),
        (vec![2, 3], ServerState::Up)
    );
}

#[test]
fn the_leader_and_the_last_replicas_are_used_with_an_open_circuit() {
    let mut test_agent = TestAgent::with_leader(config_with_observe());
    for (port, number) in [(WRITE, 1), (READ, 2), (READ, 3)] {
        let id = test_agent.id(port, number);
        for _ in 0..3 {
            test_agent.handle(client_failure_event(id, ClientFailure::Refused));
        }
    }
    assert_eq!(
        (test_agent.writer(), test_agent.targets(READ)),
        (Some(1), vec![2, 3])
    );
}

#[test]
fn without_observe_client_failures_do_not_open_the_circuit() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let id = test_agent.id(READ, 2);
    for _ in 0..100 {
        let actions = test_agent.handle(client_failure_event(id, ClientFailure::Unanswered));
        assert_eq!(actions, []);
        test_agent.handle(client_failure_event(id, ClientFailure::Refused));
    }
    assert_eq!(test_agent.targets(READ), [2, 3]);
}

/// State before the first check, after a failed first check and after a passed one. `rise` is 2 and
/// `fall` is 3.
#[test]
fn init_state_applies_until_the_first_check() {
    let table = [
        (InitState::FullyUp, [true, true, true]),
        (InitState::Up, [true, false, true]),
        (InitState::Down, [false, false, true]),
        (InitState::FullyDown, [false, false, false]),
    ];
    for (init_state, expected) in table {
        let mut config = config(&[service("any", READ, Route::Any)]);
        config.pools.values_mut().for_each(|pool| {
            pool.check.init_state = init_state;
            pool.role = None;
        });
        let is_used = |response: Option<Response>| {
            let mut test_agent = TestAgent::new(config.clone());
            if let Some(response) = response {
                test_agent.check(1, response);
            }
            test_agent.targets(READ).contains(&1)
        };
        let found = [
            is_used(None),
            is_used(Some(Timeout)),
            is_used(Some(Replica(None))),
        ];
        assert_eq!(found, expected, "{init_state}");
    }
}

#[test]
fn no_initial_state_makes_a_writer() {
    for init_state in [InitState::FullyUp, InitState::Up] {
        let config = config_with_pool(|pool| pool.check.init_state = init_state);
        let mut test_agent = TestAgent::new(config);
        assert_eq!(
            (test_agent.writer(), test_agent.targets(READ)),
            (None, vec![])
        );
        test_agent.check(1, Leader(Some(5)));
        assert_eq!(
            test_agent.writer(),
            None,
            "the other servers have not been checked"
        );
    }
}

#[test]
fn the_check_interval_depends_on_the_state() {
    let intervals = |actions: &[Action]| -> Vec<CheckInterval> {
        let intervals = actions.iter().filter_map(|action| match action {
            Action::SetCheckInterval {
                server, interval, ..
            } if server.as_str() == "n2" => Some(*interval),
            _ => None,
        });
        intervals.collect()
    };
    let mut test_agent = TestAgent::with_leader(write_and_read());
    assert_eq!(
        intervals(&test_agent.check(2, Timeout)),
        [CheckInterval::Fast]
    );
    assert_eq!(intervals(&test_agent.check(2, Timeout)), []);
    assert_eq!(
        intervals(&test_agent.check(2, Timeout)),
        [CheckInterval::Down]
    );
    assert_eq!(
        intervals(&test_agent.check(2, Replica(Some(5)))),
        [CheckInterval::Fast]
    );
    assert_eq!(
        intervals(&test_agent.check(2, Replica(Some(5)))),
        [CheckInterval::Normal]
    );
    assert_eq!(
        intervals(&test_agent.check(1, Refused)),
        [CheckInterval::Fast],
        "there is no leader"
    );
    assert_eq!(
        intervals(&test_agent.check(3, Leader(Some(6)))),
        [CheckInterval::Normal]
    );
}

/// Only the process that answers checks is restarted. The server itself continues to run.
#[test]
fn a_refusal_of_the_check_port_alone_is_an_ordinary_failure() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    for _ in 0..2 {
        test_agent.now += INTERVAL;
        let actions = test_agent.check(1, CheckPortRefused);
        assert_eq!(
            (test_agent.writer(), reset_targets(&actions)),
            (Some(1), vec![])
        );
        let changes_interval = |action: &Action| matches!(action, Action::SetCheckInterval { .. });
        assert!(
            !actions.iter().any(changes_interval),
            "the interval stays the same"
        );
    }
    test_agent.check(1, Leader(Some(5)));
    for _ in 0..2 {
        test_agent.check(1, CheckPortRefused);
        test_agent.now += INTERVAL;
    }
    assert_eq!(
        test_agent.writer(),
        Some(1),
        "only consecutive failures count"
    );
    let id = test_agent.id(WRITE, 1);
    let actions = test_agent.check(1, CheckPortRefused);
    assert_eq!(
        (test_agent.writer(), reset_targets(&actions)),
        (None, vec![id])
    );
}

#[test]
fn a_refusal_of_both_ports_stops_new_writes_at_once() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    test_agent.check(1, CheckPortRefused);
    test_agent.check(1, Refused);
    assert_eq!(
        (test_agent.writer(), states(&test_agent)[0]),
        (None, ServerState::Up)
    );
}

/// By default, ZooKeeper allows 60 connections from one address.
#[test]
fn a_possible_connection_limit_of_the_server_is_reported() {
    let reports_limit = |test_agent: &mut TestAgent| {
        let mut event = checked(test_agent.now, 1, Timeout);
        if let Event::Checked { report, .. } = &mut event {
            report.outcome = Outcome::Closed;
        }
        test_agent.handle(event);
        explain(test_agent, 1).contains("[snat]")
    };
    let on_one_port = |pool: &mut lb_config::Pool| {
        for server in &mut pool.servers {
            server.check_address = server.address;
        }
    };
    let check_source = next_hop().snat;
    let other = IpAddr::from([10, 0, 0, 99]);
    // Client connections, `snat.addresses`, and whether the message has the hint.
    let table = [
        (60, vec![], true),
        (9, vec![], false),
        (60, vec![other], false),
        (60, vec![other, check_source], true),
    ];
    for (clients, addresses, expected) in table {
        let mut config = config_with_pool(on_one_port);
        config.snat.addresses = addresses.clone();
        let mut test_agent = TestAgent::with_leader(config);
        let open = [(test_agent.id(WRITE, 1), clients)].into();
        test_agent.handle(Event::ConnectionsCounted { open });
        assert_eq!(
            reports_limit(&mut test_agent),
            expected,
            "{clients} by {addresses:?}"
        );
    }
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let open = [(test_agent.id(WRITE, 1), 60)].into();
    test_agent.handle(Event::ConnectionsCounted { open });
    assert!(
        !reports_limit(&mut test_agent),
        "checks have a port of their own"
    );
}

#[test]
fn timeouts_only_count_again_when_a_link_has_been_back_for_a_moment() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let down = [(2, "no carrier".to_owned())].into();
    test_agent.handle(Event::LinksChanged { down });
    test_agent.wait(Duration::from_secs(60));
    test_agent.fail(1, Timeout);
    assert_eq!(test_agent.writer(), Some(1));

    test_agent.handle(Event::LinksChanged { down: [].into() });
    for _ in 0..10 {
        test_agent.wait(Duration::from_millis(150));
        test_agent.check(1, Timeout);
    }
    assert_eq!(test_agent.writer(), Some(1));

    test_agent.wait(Duration::from_secs(1));
    test_agent.fail(1, Timeout);
    assert_eq!(test_agent.writer(), None);
}
