//! From the result of a check to the row of the table, and to the end of the connections.

use lb_config::Evidence::{self, Claim, Election, Lock};
use lb_config::{QuietTime, SessionState};

use super::clusters::config_with;
use super::*;
use crate::sessions::{CloseRule, SessionAnswer, SessionList, Silence};
use crate::{CheckReport, Outcome};

type Fault = (Response, fn(&mut CheckReport));

const UNREACHABLE: Fault = (Timeout, |it| it.outcome = Outcome::ConnectTimeout);
const FULL: Fault = (Timeout, |it| it.outcome = Outcome::Closed);
const FROZEN_DAEMON: Fault = (Timeout, |it| it.service = Some(Outcome::Connected));
const NO_ROLE: Fault = (NoRole(None), |it| it.outcome = Outcome::UnexpectedContent);
const BEHIND: Fault = (NoRole(None), |it| {
    it.role.as_mut().unwrap().position = Some(1)
});
const STOPPED: Fault = (NoRole(None), |it| {
    it.role.as_mut().unwrap().leader = Some("n1".into())
});

fn plain(response: Response) -> Fault {
    (response, |_| ())
}

/// Returns an agent with the defaults of a built-in system, without a login.
fn start(evidence: Evidence) -> TestAgent {
    let mut config = config_with(evidence);
    for service in config.services.values_mut() {
        (service.on_down, service.quiet_time) = (None, QuietTime::Auto);
    }
    let read = config.services.get_mut("read").unwrap();
    (read.route, read.on_change) = (Route::ReplicasFirst, ConnectionAction::MoveIdle);
    TestAgent::with_leader(config)
}

impl TestAgent {
    /// Checks a server once a second.
    fn suffer(&mut self, number: u8, (response, change): Fault, seconds: u64) -> Vec<Action> {
        let mut actions = Vec::new();
        for _ in 0..seconds {
            actions.extend(self.wait(Duration::from_secs(1)));
            let mut event = checked(self.now, number, response);
            if let Event::Checked { report, .. } = &mut event {
                change(report);
            }
            actions.extend(self.handle(event));
        }
        actions
    }

    /// Returns the seconds from the next check until the reset. A server is DOWN after 2 s.
    fn second_of_reset(&mut self, port: u16, number: u8, fault: Fault) -> Option<u64> {
        let id = self.id(port, number);
        (0..60).find(|_| reset_targets(&self.suffer(number, fault, 1)).contains(&id))
    }
}

#[test]
fn the_cause_decides_when_writers_and_readers_are_reset() {
    let cases = [
        (Election, NO_ROLE, Some(2), Some(12)),
        (Lock, plain(Replica(Some(5))), Some(0), None),
        (Lock, plain(Refused), Some(12), Some(12)),
        (Evidence::Raft, plain(Refused), Some(12), Some(12)),
        (Election, FULL, None, None),
        (Lock, UNREACHABLE, None, Some(12)),
        (Election, UNREACHABLE, None, Some(12)),
        (Evidence::Raft, UNREACHABLE, None, Some(4)),
        (Claim, plain(Timeout), None, Some(12)),
        (Lock, BEHIND, Some(12), None),
        (Claim, STOPPED, Some(12), None),
        (Lock, plain(CheckPortRefused), Some(12), Some(12)),
        (Lock, FROZEN_DAEMON, Some(12), Some(12)),
        (Lock, NO_ROLE, Some(12), Some(12)),
        (Claim, NO_ROLE, Some(12), Some(12)),
    ];
    for (index, (evidence, fault, writers, readers)) in cases.into_iter().enumerate() {
        let reset = |port, number| start(evidence).second_of_reset(port, number, fault);
        assert_eq!(
            (reset(WRITE, 1), reset(READ, 2)),
            (writers, readers),
            "case {index}"
        );
    }
}

#[test]
fn a_successor_ends_the_wait_for_a_silent_leader() {
    let mut test = start(Lock);
    let id = test.id(WRITE, 1);
    test.suffer(1, UNREACHABLE, 5);
    assert!(reset_targets(&test.check(2, Leader(Some(6)))).contains(&id));
}

#[test]
fn a_leader_that_finishes_its_work_loses_its_writers_at_the_first_sign_of_a_successor() {
    for (evidence, signs) in [
        (Lock, &[Leader(Some(6))][..]),
        (Claim, &[Leader(Some(6))]),
        // The term of followers only counts if a majority has it.
        (Election, &[Replica(Some(6)), Replica(Some(6))]),
    ] {
        let mut test = start(evidence);
        let id = test.id(WRITE, 1);
        assert_eq!(reset_targets(&test.suffer(1, plain(Refused), 5)), []);
        assert_eq!(test.writer(), None);
        let actions = (2..).zip(signs).flat_map(|(n, &sign)| test.check(n, sign));
        let resets = reset_targets(&Vec::from_iter(actions));
        assert!(resets.contains(&id), "{evidence:?}");
    }
}

