//! Converts `track`: a server that is UP while a server of another section is UP.

use super::proxy::Proxy;
use super::server::{Port, Server, ServerOptions};
use crate::import::model::Notes;

/// Copies the health check of the section that `track` names to the section with `track`.
pub(super) fn copy_tracked_checks(proxies: &mut [Proxy], notes: &mut Notes) {
    for index in 0..proxies.len() {
        let proxy = &proxies[index];
        let tracking_servers = proxy
            .servers
            .iter()
            .filter(|server| server.options.track.is_some());
        if tracking_servers.clone().next().is_none() {
            continue;
        }
        let Some((section, servers)) = find_tracked(proxies, proxy) else {
            for server in tracking_servers {
                let directive = format!("track of `{}`", server.summary);
                let reason = "the server has its own check. `lb` can only copy the check of a \
                              section with the same hosts, for all servers of a pool";
                notes.warn(server.line, directive, reason);
            }
            continue;
        };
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
}

/// Returns the section that all servers of `proxy` track, and the servers of `proxy` with the check
/// options of the tracked servers. Returns `None` if there is no such section.
fn find_tracked<'a>(proxies: &'a [Proxy], proxy: &Proxy) -> Option<(&'a Proxy, Vec<Server>)> {
    let (name, _) = proxy
        .servers
        .first()?
        .options
        .track
        .as_ref()?
        .split_once('/')?;
    let mut sections = proxies.iter().filter(|section| !section.servers.is_empty());
    let section = sections.find(|section| section.name == name && section.line != proxy.line)?;
    let with_check = |server: &Server| {
        let (section_name, server_name) = server.options.track.as_ref()?.split_once('/')?;
        let mut servers = section.servers.iter();
        let tracked = servers.find(|tracked| tracked.name == server_name)?;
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
        check_ssl: check.check_ssl || (check.ssl && check.port.is_none()),
        tls: check.tls.clone(),
        ..own_options.clone()
    }
}
