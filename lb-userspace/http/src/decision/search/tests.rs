//! Plays the search against servers that fail, in virtual time.

use std::cell::Cell;

use fastrand::Rng;

use super::*;

const SEEDS: u64 = 20_000;
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);
const CHECK_TIME: Duration = Duration::from_millis(100);

/// What a server does with a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Behaviour {
    Serves,
    RefusesConnections,
    RefusesStreams,
    /// It applies the request, and then fails in this way.
    Fails(Failure),
}

/// Three servers, and what the checks have last seen of them.
struct Cluster {
    behaviours: [Behaviour; 3],
    leader: Option<u16>,
    known_leader: Option<u16>,
    known_up: [bool; 3],
    turn: Cell<usize>,
}

fn address(server: u16) -> SocketAddr {
    ([10, 0, 0, 1], server).into()
}

impl Cluster {
    fn healthy() -> Self {
        Self {
            behaviours: [Behaviour::Serves; 3],
            leader: Some(0),
            known_leader: Some(0),
            known_up: [true; 3],
            turn: Cell::new(0),
        }
    }

    fn check(&mut self) {
        let is_dead = |it| {
            matches!(
                it,
                Behaviour::RefusesConnections | Behaviour::Fails(Failure::Closed)
            )
        };
        self.known_up = self.behaviours.map(|it| !is_dead(it));
        self.known_leader = self.leader.filter(|&it| self.known_up[usize::from(it)]);
    }

    fn disturb(&mut self, random: &mut Rng) {
        let failures = [
            Failure::Closed,
            Failure::Unavailable,
            Failure::Lost,
            Failure::TimedOut,
        ];
        match random.u8(..8) {
            0 => self.leader = Some(random.u16(..4)).filter(|&it| it < 3),
            1 => self.behaviours[random.usize(..3)] = Behaviour::RefusesConnections,
            2 => self.behaviours[random.usize(..3)] = Behaviour::RefusesStreams,
            3 => self.behaviours[random.usize(..3)] = Behaviour::Fails(failures[random.usize(..4)]),
            4 => self.check(),
            _ => self.behaviours[random.usize(..3)] = Behaviour::Serves,
        }
    }

    /// Returns whether the server has applied the request, and how the attempt has failed.
    fn receive(&self, server: u16, kind: Kind) -> (bool, Option<Failure>) {
        match self.behaviours[usize::from(server)] {
            Behaviour::RefusesConnections => (false, Some(Failure::Unsent)),
            Behaviour::RefusesStreams => (false, Some(Failure::Unprocessed)),
            _ if kind == Kind::Write && self.leader != Some(server) => {
                (false, Some(Failure::Refused))
            }
            Behaviour::Fails(failure) => (true, Some(failure)),
            Behaviour::Serves => (true, None),
        }
    }
}

impl Servers for Cluster {
    type Lease = u16;

    fn select(&self, targets: Targets, tried: &[SocketAddr]) -> Result<u16, NoServer> {
        let is_target = |&it: &u16| {
            self.known_up[usize::from(it)]
                && (self.known_leader == Some(it)) == (targets == Targets::Route)
        };
        let mut servers = Vec::from_iter((0..3).filter(is_target));
        if servers.is_empty() {
            return Err(NoServer::Refused(Refusal {
                reason: Reason::NoTarget,
                can_wait: true,
            }));
        }
        servers.retain(|&it| !tried.contains(&address(it)));
        let turn = self.turn.replace(self.turn.get() + 1);
        servers
            .get(turn % servers.len().max(1))
            .copied()
            .ok_or(NoServer::AllTried)
    }
}

fn rules(retries: u8, has_reads: bool) -> Rules {
    Rules {
        retries,
        queue_timeout: QUEUE_TIMEOUT,
        has_roles: true,
        has_reads,
        reads_fall_back: true,
    }
}

/// What has become of a request.
#[derive(Debug, Default)]
struct Story {
    attempts: Vec<(u16, Option<Failure>)>,
    applied: usize,
    /// The failure with which the client is told that its request may have been applied.
    doubt: Option<Failure>,
    is_served: bool,
    duration: Duration,
}

