//! Plays writes and reads through two balancers against a Raft cluster with faults, in virtual time.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use fastrand::Rng;
use lb_common::tables::verdict::Reason;
use lb_engine::Identity;
use lb_engine::retry::Refusal;

use super::*;
use crate::decision::search::{Failed, Next, Rules, Search, Servers, Targets};
use crate::decision::{Failure, Kind, NoServer};

const SEEDS: u64 = 60;
/// Each tick is a millisecond.
const TICKS: u32 = 3000;
const CATCH_UP_TIME: Duration = Duration::from_millis(20);
const RULES: Rules = Rules {
    retries: 3,
    queue_timeout: Duration::from_secs(1),
    has_roles: true,
    has_reads: true,
    reads_fall_back: true,
};

#[derive(Clone, Copy, Debug, Default)]
struct Node {
    term: u64,
    /// It may have been replaced without knowing it.
    claims_to_lead: bool,
    applied: u64,
    /// It applies one entry in so many ticks, on average.
    slowness: u32,
    /// A connection only reaches the run in which it was opened.
    run: u32,
    down_until: u32,
    frozen_until: u32,
}

struct Cluster {
    nodes: [Node; 3],
    leader: usize,
    /// The index of the leader's first entry.
    first_of_term: u64,
    committed: u64,
    acknowledged: u64,
}

struct World {
    start: Instant,
    tick: Cell<u32>,
    random: RefCell<Rng>,
    cluster: RefCell<Cluster>,
    has_fresh_reads: bool,
    reads: RefCell<Vec<Read>>,
}

#[derive(Debug)]
struct Read {
    /// The last write that was acknowledged before it began.
    wanted: u64,
    found: u64,
    is_at_follower: bool,
    /// True if a replaced leader has answered it, which only has to ask itself.
    is_at_replaced_leader: bool,
}

fn address(node: usize) -> SocketAddr {
    ([10, 0, 0, 1], node as u16).into()
}

impl World {
    fn now(&self) -> Instant {
        self.start + Duration::from_millis(self.tick.get().into())
    }

    fn roll(&self, sides: u32) -> u32 {
        self.random.borrow_mut().u32(..sides)
    }

    fn node(&self, index: usize) -> Node {
        self.cluster.borrow().nodes[index]
    }

