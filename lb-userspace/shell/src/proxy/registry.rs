//! The connections of one thread, so that they can be listed and reset.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use lb_common::tables::flow::Tick;
use lb_common::tables::log::EndKind;
use lb_kernel::clock;
use lb_kernel::flows::{Connection, ConnectionFilter, ConnectionState};
use lb_kernel::quiet::QuietOrders;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit};

use super::policy::{Assignment, Request};

/// An order that ends the task of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) enum Order {
    /// Reset both ends.
    Reset(EndKind),
    /// Leave the sockets open for the next agent.
    HandOver,
}

#[derive(Default)]
struct Entry {
    /// `None` while the connection has no server.
    listed: Mutex<Option<Listed>>,
    last_active: AtomicU32,
    order: Mutex<Option<Order>>,
    has_order: Notify,
    became_stale: Notify,
    has_quiet_order: Notify,
}

#[derive(Clone)]
struct Listed {
    client: SocketAddr,
    listen: SocketAddr,
    source: Option<SocketAddr>,
    assignment: Assignment,
    state: ConnectionState,
}

impl Entry {
    fn give_order(&self, order: Order) {
        self.order.lock().get_or_insert(order);
        self.has_order.notify_one();
    }

    fn idle_ms(&self, now: Tick) -> u64 {
        Tick(self.last_active.load(Ordering::Relaxed)).milliseconds_before(now)
    }

    fn describe(&self, now: Tick) -> Option<Connection> {
        let listed = self.listed.lock().clone()?;
        Some(Connection {
            service: listed.assignment.service,
            target: listed.assignment.target,
            client: listed.client,
            vip: listed.listen,
            snat: listed.source.unwrap_or(listed.client),
            server: listed.assignment.server,
            state: listed.state,
            idle_ms: self.idle_ms(now),
        })
    }
}

/// The connections, by the address of their entry.
#[derive(Default)]
pub(super) struct Registry(Mutex<HashMap<usize, Arc<Entry>>>);

impl Registry {
    /// Adds a connection. `permit` is its share of the file descriptors.
    pub(super) fn register(self: &Arc<Self>, permit: Option<OwnedSemaphorePermit>) -> Registration {
        let entry = Arc::new(Entry::default());
        let key = Arc::as_ptr(&entry).addr();
        self.0.lock().insert(key, Arc::clone(&entry));
        Registration {
            registry: Arc::clone(self),
            entry,
            _permit: permit,
        }
    }

    pub(super) fn count(&self) -> usize {
        self.0.lock().len()
    }

    /// Returns a copy, so that a long search does not block the thread of the connections.
    fn entries(&self) -> Vec<Arc<Entry>> {
        self.0.lock().values().cloned().collect()
    }

    /// Returns the connections that have a server.
    pub(super) fn list(&self) -> Vec<Connection> {
        let (entries, now) = (self.entries(), clock::now());
        entries
            .iter()
            .filter_map(|entry| entry.describe(now))
            .collect()
    }

    /// Resets the open connections that match `filter` for an operator, and returns them.
    pub(super) fn reset_matching(&self, filter: &ConnectionFilter) -> Vec<Connection> {
        let now = clock::now();
        let reset = self.entries().into_iter().filter_map(|entry| {
            let found = entry.describe(now)?;
            let matches = filter.matches(found.service, found.target, found.client);
            (matches && found.state.is_open()).then(|| {
                entry.give_order(Order::Reset(EndKind::OperatorReset));
                found
            })
        });
        reset.collect()
    }

    /// Resets the open connections whose target was reset. Those that are still connecting look for
    /// another server.
    pub(super) fn reset_stale(&self) {
        for entry in self.0.lock().values() {
            match &*entry.listed.lock() {
                Some(listed) if listed.assignment.is_stale() => match listed.state.is_open() {
                    true => entry.give_order(Order::Reset(EndKind::ResetByBalancer)),
                    false => entry.became_stale.notify_one(),
                },
                _ => {}
            }
        }
    }

    /// Wakes the connections whose targets have `orders`.
    pub(super) fn announce_quiet_orders(&self, orders: &QuietOrders) {
        for entry in self.0.lock().values() {
            if let Some(listed) = &*entry.listed.lock()
                && orders.contains_key(&listed.assignment.target)
            {
                entry.has_quiet_order.notify_one();
            }
        }
    }

    /// Gives an order to all connections.
    pub(super) fn order_all(&self, order: Order) {
        for entry in self.0.lock().values() {
            entry.give_order(order);
        }
    }
}

/// The entry of a connection. Dropping this removes it.
pub(super) struct Registration {
    registry: Arc<Registry>,
    entry: Arc<Entry>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl Registration {
    /// Stores the server. `source` is the address that the server sees, once it has accepted.
    pub(super) fn update(&self, request: &Request, to: &Assignment, source: Option<SocketAddr>) {
        self.last_active().store(clock::now().0, Ordering::Relaxed);
        *self.entry.listed.lock() = Some(Listed {
            client: request.client,
            listen: request.listen,
            source,
            assignment: to.clone(),
            state: source.map_or(ConnectionState::Opening, |_| ConnectionState::Established),
        });
    }

    /// Notes that the connection has no server.
    pub(super) fn clear(&self) {
        *self.entry.listed.lock() = None;
    }

    pub(super) fn set_state(&self, state: ConnectionState) {
        if let Some(listed) = &mut *self.entry.listed.lock() {
            listed.state = state;
        }
    }

    pub(super) fn last_active(&self) -> &AtomicU32 {
        &self.entry.last_active
    }

    /// Waits for an order.
    pub(super) async fn order(&self) -> Order {
        loop {
            self.entry.has_order.notified().await;
            if let Some(order) = *self.entry.order.lock() {
                return order;
            }
        }
    }

    /// Waits until the target may have a new order to close quiet connections.
    pub(super) async fn quiet_order_changed(&self) {
        self.entry.has_quiet_order.notified().await;
    }

    /// Waits until the target that the connection is connecting to may have been reset.
    pub(super) async fn became_stale(&self) {
        self.entry.became_stale.notified().await;
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let key = Arc::as_ptr(&self.entry).addr();
        self.registry.0.lock().remove(&key);
    }
}
