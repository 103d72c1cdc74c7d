//! Contents of the BPF maps as plain data.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use lb_common::tables::packed::{MAGLEV_ENTRIES, Packing};
use lb_common::tables::service::ServiceId;
use lb_common::tables::target::TargetId;
use lb_config::{Access, Algorithm, Mode, ProxyVersion, RejectAction, SourceLimits};

use crate::event::NextHop;

/// One step of a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// `TARGETS[id] = target`.
    SetTarget {
        /// Not [`TargetId::NONE`].
        id: TargetId,
        /// The service and the server of an installed target never change.
        target: TargetEntry,
    },
    /// `SLOTS[first..] = targets`. This is either a single slot, written atomically, or a range
    /// that no service uses yet.
    SetSlots {
        /// Index of the first slot.
        first: u32,
        /// Targets for the slots.
        targets: Arc<Vec<TargetId>>,
    },
    /// `SERVICES[listen] = service`. Replaces the whole table of a service at once.
    SetService {
        /// VIP and port.
        listen: SocketAddr,
        /// Settings, and the location of its slots.
        service: ServiceEntry,
    },
    /// Removes a service: packets to this address and port are no longer handled.
    RemoveService {
        /// VIP and port.
        listen: SocketAddr,
    },
    /// `PREFIXES[service, prefix] = access`.
    SetRule {
        /// The service.
        service: ServiceId,
        /// Client addresses.
        prefix: IpNet,
        /// Whether these clients may connect.
        access: Access,
    },
    /// Removes `PREFIXES[service, prefix]`. A shorter prefix or the default of the service applies
    /// instead.
    RemoveRule {
        /// The service.
        service: ServiceId,
        /// Client addresses.
        prefix: IpNet,
    },
    /// `GENERATIONS[id] += 1`: the existing connections of the target become invalid. The `shell`
    /// then triggers a RST to both ends of each connection.
    ResetConnections {
        /// The target.
        id: TargetId,
    },
    /// Empties `TARGETS[id]`. No connection uses this ID.
    ClearTarget {
        /// The target.
        id: TargetId,
    },
}

impl Op {
    /// Returns true if this step installs a target for a server that runs on this host.
    pub fn reaches_this_host(&self) -> bool {
        matches!(self, Self::SetTarget { target, .. } if target.mode == Mode::Local)
    }
}

/// One server of one service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TargetEntry {
    /// ID of the service.
    pub service: ServiceId,
    /// VIP and port of the service.
    pub listen: SocketAddr,
    /// Address for connections.
    pub server: SocketAddr,
    /// How packets reach the server.
    pub mode: Mode,
    /// The header of the PROXY protocol for new connections. `None`: no header.
    pub send_proxy: Option<ProxyVersion>,
    /// Weight, relative to the other servers.
    pub weight: u32,
    /// Limit of open connections. `None`: no limit.
    pub max_connections: Option<u32>,
    /// True if the target gets new connections. It is always true for targets in a slot. If it is
    /// false, session affinity to this target does not apply.
    pub accepts: bool,
    /// Route to the server.
    pub next_hop: NextHop,
}

/// A service and the location of its table.
///
/// Its range in SLOTS has up to three parts: first its `slots`, then a list with `members` entries,
/// and then the words of a packed table. The list contains each target of the slots once, ordered by
/// server address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServiceEntry {
    /// ID of the service.
    pub id: ServiceId,
    /// Index of its first slot.
    pub first_slot: u32,
    /// Number of its slots.
    pub slots: u32,
    /// Number of targets listed after the slots. It is 0 if the service has a single slot.
    pub members: u32,
    /// The width of the entries in its packed table.
    pub packing: Packing,
    /// Algorithm and limits.
    pub settings: Settings,
}

impl ServiceEntry {
    /// Returns the length of the service's range in SLOTS.
    pub const fn range_length(&self) -> u32 {
        let listed = self.slots.saturating_add(self.members);
        listed.saturating_add(self.packing.words())
    }
}

