//! Checks for servers that an operator adds. They follow the same rules as the servers in the
//! configuration file.

use std::net::SocketAddr;

use lb_common::tables::target::TargetId;

use super::ServerKey;
use crate::base::name::PoolName;
use crate::model::{Config, Host, Server};

/// Checks that the pool can have a new server with this name and host name. If `already_added` is
/// true, the server may be in `config` already.
pub(super) fn check_new_host(
    config: &Config,
    name: &ServerKey,
    host: &Host,
    already_added: bool,
) -> Result<(), String> {
    let (pool, server) = name;
    let Some(pool_config) = config.pools.get(pool) else {
        return find_server(config, name).map(drop);
    };
    let is_same_server = |known_host: Option<&Host>| already_added && known_host == Some(host);
    let mut servers = pool_config.servers.iter();
    let mut host_entries = pool_config.host_servers.iter();
    if servers.any(|known| known.name == *server && !is_same_server(known.host.as_ref()))
        || host_entries
            .any(|known| known.template.name == *server && !is_same_server(Some(&known.host)))
    {
        return Err(format!("pool {pool} already has a server {server}"));
    }
    let mut other_entries = pool_config.host_servers.iter();
    match other_entries.find(|known| known.host == *host && known.template.name != *server) {
        Some(other) => {
            let other = &other.template.name;
            Err(format!(
                "server {other} of pool {pool} already has the address {host}"
            ))
        }
        None => Ok(()),
    }
}

/// Checks that the pool can have a new server with this name and address.
pub(super) fn check_new_server(
    config: &Config,
    name: &ServerKey,
    address: SocketAddr,
) -> Result<(), String> {
    let (pool, server) = name;
    let Some(pool_config) = config.pools.get(pool) else {
        return find_server(config, name).map(drop);
    };
    config.check_server_ip(pool, address.ip())?;
    if pool_config
        .servers
        .iter()
        .any(|known| known.name == *server)
    {
        return Err(format!("pool {pool} already has a server {server}"));
    }
    let mut other_servers = pool_config.servers.iter();
    if let Some(other) = other_servers.find(|known| known.address == address) {
        return Err(format!(
            "server {} of pool {pool} already has the address {address}",
            other.name
        ));
    }
    config.check_server_address(pool, address)?;
    if config.snat.addresses.contains(&address.ip()) {
        return Err(format!("{} is an address of [snat]", address.ip()));
    }
    let services = config.services.values();
    let sizes = services.filter_map(|service| {
        let servers = config.pools.get(&service.pool)?.servers.len();
        Some(servers + usize::from(service.pool == *pool))
    });
    if sizes.sum::<usize>() >= TargetId::CAPACITY as usize {
        return Err("the kernel's table of targets is full".to_owned());
    }
    Ok(())
}

/// Returns the server with this name, or an error that lists the known names.
pub(super) fn find_server<'a>(
    config: &'a Config,
    (pool, server): &ServerKey,
) -> Result<&'a Server, String> {
    let Some(pool_config) = config.pools.get(pool) else {
        let known: Vec<&str> = config.pools.keys().map(PoolName::as_str).collect();
        return Err(format!(
            "there is no pool {pool}; known: {}",
            known.join(", ")
        ));
    };
    let mut servers = pool_config.servers.iter();
    servers
        .find(|known_server| known_server.name == *server)
        .ok_or_else(|| {
            let known: Vec<&str> = pool_config
                .servers
                .iter()
                .map(|known_server| known_server.name.as_str())
                .collect();
            format!(
                "pool {pool} has no server {server}; known: {}",
                known.join(", ")
            )
        })
}
