//! Several clusters and sites in one pool, and stored records.

use std::sync::Arc;

use lb_config::{Evidence, Extractor, IdentityCheck};

use super::*;
use crate::event::CheckReport;
use crate::record::release_0_3::parse_records;
use crate::verdict::SETTLE_TIME;

pub(super) fn start(evidence: Evidence) -> TestAgent {
    TestAgent::new(config_with(evidence))
}

pub(super) fn config_with(evidence: Evidence) -> Config {
    let mut config = write_and_read();
    for pool in config.pools.values_mut() {
        pool.identity = Some(IdentityCheck::default());
        pool.role.as_mut().unwrap().evidence = evidence;
    }
    config
}

impl TestAgent {
    pub(super) fn answer(
        &mut self,
        number: u8,
        response: Response,
        change: impl Fn(&mut CheckReport),
    ) {
        self.now += INTERVAL;
        let mut event = checked(self.now, number, response);
        if let Event::Checked { report, .. } = &mut event {
            change(report);
        }
        self.handle(event);
    }

    fn answer_in(&mut self, cluster: &str, number: u8, response: Response) {
        self.answer(number, response, |report| {
            report.identity.cluster = Some(cluster.into())
        });
    }
}

#[test]
fn a_tie_between_clusters_is_reported_and_an_operator_decides() {
    let mut test = start(Evidence::Election);
    test.answer_in("a", 1, Leader(Some(5)));
    test.answer_in("b", 2, Leader(Some(9)));
    test.fail(3, Refused);
    assert_eq!(test.writer(), None);
    assert!(test.problem().unwrap().contains("lb accept kv/n1"));
    accept(&mut test, 1).unwrap();
    assert_eq!(test.writer(), Some(1));
}

#[test]
fn the_first_checks_of_a_batch_share_a_decision_and_cause_no_further_checks() {
    let mut test = start(Evidence::Election);
    let answers = [
        (1, Leader(Some(5))),
        (2, Replica(Some(5))),
        (3, Replica(Some(5))),
    ];
    let events = answers.map(|(number, response)| checked(test.now, number, response));
    let actions = test.agent.handle_all(test.now, events);
    assert_eq!(
        test.agent.pools["kv"]
            .leader()
            .map(|(it, _)| it.server.name.as_str()),
        Some("n1")
    );
    let is_extra = |action: &&Action| {
        matches!(
            action,
            Action::CheckNow { .. } | Action::SetCheckInterval { .. }
        )
    };
    assert_eq!(actions.iter().find(is_extra), None);
}

#[test]
fn followers_may_name_their_leader_by_an_id_that_no_check_reads() {
    let mut config = config_with(Evidence::Election);
    config.pools.get_mut("kv").unwrap().servers[2].origin = lb_config::Origin::Discovered;
    let mut test = TestAgent::new(config);
    for (leader, term) in [(1, Some(5)), (3, Some(6))] {
        for number in [1, 2, 3, leader] {
            let response = if number == leader {
                Leader(term)
            } else {
                Replica(term)
            };
            test.answer(number, response, |report| {
                report.role.as_mut().unwrap().leader = Some(format!("id-{leader}"))
            });
        }
        assert_eq!(test.writer(), Some(leader));
    }
}

#[test]
fn one_server_at_two_addresses_is_no_conflict() {
    let mut test = start(Evidence::Election);
    let answer = |test: &mut TestAgent, number| {
        test.answer(number, Leader(Some(5)), |report| {
            report.identity.server = Some("same".into())
        })
    };
    test.check(3, Replica(Some(5)));
    answer(&mut test, 1);
    answer(&mut test, 2);
    assert_eq!((test.writer(), test.problem()), (Some(1), None));
    test.fail(1, Refused);
    answer(&mut test, 2);
    assert_eq!(test.writer(), Some(2));
}