/// Settings of a service for new connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// How a target is selected.
    pub algorithm: Algorithm,
    /// How long a returning client gets the same target.
    pub affinity: Option<Duration>,
    /// Limit of open connections. `None`: no limit.
    pub max_connections: Option<u32>,
    /// Answer to new connections if no target is available.
    pub on_no_target: RejectAction,
    /// Answer to new connections if a limit is reached.
    pub on_full: RejectAction,
    /// Whether connections wait in the queue instead of being rejected.
    pub queue: bool,
    /// Number of other servers to try if a server refuses a connection or does not answer.
    pub retries: u8,
    /// Limits per client address.
    pub source: SourceLimits,
    /// Whether clients that match no rule may connect, or `None` if there are no rules.
    pub rules: Option<Access>,
    /// True if the rules of [`ServiceId::PRIVATE`] apply to clients that match no rule of the service.
    /// `rules` then denies all other clients.
    pub allows_private: bool,
    /// True if the proxy accepts the connections. The service is not in the BPF maps then.
    pub is_proxied: bool,
    /// True if clients on this host connect to the proxy while an agent runs.
    pub proxies_local_clients: bool,
    /// True if clients on this host do not use the proxy, not even to wait. This overrides
    /// `proxies_local_clients` and `queue`.
    pub is_direct_only: bool,
    /// True if the service stops when the [lease](lb_common::tables::lease) ends.
    pub needs_agent: bool,
}

/// The installed or the desired contents of the BPF maps. When the agent starts, the installed
/// contents are read from the pinned maps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KernelTables {
    /// Number of services for which the maps have room.
    pub service_room: u32,
    /// By VIP and port.
    pub services: BTreeMap<SocketAddr, ServiceEntry>,
    /// By target ID.
    pub targets: BTreeMap<TargetId, TargetEntry>,
    /// Range of each service, by first slot: see [`ServiceEntry`]. The words of a packed table have
    /// the type of a slot, but are no IDs. Copies of the tables share these ranges, and comparing a
    /// shared range takes no time.
    pub slots: BTreeMap<u32, Arc<Vec<TargetId>>>,
    /// Access rules. The longest matching prefix applies.
    pub rules: BTreeMap<(ServiceId, IpNet), Access>,
}

impl Default for KernelTables {
    fn default() -> Self {
        Self {
            service_room: ServiceId::ROOM_MIN,
            services: BTreeMap::new(),
            targets: BTreeMap::new(),
            slots: BTreeMap::new(),
            rules: BTreeMap::new(),
        }
    }
}

