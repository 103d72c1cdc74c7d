//! The pause of a write service also holds the HTTP writes of its pool. This finds the services that it
//! holds, for the messages and the waits of operators.

use std::collections::BTreeMap;

use lb_config::{Mode, Route, Service, ServiceName};

use super::Balancer;

const fn takes_writes(service: &Service) -> bool {
    matches!(service.route, Route::Leader | Route::LeaderFirst)
}

impl Balancer {
    /// Returns the services that only wait because of another service's pause, each with that service.
    pub fn held_writes(&self) -> BTreeMap<ServiceName, ServiceName> {
        let mut pauses = self.layers.pauses.clone();
        let services = self.config().configured_services();
        let paused = services.filter(|service| service.pause.is_some());
        // Only a service that an operator has named has a stored pause.
        let (named, held): (Vec<_>, Vec<_>) = paused.partition(|it| pauses.delete(&it.name));
        let held = held.into_iter().filter_map(|held| {
            let mut named = named.iter();
            let cause = named.find(|it| it.pool == held.pool && takes_writes(it))?;
            Some((held.name.clone(), cause.name.clone()))
        });
        held.collect()
    }

    /// Returns the other services whose writes a pause of these `listeners` holds.
    pub(super) fn writes_held_by(&self, listeners: &[ServiceName]) -> Vec<ServiceName> {
        let services = &self.layers.file.services;
        let paused = listeners.first().and_then(|name| services.get(name));
        let pool = paused.filter(|it| takes_writes(it)).map(|it| &it.pool);
        let held = services.values().filter(|it| {
            it.mode == Mode::Http
                && takes_writes(it)
                && Some(&it.pool) == pool
                && !listeners.contains(&it.name)
        });
        held.map(|service| service.name.clone()).collect()
    }
}
