//! MySQL: servers without terms, whose replicas can accept writes.

use lb_config::Evidence;

use super::clusters::start;
use super::*;

/// What a server says.
#[derive(Clone, Copy, Debug)]
enum Says {
    /// It is writable, and has no source.
    Primary,
    ReadOnly(u8),
    /// It is writable, and replicates from this server.
    Writable(u8),
    /// It is writable, and cannot reach this source.
    Calling(u8),
    /// It is writable, and its replication from this server is stopped.
    Stopped(u8),
    /// It is read-only, and has no source.
    Locked,
    Gone,
    /// It refuses one check.
    Restarts,
    /// All servers repeat their last answers for these seconds.
    Stays(u64),
}
use Says::{Calling, Gone, Locked, Primary, ReadOnly, Restarts, Stays, Stopped, Writable};

impl TestAgent {
    fn repeat_answers(&mut self, seconds: u64) {
        let end = self.now + Duration::from_secs(seconds);
        while self.now < end {
            for number in 1..=3 {
                let member = &self.agent.pools["kv"].members[usize::from(number) - 1];
                let (last, _) = member.last_check.clone().unwrap();
                self.answer(number, Refused, |report| {
                    (report.outcome, report.role) = (last.outcome, last.role.clone());
                });
            }
        }
    }
}

fn writer_after(answers: &[(u8, Says)]) -> Option<u8> {
    agent_after(answers).writer()
}

fn agent_after(answers: &[(u8, Says)]) -> TestAgent {
    let mut test = start(Evidence::Claim);
    for &(number, says) in answers {
        let (response, source) = match says {
            Gone => {
                test.fail(number, Refused);
                continue;
            }
            Restarts => {
                test.check(number, Refused);
                continue;
            }
            Stays(seconds) => {
                test.repeat_answers(seconds);
                continue;
            }
            Primary => (Leader(None), None),
            Locked => (NoRole(None), None),
            ReadOnly(source) => (Replica(None), Some(source)),
            Writable(source) | Calling(source) | Stopped(source) => (Leader(None), Some(source)),
        };
        // The second check reaches `rise`.
        for _ in 0..2 {
            test.answer(number, response, |report| {
                let role = report.role.as_mut().unwrap();
                (role.node_id, role.leader) =
                    (Some(number.to_string()), source.map(|id| id.to_string()));
                role.has_both_roles = matches!(says, Writable(_) | Calling(_));
                role.is_disconnected = matches!(says, Calling(_));
            });
        }
    }
    test
}

#[test]
fn a_writable_replica_only_leads_after_a_promotion() {
    type Row<'a> = (&'a str, &'a [(u8, Says)], Option<u8>);
    let table: [Row<'_>; 14] = [
        (
            "it follows a new primary that the file lacks",
            &[(2, Writable(1)), (1, Primary), (1, Gone), (2, Writable(9))],
            None,
        ),
        (
            "it takes over the primary's channel and replica",
            &[
                (2, Writable(1)),
                (1, Writable(9)),
                (1, Gone),
                (2, Writable(9)),
                (3, ReadOnly(2)),
            ],
            Some(2),
        ),
        ("it lacks read_only", &[(2, Writable(1))], Some(1)),
        (
            "and its source fails",
            &[(2, Writable(1)), (1, Primary), (1, Gone), (2, Calling(1))],
            None,
        ),
        (
            "a backup stops its replication",
            &[(2, Writable(1)), (1, Primary), (2, Stopped(1))],
            Some(1),
        ),
        (
            "and the primary restarts",
            &[(2, Writable(1)), (1, Primary), (2, Stopped(1)), (1, Gone)],
            None,
        ),
        (
            "it restarts without read_only",
            &[(1, Gone), (2, Gone), (2, Calling(1))],
            None,
        ),
        ("read_only goes off", &[(1, Gone), (2, Calling(1))], Some(2)),
        (
            "before its source is stopped",
            &[(2, Stopped(1)), (1, Primary), (1, Gone)],
            Some(2),
        ),
        (
            "a backup begins while the primary restarts",
            &[(2, Writable(1)), (1, Primary), (1, Gone), (2, Stopped(1))],
            None,
        ),
        (
            "a named server follows it",
            &[(2, Writable(1)), (1, Primary), (1, Gone), (3, ReadOnly(2))],
            Some(2),
        ),
        (
            "and the old primary returns",
            &[(1, Gone), (2, Calling(1)), (1, Primary), (2, Writable(1))],
            Some(2),
        ),
        (
            "a source from outside",
            &[(1, Gone), (1, ReadOnly(9)), (1, Writable(9))],
            Some(1),
        ),
        (
            "all replicas leave the primary",
            &[(2, Primary), (3, ReadOnly(2))],
            Some(2),
        ),
    ];
    for (case, answers, expected) in table {
        let healthy = [(1, Primary), (2, ReadOnly(1)), (3, ReadOnly(1))];
        assert_eq!(
            writer_after(&[&healthy, answers].concat()),
            expected,
            "{case}"
        );
    }
}

#[test]
fn of_two_primaries_that_follow_each_other_the_first_gets_the_writes_until_it_fails() {
    let mut answers = vec![(2, Writable(1)), (3, Gone), (1, Writable(2))];
    assert_eq!(writer_after(&answers), Some(1));
    answers.extend([(1, Gone), (2, Calling(1))]);
    assert_eq!(writer_after(&answers), Some(2));
    answers.extend([(1, Writable(2)), (2, Writable(1)), (1, Writable(2))]);
    assert_eq!(writer_after(&answers), Some(2));
    answers.extend([(2, Gone), (1, Calling(2))]);
    assert_eq!(writer_after(&answers), Some(1));
}

const PAIR: [(u8, Says); 3] = [(1, Writable(2)), (2, Writable(1)), (3, Gone)];

