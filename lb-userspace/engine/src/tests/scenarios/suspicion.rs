//! The first signs of a failure stop new connections. Open connections are only reset after proof.

use super::*;
use crate::ClientFailure;
use crate::pool::suspicion::{FULL_BACKLOG_GRACE, WATCHED_LEADER_GRACE};

const LEADS: Response = Leader(Some(5));
const FOLLOWS: Response = Replica(Some(5));
const FULL_BACKLOG: Response = LeaderWithServicePortTimeout(Some(5));

/// Checks that put the leader in doubt.
const FIRST_SIGNS: [Response; 3] = [
    Refused,
    NoRole(Some(5)),
    LeaderWithServicePortRefused(Some(5)),
];

/// Returns an agent after a failed check of its leader, and the target of this leader.
fn with_suspect_leader(first_sign: Response) -> (TestAgent, TargetId) {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let id = test_agent.id(WRITE, 1);
    let actions = test_agent.check(1, first_sign);
    assert_eq!(
        (test_agent.writer(), reset_targets(&actions)),
        (None, vec![]),
        "{first_sign:?}"
    );
    (test_agent, id)
}

/// Returns an agent with one service that resets connections whenever its settings allow it.
fn with_service(route: Route, algorithm: Algorithm, backups: &[usize]) -> TestAgent {
    let mut config = config(&[Service {
        algorithm,
        on_change: ConnectionAction::Reset,
        ..service("read", READ, route)
    }]);
    for backup in backups {
        config.pools.get_mut("kv").unwrap().servers[backup - 1].backup = true;
    }
    let mut test_agent = TestAgent::new(config);
    for (number, response) in [(1, LEADS), (2, FOLLOWS), (3, FOLLOWS)] {
        test_agent.check(number, response);
    }
    test_agent
}

#[test]
fn a_leader_that_recovers_before_fall_keeps_its_connections() {
    for first_sign in FIRST_SIGNS {
        let (mut test_agent, _) = with_suspect_leader(first_sign);
        let mut actions = test_agent.wait(INTERVAL);
        actions.extend(test_agent.check(1, first_sign));
        actions.extend(test_agent.check(2, FOLLOWS));
        let config = Box::new(write_and_read());
        actions.extend(test_agent.handle(Event::Configured { config }));
        actions.extend(test_agent.check(1, LEADS));
        assert_eq!(
            (test_agent.writer(), reset_targets(&actions)),
            (Some(1), vec![])
        );
    }
}

#[test]
fn proof_resets_the_connections_of_a_suspect_leader() {
    let proofs = [
        (1, FOLLOWS),
        (2, Leader(Some(6))),
        (2, LEADS),
        (2, ReplicaOf(3, 6)),
    ];
    for first_sign in FIRST_SIGNS {
        for (number, proof) in proofs {
            let (mut test_agent, id) = with_suspect_leader(first_sign);
            let resets = reset_targets(&test_agent.check(number, proof));
            assert_eq!(resets, [id], "{first_sign:?}, n{number} {proof:?}");
        }
        let (mut test_agent, id) = with_suspect_leader(first_sign);
        let message = watch_event(1, FOLLOWS);
        assert_eq!(reset_targets(&test_agent.handle(message)), [id]);

        let (mut test_agent, id) = with_suspect_leader(first_sign);
        for expected in [vec![], vec![id]] {
            test_agent.now += INTERVAL;
            assert_eq!(reset_targets(&test_agent.check(1, first_sign)), expected);
        }
    }
}

#[test]
fn a_leader_without_a_role_only_loses_its_writers_at_once_if_it_runs_as_a_replica() {
    for runs_as_replica in [false, true] {
        let config = clusters::config_with(lb_config::Evidence::Lock);
        let mut test_agent = TestAgent::with_leader(config);
        let id = test_agent.id(WRITE, 1);
        let mut event = checked(test_agent.now, 1, NoRole(Some(5)));
        if let Event::Checked { report, .. } = &mut event {
            report.role.as_mut().unwrap().runs_as_replica = runs_as_replica;
        }
        let actions = test_agent.handle(event);
        assert_eq!(reset_targets(&actions).contains(&id), runs_as_replica);
    }
}

