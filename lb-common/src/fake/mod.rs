//! Tables and packets in ordinary memory, for tests, fuzzers and simulators. They take the place
//! of BPF maps and XDP buffers.

mod packet;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::rc::Rc;

pub use packet::{FakePacket, process, process_reply, trace};

use crate::policy::choose::free_target;
use crate::policy::{connection_count, connection_log};
use crate::tables::filter::AddressFilter;
use crate::tables::flow::{Direction, Flow, FlowKey, HalfOpenFlow, Progress, TargetVersion, Tick};
use crate::tables::limit::SourceState;
use crate::tables::link::LinkMtu;
use crate::tables::log::{ConnectionRecord, EndKind, EndedConnection, LogSampling};
use crate::tables::peers::{NextPeer, Tag};
use crate::tables::queue::WaitingUntil;
use crate::tables::service::{Listener, Rule, Service, ServiceId, SourceKey};
use crate::tables::socket::{SocketCookie, SteeredSocket};
use crate::tables::target::{Generation, Hop, Load, Snat, Target, TargetId};
use crate::tables::timeouts::Timeouts;
use crate::tables::tried::TriedServers;
use crate::tables::{
    Affinity, FlowEntry, Inserted, RecordEntry, Selection, SharedSelection, SharedTables, Sockets,
    SourceEntry, Tables,
};
use crate::wire::addr::{Address, Ipv4, Mac};
use crate::wire::fragment::FragmentKey;
use crate::wire::frame::Headers;
use crate::wire::network::NetworkHeader as _;

/// Flows by key.
type Flows<A> = BTreeMap<FlowKey<A>, Rc<Cell<Flow<A>>>>;

/// The maps of one address family. The comment of a field names the BPF map that the field
/// replaces.
#[derive(Debug)]
pub struct FakeTables<A: Copy = Ipv4> {
    /// FLOWS.
    pub flows: RefCell<Flows<A>>,
    /// The acknowledgment numbers in FLOWS.
    pub acknowledgments: RefCell<BTreeMap<FlowKey<A>, Rc<Cell<u32>>>>,
    /// PENDING.
    pub half_open: RefCell<BTreeMap<FlowKey<A>, HalfOpenFlow<A>>>,
    /// ADDRESSES. If this is `None`, any address may be ours.
    pub addresses: Option<AddressFilter>,
    /// MACS. If this is empty, every frame counts as addressed to this host.
    pub macs: BTreeMap<Mac, Mac>,
    /// LINK_MTUS, by the index of the NIC.
    pub link_mtus: BTreeMap<u32, LinkMtu>,
    /// PEER_MACS. There are other balancers if the set is not empty.
    pub peer_macs: BTreeSet<Mac>,
    /// DELIVERIES.
    pub deliveries: BTreeMap<TargetId, Tag>,
    /// NEXT_PEERS, by the index of the NIC.
    pub next_peers: BTreeMap<u32, NextPeer>,
    /// NAT_ENDS.
    pub nat_endpoints: BTreeSet<Listener<A>>,
    /// The ways back to clients whose packets were relayed.
    pub senders: RefCell<BTreeMap<u32, Hop>>,
    /// FRAGMENTS.
    pub fragments: RefCell<BTreeMap<FragmentKey<A>, [u16; 2]>>,
    /// SERVICES.
    pub services: BTreeMap<Listener<A>, Service>,
    /// SLOTS.
    pub slots: BTreeMap<u32, TargetId>,
    /// TARGETS.
    pub targets: BTreeMap<TargetId, Target<A>>,
    /// SNATS.
    pub snats: Vec<Snat<A>>,
    /// GENERATIONS.
    pub generations: BTreeMap<TargetId, Generation>,
    /// PREFIXES, with exact addresses only.
    pub rules: BTreeMap<(ServiceId, A), Rule>,
    /// SOURCES.
    pub sources: RefCell<BTreeMap<SourceKey<A>, Rc<Cell<SourceState>>>>,
    /// AFFINITIES.
    pub affinities: RefCell<BTreeMap<SourceKey<A>, Affinity>>,
    /// SOCKETS.
    pub sockets: RefCell<BTreeMap<SocketCookie, SteeredSocket<A>>>,
    /// LOAD.
    pub loads: RefCell<BTreeMap<TargetId, Load>>,
    /// SERVICE_LOAD.
    pub service_connections: RefCell<BTreeMap<ServiceId, u32>>,
    /// The deadlines of the queues.
    pub waiting_until: BTreeMap<ServiceId, WaitingUntil>,
    /// The services that need the lease, if it has ended.
    pub without_agent: BTreeSet<ServiceId>,
    /// TURNS.
    pub turns: RefCell<BTreeMap<ServiceId, u32>>,
    /// State of the random number generator.
    pub random: Cell<u32>,
    /// The exact time in microseconds.
    pub now_us: Cell<u64>,
    /// The timeouts of closed connections.
    pub timeouts: Timeouts,
    /// Capacity of FLOWS.
    pub flows_max: usize,
    /// Limit of open connections.
    pub connections_max: u32,
    /// Which connections are logged.
    pub log_sampling: LogSampling,
    /// RECORDS.
    pub records: RefCell<BTreeMap<FlowKey<A>, Rc<Cell<ConnectionRecord>>>>,
    /// ENDED: all entries since the start.
    pub ended: RefCell<Vec<EndedConnection>>,
    /// If this is false, the general steps process all handshakes.
    pub has_short_path: bool,
}

