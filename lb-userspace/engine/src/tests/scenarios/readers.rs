//! `on_change = "move"`: readers leave a server that no longer suits their service.

use super::*;
use crate::durations::CATCH_UP_TIME;

const GRACE: Duration = Duration::from_secs(20);
const SECOND: Duration = Duration::from_secs(1);
const MAX_LAG: u64 = 100;

/// The answers of n1 to n3, each with its lag.
type Cluster = [(Response, u64); 3];

const LEADER: (Response, u64) = (Leader(Some(5)), 0);
const CURRENT: (Response, u64) = (Replica(Some(5)), 0);
const LAGGING: (Response, u64) = (Replica(Some(5)), MAX_LAG + 1);

fn start(route: Route, change: impl FnOnce(&mut Service)) -> TestAgent {
    let mut read = Service {
        on_change: ConnectionAction::Move,
        ..service("read", READ, route)
    };
    change(&mut read);
    let mut config = config(&[read]);
    let pool = config.pools.get_mut("kv").unwrap();
    pool.role.as_mut().unwrap().max_lag = Some(MAX_LAG);
    let mut test = TestAgent::new(config);
    test.run([LEADER, CURRENT, CURRENT], SECOND);
    test
}

impl TestAgent {
    /// Checks all servers once per second. Returns the targets that were reset.
    fn run(&mut self, cluster: Cluster, time: Duration) -> Vec<TargetId> {
        let mut actions = Vec::new();
        for _ in 0..time.as_secs() {
            for (number, (response, lag)) in (1..).zip(cluster) {
                let mut event = checked(self.now, number, response);
                if let Event::Checked { report, .. } = &mut event
                    && let Some(role) = &mut report.role
                {
                    role.lag = Some(lag);
                }
                actions.extend(self.handle(event));
            }
            actions.extend(self.wait(SECOND));
        }
        reset_targets(&actions)
    }

    /// Asserts that the readers of n`number` are left alone, then drained, and reset after `timeout`.
    #[track_caller]
    fn expect_move(&mut self, cluster: Cluster, number: u8, timeout: Duration) {
        let id = self.id(READ, number);
        let is_draining = |test: &Self| {
            let draining = test.agent.draining(test.now);
            draining
                .iter()
                .any(|target| target.address == server_address(number))
        };
        assert!(!self.run(cluster, GRACE - SECOND).contains(&id));
        assert!(!is_draining(self));
        assert!(!self.run(cluster, timeout - GRACE).contains(&id));
        assert!(is_draining(self));
        assert!(self.run(cluster, SECOND).contains(&id));
    }
}

#[test]
fn readers_leave_a_replica_with_lasting_lag() {
    for route in [Route::Replicas, Route::ReplicasFirst, Route::Any] {
        start(route, |_| ()).expect_move([LEADER, CURRENT, LAGGING], 3, DRAIN);
    }
}

#[test]
fn drain_timeout_lengthens_the_drain_but_does_not_shorten_the_grace_time() {
    for (drain_timeout, expected) in [(SECOND, DRAIN), (DRAIN * 2, DRAIN * 2)] {
        let mut test = start(Route::Replicas, |read| read.drain_timeout = drain_timeout);
        test.expect_move([LEADER, CURRENT, LAGGING], 3, expected);
    }
}

#[test]
fn without_a_setting_readers_get_no_deadline_until_a_command_sets_one() {
    let mut test = start(Route::Replicas, |read| {
        read.on_change = ConnectionAction::MoveIdle
    });
    let (cluster, id) = ([LEADER, CURRENT, LAGGING], test.id(READ, 3));
    let is_moving = |test: &TestAgent| {
        let moving = test.agent.status(test.now).moving;
        moving.iter().any(|target| target.id == id.0)
    };
    test.run(cluster, GRACE - SECOND);
    assert!(!is_moving(&test));
    assert!(!test.run(cluster, DRAIN * 10).contains(&id));
    assert!(is_moving(&test) && test.agent.draining(test.now).is_empty());
    let mut config = (*test.agent.config).clone();
    config.services.get_mut("read").unwrap().pause = Some(lb_config::Pause {
        is_handover: false,
        until: test.now + DRAIN,
        reset_at: Some(test.now + SECOND),
    });
    test.configure(config);
    assert!(test.run(cluster, 2 * SECOND).contains(&id));
}

#[test]
fn readers_that_stay_are_harmless_on_a_new_leader_but_not_on_a_lagging_replica() {
    let (leader, replica) = ((Leader(Some(6)), 0), (Replica(Some(6)), 0));
    for (cluster, is_harmless) in [
        ([replica, replica, leader], true),
        ([LEADER, CURRENT, LAGGING], false),
    ] {
        let mut test = start(Route::Replicas, |read| {
            read.on_change = ConnectionAction::MoveIdle
        });
        test.run(cluster, 2 * GRACE);
        let moving = test.agent.status(test.now).moving;
        let target = moving.iter().find(|it| it.server.as_str() == "n3");
        assert_eq!(target.unwrap().is_harmless, is_harmless);
    }
}

