//! Selects the server for a request without a lock, and without writing to memory that other threads use.
//!
//! Each thread runs the policy on its own copy of the tables, and has its own counts for each target. That
//! is only possible if the selection does not depend on other requests. Limits, affinity and the algorithms
//! that compare loads use the shared tables, which add up the counts of all threads.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use foldhash::HashMap;
use lb_common::tables::flow::Tick;
use lb_common::tables::service::{Algorithm, Service};
use lb_common::tables::target::TargetId;
use lb_engine::KernelTables;
use lb_http::{Addresses, Choice};
use lb_kernel::clock;

use super::policy::{Assignment, assignment, select_target};
use super::requests::Lender;
use super::tables::{MemoryTables, ThreadCounts};

/// With round robin, this many requests of a thread in each jiffy take their turns from the shared tables.
/// So a few long requests are spread exactly. At higher rates, the shares differ by one for each thread.
const SHARED_TURNS: u32 = 16;

thread_local! {
    static TABLES: RefCell<ThreadTables> = RefCell::default();
}

/// Selects a server. With `None`, the caller must ask the shared tables, which also know why there is none.
pub(super) fn select(
    lender: &Arc<Lender>,
    client: &Addresses,
    choice: Choice<'_>,
) -> Option<ThreadLease> {
    TABLES.with_borrow_mut(|tables| tables.select(lender, client, choice))
}

/// A request counts as open until this is dropped.
pub(super) struct ThreadLease(pub(super) Arc<ThreadTarget>);

impl Drop for ThreadLease {
    fn drop(&mut self) {
        self.0.counts.open.fetch_sub(1, Ordering::Relaxed);
    }
}

/// What a lease refers to. Each thread has its own, so that no request changes a shared reference count.
#[repr(align(128))]
pub(super) struct ThreadTarget {
    /// With the generation at the time of the copy, so that each later reset makes it stale.
    pub(super) assignment: Assignment,
    pub(super) counts: Arc<ThreadCounts>,
    pub(super) lender: Arc<Lender>,
}

/// The services that a thread has used since the last change of the tables.
#[derive(Default)]
struct ThreadTables {
    version: u64,
    copy: MemoryTables,
    /// `None` for a service that needs the shared tables.
    services: HashMap<SocketAddr, Option<ThreadService>>,
}

struct ThreadService {
    service: Service,
    targets: HashMap<TargetId, Arc<ThreadTarget>>,
    /// The time of the last request, and the number of requests at that time.
    recent: (Tick, u32),
}

impl ThreadTables {
    fn select(
        &mut self,
        lender: &Arc<Lender>,
        client: &Addresses,
        choice: Choice<'_>,
    ) -> Option<ThreadLease> {
        let is_current = self.version == lender.policy.version();
        let own = match self.services.get_mut(&choice.targets) {
            Some(own) if is_current => own.as_mut()?,
            _ => {
                self.copy_service(lender, choice.targets);
                self.services.get_mut(&choice.targets)?.as_mut()?
            }
        };
        if own.takes_shared_turn() {
            return None;
        }
        // Only affinity needs the time.
        let now = Tick::default();
        let (id, _) = select_target(&self.copy, client, choice, &own.service, now).ok()?;
        let lease = ThreadLease(Arc::clone(own.targets.get(&id)?));
        // The agent changes the version, and later reads the count to see whether a drain has ended. Here,
        // the order is the opposite. So either the agent sees this request, or the request sees the change.
        lease.0.counts.open.fetch_add(1, Ordering::SeqCst);
        (self.version == lender.policy.version()).then_some(lease)
    }

    /// Copies the service at `listen`, if it exists. First removes all copies if they are outdated.
    #[cold]
    fn copy_service(&mut self, lender: &Arc<Lender>, listen: SocketAddr) {
        let mut tables = lender.policy.tables();
        let version = lender.policy.version();
        if self.version != version {
            self.version = version;
            self.services.clear();
            // The turns of round robin stay.
            self.copy.installed = KernelTables::default();
            self.copy.host_addresses.clone_from(&tables.host_addresses);
        }
        let Some((service, _)) = tables.service_at(listen) else {
            return;
        };
        let (from, to) = (&tables.installed, &mut self.copy.installed);
        let ids = from.selectable(listen);
        let compares_loads = matches!(
            service.algorithm(),
            Algorithm::LeastConnections | Algorithm::LeastLatency
        );
        let is_limited = (from.targets_of(&ids)).any(|(_, it)| it.max_connections.is_some());
        if compares_loads || is_limited || service.affinity_timeout != 0 {
            self.services.insert(listen, None);
            return;
        }
        let first = service.first_slot;
        to.services.insert(listen, from.services[&listen]);
        (to.slots).extend(from.slots.get(&first).map(|it| (first, Arc::clone(it))));
        (to.targets).extend(from.targets_of(&ids).map(|(id, it)| (id, *it)));
        let targets = ids.into_iter().filter_map(|id| {
            let target = ThreadTarget {
                assignment: assignment(&tables, id)?,
                counts: tables.use_thread_counts(id),
                lender: Arc::clone(lender),
            };
            Some((id, Arc::new(target)))
        });
        let own = ThreadService {
            service,
            targets: targets.collect(),
            recent: Default::default(),
        };
        self.services.insert(listen, Some(own));
    }
}

impl ThreadService {
    /// Counts a request for [`SHARED_TURNS`]. Returns true if it is among them.
    fn takes_shared_turn(&mut self) -> bool {
        if self.service.algorithm() != Algorithm::RoundRobin || self.targets.len() < 2 {
            return false;
        }
        let (now, (time, count)) = (clock::now(), self.recent);
        self.recent = (now, if time == now { count + 1 } else { 1 });
        self.recent.1 <= SHARED_TURNS
    }
}

#[cfg(test)]
mod tests;
