//! Changes of the configuration while the agent runs.

use std::net::SocketAddr;

use lb_config::{Pool, Server};

use super::*;
use crate::{NicVips, UnconfiguredVips};

/// Port of a service that is added and removed.
const EXTRA_PORT: u16 = 8082;

impl TestAgent {
    pub(super) fn configure(&mut self, config: Config) -> Vec<Action> {
        let config = Box::new(config);
        self.handle(Event::Configured { config })
    }

    fn count_connections(&mut self, open: &[(TargetId, u64)]) -> Vec<Action> {
        let open = open.iter().copied().collect();
        self.handle(Event::ConnectionsCounted { open })
    }
}

/// Returns `config` with a modified pool.
fn with_pool(mut config: Config, change: impl Fn(&mut Pool)) -> Config {
    config.pools.values_mut().for_each(change);
    config
}

fn config_without_server(number: usize) -> Config {
    with_pool(write_and_read(), |pool| {
        drop(pool.servers.remove(number - 1));
    })
}

fn checks_and_notices(actions: &[Action]) -> Vec<&Action> {
    let is_check_or_notice = |action: &&Action| match action {
        Action::CheckNow { .. } | Action::Notice(_) => true,
        Action::Apply(_)
        | Action::SetCheckInterval { .. }
        | Action::SetVips(_)
        | Action::ProbePaths(_)
        | Action::CloseSessions(_)
        | Action::ListMembers { .. }
        | Action::ResolveHost { .. } => false,
    };
    actions.iter().filter(is_check_or_notice).collect()
}

fn vip_actions(actions: &[Action]) -> Vec<&NicVips> {
    let changes = actions.iter().filter_map(|action| match action {
        Action::SetVips(vips) => Some(vips),
        _ => None,
    });
    changes.collect()
}

#[test]
fn an_unchanged_configuration_changes_nothing() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    test_agent.check(2, Timeout);
    let before = test_agent.agent.status(test_agent.now);
    let actions = test_agent.configure(write_and_read());
    assert_eq!(
        (ops(&actions), checks_and_notices(&actions)),
        (vec![], vec![])
    );
    assert_eq!(vip_actions(&actions), Vec::<&NicVips>::new());
    assert_eq!(test_agent.agent.status(test_agent.now), before);
}

#[test]
fn removing_the_server_that_cannot_be_checked_solves_the_problem() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let is_about_checks = |source: &ProblemSource| matches!(source, ProblemSource::Checks(_));
    let actions = test_agent.check(3, NotChecked);
    let problems = problems_with(&actions, is_about_checks);
    assert_eq!(problems, [Some("n3: ".to_owned())]);
    let actions = test_agent.configure(config_without_server(3));
    assert_eq!(problems_with(&actions, is_about_checks), [None]);
}

#[test]
fn a_server_that_joins_gets_connections_when_its_first_check_has_passed() {
    let mut test_agent = TestAgent::new(config_without_server(3));
    test_agent.check(1, Leader(Some(5)));
    test_agent.check(2, Replica(Some(5)));
    let read_target = test_agent.id(READ, 2);
    let actions = test_agent.configure(write_and_read());
    assert_eq!((ops(&actions), test_agent.targets(READ)), (vec![], vec![2]));
    // The route to the new server is still missing.
    test_agent.check(3, Replica(Some(5)));
    assert_eq!(test_agent.targets(READ), [2]);
    let actions = test_agent.handle(route_event(3));
    assert_eq!(
        (test_agent.targets(READ), reset_targets(&actions)),
        (vec![2, 3], vec![])
    );
    assert_eq!(
        (test_agent.writer(), test_agent.id(READ, 2)),
        (Some(1), read_target)
    );
}

#[test]
fn a_server_that_joins_does_not_hold_up_a_leader_change() {
    let mut test_agent = TestAgent::new(config_without_server(3));
    test_agent.check(1, Leader(Some(5)));
    test_agent.check(2, Replica(Some(5)));
    test_agent.configure(write_and_read());
    test_agent.check(2, Leader(Some(6)));
    assert_eq!(test_agent.writer(), Some(2));
    // The new server was the leader in an older term. The pool still knows the newer one.
    test_agent.handle(route_event(3));
    test_agent.check(3, Leader(Some(4)));
    assert_eq!(test_agent.writer(), Some(2));
}

