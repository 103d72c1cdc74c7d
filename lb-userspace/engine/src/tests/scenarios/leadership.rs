//! Leader changes, failed leaders and wrong claims.

use super::*;

#[test]
fn a_leader_change_is_one_slot_write_then_the_reset() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let (old, new) = (test_agent.id(WRITE, 1), test_agent.id(WRITE, 2));
    let actions = test_agent.check(2, Leader(Some(6)));
    let Some(Action::Apply(plan)) = actions.first() else {
        panic!("{actions:?}");
    };
    let write: Vec<&Op> = plan
        .iter()
        .filter(|op| {
            matches!(op, Op::ResetConnections { .. })
                || matches!(op, Op::SetSlots { targets, .. } if targets.len() == 1)
        })
        .collect();
    let first = test_agent.agent.installed().services[&vip(WRITE)].first_slot;
    assert_eq!(
        write,
        [
            &Op::SetSlots {
                first,
                targets: vec![new].into()
            },
            &Op::ResetConnections { id: old }
        ]
    );
    assert!(
        matches!(plan.last(), Some(Op::ResetConnections { .. })),
        "{plan:?}"
    );
    assert_eq!(test_agent.writer(), Some(2));
}

#[test]
fn a_newer_term_is_accepted_at_the_first_passed_check() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    test_agent.check(2, Refused);
    test_agent.check(2, Leader(Some(6)));
    assert_eq!(test_agent.writer(), Some(2));
}

#[test]
fn a_leader_that_refuses_connections_is_removed_at_once() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let actions = test_agent.check(1, Refused);
    assert_eq!(test_agent.writer(), None);
    assert_eq!(requested_checks(&actions), ["n2", "n3"]);
    let intervals = actions.iter().filter_map(|action| match action {
        Action::SetCheckInterval {
            server, interval, ..
        } => Some((server.as_str(), *interval)),
        _ => None,
    });
    let fast = ["n1", "n2", "n3"].map(|server| (server, CheckInterval::Fast));
    assert!(intervals.eq(fast), "{actions:?}");
}

#[test]
fn a_leader_without_answers_is_removed_after_fall_failures() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    test_agent.check(1, Timeout);
    test_agent.check(1, Timeout);
    assert_eq!(test_agent.writer(), Some(1));
    test_agent.check(1, Timeout);
    assert_eq!(test_agent.writer(), None);
}

#[test]
fn a_leader_that_reports_no_role_is_removed_at_once_and_down_after_fall() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let old = test_agent.id(WRITE, 1);
    test_agent.check(1, NoRole(Some(9)));
    assert_eq!(test_agent.writer(), None);
    let actions = test_agent.fail(1, NoRole(Some(9)));
    assert_eq!(reset_targets(&actions), [old]);
    let is_reported_down = actions.iter().any(|action| {
        matches!(
            action,
            Action::Notice(Notice::Server {
                state: ServerState::Down,
                code: "L7STS",
                ..
            })
        )
    });
    assert!(is_reported_down, "{actions:?}");
}

#[test]
fn a_newer_term_of_replicas_that_name_no_leader_only_counts_in_a_majority() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    test_agent.check(3, Replica(Some(9)));
    assert_eq!((test_agent.writer(), test_agent.problem()), (Some(1), None));
    test_agent.check(2, Replica(Some(9)));
    assert_eq!(test_agent.writer(), None);
}

#[test]
fn a_replica_that_names_a_newer_leader_removes_the_leader_at_once() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let old = test_agent.id(WRITE, 1);
    let actions = test_agent.check(3, ReplicaOf(2, 6));
    assert_eq!(test_agent.writer(), None);
    assert_eq!(reset_targets(&actions), [old]);
    assert_eq!(requested_checks(&actions), ["n1", "n2"]);
}

/// The new leader was elected, but does not accept clients yet.
#[test]
fn a_newer_term_from_a_failed_check_removes_the_leader() {
    for unready_response in [LeaderWithServicePortRefused, LeaderWithServicePortTimeout] {
        let mut test_agent = TestAgent::with_leader(write_and_read());
        let old = test_agent.id(WRITE, 1);
        let actions = test_agent.check(2, unready_response(Some(6)));
        assert_eq!(test_agent.writer(), None);
        assert!(reset_targets(&actions).contains(&old), "{actions:?}");
        assert_eq!(requested_checks(&actions), ["n1", "n3"]);
        let problem = test_agent.problem().unwrap();
        assert!(
            problem.ends_with("n2 claims to lead, but its check fails"),
            "{problem}"
        );
        test_agent.check(1, Leader(Some(5)));
        assert_eq!(test_agent.writer(), None);
        test_agent.check(2, Leader(Some(6)));
        assert_eq!(
            test_agent.writer(),
            Some(2),
            "n2 leads after one passed check"
        );
    }
}

