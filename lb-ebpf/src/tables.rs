//! The policy's tables, implemented with BPF maps.
//!
//! A reference to an entry is valid until the program ends, because the kernel does not free map
//! memory earlier (RCU). If another CPU removes the entry meanwhile, its memory may already hold
//! the entry of another key. Then the program changes the time or the state of this other entry.
//! That can only happen within a microsecond after the removal, and does little harm.

mod family;

use core::ops::Deref;

use aya_ebpf::bindings::{BPF_ANY, BPF_EXIST, BPF_NOEXIST};
use aya_ebpf::maps::lpm_trie::Key;
pub use family::AddressFamily;
use lb_common::base::atomic::fetch_add;
use lb_common::policy::steer::PacketContext;
use lb_common::tables::event::Urgency;
use lb_common::tables::filter::{AddressFilter, FilterBit};
use lb_common::tables::flow::{Flow, FlowKey, HalfOpenFlow, Progress, TargetVersion, Tick};
use lb_common::tables::layout::{MACS_KNOWN, MACS_VIRTUAL, Pod};
use lb_common::tables::limit::SourceState;
use lb_common::tables::link::LinkMtu;
use lb_common::tables::log::{ConnectionRecord, EndKind, LogSampling};
use lb_common::tables::peers::{NextPeer, Tag};
use lb_common::tables::queue::{ReservedIndex, WaitingUntil};
use lb_common::tables::service::{Listener, Prefix, Rule, Service, ServiceId, SourceKey};
use lb_common::tables::siblings::{self, Siblings};
use lb_common::tables::target::{Generation, Hop, Load, Snat, Target, TargetId};
use lb_common::tables::timeouts::Timeouts;
use lb_common::tables::tried::TriedServers;
use lb_common::tables::variables::{self, Variable};
use lb_common::tables::verdict::Reason;
use lb_common::tables::{
    Affinity, Inserted, Selection, SharedSelection, SharedTables, SourceEntry, Tables,
};
use lb_common::wire::addr::{Ipv4, Mac, Port};
use lb_common::wire::fragment::FragmentKey;
use lb_common::wire::frame::Headers;
use lb_common::wire::network::NetworkHeader as _;

use crate::features::{self, FeatureSet};
use crate::flows::{self, FlowRef};
use crate::global::global;
use crate::log::{self, LogEntry, RecordRef};
use crate::maps::{
    ADDRESSES, CpuVariable, DELIVERIES, FRAGMENTS, GENERATIONS, LINK_MTUS, LOAD, MACS, NAT_ENDS,
    NEXT_PEERS, PEER_MACS, SELECTION, SERVICE_LOAD, SLOTS, variable,
};
use crate::{admission, kernel, lease, replicate, report};

/// Limit of open connections in total. The agent sets it before it loads the program.
#[unsafe(no_mangle)]
#[unsafe(link_section = ".rodata")]
static CONNECTIONS_MAX: u32 = u32::MAX;

/// Nonzero if `CONNECTIONS_MAX` is `limits.max_connections`, and not the size of the tables.
#[unsafe(no_mangle)]
#[unsafe(link_section = ".rodata")]
static HAS_TOTAL_LIMIT: u8 = 0;

/// If this is 0, SOURCES is empty and lookups in it are skipped. The agent sets this before it
/// loads the program, and the kernel program changes it when it adds the first entry.
#[unsafe(no_mangle)]
#[unsafe(link_section = ".data.state")]
static mut HAS_SOURCES: u32 = 1;

#[inline(always)]
fn has_sources() -> bool {
    features::has(FeatureSet::SOURCE_LIMITS)
        // SAFETY: the static is valid, and read as a whole word.
        && unsafe { core::ptr::read_volatile(&raw const HAS_SOURCES) != 0 }
}

/// -EEXIST.
const EXISTS: i32 = -17;

/// The tables, in BPF maps.
pub struct Maps;