#[test]
fn the_time_of_a_refusing_server_goes_on_if_it_is_silent_in_between() {
    let mut test = start(Lock);
    let id = test.id(READ, 2);
    let faults = [plain(Refused), UNREACHABLE].into_iter().cycle();
    let mut resets = faults
        .take(13)
        .map(|it| reset_targets(&test.suffer(2, it, 1)));
    assert_eq!(resets.position(|ids| ids.contains(&id)), Some(12));
}

#[test]
fn on_down_keep_leaves_writers_on_a_silent_leader_until_it_has_a_successor() {
    let mut config = config_with(Lock);
    config.services.get_mut("write").unwrap().on_down = Some(ConnectionAction::Keep);
    let mut test = TestAgent::with_leader(config);
    let id = test.id(WRITE, 1);
    assert_eq!(test.second_of_reset(WRITE, 1, UNREACHABLE), None);
    assert!(reset_targets(&test.check(2, Leader(Some(6)))).contains(&id));
}

#[test]
fn quiet_readers_leave_a_lagging_replica_without_a_login_and_the_status_names_the_row() {
    let mut test = start(Lock);
    let id = test.id(READ, 2);
    let rule = CloseRule::stale(QuietTime::Auto, None).unwrap();
    let close = Action::CloseSessions([(id, rule)].into());
    assert!(!test.suffer(2, BEHIND, 22).contains(&close));
    assert!(test.suffer(2, BEHIND, 1).contains(&close));
    test.handle(Event::ConnectionsCounted {
        open: [(id, 1)].into(),
    });
    let status = test.agent.status(test.now);
    assert_eq!((status.fates[0].id, status.fates[0].row), (id.0, 5));
    let why = explanations(&status.pools[0].servers[1]).concat();
    assert!(why.contains("(row 5: it only lags)"), "{why}");
    assert_eq!(
        test.second_of_reset(READ, 2, UNREACHABLE),
        Some(10),
        "a new failure gets its own time"
    );
}

#[test]
fn a_read_only_primary_is_the_last_resort_for_reads_until_it_has_a_successor() {
    let mut test = start(Claim);
    test.suffer(1, NO_ROLE, 3);
    assert_eq!(test.targets(READ), [2, 3]);
    test.fail(2, Refused);
    test.fail(3, Refused);
    assert_eq!((test.writer(), test.targets(READ)), (None, vec![1]));
    test.suffer(2, plain(Leader(Some(6))), 3);
    test.fail(2, Refused);
    assert_eq!(test.targets(READ), [0; 0]);
}

#[test]
fn a_desynced_node_keeps_the_writes_for_a_short_time_and_its_writers_then_follow() {
    const SYNCED: Fault = (Replica(None), |it| it.role = None);
    const DESYNCED: Fault = (Timeout, |it| it.outcome = Outcome::LastResort);
    for (afterwards, second) in [(DESYNCED, 19), (SYNCED, 30)] {
        let mut config = config(&[Service {
            algorithm: Algorithm::First,
            failback: false,
            on_change: ConnectionAction::Move,
            ..service("write", WRITE, Route::Any)
        }]);
        config.pools.get_mut("kv").unwrap().role = None;
        let mut test = TestAgent::new(config);
        for number in 1..=3 {
            test.answer(number, SYNCED.0, SYNCED.1);
        }
        test.suffer(1, DESYNCED, 10);
        assert_eq!(test.writer(), Some(1));
        test.suffer(1, DESYNCED, 1);
        assert_eq!(test.writer(), Some(2));
        assert_eq!(test.second_of_reset(WRITE, 1, afterwards), Some(second));
    }
}

impl TestAgent {
    /// Returns the seconds from the next check until a quiet session in this state is closed.
    fn second_of_close(&mut self, number: u8, fault: Fault, state: SessionState) -> Option<u64> {
        const SOURCE: &str = "10.0.0.5:7";
        let id = self.id(READ, number);
        let mut rules = BTreeMap::new();
        (0..60).find(|_| {
            for action in self.suffer(number, fault, 1) {
                if let Action::CloseSessions(new) = action {
                    rules = new;
                }
            }
            let answer = SessionAnswer {
                list: Some(SessionList::new(self.now, [(SOURCE, state)], 1).into()),
                ..SessionAnswer::default()
            };
            let silence = Silence::after_answer(Duration::from_millis(60));
            let addresses = [SOURCE.parse().unwrap(); 2];
            let rule = rules.get(&id);
            rule.is_some_and(|rule| rule.permits(self.now, Some(&answer), addresses, silence))
        })
    }
}

