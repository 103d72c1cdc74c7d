//! The dry run for `lb trace`: the policy processes a SYN as usual, but the tables are only read.
//!
//! If the policy wants to remove an entry, the dry run only remembers its key, so that later
//! lookups treat the entry as removed. These entries belong to the client's previous connection
//! from the same port, or to a closed connection that loses its source port to the new connection.

use core::cell::Cell;

use crate::base::reason::Reason;
use crate::datapath::parse;
use crate::packet::Packet;
use crate::policy::choose::free_target;
use crate::policy::context::PacketContext;
use crate::tables::flow::{Flow, HalfOpenFlow, Progress, TargetVersion, Tick};
use crate::tables::limit::{Affinity, SourceState};
use crate::tables::log::{ConnectionRecord, EndKind, EndedConnection, LogSampling};
use crate::tables::peers::Tag;
use crate::tables::queue::{ReservedIndex, WaitingUntil};
use crate::tables::service::{Listener, Rule, Service, ServiceId, SourceKey};
use crate::tables::siblings::Siblings;
use crate::tables::target::{Generation, Hop, Load, Snat, TargetId};
use crate::tables::timeouts::Timeouts;
use crate::tables::trace::{REMOVED_MAX, Trace};
use crate::tables::tried::TriedServers;
use crate::tables::verdict::Verdict;
use crate::tables::{
    FlowEntry, Inserted, Selection, SharedSelection, SharedTables, SourceEntry, Tables,
};
use crate::wire::addr::{Address, Mac};
use crate::wire::frame::Headers;
use crate::wire::key::FlowKey;

/// Parses the SYN in `packet` into its context. Returns false if the packet already has a
/// verdict, and true if [`steer`](crate::policy::steer::steer) must decide.
#[inline(always)]
pub fn parse_syn<A: Address, P: Packet, T: Tables<A>>(
    packet: &mut P,
    tables: &T,
    context: &mut PacketContext<A>,
    now: Tick,
) -> bool {
    if !parse(packet, context, now) {
        return false;
    }
    let headers = packet.headers::<A>();
    let is_ours = headers.is_some_and(|(_, headers)| tables.may_own_destination(headers));
    if !is_ours {
        context.verdict = Verdict::without_service(Reason::NotOurs);
    }
    is_ours
}

/// Stores the verdict on the SYN in the trace.
#[inline(always)]
pub fn store_result<A: Address>(trace: &mut Trace<A>, context: &PacketContext<A>) {
    let verdict = &context.verdict;
    trace.target = verdict.target;
    // For a connection that would wait in the queue, store why it cannot be admitted now. The agent
    // can tell from the service's options that it would wait.
    trace.reason = match verdict.reason {
        Reason::Queued => verdict.refusal,
        reason => reason,
    } as u8;
    trace.mode = verdict.mode as u8;
    trace.silent = u8::from(verdict.silent);
    if verdict.reason.is_forwarded() {
        trace.rewrite = context.rewrite.to;
        trace.hop = context.rewrite.hop;
    }
}

/// Tables that read from `T` and change nothing. What the policy reads and wants to change is
/// stored in a [`Trace`].
#[derive(Debug)]
pub struct DryTables<'a, A: Copy, T> {
    tables: &'a T,
    source: &'a Cell<SourceState>,
    checked_at_us: &'a Cell<u64>,
    service: &'a Cell<Service>,
    connections: &'a Cell<u32>,
    service_connections: &'a Cell<u32>,
    rule: &'a Cell<u32>,
    drawn_targets: &'a Cell<[TargetId; 2]>,
    slots_read: &'a Cell<u32>,
    slot: &'a Cell<u32>,
    ended_target: &'a Cell<TargetId>,
    ended_service: &'a Cell<u32>,
    removed_flows: RemovedKeys<'a, A>,
    removed_half_open: RemovedKeys<'a, A>,
    reserved_key: &'a Cell<FlowKey<A>>,
}

