//! The TLS of the services in the mode `http`.

use std::collections::BTreeMap;
use std::sync::Arc;

use lb_config::{Config, ServiceName};

use crate::{FileError, Port, Renewed, Report, Servers, Source};

/// The TLS of all services.
#[derive(Clone, Default)]
pub struct Services(BTreeMap<ServiceName, ServiceTls>);

/// The two ends of a service.
#[derive(Clone, Default)]
pub struct ServiceTls {
    /// From `tls`.
    pub port: Option<Arc<Port>>,
    /// From `server_tls`.
    pub servers: Option<Arc<Servers>>,
}

impl Services {
    /// Reads the files of all services, and starts to renew them.
    ///
    /// Unlike [`check_services`](crate::check_services), this accepts an expired certificate: it must
    /// not keep the other services from starting.
    ///
    /// # Errors
    /// The first file that cannot be used.
    pub fn read(config: &Config) -> Result<Self, FileError> {
        let mut services = Self::default();
        for service in config.configured_services() {
            let port = Port::read(service)?.map(Arc::new);
            let servers = Servers::read(service, config)?.map(Arc::new);
            if port.is_some() || servers.is_some() {
                services
                    .0
                    .insert(service.name.without_address(), ServiceTls { port, servers });
            }
        }
        services.set_servers(config);
        Ok(services)
    }

    /// Replaces all services by those of a reload. They keep their counters, and all that has not
    /// changed. The caller must call [`Self::set_servers`] afterwards.
    pub fn replace(&mut self, mut new: Self) {
        for (name, new) in &mut new.0 {
            let Some(old) = self.0.get(name) else {
                continue;
            };
            if let (Some(new), Some(old)) = (&mut new.port, &old.port) {
                *new = new.succeed(old);
            }
            if let (Some(new), Some(old)) = (&mut new.servers, &old.servers) {
                *new = new.succeed(old);
            }
        }
        *self = new;
    }

    /// Must be called for each active configuration, because DNS and clusters change the servers.
    pub fn set_servers(&self, config: &Config) {
        for service in config
            .configured_services()
            .filter(|it| it.server_tls.is_some())
        {
            let tls = self.get(&service.name.without_address());
            let servers = tls.and_then(|tls| tls.servers.as_ref());
            if let Some((servers, pool)) = servers.zip(config.pools.get(&service.pool)) {
                servers.set_servers(service, &pool.servers);
            }
        }
    }

    /// Returns the TLS of a service, by its name without an address. Each service with a key for TLS has one.
    pub fn get(&self, name: &ServiceName) -> Option<&ServiceTls> {
        self.0.get(name)
    }

    /// Returns the certificates, the counters and the warnings of all services.
    pub fn report(&self) -> Report {
        let mut report = Report::default();
        for (name, ServiceTls { port, servers }) in &self.0 {
            if let Some(port) = port {
                port.add_to(name, &mut report);
            }
            if let Some(servers) = servers {
                servers.add_to(name, &mut report);
            }
        }
        report
    }
}

/// Returns true if both are absent, or have the same settings and contents.
pub(crate) fn is_same<S: Source + PartialEq>(
    new: &Option<Arc<Renewed<S>>>,
    old: &Option<Arc<Renewed<S>>>,
) -> bool {
    match (new, old) {
        (Some(new), Some(old)) => new.is_same(old),
        _ => new.is_none() && old.is_none(),
    }
}
