//! Allocation of service IDs and target IDs. An installed service or target keeps its ID.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use lb_common::tables::service::ServiceId;
use lb_common::tables::target::TargetId;
use lb_config::Mode;

use crate::tables::installed::{KernelTables, TargetEntry};

/// IDs in use and free IDs.
#[derive(Debug)]
pub struct IdAllocator<'a> {
    installed: &'a KernelTables,
    /// The ID for each VIP and port, including those of removed services.
    services: BTreeMap<SocketAddr, ServiceId>,
    /// The IDs that no new service may get. Targets and rules can outlive their service, and a new
    /// service with the same ID would inherit them.
    services_taken: BTreeSet<ServiceId>,
    targets: BTreeMap<(ServiceId, SocketAddr, Mode), TargetId>,
    /// All lower service IDs are in use.
    next_service: u16,
    /// All lower target IDs are in use.
    next_target: u32,
}

impl<'a> IdAllocator<'a> {
    /// Reads the IDs in use from the tables.
    ///
    /// - `previous_ids`: the IDs of removed services. A service that is added again with the same
    ///   VIP and port gets its old ID, so that it finds its draining targets again.
    /// - `targets`: only the targets of the services for which IDs will be requested. An index of
    ///   all targets would make each small plan as slow as the largest one.
    pub fn from_tables(
        installed: &'a KernelTables,
        previous_ids: &BTreeMap<SocketAddr, ServiceId>,
        targets: &BTreeMap<TargetId, TargetEntry>,
    ) -> Self {
        let installed_ids = installed
            .services
            .iter()
            .map(|(&listen, entry)| (listen, entry.id));
        let mut services = previous_ids.clone();
        services.extend(installed_ids);
        let target_services = installed.targets.values().map(|target| target.service);
        let services_taken = services.values().copied().chain(target_services);
        let services_taken =
            services_taken.chain(installed.rules.keys().map(|&(service, _)| service));
        Self {
            services_taken: services_taken.collect(),
            services,
            targets: targets
                .iter()
                .map(|(&id, target)| ((target.service, target.server, target.mode), id))
                .collect(),
            installed,
            next_service: 0,
            next_target: 1,
        }
    }

    /// Returns the ID of the service at `listen`, or `None` if there is no free ID.
    pub fn service(&mut self, listen: SocketAddr) -> Option<ServiceId> {
        if let Some(&id) = self.services.get(&listen) {
            return Some(id);
        }
        let room = u16::try_from(self.installed.service_room).unwrap_or(u16::MAX);
        let mut numbers = (self.next_service..room).map(ServiceId);
        let id = numbers.find(|id| !self.services_taken.contains(id))?;
        self.next_service = id.0 + 1;
        self.services.insert(listen, id);
        Some(id)
    }

    /// Returns the target ID for `server` in `service`, or `None` if there is no free ID. Each mode
    /// has its own target, because the mode of a connection is stored in its target.
    pub fn target_id(
        &mut self,
        service: ServiceId,
        server: SocketAddr,
        mode: Mode,
    ) -> Option<TargetId> {
        if let Some(&id) = self.targets.get(&(service, server, mode)) {
            return Some(id);
        }
        let mut numbers = (self.next_target..TargetId::CAPACITY).map(TargetId);
        let id = numbers.find(|id| !self.installed.targets.contains_key(id))?;
        self.next_target = id.0 + 1;
        self.targets.insert((service, server, mode), id);
        Some(id)
    }
}
