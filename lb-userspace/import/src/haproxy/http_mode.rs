//! Converts sections in `mode http` to services with `mode = "http"`.

use std::collections::HashMap;
use std::time::Duration;

use lb_config::{CheckKind, Mode, Route, StatusRange};

use super::forwarded_for::{self, HeaderRule};
use super::proxy::Proxy;
use super::versions;
use crate::leader_checks::can_show_role;
use crate::line::Line;
use crate::model::{CheckRequest, Followers, Notes, Pool, RoleQuery, Server, Service};

/// A check without a request accepts a server whatever it would answer.
const ANY_STATUS: StatusRange = StatusRange {
    first: 200,
    last: 599,
};

/// Returns true if the clients of a `bind` line and the servers of `sections` speak the same version
/// of HTTP.
pub(super) fn has_common_version(bind: &Line, sections: &[&Proxy]) -> bool {
    let mut servers = sections.iter().flat_map(|section| &section.servers);
    servers.all(|server| !versions::needs_translation(bind, server))
}

/// Returns true if the pool `writes` can also serve the requests for the pool `reads`.
pub(super) fn can_share_pool(writes: &Pool, reads: &Pool) -> bool {
    let is_suitable = match writes.route() {
        Route::Leader => true,
        // Reads that need the leader must not reach other servers.
        Route::Any => reads.route() != Route::Leader,
        Route::Replicas | Route::ReplicasFirst | Route::LeaderFirst => false,
    };
    is_suitable
        && !checks_database(writes)
        && super::pools::addresses(writes) == super::pools::addresses(reads)
}

/// Returns true if the check is that of a database, for which `lb` rejects this mode.
fn checks_database(pool: &Pool) -> bool {
    let (CheckRequest::Health(health) | CheckRequest::Role { health, .. }) = &pool.check.request;
    pool.check.system().is_some() || health.protocol().is_some()
}

/// Lets `pool`, which is that of the writes, also serve the section `reads`, which has the same servers.
pub(super) fn add_reads(pool: &mut Pool, reads: &Pool, notes: &mut Notes) {
    let by_address: HashMap<_, _> = reads.servers.iter().map(|it| (&it.address, it)).collect();
    let pairs = pool.servers.iter();
    let mut pairs = pairs.filter_map(|it| Some((it, *by_address.get(&it.address)?)));
    let has_same_endpoints = pool.check.keys.tls == reads.check.keys.tls
        && pairs.all(|(own, other)| check_port(pool, own) == check_port(reads, other));
    let mut report = |reason: String| {
        notes.warn_minor(reads.line, format!("section {}", reads.name), reason);
    };

    let is_same_check = has_same_endpoints && pool.check.request == reads.check.request;
    match find_leader_path(pool).filter(|_| reads.route() != Route::Leader) {
        Some(leader_path) => {
            let is_elected = matches!(
                pool.check.request,
                CheckRequest::Role {
                    kind: RoleQuery::Leader {
                        is_elected: true,
                        ..
                    },
                    ..
                }
            );
            let test =
                find_follower_test(reads, leader_path, is_elected).filter(|_| has_same_endpoints);
            if test.is_none() && reads.check.request != CheckRequest::CONNECT {
                report(format!(
                    "its check is not run, so reads also reach followers that only fail this check. \
                     A pool has one check: that of {}",
                    pool.name
                ));
            }
            pool.check.followers = test.or(Some(Followers {
                page: None,
                statuses: vec![ANY_STATUS],
            }));
            pool.reads = Some(reads.route());
        }
        None if is_same_check => {}
        None => report(format!(
            "its check is not run, so reads only reach the servers that pass the check of {}",
            pool.name
        )),
    }
    if reads.check.keys.service_port.is_none() {
        pool.check.keys.service_port = None;
    }

    // The leader gets the writes whatever its share is, unless its weight is 0.
    let takes_shares = pool.route() == Route::Leader;
    let settings = |it: &Server| (it.weight, it.backup, it.disabled, it.max_connections);
    let mut has_other_settings = pool.send_proxy != reads.send_proxy;
    for server in &mut pool.servers {
        let Some(other) = by_address.get(&server.address) else {
            continue;
        };
        if takes_shares && server.weight != Some(0) && other.weight != Some(0) {
            (server.weight, server.backup) = (other.weight, other.backup);
        }
        has_other_settings |= settings(server) != settings(other);
    }
    if has_other_settings {
        report(format!(
            "a server has the same limit, state and header of the PROXY protocol for reads and \
             writes: those of {}",
            pool.name
        ));
    }
    if pool.send_proxy.is_none() && reads.send_proxy.is_some() {
        let reason = "its servers get no header of the PROXY protocol, so a client can forge one";
        notes.warn_about_access(reads.line, format!("section {}", reads.name), reason);
    }
}

fn check_port(pool: &Pool, server: &Server) -> u16 {
    let port = server.check_port.or(pool.check.keys.port);
    port.unwrap_or(server.address.port)
}

