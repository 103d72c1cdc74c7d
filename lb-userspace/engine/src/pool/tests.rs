//! Exhaustive test of the leader decision: all events in all reachable states of a pool with two
//! servers.
//!
//! Terms are 5, 6 or missing. The pool is new, or it has adopted the leader of a previous agent.
//! All events happen at the same time, except for the timeout of a server. A check began either
//! before or after the last watch message of its server. The state excludes values that do not
//! affect the leader decision, such as details, lag and requested checks.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use Response::{
    CheckPortRefused, Leader, LeaderWithServicePortRefused, LeaderWithServicePortTimeout, NoRole,
    NotChecked, Refused, Replica, Timeout,
};

use super::Pool;
use crate::event::{Event, Role};
use crate::leader::claim::Claim;
use crate::pool::member::Member;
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

const RESPONSES: [Response; 13] = [
    Leader(None),
    Replica(None),
    Leader(Some(5)),
    Leader(Some(6)),
    Replica(Some(5)),
    Replica(Some(6)),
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
    let members = pool.members.iter();
    let members: Vec<_> = members
        .map(|member| {
            let (is_watched, is_checked) =
                (member.last_watch_message.is_some(), !member.is_unchecked());
            let lacks_term = member.candidate().claims_without_term;
            (
                member.phase,
                member.claim,
                lacks_term,
                is_watched,
                is_checked,
                member.is_overdue,
            )
        })
        .collect();
    format!(
        "{:?} {:?} {members:?}",
        pool.leader_state.leader, pool.leader_state.terms
    )
}

fn leader(pool: &Pool) -> Option<u8> {
    pool.leader_state.leader.map(|(server, _)| SERVERS[server])
}

/// Returns the pool after an event.
fn after(pool: &Pool, now: Instant, number: u8, response: Response, source: Source) -> Pool {
    let mut pool = pool.clone();
    // Time does not pass here, so treat each failed check as the first one: it counts for `fall`.
    for member in &mut pool.members {
        member.suspicion = Suspicion::default();
    }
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
        member.last_checked = if server == number { now } else { later };
    }
    pool.expire(later, &Stalls::new(now));
    pool
}