    async fn wait_until(&self, is_over: impl Fn() -> bool) {
        poll_fn(|_| {
            if is_over() {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    }

    async fn sleep(&self, ticks: u32) {
        let end = self.tick.get() + ticks;
        self.wait_until(|| self.tick.get() >= end).await;
    }

    /// Returns a node at the moment at which a message reaches it, or `None` if it is down.
    async fn reach(&self, index: usize) -> Option<Node> {
        self.sleep(self.roll(3)).await;
        self.wait_until(|| self.node(index).frozen_until <= self.tick.get())
            .await;
        Some(self.node(index)).filter(|it| it.down_until <= self.tick.get())
    }

    async fn ask(&self, index: usize) -> Position {
        let answer = self.reach(index).await.map(|node| {
            let cluster = self.cluster.borrow();
            let is_late = index == cluster.leader && node.applied < cluster.first_of_term;
            Position {
                has_passed: true,
                is_leader: node.claims_to_lead,
                term: Some(node.term),
                applied: (!is_late).then_some(node.applied),
                identity: Identity::default(),
            }
        });
        self.sleep(self.roll(3)).await;
        answer.unwrap_or_default()
    }

    fn step(&self) {
        let tick = self.tick.get() + 1;
        self.tick.set(tick);
        let cluster = &mut *self.cluster.borrow_mut();
        let works = |it: &Node| it.down_until <= tick && it.frozen_until <= tick;
        let term = cluster.nodes[cluster.leader].term;
        for node in cluster.nodes.iter_mut().filter(|it| works(it)) {
            if node.term < term && (!node.claims_to_lead || self.roll(60) == 0) {
                (node.term, node.claims_to_lead) = (term, false);
            }
            if node.term == term && self.roll(node.slowness + 1) == 0 {
                node.applied = cluster.committed.min(node.applied + 3);
            }
        }
        let (old, index) = (cluster.leader, self.roll(3) as usize);
        let can_elect = index != old && cluster.nodes.iter().all(|it| works(it) && it.term == term);
        let node = &mut cluster.nodes[index];
        match self.roll(1000) {
            0..4 => node.slowness = [0, 0, 2, 30][self.roll(4) as usize],
            4 => node.frozen_until = tick + self.roll(200),
            // It comes back empty, sooner than a check notices.
            5..8 if index != old => {
                *node = Node {
                    applied: 0,
                    claims_to_lead: false,
                    run: node.run + 1,
                    down_until: tick + self.roll(5),
                    ..*node
                };
            }
            8..12 if can_elect => {
                node.claims_to_lead = true;
                cluster.committed += 1;
                (cluster.leader, cluster.first_of_term) = (index, cluster.committed);
                let is_transfer = self.roll(2) == 0;
                cluster.nodes[old].claims_to_lead = !is_transfer;
                for voter in (0..3).filter(|&it| it != old || is_transfer) {
                    cluster.nodes[voter].term = term + 1;
                }
            }
            _ => {}
        }
    }
}

/// What one balancer knows.
struct Balancer<'a> {
    world: &'a World,
    leader: RefCell<Option<KnownLeader>>,
    misses: RefCell<[Misses; 3]>,
    turn: Cell<usize>,
}

impl Servers for Balancer<'_> {
    type Lease = usize;

    fn select(&self, targets: Targets, tried: &[SocketAddr]) -> Result<usize, NoServer> {
        let leader = self.leader.borrow().as_ref().map(|it| it.address);
        let is_target = |&it: &usize| (Some(address(it)) == leader) == (targets == Targets::Route);
        if !(0..3).any(|it| is_target(&it)) {
            return Err(NoServer::Refused(Refusal {
                reason: Reason::NoTarget,
                can_wait: true,
            }));
        }
        let untried = (0..3)
            .filter(is_target)
            .filter(|&it| !tried.contains(&address(it)));
        let (untried, turn) = (
            Vec::from_iter(untried),
            self.turn.replace(self.turn.get() + 1),
        );
        let selected = untried.get(turn % untried.len().max(1));
        selected.copied().ok_or(NoServer::AllTried)
    }
}

impl Balancer<'_> {
    fn check(&self) {
        let nodes = self.world.cluster.borrow().nodes;
        let claims = (0..3).filter(|&it| nodes[it].claims_to_lead);
        let leader = claims
            .max_by_key(|&it| nodes[it].term)
            .map(|it| KnownLeader {
                address: address(it),
                term: Some(nodes[it].term),
                identity: Identity::default(),
            });
        self.leader.replace(leader);
    }

    async fn run_checks(&self) {
        loop {
            self.check();
            self.world.sleep(self.world.roll(200)).await;
            if self.world.roll(10) == 0 {
                self.leader.take();
                self.world.sleep(self.world.roll(30)).await;
            }
        }
    }

    async fn run_client(&self) {
        loop {
            match self.world.roll(3) {
                0 => self.write().await,
                _ => self.read().await,
            }
            self.world.sleep(1 + self.world.roll(8)).await;
        }
    }

    async fn write(&self) {
        let Ok(index) = self.select(Targets::Route, &[]) else {
            return;
        };
        let is_up = self.world.reach(index).await.is_some();
        let cluster = &mut *self.world.cluster.borrow_mut();
        if is_up && index == cluster.leader && cluster.nodes[index].applied >= cluster.first_of_term
        {
            cluster.committed += 1;
            cluster.nodes[index].applied = cluster.committed;
            cluster.acknowledged = cluster.committed;
        }
    }