const OVER_LIMIT: Fault = (Replica(Some(5)), |it| {
    it.role.as_mut().unwrap().lag = Some(999)
});

#[test]
fn a_long_drain_keeps_no_readers_on_a_lagging_replica() {
    for (fault, second) in [
        (BEHIND, Some(22)),
        (OVER_LIMIT, Some(20)),
        (plain(Replica(Some(5))), None),
    ] {
        let mut test = start(Lock);
        let mut config = test.agent.config().clone();
        drain_server(&mut config, 2, test.now, Duration::from_mins(10));
        for number in [2, 3] {
            test.handle(with_lag(
                checked(test.now, number, Replica(Some(5))),
                Some(0),
            ));
        }
        if second.is_some() {
            limit_lag(&mut config);
        }
        test.configure(config);
        let closed = test.second_of_close(2, fault, SessionState::Unknown);
        assert_eq!(closed, second);
    }
}

#[test]
fn readers_leave_a_replaced_leader_unless_it_follows_or_a_setting_keeps_them() {
    use ConnectionAction::{Drain, Keep, MoveIdle};
    let (claims, follows) = (Leader(Some(5)), Replica(Some(6)));
    for (on_change, answer, second) in [
        (MoveIdle, claims, Some(2)),
        (MoveIdle, follows, None),
        (Keep, claims, None),
        (Drain, claims, Some(29)),
    ] {
        let mut test = start(Election);
        let mut config = test.agent.config().clone();
        config.services.get_mut("read").unwrap().on_change = on_change;
        test.configure(config);
        test.fail(2, Refused);
        test.fail(3, Refused);
        assert_eq!(test.targets(READ), [1]);
        test.check(2, Leader(Some(6)));
        assert_eq!(
            test.second_of_reset(READ, 1, plain(answer)),
            second,
            "{on_change}"
        );
    }
}

#[test]
fn readers_stay_on_a_leader_that_has_lost_its_quorum_if_it_follows_the_next_one() {
    for (answer, second) in [(plain(Replica(Some(6))), None), (NO_ROLE, Some(1))] {
        let mut test = start(Election);
        test.fail(2, Refused);
        test.fail(3, Refused);
        let id = test.id(READ, 1);
        test.suffer(1, NO_ROLE, 3);
        assert!(!reset_targets(&test.check(2, Leader(Some(6)))).contains(&id));
        assert_eq!(test.writer(), Some(2));
        assert_eq!(test.second_of_reset(READ, 1, answer), second);
    }
}

#[test]
fn without_roles_connections_only_outlast_a_failure_of_all_servers() {
    const PASSES: Fault = (Replica(None), |it| it.role = None);
    const VOTES: Fault = (NoRole(None), |it| it.role = None);
    let start = |on_down| {
        let mut config = config(&[Service {
            on_down,
            ..service("any", READ, Route::Any)
        }]);
        let pool = config.pools.get_mut("kv").unwrap();
        (pool.role, pool.check.interval) = (None, Duration::from_mins(5));
        let mut test = TestAgent::new(config);
        for number in 1..=3 {
            test.answer(number, PASSES.0, PASSES.1);
        }
        test
    };
    // The passed checks of the other servers are older than the failure.
    assert_eq!(start(None).second_of_reset(READ, 1, VOTES), Some(12));
    assert_eq!(
        start(None).second_of_reset(READ, 1, plain(Refused)),
        Some(12)
    );
    assert_eq!(
        start(Some(ConnectionAction::Reset)).second_of_reset(READ, 1, plain(Refused)),
        Some(2)
    );
    assert_eq!(
        start(Some(ConnectionAction::Reset)).second_of_reset(READ, 1, VOTES),
        Some(2)
    );

    let mut alone = start(None);
    assert_eq!(requested_checks(&alone.suffer(1, VOTES, 1)), ["n3"]);
    alone.suffer(3, PASSES, 1);
    assert_eq!(alone.second_of_reset(READ, 1, VOTES), Some(1));

    for (afterwards, second) in [(PASSES, None), (VOTES, Some(0))] {
        let mut test = start(None);
        test.suffer(1, VOTES, 4);
        assert_eq!(reset_targets(&test.suffer(2, PASSES, 2)), []);
        assert_eq!(test.second_of_reset(READ, 1, afterwards), second);
    }
}