/// Returns true if the invariant holds: the leader, if there is one, is UP and has the only valid
/// claim.
fn check_state(pool: &Pool) -> bool {
    pool.leader_state.leader.is_none_or(|(server, term)| {
        let member = &pool.members[server];
        let count_claims = |claim| {
            pool.members
                .iter()
                .filter(|pool_member| pool_member.claim == claim)
                .count()
        };
        let newest = Claim::Leader {
            term: pool.leader_state.terms.highest_seen(),
        };
        member.phase.is_up()
            && match member.claim {
                // Until all first checks have finished, other claims do not matter.
                Claim::Adopted => {
                    term.is_none()
                        && count_claims(Claim::Adopted) == 1
                        && (pool.is_starting() || count_claims(newest) == 0)
                }
                claim => {
                    claim == newest
                        && term == pool.leader_state.terms.highest_seen()
                        && count_claims(newest) == 1
                }
            }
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
    let (old, new) = (leader(before), leader(after));
    let highest_term = before.leader_state.terms.highest_seen();
    let ensure =
        |condition: bool, message: &'static str| if condition { Ok(()) } else { Err(message) };
    ensure(
        check_state(after),
        "the leader is UP and the only server that claims the newest term",
    )?;
    ensure(
        after.leader_state.terms.highest_seen() >= highest_term,
        "terms only go up",
    )?;
    let claims = |pool: &Pool| pool.members[usize::from(number) - 1].claim;
    let added_claim =
        claims(after) != claims(before) && matches!(claims(after), Claim::Leader { .. });
    let may_add_claim = source == Source::Check && matches!(response, Leader(_));
    ensure(
        may_add_claim || !added_claim,
        "only a check can add a claim to lead",
    )?;
    let contradicts = match response {
        Replica(_) | NoRole(_) => true,
        Refused | LeaderWithServicePortRefused(_) => source != Source::WatchMessage,
        Leader(_) | LeaderWithServicePortTimeout(_) | CheckPortRefused | Timeout | NotChecked => {
            false
        }
    };
    let health_and_claim = |pool: &Pool| {
        let member = &pool.members[usize::from(number) - 1];
        (member.phase, member.claim)
    };
    ensure(
        response != NotChecked || health_and_claim(before) == health_and_claim(after),
        "a server that this host cannot check keeps its state and its role",
    )?;
    if old == Some(number) && contradicts {
        ensure(new != old, "a contradiction removes the leader at once")?;
    }
    if let Leader(term)
    | LeaderWithServicePortRefused(term)
    | LeaderWithServicePortTimeout(term)
    | Replica(term) = response
    {
        // An adopted leader stays until another server's claim wins or its own report contradicts.
        let is_confirmed = |member: &Member| member.claim != Claim::Adopted;
        let other = old.is_some_and(|old| old != number)
            && before
                .leader()
                .is_some_and(|(leader, _)| is_confirmed(leader));
        ensure(
            !other || term <= highest_term || new != old,
            "a newer term removes the leader at once",
        )?;
    }
    if old == Some(number)
        && matches!(response, LeaderWithServicePortTimeout(_))
        && !before.is_starting()
    {
        ensure(
            new == old || !after.members[usize::from(number) - 1].phase.is_up(),
            "the leader stays if it reports a newer term itself",
        )?;
    }
    if let (Source::Check, Leader(None), Some(leader)) = (source, response, old) {
        let rivals = before.members.iter().zip(SERVERS);
        let mut rivals = rivals.filter(|(_, other)| *other != number);
        let has_rival = rivals.any(|(rival, _)| rival.candidate().claims_without_term);
        let claims = matches!(claims(before), Claim::Leader { .. });
        ensure(
            leader != number || !claims || has_rival || new == old,
            "a leader that omits its term stays the leader",
        )?;
    }
    if let (Source::Check, Leader(term), false) = (source, response, after.is_starting()) {
        ensure(
            term <= highest_term || new == Some(number),
            "a newer term is accepted at its first check",
        )?;
    }
    Ok(())
}

fn claims_to_lead(member: &Member) -> bool {
    matches!(member.claim, Claim::Leader { .. } | Claim::Adopted)
}

fn has_watch_message(pool: &Pool, number: u8) -> bool {
    pool.members[usize::from(number) - 1]
        .last_watch_message
        .is_some()
}

#[test]
fn every_sequence_of_three_events() {
    explore(3);
}

mod endurance {
    mod extended {
        #[test]
        #[ignore = "takes long: cargo xtask test endurance"]
        fn every_event_in_every_state_of_two_servers() {
            let states = crate::pool::tests::explore(usize::MAX);
            assert!(states > 2000, "{states} states");
        }
    }
}

/// Tries each event in each state that fewer than `depth` events can reach. Returns the number of
/// states that it has found.
fn explore(depth: usize) -> usize {
    let now = Instant::now();
    let mut config = pool();
    config.servers.truncate(SERVERS.len());
    let start = Pool::new(&config, now);
    let mut adopted = start.clone();
    adopted.adopt(server_address(1), Role::Leader, None);
    adopted.adopt(server_address(2), Role::Replica, None);
    adopted.update_leader(now, None, &mut Vec::new());
    let mut known_states = BTreeSet::from([state_key(&start), state_key(&adopted)]);
    let mut queue = VecDeque::from([(start, 1), (adopted, 1)]);
    let mut leaders = BTreeSet::new();
    while let Some((before, events)) = queue.pop_front() {
        for number in SERVERS {
            let pool = after_silence(&before, now, number);
            let message = || {
                format!(
                    "{} and a timeout of n{number}: {}",
                    state_key(&before),
                    state_key(&pool)
                )
            };
            assert!(check_state(&pool), "{}", message());
            // Without a result of its first check, an adopted leader loses against another claim.
            let has_conflict = before.members.iter().all(claims_to_lead);
            assert!(
                leader(&pool).is_some() || leader(&before).is_none() || has_conflict,
                "{}",
                message()
            );
            assert_eq!(
                pool.leader_state.terms.highest_seen(),
                before.leader_state.terms.highest_seen(),
                "{}",
                message()
            );
            if known_states.insert(state_key(&pool)) && events < depth {
                queue.push_back((pool, events + 1));
            }
        }
        for (number, response) in SERVERS
            .into_iter()
            .flat_map(|n| RESPONSES.map(|response| (n, response)))
        {
            for source in [Source::Check, Source::OutdatedCheck, Source::WatchMessage] {
                if source == Source::OutdatedCheck && !has_watch_message(&before, number) {
                    continue;
                }
                let pool = after(&before, now, number, response, source);
                if let Err(message) = check_step(&before, number, response, source, &pool) {
                    panic!(
                        "{message}: {} and then {source:?} of n{number}: {response:?} makes {}",
                        state_key(&before),
                        state_key(&pool)
                    );
                }
                leaders.insert((leader(&pool), pool.leader_state.terms.highest_seen()));
                if known_states.insert(state_key(&pool)) && events < depth {
                    queue.push_back((pool, events + 1));
                }
            }
        }
    }
    // All combinations have occurred: n1, n2 or no server as the leader, with term 5, term 6 or no
    // term.
    assert_eq!(leaders.len(), 3 * 3, "{leaders:?}");
    known_states.len()
}