#[test]
fn a_renamed_pool_keeps_its_connections_and_its_record() {
    let mut config = write_and_read();
    let mut test_agent = TestAgent::with_leader(config.clone());
    let servers = test_agent.agent.pools["kv"].record.servers.len();
    let (_, mut pool) = config.pools.pop_first().unwrap();
    pool.name = "renamed".into();
    for service in config.services.values_mut() {
        service.pool = pool.name.clone();
    }
    config.pools.insert(pool.name.clone(), pool);
    assert_eq!(reset_targets(&test_agent.configure(config)), []);
    assert_eq!(test_agent.writer(), Some(1));
    let record = &test_agent.agent.pools["renamed"].record;
    assert_eq!((record.term, record.servers.len()), (Some(5), servers));
}

#[test]
fn a_removed_server_is_drained() {
    let mut config = write_and_read();
    let read = config.services.values_mut();
    read.for_each(|service| service.drain_timeout = DRAIN / 3);
    let mut test_agent = TestAgent::with_leader(config.clone());
    let removed = test_agent.id(READ, 3);
    let actions = test_agent.configure(with_pool(config, |pool| drop(pool.servers.pop())));
    assert_eq!(
        (test_agent.targets(READ), reset_targets(&actions)),
        (vec![2], vec![])
    );
    test_agent.count_connections(&[(removed, 4)]);
    let status = test_agent.agent.status(test_agent.now);
    let [draining] = &status.draining[..] else {
        panic!("{:?}", status.draining);
    };
    assert_eq!(
        (draining.service.as_str(), draining.connections),
        ("read", 4)
    );
    assert_eq!(draining.server.as_str(), server_address(3).to_string());
    assert_eq!(draining.reset_in_ms, 10_000);
    test_agent.wait(DRAIN / 3 - TICK);
    assert_eq!(test_agent.agent.status(test_agent.now).draining.len(), 1);
    assert!(reset_targets(&test_agent.wait(TICK)).contains(&removed));
    assert_eq!(test_agent.agent.status(test_agent.now).draining, []);
}

#[test]
fn a_drain_closes_quiet_connections_until_its_end() {
    let time = Duration::from_millis(50);
    let quiet_time = lb_config::QuietTime::After(time);
    let rule = crate::sessions::CloseRule::new(quiet_time, None, None).unwrap();
    let orders = |actions: Vec<Action>| {
        actions.into_iter().find_map(|action| match action {
            Action::CloseSessions(targets) => Some(Vec::from_iter(targets)),
            _ => None,
        })
    };
    let mut config = write_and_read();
    let without_server =
        |config: &Config| with_pool(config.clone(), |pool| drop(pool.servers.pop()));
    let mut test_agent = TestAgent::with_leader(config.clone());
    let [writer, reader, removed] =
        [(WRITE, 1), (READ, 2), (READ, 3)].map(|(port, number)| test_agent.id(port, number));
    assert_eq!(orders(test_agent.configure(without_server(&config))), None);
    for service in config.services.values_mut() {
        service.quiet_time = quiet_time;
    }
    let mut config = without_server(&config);
    let actions = test_agent.configure(config.clone());
    assert_eq!(orders(actions), Some(vec![(removed, rule.clone())]));
    assert_eq!(orders(test_agent.wait(DRAIN)), Some(vec![]));

    config.services.remove("read");
    let actions = test_agent.configure(config);
    assert_eq!(orders(actions), Some(vec![(reader, rule)]));
    let deposed = test_agent.check(1, Replica(Some(99)));
    assert_eq!(reset_targets(&deposed), [writer]);
    assert_eq!(orders(deposed), None);
}

#[test]
fn an_imbalance_is_reported_if_it_lasts() {
    let test_agent = TestAgent::with_leader(write_and_read());
    let (agent, start) = (&test_agent.agent, test_agent.now);
    let mut imbalances = crate::rebalance::Imbalances::default();
    let listen = agent.config().services["read"].listen;
    for (seconds, counts, is_lasting) in [
        (0, [20, 0], false),
        (59, [20, 0], false),
        (60, [20, 1], true),
        (61, [12, 8], false),
        (62, [20, 0], false),
    ] {
        let mut open = [0; 16];
        for (number, count) in [2, 3].into_iter().zip(counts) {
            open[test_agent.id(READ, number).0 as usize] = count;
        }
        let now = start + Duration::from_secs(seconds);
        imbalances.update(now, agent.installed(), &open);
        assert_eq!(imbalances.is_lasting(listen, now), is_lasting, "{seconds}");
    }
}

