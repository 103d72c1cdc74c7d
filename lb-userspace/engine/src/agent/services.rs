//! The state of the services: their IDs in the tables, and their targets for new connections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lb_api::ServiceState;
use lb_common::tables::service::ServiceId;
use lb_common::tables::target::TargetId;
use lb_config::{Config, PoolName, QuietTime, Service, ServiceName};

use crate::action::{Action, Notice};
use crate::tables::installed::KernelTables;

/// What is known about a service in the tables. This is kept for removed services as long as they
/// have targets.
#[derive(Clone, Debug)]
pub struct ServiceRecord {
    pub listen: SocketAddr,
    pub drain_timeout: Duration,
    pub quiet_time: QuietTime,
    pub pool: Option<PoolName>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Services {
    /// The configured services, by VIP and port.
    listeners: BTreeMap<SocketAddr, ServiceName>,
    /// Targets for new connections, by VIP and port of the service.
    serving: Arc<BTreeMap<SocketAddr, BTreeSet<TargetId>>>,
    /// Last known state of each service, and when the service entered it. Used to report changes.
    states: BTreeMap<SocketAddr, (ServiceState, Instant)>,
    /// Services in the tables, and removed services that still have targets.
    records: BTreeMap<ServiceId, ServiceRecord>,
}

impl Services {
    /// Uses the services of a new configuration. A removed service only keeps its record.
    pub fn configure(&mut self, config: &Config, installed: &KernelTables) {
        let services = config.services.values();
        self.listeners = services.map(|it| (it.listen, it.name.clone())).collect();
        let is_configured = |listen: &SocketAddr| self.listeners.contains_key(listen);
        Arc::make_mut(&mut self.serving).retain(|listen, _| is_configured(listen));
        self.states.retain(|listen, _| is_configured(listen));
        self.update_records(config, installed);
    }

    /// Returns the configured service with this VIP and port.
    pub fn name_at(&self, listen: &SocketAddr) -> Option<&ServiceName> {
        self.listeners.get(listen)
    }

    pub fn records(&self) -> &BTreeMap<ServiceId, ServiceRecord> {
        &self.records
    }

    /// Returns the targets for new connections of a service.
    pub fn serving(&self, listen: &SocketAddr) -> Option<&BTreeSet<TargetId>> {
        self.serving.get(listen)
    }

    /// Stores the targets that a service has in the slots of `tables`.
    pub fn set_serving(&mut self, listen: SocketAddr, tables: &KernelTables) {
        Arc::make_mut(&mut self.serving).insert(listen, tables.selectable(listen));
    }

    /// Returns when a service entered its state.
    pub fn state_since(&self, service: &Service) -> Option<Instant> {
        self.states.get(&service.listen).map(|&(_, since)| since)
    }

    /// Updates what is known about the services in the tables. Removed services stay as long as
    /// they have targets.
    pub fn update_records(&mut self, config: &Config, installed: &KernelTables) {
        let targets = installed.targets.values();
        let used_ids: BTreeSet<ServiceId> = targets.map(|target| target.service).collect();
        self.records.retain(|id, _| used_ids.contains(id));
        // The kernel's tables have no entry for a service that is proxied, or whose address is gone. After
        // a start, only its targets show its ID.
        let targets = installed.targets.values();
        let orphans = targets.filter(|target| !self.records.contains_key(&target.service));
        let mut ids = BTreeMap::from_iter(orphans.map(|target| (target.service, target.listen)));
        let entries = installed.services.iter();
        ids.extend(entries.map(|(&listen, entry)| (entry.id, listen)));
        for (id, listen) in ids {
            let name = self.listeners.get(&listen);
            let service = name.and_then(|name| config.services.get(name));
            let record = match (service, self.records.get(&id)) {
                (Some(service), _) => ServiceRecord {
                    listen,
                    drain_timeout: service.drain_timeout,
                    quiet_time: service.quiet_time,
                    pool: Some(service.pool.clone()),
                },
                (None, Some(old)) => ServiceRecord {
                    listen,
                    ..old.clone()
                },
                (None, None) => ServiceRecord {
                    listen,
                    drain_timeout: Service::DRAIN_TIMEOUT,
                    quiet_time: QuietTime::Off,
                    pool: None,
                },
            };
            self.records.insert(id, record);
        }
    }

    /// Returns the targets for new connections of all services.
    pub fn all_serving(&self) -> BTreeSet<TargetId> {
        self.serving.values().flatten().copied().collect()
    }

    /// Returns the state of a service.
    pub fn state(&self, service: &Service) -> ServiceState {
        let serving = self.serving.get(&service.listen);
        if service.pause.is_some() {
            ServiceState::Paused
        } else if serving.is_some_and(|targets| !targets.is_empty()) {
            ServiceState::Serving
        } else {
            ServiceState::NoTarget
        }
    }

    /// Stores the current state of each service. Returns the notices about changes.
    pub fn update_states(&mut self, now: Instant, config: &Config) -> Vec<Action> {
        let changes = config.services.values().filter_map(|service| {
            let state = self.state(service);
            let known = self.states.get(&service.listen).copied();
            if known.is_none_or(|(previous, _)| previous != state) {
                self.states.insert(service.listen, (state, now));
            }
            let previous = known.map_or(ServiceState::NoTarget, |(previous, _)| previous);
            // The further listeners of a wildcard change together with the first one, and so do reads in
            // a pause.
            let is_own_change = match service.is_for_reads() {
                true => {
                    state == ServiceState::NoTarget
                        || (previous, state) == (ServiceState::NoTarget, ServiceState::Serving)
                }
                false => service.is_configured(),
            };
            (state != previous && is_own_change).then(|| {
                Action::Notice(Notice::Service {
                    service: service.label(),
                    state,
                    after_pause: previous == ServiceState::Paused,
                })
            })
        });
        changes.collect()
    }
}
