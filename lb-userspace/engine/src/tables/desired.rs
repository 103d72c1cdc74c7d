//! Computes the desired contents of the BPF maps.
//!
//! The input is one [`ServiceSpec`] for each service. The installed tables only determine IDs and
//! locations, which are kept if possible.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use ipnet::IpNet;
use lb_common::tables::packed::Packing;
use lb_common::tables::service::{SLOTS_MAX, ServiceId};
use lb_common::tables::target::TargetId;
use lb_config::slot_count::{self, HalfLengths};
use lb_config::{Access, Mode, ProxyVersion, Route};

use crate::event::NextHop;
use crate::tables::ids::IdAllocator;
use crate::tables::installed::{KernelTables, ServiceEntry, Settings, TargetEntry};
use crate::tables::slot_allocator::SlotAllocator;
use crate::tables::{maglev, sequence};

/// What one service needs in the tables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceSpec {
    /// VIP and port.
    pub listen: SocketAddr,
    /// The service's `route` setting: which roles its servers must have.
    pub route: Route,
    /// Algorithm and limits.
    pub settings: Settings,
    /// How the packets of new connections reach its servers.
    pub mode: Mode,
    /// The header of the PROXY protocol for new connections. `None`: no header.
    pub send_proxy: Option<ProxyVersion>,
    /// Access rules by client address.
    pub rules: BTreeMap<IpNet, Access>,
    /// Length of each of the service's two halves in SLOTS: see `slot_allocator`. The length only
    /// depends on the configuration.
    pub half_length: u32,
    /// All servers with a known network route, once for each of their targets.
    pub servers: Vec<ServerSpec>,
}

impl ServiceSpec {
    /// Returns true if the service uses one server at a time, in a single slot.
    fn is_single(&self) -> bool {
        slot_count::has_single_slot(self.route, self.settings.algorithm)
    }

    /// Returns true if this spec differs from `previous` only in the selection of servers, and the
    /// service needs a whole table, which takes time to compute. Returns false for a service with a
    /// single slot.
    pub fn only_needs_new_table(&self, previous: &Self) -> bool {
        let settings = |spec: &Self| (spec.route, spec.settings, spec.mode, spec.half_length);
        !self.is_single()
            && settings(self) == settings(previous)
            && self.send_proxy == previous.send_proxy
            && self.rules == previous.rules
            && self.usable_servers().ne(previous.usable_servers())
    }

    /// Returns true if `other` needs a table with the same servers in the same slots.
    pub fn has_table_of(&self, other: &Self) -> bool {
        let kind = |spec: &Self| (spec.settings.algorithm, spec.half_length);
        kind(self) == kind(other) && self.usable_servers().eq(other.usable_servers())
    }

    /// Returns the address and weight of each server that may get new connections.
    fn usable_servers(&self) -> impl Iterator<Item = (SocketAddr, u32)> {
        let usable = self.servers.iter().filter(|server| server.usable);
        usable.map(|server| (server.server, server.weight))
    }
}

/// One server of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerSpec {
    /// Address for connections.
    pub server: SocketAddr,
    /// Route to the server.
    pub next_hop: NextHop,
    /// How packets reach the server.
    pub mode: Mode,
    /// Weight, relative to the other servers.
    pub weight: u32,
    /// Limit of open connections. `None`: no limit.
    pub max_connections: Option<u32>,
    /// True if it may get new connections.
    pub usable: bool,
}

/// A service, or one of its servers, for which the BPF maps have no space: the VIP and port of the
/// service, and the address of the server. The address is `None` if the service itself has no
/// space.
pub type NoRoom = (SocketAddr, Option<SocketAddr>);

/// A change of the tables. Services that stay the same are neither in `installed` nor in `desired`.
#[derive(Default)]
pub struct TableChange {
    /// The part of the installed tables that may change.
    pub installed: KernelTables,
    /// The desired contents of this part.
    pub desired: KernelTables,
    /// Services and servers for which the tables have no space.
    pub without_room: Vec<NoRoom>,
}

