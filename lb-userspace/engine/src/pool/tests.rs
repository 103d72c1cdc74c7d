//! Tests the leader decision in a pool with two servers: all sequences of three events, and long
//! random sequences. With its memory of claims and defeats, a pool has too many states to visit all.
//!
//! Terms are 5, 6 or missing. The pool is new, or it has adopted the leader of a previous agent.
//! All events happen at the same time, except for the timeout of a server. A check began either
//! before or after the last watch message of its server. The state excludes values that do not
//! affect the leader decision, such as details, lag and requested checks.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use Response::{
    CheckPortRefused, Leader, LeaderWithServicePortRefused, LeaderWithServicePortTimeout, NoRole,
    NotChecked, Refused, Replica, ReplicaOf, Timeout,
};

use super::Pool;
use crate::event::{Event, Role};
use crate::pool::suspicion::Suspicion;
use crate::server::stalls::Stalls;
use crate::tests::fixtures::{Response, checked, pool, server_address, watch_event};

/// How a server's role is received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    /// A check that began after the last watch message.
    Check,
    /// A check that began before the last watch message.
    OutdatedCheck,
    /// A watch message. A response without a role stands for the loss of the watch connection.
    WatchMessage,
}

const RESPONSES: [Response; 14] = [
    Leader(None),
    Replica(None),
    Leader(Some(5)),
    Leader(Some(6)),
    Replica(Some(5)),
    Replica(Some(6)),
    ReplicaOf(3, 6),
    NoRole(Some(6)),
    Timeout,
    Refused,
    NotChecked,
    CheckPortRefused,
    LeaderWithServicePortRefused(Some(6)),
    LeaderWithServicePortTimeout(Some(6)),
];
const SERVERS: [u8; 2] = [1, 2];

/// Returns everything that may affect the leader decision.
fn state_key(pool: &Pool) -> String {
    let members = pool.members.iter().map(|member| {
        let answer = member.answer.as_ref();
        let answer = answer.map(|answer| {
            (
                answer.confirmed,
                answer.age,
                answer.report.role,
                answer.report.term,
            )
        });
        let word = pool.record.servers.get(&member.server.name);
        let word = word.map(|word| {
            (
                word.claim.role,
                word.claim.term,
                word.defeat().map(|defeat| defeat.claim.term),
            )
        });
        let checks = (
            member.last_watch_message.is_some(),
            member.is_unchecked(),
            member.is_overdue,
        );
        (member.phase, answer, word, checks)
    });
    let (leader, record) = (leader(pool), &pool.record);
    format!(
        "{leader:?} {:?} {:?} {:?}",
        record.leader,
        record.term,
        Vec::from_iter(members)
    )
}

fn leader(pool: &Pool) -> Option<u8> {
    pool.leadership.selected.map(|server| SERVERS[server])
}

/// Returns the pool after an event.
fn after(pool: &Pool, now: Instant, number: u8, response: Response, source: Source) -> Pool {
    let mut pool = pool.clone();
    // Time does not pass here, so treat each failed check as the first one: it counts for `fall`.
    for member in &mut pool.members {
        member.suspicion = Suspicion::default();
    }
    // Otherwise each claim would seem to be older than the leader's last check.
    pool.leadership.last_led = None;
    let event = match source {
        Source::Check => checked(now + Duration::from_secs(1), number, response),
        Source::OutdatedCheck => checked(now, number, response),
        Source::WatchMessage => watch_event(number, response),
    };
    match event {
        Event::Checked { server, report, .. } => drop(pool.record_check(now, &server, report)),
        Event::Watched { server, report, .. } => {
            drop(pool.record_watch_report(now, &server, report))
        }
        other => unreachable!("{other:?}"),
    }
    pool
}

/// Returns the pool after a long time without a check result of a server.
fn after_silence(pool: &Pool, now: Instant, number: u8) -> Pool {
    let mut pool = pool.clone();
    let later = now + Duration::from_secs(60);
    for (member, server) in pool.members.iter_mut().zip(SERVERS) {
        // A result would have ended the silence of the other server.
        let is_silent = server == number || member.is_overdue;
        member.last_checked = if is_silent { now } else { later };
    }
    pool.expire(later, &Stalls::new(now));
    // The next event happens at `now` again.
    for member in &mut pool.members {
        member.last_checked = now;
    }
    pool
}