impl<'a, A: Address, T> DryTables<'a, A, T> {
    /// Creates the tables. Results are stored in `trace`.
    #[inline(always)]
    pub fn new(tables: &'a T, trace: &'a mut Trace<A>) -> Self {
        Self {
            tables,
            source: Cell::from_mut(&mut trace.source),
            checked_at_us: Cell::from_mut(&mut trace.checked_at_us),
            service: Cell::from_mut(&mut trace.service),
            connections: Cell::from_mut(&mut trace.connections),
            service_connections: Cell::from_mut(&mut trace.service_connections),
            rule: Cell::from_mut(&mut trace.rule),
            drawn_targets: Cell::from_mut(&mut trace.drawn_targets),
            slots_read: Cell::from_mut(&mut trace.slots_read),
            slot: Cell::from_mut(&mut trace.slot),
            ended_target: Cell::from_mut(&mut trace.ended_target),
            ended_service: Cell::from_mut(&mut trace.ended_service),
            removed_flows: RemovedKeys(Cell::from_mut(&mut trace.removed_flows)),
            removed_half_open: RemovedKeys(Cell::from_mut(&mut trace.removed_half_open)),
            reserved_key: Cell::from_mut(&mut trace.reserved_key),
        }
    }

    /// Returns true if the SYN would end an earlier connection of the client. The connection counts
    /// that the policy reads afterwards are then reduced by one. A connection that only loses its
    /// source port needs no such correction, because the policy reads no count after it has
    /// reclaimed a port.
    #[inline(always)]
    fn has_ended_connection(&self) -> bool {
        self.ended_target.get() != TargetId::NONE
    }
}

/// Keys that would have been removed from a table. An unused element is all zeros, which is never
/// the key of a connection.
#[derive(Debug)]
struct RemovedKeys<'a, A: Copy>(&'a Cell<[FlowKey<A>; REMOVED_MAX]>);

impl<A: Address> RemovedKeys<'_, A> {
    #[inline(always)]
    fn contains(&self, key: &FlowKey<A>) -> bool {
        let cells = self.0.as_array_of_cells();
        cells.iter().any(|cell| cell.get() == *key)
    }

    #[inline(always)]
    fn add(&self, key: &FlowKey<A>) {
        for cell in self.0.as_array_of_cells() {
            if cell.get() == FlowKey::default() {
                cell.set(*key);
                return;
            }
        }
    }
}

/// An entry of FLOWS that ignores all changes.
#[derive(Debug)]
pub struct DryFlow<E>(E);

impl<A: Address, E: FlowEntry<A>> FlowEntry<A> for DryFlow<E> {
    #[inline(always)]
    fn get(&self) -> Flow<A> {
        self.0.get()
    }

    #[inline(always)]
    fn touch(&self, _: Tick) {}

    #[inline(always)]
    fn set_client_hop(&self, _: Hop) {}

    #[inline(always)]
    fn add_progress(&self, _: Progress) -> Progress {
        self.0.get().progress()
    }
}

/// An entry of SOURCES that ignores all changes.
#[derive(Debug)]
pub struct DrySource(SourceState);

impl SourceEntry for DrySource {
    #[inline(always)]
    fn get(&self) -> SourceState {
        self.0
    }

    #[inline(always)]
    fn set_next_due(&self, _: u64) {}

    #[inline(always)]
    fn add_connection(&self) -> u32 {
        self.0.connections
    }

    #[inline(always)]
    fn remove_connection(&self) {}
}

