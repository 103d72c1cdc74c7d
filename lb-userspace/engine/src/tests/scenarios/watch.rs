//! Watch connections: a message can remove a leader at once, but a new leader needs a passed check.

use super::*;
use crate::WatchReport;

/// Returns the event of a check that ended `delay` ago.
fn delayed(now: Instant, number: u8, response: Response, delay: Duration) -> Event {
    checked(now - delay, number, response)
}

const DELAY: Duration = Duration::from_millis(5);

#[test]
fn a_watch_message_removes_a_leader_that_steps_down() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let old = test_agent.id(WRITE, 1);
    let actions = test_agent.handle(watch_event(1, NoRole(Some(5))));
    assert_eq!(
        (test_agent.writer(), reset_targets(&actions)),
        (None, vec![])
    );
    assert_eq!(requested_checks(&actions), ["n1", "n2", "n3"]);
    let actions = test_agent.handle(watch_event(1, Replica(Some(5))));
    assert_eq!(reset_targets(&actions), [old]);
}

#[test]
fn a_watch_message_of_a_new_leader_removes_the_old_one_and_requests_a_check() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let actions = test_agent.handle(watch_event(2, Leader(Some(6))));
    assert_eq!(
        test_agent.writer(),
        None,
        "a new leader needs a passed check"
    );
    assert!(
        requested_checks(&actions).contains(&"n2".to_owned()),
        "{actions:?}"
    );
    test_agent.now += DELAY;
    test_agent.check(2, Leader(Some(6)));
    assert_eq!(test_agent.writer(), Some(2));
}

#[test]
fn a_leader_with_a_newer_term_keeps_its_connections() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let actions = test_agent.handle(watch_event(1, Leader(Some(6))));
    assert_eq!(
        (test_agent.writer(), reset_targets(&actions)),
        (Some(1), vec![])
    );
    assert_eq!(requested_checks(&actions), ["n1"]);
    test_agent.now += DELAY;
    let actions = test_agent.check(1, Leader(Some(6)));
    assert_eq!(
        (test_agent.writer(), reset_targets(&actions)),
        (Some(1), vec![])
    );
}

#[test]
fn a_watch_message_without_changes_does_nothing() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    for number in 1..=3 {
        let response = if number == 1 {
            Leader(Some(5))
        } else {
            Replica(Some(5))
        };
        assert_eq!(test_agent.handle(watch_event(number, response)), []);
    }
}

#[test]
fn a_watch_message_of_a_replica_with_a_newer_term_removes_the_leader() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    test_agent.handle(watch_event(3, ReplicaOf(2, 6)));
    assert_eq!(test_agent.writer(), None);
}

/// The check was answered before the watch message was sent, and its result arrives later.
#[test]
fn a_check_that_began_before_a_watch_message_does_not_override_it() {
    let mut test_agent = TestAgent::new(write_and_read());
    test_agent.check(1, Leader(None));
    test_agent.check(2, Replica(None));
    test_agent.check(3, Replica(None));
    assert_eq!(test_agent.writer(), Some(1));
    test_agent.now += DELAY;
    test_agent.handle(watch_event(1, NoRole(None)));
    let message_time = test_agent.now;
    assert_eq!(test_agent.writer(), None);
    // Each of these checks began before the watch message, so it does not matter how late its
    // result arrives.
    for _ in 0..3 {
        test_agent.now += DELAY;
        let delay = test_agent.now - message_time;
        test_agent.handle(delayed(test_agent.now, 1, Leader(None), delay));
        assert_eq!(
            test_agent.writer(),
            None,
            "the check is older than the watch message"
        );
    }
    test_agent.now += DELAY;
    test_agent.check(1, Leader(None));
    assert_eq!(test_agent.writer(), Some(1), "the check is newer");
}

#[test]
fn a_late_watch_message_of_an_old_leader_changes_nothing() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    test_agent.check(2, Leader(Some(6)));
    let actions = test_agent.handle(watch_event(1, Leader(Some(5))));
    assert_eq!(
        (test_agent.writer(), reset_targets(&actions)),
        (Some(2), vec![])
    );
}

/// Returns the event that the watch connection of n1 was lost.
fn disconnected_event() -> Event {
    Event::Watched {
        pool: "kv".into(),
        server: "n1".into(),
        report: WatchReport::Disconnected("no message for 3s".into()),
    }
}

/// The connection also ends when the server process does.
#[test]
fn a_lost_watch_connection_causes_one_check() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    test_agent.handle(watch_event(1, Leader(Some(5))));
    assert_eq!(
        requested_checks(&test_agent.handle(disconnected_event())),
        ["n1"]
    );
    assert_eq!(
        test_agent.writer(),
        Some(1),
        "the lost connection alone changes nothing"
    );
    test_agent.check(1, Leader(Some(5)));
    assert_eq!(
        test_agent.handle(disconnected_event()),
        [],
        "it failed to connect again"
    );
}

/// A leader that was replaced still claims to lead. It is elected again and reports this before its
/// next check.
#[test]
fn an_old_leader_that_is_elected_again_removes_the_current_one() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    test_agent.check(2, Leader(Some(6)));
    test_agent.check(1, Leader(Some(5)));
    assert_eq!(test_agent.writer(), Some(2));
    let actions = test_agent.handle(watch_event(1, Leader(Some(7))));
    assert_eq!(
        test_agent.writer(),
        None,
        "a new leader needs a passed check"
    );
    assert!(
        requested_checks(&actions).contains(&"n1".to_owned()),
        "{actions:?}"
    );
    test_agent.now += DELAY;
    test_agent.check(1, Leader(Some(7)));
    assert_eq!(test_agent.writer(), Some(1));
}

#[test]
fn a_watch_that_cannot_connect_changes_nothing() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    assert_eq!(test_agent.handle(disconnected_event()), []);
    assert_eq!(test_agent.writer(), Some(1));
    let status = test_agent.agent.status(test_agent.now);
    let reasons = explanations(&status.pools[0].servers[0]).join("\n");
    assert!(
        reasons.contains("watch: disconnected, retrying: no message for 3s"),
        "{reasons}"
    );
}
