//! The time without a leader, which is reported with the next leader.

use super::*;

const DELAY: Duration = Duration::from_millis(300);

/// Returns the time without a leader from the message about the new one.
fn leaderless_time(actions: &[Action]) -> Option<Duration> {
    let time = actions.iter().find_map(|action| match action {
        Action::Notice(Notice::Leader {
            to: Some(_),
            leaderless_time,
            ..
        }) => Some(*leaderless_time),
        _ => None,
    });
    time.expect("there is no new leader")
}

#[test]
fn the_time_is_unknown_for_the_first_leader() {
    let mut test_agent = TestAgent::new(write_and_read());
    test_agent.check(2, Replica(Some(5)));
    test_agent.check(3, Replica(Some(5)));
    assert_eq!(leaderless_time(&test_agent.check(1, Leader(Some(5)))), None);
}

#[test]
fn the_time_starts_with_the_first_failed_check_of_the_old_leader() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    // One failed check, then the next one passes.
    test_agent.check(1, Timeout);
    test_agent.wait(INTERVAL);
    test_agent.check(1, Leader(Some(5)));
    test_agent.wait(INTERVAL);
    test_agent.check(1, Timeout);
    test_agent.wait(INTERVAL);
    test_agent.check(1, Timeout);
    assert_eq!(test_agent.writer(), Some(1));
    test_agent.check(1, Timeout);
    assert_eq!(test_agent.writer(), None);
    test_agent.wait(DELAY);
    let actions = test_agent.check(2, Leader(Some(6)));
    assert_eq!(
        leaderless_time(&actions),
        Some(CHECK_DURATION + INTERVAL + DELAY)
    );
}

#[test]
fn the_time_starts_with_the_message_that_removes_the_old_leader() {
    for message in [
        watch_event(1, NoRole(Some(5))),
        watch_event(3, ReplicaOf(2, 6)),
    ] {
        let mut test_agent = TestAgent::with_leader(write_and_read());
        test_agent.wait(INTERVAL);
        test_agent.handle(message);
        assert_eq!(test_agent.writer(), None);
        test_agent.wait(DELAY);
        let actions = test_agent.check(2, Leader(Some(6)));
        assert_eq!(leaderless_time(&actions), Some(DELAY));
    }
}

#[test]
fn without_an_earlier_sign_the_time_starts_with_the_last_passed_check() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    test_agent.wait(DELAY);
    let actions = test_agent.check(2, Leader(Some(6)));
    assert_eq!(leaderless_time(&actions), Some(DELAY));
}

#[test]
fn the_time_is_zero_if_the_same_server_leads_in_a_newer_term() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    test_agent.wait(DELAY);
    let actions = test_agent.check(1, Leader(Some(6)));
    assert_eq!(leaderless_time(&actions), Some(Duration::ZERO));
}