#[test]
fn a_failed_check_of_the_leader_in_its_own_newer_term_is_one_failure() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    test_agent.check(1, LeaderWithServicePortTimeout(Some(6)));
    test_agent.check(1, LeaderWithServicePortTimeout(Some(6)));
    assert_eq!(test_agent.writer(), Some(1));
    test_agent.check(1, LeaderWithServicePortTimeout(Some(6)));
    assert_eq!(
        test_agent.writer(),
        None,
        "the third failure reaches `fall`"
    );
}

#[test]
fn a_newer_term_of_a_server_without_a_role_is_ignored() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    test_agent.check(3, NoRole(Some(99)));
    assert_eq!(test_agent.writer(), Some(1));
}

#[test]
fn a_server_named_as_the_new_leader_is_checked_once() {
    let mut test_agent = TestAgent::new(write_and_read());
    test_agent.handle(check_event_with_leader(
        test_agent.now,
        1,
        Leader(Some(5)),
        "1",
    ));
    test_agent.handle(check_event_with_leader(
        test_agent.now,
        2,
        Replica(Some(5)),
        "1",
    ));
    test_agent.handle(check_event_with_leader(
        test_agent.now,
        3,
        Replica(Some(5)),
        "1",
    ));
    assert_eq!(
        requested_checks(&test_agent.handle(check_event_with_leader(
            test_agent.now,
            3,
            Replica(Some(5)),
            "2"
        ))),
        ["n2"]
    );
    test_agent.handle(check_event_with_leader(
        test_agent.now,
        2,
        Replica(Some(5)),
        "1",
    ));
    let again = test_agent.handle(check_event_with_leader(
        test_agent.now,
        3,
        Replica(Some(5)),
        "2",
    ));
    assert_eq!(
        requested_checks(&again),
        [""; 0],
        "it has named this leader before"
    );
    assert_eq!(
        requested_checks(&test_agent.handle(check_event_with_leader(
            test_agent.now,
            3,
            Replica(Some(5)),
            "1"
        ))),
        [""; 0],
        "it is already the leader"
    );
}

#[test]
fn an_unknown_leader_id_leads_to_checks_of_servers_without_an_id() {
    let mut test_agent = TestAgent::new(write_and_read());
    test_agent.check(2, Timeout);
    test_agent.handle(check_event_with_leader(
        test_agent.now,
        1,
        Replica(Some(5)),
        "1",
    ));
    let actions = test_agent.handle(check_event_with_leader(
        test_agent.now,
        2,
        Replica(Some(5)),
        "3",
    ));
    assert_eq!(requested_checks(&actions), ["n3"]);
}

#[test]
fn a_former_leader_is_only_blamed_for_a_claim_after_the_new_term() {
    for (response, is_blamed) in [(Replica(Some(6)), false), (Leader(Some(5)), true)] {
        let mut test_agent = TestAgent::with_leader(write_and_read());
        test_agent.now += INTERVAL;
        let actions = test_agent.check(2, ReplicaOf(3, 6));
        assert_eq!((test_agent.writer(), problems(&actions)), (None, vec![]));
        test_agent.now += INTERVAL;
        test_agent.check(1, response);
        let problem = test_agent.problem().unwrap_or_default();
        assert_eq!(problem.contains("stop it"), is_blamed, "{problem}");
    }
}

#[test]
fn an_older_term_is_never_accepted_again_and_is_reported() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let actions = test_agent.check(2, Leader(Some(6)));
    assert_eq!(
        problems(&actions),
        [],
        "the old leader has not been checked yet"
    );
    test_agent.now += INTERVAL;
    let actions = test_agent.check(1, Leader(Some(5)));
    assert_eq!(test_agent.writer(), Some(2));
    assert!(
        test_agent
            .problem()
            .unwrap()
            .contains("n1 claims to lead in term 5, but the cluster has already reached term 6")
    );
    assert_eq!(problems(&actions).len(), 1);
    test_agent.check(2, Refused);
    test_agent.check(1, Leader(Some(5)));
    assert_eq!(test_agent.writer(), None);
    test_agent.check(1, Leader(Some(7)));
    assert_eq!(test_agent.writer(), Some(1));
    assert_eq!(test_agent.problem(), None);
}

