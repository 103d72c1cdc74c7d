//! Runs `lb_common::policy::connect` for the proxy's connections: on the tables in memory for a
//! service in the mode `proxy`, and in the kernel for all other services. So a local client that has
//! waited counts against the same limits as the other clients of its service.

mod requests;
#[cfg(test)]
mod restriction_tests;

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lb_api::RequestCounts;
use lb_common::dry_run::DryTables;
use lb_common::policy::{connect, connection_count};
use lb_common::tables::counters::{
    TargetCounters, Traffic, service_verdict_index, target_traffic_index,
};
use lb_common::tables::flow::{Direction, FlowKey};
use lb_common::tables::proxy::ProxyRequest;
use lb_common::tables::queue::WaitingUntil;
use lb_common::tables::service::{Listener, Options, Service, ServiceId, SourceKey};
use lb_common::tables::socket::{SocketCookie, SteeredSocket};
use lb_common::tables::target::TargetId;
use lb_common::tables::trace::Trace;
use lb_common::tables::tried::TriedServers;
use lb_common::tables::verdict::Reason;
use lb_common::tables::{Selection, SharedSelection as _, Sockets};
use lb_common::wire::addr::{Ipv4, Ipv6, Port};
use lb_common::wire::frame::Segment;
use lb_config::Mode;
use lb_engine::KernelTables;
use lb_engine::retry::Refusal;
use lb_engine::traffic::Tally;
use lb_http::Addresses;
use lb_kernel::clock;
use lb_kernel::counters::{Counts, at_index};
use lb_kernel::denied::LastDenial;
use lb_kernel::sockets::ProxyHook;
use lb_kernel::tables::{Family, mapped_address};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tracing::debug;

pub(super) use self::requests::select_target;
use super::tables::{Converted, MemoryTables, TargetState, now_us};

/// Returns the key that the policy hashes. An address of another family than `A` is all zeros.
pub(super) fn key<A: Family>(request: &Addresses) -> FlowKey<A> {
    FlowKey {
        source: A::from_ip(request.source).unwrap_or_default(),
        destination: A::from_ip(request.listen.ip()).unwrap_or_default(),
        source_port: Port::new(request.client.port()),
        destination_port: Port::new(request.listen.port()),
    }
}

fn syn<A: Family>(request: &Addresses) -> Segment<A> {
    Segment {
        key: key(request),
        ..Segment::default()
    }
}

/// The target of a connection.
#[derive(Clone, Debug)]
pub(super) struct Assignment {
    pub(super) service: ServiceId,
    pub(super) target: TargetId,
    pub(super) server: SocketAddr,
    pub(super) state: Arc<TargetState>,
    generation: u32,
}

impl Assignment {
    /// Returns true if the connections of the target were reset after this assignment.
    pub(super) fn is_stale(&self) -> bool {
        self.state.generation.load(Ordering::Relaxed) != self.generation
    }
}

/// A connection counts as open until its lease is dropped.
pub(super) struct Lease {
    policy: Arc<Policy>,
    pub(super) cookie: SocketCookie,
    counted: Counted,
    pub(super) assignment: Assignment,
    /// How many other servers the connection may try.
    pub(super) retries: u32,
    pub(super) has_queue: bool,
}

/// Where a lease is counted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Counted {
    InKernel,
    InMemory,
    /// Only for its target, in memory.
    AsRequest,
}

impl Counted {
    const fn of_connection(is_in_kernel: bool) -> Self {
        if is_in_kernel {
            Self::InKernel
        } else {
            Self::InMemory
        }
    }
}

impl Lease {
    /// Returns true if the kernel's tables count the connection.
    pub(super) fn is_in_kernel(&self) -> bool {
        self.counted == Counted::InKernel
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if let Some(hook) = self.policy.hook.as_ref().filter(|_| self.is_in_kernel()) {
            return hook.release(self.cookie);
        }
        let tables = self.policy.tables();
        if self.counted == Counted::AsRequest {
            tables.end_request(&self.assignment);
        } else {
            connect::release_unlogged::<Ipv4, _>(&*tables, self.cookie);
            connect::release_unlogged::<Ipv6, _>(&*tables, self.cookie);
        }
        let is_awaited = tables.is_place_awaited(self.assignment.target);
        drop(tables);
        if is_awaited {
            self.policy.free_place.notify_one();
        }
    }
}

/// Identifies what the threads for HTTP have copied from the tables. Each request reads it, so it does
/// not share a cache line with the lock.
#[repr(align(128))]
struct Version(AtomicU64);