impl<A: Address> Default for FakeTables<A> {
    fn default() -> Self {
        Self {
            flows: RefCell::default(),
            acknowledgments: RefCell::default(),
            half_open: RefCell::default(),
            addresses: None,
            macs: BTreeMap::new(),
            link_mtus: BTreeMap::new(),
            peer_macs: BTreeSet::new(),
            deliveries: BTreeMap::new(),
            next_peers: BTreeMap::new(),
            nat_endpoints: BTreeSet::new(),
            senders: RefCell::default(),
            fragments: RefCell::default(),
            services: BTreeMap::new(),
            slots: BTreeMap::new(),
            targets: BTreeMap::new(),
            snats: Vec::new(),
            generations: BTreeMap::new(),
            rules: BTreeMap::new(),
            sources: RefCell::default(),
            affinities: RefCell::default(),
            sockets: RefCell::default(),
            loads: RefCell::default(),
            service_connections: RefCell::default(),
            waiting_until: BTreeMap::new(),
            without_agent: BTreeSet::new(),
            turns: RefCell::default(),
            random: Cell::new(1),
            now_us: Cell::new(0),
            timeouts: Timeouts::default(),
            flows_max: usize::MAX,
            connections_max: u32::MAX,
            log_sampling: LogSampling::OFF,
            records: RefCell::default(),
            ended: RefCell::default(),
            has_short_path: true,
        }
    }
}

impl<A: Address> FakeTables<A> {
    /// Resets all connections to a target: their flows become stale.
    pub fn reset_connections(&mut self, id: TargetId) {
        self.generations.entry(id).or_default().0 += 1;
    }

    /// Returns the flow under `key`.
    pub fn flow_at(&self, key: &FlowKey<A>) -> Option<Flow<A>> {
        self.flows.borrow().get(key).map(|flow| flow.get())
    }

    /// Returns the number of open connections to a target.
    pub fn connections_of(&self, id: TargetId) -> u32 {
        self.load(id).connections
    }

    /// Removes an idle connection, as the agent does: see [`connection_count::remove_if_idle`].
    pub fn remove_if_idle(&self, key: &FlowKey<A>, idle_since: Tick) -> bool {
        connection_count::remove_if_idle(self, key, idle_since)
    }

    fn change_load(&self, id: TargetId, change: impl FnOnce(&mut Load)) {
        change(self.loads.borrow_mut().entry(id).or_default());
    }
}

/// Changes a value in its cell.
fn change<T: Copy>(cell: &Cell<T>, change: impl FnOnce(&mut T)) {
    let mut value = cell.get();
    change(&mut value);
    cell.set(value);
}

/// An entry of FLOWS.
#[derive(Debug)]
pub struct FakeFlow<A: Copy> {
    flow: Rc<Cell<Flow<A>>>,
    acknowledgment: Rc<Cell<u32>>,
}

impl<A: Address> FlowEntry<A> for FakeFlow<A> {
    fn get(&self) -> Flow<A> {
        self.flow.get()
    }