#[test]
fn a_replica_on_its_own_timeline_stops_no_writes_and_gets_no_reads() {
    let mut test = start(Evidence::Lock);
    test.check(1, Leader(Some(5)));
    test.check(2, Replica(Some(5)));
    test.check(3, Replica(Some(6)));
    assert_eq!((test.writer(), test.targets(READ)), (Some(1), vec![2]));
}

#[test]
fn a_replica_without_an_identity_is_in_no_other_site() {
    let mut test = start(Evidence::Claim);
    test.answer_in("group", 1, Leader(None));
    test.answer_in("group", 2, Replica(None));
    test.answer(3, Replica(None), |_| ());
    assert_eq!(test.targets(READ), [2, 3]);
}

#[test]
fn idle_readers_leave_a_replica_that_receives_nothing() {
    let mut config = config_with(Evidence::Claim);
    config.services.get_mut("read").unwrap().on_change = ConnectionAction::Reset;
    let mut test = TestAgent::with_leader(config);
    let id = test.id(READ, 2);
    let start = test.now;
    while test.now < start + Duration::from_secs(25) {
        test.check(1, Leader(Some(5)));
        let mut event = checked(test.now, 2, Replica(Some(5)));
        if let Event::Checked { report, .. } = &mut event {
            report.role.as_mut().unwrap().is_disconnected = true;
        }
        test.handle(event);
        test.check(3, Replica(Some(5)));
        assert_eq!(reset_targets(&test.wait(INTERVAL)), []);
    }
    let moving = test.agent.status(test.now).moving;
    assert_eq!(Vec::from_iter(moving.iter().map(|it| it.id)), [id.0]);
}

/// Returns an agent in which n3 is a backup server, and claims a higher term beside n1.
fn during_drill() -> TestAgent {
    let mut config = config_with(Evidence::Lock);
    config.pools.get_mut("kv").unwrap().servers[2].backup = true;
    let mut test = TestAgent::with_leader(config);
    test.answer(3, Leader(Some(6)), |_| ());
    test.answer(1, Leader(Some(5)), |_| ());
    assert_eq!(test.writer(), Some(1));
    test
}

#[test]
fn a_backup_server_displaces_no_leader_that_works_or_restarts() {
    let mut test = during_drill();
    let problem = test.problem().unwrap();
    assert!(
        problem.starts_with("n3 claims to lead in term 6 beside n1, which keeps the writes"),
        "{problem}"
    );
    test.fail(1, Refused);
    test.answer(3, Leader(Some(6)), |_| ());
    assert_eq!(test.writer(), None);
    test.answer(1, Leader(Some(5)), |_| ());
    test.answer(1, Leader(Some(5)), |_| ());
    assert_eq!(test.writer(), Some(1));
}

#[test]
fn a_backup_server_takes_over_from_a_leader_that_is_gone_or_on_command() {
    let mut test = during_drill();
    test.fail(1, Refused);
    test.now += SETTLE_TIME;
    test.answer(3, Leader(Some(6)), |_| ());
    assert_eq!(test.writer(), Some(3));

    let mut test = during_drill();
    accept(&mut test, 3).unwrap();
    test.answer(1, Leader(Some(5)), |_| ());
    assert_eq!(test.writer(), Some(3));
}

fn in_cluster_a() -> TestAgent {
    let mut test = start(Evidence::Lock);
    test.answer_in("a", 1, Leader(Some(5)));
    test.answer_in("a", 2, Replica(Some(5)));
    test.answer_in("a", 3, Replica(Some(5)));
    test
}

#[test]
fn a_stranger_beside_the_working_cluster_needs_half_of_the_named_servers() {
    for (second, writer) in [("a", None), ("b", Some(3))] {
        let mut test = in_cluster_a();
        test.answer_in("b", 3, Leader(Some(9)));
        test.answer_in(second, 2, Replica(Some(9)));
        test.answer_in("a", 1, Leader(Some(5)));
        assert_eq!(test.writer(), Some(1));
        test.fail(1, Refused);
        test.now += SETTLE_TIME;
        test.answer_in("b", 3, Leader(Some(9)));
        assert_eq!(test.writer(), writer);
    }
}