impl Maps {
    /// Returns this CPU's packet context.
    #[inline(always)]
    pub fn context<'a, A: AddressFamily>() -> Option<&'a mut PacketContext<A>> {
        // Programs on one CPU do not interrupt each other, and no function keeps its reference
        // while another one gets it. The kernel initializes the element with zeros.
        let index = match size_of::<A>() == size_of::<Ipv4>() {
            true => CpuVariable::CONTEXT_V4,
            false => CpuVariable::CONTEXT_V6,
        };
        // SAFETY: the element exists as long as the map, has no other reference, and belongs to
        // this CPU. Zeros are a valid context.
        CpuVariable::get(index).map(|context| unsafe { &mut *context })
    }
}

/// An entry of SOURCES.
pub struct SourceRef(*mut SourceState);

impl SourceEntry for SourceRef {
    #[inline(always)]
    fn get(&self) -> SourceState {
        // SAFETY: the entry was found in this run of the program, so its memory is not freed. Each
        // field is changed by one store.
        unsafe { self.0.read() }
    }

    #[inline(always)]
    fn set_next_due(&self, due: u64) {
        // SAFETY: the entry was found in this run of the program, so its memory is not freed. If
        // two CPUs do this at the same time, one connection too many may be admitted.
        unsafe { (&raw mut (*self.0).next_due_us).write_volatile(due) };
    }

    #[inline(always)]
    fn add_connection(&self) -> u32 {
        // SAFETY: the entry was found in this run of the program, so its memory is not freed.
        // `connections` is only changed here and in `remove_connection`.
        unsafe { fetch_add(&raw mut (*self.0).connections, 1) }
    }

    #[inline(always)]
    fn remove_connection(&self) {
        // An entry that was evicted and created again begins at 0, although older connections are
        // still open. When they end, the count must not drop below 0.
        // SAFETY: the entry was found in this run of the program, so its memory is not freed.
        unsafe {
            let count = &raw mut (*self.0).connections;
            if fetch_add(count, u32::MAX) == 0 {
                fetch_add(count, 1);
            }
        }
    }
}

impl SharedSelection for Maps {
    #[inline(always)]
    fn slot(&self, index: u32) -> TargetId {
        TargetId(word(SLOTS.get_ptr_mut(index).map(|slot| slot.cast())))
    }

    #[inline(always)]
    fn generation(&self, id: TargetId) -> Generation {
        let generation = GENERATIONS.get_ptr_mut(id.0);
        Generation(word(generation.map(|generation| generation.cast())))
    }

    #[inline(always)]
    fn load(&self, id: TargetId) -> Load {
        // SAFETY: the element exists as long as the map; each of its words is changed by one store.
        LOAD.get_ptr(id.0)
            .map_or(Load::default(), |load| unsafe { load.read() })
    }

    #[inline(always)]
    fn add_connection(&self, id: TargetId) -> u32 {
        add_connections(id, 1)
    }

    #[inline(always)]
    fn remove_connection(&self, id: TargetId) {
        add_connections(id, u32::MAX);
    }

    #[inline(always)]
    fn set_handshake_time(&self, id: TargetId, latency: u32) {
        if let Some(load) = LOAD.get_ptr_mut(id.0) {
            // SAFETY: the element exists as long as the map. If two CPUs do this at the same time,
            // one sample is lost.
            unsafe { (&raw mut (*load).handshake_time_us).write_volatile(latency) };
        }
    }

    #[inline(always)]
    fn service_connections(&self, id: ServiceId) -> u32 {
        word(SERVICE_LOAD.get_ptr_mut(u32::from(id.0)))
    }

    #[inline(always)]
    fn reserved(&self, index: ReservedIndex) -> u32 {
        admission::reserved(index)
    }

    #[inline(always)]
    fn siblings(&self, index: ReservedIndex) -> Siblings {
        Siblings(copy(SELECTION.get_ptr(ServiceId::CAPACITY + index.0)).unwrap_or_default())
    }