/// Plays a request. `pass_time` changes the cluster whenever the request takes time.
fn play(
    (kind, rules, is_repeatable): (Kind, Rules, bool),
    cluster: &mut Cluster,
    mut pass_time: impl FnMut(&mut Cluster),
) -> Story {
    let (start, mut story, mut search) =
        (Instant::now(), Story::default(), Search::new(kind, rules));
    let (mut now, mut next) = (start, search.next(cluster, start));
    for _ in 0..1000 {
        story.duration = now - start;
        pass_time(cluster);
        next = match next {
            Next::GiveUp(_) => return story,
            Next::Send(server) => {
                let (is_applied, failure) = cluster.receive(server, kind);
                story.applied += usize::from(is_applied);
                story.attempts.push((server, failure));
                let Some(failure) = failure else {
                    return Story {
                        is_served: true,
                        ..story
                    };
                };
                let has_answer = matches!(failure, Failure::Refused | Failure::Unavailable);
                let attempt = Failed {
                    failure,
                    server: address(server),
                    has_answer,
                    is_repeatable,
                    has_budget: true,
                };
                if search.after_failure(attempt, now).is_err() {
                    return Story {
                        doubt: Some(failure).filter(|it| !it.proves_unapplied()),
                        ..story
                    };
                }
                search.next(cluster, now)
            }
            Next::AwaitCheck(end) => {
                now = end.min(now + CHECK_TIME);
                cluster.check();
                search.after_check(cluster, now)
            }
            Next::AwaitLeader(_) | Next::Pause(_) => unreachable!("only for fresh reads"),
            Next::Queue(targets, reason) => {
                now += CHECK_TIME;
                cluster.check();
                cluster
                    .select(targets, &[])
                    .map(Next::Send)
                    .unwrap_or_else(|_| {
                        now += rules.queue_timeout;
                        search.after_queue(cluster, reason)
                    })
            }
        };
    }
    panic!("the search does not end: {story:?}");
}

#[test]
fn no_fault_doubles_a_write_or_hides_that_it_was_applied() {
    let first: u64 = std::env::var("PROPTEST_RNG_SEED").map_or(0, |it| it.parse().unwrap());
    let (mut repeated_writes, mut doubts) = (0, 0);
    for seed in first * SEEDS..(first + 1) * SEEDS {
        let (mut random, mut cluster) = (Rng::with_seed(seed), Cluster::healthy());
        (0..random.u8(..6)).for_each(|_| cluster.disturb(&mut random));
        let kind = if random.bool() {
            Kind::Read
        } else {
            Kind::Write
        };
        let (rules, is_repeatable) = (rules(random.u8(..4), random.bool()), random.u8(..8) > 0);
        let story = play((kind, rules, is_repeatable), &mut cluster, |it| {
            it.disturb(&mut random)
        });
        let context = format!("seed {seed}: {kind:?} {story:?}");
        let count = |wanted| {
            story
                .attempts
                .iter()
                .filter(|it| it.1 == Some(wanted))
                .count()
        };
        let sent = story.attempts.len() - count(Failure::Unsent);
        let repeats_max = if is_repeatable { rules.retries } else { 0 };
        assert!(sent <= usize::from(repeats_max) + 1, "{context}");
        assert!(count(Failure::Closed) <= 2, "{context}");
        assert!(
            story.duration <= 2 * (QUEUE_TIMEOUT + CHECK_TIME),
            "{context}"
        );
        if kind == Kind::Write {
            let is_told = story.is_served || story.doubt.is_some();
            assert_eq!(story.applied, usize::from(is_told), "{context}");
            repeated_writes += usize::from(story.is_served && sent > 1);
            doubts += usize::from(story.doubt.is_some());
        }
    }
    assert!(
        repeated_writes > 100 && doubts > 100,
        "{repeated_writes} {doubts}"
    );
}

#[test]
fn a_write_follows_each_transfer_of_the_leadership() {
    for (old, new) in [(Behaviour::Serves, 1), (Behaviour::RefusesConnections, 2)] {
        let mut cluster = Cluster {
            leader: Some(new),
            ..Cluster::healthy()
        };
        cluster.behaviours[0] = old;
        let story = play((Kind::Write, rules(3, true), true), &mut cluster, |_| {});
        assert_eq!(
            (story.attempts.len(), story.attempts[1]),
            (2, (new, None)),
            "{story:?}"
        );
    }
}

#[test]
fn the_only_repeat_of_a_read_does_not_reach_the_same_dying_server() {
    let mut cluster = Cluster {
        leader: Some(1),
        ..Cluster::healthy()
    };
    cluster.behaviours[0] = Behaviour::Fails(Failure::Closed);
    let story = play((Kind::Read, rules(3, false), true), &mut cluster, |_| {});
    assert_eq!(story.attempts, [(0, Some(Failure::Closed)), (1, None)]);
}

#[test]
fn without_a_queue_a_read_that_has_met_a_closing_connection_takes_the_same_server_at_once() {
    let rules = Rules {
        queue_timeout: Duration::ZERO,
        ..rules(3, false)
    };
    let mut behaviours = [Behaviour::Fails(Failure::Closed), Behaviour::Serves].into_iter();
    let story = play(
        (Kind::Read, rules, true),
        &mut Cluster::healthy(),
        |cluster| {
            cluster.behaviours[0] = behaviours.next().unwrap();
        },
    );
    assert_eq!(
        (story.attempts[1], story.duration),
        ((0, None), Duration::ZERO)
    );
}
