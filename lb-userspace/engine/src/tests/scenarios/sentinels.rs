//! Redis: servers without terms, and Sentinels that name the leader.

use super::*;
use crate::{CheckReport, SentinelLeader, WatchReport};

pub(super) fn watched(number: u8, report: WatchReport) -> Event {
    Event::Watched {
        pool: "kv".into(),
        server: format!("n{number}").as_str().into(),
        report,
    }
}

/// Returns a message in which the Sentinel at server `number` names server `leader` as the primary.
pub(super) fn sentinel_event(number: u8, leader: u8, term: u64) -> Event {
    message(number, "cache", leader, term)
}

fn message(number: u8, name: &str, leader: u8, term: u64) -> Event {
    let leader = server_address(leader);
    watched(
        number,
        WatchReport::SentinelLeader(SentinelLeader {
            name: name.to_owned(),
            address: leader,
            term,
        }),
    )
}

fn disconnected_event(number: u8) -> Event {
    let reason = "no message of a Sentinel for 5s";
    watched(number, WatchReport::Disconnected(reason.into()))
}

impl TestAgent {
    /// Runs a check that begins after all messages so far.
    fn check_later(&mut self, number: u8, response: Response) -> Vec<Action> {
        self.now += 2 * CHECK_DURATION;
        self.check(number, response)
    }
}

fn redis() -> Config {
    let mut config = write_and_read();
    for pool in config.pools.values_mut() {
        let role = pool.role.as_mut().unwrap();
        role.sentinel = Some(lb_config::Sentinel::Named("cache".into()));
    }
    config
}

/// Creates an agent with n1 as the leader in epoch 5, and n2 and n3 as its replicas.
pub(super) fn agent_with_named_leader() -> TestAgent {
    let mut test_agent = TestAgent::new(redis());
    test_agent.check_later(1, Leader(None));
    test_agent.check_later(2, Replica(None));
    test_agent.check_later(3, Replica(None));
    assert_eq!(test_agent.writer(), None, "no message from a Sentinel");
    for number in 1..=3 {
        test_agent.handle(sentinel_event(number, 1, 5));
    }
    assert_eq!(
        test_agent.writer(),
        None,
        "a new leader needs a passed check"
    );
    test_agent.check_later(1, Leader(None));
    assert_eq!(test_agent.writer(), Some(1));
    let pool = &test_agent.agent.status(test_agent.now).pools[0];
    assert_eq!((pool.term, &pool.problem), (Some(5), &None));
    test_agent
}

#[test]
fn the_epoch_of_the_sentinels_is_the_leaders_term() {
    let mut test_agent = agent_with_named_leader();
    // n2 was promoted, but no Sentinel has reported this yet.
    test_agent.check_later(2, Leader(None));
    assert_eq!(test_agent.writer(), Some(1));
    let actions = test_agent.handle(sentinel_event(3, 2, 6));
    assert_eq!(test_agent.writer(), None);
    assert!(
        requested_checks(&actions).contains(&"n2".to_owned()),
        "{actions:?}"
    );
    test_agent.check_later(2, Leader(None));
    let term = test_agent.agent.status(test_agent.now).pools[0].term;
    assert_eq!((test_agent.writer(), term), (Some(2), Some(6)));
}

#[test]
fn a_replica_that_is_promoted_by_hand_leads_but_one_that_restarts_as_a_primary_does_not() {
    for (has_restarted, writer) in [(false, Some(2)), (true, None)] {
        let mut test_agent = agent_with_named_leader();
        test_agent.fail(1, Refused);
        if has_restarted {
            test_agent.check_later(2, Refused);
        }
        test_agent.handle(sentinel_event(3, 1, 5));
        test_agent.check_later(2, Leader(None));
        assert_eq!(test_agent.writer(), writer);
    }
}

