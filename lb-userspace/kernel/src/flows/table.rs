//! Access to the connection table and the half-open table.

use std::io;
use std::path::Path;
use std::slice::Chunks;
use std::sync::Arc;

use aya::maps::{Array, Map, MapData};
use lb_common::tables::flow::{Flow, FlowKey, HalfOpenFlow, Tick};
use lb_common::tables::flow_buckets::TableValue;
use lb_common::tables::flow_table::{FlowTable as Table, ReadEntries};
use lb_common::tables::layout::{Pod, bytes_of};
use lb_common::tables::reap_list::{self, Candidate};
use lb_common::tables::target::{Generation, Target, TargetId};
use lb_common::tables::used_buckets::UsedBuckets;
use lb_common::wire::addr::{Address, Ipv4, Ipv6, Mac, Port};
use lb_engine::queue::Connection;

use super::cpu_meter::CpuMeter;
use super::old_flows::OldFlows;
use super::orphan_detector::OrphanDetector;
use crate::bpf_syscall::{MapWalk, run_program};
use crate::clock;
use crate::load::{ConnectionTables, Current, Datapath, OpenError};
use crate::tables::Family;

/// Number of flows that are read at a time.
pub(super) const SLICE: usize = 4096;

/// FLOWS and PENDING of both families, and the generations, which tell whether a flow is stale.
pub struct FlowMaps {
    pub(super) v4: FamilyFlows<Ipv4>,
    pub(super) v6: FamilyFlows<Ipv6>,
    pub(super) generations: Array<MapData, Generation>,
    pub(super) current: Current,
}

/// The maps of one family.
pub(super) struct FamilyFlows<A: Family> {
    flows: Arc<Table<A>>,
    /// Connections of an older release, which stay in the old table until they end.
    old_flows: Option<OldFlows<A>>,
    half_open: Arc<Table<A, HalfOpenFlow<A>>>,
    targets: Arc<Array<MapData, Target<A>>>,
    /// Capacity of FLOWS, in flows.
    pub(super) capacity: u64,
    /// The buckets of FLOWS that the last sweep has read.
    pub(super) used_buckets: UsedBuckets,
    /// Finds targets with orphaned reply flows.
    pub(super) orphan_detector: OrphanDetector,
    /// Has the program that removes connections. `None` in a process that only reads the tables.
    current: Option<Current>,
}

impl FlowMaps {
    /// Opens the tables of `datapath`.
    ///
    /// # Errors
    /// A map does not exist or has another type.
    pub fn open(datapath: &Datapath) -> Result<Self, OpenError> {
        Ok(Self {
            v4: FamilyFlows::open(datapath, datapath.v4.clone())?,
            v6: FamilyFlows::open(datapath, datapath.v6.clone())?,
            generations: datapath.reopen_typed_map("GENERATIONS")?,
            current: datapath.current(),
        })
    }
}

impl<A: Family> FamilyFlows<A> {
    /// Marks a connection as reset by an operator, which makes it stale. Does nothing if the
    /// connection is not in this table.
    pub(super) fn reset_connection(&mut self, connection: Connection) -> io::Result<()> {
        let Some(key) = forward_key(connection) else {
            return Ok(());
        };
        let Some(flow) = self.flow(&key)? else {
            return Ok(());
        };
        let reply_key = flow.pair_key(&key, self.targets().get(flow.target())?);
        self.reset([&key, &reply_key], Generation::OPERATOR_RESET, clock::now())
    }

    /// Returns the half-open flow with this `key`, if it exists.
    pub(super) fn half_open(&self, key: &FlowKey<A>) -> Option<HalfOpenFlow<A>> {
        self.half_open.get(key)
    }

    fn open(datapath: &Datapath, tables: ConnectionTables<A>) -> Result<Self, OpenError> {
        let ConnectionTables {
            flows,
            half_open,
            targets,
        } = tables;
        Ok(Self {
            capacity: flows.capacity().into(),
            flows,
            old_flows: OldFlows::open(datapath)?,
            used_buckets: UsedBuckets::default(),
            orphan_detector: OrphanDetector::default(),
            half_open,
            targets,
            current: Some(datapath.current()),
        })
    }

    /// Opens the tables in a directory of pins, for a process that has not loaded the programs. It
    /// cannot remove connections.
    pub(super) fn from_pins(pins: &Path) -> anyhow::Result<Self> {
        let map = |name| MapData::from_pin(pins.join(name));
        let flows: Table<A> = Table::open(&map(A::FLOW_LINES)?, &map(A::FLOW_CONTROL)?)?;
        Ok(Self {
            capacity: flows.capacity().into(),
            flows: Arc::new(flows),
            old_flows: None,
            used_buckets: UsedBuckets::default(),
            orphan_detector: OrphanDetector::default(),
            half_open: Table::open(&map(A::PEND_LINES)?, &map(A::PEND_CONTROL)?)?.into(),
            targets: Arc::new(Map::from_map_data(map(A::TARGETS)?)?.try_into()?),
            current: None,
        })
    }

