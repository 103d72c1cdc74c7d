//! The default of `allow` for `lb check`: whether it applies, and which clients it would refuse.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;

use lb_api::{Flows, Status, path};
use lb_config::{AccessRules, Config, ResolvedHosts};
use lb_host::network::resolver::SystemResolver;
use lb_host::network::sock_diag::DiagSocket;

use super::{Failure, client};

/// The response for so many connections fits into the limit of the client.
const FLOWS_MAX: usize = 500_000;
/// How many clients of a service a message names.
const NAMED_CLIENTS: usize = 3;

/// Looks up the names on which the default depends, and applies their addresses as the agent would.
/// Returns a warning if a name has no address.
pub(super) fn look_up_servers(config: &mut Config) -> Result<Option<String>, Failure> {
    if config.describe_assumed_private().is_none() {
        return Ok(None);
    }
    let runtime = tokio::runtime::Runtime::new().map_err(Failure::Runtime)?;
    let resolver = SystemResolver::default();
    runtime.block_on(resolver.resolve_config(config, &ResolvedHosts::new()));
    // A lookup of a name may still be running.
    runtime.shutdown_background();
    config.open_public_pools(&addresses_of_names(config));
    let warning = config.describe_assumed_private();
    Ok(warning.map(|(what, fix)| format!("{what} {fix}")))
}

/// Returns the addresses that a lookup has stored in `config`.
pub(super) fn addresses_of_names(config: &Config) -> ResolvedHosts {
    let names = config.host_servers();
    names
        .map(|it| (it.host.clone(), it.addresses.clone()))
        .collect()
}

/// Restores the default for the pools to which the agent at `socket` has added a private server, because
/// the next agent takes over its members and overrides.
pub(super) fn apply_running_servers(config: &mut Config, socket: &Path) {
    let status: Status = client::fetch(socket, path::STATUS).unwrap_or_default();
    config.close_private_pools(|pool| {
        let running = status.pools.iter().filter(|it| it.name == pool.name);
        let mut servers = running.flat_map(|it| &it.servers);
        servers.any(|it| AccessRules::is_private(it.address.ip()))
    });
}

/// Returns a problem for each service whose default would refuse a client that the agent at `socket`
/// serves. The wildcards and the private clients of `config` must be expanded.
pub(super) fn find_refused(config: &Config, socket: &Path) -> Vec<String> {
    let services = config.services.values();
    let defaults = services.filter(|it| it.rules.is_default && it.rules.allows_private);
    let listeners = BTreeMap::from_iter(defaults.map(|it| (it.listen, &it.name)));
    if listeners.is_empty() {
        return Vec::new();
    }
    // An agent that does not answer may need the restart.
    let request = format!("{}?limit={FLOWS_MAX}", path::FLOWS);
    let flows = client::fetch(socket, &request).map_or_default(|it: Flows| it.flows);
    let flows = flows.iter().map(|it| [it.vip, it.client]);
    // In the mode `http`, a connection between two requests is no flow.
    let sockets = DiagSocket::open().and_then(|it| it.connections());
    let is_private = |ip: &IpAddr| config.private_clients.iter().any(|it| it.contains(ip));
    let mut refused = BTreeMap::<_, BTreeSet<_>>::new();
    for [listen, client] in flows.chain(sockets.unwrap_or_default()) {
        let client = client.ip().to_canonical();
        if let Some(service) = listeners.get(&listen).filter(|_| !is_private(&client)) {
            refused
                .entry(service.without_address())
                .or_default()
                .insert(client);
        }
    }
    let problems = refused.into_iter().map(|(service, clients)| {
        // The running agent may be too old for the word "all", and has to accept the file, too.
        let all = match clients.first().is_some_and(IpAddr::is_ipv6) {
            true => "::/0",
            false => "0.0.0.0/0",
        };
        let clients = clients.iter().take(NAMED_CLIENTS).map(ToString::to_string);
        format!(
            "service {service}: without `allow`, it only admits private clients, but public ones are \
             connected, such as {}; add allow = \"{all}\" to it, or their networks, as in allow = \
             [\"private\", \"NETWORK/LENGTH\"]",
            Vec::from_iter(clients).join(", ")
        )
    });
    problems.collect()
}
