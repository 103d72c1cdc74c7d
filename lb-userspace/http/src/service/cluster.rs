//! What the fresh reads of a listener know about its servers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use foldhash::HashMap;
use lb_checks::probe::questions::{Position, Questioner, Questions};
use lb_config::{Pool, PoolName, Service};
use lb_engine::{KnownLeader, Role};
use parking_lot::Mutex;

use crate::decision::fresh::{Doubt, Misses};

/// A reload keeps it, so that a read that is waiting learns of new servers and leaders.
pub(crate) struct Cluster {
    pub(crate) pool: PoolName,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    catch_up_time: Duration,
    max_queue: u32,
    /// The reads that have found no server, and ask again.
    waiting: u32,
    /// By the address to which requests go.
    nodes: HashMap<SocketAddr, Node>,
    leader: Option<Arc<Leader>>,
}

struct Node {
    /// Its address in the pool.
    address: SocketAddr,
    questioner: Questioner,
    misses: Misses,
}

pub(crate) struct Leader {
    pub(crate) known: KnownLeader,
    /// The address to which requests go.
    pub(crate) server: SocketAddr,
}

impl Cluster {
    pub(super) fn new(pool: PoolName) -> Self {
        let state = Mutex::default();
        Self { pool, state }
    }

    pub(super) fn configure(&self, service: &Service, pool: &Pool, questions: &Questions) {
        let nodes = pool.servers.iter().filter_map(|server| {
            let node = Node {
                address: server.address,
                questioner: questions.get(pool, server)?,
                misses: Misses::default(),
            };
            Some((service.server_address(server.address), node))
        });
        let mut state = self.state.lock();
        state.catch_up_time = service.catch_up_time.unwrap_or_default();
        state.max_queue = service.max_queue;
        state.nodes = nodes.collect();
        let known = state.leader.as_ref().map(|it| it.known.clone());
        state.set_leader(known);
    }

    /// Returns true if this is a change.
    pub(crate) fn set_leader(&self, known: Option<KnownLeader>) -> bool {
        let mut state = self.state.lock();
        let is_change = state.leader.as_ref().map(|it| &it.known) != known.as_ref();
        if is_change {
            state.set_leader(known);
        }
        is_change
    }

    pub(crate) fn leader(&self) -> Option<Arc<Leader>> {
        self.state.lock().leader.clone()
    }

    pub(crate) fn catch_up_time(&self) -> Duration {
        self.state.lock().catch_up_time
    }

    /// Returns false if too many reads wait. Otherwise, the caller must call [`Self::end_wait`] later.
    pub(crate) fn begin_wait(&self) -> bool {
        let mut state = self.state.lock();
        let has_room = state.waiting < state.max_queue;
        state.waiting += u32::from(has_room);
        has_room
    }

    pub(crate) fn end_wait(&self) {
        self.state.lock().waiting -= 1;
    }

    /// Calls [`Questioner::ask`]. A server that a reload has removed gives no answer.
    pub(crate) fn ask(
        &self,
        server: SocketAddr,
        role: Role,
    ) -> impl Future<Output = Position> + use<> {
        let state = self.state.lock();
        let answer = state.nodes.get(&server).map(|it| it.questioner.ask(role));
        async {
            match answer {
                Some(answer) => answer.await,
                None => Position::default(),
            }
        }
    }

    pub(crate) fn record(&self, follower: SocketAddr, result: Result<(), Doubt>, now: Instant) {
        if let Some(node) = self.state.lock().nodes.get_mut(&follower) {
            node.misses.record(result, now);
        }
    }

    /// Returns the followers that have missed too many reads, each with the last reason.
    pub(crate) fn skipped(&self, now: Instant) -> Vec<(SocketAddr, Doubt)> {
        let state = self.state.lock();
        let nodes = state.nodes.iter();
        nodes
            .filter_map(|(&server, node)| Some((server, node.misses.skip_reason(now)?)))
            .collect()
    }
}

impl State {
    fn set_leader(&mut self, known: Option<KnownLeader>) {
        // Each follower misses reads during an election.
        for node in self.nodes.values_mut() {
            node.misses = Misses::default();
        }
        self.leader = known.and_then(|known| {
            let (&server, _) = self
                .nodes
                .iter()
                .find(|(_, it)| it.address == known.address)?;
            Some(Arc::new(Leader { known, server }))
        });
    }
}
