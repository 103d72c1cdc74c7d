//! Writes the engine's plans to the kernel's tables, and reads the tables that a previous agent
//! left.

mod convert;
mod family;

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::time::Duration;

use aya::maps::{Array, MapData, MapError, PerCpuArray, PerCpuValues};
pub use convert::{kernel_service, kernel_target, kernel_timeouts, rule_prefix};
use family::FamilyTables;
pub use family::{Family, SnatConfig, socket_address};
use lb_common::base::order;
use lb_common::tables::counters::{TargetCounters, Traffic, target_traffic_index};
use lb_common::tables::filter::AddressFilter;
use lb_common::tables::flow::Direction;
use lb_common::tables::service::{Listener, ServiceId};
use lb_common::tables::siblings::Siblings;
use lb_common::tables::target::{Generation, Load, TargetId};
use lb_common::tables::variables::{TIMEOUTS, Variables};
use lb_common::wire::addr::{Address as _, Ipv4, Ipv6, Port};
use lb_config::Mode;
use lb_engine::{KernelTables, Op, TargetEntry};
use thiserror::Error;

use crate::lease::Lease;
use crate::load::{Datapath, OpenError};
use crate::slots::Slots;

/// Why a step of a plan could not be applied.
#[derive(Debug, Error)]
pub enum TableError {
    /// A map cannot be read or written.
    #[error("cannot {action}")]
    Map {
        /// What was attempted.
        action: String,
        /// The error of the kernel.
        source: MapError,
    },
    /// SLOTS has too few entries.
    #[error("cannot store {count} slots, starting at {first}")]
    Slots {
        /// The first slot.
        first: u32,
        /// The number of slots.
        count: usize,
    },
    /// SNATS has no room for another source address.
    #[error(
        "the host uses too many source addresses towards the servers; set the ones to use in \
         snat.addresses"
    )]
    TooManySnats,
    /// An address does not have the same address family as its server.
    #[error("{0} and its server have different address families")]
    WrongFamily(IpAddr),
}

/// The maps that the agent writes.
pub struct Tables {
    v4: FamilyTables<Ipv4>,
    v6: FamilyTables<Ipv6>,
    addresses: Array<MapData, AddressFilter>,
    /// The current value of ADDRESSES.
    filter: AddressFilter,
    sized: SizedMaps,
    /// Number of services for which the maps have room.
    service_room: u32,
    generations: Array<MapData, Generation>,
    variables: Variables,
    load: Array<MapData, Load>,
    siblings: Array<MapData, u32>,
    lease: Lease,
}

/// The maps that grow with the configuration.
struct SizedMaps {
    slots: Slots,
    traffic: PerCpuArray<MapData, Traffic>,
    counters: PerCpuArray<MapData, TargetCounters>,
    resets: PerCpuArray<MapData, u64>,
}

impl SizedMaps {
    fn open(datapath: &Datapath) -> Result<Self, OpenError> {
        Ok(Self {
            slots: Slots::map(&datapath.reopen_map("SLOTS")?).map_err(OpenError::Slots)?,
            traffic: datapath.reopen_typed_map("TARGET_TRAFFIC")?,
            counters: datapath.reopen_typed_map("TARGET_COUNTERS")?,
            resets: datapath.reopen_typed_map("TARGET_RESETS")?,
        })
    }
}

/// Runs `$body` with the tables and the address of the family that `$ip` belongs to.
macro_rules! by_family {
    ($this:ident, $ip:expr, |$tables:ident, $address:ident| $body:expr) => {
        match $ip {
            IpAddr::V4(address) => {
                let ($tables, $address) = (&mut $this.v4, Ipv4::from(address));
                $body
            }
            IpAddr::V6(address) => {
                let ($tables, $address) = (&mut $this.v6, Ipv6::from(address));
                $body
            }
        }
    };
}

