//! Converts `track`: a server that is UP while a server of another section is UP.

use std::collections::{BTreeMap, BTreeSet};

use super::proxy::Proxy;
use super::server::{Port, Server, ServerOptions};
use crate::ImportError;
use crate::limits::Budget;
use crate::model::{Notes, SourceConfig};

/// The sections that have servers, by name: their position, and the positions of their servers by
/// name. A `listen` and a `backend` can have the same name.
type Sections = BTreeMap<String, Vec<(usize, BTreeMap<String, usize>)>>;

/// Copies the health check of the section that `track` names to the section with `track`.
pub(super) fn copy_tracked_checks(
    proxies: &mut [Proxy],
    notes: &mut Notes,
    budget: &mut Budget,
) -> Result<(), ImportError> {
    let mut sections = Sections::new();
    for (index, proxy) in proxies
        .iter()
        .enumerate()
        .filter(|(_, proxy)| !proxy.servers.is_empty())
    {
        // In reverse order, so that the first server with a name wins.
        let servers = proxy.servers.iter().enumerate().rev();
        let servers = servers.map(|(index, server)| (server.name.clone(), index));
        sections
            .entry(proxy.name.clone())
            .or_default()
            .push((index, servers.collect()));
    }
    for index in 0..proxies.len() {
        let proxy = &proxies[index];
        let tracking_servers = proxy
            .servers
            .iter()
            .filter(|server| server.options.track.is_some());
        if tracking_servers.clone().next().is_none() {
            continue;
        }
        let Some((section, servers)) = find_tracked(proxies, &sections, proxy) else {
            for server in tracking_servers {
                let directive = format!("track of `{}`", server.summary);
                let reason = "the server has its own check. `lb` can only copy the check of a \
                              section with the same hosts, for all servers of a pool";
                notes.warn(server.line, directive, reason);
            }
            continue;
        };
        budget.charge(section.check.size(), proxy.line)?;
        let (check, check_timeout, connect_timeout) = (
            section.check.clone(),
            section.check_timeout,
            section.connect_timeout,
        );
        let proxy = &mut proxies[index];
        proxy.servers = servers;
        proxy.check = check;
        proxy.check_timeout = check_timeout;
        proxy.connect_timeout = connect_timeout;
    }
    Ok(())
}

/// Keeps `track` only if commands on HAProxy's socket can change the tracked server. In the other
/// cases, the server gets the state that the tracked server has in the file.
pub(super) fn resolve_tracked_states(proxies: &[Proxy], source: &mut SourceConfig) {
    let disabled = BTreeSet::from_iter(proxies.iter().flat_map(|proxy| {
        let servers = proxy.servers.iter().filter(|it| it.options.disabled);
        servers.map(|server| format!("{}/{}", proxy.name, server.name))
    }));
    let imported = BTreeSet::from_iter(source.pools.iter().flat_map(|pool| {
        let servers = pool.servers.iter().filter(|it| it.track.is_none());
        servers.map(|server| format!("{}/{}", pool.name, server.name))
    }));
    let has_commands = source.socket.admin;
    for pool in &mut source.pools {
        for server in &mut pool.servers {
            let Some(tracked) = server
                .track
                .take_if(|it| !has_commands || !imported.contains(it))
            else {
                continue;
            };
            server.disabled |= disabled.contains(&tracked);
            if has_commands {
                let reason = format!(
                    "commands such as `disable server` for the tracked servers do not reach this \
                     section. Let the scripts name {}/SERVER",
                    pool.name
                );
                source.notes.warn_minor(pool.line, "track", reason);
            }
        }
    }
}

/// Returns the section that all servers of `proxy` track, and the servers of `proxy` with the check
/// options of the tracked servers. Returns `None` if there is no such section.
fn find_tracked<'a>(
    proxies: &'a [Proxy],
    sections: &Sections,
    proxy: &Proxy,
) -> Option<(&'a Proxy, Vec<Server>)> {
    let (name, _) = proxy
        .servers
        .first()?
        .options
        .track
        .as_ref()?
        .split_once('/')?;
    let mut sections = sections.get(name)?.iter();
    let (index, servers) = sections.find(|(index, _)| proxies[*index].line != proxy.line)?;
    let section = &proxies[*index];
    let with_check = |server: &Server| {
        let (section_name, server_name) = server.options.track.as_ref()?.split_once('/')?;
        let tracked = &section.servers[*servers.get(server_name)?];
        let has_check = tracked.options.check && tracked.host == server.host;
        (section_name == name && has_check).then(|| Server {
            options: copy_check_options(&server.options, tracked),
            ..server.clone()
        })
    };
    let servers: Option<Vec<Server>> = proxy.servers.iter().map(with_check).collect();
    Some((section, servers?))
}

/// Returns `own_options` with the check options of the server `tracked`.
fn copy_check_options(own_options: &ServerOptions, tracked: &Server) -> ServerOptions {
    let check = &tracked.options;
    let service_port = match tracked.port {
        Port::Fixed(port) => Some(port),
        Port::Offset(_) => None,
    };
    ServerOptions {
        check: true,
        port: check.port.or(service_port),
        interval: check.interval,
        fast_interval: check.fast_interval,
        down_interval: check.down_interval,
        rise: check.rise,
        fall: check.fall,
        check_ssl: Some(check.checks_with_tls()),
        check_send_proxy: check.check_send_proxy
            || (check.send_proxy.is_some() && check.port.is_none()),
        tls: check.tls.clone(),
        ..own_options.clone()
    }
}
