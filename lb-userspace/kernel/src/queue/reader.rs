//! The state of the queues, for other threads.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lb_api::{Concern, QueueStatus, Urgency};
use lb_common::tables::verdict::Reason;
use lb_engine::queue::{Connection, Queues};
use parking_lot::Mutex;

/// Maximum number of stored waiting times. The waiting time of an admitted connection is stored
/// until the connection is logged.
const WAITS_MAX: usize = 100_000;

/// Reads the state of the queues. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct QueueReader(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    status: BTreeMap<SocketAddr, QueueStatus>,
    /// Why the queues do not work.
    error: Option<String>,
    /// True if a service has a queue. Otherwise, an error only delays retries.
    has_queue: bool,
    /// Connections to services without a queue that were rejected because a retry found no server.
    /// The kernel program does not count what it rejects on behalf of the agent.
    failed_retries: BTreeMap<SocketAddr, [u64; Reason::COUNT]>,
    /// How long open connections have waited.
    waits: HashMap<Connection, Duration>,
}

impl QueueReader {
    /// Returns the state of each queue, by address and port of its service.
    pub fn status(&self) -> BTreeMap<SocketAddr, QueueStatus> {
        self.0.lock().status.clone()
    }

    /// Returns how many connections to a service without a queue were rejected for `reason` when
    /// they were retried.
    pub fn failed_retries(&self, service: SocketAddr, reason: Reason) -> u64 {
        let state = self.0.lock();
        let counts = state.failed_retries.get(&service);
        counts.map_or(0, |counts| counts[reason as usize])
    }

    /// Counts a connection that the agent has rejected, unless the queue of its service counts it.
    pub(super) fn count_rejection(&self, service: SocketAddr, reason: Reason) {
        let mut state = self.0.lock();
        if !state.status.contains_key(&service) {
            let counts = state.failed_retries.entry(service);
            counts.or_insert([0; Reason::COUNT])[reason as usize] += 1;
        }
    }

    /// Returns how long a connection has waited before it was admitted, and removes this entry.
    pub fn take_wait(&self, client: SocketAddr, service: SocketAddr) -> Duration {
        let waited = self.0.lock().waits.remove(&Connection { client, service });
        waited.unwrap_or_default()
    }

    /// Returns a message for the operator if the queues do not work.
    pub fn concern(&self) -> Option<Concern> {
        let state = self.0.lock();
        let error = state.error.as_ref()?;
        Some(match state.has_queue {
            true => Concern {
                urgency: Urgency::Now,
                what: format!("The queue does not work: {error}."),
                mend: "Connections that would wait are rejected. lb tries again every second."
                    .to_owned(),
                manual: "guides/failover.md#queue".to_owned(),
            },
            false => Concern {
                urgency: Urgency::Soon,
                what: format!("Retries on another server take a second: {error}."),
                mend: "lb tries to load their program again every second.".to_owned(),
                manual: "guides/balancing.md#retry-on-another-server".to_owned(),
            },
        })
    }

    /// Stores why the queues do not work. Returns true if the error is new.
    pub(super) fn set_error(&self, error: &str, has_queue: bool) -> bool {
        let mut state = self.0.lock();
        state.has_queue = has_queue;
        state.status.clear();
        state.error.replace(error.to_owned()).as_deref() != Some(error)
    }

    pub(super) fn clear_error(&self) {
        self.0.lock().error = None;
    }

    /// Stores the current state of the queues.
    pub fn update(&self, queues: &Queues) {
        let mut state = self.0.lock();
        if state.error.is_none() {
            state.status = queues.status(Instant::now());
        }
    }

    /// Stores how long an admitted connection has waited.
    pub fn add_wait(&self, connection: Connection, waited: Duration) {
        let waits = &mut self.0.lock().waits;
        if waits.len() < WAITS_MAX {
            waits.insert(connection, waited);
        }
    }

    /// Removes all waiting times, because connections are not logged any more.
    pub fn clear_waits(&self) {
        self.0.lock().waits = HashMap::new();
    }
}