#[test]
fn a_replica_that_is_promoted_by_hand_beside_the_primary_leads_after_it() {
    let mut test_agent = agent_with_named_leader();
    for number in [2, 1, 2, 1] {
        test_agent.check_later(number, Leader(None));
    }
    assert_eq!(test_agent.writer(), Some(1));
    for _ in 0..10 {
        test_agent.fail(1, Refused);
        test_agent.wait(std::time::Duration::from_secs(1));
        test_agent.check_later(2, Leader(None));
        test_agent.check_later(3, Replica(None));
    }
    assert_eq!(test_agent.writer(), Some(2));
}

/// n2 is detached by mistake, and n1 restarts. The Sentinels wait 30 s before they fail over.
#[test]
fn the_primary_of_the_sentinels_gets_the_writes_back_from_a_replica_that_was_promoted_by_hand() {
    let mut test_agent = agent_with_named_leader();
    let follows_n1 = |report: &mut CheckReport| {
        report.role.as_mut().unwrap().leader = Some("n1".into());
    };
    test_agent.answer(3, Replica(None), follows_n1);
    for number in [2, 1, 2, 1] {
        test_agent.check_later(number, Leader(None));
    }
    let end = test_agent.now + Duration::from_secs(10);
    while test_agent.now < end {
        test_agent.check_later(1, Refused);
        test_agent.answer(3, Replica(None), follows_n1);
        test_agent.handle(sentinel_event(3, 1, 5));
        test_agent.check_later(2, Leader(None));
    }
    assert_eq!(test_agent.writer(), Some(2));
    for _ in 0..3 {
        test_agent.handle(sentinel_event(1, 1, 5));
        test_agent.check_later(1, Leader(None));
    }
    assert_eq!(test_agent.writer(), Some(1));
}

#[test]
fn the_source_of_a_migration_loses_the_writes_when_all_named_servers_leave_it() {
    let mut config = redis();
    let pool = config.pools.get_mut("kv").unwrap();
    pool.role.as_mut().unwrap().evidence = lb_config::Evidence::Claim;
    pool.servers[0].origin = lb_config::Origin::Discovered;
    let mut test_agent = TestAgent::new(config);
    for number in 1..=3 {
        test_agent.handle(sentinel_event(number, 1, 5));
    }
    for (number, response) in [(1, Leader(None)), (2, Replica(None)), (3, Replica(None))] {
        test_agent.check_later(number, response);
    }
    let id = test_agent.id(WRITE, 1);
    assert_eq!(test_agent.writer(), Some(1));
    assert!(reset_targets(&test_agent.check_later(2, Leader(None))).contains(&id));
}

/// Returns an agent in which only n1 is named.
fn with_found_replicas() -> TestAgent {
    let mut config = redis();
    let pool = config.pools.get_mut("kv").unwrap();
    pool.role.as_mut().unwrap().evidence = lb_config::Evidence::Claim;
    pool.servers[1..]
        .iter_mut()
        .for_each(|it| it.origin = lb_config::Origin::Discovered);
    let mut test_agent = TestAgent::new(config);
    for (number, response) in [(1, Leader(None)), (2, Replica(None)), (3, Replica(None))] {
        test_agent.check_later(number, response);
        test_agent.handle(watched(number, WatchReport::NoSentinel));
    }
    test_agent
}

#[test]
fn replicas_that_are_found_before_the_first_decision_stay() {
    let test_agent = with_found_replicas();
    assert_eq!(
        (test_agent.writer(), test_agent.targets(READ)),
        (Some(1), vec![2, 3])
    );
}

#[test]
fn a_found_server_is_no_last_resort() {
    let mut test_agent = with_found_replicas();
    test_agent.check_later(1, Leader(None));
    test_agent.fail(1, Refused);
    test_agent.fail(2, Refused);
    assert_eq!(test_agent.targets(READ), [3]);
    test_agent.answer(3, Replica(None), |report| {
        report.outcome = crate::Outcome::LastResort
    });
    assert_eq!(test_agent.targets(READ), [0; 0]);
}