#[test]
fn two_leaders_in_one_term_are_reported_and_get_no_writes() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let old = test_agent.id(WRITE, 1);
    let actions = test_agent.check(2, Leader(Some(5)));
    assert_eq!(test_agent.writer(), None);
    assert_eq!(reset_targets(&actions), [old]);
    let problem = test_agent.problem().unwrap();
    assert!(
        problem.contains("n1 and n2 claim to lead in term 5: no writer"),
        "{problem}"
    );
    assert_eq!(requested_checks(&actions)[0], "n1");
    test_agent.check(1, Replica(Some(5)));
    assert_eq!(test_agent.writer(), Some(2));
    assert_eq!(test_agent.problem(), None);
}

#[test]
fn without_terms_a_switchover_has_a_time_without_a_writer() {
    let mut test_agent = TestAgent::new(write_and_read());
    test_agent.check(1, Leader(None));
    test_agent.check(2, Replica(None));
    test_agent.check(3, Replica(None));
    assert_eq!(test_agent.writer(), Some(1));
    test_agent.check(2, Leader(None));
    assert_eq!(test_agent.writer(), None);
    test_agent.check(1, Replica(None));
    assert_eq!(test_agent.writer(), Some(2));
}

#[test]
fn the_same_leader_in_the_same_term_comes_back_after_rise() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    test_agent.fail(1, Refused);
    test_agent.check(1, Leader(Some(5)));
    assert_eq!(test_agent.writer(), None);
    test_agent.check(1, Leader(Some(5)));
    assert_eq!(test_agent.writer(), Some(1));
}

#[test]
fn a_leader_that_returns_has_the_same_target_id() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let id = test_agent.id(WRITE, 1);
    for term in [6, 7] {
        assert_eq!(reset_targets(&test_agent.fail(1, Refused)), [id]);
        test_agent.check(1, Leader(Some(term)));
        assert_eq!(
            (test_agent.writer(), test_agent.id(WRITE, 1)),
            (Some(1), id)
        );
    }
}

#[test]
fn on_change_keep_keeps_connections_until_the_server_is_down() {
    let mut write = service("write", WRITE, Route::Leader);
    write.on_change = ConnectionAction::Keep;
    let mut test_agent = TestAgent::with_leader(config(&[write]));
    let old = test_agent.id(WRITE, 1);
    assert_eq!(reset_targets(&test_agent.check(2, Leader(Some(6)))), []);
    assert_eq!(reset_targets(&test_agent.fail(1, Refused)), [old]);
}

#[test]
fn on_change_drain_resets_connections_at_the_deadline() {
    let mut write = service("write", WRITE, Route::Leader);
    write.on_change = ConnectionAction::Drain;
    let mut test_agent = TestAgent::with_leader(config(&[write]));
    let old = test_agent.id(WRITE, 1);
    assert_eq!(reset_targets(&test_agent.check(2, Leader(Some(6)))), []);
    let end = test_agent.now + DRAIN;
    let mut reset_at = None;
    while test_agent.now < end + TICK {
        for number in 1..=3 {
            let response = if number == 2 {
                Leader(Some(6))
            } else {
                Replica(Some(6))
            };
            test_agent.check(number, response);
        }
        if reset_targets(&test_agent.wait(TICK)) == [old] {
            reset_at.get_or_insert(test_agent.now);
        }
    }
    assert_eq!(reset_at, Some(end));
}

#[test]
fn a_long_drain_of_the_leader_ends_with_drain_timeout_after_it_is_deposed() {
    let mut write = service("write", WRITE, Route::Leader);
    write.on_change = ConnectionAction::Drain;
    let mut config = config(&[write]);
    let mut test_agent = TestAgent::with_leader(config.clone());
    let old = test_agent.id(WRITE, 1);
    drain_server(&mut config, 1, test_agent.now, 100 * DRAIN);
    test_agent.configure(config);
    // Returns the time until the reset, if there is one within two timeouts.
    let mut lead = |leader, term| {
        let start = test_agent.now;
        while test_agent.now < start + 2 * DRAIN {
            let mut actions = test_agent.check(leader, Leader(Some(term)));
            for number in (1..=3).filter(|&number| number != leader) {
                actions.extend(test_agent.check(number, Replica(Some(term))));
            }
            actions.extend(test_agent.wait(TICK));
            if reset_targets(&actions).contains(&old) {
                return Some(test_agent.now - start);
            }
        }
        None
    };
    assert_eq!(lead(1, 5), None);
    assert_eq!(lead(2, 6), Some(DRAIN));
}

