//! Converts `on-marked-down` and `on-marked-up`: when open connections are reset.

use lb_config::{Algorithm, ConnectionAction, Route};

use super::proxy::{Proxy, Stickiness};
use super::server::Server;
use crate::model::{CheckRequest, Notes, Pool, Role, Service};

/// Returns true if HAProxy resets the connections of a server that fails. A server without any
/// check never fails.
fn resets_on_down(server: &Server) -> bool {
    let options = &server.options;
    options.resets_on_down && (options.check || options.agent || options.track.is_some())
}

/// Returns true if HAProxy resets the connections to backups when this server is UP again.
fn resets_backups(server: &Server) -> bool {
    server.options.resets_backups_on_up && !server.options.backup
}

/// Replaces a check for replicas by a plain health check, if the section resets connections and
/// prefers some servers. With roles, `on_change` would apply both to a promoted replica and to a
/// spare server that is no longer needed, but HAProxy has an option for each case.
pub(super) fn separate_reset_causes(section: &Proxy, pool: &mut Pool) {
    let resets = |server| resets_on_down(server) || resets_backups(server);
    let balance = section.balance.as_ref();
    let has_spare = pool.servers.iter().any(|server| server.backup)
        || balance.is_some_and(|line| line.lowercase_word(1) == "first")
        || section.stick == Some(Stickiness::AllClients);
    if let CheckRequest::Role {
        role: Role::Replica,
        health,
        ..
    } = &pool.check.request
        && has_spare
        && section.servers.iter().any(resets)
    {
        pool.check.request = CheckRequest::Health(health.clone());
    }
}

/// Sets `on_down` and `on_change`. The route and the algorithm must already be set.
pub(super) fn set_resets(
    (backend, fallback): (&Proxy, Option<&Proxy>),
    pool: &Pool,
    service: &mut Service,
    notes: &mut Notes,
) {
    let fallback_servers = fallback.into_iter().flat_map(|section| &section.servers);
    let mut servers = backend.servers.iter().chain(fallback_servers);
    let resets = servers.clone().any(resets_on_down);
    if resets && !servers.all(resets_on_down) {
        let reason = "`lb` resets the connections of every server that is DOWN, also of servers \
                      without this option";
        notes.warn_minor(backend.line, "on-marked-down", reason);
    }
    if let Some(step) = backend.check.find_step("disable-on-404").filter(|_| resets) {
        let reason = "a server that answers 404 is DOWN, and its connections are reset. To let \
                      them finish, use `lb drain`";
        step.warn_minor(reason, notes);
    }
    // In `mode http`, HAProxy selects a server for each request, so no client stays on a server that
    // has lost its role. At layer 4, only the end of the connection moves a client.
    let is_per_request = backend.http_mode.is_some() && service.route != Route::Any;
    service.keys.on_down = match resets {
        false if is_per_request => None,
        false => Some(ConnectionAction::Keep),
        // The default can spare the sessions of a server that still runs.
        true => Some(ConnectionAction::Reset),
    };
    // HAProxy does not count the servers of another section as backups.
    let has_backup = backend.servers.iter().any(|server| server.options.backup);
    let resets_backups = has_backup && backend.servers.iter().any(resets_backups);
    service.keys.on_change = match service.route {
        Route::Replicas => resets.then_some(ConnectionAction::Reset),
        Route::Any => resets_backups.then_some(ConnectionAction::Reset),
        // HAProxy keeps writers on a replaced leader by default, where their writes are lost.
        Route::Leader | Route::ReplicasFirst | Route::LeaderFirst => None,
    };
    if service.route == Route::ReplicasFirst && resets {
        let reason = "connections to a replica stay open if it becomes the leader. `on_change = \
                      \"reset\"` resets them, but also those to the leader when a replica is back";
        notes.warn_minor(backend.line, "on-marked-down", reason);
    }
    let has_order =
        service.keys.algorithm == Some(Algorithm::First) && service.keys.failback.is_none();
    if service.route == Route::Any && resets_backups && has_order && pool.servers.len() > 2 {
        let reason = "`lb` resets connections whenever a preferred server is UP again, even if \
                      that server is a backup";
        notes.warn_minor(backend.line, "on-marked-up", reason);
    }
}