    async fn read(&self) {
        let world = self.world;
        let wanted = world.cluster.borrow().acknowledged;
        let (mut search, mut proof) = (Search::new(Kind::Read, RULES), Proof::new(CATCH_UP_TIME));
        for index in 0..3 {
            if self.misses.borrow()[index]
                .skip_reason(world.now())
                .is_some()
            {
                search.avoid(address(index));
            }
        }
        let mut next = search.next(self, world.now());
        loop {
            next = match next {
                Next::GiveUp(_) => return,
                Next::Send(index) => {
                    let run = world.node(index).run;
                    if let Err(doubt) = self.prove(&mut proof, index).await {
                        search.after_doubt(self, (doubt, address(index)), world.now())
                    } else if let Some(node) = world.reach(index).await.filter(|it| it.run == run) {
                        let known = self.leader.borrow().as_ref().map(|it| it.address);
                        return world.reads.borrow_mut().push(Read {
                            wanted,
                            found: node.applied,
                            is_at_follower: known != Some(address(index)),
                            is_at_replaced_leader: proof
                                .mark
                                .is_some_and(|it| it.term == Some(node.term))
                                && node.claims_to_lead
                                && index != world.cluster.borrow().leader,
                        });
                    } else {
                        let failed = Failed {
                            failure: Failure::Closed,
                            server: address(index),
                            has_answer: false,
                            is_repeatable: true,
                            has_budget: true,
                        };
                        match search.after_failure(failed, world.now()) {
                            Ok(()) => search.next(self, world.now()),
                            Err(error) => Next::GiveUp(error),
                        }
                    }
                }
                Next::Pause(end) => {
                    world.wait_until(|| world.now() >= end).await;
                    search.start_over(self, world.now())
                }
                Next::AwaitCheck(_) | Next::AwaitLeader(_) | Next::Queue(..) => {
                    world.sleep(5).await;
                    self.check();
                    search.start_over(self, world.now())
                }
            };
        }
    }

    async fn prove(&self, proof: &mut Proof, index: usize) -> Result<(), Doubt> {
        let world = self.world;
        if !world.has_fresh_reads {
            return Ok(());
        }
        let known = self.leader.borrow().clone().ok_or(Doubt::NoLeader)?;
        let leader = usize::from(known.address.port());
        let (needs_leader, mut of_leader) = (proof.begin(&known, index == leader), None);
        loop {
            let follower = async { Some(world.ask(Some(index).filter(|&it| it != leader)?).await) };
            let first = async {
                if needs_leader && proof.mark.is_none() {
                    of_leader = Some(world.ask(leader).await);
                }
            };
            let (follower, ()) = tokio::join!(follower, first);
            let result = match proof.judge(of_leader.take(), follower.as_ref(), world.now()) {
                Verdict::AskAgain(_) => continue,
                Verdict::Fresh => Ok(()),
                Verdict::Doubt(doubt) => Err(doubt),
            };
            self.misses.borrow_mut()[index].record(result, world.now());
            return result;
        }
    }
}

fn play(seed: u64, has_fresh_reads: bool) -> Vec<Read> {
    let mut nodes = [Node::default(); 3];
    nodes[0].claims_to_lead = true;
    let world = World {
        start: Instant::now(),
        tick: Cell::new(0),
        random: RefCell::new(Rng::with_seed(seed)),
        cluster: RefCell::new(Cluster {
            nodes,
            leader: 0,
            first_of_term: 0,
            committed: 0,
            acknowledged: 0,
        }),
        has_fresh_reads,
        reads: RefCell::default(),
    };
    let balancers = [(); 2].map(|()| Balancer {
        world: &world,
        leader: RefCell::default(),
        misses: RefCell::default(),
        turn: Cell::new(0),
    });
    let mut tasks: Vec<Pin<Box<dyn Future<Output = ()>>>> = Vec::new();
    for balancer in &balancers {
        tasks.push(Box::pin(balancer.run_checks()));
        (0..3).for_each(|_| tasks.push(Box::pin(balancer.run_client())));
    }
    for _ in 0..TICKS {
        world.step();
        for task in &mut tasks {
            let _ = task.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        }
    }
    world.reads.take()
}