/// Returns the change that makes the tables match `specs`.
///
/// `half_lengths` lists all configured services. Configured services without a spec stay the same.
/// Installed services that are not configured are removed. Targets of removed services and servers
/// stay but get no new connections. Only the targets in `unused` are removed. `previous_ids`
/// contains the IDs of removed services: see [`IdAllocator::from_tables`].
pub fn build_tables(
    installed: &KernelTables,
    previous_ids: &BTreeMap<SocketAddr, ServiceId>,
    half_lengths: &HalfLengths,
    specs: &[ServiceSpec],
    unused: &BTreeSet<TargetId>,
) -> TableChange {
    let specified: BTreeSet<SocketAddr> = specs.iter().map(|spec| spec.listen).collect();
    let stays =
        |listen: &SocketAddr| half_lengths.contains_key(listen) && !specified.contains(listen);
    let changing = changing_part(installed, stays, unused);
    let mut desired = KernelTables {
        targets: changing.targets.clone(),
        ..KernelTables::default()
    };
    for target in desired.targets.values_mut() {
        target.accepts = false;
    }
    // If a range is beyond the end of SLOTS, the map is enlarged before the plan is applied.
    let mut allocator = SlotAllocator::new(installed, SLOTS_MAX, |listen| {
        half_lengths.get(&listen).copied().flatten()
    });
    let mut ids = IdAllocator::from_tables(installed, previous_ids, &changing.targets);
    let mut cache = ContentsCache::default();
    let mut without_room = Vec::new();
    for spec in specs {
        let Some(id) = ids.service(spec.listen) else {
            without_room.push((spec.listen, None));
            continue;
        };
        let members = add_targets(&mut desired, &mut ids, &mut without_room, spec, id);
        let table = build_range(installed, &mut cache, spec, &members);
        let Some(first_slot) = allocate_range(installed, &mut allocator, spec, &table) else {
            without_room.push((spec.listen, None));
            for member in &members {
                stop_accepting(&mut desired, member.id);
            }
            continue;
        };
        let entry = ServiceEntry {
            id,
            first_slot,
            slots: table.slots,
            members: table.members,
            packing: table.packing,
            settings: spec.settings,
        };
        desired.services.insert(spec.listen, entry);
        desired.slots.insert(first_slot, table.contents);
        let rules = spec.rules.iter();
        let rules = rules.map(|(&prefix, &access)| ((id, prefix), access));
        desired.rules.extend(rules);
    }
    // Remove unused targets last, so that the ID of a removed target is not reused in the same
    // plan.
    desired.targets.retain(|id, _| !unused.contains(id));
    TableChange {
        installed: changing,
        desired,
        without_room,
    }
}

/// Returns the part of the tables that may change: the `unused` targets, and all other entries
/// except those of unchanged services. `stays` returns true for an unchanged service.
fn changing_part(
    installed: &KernelTables,
    stays: impl Fn(&SocketAddr) -> bool,
    unused: &BTreeSet<TargetId>,
) -> KernelTables {
    let services = installed.services.iter();
    let (staying, changing): (Vec<_>, Vec<_>) = services.partition(|(listen, _)| stays(listen));
    let staying: BTreeSet<ServiceId> = staying.iter().map(|(_, service)| service.id).collect();
    let slots = changing.iter().filter_map(|(_, service)| {
        let first = service.first_slot;
        Some((first, Arc::clone(installed.slots.get(&first)?)))
    });
    let rules = installed.rules.iter();
    let targets = installed.targets.iter();
    KernelTables {
        service_room: installed.service_room,
        slots: slots.collect(),
        rules: rules
            .filter(|((service, _), _)| !staying.contains(service))
            .map(|(&rule, &access)| (rule, access))
            .collect(),
        targets: targets
            .filter(|(id, target)| !staying.contains(&target.service) || unused.contains(id))
            .map(|(&id, &target)| (id, target))
            .collect(),
        services: changing
            .into_iter()
            .map(|(&listen, &service)| (listen, service))
            .collect(),
    }
}

