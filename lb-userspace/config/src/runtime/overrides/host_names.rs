//! Servers that an operator added with a host name. They are resolved like the servers in the
//! configuration file.

use super::{Override, Overrides, Presence, ServerKey};
use crate::base::name::ServerName;
use crate::model::{Config, Endpoint, HostServers, Pool, ResolvedAddresses, Server};

impl Overrides {
    /// Returns the configuration of `file` with the added host names.
    #[must_use]
    pub fn add_host_names(&self, file: &Config) -> Config {
        let mut config = file.clone();
        for ((pool, name), server_override) in &self.0 {
            if let Some(pool) = config.pools.get_mut(pool) {
                let host_servers = server_override.host_servers(name, pool);
                // The host name may have been added to the configuration file since the override
                // was made.
                let is_known = |host| pool.host_servers.iter().any(|other| other.host == host);
                let new = host_servers.filter(|host_servers| !is_known(host_servers.host.clone()));
                pool.host_servers.extend(new);
            }
        }
        config
    }

    /// Returns true if the server was added with a host name that is not resolved yet.
    pub(super) fn is_unresolved(&self, config: &Config, name: &ServerKey) -> bool {
        let added_host =
            self.0
                .get(name)
                .and_then(|server_override| match &server_override.presence {
                    Some(Presence::Added {
                        address: Endpoint::Host(host),
                        ..
                    }) => Some(host),
                    _ => None,
                });
        let pool = config.pools.get(&name.0);
        let mut servers = pool.into_iter().flat_map(|pool| &pool.servers);
        added_host.is_some() && !servers.any(|server| server.host.as_ref() == added_host)
    }
}

impl Override {
    fn host_servers(&self, name: &ServerName, pool: &Pool) -> Option<HostServers> {
        let Some(Presence::Added {
            address: Endpoint::Host(host),
            check_port,
            max_connections,
        }) = &self.presence
        else {
            return None;
        };
        let (check_port, agent_port) = (check_port.or(pool.check.port), pool.check.agent.port);
        let unspecified = HostServers::unresolved_address(host);
        Some(HostServers {
            host: host.clone(),
            position: pool.servers.len(),
            template: Server {
                host: Some(host.clone()),
                weight: self.weight.unwrap_or(Server::WEIGHT),
                max_connections: *max_connections,
                ..Server::new(name.clone(), unspecified, check_port, agent_port)
            },
            check_port,
            agent_port,
            addresses: ResolvedAddresses::default(),
        })
    }
}
