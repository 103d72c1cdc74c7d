//! Missing terms, and terms that start again.

use super::*;

/// If its own query fails, Patroni answers 200 at `/primary` without a timeline.
#[test]
fn a_leader_that_omits_its_term_keeps_the_last_one() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    for _ in 0..3 {
        let actions = test_agent.check(1, Leader(None));
        assert_eq!(
            (test_agent.writer(), reset_targets(&actions)),
            (Some(1), vec![])
        );
        assert_eq!(test_agent.problem(), None);
    }
    test_agent.check(1, Leader(Some(5)));
    assert_eq!(test_agent.writer(), Some(1));
}

#[test]
fn a_leader_that_omits_its_term_loses_to_a_newer_term() {
    for newer in [Leader(Some(6)), ReplicaOf(2, 6)] {
        let mut test_agent = TestAgent::with_leader(write_and_read());
        test_agent.check(1, Leader(None));
        test_agent.check(2, newer);
        assert_eq!(test_agent.writer(), (newer == Leader(Some(6))).then_some(2));
        test_agent.check(1, Leader(None));
        assert_ne!(test_agent.writer(), Some(1));
    }
}

#[test]
fn two_leaders_that_omit_their_terms_get_no_writes() {
    for order in [[1, 2], [2, 1]] {
        let mut test_agent = TestAgent::with_leader(write_and_read());
        for number in order {
            test_agent.check(number, Leader(None));
        }
        assert_eq!(test_agent.writer(), None, "{order:?}");
        test_agent.check(1, Leader(None));
        assert_eq!(test_agent.writer(), None, "{order:?}");
        test_agent.check(1, Leader(Some(5)));
        assert_eq!(test_agent.writer(), Some(1), "{order:?}");
    }
}

#[test]
fn a_leader_that_omits_its_term_still_conflicts_in_its_last_term() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    test_agent.check(1, Leader(None));
    test_agent.check(3, Leader(None));
    test_agent.check(2, Leader(Some(5)));
    assert_eq!(test_agent.writer(), None);
    test_agent.check(1, Leader(None));
    assert_eq!(test_agent.writer(), None);
}

/// Returns an agent that has seen n3 replace n1 and n2, and then all servers stop.
fn after_two_failovers() -> TestAgent {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    test_agent.check(2, Leader(Some(6)));
    test_agent.check(3, Leader(Some(7)));
    for number in 1..=3 {
        test_agent.fail(number, Refused);
    }
    test_agent
}

#[test]
fn a_restored_server_that_has_not_lost_leads_in_a_lower_term() {
    for number in [1, 2] {
        let mut test_agent = TestAgent::with_leader(write_and_read());
        for number in 1..=3 {
            test_agent.fail(number, Refused);
        }
        for _ in 0..2 {
            test_agent.check(number, Leader(Some(1)));
        }
        assert_eq!(
            (test_agent.writer(), test_agent.problem()),
            (Some(number), None)
        );
    }
}

#[test]
fn a_defeat_ends_when_the_last_leader_has_steadily_lost_its_data_or_follows() {
    let table = [
        (Replica(Some(7)), None),
        (NoRole(Some(7)), None),
        (NoRole(Some(0)), Some(1)),
        (ReplicaOf(1, 1), Some(1)),
    ];
    for (last_leader, writer) in table {
        let mut test_agent = after_two_failovers();
        for round in 0..4 {
            assert!(
                round > 2 || test_agent.writer().is_none(),
                "{last_leader:?}"
            );
            test_agent.now += Duration::from_secs(1);
            test_agent.check(1, Leader(Some(1)));
            test_agent.check(3, last_leader);
        }
        assert_eq!(test_agent.writer(), writer, "{last_leader:?}");
    }
}

/// n1 is restored, and reaches the term in which it was replaced. No check has seen it as a replica.
#[test]
fn a_defeat_ends_if_the_server_holds_the_lock_and_all_others_are_replicas() {
    use lb_config::Evidence::{Claim, Election, Lock};

    let replica = Replica(Some(6));
    for (evidence, others, writer) in [
        (Lock, [replica, replica], Some(1)),
        // The server that does not answer may be the real leader.
        (Lock, [Refused, replica], None),
        (Lock, [replica, Refused], None),
        (Claim, [replica, replica], None),
        (Election, [replica, replica], None),
    ] {
        let mut test_agent = TestAgent::with_leader(clusters::config_with(evidence));
        test_agent.check(2, Leader(Some(6)));
        for number in 1..=3 {
            test_agent.fail(number, Refused);
        }
        for second in 0..12 {
            // In a switchover, all others are replicas for a moment.
            assert!(second > 7 || test_agent.writer().is_none());
            test_agent.now += Duration::from_secs(1);
            test_agent.check(1, Leader(Some(5)));
            test_agent.check(2, others[0]);
            test_agent.check(3, others[1]);
        }
        assert_eq!(test_agent.writer(), writer, "{evidence:?}, {others:?}");
    }
}

/// n1 is started by hand with its old data, and takes the lock while n2 is made a standby.
#[test]
fn a_lock_ends_no_defeat_in_maintenance_mode() {
    for (is_in_maintenance, writer) in [(true, None), (false, Some(1))] {
        let config = clusters::config_with(lb_config::Evidence::Lock);
        let mut test_agent = TestAgent::with_leader(config);
        test_agent.fail(1, Refused);
        test_agent.check(2, Leader(Some(6)));
        let replica = Replica(Some(6));
        let end = test_agent.now + Duration::from_secs(30);
        while test_agent.now < end {
            for (number, response) in [(2, replica), (3, replica), (1, Leader(Some(5)))] {
                test_agent.answer(number, response, |report| {
                    report.role.as_mut().unwrap().is_in_maintenance = is_in_maintenance;
                });
            }
        }
        assert_eq!(test_agent.writer(), writer);
    }
}