    #[inline(always)]
    fn addend(&self, own: ReservedIndex, index: ReservedIndex) -> siblings::Addend {
        global!(""; fn sibling_addend(own: u32, index: u32) -> u64 {
            siblings::addend(&Maps, ReservedIndex(own), ReservedIndex(index)).0
        });
        siblings::Addend(sibling_addend(own.0, index.0))
    }

    #[inline(always)]
    fn sibling_connections(&self, index: ReservedIndex) -> u32 {
        global!(""; fn sibling_connections(index: u32) -> u32 {
            siblings::connections(&Maps, ReservedIndex(index))
        });
        sibling_connections(index.0)
    }

    #[inline(always)]
    fn lacks_agent(&self, id: ServiceId) -> bool {
        lease::lacks_agent(id)
    }

    #[inline(always)]
    fn waiting_until(&self, id: ServiceId) -> WaitingUntil {
        read(variables::waiting(id))
    }

    #[inline(always)]
    fn add_service_connection(&self, id: ServiceId) -> u32 {
        add(SERVICE_LOAD.get_ptr_mut(u32::from(id.0)), 1)
    }

    #[inline(always)]
    fn remove_service_connection(&self, id: ServiceId) {
        add(SERVICE_LOAD.get_ptr_mut(u32::from(id.0)), u32::MAX);
    }

    #[inline(always)]
    fn take_turn(&self, id: ServiceId) -> u32 {
        add(SELECTION.get_ptr_mut(u32::from(id.0)), 1)
    }

    #[inline(always)]
    fn peek_turn(&self, id: ServiceId) -> u32 {
        word(SELECTION.get_ptr_mut(u32::from(id.0)))
    }

    #[inline(always)]
    fn random(&self) -> u32 {
        kernel::random()
    }

    #[inline(always)]
    fn now_us(&self) -> u64 {
        kernel::now_us()
    }

    #[inline(always)]
    fn connections_max(&self) -> u32 {
        kernel::setting(&CONNECTIONS_MAX)
    }

    #[inline(always)]
    fn total_limit_reason(&self) -> Reason {
        match kernel::setting(&HAS_TOTAL_LIMIT) {
            0 => Reason::TableFull,
            _ => Reason::ServiceFull,
        }
    }
}

/// The result of [`uncached_own_mac`] for an address of another machine.
const FOREIGN_MAC: u64 = u64::MAX;

#[inline(never)]
fn uncached_own_mac(key: u64) -> u64 {
    // A reference to the constant would need a further map.
    let known = MACS_KNOWN;
    match copy(MACS.get_ptr(&key)) {
        Some(own) => own,
        None if MACS.get_ptr(&known).is_some() => FOREIGN_MAC,
        None => key,
    }
}

impl SharedTables for Maps {
    type LogEntry = LogEntry;

    #[inline(always)]
    fn own_mac(&self, mac: Mac) -> Option<Mac> {
        let key = mac.key();
        // A free element of the cache is 0.
        let is_cached = key != 0 && read(variables::cached_mac(key)) == key;
        let own = if is_cached {
            key
        } else {
            uncached_own_mac(key)
        };
        (own != FOREIGN_MAC).then(|| Mac::from_key(own))
    }

    #[inline(always)]
    fn is_virtual_mac(&self, mac: Mac) -> bool {
        MACS.get_ptr(&(mac.key() | MACS_VIRTUAL)).is_some()
    }

    #[inline(always)]
    fn link_mtu(&self, ifindex: u32) -> LinkMtu {
        copy(LINK_MTUS.get_ptr(LinkMtu::index(ifindex))).unwrap_or_default()
    }

    #[inline(always)]
    fn sends_headers(&self) -> bool {
        features::has(FeatureSet::PROXY_HEADER)
    }

    #[inline(always)]
    fn has_tunnels(&self) -> bool {
        features::has(FeatureSet::TUNNELS)
    }

    #[inline(always)]
    fn has_peers(&self) -> bool {
        replicate::has_peer()
    }

    #[inline(always)]
    fn is_peer_mac(&self, mac: Mac) -> bool {
        PEER_MACS.get_ptr(&mac.key()).is_some()
    }

