//! Writes a [`TableState`] to the maps of the kernel program, and reads the connections back.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail, ensure};
use aya::maps::lpm_trie::{Key as PrefixKey, LpmTrie};
use aya::maps::{Array, HashMap, Map, MapData, MapError};
use aya::programs::{TestRun as _, TestRunOptions, Xdp};
use aya::{Ebpf, Pod};
use lb_common::tables::clock::Clock;
use lb_common::tables::filter::AddressFilter;
use lb_common::tables::flow::{FlowKey, HalfOpenFlow, Tick};
use lb_common::tables::flow_buckets::TableValue;
use lb_common::tables::flow_table::FlowTable;
use lb_common::tables::layout::bytes_of;
use lb_common::tables::limit::SourceState;
use lb_common::tables::log::{ConnectionRecord, LogSampling};
use lb_common::tables::service::{Listener, Prefix, Rule, Service, ServiceId, SourceKey};
use lb_common::tables::target::{Generation, Load, Snat, Target, TargetId};
use lb_common::tables::variables::{LOGGED, TIMEOUTS, Variables};
use lb_common::tables::{Affinity, Inserted};
use lb_common::wire::addr::{Address, Ipv4, Ipv6};
use lb_common::wire::fragment::FragmentKey;

use super::connections::{Connections, Entry};
use super::table_state::{TableState, acknowledgment};

/// An address family with its own maps in the kernel program.
pub trait HasMaps: Address {
    /// Name of the program that predicts the verdict for a connection.
    const TRACER: &'static str;
    /// Name of the map that holds the result of [`Self::TRACER`].
    const TRACES: &'static str;

    /// The maps of this family.
    fn maps(maps: &mut Maps) -> &mut dyn FamilyMaps<Self>;
}

/// The maps of one family.
pub trait FamilyMaps<A: Address> {
    /// Clears all maps. In the array TARGETS, clears only the entries with the IDs in `targets`.
    ///
    /// # Errors
    /// A map cannot be changed.
    fn clear_table(&mut self, targets: &BTreeSet<TargetId>) -> Result<()>;

    /// Writes `state` to empty maps.
    ///
    /// # Errors
    /// A map rejects an entry.
    fn fill(&mut self, state: &TableState<A>) -> Result<()>;

    /// Clears PENDING.
    ///
    /// # Errors
    /// The map cannot be changed.
    fn clear_handshakes(&mut self) -> Result<()>;

    /// Clears FLOWS.
    ///
    /// # Errors
    /// The map cannot be changed.
    fn clear_flows(&mut self) -> Result<()>;

    /// Returns the content of FLOWS, PENDING, SOURCES and AFFINITIES.
    ///
    /// # Errors
    /// A map cannot be read.
    fn connections(&self) -> Result<Connections<A>>;

    /// Returns the content of FLOWS. If programs are running, entries that are added or removed at
    /// the same time may be missing or duplicated.
    ///
    /// # Errors
    /// The map cannot be read.
    fn flows(&self) -> Result<Vec<Entry<A>>>;

    /// Returns when the last packet of the flow with this key arrived.
    ///
    /// # Errors
    /// The flow does not exist.
    fn last_seen(&self, key: &FlowKey<A>) -> Result<Tick>;
}

