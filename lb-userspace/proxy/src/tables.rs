//! The policy's tables in the agent's memory, in place of BPF maps.
//!
//! They have the services and targets of both data paths, because the engine writes one plan for
//! all. They only count the connections of services in the mode `proxy`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::thread::{self, ThreadId};
use std::time::Duration;

use foldhash::HashMap;
use lb_common::policy::choose::free_target;
use lb_common::tables::flow::TargetVersion;
use lb_common::tables::limit::SourceState;
use lb_common::tables::queue::{ReservedIndex, WaitingUntil};
use lb_common::tables::service::{Listener, Rule, Service, ServiceId, SourceKey};
use lb_common::tables::siblings::Siblings;
use lb_common::tables::socket::{SocketCookie, SteeredSocket};
use lb_common::tables::target::{Generation, Load, Target, TargetId};
use lb_common::tables::tried::TriedServers;
use lb_common::tables::verdict::Reason;
use lb_common::tables::{Affinity, Inserted, Selection, SharedSelection, Sockets, SourceEntry};
use lb_config::{Access, Limits};
use lb_engine::{KernelTables, Op, TargetEntry};
use lb_host::process::clock::kernel_time;
use lb_http::RequestCounters;
use lb_kernel::clock;
use lb_kernel::tables::{Family, kernel_service, kernel_target, socket_address};
use nix::time::ClockId;
use parking_lot::Mutex;

use super::policy::Assignment;

/// Maximum number of client addresses with limits, and of those with affinity.
const CLIENTS_MAX: usize = 1 << 16;

/// Minimum time between two searches for unused entries in a full table, in microseconds.
const PRUNE_INTERVAL_US: u64 = 1_000_000;

/// Returns the time since the host started, in microseconds.
pub(super) fn now_us() -> u64 {
    kernel_time(ClockId::CLOCK_MONOTONIC).as_micros() as u64
}

/// What the connections of a target read and count without a lock.
#[derive(Debug, Default)]
pub(super) struct TargetState {
    pub(super) generation: AtomicU32,
    pub(super) counters: Counters,
    /// Only known for a target that has requests, and gets no new ones.
    pub(super) is_down: AtomicBool,
    pub(super) time_after_reset: Mutex<Duration>,
    /// When it was last reported that the target turns requests away.
    pub(super) reported_us: AtomicU64,
}

/// A part of the counts of a target.
#[derive(Debug, Default)]
pub(super) struct Counters {
    /// Bytes to the server and from it, indexed by direction.
    pub(super) bytes: [AtomicU64; 2],
    pub(super) opened: AtomicU64,
    pub(super) established: AtomicU64,
    pub(super) refused: AtomicU64,
    pub(super) cut_off: AtomicU64,
    pub(super) resets: AtomicU64,
    pub(super) requests: RequestCounters,
}

impl Counters {
    /// Returns the stored counters. The next agent finds them by their position, so new ones come last.
    pub(super) const fn stored(&self) -> [&AtomicU64; 7] {
        [
            &self.bytes[0],
            &self.bytes[1],
            &self.opened,
            &self.established,
            &self.refused,
            &self.cut_off,
            &self.resets,
        ]
    }
}

/// The requests for which one thread has selected a target without the lock. The alignment keeps the
/// cache lines of the threads apart.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(super) struct ThreadCounts {
    pub(super) open: AtomicU32,
    pub(super) counters: Counters,
}

type ByTarget<T> = Vec<(TargetId, Arc<T>)>;

/// A client address at a service.
type ClientKey = (IpAddr, ServiceId);

/// The tables.
#[derive(Debug, Default)]
pub(super) struct MemoryTables {
    pub(super) installed: KernelTables,
    /// Only the targets that the proxy has used.
    states: RefCell<HashMap<TargetId, Arc<TargetState>>>,
    pub(super) waiting_until: HashMap<ServiceId, WaitingUntil>,
    /// The latest of these deadlines.
    pub(super) any_waiting_until: WaitingUntil,
    pub(super) limits: Limits,
    pub(super) siblings: BTreeMap<u32, Siblings>,
    /// The addresses of this host that lead to the servers, at most one of each family.
    pub(super) host_addresses: Vec<IpAddr>,
    /// Without the requests in `thread_counts`.
    loads: RefCell<HashMap<TargetId, Load>>,
    thread_counts: HashMap<TargetId, Vec<(ThreadId, Arc<ThreadCounts>)>>,
    service_loads: RefCell<HashMap<ServiceId, u32>>,
    turns: RefCell<HashMap<ServiceId, u32>>,
    sockets: RefCell<HashMap<SocketCookie, (IpAddr, SteeredSocket<()>)>>,
    sources: RefCell<HashMap<ClientKey, Source>>,
    sources_pruned_us: RefCell<u64>,
    affinities: RefCell<HashMap<ClientKey, Affinity>>,
}