/// n1 is restored. n2 fails its checks, because it lags, or because it starts as the old primary.
#[test]
fn a_lock_ends_a_defeat_beside_a_lagging_replica_but_not_beside_a_server_that_starts() {
    for (runs_as_replica, writer) in [(true, Some(1)), (false, None)] {
        let config = clusters::config_with(lb_config::Evidence::Lock);
        let mut test_agent = TestAgent::with_leader(config);
        test_agent.fail(1, Refused);
        test_agent.check(2, Leader(Some(6)));
        let end = test_agent.now + Duration::from_secs(10);
        while test_agent.now < end {
            test_agent.answer(2, NoRole(Some(6)), |report| {
                report.role.as_mut().unwrap().runs_as_replica = runs_as_replica;
            });
            test_agent.check(3, Replica(Some(6)));
            test_agent.check(1, Leader(Some(5)));
        }
        assert_eq!(test_agent.writer(), writer);
    }
}

#[test]
fn lb_accept_ends_the_exception() {
    let mut test_agent = after_two_failovers();
    for _ in 0..2 {
        test_agent.check(1, Leader(Some(1)));
    }
    assert_eq!(test_agent.writer(), None);
    let problem = test_agent.problem().unwrap();
    let command =
        ": start n3 again; only if n1 has all data, for example after a restore: lb accept kv/n1";
    assert!(problem.contains(command), "{problem}");
    let status = test_agent.agent.status(test_agent.now);
    let reasons = explanations(&status.pools[0].servers[0]).join("\n");
    assert!(reasons.contains(command), "{reasons}");

    assert_eq!(accept(&mut test_agent, 1), Ok(Some(1)));
    assert_eq!((test_agent.writer(), test_agent.problem()), (Some(1), None));
    test_agent.check(1, Leader(Some(1)));
    assert_eq!(test_agent.writer(), Some(1));
    test_agent.check(2, Replica(Some(1)));
    test_agent.check(2, Leader(Some(2)));
    assert_eq!(test_agent.writer(), Some(2));
    test_agent.check(1, Leader(Some(1)));
    assert_eq!(test_agent.writer(), Some(2));
}

/// Applies an `lb accept` of another balancer, which had seen term 7, and now has `leader` in `term`.
fn follow_accept(test_agent: &mut TestAgent, leader: u8, term: u64) -> Result<(), String> {
    let leader = crate::Leader {
        name: format!("n{leader}").into(),
        address: server_address(leader),
        term: Some(term),
    };
    let (now, command) = (test_agent.now, (&"n1".into(), Some(7), Duration::ZERO));
    let agent = &mut test_agent.agent;
    agent
        .follow_accept(now, &"kv".into(), command, &[leader])
        .map(drop)
}

#[test]
fn an_accept_of_another_balancer_only_accepts_its_current_leader() {
    let mut test_agent = after_two_failovers();
    // The rebuilt cluster has had a failover before the command arrives.
    for _ in 0..2 {
        test_agent.check(2, Leader(Some(2)));
    }
    assert!(follow_accept(&mut test_agent, 1, 1).is_err());
    assert!(follow_accept(&mut test_agent, 2, 1).is_err());
    assert_eq!(test_agent.writer(), None);
    for _ in 0..2 {
        assert_eq!(follow_accept(&mut test_agent, 2, 2), Ok(()));
        assert_eq!(test_agent.writer(), Some(2));
    }
}

#[test]
fn an_accept_of_another_balancer_does_not_bring_back_a_replaced_leader() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    test_agent.check(2, Leader(Some(8)));
    test_agent.fail(2, Refused);
    test_agent.check(1, Leader(Some(5)));
    let refusal = follow_accept(&mut test_agent, 1, 5).unwrap_err();
    assert_eq!(refusal, "it has seen a newer leader since");
    assert_eq!(test_agent.writer(), None);
}

/// Reports of the servers, the server for `lb accept` and the expected error.
type Row<'a> = (&'a [(u8, Response)], u8, &'a str);

#[test]
fn lb_accept_rejects_a_leader_that_was_replaced() {
    let table: [Row; 7] = [
        (&[], 1, "n1 is already the leader"),
        (&[], 2, "n1 leads in term 5, and its claim is valid"),
        (&[], 9, "pool kv has no server n9"),
        (
            &[(2, Leader(Some(6))), (1, Leader(Some(5)))],
            1,
            "n2 leads in term 6, and its claim is valid",
        ),
        (&[(1, Refused)], 2, "n2 does not claim to lead"),
        (
            &[(3, ReplicaOf(2, 6)), (1, Leader(Some(5)))],
            1,
            "n3 is in a newer term",
        ),
        (
            &[(2, Leader(Some(5)))],
            1,
            "the term of n1 is not the problem: n1 and n2 claim to lead in term 5",
        ),
    ];
    for (responses, number, expected) in table {
        let mut test_agent = TestAgent::with_leader(write_and_read());
        for &(number, response) in responses {
            test_agent.check(number, response);
        }
        let (writer, problem) = (test_agent.writer(), test_agent.problem());
        let error = accept(&mut test_agent, number).unwrap_err();
        assert!(error.contains(expected), "{responses:?}: {error}");
        assert_eq!(
            (test_agent.writer(), test_agent.problem()),
            (writer, problem.clone())
        );
        assert!(!problem.unwrap_or_default().contains("lb accept"));
    }
}