fn seeds() -> std::ops::Range<u64> {
    let first: u64 = std::env::var("PROPTEST_RNG_SEED").map_or(0, |it| it.parse().unwrap());
    first * SEEDS..(first + 1) * SEEDS
}

fn is_stale(read: &Read) -> bool {
    read.found < read.wanted && !read.is_at_replaced_leader
}

#[test]
fn no_read_misses_a_write_that_was_acknowledged_before_it_began() {
    let (mut all, mut at_followers) = (0, 0);
    for seed in seeds() {
        let reads = play(seed, true);
        let stale = reads.iter().find(|it| is_stale(it));
        assert!(stale.is_none(), "seed {seed}: {stale:?}");
        all += reads.len();
        at_followers += reads.iter().filter(|it| it.is_at_follower).count();
    }
    assert!(
        all > 10_000 && at_followers > all / 3,
        "{at_followers} of {all}"
    );
}

#[test]
fn without_the_key_the_same_faults_make_reads_stale() {
    for seed in seeds().take(5) {
        assert!(play(seed, false).iter().any(is_stale), "seed {seed}");
    }
}

fn position(is_leader: bool, term: u64, applied: u64, cluster: &str) -> Position {
    Position {
        has_passed: true,
        is_leader,
        term: Some(term),
        applied: Some(applied),
        identity: Identity {
            cluster: Some(cluster.to_owned()),
            ..Identity::default()
        },
    }
}

#[test]
fn each_answer_has_its_verdict() {
    use Doubt::{NewerTerm, NoLeaderPosition, Unconfirmed, Unfit};
    let (leader, follower) = (
        || position(true, 5, 10, "a"),
        || position(false, 5, 10, "a"),
    );
    let known = KnownLeader {
        address: address(0),
        term: Some(5),
        identity: leader().identity,
    };
    let table = [
        (leader(), follower(), None),
        (
            leader(),
            Position {
                term: None,
                ..follower()
            },
            None,
        ),
        (Position::default(), follower(), Some(Unconfirmed)),
        (follower(), follower(), Some(Unconfirmed)),
        (position(true, 6, 10, "a"), follower(), Some(Unconfirmed)),
        (position(true, 5, 10, "b"), follower(), Some(Unconfirmed)),
        (
            Position {
                applied: None,
                ..leader()
            },
            follower(),
            Some(NoLeaderPosition),
        ),
        (leader(), position(false, 6, 10, "a"), Some(NewerTerm)),
        (
            leader(),
            Position {
                term: None,
                ..leader()
            },
            Some(NewerTerm),
        ),
        (leader(), position(true, 4, 10, "a"), Some(Unfit)),
        (leader(), position(false, 6, 10, "b"), Some(Unfit)),
        (
            leader(),
            Position {
                applied: None,
                ..follower()
            },
            Some(Unfit),
        ),
        (
            leader(),
            Position {
                has_passed: false,
                ..follower()
            },
            Some(Unfit),
        ),
    ];
    for (leader, follower, doubt) in table {
        let (mut proof, context) = (
            Proof::new(CATCH_UP_TIME),
            format!("{leader:?} {follower:?}"),
        );
        assert!(proof.begin(&known, false));
        let verdict = proof.judge(Some(leader), Some(&follower), Instant::now());
        assert_eq!(
            verdict,
            doubt.map_or(Verdict::Fresh, Verdict::Doubt),
            "{context}"
        );
    }
}

#[test]
fn a_follower_is_skipped_for_a_second_after_five_misses_in_a_row() {
    let (mut misses, now) = (Misses::default(), Instant::now());
    let behind = [Err(Doubt::Behind); 4];
    for result in [&behind[..], &[Ok(())], &behind, &[Err(Doubt::NewerTerm)]].concat() {
        misses.record(result, now);
        assert_eq!(misses.skip_reason(now), None);
    }
    misses.record(Err(Doubt::Unfit), now);
    assert_eq!(misses.skip_reason(now), Some(Doubt::Unfit));
    assert_eq!(misses.skip_reason(now + SKIP_TIME), None);
}