impl Version {
    /// Returns a number that is not 0, and that no policy of this process has had.
    fn next() -> u64 {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        NEXT.fetch_add(1, Ordering::Relaxed)
    }
}

/// The tables and counters that all threads of the proxy share.
pub struct Policy {
    /// Held for one decision or one plan, and never during IO on a socket.
    tables: Mutex<MemoryTables>,
    version: Version,
    pub(super) hook: Option<ProxyHook>,
    pub(super) verdicts: Mutex<foldhash::HashMap<(ServiceId, Reason), u64>>,
    /// The last client that `allow` or `deny` has refused.
    pub last_denial: LastDenial,
    next_cookie: AtomicU64,
    /// Wakes the queue's thread.
    pub(super) free_place: Notify,
}

impl Policy {
    pub(super) fn new(installed: KernelTables, hook: Option<ProxyHook>) -> Self {
        Self {
            tables: Mutex::new(MemoryTables::new(installed)),
            version: Version(Version::next().into()),
            hook,
            verdicts: Mutex::default(),
            last_denial: LastDenial::default(),
            // Higher than the IDs of a previous agent, whose connections may still be open.
            next_cookie: AtomicU64::new(now_us() * 1000),
            free_place: Notify::new(),
        }
    }

    pub(super) fn tables(&self) -> MutexGuard<'_, MemoryTables> {
        self.tables.lock()
    }

    /// Locks the tables for a change of `installed` or `host_addresses`, which outdates their copies.
    pub(super) fn change_tables(&self) -> MutexGuard<'_, MemoryTables> {
        let tables = self.tables();
        self.version.0.store(Version::next(), Ordering::SeqCst);
        tables
    }

    /// Returns a number that [`Self::change_tables`] replaces.
    pub(super) fn version(&self) -> u64 {
        self.version.0.load(Ordering::SeqCst)
    }

    pub(super) fn new_cookie(&self) -> SocketCookie {
        SocketCookie::of_proxy(self.next_cookie.fetch_add(1, Ordering::Relaxed))
    }

    /// Selects a server that is not in `tried`.
    pub(super) fn admit(
        self: &Arc<Self>,
        request: &Addresses,
        tried: &TriedServers,
    ) -> Result<Lease, Refusal> {
        let cookie = self.new_cookie();
        // A plan reaches the kernel first. Because the lock is held while the kernel selects, a reset
        // that the kernel did not know of reaches these tables later, and makes the lease stale.
        let tables = self.tables();
        let Some((service, is_proxied)) = tables.service_at(request.listen) else {
            let (reason, can_wait) = (Reason::NoTarget, false);
            return Err(Refusal { reason, can_wait });
        };
        let has_queue = service.options.contains(Options::QUEUE);
        let refusal = |reason: Reason| Refusal {
            reason,
            can_wait: has_queue && reason.can_wait(),
        };
        let (hook, now) = (self.hook.as_ref().filter(|_| !is_proxied), clock::now());
        let selected = match (hook, request.source) {
            (Some(hook), _) => admit_in_kernel(hook, cookie, request, tried),
            _ if !is_proxied => Err(Reason::NoTarget),
            (None, IpAddr::V4(_)) => connect::admit(
                &*tables,
                cookie,
                &syn::<Ipv4>(request),
                &service,
                tried,
                now,
            ),
            (None, IpAddr::V6(_)) => connect::admit(
                &*tables,
                cookie,
                &syn::<Ipv6>(request),
                &service,
                tried,
                now,
            ),
        };
        if selected == Err(Reason::Denied) {
            self.last_denial.set(request.source, request.listen);
        }
        let Some(assignment) = assignment(&tables, selected.map_err(refusal)?) else {
            // The kernel has a target from a plan that is still being applied.
            hook.inspect(|hook| hook.release(cookie));
            return Err(refusal(Reason::NoTarget));
        };
        Ok(Lease {
            policy: Arc::clone(self),
            cookie,
            counted: Counted::of_connection(hook.is_some()),
            assignment,
            retries: service.options.retries(),
            has_queue,
        })
    }

    /// Returns the lease for a connection of the previous agent, unless its target is gone.
    pub(super) fn adopt(
        self: &Arc<Self>,
        request: &Addresses,
        cookie: SocketCookie,
        (target, server): (TargetId, SocketAddr),
    ) -> Option<Lease> {
        let tables = self.tables();
        let entry = tables.installed.targets.get(&target)?;
        let is_in_kernel = entry.mode != Mode::Proxy;
        let is_same = (entry.listen, entry.server) == (request.listen, server);
        if !is_same || is_in_kernel && self.hook.is_none() {
            return None;
        }
        let assignment = assignment(&tables, target)?;
        match request.source {
            _ if is_in_kernel => {}
            IpAddr::V4(source) => count_open(&tables, cookie, Ipv4::from(source), &assignment),
            IpAddr::V6(source) => count_open(&tables, cookie, Ipv6::from(source), &assignment),
        }
        Some(Lease {
            policy: Arc::clone(self),
            cookie,
            counted: Counted::of_connection(is_in_kernel),
            assignment,
            retries: 0,
            has_queue: false,
        })
    }

    /// Counts a connection that the server has accepted after `handshake_us`.
    pub(super) fn count_established(&self, lease: &Lease, handshake_us: u32) {
        // The kernel has counted it when it selected the server.
        if lease.is_in_kernel() {
            return;
        }
        let Assignment {
            service, target, ..
        } = lease.assignment;
        let state = &lease.assignment.state;
        state.counters.established.fetch_add(1, Ordering::Relaxed);
        self.count(service, Reason::Established);
        self.add_handshake_time(target, handshake_us);
    }

    pub(super) fn add_handshake_time(&self, target: TargetId, handshake_us: u32) {
        let tables = self.tables();
        tables.set_handshake_time(target, tables.load(target).with_sample(handshake_us));
    }

    /// Counts a verdict for a service.
    pub(super) fn count(&self, service: ServiceId, reason: Reason) {
        *self.verdicts.lock().entry((service, reason)).or_default() += 1;
    }

    /// Counts a verdict for the service at `listen`.
    pub(super) fn count_at(&self, listen: SocketAddr, reason: Reason) {
        let service = self.tables().service_at(listen);
        if let Some((service, _)) = service {
            self.count(service.id, reason);
        }
    }

    /// Makes new connections join the queue of a service for a short time. Returns the service's ID.
    pub fn hold_back(&self, listen: SocketAddr) -> Option<ServiceId> {
        let mut tables = self.tables();
        let id = tables.installed.services.get(&listen)?.id;
        let until = WaitingUntil::after(clock::now());
        tables.waiting_until.insert(id, until);
        tables.any_waiting_until = until;
        Some(id)
    }

    /// Returns the ID of the service at `listen`, if the configuration limits its connections.
    pub fn limited_service(&self, listen: SocketAddr) -> Option<ServiceId> {
        let tables = self.tables();
        let service = tables.installed.services.get(&listen)?;
        let mut targets = tables.installed.targets.values();
        let is_limited = service.settings.max_connections.is_some()
            || tables.limits.max_connections.is_some()
            || targets.any(|it| it.service == service.id && it.max_connections.is_some());
        is_limited.then_some(service.id)
    }

    /// Returns true if connections to the service at `listen` can wait.
    pub(super) fn has_queue(&self, listen: SocketAddr) -> bool {
        let service = self.tables().service_at(listen);
        service.is_some_and(|(service, _)| service.options.contains(Options::QUEUE))
    }

    /// Returns true if the service at `listen` is in the mode `proxy`.
    pub fn is_proxied(&self, listen: SocketAddr) -> bool {
        let service = self.tables().service_at(listen);
        service.is_some_and(|(_, is_proxied)| is_proxied)
    }

    /// Returns what would happen to a new connection, without changing anything.
    pub fn predict<A: Family>(&self, key: FlowKey<A>) -> Trace<A> {
        let (tables, mut trace) = (self.tables(), Trace::default());
        let dry = DryTables::new(&*tables, &mut trace);
        let syn = Segment {
            key,
            ..Segment::default()
        };
        let service = dry.service(&Listener::new(key.destination, key.destination_port));
        let predict = |service: Converted<Service>| {
            connect::predict(&dry, &syn, &service, tables.host_address(), clock::now())
        };
        match service.map_or(Err(Reason::NotOurs), predict) {
            Ok(target) => (trace.reason, trace.target) = (Reason::Opened as u8, target),
            Err(reason) => trace.reason = reason as u8,
        }
        // The host selects the port, and for a server on this host also another address.
        trace.rewrite.source = tables.host_address().unwrap_or_default();
        trace
    }

    /// Returns the limit of open connections in total.
    pub fn total_limit(&self) -> u32 {
        self.tables().connections_max()
    }

    /// Returns the open connections that the kernel does not count, by target.
    pub fn open_connections(&self) -> Vec<(TargetId, u64)> {
        self.tables().open_connections()
    }

    /// Returns how often the proxy had a verdict with this reason.
    pub fn verdicts(&self, reason: Reason) -> u64 {
        let verdicts = self.verdicts.lock();
        let counts = verdicts.iter().filter(|((_, found), _)| *found == reason);
        counts.map(|(_, count)| count).sum()
    }

    /// Adds the proxy's counters to those of the kernel.
    pub fn add_counts(&self, counts: &mut Counts) {
        for (&(service, reason), count) in self.verdicts.lock().iter() {
            *at_index(&mut counts.services, service_verdict_index(service, reason)) += count;
        }
        for (id, open) in self.open_connections() {
            *at_index(&mut counts.open, id.0) += open;
        }
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        self.tables().for_each_counters(|id, part| {
            for direction in [Direction::Forward, Direction::Reply] {
                let index = target_traffic_index(id, direction);
                let Traffic { bytes, .. } = at_index(&mut counts.traffic, index);
                *bytes += read(&part.bytes[direction as usize]);
            }
            *at_index(&mut counts.resets, id.0) += read(&part.resets);
            let counters: &mut TargetCounters = at_index(&mut counts.targets, id.0);
            counters.opened += read(&part.opened);
            counters.established += read(&part.established);
            counters.refused += read(&part.refused);
            counters.cut_off += read(&part.cut_off);
        });
    }

    /// Returns the requests that each target has got.
    pub fn request_counts(&self) -> HashMap<TargetId, RequestCounts> {
        let mut sums = HashMap::<_, RequestCounts>::new();
        self.tables()
            .for_each_counters(|id, part| *sums.entry(id).or_default() += part.requests.read());
        sums.retain(|_, counts| counts.total > 0);
        sums
    }

    /// Returns the times and failures of each target that has had a request.
    pub fn request_tallies(&self) -> HashMap<TargetId, Tally> {
        // Reading all histograms takes too long for the lock, which new connections need.
        let (states, threads) = self.tables().share_counters();
        let states = states.iter().map(|(id, it)| (id, &it.counters));
        let mut sums = HashMap::<_, Tally>::new();
        for (&id, part) in states.chain(threads.iter().map(|(id, it)| (id, &it.counters))) {
            part.requests.add_to(sums.entry(id).or_default());
        }
        sums.retain(|_, tally| !tally.is_empty());
        sums
    }

    /// Returns the number of open connections that the proxy has for the service at `listen`.
    pub fn service_connections(&self, listen: SocketAddr) -> u32 {
        let tables = self.tables();
        tables
            .installed
            .services
            .get(&listen)
            .map_or(0, |service| tables.service_connections(service.id))
    }

    /// Sets how long the requests of a target may go on after its next reset.
    pub fn set_time_after_reset(&self, id: TargetId, time: Duration) {
        *self.tables().use_state(id).time_after_reset.lock() = time;
    }

    /// Calls `read` with the installed tables.
    pub fn with_installed<T>(&self, read: impl FnOnce(&KernelTables) -> T) -> T {
        read(&self.tables().installed)
    }

    /// Returns the number of open connections of a target that the kernel does not count.
    pub fn load(&self, id: TargetId) -> u32 {
        self.tables().load(id).connections
    }
}

