//! Resets the connections of a target, for example after a change of the leader, and connections
//! that were idle for too long. This module schedules the attempts; `probes` has their segments.
//!
//! This work runs in its own thread, so that clients of a dead leader do not have to wait until a
//! sweep or a list of a million connections is finished. They do not wait for the resets of other
//! targets, either: the connections of a former leader come first, and a pass through the
//! connection table that has sent many segments yields to a pass that has sent fewer.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use lb_common::tables::flow::FlowKey;
use lb_common::tables::target::TargetId;
use lb_common::wire::addr::{Ipv4, Ipv6};
use lb_host::network::frame_socket::FrameSocket;
use tracing::{debug, warn};

use super::known_peers::KnownPeers;
use super::outbox::{Outbox, Sender};
use super::reset_pass::{ResetPass, Task, add_single_resets};
use super::table::FlowMaps;
use super::unconfirmed::UnconfirmedCounter;
use crate::queue::Retries;
use crate::worker::Worker;

/// The times of the attempts to reset a connection, counted from the request. The last entry is the
/// time when the connection is removed. Each reset is attempted several times, because a segment may
/// be lost or not answered.
const SCHEDULE: [Duration; 5] = [
    Duration::ZERO,
    Duration::from_millis(700),
    Duration::from_millis(2000),
    Duration::from_millis(4000),
    REMOVAL_DELAY,
];
const REMOVAL_DELAY: Duration = Duration::from_millis(5000);

/// At least this many attempts are made, even if a pass takes longer than the whole schedule.
const ATTEMPTS_MIN: usize = 2;

/// Minimum pause between two attempts. Linux answers invalid segments only every 500 ms
/// (tcp_invalid_ratelimit).
const PAUSE_MIN: Duration = Duration::from_millis(700);

/// Pause between two attempts while the traffic of a failed balancer may not have moved yet.
const TAKEOVER_PAUSE: Duration = Duration::from_secs(1);

/// Pause before an attempt is repeated because some segments could not be sent.
const UNSENT_PAUSE: Duration = Duration::from_secs(1);
/// How long an attempt is repeated if some of its segments cannot be sent.
const UNSENT_TIMEOUT: Duration = Duration::from_secs(60);

/// After sending this many segments, a pass yields to other passes that have sent fewer.
const SEGMENTS_PER_TURN: usize = 1 << 12;

/// Number of expired connections that are reset in one step.
const EXPIRED_STEP: usize = 256;

/// Which connections are reset first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Urgency {
    /// Connections of a service that only uses the leader.
    LeaderChange,
    /// Connections that are reset for another reason.
    Other,
}

/// Connections that were idle for too long, or may have ended: the keys of their forward flows.
#[derive(Debug, Default)]
pub(super) struct ExpiredConnections {
    pub(super) v4: Vec<FlowKey<Ipv4>>,
    pub(super) v6: Vec<FlowKey<Ipv6>>,
}

impl ExpiredConnections {
    pub(super) const fn is_empty(&self) -> bool {
        self.v4.is_empty() && self.v6.is_empty()
    }
}

#[derive(Debug)]
enum Request {
    /// Reset all stale connections of these targets, and then remove them.
    Targets(Urgency, Vec<TargetId>),
    /// Reset these connections. Replaces the previous list.
    Expired(ExpiredConnections),
}

/// Controls the thread that resets connections. The thread ends when this is dropped.
#[derive(Debug)]
pub struct FlowResets {
    worker: Worker<Request>,
    pub(super) unconfirmed: Arc<UnconfirmedCounter>,
    pub(super) peers: Arc<KnownPeers>,
}

impl FlowResets {
    /// Starts the thread, which reads `table` and sends frames through `socket`.
    ///
    /// # Errors
    /// A socket cannot be opened, or the thread cannot be started.
    pub fn start(
        table: FlowMaps,
        socket: FrameSocket,
        peers: Arc<KnownPeers>,
        retries: Retries,
    ) -> io::Result<Self> {
        let sender = Sender::new(socket)?;
        let unconfirmed = Arc::new(UnconfirmedCounter::default());
        let (counter, known) = (Arc::clone(&unconfirmed), Arc::clone(&peers));
        let worker = Worker::start("resets", move |receiver| {
            let worker = ResetWorker {
                table: &table,
                sender,
                peers: &known,
                unconfirmed: &counter,
                retries: &retries,
                waiting: BTreeMap::new(),
                next_due: BTreeMap::new(),
                passes: Vec::new(),
                expired: ExpiredConnections::default(),
            };
            worker.run(&receiver);
        })?;
        Ok(Self {
            worker,
            unconfirmed,
            peers,
        })
    }