impl Tables {
    /// Opens the tables of `datapath`. `sources` contains the source addresses and ports for
    /// connections to servers.
    ///
    /// # Errors
    /// A map does not exist or has another type.
    pub fn open(datapath: &Datapath, sources: &SnatConfig) -> Result<Self, OpenError> {
        Ok(Self {
            v4: FamilyTables::open(datapath, sources)?,
            v6: FamilyTables::open(datapath, sources)?,
            addresses: datapath.reopen_typed_map("ADDRESSES")?,
            filter: AddressFilter::EMPTY,
            sized: SizedMaps::open(datapath)?,
            service_room: datapath
                .reopen_map("SERVICE_LOAD")?
                .info()
                .map_err(aya::EbpfError::from)?
                .max_entries(),
            generations: datapath.reopen_typed_map("GENERATIONS")?,
            variables: datapath.reopen_typed_map("VARIABLES")?,
            siblings: datapath.reopen_typed_map("SELECTION")?,
            load: datapath.reopen_typed_map("LOAD")?,
            lease: Lease {
                stored: datapath.reopen_typed_map("LEASE")?,
                variables: datapath.reopen_typed_map("VARIABLES")?,
            },
        })
    }

    /// Opens the maps again that [`Datapath::extend`] may have replaced.
    ///
    /// # Errors
    /// A map cannot be opened.
    pub fn reopen(&mut self, datapath: &Datapath) -> Result<(), OpenError> {
        self.sized = SizedMaps::open(datapath)?;
        Ok(())
    }

    /// Returns empty tables that have room for as many services as the kernel's maps.
    pub fn empty(&self) -> KernelTables {
        KernelTables {
            service_room: self.service_room,
            ..KernelTables::default()
        }
    }