/// The old primary comes back with a replica that did not notice the failover. The new primary has
/// no replica.
#[test]
fn a_replaced_primary_never_becomes_the_leader_again() {
    let mut test_agent = agent_with_named_leader();
    test_agent.check_later(1, Refused);
    test_agent.handle(sentinel_event(2, 2, 6));
    test_agent.check_later(2, Leader(None));
    for _ in 0..3 {
        test_agent.check_later(1, Leader(None));
        test_agent.check_later(3, Replica(None));
        // The Sentinel at n1 has not noticed the failover either.
        test_agent.handle(sentinel_event(1, 1, 5));
        assert_eq!(test_agent.writer(), Some(2));
    }
    let problem = test_agent.problem().unwrap();
    assert!(
        problem.contains(
            "n1 claims to lead, but the cluster has already reached term 6, as the Sentinels say"
        ),
        "{problem}"
    );
    test_agent.check_later(2, Refused);
    test_agent.check_later(1, Leader(None));
    assert_eq!(test_agent.writer(), None, "also without the new leader");
}

#[test]
fn a_newer_epoch_removes_the_old_leader() {
    let mut test_agent = agent_with_named_leader();
    let old = test_agent.id(WRITE, 1);
    let actions = test_agent.handle(sentinel_event(2, 2, 6));
    assert_eq!(
        (test_agent.writer(), reset_targets(&actions)),
        (None, vec![old])
    );
}

#[test]
fn silent_sentinels_leave_the_decision_to_the_servers() {
    let mut test_agent = agent_with_named_leader();
    let tables = test_agent.agent.installed().clone();
    let mut restarted = TestAgent::adopting(redis(), tables);
    for number in 1..=3 {
        restarted.check(
            number,
            if number == 1 {
                Leader(None)
            } else {
                Replica(None)
            },
        );
        restarted.handle(disconnected_event(number));
    }
    assert_eq!(restarted.writer(), Some(1));
    assert_eq!(
        reset_targets(&restarted.handle(sentinel_event(2, 1, 5))),
        []
    );
    assert_eq!(restarted.writer(), Some(1));

    test_agent = TestAgent::new(redis());
    for number in 1..=3 {
        test_agent.check_later(
            number,
            if number == 1 {
                Leader(None)
            } else {
                Replica(None)
            },
        );
        test_agent.handle(disconnected_event(number));
    }
    assert_eq!(test_agent.writer(), Some(1));
    let problem = test_agent.problem().unwrap();
    assert!(
        problem.starts_with("lb cannot listen to the Sentinels (no message"),
        "{problem}"
    );
}

/// The Sentinels still run, and `lb forget` would remove the protection against a former primary.
#[test]
fn a_rejected_login_is_not_blamed_on_the_sentinels() {
    let mut test_agent = agent_with_named_leader();
    for _ in 0..10 {
        for number in 1..=3 {
            test_agent.reject(number, crate::Outcome::LoginRejected);
            test_agent.handle(disconnected_event(number));
        }
        test_agent.wait(Duration::from_secs(1));
    }
    assert_eq!(test_agent.writer(), Some(1));
    let concerns = test_agent.concerns();
    assert!(concerns.contains("lb cannot check"), "{concerns}");
    assert!(!concerns.contains("Sentinel"), "{concerns}");
}

/// The Sentinels may know a server by another address, for example because of NAT between them and
/// `lb`.
#[test]
fn an_unknown_address_from_the_sentinels_is_reported_and_changes_nothing() {
    let mut restarted =
        TestAgent::adopting(redis(), agent_with_named_leader().agent.installed().clone());
    for number in 1..=3 {
        restarted.check(
            number,
            if number == 1 {
                Leader(None)
            } else {
                Replica(None)
            },
        );
        restarted.handle(sentinel_event(number, 9, 5));
    }
    assert_eq!(restarted.writer(), Some(1));
    let problem = restarted.problem().unwrap();
    assert_eq!(
        problem,
        "the Sentinels name 10.0.0.19:8081, but no server of the pool has this address"
    );
}

