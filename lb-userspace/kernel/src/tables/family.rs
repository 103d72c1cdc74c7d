//! The tables that exist for each address family: SERVICES, TARGETS, SNATS, PREFIXES.

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use aya::maps::lpm_trie::Key;
use aya::maps::{Array, HashMap, LpmTrie, MapData, MapError};
use ipnet::IpNet;
use lb_common::base::order;
use lb_common::tables::flow::{Flow, HalfOpenFlow};
use lb_common::tables::flow_table::ReadEntries;
use lb_common::tables::service::{Listener, Prefix, Rule, Service, ServiceId};
use lb_common::tables::target::{SNATS_CAPACITY, Snat, Target, TargetId};
use lb_common::wire::addr::{Address, Port};
use lb_config::{Access, Mode};
use lb_engine::{KernelTables, ServiceEntry, TargetEntry};

use super::{TableError, convert, map_error};
use crate::load::{Datapath, OpenError};

/// An address family: its address type, and the names of its maps and programs.
pub trait Family: ReadEntries<Flow<Self>> + ReadEntries<HalfOpenFlow<Self>> {
    /// The map with the buckets of the connection table FLOWS.
    const FLOW_LINES: &'static str;
    /// The map with the size and the hash keys of FLOWS.
    const FLOW_CONTROL: &'static str;
    /// FLOWS of older releases.
    const OLD_FLOWS: &'static str;
    /// The map with the buckets of the half-open table PENDING.
    const PEND_LINES: &'static str;
    /// The map with the size and the hash keys of PENDING.
    const PEND_CONTROL: &'static str;
    /// PENDING of older releases.
    const OLD_PENDING: &'static str;
    /// The map of services, by VIP and port.
    const SERVICES: &'static str;
    /// The map of targets, by ID.
    const TARGETS: &'static str;
    /// The map of source addresses and ports for connections to servers.
    const SNATS: &'static str;
    /// The map of access rules, by service and client network.
    const PREFIXES: &'static str;
    /// The map with the state of the per-client limits.
    const SOURCES: &'static str;
    /// The map of steered sockets that do not fit into SOCKET_CELLS.
    const SOCKETS: &'static str;
    /// The map that stores most of the steered sockets.
    const SOCKET_CELLS: &'static str;
    /// The program that removes connections from FLOWS.
    const REAPER: &'static str;
    /// The program that reserves a source port for the path check.
    const RESERVER: &'static str;
    /// The program that adds connections of the other balancer to FLOWS.
    const REPLICATOR: &'static str;
    /// The program for `lb trace`, which computes the verdict for a SYN without sending the packet.
    const TRACER: &'static str;
    /// The map in which the program for `lb trace` stores its result.
    const TRACES: &'static str;

    /// Returns the address if it belongs to this family.
    fn from_ip(address: IpAddr) -> Option<Self>;
}

macro_rules! family {
    ($address:ty, $variant:ident, $suffix:literal, $program_suffix:literal) => {
        impl Family for $address {
            const FLOW_LINES: &'static str = concat!("FLOW_LINES_", $suffix);
            const FLOW_CONTROL: &'static str = concat!("FLOW_CONTROL_", $suffix);
            const OLD_FLOWS: &'static str = concat!("FLOWS_", $suffix);
            const PEND_LINES: &'static str = concat!("PEND_LINES_", $suffix);
            const PEND_CONTROL: &'static str = concat!("PEND_CONTROL_", $suffix);
            const OLD_PENDING: &'static str = concat!("PENDING_", $suffix);
            const SERVICES: &'static str = concat!("SERVICES_", $suffix);
            const TARGETS: &'static str = concat!("TARGETS_", $suffix);
            const SNATS: &'static str = concat!("SNATS_", $suffix);
            const PREFIXES: &'static str = concat!("PREFIXES_", $suffix);
            const SOURCES: &'static str = concat!("SOURCES_", $suffix);
            const SOCKETS: &'static str = concat!("SOCKETS_", $suffix);
            const SOCKET_CELLS: &'static str = concat!("SOCKET_CELLS_", $suffix);
            const REAPER: &'static str = concat!("lb_reap_", $program_suffix);
            const RESERVER: &'static str = concat!("lb_reserve_", $program_suffix);
            const REPLICATOR: &'static str = concat!("lb_replicate_", $program_suffix);
            const TRACER: &'static str = concat!("lb_trace_", $program_suffix);
            const TRACES: &'static str = concat!("TRACES_", $suffix);

            fn from_ip(address: IpAddr) -> Option<Self> {
                match address {
                    IpAddr::$variant(address) => Some(address.into()),
                    _ => None,
                }
            }
        }
    };
}

family!(lb_common::wire::addr::Ipv4, V4, "V4", "v4");
family!(lb_common::wire::addr::Ipv6, V6, "V6", "v6");