/// The dry run does not write to the connection log.
impl<A: Address, T: Selection<A>> SharedSelection for DryTables<'_, A, T> {
    #[inline(always)]
    fn siblings(&self, index: ReservedIndex) -> Siblings {
        self.tables.siblings(index)
    }

    #[inline(always)]
    fn sibling_connections(&self, index: ReservedIndex) -> u32 {
        self.tables.sibling_connections(index)
    }

    #[inline(always)]
    fn slot(&self, index: u32) -> TargetId {
        let id = self.tables.slot(index);
        let read_count = self.slots_read.get();
        if let Some(drawn_target) = self
            .drawn_targets
            .as_array_of_cells()
            .get(read_count as usize)
        {
            drawn_target.set(id);
        }
        self.slots_read.set(read_count.wrapping_add(1));
        self.slot.set(index);
        id
    }

    #[inline(always)]
    fn packed_word(&self, index: u32) -> u32 {
        self.tables.packed_word(index)
    }

    #[inline(always)]
    fn generation(&self, id: TargetId) -> Generation {
        self.tables.generation(id)
    }

    #[inline(always)]
    fn load(&self, id: TargetId) -> Load {
        let mut load = self.tables.load(id);
        if self.has_ended_connection() && (id == TargetId::NONE || id == self.ended_target.get()) {
            load.connections = load.connections.wrapping_sub(1);
        }
        if id == TargetId::NONE {
            self.connections.set(load.connections);
            // The policy checks the total connection limit once, before it selects a server. If it
            // has read slots before this point, it was only checking whether a retry is possible,
            // so remove those slots from the trace.
            self.slots_read.set(0);
            self.drawn_targets.set([TargetId::NONE; 2]);
            self.slot.set(0);
        }
        load
    }

    #[inline(always)]
    fn add_connection(&self, id: TargetId) -> u32 {
        self.load(id).connections
    }

    #[inline(always)]
    fn remove_connection(&self, id: TargetId) {
        if id != TargetId::NONE {
            self.ended_target.set(id);
        }
    }

    #[inline(always)]
    fn set_handshake_time(&self, _: TargetId, _: u32) {}

    #[inline(always)]
    fn service_connections(&self, id: ServiceId) -> u32 {
        let mut count = self.tables.service_connections(id);
        if self.has_ended_connection() && u32::from(id.0) == self.ended_service.get() {
            count = count.wrapping_sub(1);
        }
        self.service_connections.set(count);
        count
    }

    #[inline(always)]
    fn waiting_until(&self, id: ServiceId) -> WaitingUntil {
        self.tables.waiting_until(id)
    }

    #[inline(always)]
    fn add_service_connection(&self, id: ServiceId) -> u32 {
        self.service_connections(id)
    }

    #[inline(always)]
    fn remove_service_connection(&self, id: ServiceId) {
        self.ended_service.set(u32::from(id.0));
    }

    #[inline(always)]
    fn take_turn(&self, id: ServiceId) -> u32 {
        self.tables.peek_turn(id)
    }

    #[inline(always)]
    fn peek_turn(&self, id: ServiceId) -> u32 {
        self.tables.peek_turn(id)
    }

    #[inline(always)]
    fn random(&self) -> u32 {
        self.tables.random()
    }

    #[inline(always)]
    fn now_us(&self) -> u64 {
        let now = self.tables.now_us();
        self.checked_at_us.set(now);
        now
    }

    #[inline(always)]
    fn connections_max(&self) -> u32 {
        self.tables.connections_max()
    }

    #[inline(always)]
    fn total_limit_reason(&self) -> Reason {
        self.tables.total_limit_reason()
    }
}

impl<A: Address, T: Tables<A>> SharedTables for DryTables<'_, A, T> {
    type LogEntry = &'static mut EndedConnection;

    #[inline(always)]
    fn has_peers(&self) -> bool {
        self.tables.has_peers()
    }

    #[inline(always)]
    fn is_peer_mac(&self, mac: Mac) -> bool {
        self.tables.is_peer_mac(mac)
    }

    #[inline(always)]
    fn delivery(&self, id: TargetId) -> Tag {
        self.tables.delivery(id)
    }

    #[inline(always)]
    fn timeouts(&self) -> Timeouts {
        self.tables.timeouts()
    }

    #[inline(always)]
    fn log_sampling(&self) -> LogSampling {
        LogSampling::OFF
    }

    #[inline(always)]
    fn reserve_log_entry(&self, _: EndKind) -> Option<Self::LogEntry> {
        None
    }

    #[inline(always)]
    fn log(&self, _: Self::LogEntry) {}
}