fn stop_accepting(desired: &mut KernelTables, id: TargetId) {
    if let Some(target) = desired.targets.get_mut(&id) {
        target.accepts = false;
    }
}

/// A server that may get new connections.
struct UsableTarget {
    id: TargetId,
    server: SocketAddr,
    weight: u32,
}

/// Adds the targets of a service. Returns the usable ones, ordered by address. The order must be
/// the same on all balancers, so it cannot be based on target IDs, which differ between balancers.
fn add_targets(
    desired: &mut KernelTables,
    ids: &mut IdAllocator<'_>,
    without_room: &mut Vec<NoRoom>,
    spec: &ServiceSpec,
    service: ServiceId,
) -> Vec<UsableTarget> {
    let mut members = Vec::new();
    for server_spec in &spec.servers {
        let mode = server_spec.mode;
        let Some(id) = ids.target_id(service, server_spec.server, mode) else {
            without_room.push((spec.listen, Some(server_spec.server)));
            continue;
        };
        let target = TargetEntry {
            service,
            listen: spec.listen,
            server: server_spec.server,
            mode,
            send_proxy: spec.send_proxy,
            weight: server_spec.weight,
            max_connections: server_spec.max_connections,
            accepts: server_spec.usable,
            next_hop: server_spec.next_hop,
        };
        desired.targets.insert(id, target);
        if server_spec.usable {
            members.push(UsableTarget {
                id,
                server: server_spec.server,
                weight: server_spec.weight,
            });
        }
    }
    members.sort_unstable_by_key(|member| member.server);
    members
}

/// A service's range in SLOTS, and the lengths of its parts: see [`ServiceEntry`].
struct SlotRange {
    contents: Arc<Vec<TargetId>>,
    slots: u32,
    members: u32,
    packing: Packing,
}

impl SlotRange {
    fn plain(slots: &[TargetId], members: &[TargetId]) -> Self {
        Self {
            contents: Arc::new([slots, members].concat()),
            slots: length(slots),
            members: length(members),
            packing: Packing::NONE,
        }
    }

    /// Returns the range for a `table` of indices into `members`.
    fn new(table: &[usize], members: &[TargetId], packing: Packing) -> Self {
        if packing == Packing::NONE {
            let slots: Vec<TargetId> = table.iter().map(|&member| members[member]).collect();
            return Self::plain(&slots, members);
        }
        let mut words = vec![TargetId(0); packing.words() as usize];
        for (entry, &member) in (0..).zip(table) {
            let (word, shift) = packing.locate(entry);
            words[word as usize].0 |= (member as u32) << shift;
        }
        Self {
            contents: Arc::new([members, members, &words].concat()),
            slots: length(members),
            members: length(members),
            packing,
        }
    }
}

/// Returns the contents of a service's range. The table does not change if its targets and their
/// shares are still correct.
fn build_range(
    installed: &KernelTables,
    cache: &mut ContentsCache,
    spec: &ServiceSpec,
    members: &[UsableTarget],
) -> SlotRange {
    let ids: Vec<TargetId> = members.iter().map(|member| member.id).collect();
    if spec.is_single() || ids.is_empty() {
        return SlotRange::plain(&[ids.first().copied().unwrap_or(TargetId::NONE)], &[]);
    }
    let is_hashed = spec.settings.algorithm.is_consistent_hash();
    // Agent checks can set any weight, but the service's half in SLOTS is only as long as the
    // configured weights require. So the length of the table must be limited.
    let slot_limit = spec.half_length.saturating_sub(length(&ids));
    let contents = cache.get_or_compute((!is_hashed).then_some(slot_limit), members);
    let packing = match is_hashed {
        true => Packing::for_targets(ids.len()),
        false => Packing::NONE,
    };
    if let Some(current) = installed.services.get(&spec.listen)
        && current.settings.algorithm.is_consistent_hash() == is_hashed
        && current.packing == packing
        && installed.members_of(spec.listen) == ids
        && let Some(range) = installed.slots.get(&current.first_slot)
        && count_slots(&installed.table_of(spec.listen), &ids).as_deref() == Some(contents.shares())
    {
        return SlotRange {
            contents: Arc::clone(range),
            slots: current.slots,
            members: current.members,
            packing,
        };
    }
    SlotRange::new(contents.slot_members(), &ids, packing)
}