    #[inline(always)]
    fn delivery(&self, id: TargetId) -> Tag {
        copy(DELIVERIES.get_ptr(id.0)).unwrap_or_default()
    }

    #[inline(always)]
    fn next_peer(&self, ifindex: u32) -> Option<&NextPeer> {
        // SAFETY: the entry was found in this run of the program, so its memory is not freed. It is
        // only replaced as a whole.
        unsafe { NEXT_PEERS.get(&ifindex) }
    }

    #[inline(always)]
    fn may_relay(&self) -> bool {
        report::spend_budget(Urgency::Relayed).is_some()
    }

    #[inline(always)]
    fn set_sender(&self, index: u32, hop: &Hop) {
        if let Some(sender) = variable(variables::sender(index)) {
            // SAFETY: the element exists as long as the map. If two CPUs write different values at
            // the same time, one RST is lost.
            unsafe { sender.write(hop.copy_by_words()) };
        }
    }

    #[inline(always)]
    fn read_sender(&self, index: u32, hop: &mut Hop) {
        if let Some(sender) = copy(variable(variables::sender(index)).map(<*mut _>::cast_const)) {
            *hop = sender.copy_by_words();
        }
    }

    #[inline(always)]
    fn time_within_lease(&self) -> Option<Tick> {
        lease::time_within_lease()
    }

    #[inline(always)]
    fn timeouts(&self) -> Timeouts {
        read(variables::TIMEOUTS)
    }

    #[inline(always)]
    fn log_sampling(&self) -> LogSampling {
        log::log_sampling()
    }

    #[inline(always)]
    fn may_log(&self) -> bool {
        // The attached programs log the connections that the queue admits.
        admission::is_admission() || features::has(FeatureSet::CONNECTION_LOG)
    }

    #[inline(always)]
    fn reports_closing(&self) -> bool {
        !log::log_sampling().is_off() || report::is_reported(Urgency::Ordinary)
    }

    #[inline(always)]
    fn reserve_log_entry(&self, end: EndKind) -> Option<LogEntry> {
        log::reserve_log_entry(end)
    }

    #[inline(always)]
    fn log(&self, entry: LogEntry) {
        entry.submit();
    }
}

#[inline(always)]
fn add_connections(id: TargetId, addend: u32) -> u32 {
    let count = LOAD
        .get_ptr_mut(id.0)
        // SAFETY: the element exists as long as the map; only its address is computed.
        .map(|load| unsafe { &raw mut (*load).connections });
    add(count, addend)
}

/// Adds to a word of an array. Returns the previous value, or 0 if the word does not exist.
#[inline(always)]
fn add(element: Option<*mut u32>, addend: u32) -> u32 {
    // SAFETY: the element exists as long as the map and is aligned. While connections are opened
    // and closed, only this function changes it.
    element.map_or(0, |word| unsafe { fetch_add(word, addend) })
}

/// Returns the word in an element of an array, or 0 if it does not exist.
#[inline(always)]
fn word(element: Option<*mut u32>) -> u32 {
    // SAFETY: the element exists as long as the map, is aligned, and is only stored as a whole
    // word.
    element.map_or(0, |word| unsafe { word.read_volatile() })
}

/// Returns the value of a variable.
#[inline(always)]
pub fn read<T: Pod + Default>(which: Variable<T>) -> T {
    // SAFETY: the element exists as long as the map; each word is changed by one store.
    variable(which).map_or(T::default(), |value| unsafe { value.read() })
}

/// Returns a copy of an entry.
#[inline(always)]
pub fn copy<T: Copy>(found: Option<*const T>) -> Option<T> {
    // SAFETY: the entry was found in this run of the program, so its memory is not freed. It is
    // only replaced as a whole.
    found.map(|found| unsafe { found.read() })
}

/// A reference to an entry in the memory of its map.
pub struct MapRef<T>(*const T);

impl<T> Deref for MapRef<T> {
    type Target = T;

