//! Merges pools with the same servers, so that each server is checked once. If one pool checks for
//! the leader and one for the replicas, the merged pool has both roles. If pools check for
//! different kinds of Patroni's replicas, each service selects its kind.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use lb_config::Route;

use super::model::{CheckRequest, Pool, Role, RoleQuery, Service, SourceConfig};
use super::systems;

/// Merges pools with the same servers and compatible health checks.
pub(super) fn merge_pools(source: &mut SourceConfig) {
    let mut kept: Vec<Pool> = Vec::new();
    let mut by_settings: HashMap<String, Vec<usize>> = HashMap::new();
    let mut new_names = BTreeMap::new();
    // A pool with host names gets the address family of its services.
    let services = source.services.iter();
    let ipv6_services = services.filter(|service| service.listen.is_ipv6());
    let ipv6_pools: BTreeSet<&String> = ipv6_services.map(|service| &service.pool).collect();
    for pool in std::mem::take(&mut source.pools) {
        let settings = describe_settings(&pool, ipv6_pools.contains(&pool.name));
        let candidates = by_settings.entry(settings).or_default();
        // A command on HAProxy's socket changes a server in one backend, and an override in one pool.
        if source.socket.admin {
            candidates.clear();
        }
        let merged = candidates.iter().find_map(|&index| {
            let (first, second) = (&kept[index].check.request, &pool.check.request);
            let request = merge_requests(first, second).or_else(|| {
                let is_patroni = kept[index].check.assumes_patroni();
                is_patroni.then(|| merge_requests(&any_replica(first), &any_replica(second)))?
            })?;
            Some((index, request))
        });
        if let Some((index, request)) = merged {
            kept[index].check.request = request;
            kept[index].sentinel = kept[index].sentinel.take().or(pool.sentinel);
            new_names.insert(pool.name, kept[index].name.clone());
        } else {
            candidates.push(kept.len());
            kept.push(pool);
        }
    }
    for service in &mut source.services {
        if let Some(name) = new_names.get(&service.pool) {
            service.pool.clone_from(name);
        }
    }
    source.pools = kept;
    let with_leader = share_leader_checks(&mut source.pools);
    remove_unused_roles(source, &with_leader);
}

/// Adds the leader's check to the separate pools for the replicas of a cluster, in which a healthy
/// leader would otherwise be DOWN. Returns the names of these pools.
fn share_leader_checks(pools: &mut [Pool]) -> BTreeSet<String> {
    let check_addresses = |pool: &Pool| {
        BTreeSet::from_iter(pool.servers.iter().map(|server| {
            let mut address = server.address.clone();
            address.port = server
                .check_port
                .or(pool.check.keys.port)
                .unwrap_or(address.port);
            address.to_string()
        }))
    };
    let (leaders, others): (Vec<_>, Vec<_>) = pools
        .iter_mut()
        .partition(|pool| pool.route() == Route::Leader);
    let leaders = BTreeMap::from_iter(leaders.iter().map(|pool| (check_addresses(pool), pool)));
    let mut names = BTreeSet::new();
    for pool in others {
        if let Some(leader) = leaders.get(&check_addresses(pool))
            && let Some(request) = merge_requests(&pool.check.request, &leader.check.request)
        {
            pool.check.request = request;
            pool.sentinel.clone_from(&leader.sentinel);
            names.insert(pool.name.clone());
        }
    }
    names
}

/// Returns a text that is equal for pools that differ only in their names and their role checks.
/// A text is the key because regular expressions and TLS settings have no hash.
fn describe_settings(pool: &Pool, is_ipv6: bool) -> String {
    let mut check = pool.check.clone();
    if matches!(check.request, CheckRequest::Role { .. }) {
        check.request = CheckRequest::CONNECT;
    }
    // `Debug` hides it in the check.
    let login = pool.check.keys.login.as_ref();
    let password = login.and_then(|login| Some(&login.password.as_ref()?.0));
    format!(
        "{:?}",
        (
            &pool.servers,
            pool.slow_start,
            pool.send_proxy,
            check,
            password,
            is_ipv6
        )
    )
}

/// Returns a request for Patroni that accepts all kinds of replicas.
fn any_replica(request: &CheckRequest) -> CheckRequest {
    let mut request = request.clone();
    if let CheckRequest::Role {
        kind: RoleQuery::Pages { replica, .. },
        ..
    } = &mut request
    {
        *replica = Some(systems::patroni_path(Role::Replica).to_owned());
    }
    request
}

/// Removes `replica` from services whose pool tests the same path. Turns the role check of a pool
/// into a plain health check if all its services use the same replicas, except in `with_leader`.
fn remove_unused_roles(source: &mut SourceConfig, with_leader: &BTreeSet<String>) {
    let mut by_pool: BTreeMap<String, Vec<&mut Service>> = BTreeMap::new();
    for service in &mut source.services {
        by_pool
            .entry(service.pool.clone())
            .or_default()
            .push(service);
    }
    for pool in &mut source.pools {
        let CheckRequest::Role { kind, health, .. } = &pool.check.request else {
            continue;
        };
        let mut services = by_pool.remove(&pool.name).unwrap_or_default();
        if let RoleQuery::Pages { replica, .. } = kind {
            for service in &mut services {
                service
                    .replica
                    .take_if(|path| Some(&*path) == replica.as_ref());
            }
        }
        let needs_roles =
            |service: &&mut Service| service.route != Route::Replicas || service.replica.is_some();
        if services.iter().any(needs_roles) || with_leader.contains(&pool.name) {
            continue;
        }
        pool.check.request = CheckRequest::Health(health.clone());
        for service in services {
            // A server that is no longer a replica fails this check, so `on_down` applies.
            (service.route, service.keys.on_change) = (Route::Any, None);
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
    let names: BTreeSet<String> = kept.iter().map(|service| service.name.clone()).collect();
    let mut counts: BTreeMap<usize, usize> = BTreeMap::new();
    for service in &kept {
        *counts.entry(service.line).or_default() += 1;
    }
    for service in kept
        .iter_mut()
        .filter(|service| service.last_port > service.listen.port())
    {
        let suffix = format!("-{}", service.listen.port());
        let is_unique = counts[&service.line] == 1;
        let base_name = service.name.strip_suffix(&suffix).filter(|_| is_unique);
        if let Some(base_name) = base_name.filter(|base_name| !names.contains(*base_name)) {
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

/// Returns the request for the health checks of two pools, or `None` if they cannot be merged.
fn merge_requests(first: &CheckRequest, second: &CheckRequest) -> Option<CheckRequest> {
    match (first, second) {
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
        (
            RoleQuery::Database {
                system,
                request,
                leader,
                replica,
            },
            RoleQuery::Database {
                request: second_request,
                leader: second_leader,
                replica: second_replica,
                ..
            },
        ) if request == second_request => Some(RoleQuery::Database {
            system,
            request: request.clone(),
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
