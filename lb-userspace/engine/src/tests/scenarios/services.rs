//! Targets of services, and what happens to their connections.

use lb_config::QueueWhen;

use super::*;

#[test]
fn writes_go_to_the_leader_and_reads_to_the_replicas() {
    let test_agent = TestAgent::with_leader(write_and_read());
    assert_eq!(test_agent.writer(), Some(1));
    assert_eq!(test_agent.targets(READ), [2, 3]);
}

#[test]
fn a_queue_for_full_servers_needs_a_server() {
    let mut config = write_and_read();
    let write = config.services.get_mut("write").unwrap();
    write.queue_timeout = Duration::from_secs(5);
    write.queue_when = QueueWhen::Full;
    let mut test_agent = TestAgent::with_leader(config);
    let has_queue = |test_agent: &TestAgent| {
        let services = &test_agent.agent.installed().services;
        services[&vip(WRITE)].settings.queue
    };
    assert!(has_queue(&test_agent));
    test_agent.check(1, Refused);
    assert_eq!(test_agent.writer(), None);
    assert!(!has_queue(&test_agent));
}

#[test]
fn a_replica_waits_for_its_own_first_check_and_the_leader_for_all_first_checks() {
    let mut test_agent = TestAgent::new(write_and_read());
    assert_eq!(
        (test_agent.writer(), test_agent.targets(READ)),
        (None, vec![])
    );
    test_agent.check(1, Leader(Some(5)));
    assert_eq!(test_agent.writer(), None);
    let problem = test_agent.problem().unwrap();
    assert_eq!(problem, "not every server has been checked yet");
    test_agent.check(2, Replica(Some(5)));
    assert_eq!(test_agent.targets(READ), [2]);
    test_agent.check(3, Timeout);
    assert_eq!(test_agent.writer(), Some(1));
}

#[test]
fn a_first_check_that_never_ends_delays_the_leader_for_a_limited_time() {
    let mut test_agent = TestAgent::new(write_and_read());
    for _ in 0..2 {
        test_agent.check(1, Leader(Some(5)));
        test_agent.check(2, Replica(Some(5)));
        assert_eq!(test_agent.writer(), None);
        test_agent.wait(INTERVAL);
    }
    test_agent.wait(Duration::from_millis(500));
    test_agent.check(1, Leader(Some(5)));
    test_agent.wait(TICK);
    assert_eq!(test_agent.writer(), Some(1));
}

#[test]
fn a_server_without_a_route_gets_no_connections() {
    let (agent, _) = Agent::new(write_and_read(), KernelTables::default(), Instant::now());
    let mut test_agent = TestAgent {
        agent,
        now: Instant::now(),
    };
    test_agent.check(2, Replica(Some(5)));
    test_agent.check(3, Replica(Some(5)));
    test_agent.check(1, Leader(Some(5)));
    assert_eq!(test_agent.writer(), None);
    test_agent.handle(route_event(1));
    assert_eq!(test_agent.writer(), Some(1));
}

#[test]
fn a_lost_route_stops_new_connections_and_resets_none() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let actions = test_agent.handle(Event::RouteChanged {
        server: server_address(1).ip(),
        route: Err("it is unplugged".to_owned()),
    });
    assert_eq!(test_agent.writer(), None);
    assert_eq!(reset_targets(&actions), []);
    test_agent.handle(route_event(1));
    assert_eq!(test_agent.writer(), Some(1));
}

#[test]
fn a_replica_without_a_leader_gets_reads_until_fall() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    for _ in 0..2 {
        test_agent.check(2, NoRole(Some(6)));
        test_agent.now += INTERVAL;
    }
    assert_eq!(test_agent.targets(READ), [2, 3]);
    test_agent.check(2, NoRole(Some(6)));
    assert_eq!(test_agent.targets(READ), [3]);
}

#[test]
fn a_down_server_leaves_the_slots_before_its_connections_are_reset() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let id = test_agent.id(READ, 2);
    let actions = test_agent.fail(2, Timeout);
    assert_eq!(test_agent.targets(READ), [3]);
    let ops = ops(&actions);
    let flip_index = ops
        .iter()
        .position(|op| matches!(op, Op::SetService { .. }))
        .unwrap();
    let reset_index = ops
        .iter()
        .position(|op| *op == Op::ResetConnections { id })
        .unwrap();
    assert!(flip_index < reset_index, "{flip_index} {reset_index}");
}

#[test]
fn read_connections_stay_open_when_the_replica_becomes_the_leader() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let read = test_agent.id(READ, 2);
    let actions = test_agent.check(2, Leader(Some(6)));
    assert_eq!(test_agent.targets(READ), [3]);
    assert!(!reset_targets(&actions).contains(&read));
}

