//! A wrapper for the tables that simulates another CPU: it interrupts the code under test once,
//! between two table accesses, or shows it maps that have changed.

use std::cell::{Cell, RefCell};

use lb_common::fake::FakeTables;
use lb_common::policy::choose::free_target;
use lb_common::policy::{connection_count, connection_log};
use lb_common::tables::flow::{Flow, FlowKey, HalfOpenFlow, TargetVersion};
use lb_common::tables::log::{ConnectionRecord, EndKind, EndedConnection, LogSampling};
use lb_common::tables::queue::WaitingUntil;
use lb_common::tables::service::{Listener, Rule, ServiceId, SourceKey};
use lb_common::tables::target::{Generation, Load, Snat, TargetId};
use lb_common::tables::timeouts::Timeouts;
use lb_common::tables::tried::TriedServers;
use lb_common::tables::{Affinity, Inserted, Selection, SharedSelection, SharedTables, Tables};
use lb_common::wire::addr::Ipv4;
use lb_common::wire::frame::Headers;
use lb_common::wire::ipv4::Ipv4Header;

/// The maps that [`Interrupted::view`] can replace.
#[derive(Clone, Copy)]
pub enum Map {
    Slots,
    Generations,
    Targets,
    Flows,
    HalfOpen,
}

impl Map {
    pub const COUNT: usize = Self::HalfOpen as usize + 1;
}

/// Tables that allow `steps_left` accesses, and call `interruption` before the next access.
pub struct Interrupted<'a> {
    pub tables: &'a FakeTables,
    pub steps_left: Cell<usize>,
    pub interruption: RefCell<Option<Box<dyn FnOnce() + 'a>>>,
    /// If set, the agent has reset the connections of this target: its slots appear empty, and its
    /// generation is one higher.
    pub reset_target: &'a Cell<Option<TargetId>>,
    /// If set, returns the tables for the next lookup in a map.
    pub view: Option<&'a dyn Fn(Map) -> &'a FakeTables>,
}

impl Interrupted<'_> {
    fn read(&self, map: Map) -> &FakeTables {
        let tables = self.step();
        self.view.map_or(tables, |view| view(map))
    }

    fn step(&self) -> &FakeTables {
        match self.steps_left.get().checked_sub(1) {
            Some(left) => self.steps_left.set(left),
            None => {
                let interruption = self.interruption.borrow_mut().take();
                if let Some(interrupt) = interruption {
                    interrupt();
                }
            }
        }
        self.tables
    }
}

impl SharedSelection for Interrupted<'_> {
    fn slot(&self, index: u32) -> TargetId {
        let id = self.read(Map::Slots).slot(index);
        if self.reset_target.get() == Some(id) {
            TargetId::NONE
        } else {
            id
        }
    }
    fn generation(&self, id: TargetId) -> Generation {
        let generation = self.read(Map::Generations).generation(id);
        Generation(generation.0 + u32::from(self.reset_target.get() == Some(id)))
    }
    fn load(&self, id: TargetId) -> Load {
        self.step().load(id)
    }
    fn add_connection(&self, id: TargetId) -> u32 {
        self.step().add_connection(id)
    }
    fn remove_connection(&self, id: TargetId) {
        self.step().remove_connection(id);
    }
    fn set_handshake_time(&self, id: TargetId, latency: u32) {
        self.step().set_handshake_time(id, latency);
    }
    fn service_connections(&self, id: ServiceId) -> u32 {
        self.step().service_connections(id)
    }
    fn waiting_until(&self, id: ServiceId) -> WaitingUntil {
        self.step().waiting_until(id)
    }
    fn add_service_connection(&self, id: ServiceId) -> u32 {
        self.step().add_service_connection(id)
    }
    fn remove_service_connection(&self, id: ServiceId) {
        self.step().remove_service_connection(id);
    }
    fn take_turn(&self, id: ServiceId) -> u32 {
        self.step().take_turn(id)
    }
    fn peek_turn(&self, id: ServiceId) -> u32 {
        self.step().peek_turn(id)
    }
    fn random(&self) -> u32 {
        self.step().random()
    }
    fn now_us(&self) -> u64 {
        self.step().now_us()
    }
    fn connections_max(&self) -> u32 {
        self.step().connections_max()
    }
}

