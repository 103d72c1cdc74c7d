//! Selects servers from several threads, as the mode `http` does, and measures how long that takes.

use std::hint::black_box;
use std::sync::Weak;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::thread;
use std::time::{Duration, Instant};

use lb_common::tables::packed::Packing;
use lb_common::tables::service::ServiceId;
use lb_config::Algorithm::{self, LeastConnections, RoundRobin};
use lb_config::Mode;
use lb_engine::{NextHop, Op, ServiceEntry, Settings, TargetEntry};
use lb_http::{Balancer as _, Lease};
use lb_kernel::counters::Counts;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use tokio::sync::mpsc;

use super::*;
use crate::Policy;
use crate::requests::SharedLender;

const LISTEN: SocketAddr = address(80);
const CLIENT: Addresses = Addresses {
    client: address(40_000),
    source: LISTEN.ip(),
    listen: LISTEN,
    destination: LISTEN,
};

const fn address(port: u16) -> SocketAddr {
    SocketAddr::V4(std::net::SocketAddrV4::new(
        std::net::Ipv4Addr::LOCALHOST,
        port,
    ))
}

/// Returns the plan for a service whose table has these targets.
fn plan(ids: &[u32], algorithm: Algorithm, max_connections: Option<u32>) -> Vec<Op> {
    let targets = ids.iter().map(|&id| Op::SetTarget {
        id: TargetId(id),
        target: TargetEntry {
            service: ServiceId(1),
            listen: LISTEN,
            server: address(id as u16),
            mode: Mode::Proxy,
            send_proxy: None,
            weight: 1,
            max_connections,
            accepts: true,
            next_hop: NextHop::PROXY,
        },
    });
    let slots = Op::SetSlots {
        first: 0,
        targets: Arc::new(ids.repeat(2).into_iter().map(TargetId).collect()),
    };
    let service = ServiceEntry {
        id: ServiceId(1),
        first_slot: 0,
        slots: ids.len() as u32,
        members: ids.len() as u32,
        packing: Packing::NONE,
        settings: Settings {
            algorithm,
            is_proxied: true,
            ..Settings::default()
        },
    };
    let listen = LISTEN;
    let rest = [slots, Op::SetService { listen, service }];
    targets.chain(rest).collect()
}

struct Test(SharedLender);

impl Test {
    fn new(plan: &[Op]) -> Self {
        let lender = Lender {
            policy: Arc::new(Policy::new(KernelTables::default(), None)),
            queue: mpsc::unbounded_channel().0,
            events: mpsc::channel(1).0,
            log: Arc::default(),
            mailboxes: Vec::new(),
            awaited_checks: Default::default(),
        };
        let test = Self(SharedLender(Arc::new(lender), Weak::new()));
        test.apply(plan);
        test
    }

    fn policy(&self) -> &Policy {
        &self.0.0.policy
    }

    fn apply(&self, plan: &[Op]) {
        let mut tables = self.policy().change_tables();
        plan.iter().for_each(|op| tables.apply(op));
    }

    fn select(&self) -> Option<Box<dyn Lease>> {
        let choice = Choice {
            targets: LISTEN,
            tried: &[],
            preferred: None,
        };
        self.0.select(&CLIENT, choice).ok()
    }

    /// Makes this many requests in a new thread.
    fn select_in_thread(&self, count: usize) -> Vec<Box<dyn Lease>> {
        let select = || (0..count).filter_map(|_| self.select()).collect();
        thread::scope(|scope| scope.spawn(select).join().unwrap())
    }
}

#[test]
fn a_selection_without_limits_needs_no_lock() {
    let test = Test::new(&plan(&[1], RoundRobin, None));
    test.select();
    let _tables = test.policy().tables();
    test.select().unwrap().count_connected(None);
}

#[test]
fn the_counts_of_all_threads_are_added_up() {
    let test = Test::new(&plan(&[1], RoundRobin, None));
    let leases = [2, 3].map(|count| test.select_in_thread(count));
    leases
        .iter()
        .flatten()
        .for_each(|it| it.count_bytes([1, 0]));
    assert_eq!(test.policy().open_connections(), [(TargetId(1), 5)]);
    drop(leases);
    assert_eq!(test.policy().open_connections(), []);
    let mut counts = Counts::default();
    test.policy().add_counts(&mut counts);
    let bytes: u64 = counts.traffic.iter().map(|it| it.bytes).sum();
    assert_eq!((counts.targets[1].opened, bytes), (5, 5));
}

#[test]
fn a_plan_reaches_the_next_request_and_its_reset_the_running_one() {
    let test = Test::new(&plan(&[1], RoundRobin, None));
    let (old, id) = (test.select().unwrap(), TargetId(1));
    test.apply(&plan(&[2], RoundRobin, None));
    assert_eq!(test.select().unwrap().target().1, TargetId(2));
    assert!(old.time_after_reset().is_none());
    test.apply(&[Op::ResetConnections { id }]);
    assert!(old.time_after_reset().is_some());

    // The next target with this ID does not inherit the request.
    test.apply(&[Op::ClearTarget { id }]);
    test.apply(&plan(&[1], RoundRobin, None));
    let new = test.select().unwrap();
    drop(old);
    assert!(new.time_after_reset().is_none());
    assert_eq!(test.policy().load(id), 1);
}

