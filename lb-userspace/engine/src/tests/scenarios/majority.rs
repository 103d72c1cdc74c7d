//! A cluster that cannot elect a leader, because too few of its servers answer.

use lb_config::Evidence;

use super::*;

const LOST: &str = "only 1 of 3 servers answers, which is no majority";

#[test]
fn a_lost_majority_is_one_problem_from_the_second_failure_until_a_server_is_back() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    assert_eq!(problems(&test_agent.fail(1, Refused)), []);
    let actions = test_agent.fail(2, Timeout);
    assert_eq!(problems(&actions), [Some(LOST.to_owned())]);
    assert_eq!(problems(&test_agent.fail(3, NoRole(Some(6)))), []);
    let concerns = test_agent.concerns();
    assert_eq!(concerns.matches("has lost its majority").count(), 1);
    for words in ["n1 is DOWN: L4CON", "n2 is DOWN: L7TOUT"] {
        assert!(concerns.contains(words), "{concerns}");
    }
    assert!(!concerns.contains("n3"), "{concerns}");

    let actions = test_agent.check(2, NoRole(Some(6)));
    assert_eq!(problems(&actions), [Some(lb_api::NO_CLAIM.to_owned())]);
    assert!(!test_agent.concerns().contains("has lost its majority"));
}

#[test]
fn a_majority_is_only_missed_if_the_servers_vote_and_may_have_stopped() {
    for (evidence, second, third, is_lost) in [
        (Evidence::Raft, Refused, Replica(Some(5)), true),
        (Evidence::Lock, Refused, Replica(Some(5)), false),
        (Evidence::Claim, Refused, Replica(Some(5)), false),
        (Evidence::Raft, CheckPortRefused, Replica(Some(5)), false),
        (Evidence::Raft, Refused, Leader(Some(6)), false),
        (Evidence::Raft, Refused, Refused, false),
    ] {
        let mut config = write_and_read();
        let pool = config.pools.values_mut().next().unwrap();
        pool.role.as_mut().unwrap().evidence = evidence;
        let mut test_agent = TestAgent::with_leader(config);
        test_agent.fail(1, Refused);
        test_agent.fail(2, second);
        for _ in 0..3 {
            test_agent.wait(INTERVAL);
            test_agent.check(3, third);
        }
        assert_eq!(
            test_agent.problem().as_deref() == Some(LOST),
            is_lost,
            "{evidence} {second:?} {third:?}"
        );
    }
}
