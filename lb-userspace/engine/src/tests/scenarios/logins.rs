//! Servers that reject the login of a check, or have no room for it.

use super::*;
use crate::Outcome;

const REJECTIONS: [Outcome; 2] = [Outcome::LoginRejected, Outcome::TooManyConnections];

impl TestAgent {
    pub(super) fn reject(&mut self, number: u8, outcome: Outcome) -> Vec<Action> {
        let mut event = checked(self.now, number, NotChecked);
        if let Event::Checked { report, .. } = &mut event {
            report.outcome = outcome;
        }
        self.handle(event)
    }

    fn first_server(&self) -> (ServerState, String) {
        let server = &self.agent.status(self.now).pools[0].servers[0];
        (server.state, server.check.as_ref().unwrap().code.clone())
    }
}

#[test]
fn a_leader_that_rejects_checks_keeps_its_clients_until_another_server_leads() {
    for outcome in REJECTIONS {
        let mut test_agent = TestAgent::with_leader(write_and_read());
        for _ in 0..100 {
            let mut actions = test_agent.reject(1, outcome);
            test_agent.check(2, Replica(Some(5)));
            actions.extend(test_agent.wait(INTERVAL));
            assert_eq!(reset_targets(&actions), []);
        }
        assert_eq!(test_agent.writer(), Some(1));
        let state = match outcome {
            Outcome::TooManyConnections => ServerState::Down,
            _ => ServerState::Up,
        };
        assert_eq!(
            test_agent.first_server(),
            (state, outcome.code().to_string())
        );
        test_agent.check(2, Leader(Some(6)));
        assert_eq!(test_agent.writer(), Some(2));
    }
}

#[test]
fn a_rejected_first_check_is_shown_at_once_and_delays_no_decision() {
    for outcome in REJECTIONS {
        let mut test_agent = TestAgent::new(write_and_read());
        test_agent.reject(1, outcome);
        assert_eq!(
            test_agent.first_server(),
            (ServerState::Down, outcome.code().to_string())
        );
        test_agent.check(2, Leader(Some(5)));
        test_agent.check(3, Replica(Some(5)));
        assert_eq!(test_agent.writer(), Some(2));
    }
}

#[test]
fn waiting_connections_speed_up_the_checks_of_servers_that_admit_them() {
    let intervals = |actions: Vec<Action>| -> Vec<(String, CheckInterval)> {
        let changes = actions.into_iter().filter_map(|action| match action {
            Action::SetCheckInterval {
                server, interval, ..
            } => Some((server.to_string(), interval)),
            _ => None,
        });
        changes.collect()
    };
    let waiting = |ports: &[u16]| Event::Waiting {
        services: ports.iter().map(|&port| vip(port)).collect(),
    };
    let both = |interval| [("n1".to_owned(), interval), ("n2".to_owned(), interval)];
    let mut test_agent = TestAgent::with_leader(write_and_read());
    test_agent.reject(3, Outcome::LoginRejected);
    // The leader may refuse clients while its own check hangs.
    let replica = [("n2".to_owned(), CheckInterval::Queue)];
    assert_eq!(intervals(test_agent.handle(waiting(&[WRITE]))), replica);
    test_agent.handle(waiting(&[]));
    test_agent.check(1, Replica(Some(5)));
    assert_eq!(
        intervals(test_agent.handle(waiting(&[WRITE]))),
        both(CheckInterval::Queue)
    );
    assert_eq!(
        intervals(test_agent.handle(waiting(&[]))),
        both(CheckInterval::Fast)
    );
}

fn targets(test: &TestAgent, service: &str) -> Vec<String> {
    let services = test.agent.status(test.now).services;
    let service = services
        .iter()
        .find(|it| it.name.as_str() == service)
        .unwrap();
    service
        .targets
        .iter()
        .map(|it| it.server.to_string())
        .collect()
}

fn headline(test: &TestAgent) -> String {
    test.agent.status(test.now).headline().unwrap_or_default()
}

#[test]
fn a_server_without_room_for_a_new_login_is_the_last_choice_for_reads_and_keeps_the_writes() {
    for failure in [
        Outcome::TooManyConnections,
        Outcome::AnswerTimeout,
        Outcome::Closed,
    ] {
        let mut test = TestAgent::with_leader(write_and_read());
        test.answer(2, Replica(Some(5)), |it| it.service = Some(failure));
        assert_eq!(targets(&test, "read"), ["n3"]);
        assert_eq!(headline(&test), "n2 takes no new clients");
        test.answer(1, Leader(Some(5)), |it| it.service = Some(failure));
        test.answer(3, Replica(Some(5)), |it| it.service = Some(failure));
        assert_eq!(targets(&test, "read"), ["n2", "n3"]);
        assert_eq!(test.writer(), Some(1));
        test.check(2, Replica(Some(5)));
        assert_eq!(targets(&test, "read"), ["n2"]);
        assert_eq!(reset_targets(&test.wait(Duration::from_secs(60))), []);
    }
}

/// n1 leads, by its own settings alone.
fn with_primary(term: Option<u64>) -> TestAgent {
    let mut test = clusters::start(lb_config::Evidence::Claim);
    test.check(1, Leader(term));
    test.check(2, Replica(term));
    test.check(3, Replica(term));
    test.answer(1, Leader(term), |_| {});
    test
}