/// Returns an agent that has followed n3 into the cluster "b" while n1 and n2 were away.
fn with_n3_alone_in_cluster_b() -> TestAgent {
    let mut test = in_cluster_a();
    test.save_record(1000);
    test.fail(1, Refused);
    test.answer_in("b", 3, Leader(Some(1)));
    assert_eq!(test.writer(), None, "n2 may still be elected");
    test.fail(2, Refused);
    test.answer_in("b", 3, Leader(Some(1)));
    assert_eq!(test.writer(), Some(3));
    test.save_record(2000);
    test
}

const ORDERS: [[u8; 3]; 6] = [
    [1, 2, 3],
    [1, 3, 2],
    [2, 1, 3],
    [2, 3, 1],
    [3, 1, 2],
    [3, 2, 1],
];

impl TestAgent {
    /// Gives the new claims in the record their time, as the balancer does when it saves them.
    fn save_record(&mut self, unix_ms: u64) {
        let clock = lb_config::Clock {
            now: self.now,
            unix_ms,
            boot_id: 1,
            uptime_ms: 0,
        };
        self.agent.dated_record(&"kv".into(), clock);
    }

    /// Delivers the answers of n1 to n3 twice in this order. Returns the writer after each answer.
    fn answer_in_order(
        &mut self,
        order: [u8; 3],
        answers: [(&str, Response); 3],
    ) -> Vec<Option<u8>> {
        let mut writers = Vec::new();
        for number in order.repeat(2) {
            let (cluster, response) = answers[usize::from(number) - 1];
            self.answer_in(cluster, number, response);
            writers.push(self.writer());
        }
        writers
    }
}

#[test]
fn a_new_identity_is_followed_alone_and_yields_to_the_old_leader_with_a_larger_cluster() {
    for order in ORDERS {
        let mut test = with_n3_alone_in_cluster_b();
        test.answer_in("a", 1, Leader(Some(5)));
        assert_eq!(test.writer(), Some(3), "as many servers");
        let answers = [
            ("a", Leader(Some(5))),
            ("a", Replica(Some(5))),
            ("b", Leader(Some(1))),
        ];
        test.answer_in_order(order, answers);
        assert_eq!(test.writer(), Some(1), "{order:?}");
    }
}

#[test]
fn servers_that_hold_an_election_with_their_old_data_do_not_displace_a_restored_leader() {
    for order in ORDERS {
        let answers = [
            ("a", Replica(Some(6))),
            ("a", Leader(Some(6))),
            ("b", Leader(Some(1))),
        ];
        let writers = with_n3_alone_in_cluster_b().answer_in_order(order, answers);
        assert_eq!(writers, [Some(3); 6], "{order:?}");
    }
}

/// As release 0.3.0 has written it after a failover from n1 to n2. It drops the term of a silent server.
const RECORD_OF_0_3: &str = r#"{"kv": {
    "cluster": "a", "certainty": "confirmed", "restarts": 0, "leader": "n2",
    "words": {
        "n1": {"address": "10.0.0.11:8081", "cluster": "a", "membership": "member", "role": "leader",
               "term": null, "node": null, "source": null, "is_deposed": false, "since_unix_ms": 1},
        "n2": {"address": "10.0.0.12:8081", "cluster": "a", "membership": "member", "role": "leader",
               "term": 6, "node": null, "source": null, "is_deposed": false, "since_unix_ms": 2},
        "n3": {"address": "10.0.0.13:8081", "cluster": "b", "membership": "stranger", "role": "leader",
               "term": null, "node": null, "source": null, "is_deposed": false, "since_unix_ms": 3}
    },
    "announcement": null, "hearsay": {}
}}"#;