impl MemoryTables {
    pub(super) fn new(installed: KernelTables) -> Self {
        Self {
            installed,
            ..Self::default()
        }
    }

    /// Applies one step of a plan.
    pub(super) fn apply(&mut self, op: &Op) {
        self.installed.apply(op);
        match op {
            Op::ResetConnections { id } => {
                if let Some(state) = self.states.get_mut().get(id) {
                    state.generation.fetch_add(1, Ordering::Relaxed);
                }
            }
            Op::SetTarget { id, target } if target.accepts => {
                if let Some(state) = self.states.get_mut().get(id) {
                    state.is_down.store(false, Ordering::Relaxed);
                }
            }
            Op::ClearTarget { id } if self.states.get_mut().remove(id).is_some() => {
                self.loads.get_mut().remove(id);
                self.thread_counts.remove(id);
                // The next target with this ID begins with the first generation again.
                let affinities = self.affinities.get_mut();
                affinities.retain(|_, affinity| affinity.target != *id);
            }
            _ => {}
        }
    }

    /// Returns the service at `listen`, and whether it is in the mode `proxy`.
    pub(super) fn service_at(&self, listen: SocketAddr) -> Option<(Service, bool)> {
        let entry = self.installed.services.get(&listen)?;
        Some((kernel_service(entry), entry.settings.is_proxied))
    }

    /// Returns the state of a target that gets a connection.
    pub(super) fn use_state(&self, id: TargetId) -> Arc<TargetState> {
        Arc::clone(self.states.borrow_mut().entry(id).or_default())
    }

    /// Returns the counts of the calling thread for a target.
    pub(super) fn use_thread_counts(&mut self, id: TargetId) -> Arc<ThreadCounts> {
        // `open_connections` only looks at the targets with a load.
        self.loads.get_mut().entry(id).or_default();
        let (all, thread) = (
            self.thread_counts.entry(id).or_default(),
            thread::current().id(),
        );
        let index = all.iter().position(|(owner, _)| *owner == thread);
        let index = index.unwrap_or_else(|| {
            all.push((thread, Arc::default()));
            all.len() - 1
        });
        Arc::clone(&all[index].1)
    }

    fn thread_counts(&self, id: TargetId) -> impl Iterator<Item = &ThreadCounts> {
        let all = self.thread_counts.get(&id).into_iter().flatten();
        all.map(|(_, counts)| &**counts)
    }

    fn open_in_threads(&self, id: TargetId) -> u32 {
        // `ThreadTables::select` needs this ordering.
        let all = self.thread_counts(id);
        all.map(|it| it.open.load(Ordering::SeqCst)).sum()
    }

    /// Calls `add` for each part of the counts of each target that the proxy has used.
    pub(super) fn for_each_counters(&self, mut add: impl FnMut(TargetId, &Counters)) {
        for (&id, state) in self.states.borrow().iter() {
            add(id, &state.counters);
            self.thread_counts(id).for_each(|it| add(id, &it.counters));
        }
    }

    /// Returns the owners of the parts that [`Self::for_each_counters`] visits.
    pub(super) fn share_counters(&self) -> (ByTarget<TargetState>, ByTarget<ThreadCounts>) {
        let states = self.states.borrow();
        let states = states.iter().map(|(&id, it)| (id, Arc::clone(it)));
        let threads = (self.thread_counts.iter())
            .flat_map(|(&id, all)| all.iter().map(move |(_, it)| (id, Arc::clone(it))));
        (states.collect(), threads.collect())
    }

    /// Returns the targets that have connections or requests, each with their number.
    pub(super) fn open_connections(&self) -> Vec<(TargetId, u64)> {
        let loads = self.loads.borrow();
        let ids = loads.keys().filter(|&&id| id != TargetId::NONE);
        let all = ids.map(|&id| (id, self.load(id).connections.into()));
        all.filter(|&(_, open)| open > 0).collect()
    }

    /// Returns the targets that have connections or requests, but get no new ones.
    pub(super) fn states_to_review(&self) -> Vec<(TargetId, Arc<TargetState>)> {
        let used = self.open_connections().into_iter().map(|(id, _)| id);
        let left = used.filter(|id| {
            self.installed
                .targets
                .get(id)
                .is_some_and(|target| !target.accepts)
        });
        left.map(|id| (id, self.use_state(id))).collect()
    }

