//! Plays seeded faults against nodes that count each write.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::thread::{self, Scope};
use std::time::Duration;

use fastrand::Rng;
use parking_lot::Mutex;

use super::*;

const NO_LEADER: usize = usize::MAX;
const CLIENTS: u64 = 6;
const FAULTS: usize = 25;

struct Nodes {
    servers: [Server; 3],
    /// The truth, which the checks only show later.
    leader: AtomicUsize,
    applied: Mutex<HashMap<String, u32>>,
    rng: Mutex<Rng>,
    is_over: AtomicBool,
}

impl Nodes {
    fn accept<'a>(&'a self, scope: &'a Scope<'a, '_>) {
        while !self.is_over.load(SeqCst) {
            for (index, server) in self.servers.iter().enumerate() {
                while let Some(stream) = server.try_accept() {
                    scope.spawn(move || while self.answer(index, &stream).is_some() {});
                }
            }
            thread::sleep(Duration::from_millis(1));
        }
    }

    /// Returns `None` to close the connection.
    fn answer(&self, index: usize, mut stream: &TcpStream) -> Option<()> {
        let request = try_read(stream).ok()?;
        let (is_write, dice) = (request.starts_with("PUT"), self.rng.lock().u8(..100));
        let apply = || {
            *self
                .applied
                .lock()
                .entry(request.rsplit('\n').next().unwrap().to_owned())
                .or_default() += 1
        };
        let answer = match (is_write, dice) {
            (_, 0..2) => return None,
            (true, _) if self.leader.load(SeqCst) != index => match dice % 2 {
                0 => not_leader(),
                _ => failure(421, "", ""),
            },
            (true, 2..4) => {
                apply();
                return None;
            }
            (_, 4..7) => {
                is_write.then(apply);
                failure(503, "", "unknown")
            }
            (_, 7..9) => {
                is_write.then(apply);
                stream
                    .write_all(OK_AND_KEEP.trim_end_matches('k').as_bytes())
                    .ok()?;
                return None;
            }
            _ => {
                is_write.then(apply);
                thread::sleep(Duration::from_millis((dice % 4).into()));
                OK_AND_KEEP.to_owned()
            }
        };
        stream.write_all(answer.as_bytes()).ok()?;
        // A server can also close a connection without a word.
        (dice < 97 && !answer.contains("close")).then_some(())
    }

    /// Lets the checks show the truth.
    fn report(&self) {
        for (index, server) in self.servers.iter().enumerate() {
            server.set_role(if index == self.leader.load(SeqCst) {
                LEADER
            } else {
                REPLICA
            });
        }
    }
}

/// Returns each write, and how often it must have been applied, if its answer says so.
fn run_client(agent: &Agent, number: u64, stops: &AtomicBool) -> Vec<(String, Option<u32>)> {
    let (mut client, mut writes) = (connect(agent.address()), Vec::new());
    while !stops.load(SeqCst) {
        let id = format!("{number}-{}", writes.len());
        let put = format!(
            "PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: {}\r\n\r\n{id}",
            id.len()
        );
        let [written, _] = [&*put, GET].map(|request| {
            let answer = (&client)
                .write_all(request.as_bytes())
                .and_then(|()| try_read(&client))
                .unwrap_or_default();
            if answer.is_empty() || answer.contains("connection: close") {
                client = connect(agent.address());
            }
            answer
        });
        let is_refused = ["not_leader", "HTTP/1.1 421", r#""may_be_applied":false"#]
            .iter()
            .any(|it| written.contains(it));
        writes.push((
            id,
            written
                .ends_with("ok")
                .then_some(1)
                .or(is_refused.then_some(0)),
        ));
    }
    writes
}

fn play_fault(nodes: &Nodes, agent: &Agent, rng: &mut Rng) {
    let server = format!("p/n{}", rng.usize(1..=3));
    match rng.u8(..8) {
        0..3 => nodes.leader.store(rng.usize(..3), SeqCst),
        3 => nodes.leader.store(NO_LEADER, SeqCst),
        4 => nodes.servers[rng.usize(..3)].set_role("no role"),
        5 => drop((
            agent.lb(&["drain", &server, "--yes"]),
            agent.lb(&["clear", &server]),
        )),
        6 => drop((agent.lb(&["pause", "s"]), agent.lb(&["resume", "s"]))),
        _ => {
            agent.configure(
                &nodes.servers.each_ref(),
                rng.choice([SPREAD, TO_LEADER]).unwrap(),
            );
            agent.lb(&["reload"]);
        }
    }
    thread::sleep(Duration::from_millis(rng.u64(..120)));
    nodes.report();
    thread::sleep(Duration::from_millis(rng.u64(..120)));
}

#[test]
fn no_write_is_applied_twice_and_each_answer_is_true() {
    let first: u64 = std::env::var("PROPTEST_RNG_SEED").map_or(0, |it| it.parse().unwrap());
    for seed in 2 * first..2 * first + 2 {
        let (servers, mut agent) = cluster(SPREAD);
        let (mut rng, stops) = (Rng::with_seed(seed), AtomicBool::new(false));
        let (leader, applied, is_over) = Default::default();
        let nodes = Nodes {
            servers,
            leader,
            applied,
            rng: Mutex::new(rng.fork()),
            is_over,
        };
        let writes = thread::scope(|scope| {
            scope.spawn(|| nodes.accept(scope));
            let (agent, stops) = (&agent, &stops);
            let clients = Vec::from_iter(
                (0..CLIENTS).map(|number| scope.spawn(move || run_client(agent, number, stops))),
            );
            let played = scope
                .spawn(|| (0..FAULTS).for_each(|_| play_fault(&nodes, agent, &mut rng)))
                .join();
            nodes.leader.store(0, SeqCst);
            nodes.report();
            stops.store(true, SeqCst);
            let writes = Vec::from_iter(clients.into_iter().map(|client| client.join()));
            nodes.is_over.store(true, SeqCst);
            agent.signal(rustix::process::Signal::TERM);
            played.unwrap();
            Vec::from_iter(writes.into_iter().flat_map(Result::unwrap))
        });
        assert!(agent.stop(rustix::process::Signal::TERM).success());
        let applied = nodes.applied.lock();
        for (id, promised) in &writes {
            let count = applied.get(id).copied().unwrap_or(0);
            assert!(
                count <= 1 && promised.is_none_or(|it| it == count),
                "seed {seed}: {id}: {count}, {promised:?}"
            );
        }
        let has = |promised| writes.iter().any(|(_, it)| *it == promised);
        assert!(has(Some(1)) && has(None), "seed {seed}");
    }
}