impl<A: Address, T: Selection<A>> Selection<A> for DryTables<'_, A, T> {
    type ServiceEntry = T::ServiceEntry;
    type TargetEntry = T::TargetEntry;
    type SourceEntry = DrySource;

    #[inline(always)]
    fn service(&self, listener: &Listener<A>) -> Option<Self::ServiceEntry> {
        let found = self.tables.service(listener)?;
        self.service.set(*found);
        Some(found)
    }

    #[inline(always)]
    fn target(&self, id: TargetId) -> Option<Self::TargetEntry> {
        self.tables.target(id)
    }

    #[inline(always)]
    fn free_target(&self, index: u32, tried: &TriedServers) -> Option<TargetVersion> {
        free_target(self, index, tried)
    }

    #[inline(always)]
    fn rule(&self, service: ServiceId, address: A) -> Option<Rule> {
        let rule = self.tables.rule(service, address)?;
        self.rule.set(rule.0);
        Some(rule)
    }

    #[inline(always)]
    fn source_or_insert(&self, key: &SourceKey<A>) -> Option<DrySource> {
        let found = self.find_source(key);
        let found = found.unwrap_or(DrySource(SourceState::default()));
        self.source.set(found.0);
        Some(found)
    }

    #[inline(always)]
    fn sibling_source_connections(&self, client: A, service: ServiceId) -> u32 {
        self.tables.sibling_source_connections(client, service)
    }

    #[inline(always)]
    fn find_source(&self, key: &SourceKey<A>) -> Option<DrySource> {
        let mut state = self.tables.find_source(key)?.get();
        if self.has_ended_connection() {
            state.connections = state.connections.saturating_sub(1);
        }
        Some(DrySource(state))
    }

    #[inline(always)]
    fn affinity(&self, key: &SourceKey<A>) -> Option<Affinity> {
        self.tables.affinity(key)
    }

    #[inline(always)]
    fn set_affinity(&self, _: &SourceKey<A>, _: &Affinity) {}
}

impl<A: Address, T: Tables<A>> Tables<A> for DryTables<'_, A, T> {
    const IS_DRY_RUN: bool = true;

    type FlowEntry = DryFlow<T::FlowEntry>;
    type HalfOpenEntry = T::HalfOpenEntry;
    type RecordEntry = T::RecordEntry;

    #[inline(always)]
    fn may_own_address(&self, address: A) -> bool {
        self.tables.may_own_address(address)
    }

    #[inline(always)]
    fn may_own_destination(&self, headers: &Headers<A::Header>) -> bool {
        self.tables.may_own_destination(headers)
    }

    #[inline(always)]
    fn flow(&self, key: &FlowKey<A>) -> Option<Self::FlowEntry> {
        if self.removed_flows.contains(key) {
            return None;
        }
        self.tables.flow(key).map(DryFlow)
    }

    #[inline(always)]
    fn exceeded_shared_limit(
        &self,
        _: &FlowKey<A>,
        _: TargetId,
        _: Option<&Service>,
    ) -> Option<Reason> {
        // Only a connection that was counted can exceed a limit.
        None
    }

    #[inline(always)]
    fn mark_fin(&self, _: &FlowKey<A>, _: u32) -> bool {
        false
    }

    #[inline(always)]
    fn insert_flow(&self, key: &FlowKey<A>, _: &Flow<A>, _: u32) -> Inserted {
        match self.flow(key) {
            Some(_) => Inserted::Exists,
            None => Inserted::Yes,
        }
    }

    #[inline(always)]
    fn remove_flow(&self, key: &FlowKey<A>) {
        if self.flow(key).is_some() {
            self.removed_flows.add(key);
        }
    }

    #[inline(always)]
    fn half_open(&self, key: &FlowKey<A>) -> Option<Self::HalfOpenEntry> {
        if self.removed_half_open.contains(key) {
            return None;
        }
        self.tables.half_open(key)
    }

    #[inline(always)]
    fn insert_half_open(&self, key: &FlowKey<A>, _: &HalfOpenFlow<A>) -> Inserted {
        if self.reserved_key.get() == *key || self.half_open(key).is_some() {
            return Inserted::Exists;
        }
        self.reserved_key.set(*key);
        Inserted::Yes
    }

    #[inline(always)]
    fn update_half_open(&self, _: &FlowKey<A>, _: &HalfOpenFlow<A>) {}

    #[inline(always)]
    fn remove_half_open(&self, key: &FlowKey<A>) {
        if self.reserved_key.get() == *key {
            self.reserved_key.set(FlowKey::default());
        } else if self.half_open(key).is_some() {
            self.removed_half_open.add(key);
        }
    }

    #[inline(always)]
    fn snat(&self, index: u32) -> Option<Snat<A>> {
        self.tables.snat(index)
    }

    #[inline(always)]
    fn record(&self, _: &FlowKey<A>) -> Option<Self::RecordEntry> {
        None
    }

    #[inline(always)]
    fn set_record(&self, _: &FlowKey<A>, _: &ConnectionRecord) {}

    #[inline(always)]
    fn remove_record(&self, _: &FlowKey<A>) {}

    #[inline(always)]
    fn log_removed_connection(&self, _: &FlowKey<A>) {}
}