    #[inline(always)]
    fn deref(&self) -> &T {
        // Entries are replaced as a whole. The agent may change the next hop of a target at the
        // same time: in the worst case, one packet leaves with half of the new address. Other data
        // of a target that matters to open connections does not change while its ID is in use.
        // SAFETY: the entry was found in this run of the program, so its memory is not freed. All
        // fields are integers, so a value that is read during a change is still valid.
        unsafe { &*self.0 }
    }
}

/// Returns true if a bit of ADDRESSES is set.
#[inline(always)]
fn is_set(filter: *const AddressFilter, (word, bit): FilterBit) -> bool {
    // SAFETY: the element exists as long as the map, and `word` is within it.
    unsafe { filter.cast::<u64>().add(word).read_volatile() & bit != 0 }
}

impl<A: AddressFamily> Selection<A> for Maps {
    type ServiceEntry = MapRef<Service>;
    type TargetEntry = MapRef<Target<A>>;
    type SourceEntry = SourceRef;

    #[inline(always)]
    fn service(&self, listener: &Listener<A>) -> Option<MapRef<Service>> {
        A::MAPS.services.get_ptr(listener).map(MapRef)
    }

    #[inline(always)]
    fn target(&self, id: TargetId) -> Option<MapRef<Target<A>>> {
        A::MAPS.targets.get_ptr(id.0).map(MapRef)
    }

    #[inline(always)]
    fn free_target(&self, index: u32, tried: &TriedServers) -> Option<TargetVersion> {
        let found = A::free_target(index, tried.last.0, tried.earlier.0);
        (found as u32 != 0).then_some(TargetVersion {
            target: TargetId(found as u32),
            generation: Generation((found >> 32) as u32),
        })
    }

    #[inline(always)]
    fn rule(&self, service: ServiceId, address: A) -> Option<Rule> {
        let key = Key::new(Prefix::<A>::HOST_BITS, Prefix::new(service, address));
        A::MAPS.prefixes.get(&key).copied()
    }

    #[inline(always)]
    fn source_or_insert(&self, key: &SourceKey<A>) -> Option<SourceRef> {
        let existing = self.find_source(key);
        if existing.is_some() || !features::has(FeatureSet::SOURCE_LIMITS) {
            return existing;
        }
        // The static is only written once, because all CPUs read its cache line for every packet.
        if !has_sources() {
            // SAFETY: the static is valid, and stored as a whole word.
            unsafe { core::ptr::write_volatile(&raw mut HAS_SOURCES, 1) };
        }
        let new_state = SourceState::default();
        // This fails if another CPU is faster, or if there is no room. Then the next lookup finds
        // the other CPU's entry, or nothing.
        let _ = A::MAPS
            .sources
            .insert(key, &new_state, u64::from(BPF_NOEXIST));
        self.find_source(key)
    }

    #[inline(always)]
    fn source_addend(&self, source: A, own: ServiceId, index: ReservedIndex) -> siblings::Addend {
        siblings::Addend(A::sibling_source_addend(A::key_words(&FlowKey {
            source,
            source_port: Port(own.0),
            destination_port: Port(index.0 as u16),
            ..FlowKey::default()
        })))
    }

    #[inline(always)]
    fn sibling_source_connections(&self, source: A, service: ServiceId) -> u32 {
        let source_port = Port(service.0);
        A::sibling_sources(A::key_words(&FlowKey {
            source,
            source_port,
            ..FlowKey::default()
        }))
    }

    #[inline(always)]
    fn find_source(&self, key: &SourceKey<A>) -> Option<SourceRef> {
        if !has_sources() {
            return None;
        }
        A::MAPS.sources.get_ptr_mut(key).map(SourceRef)
    }

    #[inline(always)]
    fn affinity(&self, key: &SourceKey<A>) -> Option<Affinity> {
        if !features::has(FeatureSet::AFFINITY) {
            return None;
        }
        copy(A::MAPS.affinities.get_ptr(key))
    }

    #[inline(always)]
    fn set_affinity(&self, key: &SourceKey<A>, affinity: &Affinity) {
        // If there is no room, the service's algorithm selects the target for the client's next
        // connection.
        let _ = A::MAPS.affinities.insert(key, affinity, u64::from(BPF_ANY));
    }
}