#[test]
fn no_request_begins_after_its_drain_has_seen_the_last_one() {
    let test = Test::new(&plan(&[1], RoundRobin, None));
    let (drained, is_over) = (AtomicUsize::new(0), AtomicBool::new(false));
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::SeqCst) {
                let lease = test.select().unwrap();
                assert!(lease.target().1.0 as usize > drained.load(Ordering::SeqCst));
            }
        });
        for id in 1..200 {
            test.apply(&plan(&[id + 1], RoundRobin, None));
            while test.policy().load(TargetId(id)) > 0 {
                thread::yield_now();
            }
            drained.store(id as usize, Ordering::SeqCst);
        }
        is_over.store(true, Ordering::SeqCst);
    });
}

#[test]
fn a_new_limit_counts_the_running_requests_of_all_threads() {
    let test = Test::new(&plan(&[1], RoundRobin, None));
    let (_own, mut others) = (test.select(), test.select_in_thread(2));
    test.apply(&plan(&[1], RoundRobin, Some(4)));
    let last = test.select_in_thread(5);
    assert!(last.len() == 1 && test.select().is_none());
    others.pop();
    assert_eq!(test.select_in_thread(5).len(), 1);
}

#[test]
fn round_robin_spreads_few_requests_exactly_and_many_evenly() {
    let test = Test::new(&plan(&[1, 2, 3], RoundRobin, None));
    let loads = || [1, 2, 3].map(|id| test.policy().load(TargetId(id)));
    let few = [1, 1, 2, 2].map(|count| test.select_in_thread(count));
    assert_eq!(loads(), [2; 3]);
    drop(few);
    let _many = [3000; 2].map(|count| test.select_in_thread(count));
    assert!(loads().iter().all(|load| load.abs_diff(2000) <= 3));
}

#[test]
fn the_end_of_a_request_wakes_a_queue_that_waits_for_its_place() {
    let wakes = |limit, is_waiting: bool| {
        let test = Test::new(&plan(&[1], LeastConnections, limit));
        // The deadline of a queue only lasts for 0.1 s, which a busy machine can miss.
        (0..10).any(|_| {
            let lease = test.select();
            is_waiting.then(|| test.policy().hold_back(LISTEN));
            drop(lease);
            std::pin::pin!(test.policy().free_place.notified()).enable()
        })
    };
    assert!(wakes(Some(2), true));
    assert!(!wakes(Some(2), false) && !wakes(None, true));
}

/// Returns how often in a second `work` is called by a thread for each test, each on its own CPU. The turns are
/// short, and the best one counts, because other programs can only slow a turn down.
fn rate(tests: &[&Test], work: &(impl Fn(&Test) + Sync)) -> f64 {
    const CALLS: usize = 5000;
    let threads = tests.len();
    let (arrived, end) = (
        AtomicUsize::new(0),
        Instant::now() + Duration::from_millis(50),
    );
    let run = |cpu, test| {
        let mut own = CpuSet::new();
        own.set(cpu);
        sched_setaffinity(None, &own).unwrap();
        let mut turns = Vec::new();
        while Instant::now() < end {
            arrived.fetch_add(1, Ordering::SeqCst);
            let all = threads * (turns.len() + 1);
            while arrived.load(Ordering::SeqCst) < all && Instant::now() < end {
                std::hint::spin_loop();
            }
            let start = Instant::now();
            (0..CALLS).for_each(|_| work(test));
            turns.push((start, Instant::now()));
        }
        turns
    };
    let allowed = sched_getaffinity(None).unwrap();
    let cpus = (0..CpuSet::MAX_CPU).filter(|&cpu| allowed.is_set(cpu));
    let turns: Vec<_> = thread::scope(|scope| {
        let spawn = |(cpu, &test)| scope.spawn(move || run(cpu, test));
        let threads: Vec<_> = cpus.zip(tests).map(spawn).collect();
        threads.into_iter().map(|it| it.join().unwrap()).collect()
    });
    let pairs = turns[0].iter().zip(&turns[threads - 1]);
    let best = pairs.map(|(a, b)| a.1.max(b.1) - a.0.min(b.0)).min();
    best.map_or(0.0, |time| (threads * CALLS) as f64 / time.as_secs_f64())
}

/// Prints the time on one thread, and the rate of two threads to that of one. In the control, the two threads
/// share nothing, so it shows what the CPUs allow.
fn measure(name: &str, plan: &[Op], work: impl Fn(&Test) + Sync) {
    let (tests, mut best) = ([Test::new(plan), Test::new(plan)], [0_f64; 3]);
    let (a, b) = (&tests[0], &tests[1]);
    for _ in 0..20 {
        for (best, tests) in best.iter_mut().zip([&[a][..], &[a, a], &[a, b]]) {
            *best = best.max(rate(tests, &work));
        }
    }
    let [one, two, control] = best;
    let (ns, two, control) = (1e9 / one, two / one, control / one);
    println!("| {name} | {ns:.0} ns | {two:.2} | {control:.2} |");
}

#[test]
#[ignore = "a benchmark: see docs/reference/proxy.md"]
fn speed_of_the_selection() {
    let pair = |test: &Test| drop(black_box(test.select()));
    let (leader, three) = (plan(&[1], RoundRobin, None), [1, 2, 3]);
    measure("one server", &leader, pair);
    measure("round robin", &plan(&three, RoundRobin, None), pair);
    measure("with a limit", &plan(&three, RoundRobin, Some(9)), pair);
    let least = plan(&three, LeastConnections, None);
    measure("least connections", &least, pair);
    measure("one server, with its counters", &leader, |test| {
        let lease = black_box(test.select().unwrap());
        lease.count_connected(None);
        black_box((lease.target(), lease.time_after_reset(), lease.is_down()));
        lease.count_bytes([100, 100]);
    });
    measure("a client's connection", &leader, |test| {
        drop(black_box(test.0.admit(&CLIENT, false)));
    });
}