    fn touch(&self, now: Tick) {
        change(&self.flow, |flow| flow.last_seen = now);
    }

    fn set_acknowledgment(&self, number: u32) {
        self.acknowledgment.set(number);
    }

    fn acknowledgment(&self) -> Option<u32> {
        Some(self.acknowledgment.get())
    }

    fn set_client_hop(&self, hop: Hop) {
        change(&self.flow, |flow| {
            flow.hop = match flow.direction() {
                Direction::Forward => Hop {
                    ifindex: flow.hop.ifindex,
                    ..hop
                },
                Direction::Reply => hop,
            };
        });
    }

    fn add_progress(&self, flags: Progress) -> Progress {
        let previous = self.flow.get().progress();
        change(&self.flow, |flow| {
            *flow = flow.with_progress(previous.with(flags))
        });
        previous
    }
}

impl SourceEntry for Rc<Cell<SourceState>> {
    fn get(&self) -> SourceState {
        Cell::get(self)
    }

    fn set_next_due(&self, due: u64) {
        change(self, |state| state.next_due_us = due);
    }

    fn add_connection(&self) -> u32 {
        change(self, |state| state.connections += 1);
        Cell::get(self).connections - 1
    }

    fn remove_connection(&self) {
        change(self, |state| {
            state.connections = state.connections.saturating_sub(1);
        });
    }
}

impl RecordEntry for Rc<Cell<ConnectionRecord>> {
    fn get(&self) -> ConnectionRecord {
        Cell::get(self)
    }

    fn set_bytes(&self, direction: Direction, bytes: u64) {
        change(self, |record| match direction {
            Direction::Forward => record.bytes_sent = bytes,
            Direction::Reply => record.bytes_received = bytes,
        });
    }
}

impl<A: Address> SharedSelection for FakeTables<A> {
    fn slot(&self, index: u32) -> TargetId {
        self.slots.get(&index).copied().unwrap_or_default()
    }

    fn generation(&self, id: TargetId) -> Generation {
        self.generations.get(&id).copied().unwrap_or_default()
    }

    fn load(&self, id: TargetId) -> Load {
        self.loads.borrow().get(&id).copied().unwrap_or_default()
    }

    fn add_connection(&self, id: TargetId) -> u32 {
        let previous = self.load(id).connections;
        self.change_load(id, |load| load.connections += 1);
        previous
    }

    /// # Panics
    /// If more connections are closed than were opened.
    fn remove_connection(&self, id: TargetId) {
        self.change_load(id, |load| {
            load.connections = load.connections.checked_sub(1).expect("closed once");
        });
    }

    fn set_handshake_time(&self, id: TargetId, latency: u32) {
        self.change_load(id, |load| load.handshake_time_us = latency);
    }

    fn service_connections(&self, id: ServiceId) -> u32 {
        let counts = self.service_connections.borrow();
        counts.get(&id).copied().unwrap_or_default()
    }

    fn lacks_agent(&self, id: ServiceId) -> bool {
        self.without_agent.contains(&id)
    }

    fn waiting_until(&self, id: ServiceId) -> WaitingUntil {
        self.waiting_until.get(&id).copied().unwrap_or_default()
    }

    fn add_service_connection(&self, id: ServiceId) -> u32 {
        let mut counts = self.service_connections.borrow_mut();
        let count = counts.entry(id).or_default();
        *count += 1;
        *count - 1
    }

    /// # Panics
    /// If more connections are closed than were opened.
    fn remove_service_connection(&self, id: ServiceId) {
        let mut counts = self.service_connections.borrow_mut();
        let count = counts.entry(id).or_default();
        *count = count.checked_sub(1).expect("closed once");
    }

    fn take_turn(&self, id: ServiceId) -> u32 {
        let mut turns = self.turns.borrow_mut();
        let turn = turns.entry(id).or_default();
        *turn = turn.wrapping_add(1);
        turn.wrapping_sub(1)
    }

    fn peek_turn(&self, id: ServiceId) -> u32 {
        self.turns.borrow().get(&id).copied().unwrap_or_default()
    }

    /// Uses Marsaglia's xorshift generator.
    fn random(&self) -> u32 {
        let mut state = self.random.get();
        state ^= state << 13;
        state ^= state >> 17;
        state ^= state << 5;
        self.random.set(state);
        state
    }

