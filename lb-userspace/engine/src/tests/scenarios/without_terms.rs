//! Servers that only answer with status codes.

use Response::NotLeader;
use lb_config::{Evidence, Extractor, RoleCheck};

use super::*;

const LEADS: Response = Leader(None);
const FOLLOWS: Response = Replica(None);

fn start(change: impl Fn(&mut RoleCheck)) -> TestAgent {
    let mut config = write_and_read();
    config
        .pools
        .values_mut()
        .flat_map(|pool| &mut pool.role)
        .for_each(change);
    TestAgent::new(config)
}

/// Lets the servers give each row of answers for some seconds, and compares the writer afterwards.
#[track_caller]
fn expect(test: &mut TestAgent, rows: &[([Response; 3], u64, Option<u8>)]) {
    for (row, &(responses, seconds, writer)) in rows.iter().enumerate() {
        let end = test.now + Duration::from_secs(seconds);
        while test.now < end {
            test.wait(INTERVAL);
            for (number, response) in (1..).zip(responses) {
                test.check(number, response);
            }
        }
        assert_eq!(test.writer(), writer, "row {row}: {:?}", test.problem());
    }
}

#[test]
fn only_a_lasting_denial_beside_the_leader_ends_a_defeat() {
    for loss in [Refused, Timeout] {
        for (denial, seconds, writer) in [(NotLeader, 8, Some(1)), (NotLeader, 3, None)] {
            expect(
                &mut start(|_| {}),
                &[
                    ([LEADS, NotLeader, NotLeader], 2, Some(1)),
                    ([loss, LEADS, NotLeader], 2, Some(2)),
                    ([denial, LEADS, NotLeader], seconds, Some(2)),
                    ([LEADS, Refused, NotLeader], 20, writer),
                ],
            );
        }
    }
}

#[test]
fn a_former_leader_that_starts_alone_needs_the_denials_of_all_others() {
    expect(
        &mut start(|_| {}),
        &[
            ([LEADS, NotLeader, NotLeader], 2, Some(1)),
            ([Refused, LEADS, NotLeader], 2, Some(2)),
            ([NotLeader, Refused, NotLeader], 20, None),
            ([LEADS, Refused, NotLeader], 20, None),
            ([LEADS, NotLeader, NotLeader], 5, None),
            ([LEADS, NotLeader, NotLeader], 5, Some(1)),
        ],
    );
}

#[test]
fn only_with_raft_a_later_claim_wins() {
    for (evidence, writers) in [
        (Evidence::Raft, [Some(2), Some(3)]),
        (Evidence::Election, [None; 2]),
    ] {
        for follows in [FOLLOWS, NotLeader] {
            expect(
                &mut start(|role| role.evidence = evidence),
                &[
                    ([LEADS, follows, follows], 2, Some(1)),
                    ([LEADS, NoRole(None), follows], 1, Some(1)),
                    ([LEADS, LEADS, follows], 1, writers[0]),
                    ([LEADS, LEADS, follows], 30, writers[0]),
                    ([LEADS, LEADS, LEADS], 1, writers[1]),
                ],
            );
        }
    }
}

#[test]
fn a_cut_off_raft_leader_stays_refused_until_it_has_restarted() {
    expect(
        &mut start(|role| role.evidence = Evidence::Raft),
        &[
            ([LEADS, FOLLOWS, FOLLOWS], 2, Some(1)),
            ([LEADS, LEADS, FOLLOWS], 1, Some(2)),
            ([Timeout, LEADS, FOLLOWS], 2, Some(2)),
            ([LEADS, LEADS, FOLLOWS], 2, Some(2)),
            ([LEADS, Refused, FOLLOWS], 20, None),
            ([Refused, Refused, FOLLOWS], 1, None),
            ([LEADS, Refused, FOLLOWS], 1, Some(1)),
        ],
    );
}

#[test]
fn a_missed_election_gives_no_writer_and_the_status_asks_for_a_term() {
    let mut test = start(|role| role.evidence = Evidence::Raft);
    expect(&mut test, &[([LEADS, LEADS, FOLLOWS], 20, None)]);
    assert!(test.problem().unwrap().contains("X-Raft-Term"));
}

#[test]
fn a_term_that_is_never_found_is_reported() {
    let mut test = start(|role| role.term = Some(Extractor::Pointer("/epoch".into())));
    expect(&mut test, &[([LEADS, FOLLOWS, FOLLOWS], 1, Some(1))]);
    assert!(test.problem().unwrap().contains("nothing at role.term"));
    for answer in [Leader(Some(5)), LEADS] {
        expect(&mut test, &[([answer, FOLLOWS, FOLLOWS], 1, Some(1))]);
        assert_eq!(test.problem(), None);
    }
}