/// Returns the code of the last check of server `number`.
fn last_code(test_agent: &TestAgent, number: usize) -> String {
    let status = test_agent.agent.status(test_agent.now);
    let check = status.pools[0].servers[number - 1].check.clone();
    check.map(|check| check.code).unwrap_or_default()
}

#[test]
fn servers_that_this_host_cannot_check_stay_in_use() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    for _ in 0..100 {
        for number in 1..=3 {
            let actions = test_agent.check(number, NotChecked);
            assert_eq!(reset_targets(&actions), []);
        }
        test_agent.wait(INTERVAL);
    }
    assert_eq!(
        (test_agent.writer(), test_agent.targets(READ)),
        (Some(1), vec![2, 3])
    );
    assert_eq!(last_code(&test_agent, 1), "SOCKERR");
    // A check without a result does not count, so these are only two of the three failures that
    // `fall` requires.
    for response in [Timeout, NotChecked, Timeout] {
        test_agent.check(2, response);
    }
    assert_eq!(test_agent.targets(READ), [2, 3]);
    test_agent.check(2, Timeout);
    assert_eq!(test_agent.targets(READ), [3]);
}

#[test]
fn a_first_check_without_a_result_is_not_repeated_at_once() {
    let mut test_agent = TestAgent::new(write_and_read());
    test_agent.check(1, Leader(Some(5)));
    for number in [2, 3, 2, 3] {
        let actions = test_agent.check(number, NotChecked);
        assert_eq!(requested_checks(&actions), [""; 0]);
    }
}

#[test]
fn another_server_with_a_newer_term_replaces_a_leader_that_cannot_be_checked() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    test_agent.check(1, NotChecked);
    test_agent.check(3, ReplicaOf(2, 6));
    assert_eq!(test_agent.writer(), None);
    test_agent.check(2, Leader(Some(6)));
    assert_eq!(test_agent.writer(), Some(2));
}

#[test]
fn another_claim_replaces_an_overdue_leader_without_a_term() {
    let mut test_agent = TestAgent::new(write_and_read());
    for (number, response) in [(1, Leader(None)), (2, Replica(None)), (3, Replica(None))] {
        test_agent.check(number, response);
    }
    test_agent.check(1, NotChecked);
    test_agent.check(2, Leader(None));
    assert_eq!(test_agent.writer(), None, "n1 may still be the leader");
    test_agent.check(2, Replica(None));
    assert_eq!(test_agent.writer(), Some(1));
    for _ in 0..10 {
        test_agent.wait(INTERVAL);
        test_agent.check(1, NotChecked);
        test_agent.check(2, Replica(None));
    }
    assert_eq!(test_agent.writer(), Some(1));
    test_agent.check(2, Leader(None));
    assert_eq!(test_agent.writer(), Some(2));
}

#[test]
fn a_leader_without_check_results_stays_the_leader() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let actions = test_agent.wait(Duration::from_secs(60));
    assert_eq!(
        (test_agent.writer(), test_agent.targets(READ)),
        (Some(1), vec![2, 3])
    );
    assert_eq!(reset_targets(&actions), []);
    assert_eq!(last_code(&test_agent, 1), "SOCKERR");
}

#[test]
fn after_a_stall_of_the_agent_first_checks_get_more_time() {
    let mut test_agent = TestAgent::new(write_and_read());
    test_agent.now += Duration::from_secs(60);
    test_agent.check(1, Leader(Some(5)));
    test_agent.handle(Event::Tick);
    assert_eq!(test_agent.writer(), None);
    test_agent.wait(Duration::from_millis(600));
    test_agent.check(1, Leader(Some(5)));
    test_agent.wait(Duration::from_millis(400));
    assert_eq!(
        test_agent.writer(),
        Some(1),
        "the timeout applies after the stall"
    );
}