impl SharedTables for Interrupted<'_> {
    type LogEntry = Box<EndedConnection>;

    fn has_short_path(&self) -> bool {
        self.tables.has_short_path
    }
    fn timeouts(&self) -> Timeouts {
        self.step().timeouts()
    }
    fn log_sampling(&self) -> LogSampling {
        self.step().log_sampling()
    }
    fn reserve_log_entry(&self, end: EndKind) -> Option<Box<EndedConnection>> {
        self.step().reserve_log_entry(end)
    }
    fn log(&self, entry: Box<EndedConnection>) {
        self.step().log(entry);
    }
}

impl Selection<Ipv4> for Interrupted<'_> {
    type ServiceEntry = <FakeTables as Selection<Ipv4>>::ServiceEntry;
    type TargetEntry = <FakeTables as Selection<Ipv4>>::TargetEntry;
    type SourceEntry = <FakeTables as Selection<Ipv4>>::SourceEntry;

    fn free_target(&self, index: u32, failed: &TriedServers) -> Option<TargetVersion> {
        free_target(self, index, failed)
    }
    fn service(&self, listener: &Listener<Ipv4>) -> Option<Self::ServiceEntry> {
        self.step().service(listener)
    }
    fn target(&self, id: TargetId) -> Option<Self::TargetEntry> {
        self.read(Map::Targets).target(id)
    }
    fn rule(&self, service: ServiceId, address: Ipv4) -> Option<Rule> {
        self.step().rule(service, address)
    }
    fn source_or_insert(&self, key: &SourceKey<Ipv4>) -> Option<Self::SourceEntry> {
        self.step().source_or_insert(key)
    }
    fn find_source(&self, key: &SourceKey<Ipv4>) -> Option<Self::SourceEntry> {
        self.step().find_source(key)
    }
    fn affinity(&self, key: &SourceKey<Ipv4>) -> Option<Affinity> {
        self.step().affinity(key)
    }
    fn set_affinity(&self, key: &SourceKey<Ipv4>, affinity: &Affinity) {
        self.step().set_affinity(key, affinity);
    }
}

impl Tables<Ipv4> for Interrupted<'_> {
    type FlowEntry = <FakeTables as Tables<Ipv4>>::FlowEntry;
    type HalfOpenEntry = <FakeTables as Tables<Ipv4>>::HalfOpenEntry;
    type RecordEntry = <FakeTables as Tables<Ipv4>>::RecordEntry;

    fn may_own_address(&self, address: Ipv4) -> bool {
        self.step().may_own_address(address)
    }
    fn may_own_destination(&self, headers: &Headers<Ipv4Header>) -> bool {
        self.step().may_own_destination(headers)
    }
    fn flow(&self, key: &FlowKey<Ipv4>) -> Option<Self::FlowEntry> {
        self.read(Map::Flows).flow(key)
    }
    fn mark_fin(&self, key: &FlowKey<Ipv4>, number: u32) -> bool {
        connection_count::mark_fin(self, key, number)
    }
    fn insert_flow(&self, key: &FlowKey<Ipv4>, flow: &Flow<Ipv4>, number: u32) -> Inserted {
        self.step().insert_flow(key, flow, number)
    }
    fn remove_flow(&self, key: &FlowKey<Ipv4>) {
        self.step().remove_flow(key);
    }
    fn half_open(&self, key: &FlowKey<Ipv4>) -> Option<Self::HalfOpenEntry> {
        self.read(Map::HalfOpen).half_open(key)
    }
    fn insert_half_open(&self, key: &FlowKey<Ipv4>, pending: &HalfOpenFlow<Ipv4>) -> Inserted {
        self.step().insert_half_open(key, pending)
    }
    fn update_half_open(&self, key: &FlowKey<Ipv4>, pending: &HalfOpenFlow<Ipv4>) {
        self.step().update_half_open(key, pending);
    }
    fn remove_half_open(&self, key: &FlowKey<Ipv4>) {
        self.step().remove_half_open(key);
    }
    fn snat(&self, index: u32) -> Option<Snat<Ipv4>> {
        self.step().snat(index)
    }
    fn record(&self, key: &FlowKey<Ipv4>) -> Option<Self::RecordEntry> {
        self.step().record(key)
    }
    fn set_record(&self, key: &FlowKey<Ipv4>, record: &ConnectionRecord) {
        self.step().set_record(key, record);
    }
    fn remove_record(&self, key: &FlowKey<Ipv4>) {
        self.step().remove_record(key);
    }
    fn log_removed_connection(&self, key: &FlowKey<Ipv4>) {
        connection_log::log_removed_connection(self, key);
    }
}