#[test]
fn replicas_first_goes_to_the_leader_in_the_same_pass_when_the_last_replica_dies() {
    let read = service("read", READ, Route::ReplicasFirst);
    let mut test_agent =
        TestAgent::with_leader(config(&[service("write", WRITE, Route::Leader), read]));
    test_agent.check(2, Refused);
    assert_eq!(test_agent.targets(READ), [3]);
    let actions = test_agent.check(3, Refused);
    assert_eq!(test_agent.targets(READ), [1]);
    let empty = ops(&actions).iter().any(
        |op| matches!(op, Op::SetSlots { targets, .. } if targets.iter().all(|&id| id == TargetId::NONE)),
    );
    assert!(!empty, "reads were rejected in between");
}

#[test]
fn a_refused_client_connection_causes_one_check() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let id = test_agent.id(WRITE, 1);
    assert_eq!(
        requested_checks(&test_agent.handle(client_refused_event(id))),
        ["n1"]
    );
    assert_eq!(
        requested_checks(&test_agent.handle(client_refused_event(id))),
        [""; 0]
    );
    test_agent.check(1, Leader(Some(5)));
    assert_eq!(
        requested_checks(&test_agent.handle(client_refused_event(id))),
        ["n1"]
    );
}

#[test]
fn the_first_and_the_last_target_of_a_service_are_reported_once() {
    let mut test_agent = TestAgent::new(write_and_read());
    let notices = |actions: &[Action]| -> Vec<(String, ServiceState)> {
        let notices = actions.iter().filter_map(|action| match action {
            Action::Notice(Notice::Service { service, state, .. }) => {
                Some((service.name.to_string(), *state))
            }
            _ => None,
        });
        notices.collect()
    };
    test_agent.check(2, Timeout);
    test_agent.check(3, Timeout);
    let up = test_agent.check(1, Leader(Some(5)));
    assert_eq!(notices(&up), [("write".to_owned(), ServiceState::Serving)]);
    assert_eq!(notices(&test_agent.check(1, Leader(Some(5)))), []);
    let down = test_agent.check(1, Refused);
    assert_eq!(
        notices(&down),
        [("write".to_owned(), ServiceState::NoTarget)]
    );
}

#[test]
fn the_status_has_connections_leader_and_checks() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let open = BTreeMap::from([(test_agent.id(WRITE, 1), 3)]);
    test_agent.handle(Event::ConnectionsCounted { open });
    test_agent.wait(Duration::from_millis(50));
    let status = test_agent.agent.status(test_agent.now);
    let (read, write) = (&status.services[0], &status.services[1]);
    assert_eq!(
        (read.name.as_str(), read.targets.len(), read.state),
        ("read", 2, ServiceState::Serving)
    );
    assert_eq!(
        (write.name.as_str(), write.targets[0].connections),
        ("write", 3)
    );
    let pool = &status.pools[0];
    assert_eq!(pool.leader.as_ref().map(|name| name.as_str()), Some("n1"));
    assert_eq!((pool.term, pool.problem.as_deref()), (Some(5), None));
    let check = pool.servers[0].check.as_ref().unwrap();
    assert_eq!(
        (check.code.as_str(), check.took_ms, check.ago_ms),
        ("L7OK", 1, 50)
    );
    test_agent.check(1, Refused);
    assert_eq!(
        test_agent.problem().as_deref(),
        Some("no server claims to lead")
    );
}

fn client_refused_event(id: TargetId) -> Event {
    Event::ClientFailed {
        id,
        failure: crate::ClientFailure::Refused,
    }
}

#[test]
fn many_services_get_new_tables_in_several_plans_and_write_services_at_once() {
    let reads = 9000..9040;
    let services = reads
        .clone()
        .map(|port| service(&format!("read{port}"), port, Route::Any));
    let writes = [WRITE, WRITE + 1].map(|port| service(&format!("z{port}"), port, Route::Leader));
    let mut test_agent = TestAgent::new(config(&services.chain(writes).collect::<Vec<_>>()));
    // Returns the number of services with this server after each plan.
    let mut count_after_check = |number, response| {
        test_agent.check(number, response);
        let (writer, mut counts) = (test_agent.writer(), Vec::new());
        loop {
            let uses_server = |port: &u16| test_agent.targets(*port).contains(&number);
            counts.push(reads.clone().filter(uses_server).count());
            if !test_agent.agent.has_deferred_changes() {
                return (counts, writer);
            }
            let _ = test_agent.agent.handle_all(test_agent.now, []);
        }
    };
    // A plan computes one table, and copies it 28 times.
    assert_eq!(count_after_check(2, Replica(None)), (vec![29, 40], None));
    assert_eq!(count_after_check(3, Replica(None)), (vec![29, 40], None));
    assert_eq!(count_after_check(1, Leader(None)), (vec![29, 40], Some(1)));
    assert_eq!(count_after_check(3, Refused), (vec![11, 0], Some(1)));
}