    /// Resets all stale connections of `targets`, and then removes them.
    pub fn reset(&self, urgency: Urgency, targets: Vec<TargetId>) {
        self.worker.send(Request::Targets(urgency, targets));
    }

    /// Resets connections that have expired. The caller must pass the connections again after each
    /// sweep, until it has removed them.
    pub(super) fn reset_expired(&self, connections: ExpiredConnections) {
        self.worker.send(Request::Expired(connections));
    }
}

/// The progress of resetting a target's connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct TargetReset {
    urgency: Urgency,
    requested: Instant,
    /// Number of finished attempts.
    attempts: usize,
    /// When the next attempt or the removal is due.
    due: Instant,
}

impl TargetReset {
    const fn new(urgency: Urgency, now: Instant) -> Self {
        Self {
            urgency,
            requested: now,
            attempts: 0,
            due: now,
        }
    }

    const fn task(&self) -> Task {
        match self.attempts + 1 < SCHEDULE.len() {
            true => Task::Probe {
                attempt: self.attempts,
            },
            false => Task::Remove,
        }
    }

    /// Returns the progress after a pass that ends `now`, or `None` if the connections are removed.
    fn after_pass(mut self, all_sent: bool, now: Instant) -> Option<Self> {
        if !all_sent && now.duration_since(self.requested) < UNSENT_TIMEOUT {
            self.due = now + UNSENT_PAUSE;
            return Some(self);
        }
        self.attempts += 1;
        if self.attempts >= ATTEMPTS_MIN && now >= self.requested + REMOVAL_DELAY {
            self.attempts = self.attempts.max(SCHEDULE.len() - 1);
        }
        let due = self.requested + *SCHEDULE.get(self.attempts)?;
        self.due = due.max(now + PAUSE_MIN);
        Some(self)
    }
}

/// A pass through the connection table for some targets with the same urgency.
struct Pass<'a> {
    urgency: Urgency,
    targets: BTreeMap<TargetId, TargetReset>,
    tasks: BTreeMap<TargetId, Task>,
    position: ResetPass<'a>,
    sent: usize,
    all_sent: bool,
}

impl Pass<'_> {
    /// Returns a sort key: the pass with the lowest key takes the next step.
    const fn rank(&self) -> (Urgency, usize) {
        (self.urgency, self.sent / SEGMENTS_PER_TURN)
    }
}

struct ResetWorker<'a> {
    table: &'a FlowMaps,
    sender: Sender,
    peers: &'a KnownPeers,
    unconfirmed: &'a UnconfirmedCounter,
    retries: &'a Retries,
    /// Targets that wait for their next pass.
    waiting: BTreeMap<TargetId, TargetReset>,
    /// The earliest due time in `waiting` for each urgency. It is cached so that the thousands of
    /// steps of a pass do not each have to search all targets.
    next_due: BTreeMap<Urgency, Instant>,
    passes: Vec<Pass<'a>>,
    expired: ExpiredConnections,
}