#[test]
fn only_its_own_answer_makes_the_leader_a_replica() {
    let repair = [(2, Stopped(1)), (2, Primary), (1, Writable(2))];
    assert_eq!(writer_after(&[PAIR, repair].concat()), Some(1));
    let with_replica = [
        &PAIR[..2],
        &[(3, ReadOnly(2))],
        &repair,
        &[(3, ReadOnly(2)), (2, Primary)],
    ];
    assert_eq!(writer_after(&with_replica.concat()), Some(1));
    let healthy = [(1, Primary), (2, Writable(1)), (3, Gone)];
    for switchover in [
        [(1, Writable(2)), (2, Primary)],
        [(2, Primary), (1, Writable(2))],
    ] {
        assert_eq!(writer_after(&[&healthy[..], &switchover].concat()), Some(2));
    }
}

#[test]
fn the_drain_of_a_pair_names_the_command_that_moves_the_writes() {
    let mut test = agent_after(&PAIR);
    let mut config = Box::new(test.agent.config().clone());
    drain_server(&mut config, 1, test.now, DRAIN);
    test.handle(Event::Configured { config });
    assert_eq!(test.writer(), None);
    assert!(test.problem().unwrap().contains("lb accept kv/n2"));
    accept(&mut test, 2).unwrap();
    assert_eq!(test.writer(), Some(2));
}

#[test]
fn a_reset_replica_gets_no_writes_during_a_snapshot_of_the_primary() {
    let mut answers = vec![
        (1, Primary),
        (2, Writable(1)),
        (3, Gone),
        (2, Primary),
        (1, Primary),
    ];
    answers.extend([(1, Locked), (2, Primary)]);
    assert_eq!(writer_after(&answers), None);
    answers.push((1, Primary));
    assert_eq!(writer_after(&answers), Some(1));
}

#[test]
fn a_lone_server_with_an_unknown_source_needs_a_command() {
    let mut test = agent_after(&[(1, Writable(9)), (2, Gone), (3, Gone)]);
    assert_eq!(test.writer(), None);
    assert!(test.problem().unwrap().contains("lb accept kv/n1"));
    accept(&mut test, 1).unwrap();
    assert_eq!(test.writer(), Some(1));
}

const HEALTHY: [(u8, Says); 3] = [(1, Primary), (2, ReadOnly(1)), (3, ReadOnly(1))];

#[test]
fn only_a_recent_promotion_keeps_the_writes_from_a_restarted_primary() {
    for (before, seconds, writer) in [
        (ReadOnly(1), 2, 2),
        (ReadOnly(1), 55, 2),
        (ReadOnly(1), 65, 1),
        (Restarts, 2, 1),
        (Writable(1), 65, 1),
    ] {
        let mut answers = HEALTHY.to_vec();
        answers.extend([
            (2, before),
            (2, Primary),
            (2, Stays(seconds)),
            (1, Gone),
            (2, Stays(10)),
        ]);
        assert_eq!(writer_after(&answers), Some(2));
        answers.extend([(1, Primary), (1, Stays(10))]);
        let problem = agent_after(&answers).problem().unwrap();
        assert!(problem.contains("the only copy"), "{problem}");
        assert_eq!(
            writer_after(&answers),
            Some(writer),
            "{before:?}, {seconds} s"
        );
    }
}

#[test]
fn a_former_replica_only_outranks_the_writer_by_followers_that_have_just_left_it() {
    let reset = [(2, Primary), (2, Stays(10))];
    let chain = [(1, Primary), (2, Writable(1)), (3, ReadOnly(2))];
    assert_eq!(writer_after(&[&chain[..], &reset].concat()), Some(1));
    for (seconds, writer) in [(5, 2), (65, 1)] {
        let moved = [(3, ReadOnly(2)), (3, Stays(seconds))];
        assert_eq!(
            writer_after(&[&HEALTHY[..], &moved, &reset].concat()),
            Some(writer)
        );
    }
}

#[test]
fn found_replicas_count_in_a_failover_right_after_their_first_check() {
    for leader_fails_first in [false, true] {
        assert_eq!(writer_after_early_failover(leader_fails_first), Some(2));
    }
}

fn writer_after_early_failover(leader_fails_first: bool) -> Option<u8> {
    let mut config = super::clusters::config_with(Evidence::Claim);
    for server in &mut config.pools.get_mut("kv").unwrap().servers[1..] {
        server.origin = lb_config::Origin::Discovered;
    }
    let mut only_named = config.clone();
    only_named.pools.get_mut("kv").unwrap().servers.truncate(1);
    let mut test = TestAgent::new(only_named);
    test.answer(1, Leader(Some(1)), |_| ());
    test.configure(config);
    if leader_fails_first {
        test.check(1, Refused);
    }
    for number in [2, 3] {
        test.handle(route_event(number));
        test.answer(number, Replica(Some(1)), |report| {
            report.role.as_mut().unwrap().is_disconnected = leader_fails_first
        });
    }
    test.fail(1, Refused);
    for (number, response) in [
        (2, Leader(Some(2))),
        (3, Replica(Some(2))),
        (1, Leader(Some(1))),
    ] {
        test.answer(number, response, |_| ());
    }
    test.repeat_answers(10);
    test.writer()
}

#[test]
fn a_replica_of_the_passive_primary_gets_reads_while_that_follows_the_leader() {
    let mut answers = vec![
        (1, Writable(2)),
        (2, Writable(1)),
        (3, ReadOnly(2)),
        (3, Stays(1)),
    ];
    assert_eq!(agent_after(&answers).targets(READ), [2, 3]);
    answers.push((2, Primary));
    assert_eq!(agent_after(&answers).targets(READ), [0; 0]);
}