#[test]
fn repeated_stalls_of_the_agent_do_not_prevent_a_leader() {
    let mut test_agent = TestAgent::new(write_and_read());
    for _ in 0..10 {
        test_agent.now += Duration::from_secs(1);
        test_agent.handle(Event::Tick);
        test_agent.check(1, Leader(None));
        test_agent.wait(Duration::from_millis(200));
    }
    assert_eq!(test_agent.writer(), Some(1));
}

#[test]
fn two_write_services_of_one_pool_never_have_two_writers_between_them() {
    let services = [
        service("a", WRITE, Route::Leader),
        service("b", READ, Route::Leader),
    ];
    let mut test_agent = TestAgent::with_leader(config(&services));
    let mut tables = test_agent.agent.installed().clone();
    for op in ops(&test_agent.check(2, Leader(Some(6)))) {
        tables.apply(&op);
        let ids = tables
            .services
            .keys()
            .flat_map(|&listen| tables.selectable(listen));
        let writers: BTreeSet<_> = ids.map(|id| tables.targets[&id].server).collect();
        assert!(writers.len() <= 1, "{writers:?} after {op:?}");
    }
    assert_eq!(
        (test_agent.targets(WRITE), test_agent.targets(READ)),
        (vec![2], vec![2])
    );
}

/// The reason in the message about a lost leader, for different reports of the servers.
#[test]
fn the_reason_for_a_lost_leader_is_reported() {
    let timeouts = [(1, Timeout); 3];
    let table: [(&[(u8, Response)], &str); 5] = [
        (&[(1, Replica(Some(6)))], "it reports replica in term 6"),
        (&[(1, NoRole(None))], "it reports no role"),
        (
            &[(2, ReplicaOf(3, 6))],
            "the cluster has already reached term 6",
        ),
        (&[(1, Refused)], "it accepts no connections"),
        (&timeouts, "it is DOWN"),
    ];
    for (responses, expected) in table {
        let mut test_agent = TestAgent::with_leader(write_and_read());
        let actions: Vec<Action> = responses
            .iter()
            .flat_map(|&(number, response)| test_agent.check(number, response))
            .collect();
        let message = actions.iter().find_map(|action| match action {
            Action::Notice(notice @ Notice::Leader { .. }) => Some(notice.to_string()),
            _ => None,
        });
        let expected = format!("pool kv: n1 no longer leads, no new leader: {expected}");
        assert_eq!(message, Some(expected), "{responses:?}");
    }
}

#[test]
fn an_unreadable_term_is_reported() {
    let claim_to_lead = |test_agent: &mut TestAgent, number| {
        let mut event = checked(test_agent.now, number, Leader(None));
        if let Event::Checked { report, .. } = &mut event
            && let Some(role) = &mut report.role
        {
            role.unreadable_term = Some("1f".into());
        }
        test_agent.handle(event);
        test_agent.problem().unwrap_or_default()
    };
    let mut test_agent = TestAgent::new(write_and_read());
    test_agent.check(2, Replica(None));
    test_agent.check(3, Replica(None));
    let problem = claim_to_lead(&mut test_agent, 1);
    assert_eq!(test_agent.writer(), Some(1), "no term was ever seen");
    assert!(
        problem.contains("the term of n1 cannot be read (\"1f\")"),
        "{problem}"
    );

    let mut test_agent = TestAgent::with_leader(write_and_read());
    test_agent.now += INTERVAL;
    let problem = claim_to_lead(&mut test_agent, 2);
    assert_eq!(test_agent.writer(), Some(1));
    let expected = "n2 claims to lead in a term that cannot be read (\"1f\"), but the cluster has \
                    already reached term 5";
    assert!(problem.contains(expected), "{problem}");
}

#[test]
fn a_server_without_a_first_check_is_down_with_the_cause() {
    let mut test_agent = TestAgent::new(write_and_read());
    let mut event = checked(test_agent.now, 1, NotChecked);
    if let Event::Checked { report, .. } = &mut event {
        report.detail = "no trusted CAs".to_owned();
    }
    test_agent.handle(event);
    let actions = test_agent.wait(Duration::from_secs(60));
    let names_cause = |action: &Action| match action {
        Action::Notice(Notice::Server { detail, .. }) => detail == "no trusted CAs",
        _ => false,
    };
    assert!(actions.iter().any(names_cause), "{actions:?}");
}