/// The source addresses and ports that servers see, from the configuration.
#[derive(Clone, Debug)]
pub struct SnatConfig {
    /// The addresses. If none is configured for an address family, the route to the server
    /// determines the address.
    pub addresses: Vec<IpAddr>,
    /// The addresses of the other balancer, if both balancers are active. If the other balancer
    /// fails, replies to its addresses arrive here.
    pub peer_addresses: Vec<IpAddr>,
    /// The ports to use with each address.
    pub ports: RangeInclusive<u16>,
}

/// The maps of one family.
pub(super) struct FamilyTables<A: Family> {
    services: HashMap<MapData, Listener<A>, Service>,
    targets: Array<MapData, Target<A>>,
    snats: Array<MapData, Snat<A>>,
    prefixes: LpmTrie<MapData, Prefix<A>, Rule>,
    /// The content of SNATS.
    known_snats: Vec<Snat<A>>,
    /// Number of configured addresses of this balancer. They come first in SNATS.
    configured_count: u16,
    ports: RangeInclusive<u16>,
}

impl<A: Family> FamilyTables<A> {
    pub(super) fn open(datapath: &Datapath, sources: &SnatConfig) -> Result<Self, OpenError> {
        let of_family = |addresses: &[IpAddr]| -> Vec<A> {
            let addresses = addresses.iter().copied();
            addresses.filter_map(A::from_ip).collect()
        };
        let configured = of_family(&sources.addresses);
        let peer = of_family(&sources.peer_addresses);
        Ok(Self {
            services: datapath.reopen_typed_map(A::SERVICES)?,
            targets: datapath.reopen_typed_map(A::TARGETS)?,
            snats: datapath.reopen_typed_map(A::SNATS)?,
            prefixes: datapath.reopen_typed_map(A::PREFIXES)?,
            known_snats: configured
                .iter()
                .chain(&peer)
                .map(|&address| snat_entry(address, &sources.ports))
                .collect(),
            configured_count: configured.len() as u16,
            ports: sources.ports.clone(),
        })
    }

    /// Writes the source addresses to SNATS.
    pub(super) fn store_snats(&mut self) -> Result<(), TableError> {
        for (index, snat) in (0..).zip(&self.known_snats) {
            let stored = self.snats.set(index, snat, 0);
            stored.map_err(map_error("set a source address"))?;
        }
        Ok(())
    }

    /// Changes the ports of the configured source addresses. They must be in ADDRESSES already.
    pub(super) fn set_source_ports(
        &mut self,
        ports: &RangeInclusive<u16>,
    ) -> Result<(), TableError> {
        for snat in &mut self.known_snats[..self.configured_count.into()] {
            *snat = snat_entry(snat.address, ports);
        }
        self.store_snats()
    }

    /// Returns a source address with all configured ports.
    pub(super) fn snat_of(&self, address: A) -> Snat<A> {
        snat_entry(address, &self.ports)
    }

    /// Returns the content of SNATS, including entries that are not written yet.
    pub(super) fn snats(&self) -> &[Snat<A>] {
        &self.known_snats
    }

    /// Returns the address and ports that `server` sends replies to, if they must be added to the
    /// Bloom filter ADDRESSES. Known source addresses are already in it, and replies of servers in
    /// the modes `dsr` and `ipip` bypass the balancer.
    pub(super) fn reply_address(
        &self,
        server: A,
        entry: &TargetEntry,
    ) -> Result<Option<Snat<A>>, TableError> {
        Ok(match entry.mode {
            Mode::Nat if self.configured_count > 0 => None,
            Mode::Nat => {
                let address = to_family(entry.next_hop.snat)?;
                // Skip known source addresses: adding their thousands of ports again for each of
                // thousands of servers would take seconds.
                let is_known = self.known_snats.iter().any(|snat| snat.address == address);
                (!is_known).then(|| snat_entry(address, &self.ports))
            }
            // The egress program handles the replies of a local server. It searches ADDRESSES for
            // the server's address, without the port.
            Mode::Local => Some(Snat {
                address: server,
                ..Snat::default()
            }),
            Mode::Dsr | Mode::Ipip | Mode::Proxy | Mode::Http => None,
        })
    }

    /// Reads the content of the tables, except the slots.
    pub(super) fn read_back(&self, installed: &mut KernelTables) -> Result<(), TableError> {
        for entry in self.services.iter() {
            let (listener, service) = entry.map_err(map_error("read the services"))?;
            let listen = socket_address(listener.address, listener.port);
            installed.services.insert(
                listen,
                ServiceEntry {
                    id: service.id,
                    first_slot: service.first_slot,
                    slots: service.slot_count,
                    members: service.member_count,
                    packing: service.packing(),
                    settings: convert::service_settings(&service),
                },
            );
        }
        for id in 1..self.targets.len() {
            let target = self.targets.get(&id, 0);
            let target = target.map_err(map_error("read the targets"))?;
            if !target.is_installed() {
                continue;
            }
            let snat = self.snats.get(&u32::from(target.first_snat), 0);
            let snat = snat.map_err(map_error("read the source addresses"))?;
            installed
                .targets
                .insert(TargetId(id), convert::target_entry(&target, snat.address));
        }
        for rule in self.prefixes.iter() {
            let (key, rule) = rule.map_err(map_error("read the rules"))?;
            if let Some((service, prefix)) = convert::rule_prefix(key.data(), key.prefix_len()) {
                let access = if rule == Rule::ALLOW {
                    Access::Allow
                } else {
                    Access::Deny
                };
                installed.rules.insert((service, prefix), access);
            }
        }
        Ok(())
    }