impl KernelTables {
    /// Returns the existing targets among `ids`. The IDs of one service are usually consecutive. In
    /// that case, only the first ID needs a lookup, and the rest are found by iterating.
    pub fn targets_of<'a>(
        &'a self,
        ids: impl IntoIterator<Item = &'a TargetId>,
    ) -> impl Iterator<Item = (TargetId, &'a TargetEntry)> {
        let mut next = self.targets.range(TargetId::NONE..TargetId::NONE);
        ids.into_iter().filter_map(move |&id| {
            let is_requested = |found: &(&TargetId, &TargetEntry)| *found.0 == id;
            let found = next.next().filter(is_requested).or_else(|| {
                next = self.targets.range(id..);
                next.next().filter(is_requested)
            });
            found.map(|(_, target)| (id, target))
        })
    }

    /// Returns the range of the service at `listen`, or an empty slice if there is no service.
    pub fn range_of(&self, listen: SocketAddr) -> &[TargetId] {
        self.services
            .get(&listen)
            .and_then(|service| self.slots.get(&service.first_slot))
            .map_or(&[], |range| range.as_slice())
    }

    /// Returns the target for each result of the algorithm of the service at `listen`. Unlike
    /// [`Self::slots_of`], this unpacks a packed table.
    pub fn table_of(&self, listen: SocketAddr) -> Vec<TargetId> {
        let (slots, members) = self.split_range(listen);
        let service = self.services.get(&listen);
        let packing = service.map_or(Packing::NONE, |service| service.packing);
        if packing == Packing::NONE {
            return slots.to_vec();
        }
        let words = &self.range_of(listen)[slots.len() + members.len()..];
        let at = |ids: &[TargetId], index: u32| ids.get(index as usize).map_or(0, |id| id.0);
        let target = |entry| TargetId(at(slots, packing.read(entry, |word| at(words, word))));
        (0..MAGLEV_ENTRIES).map(target).collect()
    }

    /// Returns the slots of the service at `listen`, or an empty slice if there is no service.
    pub fn slots_of(&self, listen: SocketAddr) -> &[TargetId] {
        self.split_range(listen).0
    }

    /// Returns the targets in the table of the service at `listen`, without duplicates. Empty for a
    /// single slot.
    pub fn members_of(&self, listen: SocketAddr) -> &[TargetId] {
        self.split_range(listen).1
    }

    fn split_range(&self, listen: SocketAddr) -> (&[TargetId], &[TargetId]) {
        let range = self.range_of(listen);
        let service = self.services.get(&listen);
        let (slots, members) = service.map_or((0, 0), |service| (service.slots, service.members));
        let (slots, rest) = range.split_at(range.len().min(slots as usize));
        (slots, &rest[..rest.len().min(members as usize)])
    }

    /// Returns the targets for new connections to the service at `listen`.
    pub fn selectable(&self, listen: SocketAddr) -> BTreeSet<TargetId> {
        // If there are entries after the table, they are its targets without duplicates.
        let ids = match self.split_range(listen) {
            (slots, []) => slots,
            (_, members) => members,
        };
        let ids = ids.iter().copied();
        ids.filter(|&id| id != TargetId::NONE).collect()
    }

    /// Returns the target of a service with a single slot, such as a write service.
    pub fn single_target(&self, listen: SocketAddr) -> Option<TargetId> {
        match (self.slots_of(listen), self.members_of(listen)) {
            (&[id], []) if id != TargetId::NONE => Some(id),
            _ => None,
        }
    }

    /// Returns the access rule of a service for a client: the one with the longest prefix.
    pub fn rule_for(&self, service: ServiceId, client: IpAddr) -> Option<(IpNet, Access)> {
        // The default network, 0.0.0.0/0, comes before all others.
        let rules = self.rules.range((service, IpNet::default())..);
        let rules = rules.take_while(|((id, _), _)| *id == service);
        let rules = rules.map(|(&(_, network), &access)| (network, access));
        let matching = rules.filter(|(network, _)| network.contains(&client));
        matching.max_by_key(|(network, _)| network.prefix_len())
    }

    /// Applies one step of a plan.
    pub fn apply(&mut self, op: &Op) {
        match op {
            Op::SetTarget { id, target } => {
                self.targets.insert(*id, *target);
            }
            Op::SetSlots { first, targets } => {
                self.slots.insert(*first, Arc::clone(targets));
            }
            Op::SetService { listen, service } => {
                let previous = self.services.insert(*listen, *service);
                if let Some(previous) = previous
                    && previous.first_slot != service.first_slot
                {
                    self.slots.remove(&previous.first_slot);
                }
            }
            Op::RemoveService { listen } => {
                if let Some(service) = self.services.remove(listen) {
                    self.slots.remove(&service.first_slot);
                }
            }
            Op::SetRule {
                service,
                prefix,
                access,
            } => {
                self.rules.insert((*service, *prefix), *access);
            }
            Op::RemoveRule { service, prefix } => {
                self.rules.remove(&(*service, *prefix));
            }
            Op::ResetConnections { .. } => {}
            Op::ClearTarget { id } => {
                self.targets.remove(id);
            }
        }
    }

    /// Returns true if `op` adds or removes a service or a target.
    #[must_use]
    pub fn changes_ids(&self, op: &Op) -> bool {
        match op {
            Op::SetTarget { id, .. } => !self.targets.contains_key(id),
            Op::SetService { listen, .. } => !self.services.contains_key(listen),
            _ => matches!(op, Op::ClearTarget { .. } | Op::RemoveService { .. }),
        }
    }
}