    /// Counts a request as ended, unless its ID belongs to another target by now.
    pub(super) fn end_request(&self, Assignment { target, state, .. }: &Assignment) {
        if self
            .states
            .borrow()
            .get(target)
            .is_some_and(|present| Arc::ptr_eq(present, state))
        {
            self.remove_connection(*target);
        }
    }

    /// Returns true if a queue may wait for a place that a connection or request of this target has had.
    /// That can be the queue of another service, because limits are shared.
    pub(super) fn is_place_awaited(&self, id: TargetId) -> bool {
        let is_limited = |target: &TargetEntry| {
            let service = self.installed.services.get(&target.listen);
            target.max_connections.is_some()
                || service.is_some_and(|it| it.settings.max_connections.is_some())
                || self.limits.max_connections.is_some()
        };
        self.any_waiting_until.includes(clock::now())
            && self.installed.targets.get(&id).is_some_and(is_limited)
    }

    fn change_load<T>(&self, id: TargetId, change: impl FnOnce(&mut Load) -> T) -> T {
        change(self.loads.borrow_mut().entry(id).or_default())
    }
}

/// Adds `amount` to `count`, and returns the previous value.
fn add(count: &mut u32, amount: i32) -> u32 {
    std::mem::replace(count, count.saturating_add_signed(amount))
}

impl SharedSelection for MemoryTables {
    fn slot(&self, index: u32) -> TargetId {
        let range = self.installed.slots.range(..=index).next_back();
        let target = range.and_then(|(first, targets)| targets.get((index - first) as usize));
        target.copied().unwrap_or_default()
    }

    fn generation(&self, id: TargetId) -> Generation {
        let states = self.states.borrow();
        let state = states.get(&id);
        Generation(state.map_or(0, |state| state.generation.load(Ordering::Relaxed)))
    }

    fn load(&self, id: TargetId) -> Load {
        let mut load = self.loads.borrow().get(&id).copied().unwrap_or_default();
        load.connections += self.open_in_threads(id);
        load
    }

    fn add_connection(&self, id: TargetId) -> u32 {
        self.change_load(id, |load| add(&mut load.connections, 1)) + self.open_in_threads(id)
    }

    fn remove_connection(&self, id: TargetId) {
        self.change_load(id, |load| add(&mut load.connections, -1));
    }

    fn set_handshake_time(&self, id: TargetId, latency: u32) {
        self.change_load(id, |load| load.handshake_time_us = latency);
    }

    fn service_connections(&self, id: ServiceId) -> u32 {
        let loads = self.service_loads.borrow();
        loads.get(&id).copied().unwrap_or_default()
    }

    fn siblings(&self, index: ReservedIndex) -> Siblings {
        self.siblings.get(&index.0).copied().unwrap_or_default()
    }

    fn waiting_until(&self, id: ServiceId) -> WaitingUntil {
        self.waiting_until.get(&id).copied().unwrap_or_default()
    }

    fn add_service_connection(&self, id: ServiceId) -> u32 {
        add(self.service_loads.borrow_mut().entry(id).or_default(), 1)
    }

    fn remove_service_connection(&self, id: ServiceId) {
        add(self.service_loads.borrow_mut().entry(id).or_default(), -1);
    }

    fn take_turn(&self, id: ServiceId) -> u32 {
        let mut turns = self.turns.borrow_mut();
        let turn = turns.entry(id).or_default();
        std::mem::replace(turn, turn.wrapping_add(1))
    }

    fn peek_turn(&self, id: ServiceId) -> u32 {
        self.turns.borrow().get(&id).copied().unwrap_or_default()
    }

    fn random(&self) -> u32 {
        fastrand::u32(..)
    }

    fn now_us(&self) -> u64 {
        now_us()
    }

    fn connections_max(&self) -> u32 {
        self.limits.open_connections()
    }

    fn total_limit_reason(&self) -> Reason {
        match self.limits.max_connections {
            Some(_) => Reason::ServiceFull,
            None => Reason::TableFull,
        }
    }
}

/// The state of a client address.
#[derive(Clone, Debug, Default)]
pub(super) struct Source(Arc<Mutex<SourceState>>);

impl SourceEntry for Source {
    fn get(&self) -> SourceState {
        *self.0.lock()
    }

    fn set_next_due(&self, due: u64) {
        self.0.lock().next_due_us = due;
    }

    fn add_connection(&self) -> u32 {
        add(&mut self.0.lock().connections, 1)
    }