macro_rules! family_maps {
    ($maps:ident, $field:ident, $address:ty, $suffix:literal, $tracer:literal) => {
        struct $maps {
            flows: FlowTable<$address>,
            pending: FlowTable<$address, HalfOpenFlow<$address>>,
            services: HashMap<MapData, Listener<$address>, Service>,
            targets: Array<MapData, Target<$address>>,
            snats: Array<MapData, Snat<$address>>,
            prefixes: LpmTrie<MapData, Prefix<$address>, Rule>,
            sources: HashMap<MapData, SourceKey<$address>, SourceState>,
            affinities: HashMap<MapData, SourceKey<$address>, Affinity>,
            records: HashMap<MapData, FlowKey<$address>, ConnectionRecord>,
        }

        impl $maps {
            fn take(ebpf: &mut Ebpf) -> Result<Self> {
                Ok(Self {
                    flows: take_table(ebpf, "FLOW", $suffix)?,
                    pending: take_table(ebpf, "PEND", $suffix)?,
                    services: take_map(ebpf, concat!("SERVICES_", $suffix))?,
                    targets: take_map(ebpf, concat!("TARGETS_", $suffix))?,
                    snats: take_map(ebpf, concat!("SNATS_", $suffix))?,
                    prefixes: take_map(ebpf, concat!("PREFIXES_", $suffix))?,
                    sources: take_map(ebpf, concat!("SOURCES_", $suffix))?,
                    affinities: take_map(ebpf, concat!("AFFINITIES_", $suffix))?,
                    records: take_map(ebpf, concat!("RECORDS_", $suffix))?,
                })
            }
        }

        impl FamilyMaps<$address> for $maps {
            fn clear_table(&mut self, targets: &BTreeSet<TargetId>) -> Result<()> {
                for id in targets {
                    self.targets.set(id.0, &Target::default(), 0)?;
                }
                for key in keys(self.prefixes.keys())? {
                    self.prefixes.remove(&key)?;
                }
                clear_table(&self.flows)?;
                clear_table(&self.pending)?;
                clear_map(&mut self.services)?;
                clear_map(&mut self.sources)?;
                clear_map(&mut self.affinities)?;
                clear_map(&mut self.records)
            }

            fn fill(&mut self, state: &TableState<$address>) -> Result<()> {
                let connections = &state.connections;
                for (id, target) in &state.targets {
                    self.targets.set(id.0, target, 0)?;
                }
                for (index, snat) in (0..).zip(&state.snats) {
                    self.snats.set(index, snat, 0)?;
                }
                for ((service, address), rule) in &state.rules {
                    let prefix = Prefix::new(*service, *address);
                    let key = PrefixKey::new(Prefix::<$address>::HOST_BITS, prefix);
                    self.prefixes.insert(&key, rule, 0)?;
                }
                fill_map(&mut self.services, &state.services)?;
                fill_table(&self.flows, &connections.flows)?;
                for (key, flow) in &connections.flows {
                    self.flows.set_acknowledgment(key, acknowledgment(flow));
                }
                fill_table(&self.pending, &connections.pending)?;
                fill_map(&mut self.sources, &connections.sources)?;
                fill_map(&mut self.affinities, &connections.affinities)
            }

            fn clear_handshakes(&mut self) -> Result<()> {
                clear_table(&self.pending)
            }

            fn clear_flows(&mut self) -> Result<()> {
                clear_table(&self.flows)
            }

            fn connections(&self) -> Result<Connections<$address>> {
                Ok(Connections {
                    flows: self.flows.iter().collect(),
                    pending: self.pending.iter().collect(),
                    sources: self.sources.iter().collect::<Result<_, _>>()?,
                    affinities: self.affinities.iter().collect::<Result<_, _>>()?,
                    ..Connections::default()
                })
            }

            fn flows(&self) -> Result<Vec<Entry<$address>>> {
                Ok(self.flows.iter().collect())
            }

            fn last_seen(&self, key: &FlowKey<$address>) -> Result<Tick> {
                let flow = self.flows.get(key).context("the flow does not exist")?;
                Ok(flow.last_seen)
            }
        }

        impl HasMaps for $address {
            const TRACER: &'static str = $tracer;
            const TRACES: &'static str = concat!("TRACES_", $suffix);

            fn maps(maps: &mut Maps) -> &mut dyn FamilyMaps<Self> {
                &mut maps.$field
            }
        }
    };
}

family_maps!(Ipv4Maps, ipv4, Ipv4, "V4", "lb_trace_v4");
family_maps!(Ipv6Maps, ipv6, Ipv6, "V6", "lb_trace_v6");

/// All maps that are used to forward packets.
pub struct Maps {
    ipv4: Ipv4Maps,
    ipv6: Ipv6Maps,
    addresses: Array<MapData, AddressFilter>,
    /// Content of ADDRESSES.
    filter: AddressFilter,
    slots: Array<MapData, TargetId>,
    generations: Array<MapData, Generation>,
    load: Array<MapData, Load>,
    service_load: Array<MapData, u32>,
    turns: Array<MapData, u32>,
    fragments: HashMap<MapData, FragmentKey<Ipv6>, [u16; 2]>,
    /// VARIABLES.
    pub variables: Variables,
    /// Array entries that are in use.
    used: UsedEntries,
}

#[derive(Default)]
struct UsedEntries {
    slots: BTreeSet<u32>,
    targets: BTreeSet<TargetId>,
    services: BTreeSet<ServiceId>,
}