#[test]
fn a_leader_that_restarts_with_a_rejected_login_has_the_writes_until_a_server_contradicts() {
    for (contradiction, writer) in [(Replica(Some(6)), None), (Leader(Some(6)), Some(2))] {
        let mut test = with_primary(Some(5));
        test.fail(1, Refused);
        assert_eq!(test.writer(), None);
        for number in [1, 2, 3] {
            test.reject(number, Outcome::LoginRejected);
        }
        assert_eq!(test.writer(), Some(1));
        assert_eq!(
            headline(&test),
            "kv is unchecked, so lb cannot see a failover; n1, n2 and n3 reject the checks' login; \
             writes of kv stop in 10m"
        );
        assert_eq!(
            crate::coordination::why_not_ready(&test.agent.status(test.now), &[]),
            None
        );
        test.check(2, contradiction);
        test.reject(1, Outcome::LoginRejected);
        assert_eq!(test.writer(), writer);
        assert!(!headline(&test).contains("failover"));
    }
}

#[test]
fn a_replica_that_rejects_the_login_is_not_said_to_lag() {
    let mut config = write_and_read();
    for pool in config.pools.values_mut() {
        pool.role.as_mut().unwrap().max_lag = Some(10);
    }
    let mut test = TestAgent::with_leader(config);
    let lags = |test: &TestAgent| test.agent.status(test.now).pools[0].servers[1].lagging;
    assert!(lags(&test), "its answer has no lag");
    test.reject(2, Outcome::LoginRejected);
    assert!(!lags(&test));
    test.answer(2, Replica(Some(5)), |report| {
        report.role.as_mut().unwrap().lag = Some(11)
    });
    test.reject(2, Outcome::LoginRejected);
    assert!(lags(&test), "its last known lag is too large");
}

#[test]
fn a_rejected_login_gives_no_writes_to_a_former_leader() {
    let mut test = with_primary(Some(5));
    test.fail(1, Refused);
    test.check(2, Leader(Some(6)));
    test.fail(2, Refused);
    test.reject(1, Outcome::LoginRejected);
    assert_eq!(test.writer(), None);
    let last = test.agent.status(test.now).pools[0].last_leader.clone();
    assert_eq!(last, Some("n2".into()));
}

#[test]
fn a_rejected_check_gives_no_writes_to_a_server_that_was_writable_all_along() {
    for outcome in REJECTIONS {
        let mut test = with_primary(None);
        test.answer(2, Leader(None), |_| {});
        test.answer(1, Leader(None), |_| {});
        for _ in 0..30 {
            test.reject(1, outcome);
            test.check(2, Leader(None));
            test.wait(Duration::from_secs(1));
            assert_eq!(test.writer(), Some(1));
        }
    }
}

#[test]
fn the_status_has_the_advice_of_the_system_and_the_lag_of_a_refused_replica() {
    let mut config = clusters::config_with(lb_config::Evidence::Lock);
    config.pools.get_mut("kv").unwrap().advice =
        lb_config::System::find("patroni").unwrap().pool["advice"]
            .clone()
            .try_into()
            .unwrap();
    let mut test = TestAgent::with_leader(config);
    for _ in 0..4 {
        test.answer(1, Leader(Some(5)), |it| {
            it.role.as_mut().unwrap().position = Some(40_000_000)
        });
        test.answer(2, NoRole(Some(5)), |it| {
            it.role.as_mut().unwrap().position = Some(2_000_000)
        });
    }
    assert!(
        test.concerns()
            .contains("n2 of kv is DOWN, and 38 MB behind the leader"),
        "{}",
        test.concerns()
    );
    test.check(1, Replica(Some(5)));
    test.now += Duration::from_secs(12);
    for part in [
        "That began 12s ago. The last leader was n1.",
        "the lock in Patroni's store",
    ] {
        assert!(test.concerns().contains(part), "{}", test.concerns());
    }
}

#[test]
fn a_failed_new_login_moves_the_reads_unless_it_is_the_trouble_of_the_checks() {
    let mut test = TestAgent::with_leader(write_and_read());
    for (outcome, readers) in [
        (Outcome::LoginRejected, &[2, 3][..]),
        (Outcome::NotChecked, &[2, 3]),
        (Outcome::ConnectFailed, &[2]),
        (Outcome::TlsFailed, &[2]),
    ] {
        test.answer(3, Replica(Some(5)), |report| report.service = Some(outcome));
        assert_eq!(test.targets(READ), readers, "{outcome:?}");
    }
    for (number, response) in [(1, Leader(Some(5))), (2, Replica(Some(5)))] {
        test.answer(number, response, |report| {
            report.service = Some(Outcome::TlsFailed)
        });
    }
    for server in &test.agent.status(test.now).pools[0].servers {
        assert!(server.state == ServerState::Up && server.rejects_login);
    }
    test.check(2, Replica(Some(5)));
    assert_eq!(test.targets(READ), [2]);
}

#[test]
fn without_roles_the_writes_only_leave_hanging_logins_for_working_ones() {
    let (hangs, full) = (
        Some(Outcome::AnswerTimeout),
        Some(Outcome::TooManyConnections),
    );
    for (logins, writer) in [
        ([hangs, None, None], 2),
        ([hangs, full, None], 3),
        ([hangs, hangs, full], 1),
        ([full, None, None], 1),
    ] {
        let mut config = config(&[Service {
            algorithm: Algorithm::First,
            failback: false,
            ..service("write", WRITE, Route::Any)
        }]);
        config.pools.get_mut("kv").unwrap().role = None;
        let mut test = TestAgent::new(config);
        for (logins, seconds, writer) in [([None; 3], 1, 1), (logins, 9, 1), (logins, 2, writer)] {
            let end = test.now + Duration::from_secs(seconds);
            while test.now < end {
                for (number, login) in (1..).zip(logins) {
                    test.answer(number, Replica(None), |report| {
                        (report.role, report.service) = (None, login)
                    });
                }
            }
            assert_eq!(test.writer(), Some(writer), "{logins:?}");
        }
        let concerns = test.concerns();
        assert_eq!(
            concerns.contains("lb drain kv/n1"),
            logins[0] == full,
            "{concerns}"
        );
    }
}