    pub(super) fn set_service(
        &mut self,
        listen: SocketAddr,
        address: A,
        entry: &ServiceEntry,
    ) -> Result<(), TableError> {
        let listener = Listener::new(address, Port::new(listen.port()));
        self.services
            .insert(&listener, &convert::kernel_service(entry), 0)
            .map_err(map_error(&format!("set service {listen}")))
    }

    pub(super) fn remove_service(
        &mut self,
        listen: SocketAddr,
        address: A,
    ) -> Result<(), TableError> {
        let listener = Listener::new(address, Port::new(listen.port()));
        // A service of the proxy is not in the map.
        if matches!(self.services.get(&listener, 0), Err(MapError::KeyNotFound)) {
            return Ok(());
        }
        self.services
            .remove(&listener)
            .map_err(map_error(&format!("remove service {listen}")))
    }

    pub(super) fn is_installed(&self, id: TargetId) -> Result<bool, TableError> {
        // The map of an unused family is tiny.
        if id.0 >= self.targets.len() {
            return Ok(false);
        }
        let target = self.targets.get(&id.0, 0);
        Ok(target
            .map_err(map_error("read the targets"))?
            .is_installed())
    }

    /// Writes a target.
    pub(super) fn set_target(
        &mut self,
        id: TargetId,
        address: A,
        entry: &TargetEntry,
    ) -> Result<(), TableError> {
        let (snat, vip) = (
            to_family(entry.next_hop.snat)?,
            to_family(entry.listen.ip())?,
        );
        let (first_snat, snats) = match entry.mode {
            Mode::Nat if self.configured_count > 0 => (0, self.configured_count),
            Mode::Nat => (self.snat_index(snat)?, 1),
            Mode::Local | Mode::Dsr | Mode::Ipip | Mode::Proxy | Mode::Http => (0, 0),
        };
        let target = convert::kernel_target(entry, address, vip, snat, first_snat, snats);
        // The source addresses and the reset counters come before the target that uses them.
        order::barrier();
        let stored = self.targets.set(id.0, &target, 0);
        stored.map_err(map_error(&format!("set target {}", id.0)))
    }

    pub(super) fn clear_target(&mut self, id: TargetId) -> Result<(), TableError> {
        if !self.is_installed(id)? {
            return Ok(());
        }
        let cleared = self.targets.set(id.0, &Target::default(), 0);
        cleared.map_err(map_error(&format!("clear target {}", id.0)))
    }

    /// Returns the index of an address in SNATS. Adds the address if necessary.
    fn snat_index(&mut self, address: A) -> Result<u16, TableError> {
        let known = self.known_snats.iter();
        if let Some(index) = known.clone().position(|snat| snat.address == address) {
            return Ok(index as u16);
        }
        let index = self.known_snats.len() as u32;
        if index >= SNATS_CAPACITY {
            return Err(TableError::TooManySnats);
        }
        let snat = snat_entry(address, &self.ports);
        let stored = self.snats.set(index, &snat, 0);
        stored.map_err(map_error("set a source address"))?;
        self.known_snats.push(snat);
        Ok(index as u16)
    }

    pub(super) fn set_rule(
        &mut self,
        service: ServiceId,
        address: A,
        prefix: IpNet,
        access: Access,
    ) -> Result<(), TableError> {
        let rule = match access {
            Access::Allow => Rule::ALLOW,
            Access::Deny => Rule::DENY,
        };
        self.prefixes
            .insert(&rule_key(service, address, prefix), &rule, 0)
            .map_err(map_error(&format!("set the rule for {prefix}")))
    }

    pub(super) fn remove_rule(
        &mut self,
        service: ServiceId,
        address: A,
        prefix: IpNet,
    ) -> Result<(), TableError> {
        self.prefixes
            .remove(&rule_key(service, address, prefix))
            .map_err(map_error(&format!("remove the rule for {prefix}")))
    }
}

fn rule_key<A: Address>(service: ServiceId, address: A, prefix: IpNet) -> Key<Prefix<A>> {
    let bits = Prefix::<A>::key_bits(prefix.prefix_len().into());
    Key::new(bits, Prefix::new(service, address))
}

fn to_family<A: Family>(address: IpAddr) -> Result<A, TableError> {
    A::from_ip(address).ok_or(TableError::WrongFamily(address))
}

fn snat_entry<A>(address: A, ports: &RangeInclusive<u16>) -> Snat<A> {
    let (first_port, last) = (*ports.start(), *ports.end());
    Snat {
        address,
        first_port,
        port_count: last.saturating_sub(first_port).saturating_add(1),
    }
}

/// Returns a socket address of the standard library.
pub fn socket_address<A: Address>(address: A, port: Port) -> SocketAddr {
    (address.into(), port.number()).into()
}
