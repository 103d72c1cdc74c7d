//! The part of the configuration that the proxy needs and that is not in the policy's tables.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use foldhash::HashMap;
use lb_common::wire::proxy_header::Version;
use lb_config::{Change, Config, LocalPath, Service};
use rustix::net::getsockname;

use super::connection::Client;

/// The services, by their address and port.
#[derive(Debug, Default)]
pub(super) struct Settings {
    services: HashMap<SocketAddr, ServiceSettings>,
    /// The services that accept the PROXY protocol.
    behind_balancers: HashMap<SocketAddr, Service>,
    /// The listeners of each wildcard.
    wildcards: BTreeMap<SocketAddr, Vec<SocketAddr>>,
    /// The own addresses of the balancers in `[peers]`.
    balancers: Vec<IpAddr>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct ServiceSettings {
    pub(super) idle_timeout: Duration,
    pub(super) queue_timeout: Duration,
    pub(super) send_proxy: Option<Version>,
    /// False for the protocols of databases, whose drivers only send a FIN when they give up.
    pub(super) may_half_close: bool,
    pub(super) proxies_local_clients: bool,
    /// True if the listener keeps its filter while the proxy serves all connections. The filter rejects
    /// the clients behind interfaces that the file does not list.
    pub(super) keeps_filter: bool,
}

impl Settings {
    pub(super) fn new(config: &Config) -> Self {
        let services = config.services.values().map(|service| {
            let pool = config.pools.get(&service.pool);
            let settings = ServiceSettings {
                idle_timeout: service.idle_timeout,
                queue_timeout: service.queue_timeout,
                send_proxy: pool.and_then(|pool| pool.send_proxy).map(Into::into),
                may_half_close: pool.is_none_or(|pool| pool.sessions.is_none()),
                proxies_local_clients: config.local_path(service) == LocalPath::Proxy,
                keeps_filter: !service.mode.is_proxy() && !config.serves_other_interfaces(service),
            };
            (service.listen, settings)
        });
        let behind_balancers = config.services.values();
        let behind_balancers = behind_balancers.filter(|service| !service.accept_proxy.is_empty());
        Self {
            services: services.collect(),
            balancers: config
                .peers
                .iter()
                .flat_map(|peers| peers.balancers.clone())
                .collect(),
            wildcards: config.wildcard_listeners(),
            behind_balancers: behind_balancers
                .map(|service| (service.listen, service.clone()))
                .collect(),
        }
    }

    /// Keeps the idle timeouts of the services that only `previous` has, for their draining connections.
    pub(super) fn after(mut self, previous: &Self) -> Self {
        for (&listen, old) in &previous.services {
            let removed = ServiceSettings {
                idle_timeout: old.idle_timeout,
                ..self.of(listen)
            };
            self.services.entry(listen).or_insert(removed);
        }
        self
    }

    /// Returns the settings of a service. If it was removed before this agent started, only its drain
    /// ends its connections.
    pub(super) fn of(&self, listen: SocketAddr) -> ServiceSettings {
        self.services
            .get(&listen)
            .copied()
            .unwrap_or(ServiceSettings {
                idle_timeout: Change::DEADLINE_MAX,
                queue_timeout: Duration::ZERO,
                send_proxy: None,
                may_half_close: true,
                proxies_local_clients: false,
                keeps_filter: false,
            })
    }

    /// Returns the listener for a connection to `destination` that the socket of a wildcard has accepted.
    /// The first listener takes the addresses that the tables lack.
    pub(super) fn listener_for(&self, wildcard: SocketAddr, destination: SocketAddr) -> SocketAddr {
        let listeners = self
            .wildcards
            .get(&wildcard)
            .filter(|it| !it.contains(&destination));
        listeners.map_or(destination, |listeners| listeners[0])
    }

    /// Returns the address of this host at which a client is connected, if it can move to a peer.
    pub(super) fn vip_of(&self, client: &Client) -> Option<IpAddr> {
        if self.balancers.is_empty() {
            return None;
        }
        let local = SocketAddr::try_from(getsockname(&client.socket).ok()?).ok()?;
        // The hook in `connect()` leads to another port, at an address that stays.
        let is_steered = local.port() != client.request.listen.port();
        let stays = is_steered || local.ip().is_loopback() || self.balancers.contains(&local.ip());
        (!stays).then_some(local.ip())
    }

    /// Returns true if a connection from `client` must begin with a header of the PROXY protocol.
    pub(super) fn expects_header(&self, listen: SocketAddr, client: IpAddr) -> bool {
        let service = self.behind_balancers.get(&listen);
        service.is_some_and(|service| service.expects_proxy_header(client))
    }
}