#[test]
fn followers_that_only_fail_the_leaders_path_are_no_trouble() {
    for (status, is_trouble) in [(404, false), (429, false), (503, false), (500, true)] {
        let mut test = start(|_| ());
        expect(&mut test, &[([LEADS, NotLeader, NotLeader], 2, Some(1))]);
        for number in [2, 3] {
            test.answer(number, NotLeader, |it| it.http_status = Some(status));
        }
        assert_eq!(
            test.agent.status(test.now).headline().is_some(),
            is_trouble,
            "{status}"
        );
    }
}

#[test]
fn followers_only_vote_against_a_leader_if_they_name_another_server() {
    for (named, writer) in [("10.0.0.11:4321", Some(1)), ("n3", None)] {
        for term in [None, Some(5)] {
            let mut test = start(|role| role.evidence = Evidence::Raft);
            for (number, response) in [(1, Leader(term)), (2, Replica(term))] {
                test.answer(number, response, |report| {
                    let role = report.role.as_mut().unwrap();
                    (role.node_id, role.leader) = (Some(format!("n{number}")), Some(named.into()));
                });
            }
            test.check(3, Timeout);
            assert_eq!(test.writer(), writer, "{named}, {term:?}");
        }
    }
}

#[test]
fn only_503_or_a_lasting_status_shows_that_a_raft_leader_has_stepped_down() {
    let cases = [
        (503, 1, true),
        (500, 1, false),
        (500, 9, false),
        (502, 9, false),
        (429, 2, false),
        (404, 3, true),
        (429, 3, true),
        (473, 3, true),
    ];
    for (status, checks, has_stepped_down) in cases {
        for (successor, otherwise) in [(LEADS, Some(2)), (Refused, None)] {
            let mut test = start(|role| role.evidence = Evidence::Raft);
            expect(
                &mut test,
                &[
                    ([LEADS, NotLeader, NotLeader], 2, Some(1)),
                    ([LEADS, LEADS, NotLeader], 2, Some(2)),
                ],
            );
            for _ in 0..checks {
                test.answer(1, NotLeader, |report| report.http_status = Some(status));
            }
            let writer = if has_stepped_down { Some(1) } else { otherwise };
            expect(&mut test, &[([LEADS, successor, NotLeader], 2, writer)]);
        }
    }
}

#[test]
fn follower_status_does_not_make_a_short_error_look_like_a_new_election() {
    for (status, checks, writer) in [(503, 1, 1), (429, 2, 2), (429, 3, 1)] {
        let mut test = start(|role| role.evidence = Evidence::Raft);
        expect(
            &mut test,
            &[
                ([LEADS, NotLeader, NotLeader], 2, Some(1)),
                ([LEADS, LEADS, NotLeader], 2, Some(2)),
            ],
        );
        for _ in 0..checks {
            test.answer(1, FOLLOWS, |report| {
                report.http_status = Some(status);
                report.role.as_mut().unwrap().may_follow = true;
            });
        }
        expect(&mut test, &[([LEADS, LEADS, NotLeader], 2, Some(writer))]);
    }
}

#[test]
fn without_raft_follower_status_only_selects_readers() {
    for (seconds, next_writer) in [(3, None), (8, Some(1))] {
        let mut test = start(|_| {});
        expect(
            &mut test,
            &[
                ([LEADS, NotLeader, NotLeader], 2, Some(1)),
                ([Refused, LEADS, NotLeader], 2, Some(2)),
            ],
        );
        let end = test.now + Duration::from_secs(seconds);
        while test.now < end {
            test.wait(INTERVAL);
            test.check(2, LEADS);
            test.check(3, NotLeader);
            test.answer(1, FOLLOWS, |report| {
                report.http_status = Some(503);
                report.role.as_mut().unwrap().may_follow = true;
            });
        }
        assert_eq!(test.targets(READ), [1]);
        if next_writer.is_none() {
            // It has only been starting.
            expect(&mut test, &[([LEADS, LEADS, NotLeader], 20, Some(2))]);
        }
        expect(&mut test, &[([LEADS, Refused, NotLeader], 20, next_writer)]);
    }
}

#[test]
fn a_raft_leader_is_elected_again_although_all_followers_answer_with_an_error() {
    for status in [403, 500] {
        let mut test = start(|role| role.evidence = Evidence::Raft);
        for (leader, follower) in [(1, 2), (2, 1)] {
            for _ in 0..3 {
                test.answer(follower, NotLeader, |report| {
                    report.http_status = Some(status)
                });
                test.check(leader, LEADS);
                test.check(3, Refused);
            }
            assert_eq!(test.writer(), Some(leader), "{status}");
        }
        expect(&mut test, &[([LEADS, Refused, Refused], 2, Some(1))]);
    }
}

#[test]
fn three_claims_point_to_a_wrong_rule() {
    let mut test = start(|role| role.evidence = Evidence::Raft);
    expect(&mut test, &[([LEADS, LEADS, LEADS], 20, None)]);
    assert!(test.problem().unwrap().contains("lb init"));
}