    /// Reads the content of the tables. They are empty after the first start.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn read_installed(&mut self) -> Result<KernelTables, TableError> {
        let mut installed = self.empty();
        self.filter = self
            .addresses
            .get(&0, 0)
            .map_err(map_error("read ADDRESSES"))?;
        self.v4.read_back(&mut installed)?;
        self.v6.read_back(&mut installed)?;
        for service in installed.services.values_mut() {
            let needs_agent = self.lease.is_needed_by(service.id);
            service.settings.needs_agent = needs_agent.map_err(map_error("read the lease"))?;
            let length = service.range_length() as usize;
            let range = self.sized.slots.load(service.first_slot, length);
            installed.slots.insert(service.first_slot, range.into());
        }
        Ok(installed)
    }

    /// Writes all installed targets again, because the configured source addresses and ports may
    /// have changed.
    ///
    /// # Errors
    /// A map cannot be written.
    pub fn rewrite_targets(&mut self, installed: &KernelTables) -> Result<(), TableError> {
        for snat in self.v4.snats().to_vec() {
            self.add_to_filter(|filter| filter.add_snat(&snat))?;
        }
        for snat in self.v6.snats().to_vec() {
            self.add_to_filter(|filter| filter.add_snat(&snat))?;
        }
        self.v4.store_snats()?;
        self.v6.store_snats()?;
        for (&id, target) in &installed.targets {
            self.set_target(id, target)?;
        }
        Ok(())
    }

    /// Lets new connections from the configured source addresses use only `ports`, which must be a part
    /// of the configured ports. Open and replicated connections keep working with all of those.
    ///
    /// # Errors
    /// A map cannot be written.
    pub fn restrict_source_ports(&mut self, ports: &RangeInclusive<u16>) -> Result<(), TableError> {
        self.v4.set_source_ports(ports)?;
        self.v6.set_source_ports(ports)
    }

    /// Sets how long an ended connection keeps its entry before the kernel may reclaim it.
    ///
    /// # Errors
    /// The map cannot be written.
    pub fn set_timeouts(&mut self, timeouts: &lb_config::Timeouts) -> Result<(), TableError> {
        let result = self
            .variables
            .set(TIMEOUTS, convert::kernel_timeouts(timeouts));
        result.map_err(map_error("set the timeouts"))
    }

    /// Renews the [lease](lb_common::tables::lease). If it had ended, returns how long ago.
    ///
    /// # Errors
    /// A map cannot be accessed.
    pub fn renew_lease(&mut self) -> Result<Option<Duration>, TableError> {
        self.lease.renew().map_err(map_error("renew the lease"))
    }

    /// Removes the lease, if no service needs it.
    ///
    /// # Errors
    /// A map cannot be written.
    pub fn remove_lease(&mut self) -> Result<(), TableError> {
        self.lease.remove().map_err(map_error("remove the lease"))
    }

    /// Writes an element of SIBLINGS.
    ///
    /// # Errors
    /// The map cannot be written.
    pub fn set_siblings(&mut self, index: u32, siblings: Siblings) -> Result<(), TableError> {
        self.siblings
            .set(ServiceId::CAPACITY + index, &siblings.0, 0)
            .map_err(map_error("link the listeners of a wildcard"))
    }

    /// Applies one step of a plan. The proxy's services and targets are left out, so that the kernel
    /// program passes their packets to the host.
    ///
    /// # Errors
    /// A map cannot be written. The step has no effect then.
    pub fn apply(&mut self, op: &Op) -> Result<(), TableError> {
        let result = self.write(op);
        // Each step comes before the next step, and before the search for connections to reset.
        order::full_barrier();
        result
    }

    fn write(&mut self, op: &Op) -> Result<(), TableError> {
        match op {
            // The counters of both data paths are added up, and the ID may have been in use here.
            Op::SetTarget { id, target } if target.mode == Mode::Proxy => self.reset_counters(*id),
            Op::SetService { listen, service } if service.settings.is_proxied => {
                // The kernel path may still carry its open and replicated connections.
                if service.settings.needs_agent {
                    let marked = self.lease.set_needed(service.id, true);
                    marked.map_err(map_error("mark a service in the lease"))?;
                }
                self.write(&Op::RemoveService { listen: *listen })
            }
            Op::SetTarget { id, target } => self.set_target(*id, target),
            Op::SetSlots { first, targets } => self.set_slots(*first, targets),
            Op::SetService { listen, service } => {
                self.lease
                    .set_needed(service.id, service.settings.needs_agent)
                    .map_err(map_error("mark a service in the lease"))?;
                self.add_listener(*listen)?;
                by_family!(self, listen.ip(), |tables, address| {
                    tables.set_service(*listen, address, service)
                })
            }
            Op::RemoveService { listen } => by_family!(self, listen.ip(), |tables, address| {
                tables.remove_service(*listen, address)
            }),
            Op::SetRule {
                service,
                prefix,
                access,
            } => by_family!(self, prefix.addr(), |tables, address| {
                tables.set_rule(*service, address, *prefix, *access)
            }),
            Op::RemoveRule { service, prefix } => {
                by_family!(self, prefix.addr(), |tables, address| {
                    tables.remove_rule(*service, address, *prefix)
                })
            }
            Op::ResetConnections { id } => self.increment_generation(*id),
            Op::ClearTarget { id } => {
                // Another balancer may report connections to this target until it
                // learns that the target is gone. Incrementing the generation makes these
                // connections stale, so that they are not assigned to the next target that gets
                // this ID.
                self.increment_generation(*id)?;
                self.v4.clear_target(*id)?;
                self.v6.clear_target(*id)
            }
        }
    }

    /// Returns the number of times that the connections of a target were reset.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn generation(&self, id: TargetId) -> Result<Generation, TableError> {
        let generation = self.generations.get(&id.0, 0);
        generation.map_err(map_error("read the number of connection resets"))
    }

    /// Lets the policy see the replies to a source address, even if no target has used it yet. This
    /// takes about a millisecond.
    ///
    /// # Errors
    /// The map cannot be written.
    pub fn add_source_address(&mut self, source: IpAddr) -> Result<(), TableError> {
        by_family!(self, source, |tables, address| {
            let snat = tables.snat_of(address);
            self.add_to_filter(|filter| filter.add_snat(&snat))
        })
    }

    fn set_target(&mut self, id: TargetId, entry: &TargetEntry) -> Result<(), TableError> {
        if !self.v4.is_installed(id)? && !self.v6.is_installed(id)? {
            self.reset_counters(id)?;
        }
        // A target can get replicated connections although the proxy has served its service so far.
        self.add_listener(entry.listen)?;
        by_family!(self, entry.server.ip(), |tables, address| {
            if let Some(snat) = tables.reply_address(address, entry)? {
                self.add_to_filter(|filter| filter.add_snat(&snat))?;
            }
        });
        by_family!(self, entry.server.ip(), |tables, address| {
            tables.set_target(id, address, entry)
        })
    }

    fn add_listener(&mut self, listen: SocketAddr) -> Result<(), TableError> {
        by_family!(self, listen.ip(), |_tables, address| {
            let listener = Listener::new(address, Port::new(listen.port()));
            self.add_to_filter(|filter| filter.add_listener(&listener))
        })
    }

    /// Adds addresses to the filter in ADDRESSES. Packets to other addresses are not looked up in
    /// the tables, so this must happen before packets can arrive at a new address.
    fn add_to_filter(&mut self, add: impl FnOnce(&mut AddressFilter)) -> Result<(), TableError> {
        let old_filter = self.filter;
        add(&mut self.filter);
        if self.filter == old_filter {
            return Ok(());
        }
        let result = self.addresses.set(0, &self.filter, 0);
        // The filter comes before the service or target that uses the address.
        order::barrier();
        result.map_err(map_error("set ADDRESSES"))
    }

    /// Resets the counters of a target ID, because IDs are reused.
    fn reset_counters(&mut self, id: TargetId) -> Result<(), TableError> {
        let failed = format!("reset the counters of target {}", id.0);
        for direction in [Direction::Forward, Direction::Reply] {
            let index = target_traffic_index(id, direction);
            self.sized
                .traffic
                .set(index, zeros()?, 0)
                .map_err(map_error(&failed))?;
        }
        let load = self.load.set(id.0, &Load::default(), 0);
        load.map_err(map_error(&failed))?;
        let resets = self.sized.resets.set(id.0, zeros()?, 0);
        resets.map_err(map_error(&failed))?;
        self.sized
            .counters
            .set(id.0, zeros()?, 0)
            .map_err(map_error(&failed))
    }

    /// Writes targets to slots. A single slot is replaced atomically. A range of several slots is
    /// not, so it is only written while packets do not use it yet.
    fn set_slots(&mut self, first: u32, targets: &[TargetId]) -> Result<(), TableError> {
        let stored = self.sized.slots.store(first, targets);
        stored.ok_or(TableError::Slots {
            first,
            count: targets.len(),
        })
    }

    /// Increments the generation of a target, which resets its connections. Only this agent writes
    /// generations, so the value cannot change between the read and the write.
    fn increment_generation(&mut self, id: TargetId) -> Result<(), TableError> {
        let failed = format!("reset the connections of target {}", id.0);
        let Generation(generation) = self.generations.get(&id.0, 0).map_err(map_error(&failed))?;
        self.generations
            .set(id.0, &Generation(generation.wrapping_add(1)), 0)
            .map_err(map_error(&failed))
    }
}

/// Returns a zero for each CPU.
fn zeros<V: aya::Pod + Default>() -> Result<PerCpuValues<V>, TableError> {
    let failed = |source| map_error("reset counters")(MapError::IoError(source));
    let cpus = aya::util::nr_cpus().map_err(|(_, source)| failed(source))?;
    PerCpuValues::try_from(vec![V::default(); cpus.get() as usize]).map_err(failed)
}

fn map_error(action: &str) -> impl FnOnce(MapError) -> TableError {
    let action = action.to_owned();
    move |source| TableError::Map { action, source }
}

/// Returns an address and port for display. An IPv4-mapped IPv6 address is converted back to IPv4.
pub fn canonical_socket_address(address: Ipv6, port: Port) -> SocketAddr {
    let address = std::net::Ipv6Addr::from(address).to_canonical();
    (address, port.number()).into()
}

/// Returns an address as IPv6. An IPv4 address is mapped.
pub fn mapped_address(address: IpAddr) -> Ipv6 {
    match address {
        IpAddr::V4(address) => Ipv4::from(address).mapped(),
        IpAddr::V6(address) => address.into(),
    }
}
