//! Converts sections in `mode http` to services with `mode = "http"`.

use std::collections::HashMap;
use std::time::Duration;

use lb_config::{CheckKind, ForwardedFor, Mode, Route, StatusRange};

use super::proxy::Proxy;
use super::versions;
use crate::leader_checks::can_show_role;
use crate::line::Line;
use crate::mapping::DIRECTIVES;
use crate::model::{CheckRequest, Followers, Notes, Pool, RoleQuery, Server, Service};

/// A check without a request accepts a server whatever it would answer.
const ANY_STATUS: StatusRange = StatusRange {
    first: 200,
    last: 599,
};

/// Returns true if the clients of a `bind` line and the servers of `sections` speak the same version
/// of HTTP, without TLS.
pub(super) fn is_plain_http(bind: &Line, sections: &[&Proxy]) -> bool {
    let mut options = bind.words_from(2).iter();
    let mut servers = sections.iter().flat_map(|section| &section.servers);
    !options.any(|word| word.eq_ignore_ascii_case("ssl"))
        && servers.all(|server| !server.options.ssl && !versions::needs_translation(bind, server))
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
            let test = find_follower_test(reads, leader_path).filter(|_| has_same_endpoints);
            if test.is_none() && reads.check.request != CheckRequest::CONNECT {
                report(format!(
                    "its check is not run, so reads also reach followers that only fail this check. \
                     A pool has one check: that of {}",
                    pool.name
                ));
            }
            pool.check.followers = test.or(Some(Followers::Status(vec![ANY_STATUS])));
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
fn find_follower_test(reads: &Pool, leader_path: &str) -> Option<Followers> {
    if let Some(path) = reads.replica_path() {
        return Some(Followers::Page(CheckKind::http_get(Some(path.to_owned()))));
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
        true => Some(Followers::Status(expect_status.clone())),
        false => can_show_role(health).then(|| Followers::Page(health.clone())),
    }
}

/// Returns true if one of the sections has an `option forwardfor` that `forwarded_for` can replace.
fn needs_forwarded_for(sections: &[&Proxy]) -> bool {
    let mut lines = sections.iter().flat_map(|section| &section.forwarded_for);
    lines.any(has_usual_header)
}

fn has_usual_header(line: &Line) -> bool {
    let header = line.word_after("header");
    header.is_none_or(|name| name.eq_ignore_ascii_case("x-forwarded-for"))
}

/// Converts each `option forwardfor` of the sections, or reports it. The mode must already be set.
fn set_forwarded_for(sections: &[&Proxy], service: &mut Service, notes: &mut Notes) {
    for line in sections.iter().flat_map(|section| &section.forwarded_for) {
        if !service.is_http() || !has_usual_header(line) {
            line.report_omitted(&DIRECTIVES.haproxy_sections, notes);
            continue;
        }
        service.keys.forwarded_for = Some(ForwardedFor::Append);
        let mut words = line.words.iter();
        if words.any(|word| word == "except" || word == "if-none") {
            let reason = "`lb` appends the client's address to each request, without exceptions";
            line.warn_minor(reason, notes);
        }
    }
}

/// What can select the mode `http`.
#[derive(Clone, Copy)]
pub(super) struct Choice {
    /// True if rules select between two backends by the method.
    pub(super) has_reads: bool,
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
    let is_possible = is_plain_http(bind, backends) && !checks_database(pool);
    let has_streams = is_possible && versions::use_http2(backends);
    let gains_header = is_possible && needs_forwarded_for(&all);
    versions::report(bind, backends, pool, notes);
    if choice.has_reads || choice.improves && (gains_header || has_streams) {
        select(frontend, backends, service, notes);
        service.keys.reads = pool.reads;
        let reason = "mode = \"http\", which selects a server for each request. Unlike HAProxy, it \
                      repeats failed reads, and writes that a follower has refused";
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
    set_forwarded_for(&all, service, notes);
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