    /// Returns the ID of FLOWS, which changes if the table is recreated.
    pub(super) fn table_id(&self) -> u32 {
        self.flows.id()
    }

    /// Appends the entries of up to `count` buckets of FLOWS, from `first` on, to `entries`.
    /// Returns false if there are no such buckets.
    pub(super) fn read(
        &self,
        first: u32,
        count: u32,
        entries: &mut Vec<(FlowKey<A>, Flow<A>)>,
    ) -> bool {
        <A as ReadEntries<Flow<A>>>::read(&self.flows, first, count, entries)
    }

    /// Iterates over FLOWS.
    pub(super) fn walk(&self) -> FlowWalk<'_, A, Flow<A>> {
        self.walk_in_slices(SLICE as u32)
    }

    /// Like [`Self::walk`], but skips the free buckets if nearly all are free. `used` is the result
    /// of the last call. There must be only one such value for the table.
    pub(super) fn walk_used<'a>(&'a self, used: &'a mut UsedBuckets) -> FlowWalk<'a, A, Flow<A>> {
        FlowWalk {
            only: used.refresh(&*self.flows).map(|used| used.chunks(SLICE)),
            ..self.walk()
        }
    }

    /// Iterates over FLOWS in slices of this number of buckets.
    pub(super) fn walk_in_slices(&self, slice: u32) -> FlowWalk<'_, A, Flow<A>> {
        FlowWalk {
            table: &self.flows,
            next: 0,
            slice,
            only: None,
            old_flows: self.old_flows.as_ref().map(OldFlows::walk),
            entries: Vec::new(),
        }
    }

    /// Iterates over PENDING.
    pub(super) fn walk_half_open(&self) -> FlowWalk<'_, A, HalfOpenFlow<A>> {
        FlowWalk {
            table: &self.half_open,
            next: 0,
            slice: SLICE as u32,
            only: None,
            old_flows: None,
            entries: Vec::new(),
        }
    }

    /// Returns a cache for looking up the targets of flows. It is never refreshed, so use it for
    /// only one iteration over the table.
    pub(super) fn targets(&self) -> TargetCache<'_, Target<A>> {
        TargetCache::of(&self.targets)
    }

    /// Returns the flow with this `key`, if it exists.
    pub(super) fn flow(&self, key: &FlowKey<A>) -> io::Result<Option<Flow<A>>> {
        match (self.flows.get(key), &self.old_flows) {
            (None, Some(old_flows)) => old_flows.get(key),
            (found, _) => Ok(found),
        }
    }

    /// Returns the last acknowledgment number of the flow with this `key`, if it is known.
    pub(super) fn acknowledgment(&self, key: &FlowKey<A>) -> Option<u32> {
        self.flows.acknowledgment(key)
    }

    /// Returns true once after a segment has put the connection in doubt. `key` is the key of its
    /// forward flow.
    pub(super) fn take_doubt(&self, key: &FlowKey<A>) -> bool {
        self.flows.take_doubt(key)
    }

    /// Changes where packets of this reply flow are sent, if the flow still exists.
    pub(super) fn set_next_hop(
        &mut self,
        key: &FlowKey<A>,
        (nic, mac): (u32, Mac),
    ) -> io::Result<()> {
        self.flows.set_next_hop(key, nic, mac);
        if let Some(old_flows) = &mut self.old_flows
            && let Some(mut flow) = old_flows.get(key)?
        {
            (flow.hop.ifindex, flow.hop.destination) = (nic, mac);
            old_flows.replace(key, &flow)?;
        }
        Ok(())
    }

    /// Makes a connection stale if it is still idle in both directions, so that both ends are
    /// reset. `reply_key` is the key of its reply flow. Returns false if it is not idle.
    pub(super) fn expire_idle(
        &mut self,
        candidate: &Candidate<A>,
        reply_key: &FlowKey<A>,
        now: Tick,
    ) -> io::Result<bool> {
        let keys = [&candidate.key, reply_key];
        for key in keys {
            let flow = self.flow(key)?;
            if flow.is_some_and(|flow| flow.last_seen.is_after(candidate.idle_since)) {
                return Ok(false);
            }
        }
        self.reset(keys, Generation::EXPIRED, now)?;
        Ok(true)
    }

    /// Makes a connection stale, so that the next sweep resets both ends. `keys` are the keys of
    /// its flows.
    pub(super) fn reset(
        &mut self,
        keys: [&FlowKey<A>; 2],
        cause: Generation,
        now: Tick,
    ) -> io::Result<()> {
        for key in keys {
            self.flows.reset(key, cause, now);
            if let Some(old_flows) = &mut self.old_flows
                && let Some(mut flow) = old_flows.get(key)?
            {
                (flow.last_seen, flow.generation) = (now, cause);
                old_flows.replace(key, &flow)?;
            }
        }
        Ok(())
    }

    /// Stores `new` as the generation of those flows under `keys` that have the generation `old`.
    pub(super) fn replace_generation(&self, keys: &[FlowKey<A>], old: Generation, new: Generation) {
        for key in keys {
            self.flows.replace_generation(key, old, new);
        }
    }

    /// Makes the flows under `keys` stale, before their ends get a FIN.
    pub(super) fn mark_closed_quietly(&self, keys: &[FlowKey<A>]) {
        for key in keys {
            self.flows
                .reset(key, Generation::CLOSED_QUIETLY, clock::now());
        }
    }

    /// Removes the `candidates` that are idle in both directions. Candidates may also be half-open
    /// connections. Returns how many were removed.
    ///
    /// The kernel program removes the entries, because it cannot be killed. If this process were
    /// killed while it removes an entry, a part of the table would stay locked.
    pub(super) fn remove_idle(
        &self,
        candidates: &[Candidate<A>],
        meter: &mut CpuMeter,
    ) -> io::Result<u64> {
        let instance = self.current.as_ref().map(Current::get);
        // There is no program for a family that has never been used.
        let Some(reaper) = instance
            .as_ref()
            .and_then(|loaded| loaded.program(A::REAPER))
        else {
            return Ok(0);
        };
        let mut removed = 0;
        for candidates in candidates.chunks(reap_list::CANDIDATES_MAX) {
            let input: Vec<u8> = candidates.iter().flat_map(bytes_of).copied().collect();
            removed += u64::from(run_program(reaper, &input)?);
            meter.end_slice();
        }
        Ok(removed)
    }
}