/// Returns the path at which the pool's check looks for the leader, if it uses HTTP for that.
fn find_leader_path(pool: &Pool) -> Option<&str> {
    let CheckRequest::Role { kind, .. } = &pool.check.request else {
        return None;
    };
    match kind {
        RoleQuery::Pages { leader, .. } => leader.as_deref(),
        RoleQuery::Leader { request, .. } => match &**request {
            CheckKind::Http { path, .. } => path.as_deref(),
            _ => None,
        },
        _ => None,
    }
}

/// Returns the check of `reads` as a test for followers, if `role` can express it.
fn find_follower_test(reads: &Pool, leader_path: &str, is_elected: bool) -> Option<Followers> {
    if let Some(path) = reads.replica_path() {
        return Some(Followers {
            page: Some(CheckKind::http_get(Some(path.to_owned()))),
            statuses: Vec::new(),
        });
    }
    let CheckRequest::Health(
        health @ CheckKind::Http {
            path: Some(path),
            expect_status,
            expect_body,
            ..
        },
    ) = &reads.check.request
    else {
        return None;
    };
    match path == leader_path && expect_body.is_none() {
        true => Some(Followers {
            page: None,
            statuses: expect_status.clone(),
        }),
        // A replaced leader may pass this page while it starts, so it must only select readers.
        false => can_show_role(health).then(|| Followers {
            page: Some(health.clone()),
            // With elections, no server starts as the leader.
            statuses: Vec::from_iter((!is_elected).then_some(ANY_STATUS)),
        }),
    }
}

/// What can select the mode `http`.
#[derive(Clone, Copy)]
pub(super) struct Choice {
    /// True if rules select between two backends by the method.
    pub(super) has_reads: bool,
    /// True if the `bind` line has `ssl`.
    pub(super) has_port_tls: bool,
    /// True with `--improve`.
    pub(super) improves: bool,
}

/// Selects the mode `http` if the sections need it, and sets the keys that depend on this choice.
pub(super) fn set_mode(
    (frontend, bind): (&Proxy, &Line),
    backends: &[&Proxy],
    pool: &Pool,
    choice: Choice,
    service: &mut Service,
    notes: &mut Notes,
) {
    let all = [backends, &[frontend]].concat();
    let http_mode = (frontend.http_mode.as_ref()).or(backends[0].http_mode.as_ref());
    let is_possible = has_common_version(bind, backends) && !checks_database(pool);
    let has_streams = is_possible && versions::use_http2(backends);
    let header = HeaderRule::of_service(frontend, backends).filter(|_| is_possible);
    let mut servers = backends.iter().flat_map(|section| &section.servers);
    let has_tls = choice.has_port_tls || servers.any(|server| server.options.ssl);
    let converts_tls = has_tls && is_possible && http_mode.is_some();
    versions::report(bind, backends, pool, notes);
    if choice.has_reads || header.is_some() || converts_tls || choice.improves && has_streams {
        select(frontend, backends, service, notes);
        for loss in all.iter().flat_map(|section| &section.http_losses) {
            loss.report(notes);
        }
        service.keys.reads = pool.reads;
        if let Some(header) = header {
            header.apply(service);
        }
        let reason = if choice.has_reads {
            "mode = \"http\", which selects a server for each request. Unlike HAProxy, it repeats \
             failed reads, and writes that a follower has refused"
        } else {
            // Nothing in the file says that a GET changes no data.
            service.keys.retries = Some(0);
            "mode = \"http\", which selects a server for each request, and does not use the kernel \
             path. As in HAProxy, a request that was sent is not repeated"
        };
        notes.info(service.line, "forwarding", reason);
    } else {
        if let Some(mode) = http_mode {
            let reason = "`lb` forwards connections, not requests: all requests of a connection go to \
                          one server, and without a server, clients get a RST instead of a page";
            let fix = match has_streams {
                true => ". To spread the calls of a gRPC channel, use `lb import --improve`",
                false => "",
            };
            mode.warn_minor(format!("{reason}{fix}"), notes);
        }
        service.keys.idle_timeout = Some(frontend.idle_timeout(backends[0], notes));
    }
    forwarded_for::report_dropped(&all, service, notes);
}

/// Sets the mode and its timeouts, for a service with these `backends`.
fn select(frontend: &Proxy, backends: &[&Proxy], service: &mut Service, notes: &mut Notes) {
    service.keys.mode = Some(Mode::Http);
    let timeouts = backends.iter().map(|backend| backend.answer_timeout());
    let timeouts = Vec::from_iter(timeouts);
    let limits: Option<Vec<Duration>> = timeouts.iter().copied().collect();
    let longest = limits.and_then(|limits| limits.into_iter().max());
    if timeouts.iter().any(|timeout| *timeout != longest) {
        let reason = "a service has one `answer_timeout`: the longest one of its sections";
        notes.warn_minor(frontend.line, "timeout server", reason);
    }
    service.keys.answer_timeout = longest;
    let idle = backends.iter().map(|it| frontend.idle_timeout(it, notes));
    service.keys.idle_timeout = idle.max();
}
