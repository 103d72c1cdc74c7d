//! Tracks whether a plan is needed, and which services get new tables in it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use ipnet::IpNet;
use lb_common::tables::service::ServiceId;
use lb_common::tables::target::TargetId;
use lb_config::{Access, Config, PoolName, Service, ServiceName, slot_count};

use crate::action::{Action, Notice};
use crate::agent::services::Services;
use crate::tables::desired::{self, NoRoom, ServiceSpec, TableChange};
use crate::tables::installed::KernelTables;

/// Maximum work that one plan spends on slot tables. It only counts services in which nothing but
/// the usable servers or their weights has changed. Copying a slot table costs one unit.
const TABLE_WORK_PER_PLAN: usize = 32;
/// A plan also takes time for every unchanged service. So it may spend at least one unit for this many
/// services, which limits the number of plans.
const SERVICES_PER_WORK: usize = 8;
/// The work to compute a slot table, which takes about a millisecond. If the previous service in
/// the plan needs an equal table, that table is copied instead, which costs one unit.
const NEW_TABLE_WORK: usize = 4;

#[derive(Clone, Debug, Default)]
pub(super) struct Planner {
    /// True if the desired tables may have changed.
    is_due: bool,
    /// What the installed tables of each service were computed from.
    specs: BTreeMap<SocketAddr, Arc<ServiceSpec>>,
    /// Pools that have changed since their services were compared with `specs`.
    changed_pools: BTreeSet<PoolName>,
    /// Services that get their new tables in a later plan.
    deferred_services: BTreeSet<ServiceName>,
    /// Index of the first deferred service in the configuration. The next plan starts with it.
    next_service: usize,
    /// Services and servers that were left out of the desired tables, because the BPF maps are
    /// full.
    without_room: Vec<NoRoom>,
}

impl Planner {
    /// Uses a new configuration, which `services` must already have.
    pub fn configure(&mut self, config: &Config, services: &Services) {
        self.without_room.clear();
        self.specs.retain(|it, _| services.name_at(it).is_some());
        self.review_all(config);
    }

    /// Makes the next plan compare all services with their tables, because their settings may have
    /// changed.
    pub fn review_all(&mut self, config: &Config) {
        self.changed_pools = config.pools.keys().cloned().collect();
        self.deferred_services.clear();
        self.is_due = true;
    }

