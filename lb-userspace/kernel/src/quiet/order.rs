//! An order to close the connections of a target. All data paths share it with the task that asks the
//! server.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use lb_api::BusySessions;
use lb_common::tables::target::TargetId;
use lb_config::SessionState;
use lb_engine::durations::LONG_SILENCE;
use lb_engine::sessions::{CloseRule, SessionAnswer, Silence};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// The orders of all targets.
pub type QuietOrders = BTreeMap<TargetId, Arc<QuietOrder>>;

/// An order to close the connections of a target.
#[derive(Debug)]
pub struct QuietOrder {
    /// When a connection is closed.
    pub rule: CloseRule,
    since: Instant,
    remaining: AtomicU64,
    knowledge: Mutex<Knowledge>,
    answered: Notify,
    sampled: Notify,
}

#[derive(Debug, Default)]
struct Knowledge {
    answer: Option<SessionAnswer>,
    /// When `busy` was last counted.
    counted: Option<Instant>,
    /// The connections that were looked up in `answer`, by their source.
    states: HashMap<SocketAddr, SessionState>,
    /// The counts for the previous answer, in which all connections were looked up.
    busy: BusySessions,
}

impl Knowledge {
    fn look_up(&mut self, rule: &CloseRule, addresses: [SocketAddr; 2]) {
        if let Some(list) = self.answer.as_ref().and_then(|it| it.list.as_ref()) {
            let state = rule.state_in(list, addresses);
            self.states.insert(addresses[1], state);
        }
    }
}

impl QuietOrder {
    /// Returns an order to close at most `count` connections.
    #[must_use]
    pub fn new(rule: CloseRule, count: u64) -> Arc<Self> {
        Arc::new(Self {
            rule,
            since: Instant::now(),
            remaining: AtomicU64::new(count),
            knowledge: Mutex::default(),
            answered: Notify::new(),
            sampled: Notify::new(),
        })
    }

    /// Returns true if the rule permits to close a connection. Must be called for each sample, also
    /// without a `silence`. `addresses` are the client, and the source that the server sees.
    pub fn permits(&self, addresses: [SocketAddr; 2], silence: Option<Silence>) -> bool {
        self.sampled.notify_one();
        let mut knowledge = self.knowledge.lock();
        knowledge.look_up(&self.rule, addresses);
        let (rule, answer, now) = (&self.rule, knowledge.answer.as_ref(), Instant::now());
        silence.is_some_and(|silence| {
            rule.permits(now, answer, addresses, silence)
                || rule.interrupts(now, self.since, answer, addresses, silence)
        })
    }

    /// See [`CloseRule::interrupts_waiting`].
    pub(crate) fn interrupts_waiting(&self, addresses: [SocketAddr; 2]) -> bool {
        let knowledge = self.knowledge.lock();
        (self.rule).interrupts_waiting(Instant::now(), knowledge.answer.as_ref(), addresses)
    }

    /// Counts a connection of another balancer, so that a pause knows what it waits for. This causes few
    /// questions, because MariaDB would give that balancer stale answers.
    pub(crate) fn count_replica(&self, addresses: [SocketAddr; 2]) {
        let mut knowledge = self.knowledge.lock();
        knowledge.look_up(&self.rule, addresses);
        if knowledge
            .counted
            .is_none_or(|at| at.elapsed() >= LONG_SILENCE)
        {
            self.sampled.notify_one();
        }
    }

    /// Waits until a connection is sampled, so that a server without connections is not asked. Returns
    /// false if the order has ended.
    pub async fn wait_for_sample(&self) -> bool {
        if self.remaining() > 0 {
            self.sampled.notified().await;
        }
        self.remaining() > 0
    }

    /// Stores the answer of the server.
    pub fn set_answer(&self, answer: SessionAnswer) {
        let mut knowledge = self.knowledge.lock();
        let mut busy = BusySessions {
            problem: answer.problem.clone(),
            ..BusySessions::default()
        };
        knowledge
            .states
            .drain()
            .for_each(|(_, state)| busy.count(state));
        knowledge.counted = knowledge.answer.is_some().then(Instant::now);
        (knowledge.answer, knowledge.busy) = (Some(answer), busy);
        drop(knowledge);
        self.answered.notify_waiters();
    }

    /// Returns a future that ends with the first answer after this call.
    pub fn next_answer(&self) -> Notified<'_> {
        self.answered.notified()
    }

    /// Returns what the connections are doing.
    pub fn busy_sessions(&self) -> BusySessions {
        self.knowledge.lock().busy.clone()
    }

    /// Returns how many connections may still be closed.
    pub fn remaining(&self) -> u64 {
        self.remaining.load(Ordering::Relaxed)
    }

    /// Counts a connection as closed. If this returns false, the connection must stay open.
    pub fn take_one(&self) -> bool {
        let decrement = |count: u64| count.checked_sub(1);
        (self
            .remaining
            .try_update(Ordering::Relaxed, Ordering::Relaxed, decrement))
        .is_ok()
    }

    /// Ends the order at once. Returns how many connections were not closed.
    pub fn cancel(&self) -> u64 {
        let remaining = self.remaining.swap(0, Ordering::Relaxed);
        self.sampled.notify_one();
        self.answered.notify_waiters();
        remaining
    }
}
