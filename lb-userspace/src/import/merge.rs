//! Merges pools with the same servers, so that each server is checked once. If one pool checks for
//! the leader and one for the replicas, the merged pool has both roles.

use super::model::{Check, CheckRequest, Pool, RoleQuery, Service, SourceConfig};
use crate::config::Route;

/// Merges pools with the same servers and compatible health checks.
pub(super) fn merge_pools(source: &mut SourceConfig) {
    let mut kept: Vec<Pool> = Vec::new();
    for pool in std::mem::take(&mut source.pools) {
        let merged = kept
            .iter_mut()
            .find_map(|first| Some((merge_checks(first, &pool)?, first)));
        let Some((request, first)) = merged else {
            kept.push(pool);
            continue;
        };
        first.check.request = request;
        let services = source.services.iter_mut();
        for service in services.filter(|service| service.pool == pool.name) {
            service.pool.clone_from(&first.name);
        }
    }
    source.pools = kept;
    remove_unused_roles(source);
}

/// Turns the role check of a pool into a plain health check if all its services use the replicas.
fn remove_unused_roles(source: &mut SourceConfig) {
    for pool in &mut source.pools {
        let CheckRequest::Role { health, .. } = &pool.check.request else {
            continue;
        };
        let services = source.services.iter_mut();
        let mut services: Vec<&mut Service> = services
            .filter(|service| service.pool == pool.name)
            .collect();
        if services
            .iter()
            .any(|service| service.route != Route::Replicas)
        {
            continue;
        }
        pool.check.request = CheckRequest::Health(health.clone());
        let has_backup = pool.servers.iter().any(|server| server.backup);
        for service in &mut services {
            service.route = Route::Any;
            service.on_change = service.on_change.filter(|_| has_backup);
        }
    }
}

/// Merges services that only differ in consecutive ports.
pub(super) fn merge_ports(source: &mut SourceConfig) {
    let mut kept: Vec<Service> = Vec::new();
    for service in std::mem::take(&mut source.services) {
        match kept.last_mut() {
            Some(previous) if continues_range(previous, &service) => {
                previous.last_port = service.last_port
            }
            _ => kept.push(service),
        }
    }
    // The port was added to the name to distinguish the services of a section. Remove it again if
    // the section now has a single service.
    let names: Vec<(usize, String)> = kept
        .iter()
        .map(|service| (service.line, service.name.clone()))
        .collect();
    for service in kept
        .iter_mut()
        .filter(|service| service.last_port > service.listen.port())
    {
        let suffix = format!("-{}", service.listen.port());
        let is_unique = names
            .iter()
            .filter(|(line, _)| *line == service.line)
            .count()
            == 1;
        let base_name = service.name.strip_suffix(&suffix).filter(|_| is_unique);
        if let Some(base_name) =
            base_name.filter(|base_name| names.iter().all(|(_, name)| name != base_name))
        {
            service.name = base_name.to_owned();
        }
    }
    source.services = kept;
}

/// Returns true if `service` has the same settings as `previous`, and listens on the port right
/// after the last port of `previous`.
fn continues_range(previous: &Service, service: &Service) -> bool {
    let next = Service {
        name: previous.name.clone(),
        listen: previous.listen,
        last_port: previous.last_port,
        ..service.clone()
    };
    let (previous_ip, ip) = (previous.listen.ip(), service.listen.ip());
    previous_ip == ip
        && previous.last_port.checked_add(1) == Some(service.listen.port())
        && next == *previous
}

/// Returns the health check for both pools, or `None` if they cannot be merged.
fn merge_checks(first: &Pool, second: &Pool) -> Option<CheckRequest> {
    let settings = |pool: &Pool| Check {
        request: CheckRequest::CONNECT,
        ..pool.check.clone()
    };
    if settings(first) != settings(second)
        || first.slow_start != second.slow_start
        || first.servers != second.servers
    {
        return None;
    }
    match (&first.check.request, &second.check.request) {
        (CheckRequest::Role { kind, role, health }, CheckRequest::Role { kind: other, .. }) => {
            Some(CheckRequest::Role {
                kind: merge_role_queries(kind, other)?,
                role: *role,
                health: health.clone(),
            })
        }
        (request, other) => (request == other).then(|| request.clone()),
    }
}

/// Returns a query that detects the roles of both queries, or `None` if the queries contradict each
/// other.
pub(super) fn merge_role_queries(first: &RoleQuery, second: &RoleQuery) -> Option<RoleQuery> {
    match (first, second) {
        (
            RoleQuery::Pages { leader, replica },
            RoleQuery::Pages {
                leader: second_leader,
                replica: second_replica,
            },
        ) => Some(RoleQuery::Pages {
            leader: merge_conditions(leader, second_leader)?,
            replica: merge_conditions(replica, second_replica)?,
        }),
        (
            RoleQuery::Answer {
                server,
                send,
                leader,
                replica,
            },
            RoleQuery::Answer {
                server: second_server,
                send: second_send,
                leader: second_leader,
                replica: second_replica,
            },
        ) if (server, send) == (second_server, second_send) => Some(RoleQuery::Answer {
            server: *server,
            send: send.clone(),
            leader: merge_conditions(leader, second_leader)?,
            replica: merge_conditions(replica, second_replica)?,
        }),
        _ => (first == second).then(|| first.clone()),
    }
}

/// Returns the condition that is set, if any. Returns `None` if both are set and differ.
fn merge_conditions<T: Clone + PartialEq>(
    first: &Option<T>,
    second: &Option<T>,
) -> Option<Option<T>> {
    match (first, second) {
        (Some(first), Some(second)) if first != second => None,
        _ => Some(first.clone().or_else(|| second.clone())),
    }
}