    fn now_us(&self) -> u64 {
        self.now_us.get()
    }

    fn connections_max(&self) -> u32 {
        self.connections_max
    }
}

impl<A: Address> SharedTables for FakeTables<A> {
    type LogEntry = Box<EndedConnection>;

    fn own_mac(&self, mac: Mac) -> Option<Mac> {
        if self.macs.is_empty() {
            return Some(mac);
        }
        self.macs.get(&mac).copied()
    }

    fn has_short_path(&self) -> bool {
        self.has_short_path
    }

    fn has_peers(&self) -> bool {
        !self.peer_macs.is_empty()
    }

    fn is_peer_mac(&self, mac: Mac) -> bool {
        self.peer_macs.contains(&mac)
    }

    fn delivery(&self, id: TargetId) -> Tag {
        self.deliveries.get(&id).copied().unwrap_or_default()
    }

    fn next_peer(&self, ifindex: u32) -> Option<&NextPeer> {
        self.next_peers.get(&ifindex)
    }

    fn set_sender(&self, index: u32, hop: &Hop) {
        self.senders.borrow_mut().insert(index, *hop);
    }

    fn read_sender(&self, index: u32, hop: &mut Hop) {
        *hop = self.senders.borrow().get(&index).copied().unwrap_or(*hop);
    }

    fn link_mtu(&self, ifindex: u32) -> LinkMtu {
        self.link_mtus.get(&ifindex).copied().unwrap_or_default()
    }

    fn timeouts(&self) -> Timeouts {
        self.timeouts
    }

    fn log_sampling(&self) -> LogSampling {
        self.log_sampling
    }

    fn reserve_log_entry(&self, _: EndKind) -> Option<Box<EndedConnection>> {
        Some(Box::default())
    }

    fn log(&self, entry: Box<EndedConnection>) {
        self.ended.borrow_mut().push(*entry);
    }
}

/// A copy of an entry.
#[derive(Clone, Copy, Debug)]
pub struct Copied<T>(T);

impl<T> Deref for Copied<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<A: Address> Selection<A> for FakeTables<A> {
    type ServiceEntry = Copied<Service>;
    type TargetEntry = Copied<Target<A>>;
    type SourceEntry = Rc<Cell<SourceState>>;

    fn service(&self, listener: &Listener<A>) -> Option<Copied<Service>> {
        self.services.get(listener).copied().map(Copied)
    }

    fn target(&self, id: TargetId) -> Option<Copied<Target<A>>> {
        // TARGETS is an array: all elements exist from the start, filled with zeros.
        let target = self.targets.get(&id).copied().unwrap_or_default();
        (id.0 < TargetId::CAPACITY).then_some(Copied(target))
    }

    fn free_target(&self, index: u32, tried: &TriedServers) -> Option<TargetVersion> {
        free_target(self, index, tried)
    }

    fn rule(&self, service: ServiceId, address: A) -> Option<Rule> {
        self.rules.get(&(service, address)).copied()
    }

    fn source_or_insert(&self, key: &SourceKey<A>) -> Option<Self::SourceEntry> {
        Some(self.sources.borrow_mut().entry(*key).or_default().clone())
    }

    fn find_source(&self, key: &SourceKey<A>) -> Option<Self::SourceEntry> {
        self.sources.borrow().get(key).cloned()
    }

    fn affinity(&self, key: &SourceKey<A>) -> Option<Affinity> {
        self.affinities.borrow().get(key).copied()
    }

    fn set_affinity(&self, key: &SourceKey<A>, affinity: &Affinity) {
        self.affinities.borrow_mut().insert(*key, *affinity);
    }
}

impl<A: Address> Tables<A> for FakeTables<A> {
    type FlowEntry = FakeFlow<A>;
    type HalfOpenEntry = Copied<HalfOpenFlow<A>>;
    type RecordEntry = Rc<Cell<ConnectionRecord>>;

    fn is_nat_endpoint(&self, endpoint: &Listener<A>) -> bool {
        self.nat_endpoints.contains(endpoint)
    }

    fn may_own_address(&self, address: A) -> bool {
        self.addresses.is_none_or(|filter| filter.contains(address))
    }