fn has_lost(pool: &Pool, index: usize) -> bool {
    let word = pool.record.servers.get(&pool.members[index].server.name);
    word.is_some_and(|word| word.defeat().is_some())
}

/// Returns true if the invariant holds: the leader, if there is one, is UP, and no other server has a
/// claim that is as good.
fn check_state(pool: &Pool) -> bool {
    pool.leadership.selected.is_none_or(|index| {
        let (leader, other) = (&pool.members[index], &pool.members[1 - index]);
        let is_rival = other.role() == Role::Leader
            && other.verdict.term >= leader.verdict.term
            && !(pool.is_starting() || other.is_overdue || has_lost(pool, 1 - index));
        leader.phase.is_up() && leader.role() == Role::Leader && !has_lost(pool, index) && !is_rival
    })
}

/// Returns an error if a step violates one of the invariants that hold for every step.
fn check_step(
    before: &Pool,
    number: u8,
    response: Response,
    source: Source,
    after: &Pool,
) -> Result<(), &'static str> {
    let (index, old, new) = (usize::from(number) - 1, leader(before), leader(after));
    let ensure = |condition: bool, message: &'static str| condition.then_some(()).ok_or(message);
    ensure(
        check_state(after),
        "the leader is UP and has the best claim",
    )?;
    let role = |pool: &Pool| pool.members[index].role();
    let is_passed_claim = source == Source::Check && matches!(response, Leader(_));
    ensure(
        is_passed_claim || role(after) != Role::Leader || role(before) == Role::Leader,
        "only a check can add a claim to lead",
    )?;
    let health_and_role = |pool: &Pool| (pool.members[index].phase, role(pool));
    ensure(
        response != NotChecked || health_and_role(before) == health_and_role(after),
        "a server that this host cannot check keeps its state and its role",
    )?;
    let contradicts = match response {
        Replica(_) | ReplicaOf(..) | NoRole(_) | Response::NotLeader => true,
        Refused | LeaderWithServicePortRefused(_) => source != Source::WatchMessage,
        Leader(_) | LeaderWithServicePortTimeout(_) | CheckPortRefused | Timeout | NotChecked => {
            false
        }
    };
    ensure(
        old != Some(number) || !contradicts || new != old,
        "a contradiction removes the leader at once",
    )?;
    let terms = before.record.servers.values().map(|word| word.claim.term);
    // A watch message may have been the only one to show the term of a claim that has lost.
    let defeats = before
        .record
        .servers
        .values()
        .filter_map(|word| word.defeat());
    let terms = terms.chain(defeats.map(|defeat| defeat.claim.term));
    let terms = terms.chain(before.members.iter().map(|member| member.verdict.term));
    let highest_term = terms.max().flatten().max(before.highest_term());
    if let Leader(term) | LeaderWithServicePortRefused(term) | LeaderWithServicePortTimeout(term) =
        response
        && term > highest_term
        && !after.is_starting()
        && (is_passed_claim || old != Some(number))
    {
        ensure(
            new.is_none_or(|new| new == number),
            "a newer term removes the leader at once",
        )?;
        ensure(
            !is_passed_claim || new == Some(number),
            "a newer term is accepted at its first check",
        )?;
    }
    if old == Some(number)
        && matches!(response, LeaderWithServicePortTimeout(_))
        && before.members[1 - index].role() != Role::Leader
        && !before.is_starting()
    {
        ensure(
            new == old || !after.members[index].phase.is_up(),
            "the leader stays if it reports a newer term itself",
        )?;
    }
    if let (Some(old), Some(new)) = (old, new) {
        let is_still_claiming = old != number || matches!(response, Leader(_));
        ensure(
            old == new || !is_still_claiming || has_lost(after, usize::from(old) - 1),
            "a replaced leader has lost",
        )?;
    }
    Ok(())
}