#[test]
fn the_refusals_in_a_record_of_release_0_3_continue() {
    let without_terms = RECORD_OF_0_3
        .replace(r#""term": 6"#, r#""term": null"#)
        .replacen("false", "true", 1);
    let only_by_a_peer = RECORD_OF_0_3
        .replace(r#""leader": "n2""#, r#""leader": "n1""#)
        .replace(r#""term": 6"#, r#""term": null"#);
    let only_by_a_peer = only_by_a_peer.replace(
        "{}",
        r#"{"10.0.0.2": {"address": "10.0.0.12:8081", "term": 6}}"#,
    );
    for (text, term) in [
        (RECORD_OF_0_3, Some(5)),
        (&without_terms, None),
        (&only_by_a_peer, Some(5)),
    ] {
        let mut config = config_with(Evidence::Claim);
        let identity = config
            .pools
            .get_mut("kv")
            .unwrap()
            .identity
            .as_mut()
            .unwrap();
        identity.cluster = Some(Extractor::Pointer("/cluster".into()));
        // The second round opens what this release writes.
        let old = parse_records(text.as_bytes()).unwrap();
        let new = parse_records(serde_json::to_string(&old).unwrap().as_bytes()).unwrap();
        assert_eq!(old, new);
        let now = Instant::now();
        let (agent, _) = Agent::with_records(
            config,
            KernelTables::default(),
            new,
            Default::default(),
            now,
        );
        let mut test = TestAgent { agent, now };
        (1..=3).for_each(|number| drop(test.handle(route_event(number))));
        test.answer_in("a", 1, Leader(term));
        test.answer_in("b", 3, Leader(Some(9)));
        test.fail(2, Refused);
        assert_eq!(test.writer(), None);
        assert!(test.problem().unwrap().contains("lb accept kv/n1"));
        accept(&mut test, 1).unwrap();
        assert_eq!(test.writer(), Some(1));
    }
}

#[test]
fn a_check_that_only_shows_progress_looks_at_no_other_server() {
    let mut test = in_cluster_a();
    for position in 1..5 {
        test.now += INTERVAL;
        for (number, response) in [(1, Leader(Some(5))), (2, Replica(Some(5)))] {
            let Event::Checked {
                server, mut report, ..
            } = checked(test.now, number, response)
            else {
                unreachable!();
            };
            report.identity.cluster = Some("a".into());
            report.role.as_mut().unwrap().position =
                Some(1000 * position - position * u64::from(number));
            let pool = Arc::make_mut(test.agent.pools.get_mut("kv").unwrap());
            if let Some(report) = pool.record_unchanged_check(test.now, &server, report) {
                assert_eq!(position, 1, "n{number}");
                pool.record_check(test.now, &server, report);
            }
        }
    }
}

fn pinned_to(name: Option<&str>) -> Config {
    let mut config = config_with(Evidence::Lock);
    config.pools.get_mut("kv").unwrap().identity = Some(IdentityCheck {
        cluster: Some(Extractor::Pointer("/id".into())),
        cluster_name: Some(Extractor::Pointer("/name".into())),
        expect: name.map(str::to_owned),
        ..IdentityCheck::default()
    });
    config
}

#[test]
fn a_server_without_the_pinned_name_gets_no_clients_even_in_a_healthy_cluster() {
    for (cluster, writer) in [
        (Some("eu/main/7"), Some(1)),
        (Some("test/7"), None),
        (None, None),
    ] {
        let mut test = TestAgent::new(pinned_to(Some("eu/main")));
        for _ in 0..3 {
            test.now += SETTLE_TIME;
            for (number, response) in [
                (1, Leader(Some(5))),
                (2, Replica(Some(5))),
                (3, Replica(Some(5))),
            ] {
                test.answer(number, response, |report| {
                    report.identity.cluster = cluster.map(str::to_owned)
                });
            }
        }
        assert_eq!(test.writer(), writer, "{cluster:?}");
        assert_eq!(test.targets(READ).is_empty(), writer.is_none());
        if writer.is_none() {
            assert!(test.problem().unwrap().contains("identity.expect"));
            assert!(
                accept(&mut test, 1)
                    .unwrap_err()
                    .contains("identity.expect")
            );
        }
    }
}

#[test]
fn a_reload_that_pins_a_name_moves_the_clients_to_that_cluster() {
    let mut test = TestAgent::new(pinned_to(None));
    test.answer_in("test/1", 1, Leader(Some(5)));
    test.answer_in("test/1", 2, Replica(Some(5)));
    test.answer_in("main/2", 3, Leader(Some(1)));
    let id = test.id(WRITE, 1);
    assert_eq!(test.writer(), Some(1));
    let config = Box::new(pinned_to(Some("main")));
    assert!(reset_targets(&test.handle(Event::Configured { config })).contains(&id));
    assert_eq!(test.writer(), Some(3));
}

#[test]
fn a_defeat_in_the_first_checks_counts_in_either_order() {
    for order in [[1, 2], [2, 1]] {
        let mut test = start(Evidence::Lock);
        test.check(3, Refused);
        for number in order {
            test.answer(number, Leader(Some(number.into())), |_| ());
        }
        assert_eq!(test.writer(), Some(2));
        test.fail(2, Refused);
        test.now += SETTLE_TIME;
        test.answer(1, Leader(Some(1)), |_| ());
        assert_eq!(test.writer(), None);
    }
}

#[test]
fn the_newer_term_of_a_backup_server_counts_if_most_servers_follow_it() {
    let mut test = during_drill();
    test.answer(2, Replica(Some(6)), |_| ());
    assert_eq!(test.writer(), Some(3));
}

#[test]
fn a_record_with_fields_that_no_longer_exist_still_parses() {
    let record =
        r#"{"kv": {"leader": "n1", "term": 5, "is_stand_in": true, "restarts": 2, "servers": {}}}"#;
    assert_eq!(
        parse_records(record.as_bytes()).unwrap()["kv"].term,
        Some(5)
    );
}

#[test]
fn a_stranger_stays_refused_while_the_last_leader_is_restored() {
    let mut test = in_cluster_a();
    test.answer_in("b", 3, Leader(Some(9)));
    test.answer_in("a", 1, Leader(Some(5)));
    test.fail(2, Refused);
    for _ in 0..3 {
        test.answer_in("c", 1, NoRole(None));
        test.answer_in("b", 3, Leader(Some(9)));
        test.now += SETTLE_TIME;
    }
    assert_eq!(test.writer(), None);
}

#[test]
fn the_leader_is_checked_as_soon_as_a_stranger_appears() {
    let mut test = in_cluster_a();
    test.answer_in("a", 1, Leader(Some(5)));
    test.now += INTERVAL;
    let mut event = checked(test.now, 3, Leader(Some(9)));
    if let Event::Checked { report, .. } = &mut event {
        report.identity.cluster = Some("b".into());
    }
    assert!(requested_checks(&test.handle(event)).contains(&"n1".to_owned()));
}

#[test]
fn a_new_cluster_on_most_hosts_only_gets_the_writes_when_the_old_leader_stops() {
    let answers = [
        ("a", Leader(Some(5))),
        ("b", Leader(Some(1))),
        ("b", Replica(Some(1))),
    ];
    for order in ORDERS {
        let mut test = in_cluster_a();
        for unix_ms in [1000, 2000, 3000] {
            test.save_record(unix_ms);
            let writers = test.answer_in_order(order, answers);
            assert_eq!(writers, [Some(1); 6], "{order:?}");
            test.now += SETTLE_TIME;
        }
        test.fail(1, Refused);
        test.answer_in("b", 2, Leader(Some(1)));
        assert_eq!(test.writer(), Some(2), "{order:?}");
    }
}

#[test]
fn one_missed_check_of_the_old_leader_does_not_give_a_new_cluster_the_writes() {
    let mut test = in_cluster_a();
    test.answer(1, Timeout, |_| ());
    test.answer_in("b", 3, Replica(Some(1)));
    test.answer_in("b", 2, Leader(Some(1)));
    assert_eq!(test.writer(), Some(1));
}