impl ResetWorker<'_> {
    fn run(mut self, receiver: &Receiver<Request>) {
        loop {
            match receiver.recv_timeout(self.time_to_next_step()) {
                Ok(Request::Targets(urgency, targets)) => self.add(urgency, &targets),
                Ok(Request::Expired(connections)) => self.expired = connections,
                Err(RecvTimeoutError::Disconnected) => return,
                Err(RecvTimeoutError::Timeout) => {
                    self.start_due_pass();
                    if let Err(error) = self.step() {
                        warn!(%error, "cannot read the connections to reset");
                    }
                }
            }
        }
    }

    fn time_to_next_step(&self) -> Duration {
        if !self.passes.is_empty() || !self.expired.is_empty() {
            return Duration::ZERO;
        }
        let due = self.next_due.values().min();
        due.map_or(Duration::MAX, |due| {
            due.saturating_duration_since(Instant::now())
        })
    }

    fn add(&mut self, urgency: Urgency, targets: &[TargetId]) {
        let reset = TargetReset::new(urgency, Instant::now());
        for &target in targets {
            for pass in &mut self.passes {
                pass.targets.remove(&target);
                pass.tasks.remove(&target);
            }
            self.waiting.insert(target, reset);
        }
        self.update_next_due();
    }

    /// Must be called after each change of `waiting`.
    fn update_next_due(&mut self) {
        self.next_due.clear();
        for reset in self.waiting.values() {
            let due = self.next_due.entry(reset.urgency).or_insert(reset.due);
            *due = reset.due.min(*due);
        }
    }

    /// Starts a pass for the most urgent targets that are due, unless a running pass would take
    /// precedence over it. Targets that become due in the meantime are handled together in the next
    /// pass.
    fn start_due_pass(&mut self) {
        let now = Instant::now();
        let Some((&urgency, _)) = self.next_due.iter().find(|(_, due)| **due <= now) else {
            return;
        };
        if self.passes.iter().any(|pass| pass.rank() <= (urgency, 0)) {
            return;
        }
        let targets: BTreeMap<_, _> = self
            .waiting
            .extract_if(.., |_, reset| reset.urgency == urgency && reset.due <= now)
            .collect();
        self.update_next_due();
        let tasks = targets.iter().map(|(&target, reset)| match reset.task() {
            Task::Remove if self.peers.expect_takeover() => (target, Task::AwaitTakeover),
            task => (target, task),
        });
        self.passes.push(Pass {
            urgency,
            tasks: tasks.collect(),
            targets,
            position: ResetPass::new(self.table, self.peers, self.unconfirmed, self.retries),
            sent: 0,
            all_sent: true,
        });
    }

    /// Continues the pass with the lowest rank. If no pass is running, resets expired connections.
    fn step(&mut self) -> io::Result<()> {
        let passes = self.passes.iter().enumerate();
        let Some((index, _)) = passes.min_by_key(|(_, pass)| pass.rank()) else {
            return self.reset_some_expired();
        };
        let pass = &mut self.passes[index];
        let result = pass.position.step(&pass.tasks);
        if let Ok(Some(outbox)) = &result {
            pass.sent += outbox.len();
            pass.all_sent &= self.sender.send(outbox);
            return Ok(());
        }
        let pass = self.passes.swap_remove(index);
        debug!(
            targets = pass.targets.len(),
            frames = pass.sent,
            "sent segments to reset connections"
        );
        let (all_sent, now) = (pass.all_sent && result.is_ok(), Instant::now());
        for (target, reset) in pass.targets {
            let awaits_takeover =
                pass.sent > 0 && pass.tasks.get(&target) == Some(&Task::AwaitTakeover);
            let next = match awaits_takeover {
                true => Some(TargetReset {
                    due: now + TAKEOVER_PAUSE,
                    ..reset
                }),
                false => reset.after_pass(all_sent, now),
            };
            self.waiting.extend(next.map(|reset| (target, reset)));
        }
        self.update_next_due();
        result.map(|_| ())
    }

    fn reset_some_expired(&mut self) -> io::Result<()> {
        let ExpiredConnections { v4, v6 } = &mut self.expired;
        let v4 = v4.split_off(v4.len().saturating_sub(EXPIRED_STEP));
        let v6 = v6.split_off(v6.len().saturating_sub(EXPIRED_STEP));
        let mut outbox = Outbox::default();
        add_single_resets(&self.table.v4, &v4, self.peers, &mut outbox)?;
        add_single_resets(&self.table.v6, &v6, self.peers, &mut outbox)?;
        // If a segment cannot be sent, its connection is tried again with the next list.
        self.sender.send(&outbox);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reset_is_attempted_four_times_before_the_connection_is_removed() {
        let start = Instant::now();
        let mut reset = TargetReset::new(Urgency::Other, start);
        for attempt in 0..4 {
            assert_eq!(reset.task(), Task::Probe { attempt });
            reset = reset.after_pass(true, reset.due).unwrap();
        }
        assert_eq!(reset.task(), Task::Remove);
        assert_eq!(reset.due, start + Duration::from_secs(5));
        assert_eq!(reset.after_pass(true, reset.due), None);
    }

    #[test]
    fn a_reset_that_takes_long_is_attempted_twice() {
        let mut reset = TargetReset::new(Urgency::Other, Instant::now());
        for attempt in 0..2 {
            assert_eq!(reset.task(), Task::Probe { attempt });
            reset = reset.after_pass(true, reset.due + REMOVAL_DELAY).unwrap();
        }
        assert_eq!(reset.task(), Task::Remove);
    }

    #[test]
    fn an_attempt_that_could_not_be_sent_does_not_count_for_a_minute() {
        let mut reset = TargetReset::new(Urgency::Other, Instant::now());
        for _ in 0..60 {
            assert_eq!(reset.task(), Task::Probe { attempt: 0 });
            reset = reset.after_pass(false, reset.due).unwrap();
        }
        let reset = reset.after_pass(false, reset.due).unwrap();
        assert_eq!(reset.task(), Task::Probe { attempt: 1 });
    }
}