impl<A: AddressFamily> Tables<A> for Maps {
    type FlowEntry = FlowRef<A>;
    type HalfOpenEntry = MapRef<HalfOpenFlow<A>>;
    type RecordEntry = RecordRef;

    #[inline(always)]
    fn may_own_address(&self, address: A) -> bool {
        ADDRESSES
            .get_ptr(0)
            .is_some_and(|filter| is_set(filter, AddressFilter::address_bit(address)))
    }

    #[inline(always)]
    fn may_own_destination(&self, headers: &Headers<A::Header>) -> bool {
        ADDRESSES.get_ptr(0).is_some_and(|filter| {
            let [port_bit, block] =
                AddressFilter::port_bits(headers.network.destination(), headers.tcp.destination);
            is_set(filter, port_bit) || is_set(filter, block)
        })
    }

    #[inline(always)]
    fn is_nat_endpoint(&self, endpoint: &Listener<A>) -> bool {
        NAT_ENDS.get_ptr(&endpoint.mapped()).is_some()
    }

    #[inline(always)]
    fn flow(&self, key: &FlowKey<A>) -> Option<FlowRef<A>> {
        let flow = FlowRef::find(A::key_words(key));
        if flow.is_none() && flows::has_older_tables() {
            return A::MAPS.older_flows.get_ptr_mut(key).map(FlowRef::older);
        }
        flow
    }

    #[inline(always)]
    fn flow_fast(&self, headers: &Headers<A::Header>) -> Option<FlowRef<A>> {
        FlowRef::find_for_packet(headers)
    }

    #[inline(always)]
    fn has_flow(&self, key: &FlowKey<A>) -> bool {
        let has_shortcut = !flows::has_older_tables() && !admission::is_admission();
        (!has_shortcut || flows::may_have_flow(key)) && self.flow(key).is_some()
    }

    #[inline(always)]
    fn prefetch(&self, key: &FlowKey<A>) {
        if !admission::is_admission() {
            flows::prefetch(key);
        }
    }

    #[inline(never)]
    fn exceeded_shared_limit(
        &self,
        key: &FlowKey<A>,
        id: TargetId,
        service: Option<&Service>,
    ) -> Option<Reason> {
        // The global function takes no pointers, and has to search the hash map SERVICES again.
        let (service, target) = (service?, Selection::<A>::target(self, id)?);
        if service.connections_max | service.source_connections_max | target.connections_max == 0 {
            return None;
        }
        match A::exceeded_shared_limit(A::key_with_number(key, id.0)) {
            u32::MAX => None,
            number if number == Reason::ServiceFull as u32 => Some(Reason::ServiceFull),
            number if number == Reason::SourceFull as u32 => Some(Reason::SourceFull),
            _ => Some(Reason::ServersFull),
        }
    }

    #[inline(always)]
    fn mark_fin(&self, key: &FlowKey<A>, number: u32) -> bool {
        A::mark_fin(A::key_with_number(key, number))
    }

    #[inline(always)]
    fn fragment_ports(&self, key: &FragmentKey<A>) -> Option<[u16; 2]> {
        copy(FRAGMENTS.get_ptr(&key.mapped()))
    }

    #[inline(always)]
    fn set_fragment_ports(&self, key: &FragmentKey<A>, ports: [u16; 2]) {
        // If there is no room, the other fragments are lost, and TCP retransmits the segment.
        let _ = FRAGMENTS.insert(&key.mapped(), &ports, u64::from(BPF_ANY));
    }

    #[inline(always)]
    fn insert_flow(&self, key: &FlowKey<A>, flow: &Flow<A>, acknowledgment: u32) -> Inserted {
        flows::insert::<A::Flows>(key, flow, |flow| {
            // SAFETY: `insert` passes the value in a bucket.
            unsafe { flows::set_acknowledgment(flow, acknowledgment) }
        })
    }