#[test]
fn a_server_that_comes_back_in_time_keeps_its_connections_and_its_id() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let id = test_agent.id(READ, 3);
    test_agent.configure(config_without_server(3));
    test_agent.wait(INTERVAL);
    test_agent.configure(write_and_read());
    test_agent.handle(route_event(3));
    test_agent.check(3, Replica(Some(5)));
    assert_eq!(
        (test_agent.targets(READ), test_agent.id(READ, 3)),
        (vec![2, 3], id)
    );
    let mut all_actions = Vec::new();
    for _ in 0..60 {
        for (number, response) in [
            (1, Leader(Some(5))),
            (2, Replica(Some(5))),
            (3, Replica(Some(5))),
        ] {
            all_actions.extend(test_agent.check(number, response));
        }
        all_actions.extend(test_agent.wait(Duration::from_millis(600)));
    }
    assert_eq!(reset_targets(&all_actions), []);
}

#[test]
fn connections_to_a_removed_leader_are_reset_when_another_server_leads() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let old = test_agent.id(WRITE, 1);
    let actions = test_agent.configure(config_without_server(1));
    assert_eq!(
        (test_agent.writer(), reset_targets(&actions)),
        (None, vec![])
    );
    assert_eq!(requested_checks(&actions), ["n2", "n3"]);
    let notices = checks_and_notices(&actions);
    let expected = Notice::Leader {
        pool: "kv".into(),
        from: Some("n1".into()),
        to: None,
        term: None,
        reason: Some("it was removed from the pool".to_owned()),
        leaderless_time: Some(Duration::ZERO),
    };
    assert!(notices.contains(&&Action::Notice(expected)), "{notices:?}");
    let actions = test_agent.check(2, Leader(Some(6)));
    assert_eq!(
        (test_agent.writer(), reset_targets(&actions)),
        (Some(2), vec![old])
    );
}

#[test]
fn a_server_with_a_new_address_is_a_new_server() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let new_config = with_pool(write_and_read(), |pool| {
        pool.servers[1].address = SocketAddr::from(([10, 0, 0, 99], 8081));
    });
    let actions = test_agent.configure(new_config);
    assert_eq!(
        (test_agent.targets(READ), reset_targets(&actions)),
        (vec![3], vec![])
    );
    let status = &test_agent.agent.status(test_agent.now).pools[0].servers[1];
    assert_eq!((status.state, &status.check), (ServerState::Down, &None));
    let status = &test_agent.agent.status(test_agent.now).pools[0].servers[2];
    assert_eq!(status.state, ServerState::Up);
}

#[test]
fn a_changed_weight_fills_the_idle_half_and_resets_no_connections() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let before = test_agent.agent.installed().services[&vip(READ)];
    let weighted = with_pool(write_and_read(), |pool| pool.servers[2].weight = 3);
    let actions = test_agent.configure(weighted);
    let after = test_agent.agent.installed().services[&vip(READ)];
    assert_ne!(before.first_slot, after.first_slot);
    assert_eq!((before.id, reset_targets(&actions)), (after.id, vec![]));
    assert_eq!(checks_and_notices(&actions), Vec::<&Action>::new());
}

#[test]
fn a_changed_check_interval_marks_no_server_down() {
    let slow_checks = with_pool(write_and_read(), |pool| {
        let check = &mut pool.check;
        (check.interval, check.down_interval) = (INTERVAL * 100, INTERVAL * 100);
    });
    // The interval changes from 10 s to 0.1 s. The last result is old by then.
    let mut test_agent = TestAgent::with_leader(slow_checks);
    test_agent.wait(INTERVAL * 90);
    test_agent.configure(write_and_read());
    test_agent.wait(INTERVAL);
    assert_eq!(
        (test_agent.writer(), test_agent.targets(READ)),
        (Some(1), vec![2, 3])
    );
}

#[test]
fn a_changed_role_check_resets_terms_and_keeps_the_leader() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let other = with_pool(write_and_read(), |pool| {
        pool.role = Some(lb_config::RoleCheck::from_paths("/leader", "/follower"));
    });
    let actions = test_agent.configure(other);
    assert_eq!((ops(&actions), test_agent.writer()), (vec![], Some(1)));
    // Terms may have another meaning now, so the old ones are reset.
    test_agent.check(2, Leader(Some(2)));
    assert_eq!(
        test_agent.writer(),
        Some(1),
        "not all servers have been checked"
    );
    test_agent.check(1, Replica(Some(2)));
    test_agent.check(3, Replica(Some(2)));
    assert_eq!(test_agent.writer(), Some(2));
}