#[test]
fn sentinels_that_have_lost_their_epoch_are_followed() {
    let mut test_agent = agent_with_named_leader();
    test_agent.now += Duration::from_secs(3);
    test_agent.handle(sentinel_event(2, 1, 0));
    test_agent.fail(1, Refused);
    test_agent.handle(sentinel_event(2, 2, 1));
    test_agent.check_later(2, Leader(None));
    assert_eq!(test_agent.writer(), Some(2));
    test_agent.fail(2, Refused);
    for _ in 0..2 {
        test_agent.check_later(1, Leader(None));
    }
    assert_eq!(test_agent.writer(), None);
}

#[test]
fn lb_accept_overrides_sentinels_that_name_a_silent_server() {
    let mut test_agent = agent_with_named_leader();
    test_agent.fail(2, Timeout);
    test_agent.handle(sentinel_event(3, 2, 6));
    assert_eq!(test_agent.writer(), None);
    assert_eq!(accept(&mut test_agent, 1), Ok(Some(6)));
    test_agent.handle(sentinel_event(3, 2, 6));
    test_agent.check_later(1, Leader(None));
    assert_eq!(test_agent.writer(), Some(1));
}

#[test]
fn the_sentinels_of_a_reused_host_do_not_count() {
    for (name, primary) in [("other", 9), ("other", 3), ("cache", 9)] {
        let mut test_agent = agent_with_named_leader();
        test_agent.check_later(
            3,
            if primary == 3 {
                Leader(None)
            } else {
                Replica(None)
            },
        );
        test_agent.handle(message(3, name, primary, 90));
        test_agent.check_later(
            3,
            if primary == 3 {
                Leader(None)
            } else {
                Replica(None)
            },
        );
        assert_eq!(test_agent.writer(), Some(1), "{name} at n{primary}");
        assert!(test_agent.agent.take_discovered().next().is_none());
    }
}

fn agent_with_optional_sentinels() -> TestAgent {
    let mut config = redis();
    let role = config.pools.get_mut("kv").unwrap().role.as_mut().unwrap();
    role.sentinel = Some(lb_config::Sentinel::IfPresent);
    let mut test_agent = TestAgent::new(config);
    test_agent.check_later(1, Leader(None));
    test_agent.check_later(2, Replica(None));
    test_agent.check_later(3, Replica(None));
    assert_eq!(test_agent.writer(), None, "there may be Sentinels");
    test_agent
}

#[test]
fn without_optional_sentinels_the_claim_of_the_server_decides() {
    let mut test_agent = agent_with_optional_sentinels();
    for number in 1..=3 {
        test_agent.handle(watched(number, WatchReport::NoSentinel));
    }
    assert_eq!((test_agent.writer(), test_agent.problem()), (Some(1), None));
}

#[test]
fn optional_sentinels_overrule_a_restarted_primary() {
    let mut test_agent = agent_with_optional_sentinels();
    for number in 1..=3 {
        test_agent.handle(sentinel_event(number, 2, 6));
    }
    test_agent.check_later(1, Leader(None));
    assert_eq!(test_agent.writer(), None);
    test_agent.check_later(2, Leader(None));
    assert_eq!(test_agent.writer(), Some(2));
}

#[test]
fn a_first_start_beside_the_old_primary_follows_the_primary_that_its_sentinels_name() {
    let mut config = redis();
    let pool = config.pools.values_mut().next().unwrap();
    pool.role.as_mut().unwrap().evidence = lb_config::Evidence::Claim;
    pool.servers.truncate(2);
    pool.servers[1].origin = lb_config::Origin::Discovered;
    let mut test_agent = TestAgent::new(config);
    test_agent.check_later(1, Leader(None));
    test_agent.handle(sentinel_event(1, 2, 1));
    test_agent.handle(sentinel_event(2, 2, 1));
    for _ in 0..2 {
        test_agent.check_later(2, Leader(None));
        test_agent.check_later(1, Leader(None));
    }
    assert_eq!(test_agent.writer(), Some(2));
}

#[test]
fn a_primary_of_sentinels_that_returns_with_a_rejected_login_gets_no_writes() {
    let mut test = agent_with_optional_sentinels();
    for number in 1..=3 {
        test.handle(sentinel_event(number, 1, 5));
    }
    test.check_later(1, Leader(None));
    for number in 1..=3 {
        test.reject(number, crate::Outcome::LoginRejected);
    }
    assert_eq!(test.writer(), Some(1));
    test.fail(1, Refused);
    test.reject(1, crate::Outcome::LoginRejected);
    assert_eq!(test.writer(), None);
}

