//! Maps the addresses of a connection to the names in the configuration.

use std::borrow::Cow;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use lb_common::tables::target::TargetId;
use lb_config::{Config, PoolName, ServerName, ServiceName};
use lb_kernel::tables::canonical_socket_address;
use lb_proxy::LogEntry;

/// Names for a connection. If a service or server is no longer in the configuration, its address is
/// used as its name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectionNames<'a> {
    /// Name of the service.
    pub service: Cow<'a, str>,
    /// Name of its pool.
    pub pool: Cow<'a, str>,
    /// Name of the server. `None` if no server was selected.
    pub server: Option<Cow<'a, str>>,
}

/// Names of all services and servers.
#[derive(Debug, Default)]
pub struct NameTable(HashMap<SocketAddr, Listener>);

#[derive(Debug)]
struct Listener {
    service: ServiceName,
    pool: PoolName,
    servers: Arc<HashMap<SocketAddr, ServerName>>,
}

impl NameTable {
    /// Collects the names in `config`.
    pub fn new(config: &Config) -> Self {
        let pools = config.pools.iter().map(|(name, pool)| {
            let servers = pool.servers.iter();
            let servers = servers.map(|server| (server.address, server.name.clone()));
            (name, Arc::new(servers.collect::<HashMap<_, _>>()))
        });
        let pools: HashMap<_, _> = pools.collect();
        let services = config.listening_services().map(|service| {
            let servers = pools.get(&service.pool).cloned().unwrap_or_default();
            let listener = Listener {
                service: service.name.clone(),
                pool: service.pool.clone(),
                servers: match service.server_port {
                    None => servers,
                    Some(_) => {
                        let servers = servers.iter();
                        let names_by_address = servers.map(|(address, name)| {
                            (service.server_address(*address), name.clone())
                        });
                        Arc::new(names_by_address.collect())
                    }
                },
            };
            (service.listen, listener)
        });
        Self(services.collect())
    }

    /// Returns the names for a connection or a request.
    pub fn look_up(&self, LogEntry { ended, request }: &LogEntry) -> ConnectionNames<'_> {
        let vip = canonical_socket_address(ended.vip, ended.vip_port);
        let listener = self.0.get(&vip);
        let has_server = request
            .as_ref()
            .map_or(ended.target != TargetId::NONE, |it| it.has_server);
        let server = has_server.then(|| {
            let address = canonical_socket_address(ended.server, ended.server_port);
            let known = listener.and_then(|listener| listener.servers.get(&address));
            known.map_or_else(|| address.to_string().into(), |name| name.as_str().into())
        });
        ConnectionNames {
            service: listener.map_or_else(
                || vip.to_string().into(),
                |listener| listener.service.as_str().into(),
            ),
            pool: listener.map_or("-".into(), |listener| listener.pool.as_str().into()),
            server,
        }
    }
}