fn has_watch_message(pool: &Pool, number: u8) -> bool {
    pool.members[usize::from(number) - 1]
        .last_watch_message
        .is_some()
}

/// An event of the server with this number.
#[derive(Clone, Copy, Debug)]
enum Step {
    Silence(u8),
    Report(u8, Response, Source),
}

/// Returns the events that can happen next.
fn possible_steps(pool: &Pool) -> Vec<Step> {
    let mut steps = Vec::from(SERVERS.map(Step::Silence));
    for number in SERVERS {
        for source in [Source::Check, Source::OutdatedCheck, Source::WatchMessage] {
            if source != Source::OutdatedCheck || has_watch_message(pool, number) {
                steps.extend(RESPONSES.map(|response| Step::Report(number, response, source)));
            }
        }
    }
    steps
}

/// Returns an error if the silence of a server violates an invariant.
fn check_silence(before: &Pool, after: &Pool) -> Result<(), &'static str> {
    // Without a result of its first check, an adopted leader loses against another claim.
    let mut answers = before.members.iter().map(|member| member.answer.as_ref());
    let has_conflict = answers.all(|it| it.is_some_and(|it| it.report.role == Role::Leader));
    if !check_state(after) {
        Err("the leader is UP and has the best claim")
    } else if leader(before).is_some() && leader(after).is_none() && !has_conflict {
        Err("silence alone removes no leader")
    } else {
        Ok(())
    }
}

/// Returns the pool after `step`. Panics if the step violates an invariant.
fn take_step(before: &Pool, now: Instant, step: Step) -> Pool {
    let (result, pool) = match step {
        Step::Silence(number) => {
            let pool = after_silence(before, now, number);
            (check_silence(before, &pool), pool)
        }
        Step::Report(number, response, source) => {
            let pool = after(before, now, number, response, source);
            (check_step(before, number, response, source, &pool), pool)
        }
    };
    if let Err(message) = result {
        let (before, after) = (state_key(before), state_key(&pool));
        panic!("{message}: {before} and then {step:?} makes {after}");
    }
    pool
}

/// Returns a new pool, and a pool that has adopted a leader.
fn initial_pools(now: Instant) -> [Pool; 2] {
    let mut config = pool();
    config.servers.truncate(SERVERS.len());
    let start = Pool::new(&config, now);
    let mut adopted = start.clone();
    adopted.adopt(server_address(1), Role::Leader, None);
    adopted.adopt(server_address(2), Role::Replica, None);
    adopted.update_leader(now, None, &mut Vec::new());
    [start, adopted]
}

#[test]
fn every_sequence_of_three_events() {
    let now = Instant::now();
    let mut pools = Vec::from(initial_pools(now));
    let mut known_states = BTreeSet::from_iter(pools.iter().map(state_key));
    let mut leaders = BTreeSet::new();
    for _ in 0..3 {
        for before in std::mem::take(&mut pools) {
            for step in possible_steps(&before) {
                let pool = take_step(&before, now, step);
                leaders.insert((leader(&pool), pool.highest_term()));
                pools.extend(known_states.insert(state_key(&pool)).then_some(pool));
            }
        }
    }
    // All combinations have occurred: n1, n2 or no server as the leader, with term 5, term 6 or no
    // term.
    assert_eq!(leaders.len(), 3 * 3, "{leaders:?}");
}

mod endurance {
    mod extended {
        use proptest::prelude::*;
        use proptest::sample::Index;
        use proptest::test_runner::RngSeed;

        use crate::pool::tests::{initial_pools, possible_steps, take_step};

        proptest! {
            #![proptest_config(ProptestConfig {
                rng_seed: RngSeed::Fixed(1),
                ..ProptestConfig::with_cases(10_000)
            })]
            #[test]
            #[ignore = "takes long: cargo xtask test endurance"]
            fn random_sequences_of_thirty_events(choices in any::<[Index; 30]>()) {
                let now = std::time::Instant::now();
                for mut pool in initial_pools(now) {
                    for choice in choices {
                        pool = take_step(&pool, now, *choice.get(&possible_steps(&pool)));
                    }
                }
            }
        }
    }
}