/// Returns an agent without check results. Only the Sentinels have named n3.
fn with_unnamed_server() -> TestAgent {
    let mut config = redis();
    let pool = config.pools.get_mut("kv").unwrap();
    pool.role.as_mut().unwrap().evidence = lb_config::Evidence::Claim;
    pool.servers[2].origin = lb_config::Origin::Discovered;
    TestAgent::new(config)
}

impl TestAgent {
    /// Lets n1 lead, and n2 follow `source` or be away. The Sentinels on the `carriers` name n3, which
    /// claims to lead. Returns the writer afterwards.
    fn vote_for_n3(&mut self, epoch: u64, source: Option<u8>, carriers: &[u8]) -> Option<u8> {
        for number in 1..=3 {
            self.handle(match carriers.contains(&number) {
                true => sentinel_event(number, 3, epoch),
                false => watched(number, WatchReport::NoSentinel),
            });
        }
        let response = source.map_or(Refused, |_| Replica(None));
        self.answer(2, response, |report| {
            if let Some(role) = &mut report.role {
                role.leader = source.map(|number| format!("n{number}"));
            }
        });
        self.check_later(3, Leader(None));
        self.check_later(1, Leader(None));
        self.writer()
    }
}

/// The Sentinels know n1 by a private address, at which the balancer finds n3.
#[test]
fn an_unrelated_server_at_the_address_of_the_sentinels_gets_no_writes() {
    let worlds: [(_, &[u8]); 3] = [(Some(1), &[1, 2]), (None, &[1]), (Some(1), &[1, 2, 3])];
    for (source, carriers) in worlds {
        let mut test = with_unnamed_server();
        let (start, second) = (test.now, Duration::from_secs(1));
        while test.now < start + 20 * second {
            let writer = test.vote_for_n3(0, source, carriers);
            let may_wait = writer.is_none() && test.now < start + 4 * second;
            assert!(writer == Some(1) || may_wait, "{writer:?}, {carriers:?}");
        }
        test.fail(1, Refused);
        test.check_later(3, Leader(None));
        assert_eq!(test.writer(), None);
    }
}

#[test]
fn a_failover_to_an_unnamed_server_needs_a_follower_or_a_message_on_that_server() {
    let proofs: [(_, &[u8]); 2] = [(Some(3), &[1, 2]), (None, &[1, 3])];
    for (source, carriers) in proofs {
        let mut test = with_unnamed_server();
        for (number, response) in [(1, Leader(None)), (2, Replica(None)), (3, Refused)] {
            test.handle(sentinel_event(number, 1, 5));
            test.check_later(number, response);
        }
        for _ in 0..3 {
            assert_eq!(test.vote_for_n3(6, Some(1), &[1, 2]), Some(1));
        }
        assert_eq!(test.vote_for_n3(6, source, carriers), Some(3));
    }
}

#[test]
fn an_address_of_the_sentinels_is_not_down_before_it_has_answered() {
    let states = |test: &TestAgent| {
        let status = test.agent.status(test.now);
        Vec::from_iter(status.pools[0].servers.iter().map(|server| server.state))
    };
    for failure in [Timeout, Refused] {
        let mut test = with_unnamed_server();
        for (number, response) in [(1, Leader(None)), (2, Replica(None))] {
            test.handle(sentinel_event(number, 3, 5));
            test.check_later(number, response);
        }
        let is_about_server = |it: &Action| matches!(it, Action::Notice(Notice::Server { .. }));
        assert!(!test.fail(3, failure).iter().any(is_about_server));
        assert_eq!(states(&test), [ServerState::Up; 2]);
        assert!(test.problem().unwrap().contains("has never answered"));

        test.check_later(3, Leader(None));
        test.fail(3, failure);
        assert_eq!(states(&test)[2], ServerState::Down);
    }
}
