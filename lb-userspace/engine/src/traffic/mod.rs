//! The requests of the last minute, and which services and servers fail too many of them.
//!
//! This only reads the [`Agent`], so it changes no route. The `shell` calls it outside of the main loop.

mod tally;
mod window;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lb_api::{LastMinute, ServerRequests};
use lb_common::tables::target::TargetId;
use lb_config::{PoolName, ServerName, ServiceName};
pub use tally::{Amount, BOUNDS_US, FailureCause, Measure, Reader, Slot, Tally, find_bucket};
use window::{MINUTE, Window};

use crate::action::Notice;
use crate::agent::Agent;
use crate::durations::ELECTION_TIME;
use crate::pool::Pool;

/// The time between two calls of [`Traffic::update`].
const INTERVAL: Duration = Duration::from_secs(1);

/// How long after a change of the leader its failures are still read. The requests at a replaced
/// leader end after [`ELECTION_TIME`].
const AFTERMATH: Duration = ELECTION_TIME.saturating_add(INTERVAL);

/// More changes of the leader within a minute are no normal election. One election can have two: the loss
/// of the leader, and the next leader.
const CHANGES_MAX: usize = 4;

/// The counters of the mode `http`, since their start.
#[derive(Clone, Debug, Default)]
pub struct Reading {
    /// Those of each service.
    pub services: BTreeMap<ServiceName, Tally>,
    /// Those of each target that has had a request.
    pub targets: HashMap<TargetId, Tally>,
}

/// All requests of a service since the start of the agent.
#[derive(Clone, Debug)]
pub struct Totals {
    /// The service.
    pub service: ServiceName,
    /// What its clients have got.
    pub all: Arc<Tally>,
    /// The servers that have had a request.
    pub servers: Vec<(ServerName, Arc<Tally>)>,
}

/// The requests of all services in the mode `http`.
#[derive(Debug, Default)]
pub struct Traffic {
    last: Reading,
    services: BTreeMap<ServiceName, ServiceTraffic>,
}

#[derive(Debug, Default)]
struct ServiceTraffic {
    all: Window,
    /// A server has one window for all its targets: those of reads, writes and each listener.
    servers: BTreeMap<ServerName, Window>,
    elections: Elections,
}

/// Notices the changes of a pool's leader.
#[derive(Debug, Default)]
struct Elections {
    leader: Option<(SocketAddr, Option<u64>)>,
    has_had_leader: bool,
    /// The changes within the last minute, the oldest first.
    changes: VecDeque<Instant>,
}

impl Elections {
    /// Returns true if the pool has just lost its leader, or has just got the next one, and that is rare.
    fn update(&mut self, now: Instant, pool: &Pool) -> bool {
        let leader = pool.leader().map(|(it, term)| (it.server.address, term));
        // The first leader after the start was not elected, but only found.
        if leader != self.leader && self.has_had_leader {
            self.changes.push_back(now);
        }
        self.leader = leader;
        self.has_had_leader |= leader.is_some();
        self.changes.retain(|&at| now < at + MINUTE);
        self.changes.len() <= CHANGES_MAX
            && self.changes.back().is_some_and(|&at| now < at + AFTERMATH)
    }
}

impl Traffic {
    /// Takes the counters, once per second. Returns a notice for each warning that begins or ends.
    pub fn update(&mut self, now: Instant, agent: &Agent, reading: Reading) -> Vec<Notice> {
        self.add(now, agent, reading);
        let mut notices = Vec::new();
        self.services.retain(|name, traffic| {
            let service = agent.config.services.get(name);
            let pool = service.and_then(|it| agent.pools.get(&it.pool));
            pool.inspect(|pool| traffic.judge(now, name, pool, &mut notices))
                .is_some()
        });
        notices
    }

    fn add(&mut self, now: Instant, agent: &Agent, reading: Reading) {
        let nothing = Tally::default();
        self.services
            .retain(|name, _| reading.services.contains_key(name));
        for (name, tally) in &reading.services {
            let added = tally.since(self.last.services.get(name).unwrap_or(&nothing));
            let service = self.services.entry(name.clone()).or_default();
            service.all.add(now, &added);
        }
        for (&id, tally) in &reading.targets {
            let added = tally.since(self.last.targets.get(&id).unwrap_or(&nothing));
            if !added.is_empty()
                && let Some((service, server)) = agent.target_names(id)
                && let Some(service) = self.services.get_mut(&service.without_address())
            {
                let window = service.servers.entry(server.clone()).or_default();
                window.add(now, &added);
            }
        }
        self.last = reading;
    }

    /// Returns the last minute of a service, unless it has had no request.
    pub fn last_minute(&self, now: Instant, service: &ServiceName) -> Option<LastMinute> {
        let ServiceTraffic { all, servers, .. } = self.services.get(service)?;
        let firsts = servers
            .values()
            .chain([all])
            .filter_map(Window::first_sample);
        // A sample has the requests of the interval before it.
        let span = INTERVAL * (now.saturating_duration_since(firsts.min()?).as_secs() as u32 + 1);
        let used = servers.iter().filter(|(_, it)| it.first_sample().is_some());
        let servers = used.map(|(server, window)| ServerRequests {
            server: server.clone(),
            all: window.summarize(span),
        });
        Some(LastMinute {
            all: all.summarize(span),
            wait: all.wait(),
            fresh_reads: all.fresh_reads(),
            servers: servers.collect(),
        })
    }

    /// Returns the totals of each service. Those of a server go on if it gets another target ID.
    pub fn totals(&self) -> Vec<Totals> {
        let totals = self.services.iter().map(|(name, traffic)| Totals {
            service: name.clone(),
            all: Arc::clone(&traffic.all.total),
            servers: (traffic.servers.iter())
                .map(|(server, window)| (server.clone(), Arc::clone(&window.total)))
                .collect(),
        });
        totals.collect()
    }
}

impl ServiceTraffic {
    fn judge(&mut self, now: Instant, name: &ServiceName, pool: &Pool, notices: &mut Vec<Notice>) {
        let is_electing = self.elections.update(now, pool);
        let servers = self.servers.iter_mut().map(|(name, it)| (Some(name), it));
        for (server, window) in servers.chain([(None, &mut self.all)]) {
            if window.judge(now, is_electing) {
                notices.push(notice(name, &pool.name, server, window));
            }
        }
        // A server that has left the pool is not to blame for further failures.
        self.servers.retain(|server, window| {
            let is_member = pool.members.iter().any(|it| it.server.name == *server);
            if !is_member && window.summarize(INTERVAL).is_failing {
                notices.push(notice(name, &pool.name, Some(server), &Window::default()));
            }
            is_member
        });
    }
}

fn notice(
    service: &ServiceName,
    pool: &PoolName,
    server: Option<&ServerName>,
    window: &Window,
) -> Notice {
    let summary = window.summarize(INTERVAL);
    Notice::Requests {
        service: service.clone(),
        pool: pool.clone(),
        server: server.cloned(),
        failures: summary.is_failing.then(|| summary.describe_failures()),
    }
}