impl Maps {
    /// Takes the maps of a loaded object, and sets the clock of the kernel program.
    ///
    /// # Errors
    /// A map does not exist or has another type.
    pub fn take_all(ebpf: &mut Ebpf) -> Result<Self> {
        // The clock program must be loaded before its maps are taken, but it must not run until the
        // connection tables are initialized.
        clock_program(ebpf)?.load()?;
        let (ipv4, ipv6) = (Ipv4Maps::take(ebpf)?, Ipv6Maps::take(ebpf)?);
        set_clock(clock_program(ebpf)?)?;
        Ok(Self {
            ipv4,
            ipv6,
            addresses: take_map(ebpf, "ADDRESSES")?,
            filter: AddressFilter::EMPTY,
            slots: take_map(ebpf, "SLOTS")?,
            generations: take_map(ebpf, "GENERATIONS")?,
            load: take_map(ebpf, "LOAD")?,
            service_load: take_map(ebpf, "SERVICE_LOAD")?,
            // A program of 0.4.0, as a baseline, has the second name.
            turns: take_map(ebpf, "SELECTION").or_else(|_| take_map(ebpf, "TURNS"))?,
            fragments: take_map(ebpf, "FRAGMENTS")?,
            variables: take_map(ebpf, "VARIABLES")?,
            used: UsedEntries::default(),
        })
    }

    /// Replaces the content of all maps with `state`.
    ///
    /// # Errors
    /// A map rejects an entry.
    pub fn install<A: HasMaps>(&mut self, state: &TableState<A>) -> Result<()> {
        self.clear_table()?;
        clear_map(&mut self.fragments)?;
        self.filter = AddressFilter::EMPTY;
        self.update_filter(state)?;
        for (slot, target) in &state.slots {
            self.slots.set(*slot, target, 0)?;
        }
        for (id, generation) in &state.generations {
            self.generations.set(id.0, generation, 0)?;
        }
        for (id, turn) in &state.turns {
            self.turns.set(u32::from(id.0), turn, 0)?;
        }
        self.variables.set(TIMEOUTS, state.timeouts)?;
        let counted = state.connections.clone().with_counts(&state.targets);
        for (id, connections) in counted.open {
            let load = Load {
                connections,
                handshake_time_us: 0,
            };
            self.load.set(id.0, &load, 0)?;
        }
        for (id, connections) in counted.open_by_service {
            self.service_load.set(u32::from(id.0), &connections, 0)?;
        }
        let targets = state.targets.keys().copied();
        let services = state.services.values().map(|service| service.id);
        let target_services = state.targets.values().map(|target| target.service);
        self.used = UsedEntries {
            slots: state.slots.keys().copied().collect(),
            targets: targets.chain([TargetId::NONE]).collect(),
            services: services.chain(target_services).collect(),
        };
        A::maps(self).fill(state)
    }

    /// Adds the connections of `state` to the maps. Does not update the numbers of open
    /// connections.
    ///
    /// # Errors
    /// A map rejects an entry.
    pub fn fill_table<A: HasMaps>(&mut self, state: &TableState<A>) -> Result<()> {
        self.update_filter(state)?;
        A::maps(self).fill(state)
    }

    /// Sets the target of `slot`.
    ///
    /// # Errors
    /// The slot does not exist.
    pub fn set_slot(&mut self, slot: u32, target: TargetId) -> Result<()> {
        Ok(self.slots.set(slot, &target, 0)?)
    }

    /// Selects the connections that are logged.
    ///
    /// # Errors
    /// The kernel returns an error.
    pub fn set_logged(&mut self, logged: LogSampling) -> Result<()> {
        Ok(self.variables.set(LOGGED, logged)?)
    }

    /// Resets all connections of `target`, by incrementing its generation.
    ///
    /// # Errors
    /// The target does not exist.
    pub fn reset_connections(&mut self, TargetId(id): TargetId) -> Result<()> {
        let Generation(generation) = self.generations.get(&id, 0)?;
        Ok(self.generations.set(id, &Generation(generation + 1), 0)?)
    }

    /// Returns the content of FLOWS: see [`FamilyMaps::flows`].
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn flows<A: HasMaps>(&mut self) -> Result<Vec<Entry<A>>> {
        A::maps(self).flows()
    }

    fn update_filter<A: HasMaps>(&mut self, state: &TableState<A>) -> Result<()> {
        state.add_to_filter(&mut self.filter);
        Ok(self.addresses.set(0, &self.filter, 0)?)
    }