    fn may_own_destination(&self, headers: &Headers<A::Header>) -> bool {
        let (address, port) = (headers.network.destination(), headers.tcp.destination);
        self.addresses
            .is_none_or(|filter| filter.contains_port(address, port))
    }

    fn flow(&self, key: &FlowKey<A>) -> Option<Self::FlowEntry> {
        let flow = self.flows.borrow().get(key)?.clone();
        let mut numbers = self.acknowledgments.borrow_mut();
        let acknowledgment = numbers.entry(*key).or_default().clone();
        Some(FakeFlow {
            flow,
            acknowledgment,
        })
    }

    fn mark_fin(&self, key: &FlowKey<A>, number: u32) -> bool {
        connection_count::mark_fin(self, key, number)
    }

    fn fragment_ports(&self, key: &FragmentKey<A>) -> Option<[u16; 2]> {
        self.fragments.borrow().get(key).copied()
    }

    fn set_fragment_ports(&self, key: &FragmentKey<A>, ports: [u16; 2]) {
        self.fragments.borrow_mut().insert(*key, ports);
    }

    fn insert_flow(&self, key: &FlowKey<A>, flow: &Flow<A>, acknowledgment: u32) -> Inserted {
        let mut flows = self.flows.borrow_mut();
        if flows.contains_key(key) {
            return Inserted::Exists;
        }
        if flows.len() >= self.flows_max {
            return Inserted::Full;
        }
        flows.insert(*key, Rc::new(Cell::new(*flow)));
        let mut numbers = self.acknowledgments.borrow_mut();
        numbers.insert(*key, Rc::new(Cell::new(acknowledgment)));
        Inserted::Yes
    }

    fn remove_flow(&self, key: &FlowKey<A>) {
        self.flows.borrow_mut().remove(key);
        self.acknowledgments.borrow_mut().remove(key);
    }

    fn half_open(&self, key: &FlowKey<A>) -> Option<Copied<HalfOpenFlow<A>>> {
        self.half_open.borrow().get(key).copied().map(Copied)
    }

    fn insert_half_open(&self, key: &FlowKey<A>, flow: &HalfOpenFlow<A>) -> Inserted {
        let mut half_open = self.half_open.borrow_mut();
        if half_open.contains_key(key) {
            return Inserted::Exists;
        }
        half_open.insert(*key, *flow);
        Inserted::Yes
    }

    fn update_half_open(&self, key: &FlowKey<A>, flow: &HalfOpenFlow<A>) {
        if let Some(entry) = self.half_open.borrow_mut().get_mut(key) {
            *entry = *flow;
        }
    }

    fn remove_half_open(&self, key: &FlowKey<A>) {
        self.half_open.borrow_mut().remove(key);
    }

    fn snat(&self, index: u32) -> Option<Snat<A>> {
        self.snats.get(index as usize).copied()
    }

    fn record(&self, key: &FlowKey<A>) -> Option<Self::RecordEntry> {
        self.records.borrow().get(key).cloned()
    }

    fn set_record(&self, key: &FlowKey<A>, record: &ConnectionRecord) {
        let mut records = self.records.borrow_mut();
        records.insert(*key, Rc::new(Cell::new(*record)));
    }

    fn remove_record(&self, key: &FlowKey<A>) {
        self.records.borrow_mut().remove(key);
    }

    fn log_removed_connection(&self, key: &FlowKey<A>) {
        connection_log::log_removed_connection(self, key);
    }
}

impl<A: Address> Sockets<A> for FakeTables<A> {
    fn socket(&self, cookie: SocketCookie) -> Option<SteeredSocket<A>> {
        self.sockets.borrow().get(&cookie).copied()
    }

    fn insert_socket(&self, cookie: SocketCookie, steered: &SteeredSocket<A>) -> Inserted {
        let mut sockets = self.sockets.borrow_mut();
        if sockets.len() >= self.flows_max && !sockets.contains_key(&cookie) {
            return Inserted::Full;
        }
        sockets.insert(cookie, *steered);
        Inserted::Yes
    }

    fn remove_socket(&self, cookie: SocketCookie) -> bool {
        self.sockets.borrow_mut().remove(&cookie).is_some()
    }
}