    #[inline(always)]
    fn remove_flow(&self, key: &FlowKey<A>) {
        flows::remove::<A::Flows>(key);
        if flows::has_older_tables() {
            // No-op if it does not exist.
            let _ = A::MAPS.older_flows.remove(key);
        }
    }

    #[inline(always)]
    fn half_open(&self, key: &FlowKey<A>) -> Option<MapRef<HalfOpenFlow<A>>> {
        let pending = flows::find::<A::HalfOpenFlows>(A::key_words(key));
        if pending.is_none() && flows::has_older_tables() {
            return A::MAPS.older_half_open.get_ptr(key).map(MapRef);
        }
        pending.map(|pending| MapRef(pending.cast_const()))
    }

    #[inline(always)]
    fn insert_half_open(&self, key: &FlowKey<A>, pending: &HalfOpenFlow<A>) -> Inserted {
        flows::insert::<A::HalfOpenFlows>(key, pending, |_| ())
    }

    #[inline(always)]
    fn update_half_open(&self, key: &FlowKey<A>, pending: &HalfOpenFlow<A>) {
        // If the entry does not exist, it was evicted, and the handshake is lost anyway.
        if let Some(found) = flows::find::<A::HalfOpenFlows>(A::key_words(key)) {
            // Another CPU may read half of the change. That does no harm: the change only matters
            // to packets that cannot arrive before the current packet has been forwarded.
            // SAFETY: the entry was found in this run of the program, so its memory is not freed.
            unsafe { found.write(*pending) };
        } else if flows::has_older_tables() {
            let _ = A::MAPS
                .older_half_open
                .insert(key, pending, u64::from(BPF_EXIST));
        }
    }

    #[inline(always)]
    fn set_answer(&self, entry: &MapRef<HalfOpenFlow<A>>, _: &FlowKey<A>, server_sequence: u32) {
        let progress = entry.progress.with(Progress::ANSWERED);
        let reply = entry.0.cast_mut();
        // SAFETY: the entry was found in this run of the program, so its memory is not freed. For
        // other CPUs, see `update_half_open`.
        unsafe {
            (&raw mut (*reply).server_sequence).write_volatile(server_sequence);
            (&raw mut (*reply).progress).write_volatile(progress);
        }
    }

    #[inline(always)]
    fn remove_half_open(&self, key: &FlowKey<A>) {
        flows::remove::<A::HalfOpenFlows>(key);
        if flows::has_older_tables() {
            let _ = A::MAPS.older_half_open.remove(key);
        }
    }

    #[inline(always)]
    fn is_new_key(&self, key: &FlowKey<A>, pair_key: Option<&FlowKey<A>>) -> bool {
        !flows::has_older_tables() && flows::may_exist(key, pair_key) == Some(false)
    }

    #[inline(always)]
    fn snat(&self, index: u32) -> Option<Snat<A>> {
        copy(A::MAPS.snats.get_ptr(index))
    }

    #[inline(always)]
    fn record(&self, key: &FlowKey<A>) -> Option<RecordRef> {
        A::MAPS.records.get_ptr_mut(key).map(RecordRef)
    }

    #[inline(always)]
    fn set_record(&self, key: &FlowKey<A>, record: &ConnectionRecord) {
        // If there is no room, the log entry has less data.
        let _ = A::MAPS.records.insert(key, record, u64::from(BPF_ANY));
    }

    #[inline(always)]
    fn remove_record(&self, key: &FlowKey<A>) {
        // No-op if it does not exist.
        let _ = A::MAPS.records.remove(key);
    }

    #[inline(always)]
    fn log_removed_connection(&self, key: &FlowKey<A>) {
        A::log_removed_connection(A::key_words(key));
    }
}

#[inline(always)]
pub fn inserted(result: Result<(), i32>) -> Inserted {
    match result {
        Ok(()) => Inserted::Yes,
        Err(EXISTS) => Inserted::Exists,
        // -E2BIG, -ENOMEM and -EBUSY: there is no room at the moment.
        Err(_) => Inserted::Full,
    }
}