/// Everything that the contents of a table depend on: the maximum length (`None` for a hash table),
/// and the address and weight of each server.
type ContentsKey = (Option<u32>, Vec<(SocketAddr, u32)>);

/// A table with indices of servers instead of target IDs.
struct TableContents {
    key: ContentsKey,
    shares: OnceCell<Vec<u32>>,
    slot_members: OnceCell<Vec<usize>>,
}

impl TableContents {
    const fn new(key: ContentsKey) -> Self {
        Self {
            key,
            shares: OnceCell::new(),
            slot_members: OnceCell::new(),
        }
    }

    /// Returns the number of slots of each server. The first call computes it.
    fn shares(&self) -> &[u32] {
        self.shares.get_or_init(|| {
            let (slot_limit, members) = &self.key;
            let weights: Vec<u32> = members.iter().map(|&(_, weight)| weight).collect();
            match *slot_limit {
                None => maglev::shares(&weights),
                Some(slot_limit) => sequence::shares(&weights, slot_limit),
            }
        })
    }

    /// Returns the server of each slot. The first call computes the table, which is slow.
    fn slot_members(&self) -> &[usize] {
        self.slot_members.get_or_init(|| {
            let (slot_limit, members) = &self.key;
            if slot_limit.is_none() {
                let members = members.iter();
                let keyed = members.map(|&(server, weight)| (server.to_string(), weight));
                maglev::fill(&keyed.collect::<Vec<_>>())
            } else {
                sequence::fill(self.shares())
            }
        })
    }
}

/// Cache of computed tables, because services of one pool often need equal tables.
#[derive(Default)]
struct ContentsCache(BTreeMap<ContentsKey, TableContents>);

impl ContentsCache {
    fn get_or_compute(
        &mut self,
        slot_limit: Option<u32>,
        members: &[UsableTarget],
    ) -> &TableContents {
        let members = members.iter().map(|member| (member.server, member.weight));
        let key: ContentsKey = (slot_limit, members.collect());
        let entry = self.0.entry(key);
        entry.or_insert_with_key(|key| TableContents::new(key.clone()))
    }
}

/// Returns the number of slots of each target in `ids`, or `None` if a slot contains a target that
/// is not in `ids`.
fn count_slots(slots: &[TargetId], ids: &[TargetId]) -> Option<Vec<u32>> {
    let mut all_counts = vec![0; TargetId::CAPACITY as usize];
    for id in slots {
        *all_counts.get_mut(id.0 as usize)? += 1;
    }
    let counts: Vec<u32> = ids.iter().map(|id| all_counts[id.0 as usize]).collect();
    let counted: usize = counts.iter().map(|&count| count as usize).sum();
    (counted == slots.len()).then_some(counts)
}

/// Returns the location of a service's range. It stays the same if the contents do not change. A
/// single slot is changed in place. Other tables move to the idle half.
fn allocate_range(
    installed: &KernelTables,
    allocator: &mut SlotAllocator,
    spec: &ServiceSpec,
    table: &SlotRange,
) -> Option<u32> {
    let service = installed.services.get(&spec.listen);
    let current = service.map(|service| service.first_slot);
    let range = installed.range_of(spec.listen);
    if spec.is_single() {
        return current
            .filter(|_| range.len() == 1)
            .or_else(|| allocator.allocate_single());
    }
    if range == *table.contents && service.is_some_and(|service| service.slots == table.slots) {
        return current;
    }
    debug_assert!(length(&table.contents) <= spec.half_length);
    current
        .and_then(|half| allocator.idle_half(half))
        .or_else(|| allocator.allocate_pair(spec.half_length))
}

fn length(ids: &[TargetId]) -> u32 {
    u32::try_from(ids.len()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests;