/// Returns an agent whose leader has reported on its watch that it has no role, and has then given
/// this answer to more than `fall` checks. Also returns the target of this leader.
fn with_lost_lease() -> (TestAgent, TargetId) {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let id = test_agent.id(WRITE, 1);
    let mut actions = test_agent.handle(watch_event(1, NoRole(Some(5))));
    for _ in 0..5 {
        test_agent.now += INTERVAL;
        actions.extend(test_agent.check(1, NoRole(Some(5))));
    }
    assert_eq!(
        (test_agent.writer(), reset_targets(&actions)),
        (None, vec![])
    );
    (test_agent, id)
}

#[test]
fn a_watched_leader_keeps_its_connections_if_it_regains_its_role_within_a_second() {
    let (mut test_agent, _) = with_lost_lease();
    assert_eq!(reset_targets(&test_agent.check(1, LEADS)), []);
    assert_eq!(test_agent.writer(), Some(1));

    let (mut test_agent, id) = with_lost_lease();
    test_agent.now += WATCHED_LEADER_GRACE;
    assert_eq!(reset_targets(&test_agent.fail(1, NoRole(Some(5)))), [id]);
}

#[test]
fn the_grace_of_a_watched_leader_delays_no_other_proof() {
    for (number, proof) in [(1, FOLLOWS), (2, Leader(Some(6))), (2, ReplicaOf(3, 6))] {
        let (mut test_agent, id) = with_lost_lease();
        assert_eq!(reset_targets(&test_agent.check(number, proof)), [id]);
    }
    let (mut test_agent, id) = with_lost_lease();
    assert_eq!(reset_targets(&test_agent.fail(1, Refused)), [id]);
}

#[test]
fn extra_checks_do_not_reach_fall_sooner() {
    let (mut test_agent, id) = with_suspect_leader(Refused);
    let failure = ClientFailure::Refused;
    assert_eq!(test_agent.handle(Event::ClientFailed { id, failure }), []);
    for _ in 0..18 {
        test_agent.now += INTERVAL / 10;
        assert_eq!(reset_targets(&test_agent.check(1, Refused)), []);
    }
    test_agent.now += INTERVAL / 5;
    assert_eq!(reset_targets(&test_agent.check(1, Refused)), [id]);
}

#[test]
fn a_full_backlog_stops_new_connections_and_counts_only_after_a_minute() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let id = test_agent.id(WRITE, 1);
    for lasts in [false, true] {
        test_agent.check(1, FULL_BACKLOG);
        assert_eq!(test_agent.writer(), Some(1));
        test_agent.now += FULL_BACKLOG_GRACE / 2;
        assert_eq!(reset_targets(&test_agent.fail(1, FULL_BACKLOG)), []);
        assert_eq!(test_agent.writer(), None);
        test_agent.now += FULL_BACKLOG_GRACE / 2;
        match lasts {
            false => assert_eq!(reset_targets(&test_agent.check(1, LEADS)), []),
            true => assert_eq!(reset_targets(&test_agent.fail(1, FULL_BACKLOG)), [id]),
        }
    }
}

#[test]
fn new_connections_avoid_a_server_that_refuses_them() {
    let mut test_agent = with_service(Route::ReplicasFirst, Algorithm::Maglev, &[]);
    let id = test_agent.id(READ, 2);
    assert_eq!(reset_targets(&test_agent.check(2, Refused)), []);
    assert_eq!(test_agent.targets(READ), [3]);
    assert_eq!(reset_targets(&test_agent.check(3, Refused)), []);
    assert_eq!(test_agent.targets(READ), [1]);
    test_agent.check(3, FOLLOWS);
    assert_eq!(test_agent.targets(READ), [3]);
    assert_eq!(reset_targets(&test_agent.fail(2, Refused)), [id]);
}

#[test]
fn a_spare_server_only_takes_over_at_fall() {
    let active_passive = [
        (Algorithm::First, &[][..], &[2][..]),
        (Algorithm::RoundRobin, &[2, 3], &[2, 3]),
    ];
    for (algorithm, backups, spares) in active_passive {
        let mut test_agent = with_service(Route::Any, algorithm, backups);
        let id = test_agent.id(READ, 1);
        assert_eq!(ops(&test_agent.fail(1, FULL_BACKLOG)), []);
        test_agent.check(1, LEADS);
        for _ in 0..2 {
            assert_eq!(ops(&test_agent.check(1, Refused)), []);
            test_agent.now += INTERVAL;
        }
        assert_eq!(reset_targets(&test_agent.check(1, Refused)), [id]);
        assert_eq!(test_agent.targets(READ), spares);
    }
}
