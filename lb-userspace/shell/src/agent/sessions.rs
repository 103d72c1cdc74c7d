//! Gives the data paths the orders to close connections, and asks the servers which sessions are idle.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use lb_api::BusySessions;
use lb_checks::probe::sessions::SessionAsker;
use lb_common::tables::target::TargetId;
use lb_config::PoolName;
use lb_engine::sessions::CloseRule;
use lb_kernel::quiet::{QuietCloser, QuietOrder, QuietOrders};
use tokio::time::sleep;

use crate::agent::run::MainLoop;

/// The connection to a server is closed this long after its last order or request.
const KEEP_TIME: Duration = Duration::from_secs(3);
/// The shortest time between two attempts to get an answer. A recent failure is returned at once.
const FAILURE_PAUSE: Duration = Duration::from_millis(200);

/// The orders, and the servers that are asked for them.
#[derive(Default)]
pub(super) struct Sessions {
    drains: QuietOrders,
    /// The orders of `lb rebalance`. Each replaces the order of a drain that is older.
    rebalances: QuietOrders,
    /// The targets that a pause is about to drain, with the time of its last request.
    watches: BTreeMap<TargetId, (Arc<QuietOrder>, Instant)>,
    /// With the time of the last use.
    askers: BTreeMap<(PoolName, SocketAddr), (Arc<SessionAsker>, Instant)>,
}

impl Sessions {
    /// Returns what the connections of the targets are doing whose servers are asked.
    pub(super) fn busy(&self) -> BTreeMap<TargetId, BusySessions> {
        let asked = self
            .drains
            .iter()
            .filter(|(_, order)| order.rule.question.is_some());
        asked
            .map(|(&id, order)| (id, order.busy_sessions()))
            .collect()
    }

    /// Closes the connections to servers that are no longer asked, and ends old watches.
    pub(super) fn expire(&mut self) {
        let old = self
            .watches
            .extract_if(.., |_, (_, used)| used.elapsed() >= KEEP_TIME);
        for (_, (order, _)) in old {
            order.cancel();
        }
        self.askers.retain(|_, (asker, used)| {
            asker.disconnect_if_unused(KEEP_TIME);
            Arc::strong_count(asker) > 1 || used.elapsed() < KEEP_TIME
        });
    }
}

impl MainLoop {
    /// Executes [`lb_engine::Action::CloseSessions`].
    pub(super) fn close_sessions(&mut self, rules: BTreeMap<TargetId, CloseRule>) {
        let mut old = std::mem::take(&mut self.sessions.drains);
        for (id, rule) in rules {
            let order = match old.get(&id).is_some_and(|order| order.rule == rule) {
                true => old.remove(&id),
                false => {
                    self.sessions.rebalances.remove(&id);
                    Some(self.start_order(rule, u64::MAX))
                }
            };
            self.sessions.drains.extend(order.map(|order| (id, order)));
        }
        // A thread may still work with the old orders.
        for order in old.values() {
            order.cancel();
        }
        self.send_orders();
    }

    /// Starts the running drains again, because a reload may have changed their logins.
    pub(super) fn renew_orders(&mut self) {
        self.sessions.askers.clear();
        let drains = self.sessions.drains.iter();
        let rules = drains
            .map(|(&id, order)| (id, order.rule.clone()))
            .collect();
        self.close_sessions(BTreeMap::new());
        self.close_sessions(rules);
    }

    /// Starts the orders of `lb rebalance`, each for a number of connections. Returns `None` if a target
    /// still has such an order.
    pub(super) fn start_rebalance_orders(
        &mut self,
        rules: Vec<(TargetId, CloseRule, u64)>,
    ) -> Option<QuietOrders> {
        self.end_rebalances();
        let running = &self.sessions.rebalances;
        if rules.iter().any(|(id, ..)| running.contains_key(id)) {
            return None;
        }
        let start = |(id, rule, count)| (id, self.start_order(rule, count));
        let orders: QuietOrders = rules.into_iter().map(start).collect();
        self.sessions.rebalances.extend(orders.clone());
        self.send_orders();
        Some(orders)
    }

    /// Must be called once a second. Lets the drains go on that an ended `lb rebalance` has replaced.
    pub(super) fn end_rebalances(&mut self) {
        let running = &mut self.sessions.rebalances;
        if running.extract_if(.., |_, it| it.remaining() == 0).count() > 0 {
            self.send_orders();
        }
    }

    /// Lets the data paths follow the connections of these targets for some seconds. The kernel path
    /// only believes a short silence if it has seen the size of the answer before it.
    pub(super) fn watch_connections(&mut self, targets: impl Iterator<Item = TargetId>) {
        let (now, count) = (Instant::now(), self.sessions.watches.len());
        for id in targets {
            let start = || (QuietOrder::new(CloseRule::watch(), u64::MAX), now);
            let (_, used) = self.sessions.watches.entry(id).or_insert_with(start);
            *used = now;
        }
        if self.sessions.watches.len() > count {
            self.send_orders();
        }
    }

    fn send_orders(&self) {
        let watches = self.sessions.watches.iter();
        let mut orders: QuietOrders = watches
            .map(|(&id, (order, _))| (id, Arc::clone(order)))
            .collect();
        orders.extend(self.sessions.drains.clone());
        let rebalances = self.sessions.rebalances.clone().into_iter();
        orders.extend(rebalances.filter(|(_, order)| order.remaining() > 0));
        self.paths.set_quiet_orders(orders);
    }

    fn start_order(&mut self, rule: CloseRule, count: u64) -> Arc<QuietOrder> {
        let (asker, order) = (self.asker(&rule), QuietOrder::new(rule, count));
        if let Some(asker) = asker {
            let closer = self.paths.quiet_closer();
            tokio::spawn(keep_asking(Arc::clone(&order), asker, closer));
        }
        order
    }

    /// Returns the asker for a rule. All targets of a server share one.
    pub(super) fn asker(&mut self, rule: &CloseRule) -> Option<Arc<SessionAsker>> {
        let (question, config) = (rule.question.as_ref()?, self.engine.config());
        let key = (question.pool.clone(), question.server);
        let asker = match self.sessions.askers.remove(&key) {
            Some((asker, _)) => asker,
            None => {
                let pool = config.pools.get(&question.pool)?;
                Arc::new(SessionAsker::new(pool, question.server, &config.snat).ok()?)
            }
        };
        let entry = (Arc::clone(&asker), Instant::now());
        self.sessions.askers.insert(key, entry);
        Some(asker)
    }
}

async fn keep_asking(order: Arc<QuietOrder>, asker: Arc<SessionAsker>, closer: Weak<QuietCloser>) {
    let started = Instant::now();
    while order.wait_for_sample().await {
        let answer = asker.ask().await;
        let shortest = answer
            .list
            .as_ref()
            .map_or(FAILURE_PAUSE, |_| Duration::ZERO);
        order.set_answer(answer);
        closer.upgrade().inspect(|closer| closer.use_answer());
        let pause = order.rule.next_question(Instant::now(), started.elapsed());
        sleep(pause.max(shortest)).await;
    }
}