pub(super) fn assignment(tables: &MemoryTables, target: TargetId) -> Option<Assignment> {
    let entry = tables.installed.targets.get(&target)?;
    Some(Assignment {
        service: entry.service,
        target,
        server: entry.server,
        state: tables.use_state(target),
        generation: tables.generation(target).0,
    })
}

fn admit_in_kernel(
    hook: &ProxyHook,
    cookie: SocketCookie,
    request: &Addresses,
    tried: &TriedServers,
) -> Result<TargetId, Reason> {
    let key = FlowKey {
        source: mapped_address(request.source),
        destination: mapped_address(request.listen.ip()),
        ..key(request)
    };
    let tried = *tried;
    match hook.admit(&ProxyRequest { cookie, key, tried }) {
        Ok((Reason::Opened, target)) => Ok(target),
        Ok((reason, _)) => Err(reason),
        Err(error) => {
            debug!(%error, "cannot select a server for a client on this host");
            Err(Reason::NoTarget)
        }
    }
}

/// Counts a connection that is already open, whatever the limits are.
fn count_open<A: Family>(tables: &MemoryTables, cookie: SocketCookie, client: A, to: &Assignment) {
    // The limits of the service are not known yet, so every client gets an entry.
    tables.source_or_insert(&SourceKey::new(client, to.service));
    connection_count::count_opened(tables, to.service, to.target, client);
    let steered = SteeredSocket {
        client,
        target: to.target,
        generation: tables.generation(to.target),
        opened: clock::now(),
    };
    let _ = tables.insert_socket(cookie, &steered);
}