    fn remove_connection(&self) {
        add(&mut self.0.lock().connections, -1);
    }
}

/// An entry in the format of the kernel's maps.
pub(super) struct Converted<T>(T);

impl<T> Deref for Converted<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

fn client_key<A: Family>(key: &SourceKey<A>) -> ClientKey {
    (key.address.into(), key.service)
}

/// `A` is the family of the client. The addresses in a target are all zeros if they have another
/// family: the policy for sockets does not need them.
impl<A: Family> Selection<A> for MemoryTables {
    type ServiceEntry = Converted<Service>;
    type TargetEntry = Converted<Target<A>>;
    type SourceEntry = Source;

    fn service(&self, listener: &Listener<A>) -> Option<Converted<Service>> {
        let (service, _) = self.service_at(socket_address(listener.address, listener.port))?;
        Some(Converted(service))
    }

    fn target(&self, id: TargetId) -> Option<Converted<Target<A>>> {
        let entry = self.installed.targets.get(&id)?;
        let [server, vip] = [entry.server, entry.listen]
            .map(|address| A::from_ip(address.ip()).unwrap_or_default());
        Some(Converted(kernel_target(
            entry,
            server,
            vip,
            A::default(),
            0,
            0,
        )))
    }

    fn free_target(&self, index: u32, tried: &TriedServers) -> Option<TargetVersion> {
        free_target::<A, _>(self, index, tried)
    }

    fn rule(&self, service: ServiceId, address: A) -> Option<Rule> {
        let (_, access) = self.installed.rule_for(service, address.into())?;
        Some(match access {
            Access::Allow => Rule::ALLOW,
            Access::Deny => Rule::DENY,
        })
    }

    fn source_or_insert(&self, key: &SourceKey<A>) -> Option<Source> {
        let (mut sources, key) = (self.sources.borrow_mut(), client_key(key));
        if sources.len() >= CLIENTS_MAX && !sources.contains_key(&key) {
            let now = now_us();
            if now - *self.sources_pruned_us.borrow() >= PRUNE_INTERVAL_US {
                self.sources_pruned_us.replace(now);
                let is_used = |state: SourceState| state.connections > 0 || state.next_due_us > now;
                sources.retain(|_, source| is_used(source.get()));
            }
            if sources.len() >= CLIENTS_MAX {
                return None;
            }
        }
        Some(sources.entry(key).or_default().clone())
    }

    fn find_source(&self, key: &SourceKey<A>) -> Option<Source> {
        self.sources.borrow().get(&client_key(key)).cloned()
    }

    fn affinity(&self, key: &SourceKey<A>) -> Option<Affinity> {
        self.affinities.borrow().get(&client_key(key)).copied()
    }

    fn set_affinity(&self, key: &SourceKey<A>, affinity: &Affinity) {
        let mut affinities = self.affinities.borrow_mut();
        if affinities.len() >= CLIENTS_MAX {
            // Remove the older half at once, so that this is rare.
            let now = clock::now();
            let age = |affinity: &Affinity| affinity.last_used.milliseconds_before(now);
            let mut ages: Vec<u64> = affinities.values().map(age).collect();
            let median = *ages.select_nth_unstable(CLIENTS_MAX / 2).1;
            affinities.retain(|_, affinity| age(affinity) < median);
        }
        affinities.insert(client_key(key), *affinity);
    }
}

/// Returns `socket` with another type of client.
const fn with_client<A: Copy, B>(socket: &SteeredSocket<A>, client: B) -> SteeredSocket<B> {
    SteeredSocket {
        client,
        target: socket.target,
        generation: socket.generation,
        opened: socket.opened,
    }
}

impl<A: Family> Sockets<A> for MemoryTables {
    fn host_address(&self) -> Option<A> {
        self.host_addresses.iter().copied().find_map(A::from_ip)
    }

    fn socket(&self, cookie: SocketCookie) -> Option<SteeredSocket<A>> {
        let (client, socket) = *self.sockets.borrow().get(&cookie)?;
        Some(with_client(&socket, A::from_ip(client)?))
    }

    fn insert_socket(&self, cookie: SocketCookie, steered: &SteeredSocket<A>) -> Inserted {
        let entry = (steered.client.into(), with_client(steered, ()));
        self.sockets.borrow_mut().insert(cookie, entry);
        Inserted::Yes
    }

    fn remove_socket(&self, cookie: SocketCookie) -> bool {
        self.sockets.borrow_mut().remove(&cookie).is_some()
    }
}