#[test]
fn a_move_without_a_deadline_ends_with_its_last_connection() {
    let mut test = start(Route::Replicas, |read| {
        read.on_change = ConnectionAction::MoveIdle
    });
    test.run([LEADER, CURRENT, LAGGING], GRACE + SECOND);
    for is_moving in [true, false] {
        test.handle(Event::ConnectionsCounted { open: [].into() });
        assert_eq!(!test.agent.status(test.now).moving.is_empty(), is_moving);
    }
}

#[test]
fn readers_in_steady_use_only_leave_a_server_whose_data_is_old() {
    for (cluster, number, is_hurried) in [
        ([LEADER, CURRENT, LAGGING], 3, true),
        ([CURRENT, (Leader(Some(6)), 0), CURRENT], 2, false),
    ] {
        let mut test = start(Route::ReplicasFirst, |read| {
            read.on_change = ConnectionAction::MoveIdle;
            read.quiet_time = lb_config::QuietTime::After(SECOND);
        });
        let id = test.id(READ, number);
        test.run(cluster, GRACE - SECOND);
        let actions = test.wait(2 * SECOND);
        let reason = if is_hurried {
            "its lag"
        } else {
            "it is the leader"
        };
        let is_move = |action: &&Action| matches!(action, Action::Notice(notice) if notice.to_string().contains(reason));
        assert_eq!(actions.iter().filter(is_move).count(), 1, "{actions:?}");
        let rules = actions.into_iter().find_map(|action| match action {
            Action::CloseSessions(rules) => Some(rules),
            _ => None,
        });
        let hurried = crate::sessions::CloseRule::stale(lb_config::QuietTime::After(SECOND), None);
        assert_eq!(Some(&rules.unwrap()[&id]) == hurried.as_ref(), is_hurried);
    }
}

#[test]
fn spikes_of_lag_move_nothing() {
    let mut test = start(Route::Replicas, |_| ());
    for _ in 0..3 {
        assert_eq!(test.run([LEADER, CURRENT, LAGGING], GRACE - SECOND), []);
        assert_eq!(test.agent.draining(test.now), []);
        assert_eq!(test.run([LEADER, CURRENT, CURRENT], CATCH_UP_TIME), []);
    }
}

#[test]
fn readers_leave_the_only_replica_if_it_lags_in_waves() {
    let (lagging, current) = ([LEADER, LAGGING, LAGGING], [LEADER, LAGGING, CURRENT]);
    for recovery in [2 * SECOND, CATCH_UP_TIME - SECOND] {
        let mut test = start(Route::ReplicasFirst, |read| {
            read.on_change = ConnectionAction::MoveIdle
        });
        let id = test.id(READ, 3);
        let mut moves_after = |cluster, time| {
            assert_eq!(test.run(cluster, time), []);
            let moving = test.agent.status(test.now).moving;
            moving.iter().any(|target| target.id == id.0)
        };
        assert!(!moves_after(lagging, 17 * SECOND));
        assert!(!moves_after(current, recovery));
        assert!(!moves_after(lagging, 2 * SECOND), "a recovery is no lag");
        assert!(moves_after(lagging, 2 * SECOND));
        assert!(!moves_after(current, CATCH_UP_TIME));
        assert!(!moves_after(lagging, 17 * SECOND));
    }
}

#[test]
fn readers_leave_a_promoted_replica() {
    let (leader, replica) = ((Leader(Some(6)), 0), (Replica(Some(6)), 0));
    start(Route::ReplicasFirst, |_| ()).expect_move([replica, leader, replica], 2, DRAIN);
}

#[test]
fn readers_leave_the_leader_when_a_replica_is_back() {
    let mut test = start(Route::ReplicasFirst, |_| ());
    test.run([LEADER, LAGGING, LAGGING], DRAIN * 2);
    assert_eq!(test.targets(READ), [1]);
    test.expect_move([LEADER, LAGGING, CURRENT], 1, DRAIN);
}

#[test]
fn the_grace_time_only_begins_when_a_better_server_exists() {
    let mut test = start(Route::Replicas, |_| ());
    assert_eq!(test.run([LEADER, LAGGING, LAGGING], DRAIN * 2), []);
    test.expect_move([LEADER, CURRENT, LAGGING], 3, DRAIN);
}

#[test]
fn a_drain_ends_with_the_last_better_server() {
    let mut test = start(Route::Replicas, |_| ());
    assert_eq!(test.run([LEADER, CURRENT, LAGGING], DRAIN - SECOND), []);
    assert_eq!(test.run([LEADER, LAGGING, LAGGING], DRAIN * 2), []);
}

#[test]
fn a_last_resort_is_no_better_server() {
    let test = start(Route::Replicas, |_| ());
    let mut config = (*test.agent.config).clone();
    config.pools.get_mut("kv").unwrap().servers[1].is_leaving = true;
    let mut test = TestAgent::adopting(config, test.agent.installed().clone());
    let id = test.id(READ, 3);
    assert!(
        !test
            .run([LEADER, CURRENT, LAGGING], DRAIN * 2)
            .contains(&id)
    );
    assert_eq!(test.targets(READ), [2]);
}