    fn clear_table(&mut self) -> Result<()> {
        let UsedEntries {
            slots,
            targets,
            services,
        } = std::mem::take(&mut self.used);
        self.ipv4.clear_table(&targets)?;
        self.ipv6.clear_table(&targets)?;
        for slot in slots {
            self.slots.set(slot, &TargetId::NONE, 0)?;
        }
        for TargetId(id) in targets {
            self.generations.set(id, &Generation::default(), 0)?;
            self.load.set(id, &Load::default(), 0)?;
        }
        for ServiceId(id) in services {
            self.turns.set(u32::from(id), &0, 0)?;
            self.service_load.set(u32::from(id), &0, 0)?;
        }
        Ok(())
    }

    /// Returns a text with the connections, including all times, and with the entries of the first
    /// `ids` targets and services.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn dump<A: HasMaps>(&mut self, ids: u32) -> Result<String> {
        let mut contents = format!("{:?}", A::maps(self).connections()?);
        for id in 0..ids {
            let (load, turn) = (self.load.get(&id, 0)?, self.turns.get(&id, 0)?);
            let service_load = self.service_load.get(&id, 0)?;
            contents += &format!("\n{id}: {load:?} {service_load} {turn}");
        }
        Ok(contents)
    }

    /// Returns the connections without times.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn connections<A: HasMaps>(&mut self) -> Result<Connections<A>> {
        let mut connections = A::maps(self).connections()?;
        for id in &self.used.targets {
            let open = self.load.get(&id.0, 0)?.connections;
            connections.open.insert(*id, open);
        }
        for id in &self.used.services {
            let open = self.service_load.get(&u32::from(id.0), 0)?;
            connections.open_by_service.insert(*id, open);
        }
        Ok(connections.without_times())
    }
}

/// Takes a map of a loaded object.
///
/// # Errors
/// The map does not exist or has another type.
pub fn take_map<T: TryFrom<Map, Error = MapError>>(ebpf: &mut Ebpf, name: &str) -> Result<T> {
    let map = ebpf
        .take_map(name)
        .with_context(|| format!("no map {name}"))?;
    Ok(map.try_into()?)
}

/// Opens the flow table that consists of the maps `{name}_LINES_{suffix}` and
/// `{name}_CONTROL_{suffix}`.
fn take_table<A: Address, V: TableValue>(
    ebpf: &Ebpf,
    name: &str,
    suffix: &str,
) -> Result<FlowTable<A, V>> {
    // Do not take the maps, because programs that are loaded later need them.
    let array = |part: &str| match ebpf.map(&format!("{name}_{part}_{suffix}")) {
        Some(Map::Array(data)) => Ok(data),
        _ => bail!("no array {name}_{part}_{suffix}"),
    };
    Ok(FlowTable::open(array("LINES")?, array("CONTROL")?)?)
}

fn clear_table<A: Address, V: TableValue>(table: &FlowTable<A, V>) -> Result<()> {
    for (key, _) in table.iter() {
        ensure!(table.remove(&key), "cannot remove {key:?}");
    }
    Ok(())
}

fn fill_table<'a, A: Address, V: TableValue + 'a>(
    table: &FlowTable<A, V>,
    entries: impl IntoIterator<Item = (&'a FlowKey<A>, &'a V)>,
) -> Result<()> {
    for (key, value) in entries {
        let inserted = table.insert(key, value);
        ensure!(inserted == Inserted::Yes, "{key:?}: {inserted:?}");
    }
    Ok(())
}

/// Sets the clock of the kernel program to jiffies of 4 ms. The speed of the clock does not matter
/// for tests.
fn set_clock(program: &Xdp) -> Result<()> {
    let jiffy = Clock {
        jiffy_ns: 4_000_000,
        offset_ns: 0,
    };
    program.test_run(TestRunOptions {
        data_in: Some(bytes_of(&jiffy)),
        ..TestRunOptions::new()
    })?;
    Ok(())
}

fn clock_program(ebpf: &mut Ebpf) -> Result<&mut Xdp> {
    let program = ebpf.program_mut("lb_clock");
    Ok(program.context("no program `lb_clock`")?.try_into()?)
}

fn keys<K>(keys: impl Iterator<Item = Result<K, MapError>>) -> Result<Vec<K>> {
    Ok(keys.collect::<Result<_, _>>()?)
}

fn clear_map<K: Pod, V: Pod>(map: &mut HashMap<MapData, K, V>) -> Result<()> {
    for key in keys(map.keys())? {
        map.remove(&key)?;
    }
    Ok(())
}

fn fill_map<'a, K: Pod, V: Pod>(
    map: &mut HashMap<MapData, K, V>,
    entries: impl IntoIterator<Item = (&'a K, &'a V)>,
) -> Result<()> {
    for (key, value) in entries {
        map.insert(key, value, 0)?;
    }
    Ok(())
}