    /// Makes the next plan compare the services of these pools with their tables.
    pub fn review<'a>(&mut self, pools: impl IntoIterator<Item = &'a PoolName>) {
        self.changed_pools.extend(pools.into_iter().cloned());
        self.is_due = true;
    }

    /// Requests a plan for a change that only affects drains.
    pub fn request_if(&mut self, is_needed: bool) {
        self.is_due |= is_needed;
    }

    pub fn is_due(&self) -> bool {
        self.is_due
    }

    /// Returns true if the servers or the routes of a pool may have changed since the last plan.
    pub fn has_changed_pools(&self) -> bool {
        !self.changed_pools.is_empty()
    }

    pub fn has_deferred_changes(&self) -> bool {
        !self.deferred_services.is_empty()
    }

    /// Returns what the installed tables of a service were computed from.
    pub fn spec(&self, listen: &SocketAddr) -> Option<&Arc<ServiceSpec>> {
        self.specs.get(listen)
    }

    /// Returns the specs of the changed services. Once the work reaches [`TABLE_WORK_PER_PLAN`],
    /// the remaining services are deferred to later plans, so that a leader change does not wait
    /// for a thousand tables. Services with a single slot are never deferred, because a deferred
    /// write service would still use the old leader while other services use the new one.
    pub fn changed_specs(
        &mut self,
        config: &Config,
        spec_of: impl Fn(&Service) -> Option<ServiceSpec>,
    ) -> Vec<ServiceSpec> {
        let changed_pools = std::mem::take(&mut self.changed_pools);
        let deferred = std::mem::take(&mut self.deferred_services);
        // Start with the first service that the last plan deferred, so that no service starves.
        let start = std::mem::take(&mut self.next_service);
        let services = config.services.values().enumerate();
        let services = services.clone().skip(start).chain(services.take(start));
        let (mut specs, mut left_out, mut work) = (Vec::new(), Vec::new(), 0);
        let work_max = TABLE_WORK_PER_PLAN.max(config.services.len() / SERVICES_PER_WORK);
        for (index, service) in services {
            let was_deferred = deferred.contains(&service.name);
            let previous = self.specs.get(&service.listen);
            if !was_deferred && previous.is_some() && !changed_pools.contains(&service.pool) {
                continue;
            }
            let is_full = work >= work_max;
            if was_deferred && is_full {
                left_out.push((index, service.name.clone()));
                continue;
            }
            let Some(spec) = spec_of(service) else {
                continue;
            };
            if previous.is_some_and(|previous| **previous == spec) {
                continue;
            }
            if previous.is_some_and(|previous| spec.only_needs_new_table(previous)) {
                if is_full {
                    left_out.push((index, service.name.clone()));
                    continue;
                }
                let is_copy = specs.last().is_some_and(|last| spec.has_table_of(last));
                work += if is_copy { 1 } else { NEW_TABLE_WORK };
            }
            specs.push(spec);
        }
        self.next_service = left_out.first().map_or(0, |(index, _)| *index);
        self.deferred_services = left_out.into_iter().map(|(_, name)| name).collect();
        specs
    }

    /// Returns how the tables must change. In the usual case, no input of the tables has changed,
    /// and the result is empty.
    pub fn table_change(
        &mut self,
        config: &Config,
        installed: &KernelTables,
        services: &mut Services,
        specs: Vec<ServiceSpec>,
        unused: &BTreeSet<TargetId>,
        actions: &mut Vec<Action>,
    ) -> TableChange {
        let mut installed_services = installed.services.keys();
        let has_removed_service =
            installed_services.any(|listen| services.name_at(listen).is_none());
        let private_rules = config.private_clients.iter();
        let private_rules = private_rules.map(|&prefix| (ServiceId::PRIVATE, prefix));
        // No ID is higher, and the default network comes before all others.
        let installed_rules = installed
            .rules
            .range((ServiceId::PRIVATE, IpNet::default())..);
        let has_private_rules = installed_rules
            .map(|(&rule, _)| rule)
            .eq(private_rules.clone());
        if specs.is_empty() && unused.is_empty() && !has_removed_service && has_private_rules {
            return TableChange::default();
        }
        let records = services.records().iter();
        let previous_ids = records.map(|(&id, record)| (record.listen, id)).collect();
        let half_lengths = slot_count::half_lengths(config);
        let mut change =
            desired::build_tables(installed, &previous_ids, &half_lengths, &specs, unused);
        change
            .desired
            .rules
            .extend(private_rules.map(|rule| (rule, Access::Allow)));
        let without_room = change.without_room.iter();
        for &(listen, server) in without_room.filter(|entry| !self.without_room.contains(entry)) {
            if let Some(service) = services
                .name_at(&listen)
                .and_then(|it| config.services.get(it))
            {
                let service = service.label();
                actions.push(Action::Notice(Notice::TablesFull { service, server }));
            }
        }
        for spec in specs {
            services.set_serving(spec.listen, &change.desired);
            self.specs.insert(spec.listen, Arc::new(spec));
        }
        // Store no spec for a service that lacked space, so that the next plan treats the service
        // as changed and tries again.
        for (listen, _) in &change.without_room {
            self.specs.remove(listen);
        }
        self.without_room.clone_from(&change.without_room);
        change
    }

    /// Ends a plan. If a service had no space in the tables, the next event gets a plan too, because
    /// the removal of another service may have freed space.
    pub fn finish(&mut self) {
        self.is_due = self.has_deferred_changes()
            || self.without_room.iter().any(|(_, server)| server.is_none());
    }
}