/// Returns an agent with a limit of lag, whose servers report their sessions.
fn start_with_login() -> TestAgent {
    let with_login = "[pool.db]\nsystem = 'postgresql'\nserver = ['10.0.0.1']\nlogin.user = 'lb'\n\
        [service.db]\nlisten = '*:5000'\npool = 'db'\nroute = 'leader'";
    let database = Config::parse(with_login).unwrap().pools["db"].clone();
    let mut test = start(Claim);
    for number in [2, 3] {
        test.handle(with_lag(
            checked(test.now, number, Replica(Some(5))),
            Some(0),
        ));
    }
    let mut config = test.agent.config().clone();
    limit_lag(&mut config);
    let pool = config.pools.get_mut("kv").unwrap();
    (pool.sessions, pool.check) = (database.sessions, database.check);
    pool.check.interval = Duration::from_mins(5);
    test.configure(config);
    test
}

#[test]
fn idle_sessions_only_leave_early_for_another_replica() {
    for (fault_of_n3, second) in [
        (None, 5),
        (Some(OVER_LIMIT), 20),
        (Some(plain(Refused)), 20),
    ] {
        let mut test = start_with_login();
        if let Some(fault) = fault_of_n3 {
            test.suffer(3, fault, 3);
        }
        let closed = test.second_of_close(2, OVER_LIMIT, SessionState::Idle);
        assert_eq!(closed, Some(second));
    }
}

#[test]
fn only_idle_sessions_leave_early_and_only_a_replica_over_its_limit() {
    const DISCONNECTED: Fault = (Replica(Some(5)), |it| {
        let role = it.role.as_mut().unwrap();
        (role.lag, role.is_disconnected) = (Some(0), true);
    });
    let states = [
        SessionState::Idle,
        SessionState::Unknown,
        SessionState::Transaction,
    ];
    for (fault, seconds) in [
        (OVER_LIMIT, [Some(5), Some(20), None]),
        (DISCONNECTED, [Some(20), Some(20), None]),
        (STOPPED, [Some(22), Some(22), None]),
    ] {
        let closed = states.map(|state| start_with_login().second_of_close(2, fault, state));
        assert_eq!(closed, seconds);
    }
}

#[test]
fn a_rebalance_moves_the_readers_of_a_promoted_replica_and_only_trusts_silence_without_a_database()
{
    const SOURCE: &str = "10.0.0.5:7";
    let changed = |mut test: TestAgent, change: fn(&mut Config)| {
        let mut config = test.agent.config().clone();
        change(&mut config);
        test.configure(config);
        test
    };
    let without_system: fn(&mut Config) =
        |config| config.services.get_mut("read").unwrap().quiet_time = QuietTime::Off;
    let without_login: fn(&mut Config) = |config| {
        let kv = config.pools.get_mut("kv").unwrap();
        kv.check = pool().check;
        kv.check.interval = Duration::from_mins(5);
    };
    let cases = [
        (start(Election), [true, true]),
        (changed(start(Evidence::Raft), without_system), [true, true]),
        (changed(start(Lock), without_system), [false, false]),
        (start_with_login(), [true, false]),
        (changed(start_with_login(), without_login), [false, false]),
    ];
    for (index, (mut test, expected)) in cases.into_iter().enumerate() {
        let id = test.id(READ, 2);
        test.handle(with_lag(checked(test.now, 1, Replica(Some(6))), Some(0)));
        test.suffer(2, plain(Leader(Some(6))), 25);
        let mut open = vec![0; 10];
        open[id.0 as usize] = 4;
        let steps = test.agent.plan_rebalance(test.now, &"read".into(), &open);
        let step = steps.unwrap().into_iter().find(|step| step.target == id);
        let step = step.unwrap();
        assert_eq!(step.counts.to_close, 4, "case {index}");

        let now = test.now + Duration::from_secs(4);
        let closes = |state, silence| {
            step.rule.as_ref().is_some_and(|rule| {
                let answer = rule.question.as_ref().map(|_| SessionAnswer {
                    list: Some(SessionList::new(now, [(SOURCE, state)], 1).into()),
                    ..SessionAnswer::default()
                });
                rule.permits(now, answer.as_ref(), [SOURCE.parse().unwrap(); 2], silence)
            })
        };
        let quiet = Silence::after_answer(Duration::from_millis(60));
        let closed = [SessionState::Idle, SessionState::Unknown].map(|it| closes(it, quiet));
        assert_eq!(closed, expected, "case {index}");
        let is_answered = false;
        assert!(!closes(
            SessionState::Unknown,
            Silence {
                is_answered,
                ..quiet
            }
        ));
    }
}