/// Returns the key of the client's packets. Returns `None` if the connection belongs to the other
/// address family.
pub(super) fn forward_key<A: Family>(
    Connection { client, service }: Connection,
) -> Option<FlowKey<A>> {
    Some(FlowKey {
        source: A::from_ip(client.ip())?,
        destination: A::from_ip(service.ip())?,
        source_port: Port::new(client.port()),
        destination_port: Port::new(service.port()),
    })
}

/// A flow or a half-open connection with its key.
type Entry<A, V> = (FlowKey<A>, V);

/// Iterates over FLOWS or PENDING in slices.
pub(super) struct FlowWalk<'a, A: Family, V> {
    table: &'a Table<A, V>,
    /// Index of the next bucket.
    next: u32,
    /// Number of buckets in a slice.
    slice: u32,
    /// The remaining slices, if not all buckets are read.
    only: Option<Chunks<'a, u32>>,
    old_flows: Option<MapWalk<'a, FlowKey<A>, V>>,
    entries: Vec<Entry<A, V>>,
}

impl<A: Family + ReadEntries<V>, V: TableValue + Pod> FlowWalk<'_, A, V> {
    /// Returns the next slice, or `None` at the end.
    pub(super) fn next_slice(&mut self) -> io::Result<Option<&[Entry<A, V>]>> {
        self.entries.clear();
        if let Some(indexes) = self.only.as_mut().and_then(Iterator::next) {
            let entries = indexes
                .iter()
                .filter_map(|&index| self.table.entry_at(index));
            self.entries.extend(entries);
        } else if self.only.is_none()
            && <A as ReadEntries<V>>::read(self.table, self.next, self.slice, &mut self.entries)
        {
            self.next += self.slice;
        } else if let Some(old_flows) = &mut self.old_flows
            && let Some(flows) = old_flows.next_entries()?
        {
            self.entries.extend(flows.map(|(key, flow)| (*key, *flow)));
        } else {
            return Ok(None);
        }
        Ok(Some(&self.entries))
    }
}

/// Reads entries of an array by target ID, and caches them.
pub(super) struct TargetCache<'a, T: aya::Pod> {
    table: &'a Array<MapData, T>,
    known: Vec<Option<T>>,
}

impl<'a, T: aya::Pod> TargetCache<'a, T> {
    /// Reads the entries from `table`.
    pub(super) const fn of(table: &'a Array<MapData, T>) -> Self {
        let known = Vec::new();
        Self { table, known }
    }

    /// Returns the entry of a target.
    pub(super) fn get(&mut self, id: TargetId) -> io::Result<&T> {
        // The agent always uses the lowest free IDs, so the vector stays short.
        let index = id.0 as usize;
        if index >= self.known.len() {
            self.known.resize(index + 1, None);
        }
        let cached = &mut self.known[index];
        if cached.is_none() {
            *cached = Some(self.table.get(&id.0, 0).map_err(io::Error::other)?);
        }
        cached
            .as_ref()
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

/// The generations of targets, for one iteration over the table.
pub(super) type Generations<'a> = TargetCache<'a, Generation>;

impl Generations<'_> {
    /// Returns true if the connections of the flow's target were reset after the flow was opened.
    ///
    /// May also return true for a new flow: the generation is read and cached, then the target's
    /// connections are reset, and then the flow is opened with the new generation. This is
    /// harmless, because such a flow is too young to be removed.
    pub(super) fn is_stale<A: Address>(&mut self, flow: &Flow<A>) -> io::Result<bool> {
        Ok(*self.get(flow.target())? != flow.generation)
    }
}