#[test]
fn a_changed_role_check_does_not_wait_forever_for_a_server_that_cannot_be_checked() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    test_agent.wait(Duration::from_secs(60));
    let other = with_pool(write_and_read(), |pool| {
        pool.role = Some(lb_config::RoleCheck::from_paths("/leader", "/follower"));
    });
    test_agent.configure(other);
    test_agent.check(1, Replica(Some(6)));
    test_agent.check(2, Leader(Some(6)));
    test_agent.check(3, NotChecked);
    assert_eq!(
        test_agent.writer(),
        None,
        "not all servers have been checked"
    );
    test_agent.wait(Duration::from_secs(60));
    assert_eq!(test_agent.writer(), Some(2));
}

#[test]
fn replacing_all_servers_resets_the_terms() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let other_servers = with_pool(write_and_read(), |pool| {
        for (index, server) in (7..).zip(&mut pool.servers) {
            *server = Server {
                name: format!("m{index}").as_str().into(),
                address: SocketAddr::from(([10, 0, 0, index], 8081)),
                ..server.clone()
            };
        }
    });
    test_agent.configure(other_servers);
    assert_eq!(test_agent.writer(), None);
    let leader = test_agent.agent.pools.values().next().unwrap().leader();
    assert!(leader.is_none());
    let problem = test_agent.problem().unwrap();
    assert_eq!(problem, "not every server has been checked yet");
}

#[test]
fn the_vip_of_a_removed_service_stays_until_its_connections_are_closed() {
    let write_only = config(&[service("write", WRITE, Route::Leader)]);
    let mut test_agent = TestAgent::with_leader(write_only.clone());
    let mut extra_service = service("more", EXTRA_PORT, Route::Replicas);
    extra_service.listen.set_ip([10, 0, 0, 101].into());
    let both = config(&[
        service("write", WRITE, Route::Leader),
        extra_service.clone(),
    ]);
    let actions = test_agent.configure(both);
    let ids = test_agent
        .agent
        .installed()
        .selectable(extra_service.listen);
    assert_eq!((ids.len(), reset_targets(&actions)), (2, vec![]));
    let wanted: BTreeSet<_> = [vip(WRITE).ip(), extra_service.listen.ip()].into();
    let unconfigured = UnconfiguredVips::Remove;
    assert_eq!(
        vip_actions(&actions),
        [&NicVips {
            wanted: wanted.clone(),
            unconfigured
        }]
    );

    // The service is removed. Its VIP stays until its connections are closed.
    let id = *ids.first().unwrap();
    let actions = test_agent.configure(write_only);
    let wanted: BTreeSet<_> = [vip(WRITE).ip()].into();
    let unconfigured = UnconfiguredVips::Keep;
    assert_eq!(
        vip_actions(&actions),
        [&NicVips {
            wanted: wanted.clone(),
            unconfigured
        }]
    );
    assert!(
        test_agent
            .agent
            .installed()
            .selectable(extra_service.listen)
            .is_empty()
    );
    test_agent.count_connections(&[(id, 1)]);
    assert_eq!(
        vip_actions(&test_agent.count_connections(&[(id, 1)])),
        Vec::<&NicVips>::new()
    );
    let [draining] = &test_agent.agent.status(test_agent.now).draining[..] else {
        panic!("one target has a connection");
    };
    assert_eq!(draining.service.as_str(), extra_service.listen.to_string());
    test_agent.count_connections(&[]);
    let actions = test_agent.count_connections(&[]);
    let unconfigured = UnconfiguredVips::Remove;
    assert_eq!(
        vip_actions(&actions),
        [&NicVips {
            wanted,
            unconfigured
        }]
    );
}

#[test]
fn a_service_that_returns_gets_its_old_target_ids() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let before = test_agent.id(READ, 2);
    test_agent.configure(config(&[service("write", WRITE, Route::Leader)]));
    test_agent.count_connections(&[(before, 1)]);
    assert!(
        !test_agent
            .agent
            .installed()
            .services
            .contains_key(&vip(READ))
    );
    test_agent.configure(write_and_read());
    assert_eq!(
        (test_agent.id(READ, 2), test_agent.targets(READ)),
        (before, vec![2, 3])
    );
    assert_eq!(test_agent.agent.status(test_agent.now).draining, []);
}

#[test]
fn after_a_restart_vips_stay_while_targets_of_removed_services_exist() {
    let installed = TestAgent::with_leader(write_and_read())
        .agent
        .installed()
        .clone();
    let write_only = config(&[service("write", WRITE, Route::Leader)]);
    let (_, actions) = Agent::new(write_only, installed, Instant::now());
    let [vips] = vip_actions(&actions)[..] else {
        panic!("{actions:?}");
    };
    assert_eq!(vips.unconfigured, UnconfiguredVips::Keep);
}
