//! Reads `[service.NAME]`.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

use ipnet::{IpNet, Ipv6Net};
use toml::Spanned;
use toml::de::DeValue;

use super::listen::ServerPort;
use super::pool::{ParsedPool, RoleTable};
use super::{http, listen, role};
use crate::base::name::{PoolName, ServiceName};
use crate::model::config::MAX_CONNECTIONS_RANGE;
use crate::model::service::RULES_MAX;
use crate::model::{
    Access, AccessRules, Algorithm, ConnectionAction, Mode, OnIdle, QuietTime, Rate, ReplicaTest,
    ResolvedHosts, Route, Service, ServiceKind, SourceLimits,
};
use crate::parser::fields::Fields;
use crate::parser::value;

const IDLE_TIMEOUT_RANGE: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_hours(168);
const DRAIN_TIMEOUT_RANGE: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_hours(24);
const QUIET_TIME_RANGE: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_hours(1);
const AFFINITY_RANGE: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_hours(24);
const QUEUE_TIMEOUT_RANGE: RangeInclusive<Duration> = Duration::ZERO..=Service::QUEUE_TIMEOUT_MAX;
const MAX_QUEUE_RANGE: RangeInclusive<u32> = 1..=1_000_000;
/// Allowed values of `source.rate` and `source.burst`.
const RATE_RANGE: RangeInclusive<u32> = 1..=1_000_000;

/// A service, and the positions of its values in the file. `cross_checks` later validates the
/// service against the pools, and reports problems at these positions. A field is `None` if its
/// value is missing or invalid. If that is an error, it has already been reported.
pub(super) struct ParsedService {
    pub(super) name: ServiceName,
    /// The position of the name.
    pub(super) span: Range<usize>,
    /// Empty if it could not be read.
    pub(super) listen: Vec<Spanned<SocketAddr>>,
    /// The number of listeners. If the file has too many, `listen` does not contain all.
    pub(super) listener_count: usize,
    pub(super) server_port: Option<Spanned<ServerPort>>,
    pub(super) pool: Option<Spanned<PoolName>>,
    pub(super) route: Option<Spanned<Route>>,
    pub(super) reads: Option<Spanned<Route>>,
    pub(super) replica: Option<Spanned<Arc<ReplicaTest>>>,
    pub(super) mode: Mode,
    /// True if a listener gets the mode `proxy` if a server has another address family.
    pub(super) proxies_other_family: bool,
    /// The prefixes of `allow`, then those of `deny`, each in the order of the file.
    pub(super) rules: Vec<(Spanned<IpNet>, Access)>,
    pub(super) accept_proxy: Vec<Spanned<IpNet>>,
    /// One service per listener. Empty if a required key is missing.
    pub(super) services: Vec<Service>,
}

/// Reads one service. `listeners_left` is the room in the kernel's table of services.
pub(super) fn read(
    name: ServiceName,
    span: Range<usize>,
    mut fields: Fields<'_>,
    pools: Option<&BTreeMap<PoolName, ParsedPool>>,
    obeys_firewall: bool,
    listeners_left: &mut usize,
) -> ParsedService {
    let any_address = any_address(&fields, pools);
    let (listen, listener_count) = listen::read(&mut fields, any_address, listeners_left);
    let server_port = fields.read_spanned("server_port", listen::parse_server_port);
    let pool = fields.read_required("pool", "pool = \"NAME\"", |value| {
        value::text(value).map(PoolName::from)
    });
    let parsed_pool = pools.zip(pool.as_ref());
    let parsed_pool = parsed_pool.and_then(|(pools, name)| pools.get(name.get_ref()));
    let route = read_route(&mut fields, parsed_pool);
    let replica = role::read_test(&mut fields, "replica");
    let replica = replica.map(|test| Spanned::new(test.span(), Arc::new(test.into_inner())));
    let mode = fields.read("mode", value::word).unwrap_or_default();
    let (algorithm, affinity) = read_algorithm(&mut fields, mode);
    let failback = read_failback(&mut fields, algorithm);
    let http = http::read(&mut fields, mode, route.as_ref(), parsed_pool);
    let local_clients = fields.read("local_clients", value::word);
    let proxy_fallback = fields.read("proxy_fallback", value::boolean);
    let proxies_other_family = obeys_firewall && mode == Mode::Nat && proxy_fallback != Some(false);
    let max_connections = fields.read("max_connections", value::number(MAX_CONNECTIONS_RANGE));
    let on_no_target = fields.read("on_no_target", value::word).unwrap_or_default();
    let on_full = fields.read("on_full", value::word).unwrap_or_default();
    let queue_timeout = fields.read("queue_timeout", value::duration(QUEUE_TIMEOUT_RANGE));
    let queue_timeout =
        queue_timeout.or((mode == Mode::Http).then_some(Service::HTTP_QUEUE_TIMEOUT));
    let full_queue_timeout = read_full_queue_timeout(&mut fields, queue_timeout);
    let queue_when = fields.read("queue_when", value::word).unwrap_or_default();
    let max_queue = fields.read("max_queue", value::number(MAX_QUEUE_RANGE));
    let retries = fields.read("retries", value::number(0..=Service::RETRIES));
    let source = fields.table("source", format!("source of service \"{name}\""));
    let source = source.map(|source| read_source(source));
    let is_ipv6 = listen.first().is_some_and(|it| it.get_ref().is_ipv6());
    let (rules, word) = read_rules(&mut fields, is_ipv6);
    let accept_proxy = fields.read_list("accept_proxy", value::prefix);
    let on_change = fields.read("on_change", value::word);
    let on_down = fields.read("on_down", value::word).flatten();
    let drain_timeout = fields.read("drain_timeout", value::duration(DRAIN_TIMEOUT_RANGE));
    let quiet_time = fields.read("quiet_time", parse_quiet_time);
    let (idle_timeout, min_idle_timeout) = read_idle_timeouts(&mut fields, mode);
    let on_idle = fields.read("on_idle", value::word);
    fields.report_unknown_keys();
    let has_system = parsed_pool.is_some_and(|parsed| parsed.has_system);
    let role = parsed_pool.and_then(|parsed| parsed.pool.role.as_ref());
    let is_raft = role.is_some_and(|role| role.evidence == crate::Evidence::Raft);
    let has_max_lag = role.is_some_and(|role| role.max_lag.is_some());
    let has_own_max_lag = has_max_lag && parsed_pool.is_some_and(|parsed| parsed.has_own_max_lag);
    let has_sessions = parsed_pool.is_some_and(|parsed| parsed.pool.sessions.is_some());
    let has_allow = word.is_some() || rules.iter().any(|(_, it)| *it == Access::Allow);
    // Pods are private even if their clients are not.
    let has_pods = parsed_pool.is_some_and(|parsed| parsed.pool.kubernetes.is_some());
    let is_cluster = has_system || role.is_some();
    let hides_servers = is_cluster && !has_pods && !has_allow && accept_proxy.is_empty();
    // `Config::open_public_pools` repeats this with the addresses of the names.
    let is_public = parsed_pool.is_some_and(|it| it.pool.is_public(&ResolvedHosts::new()));
    let reads = http.reads.as_ref().map(|route| *route.get_ref());
    let services = listen.iter().enumerate().filter_map(|(index, listen)| {
        let listen = *listen.get_ref();
        let route = *route.as_ref()?.get_ref();
        // Each listener gets a copy of the rules. If there are too many, the file is rejected.
        let rules = rules.iter().take(RULES_MAX / listener_count);
        let mut servers = parsed_pool.iter().flat_map(|parsed| &parsed.pool.servers);
        let is_proxied = proxies_other_family
            && servers.any(|server| server.address.is_ipv4() != listen.is_ipv4());
        // A VIP is the operator's choice, but a wildcard also has the host's public addresses.
        let is_default = hides_servers && listen.ip().is_unspecified();
        Some(Service {
            name: listen::listener_name(&name, index),
            kind: ServiceKind::Configured,
            listen,
            is_wildcard: false,
            server_port: server_port
                .as_ref()
                .map(|port| port.get_ref().for_listener(listen)),
            pool: pool.as_ref()?.get_ref().clone(),
            route,
            replica: replica.as_ref().map(|test| Arc::clone(test.get_ref())),
            algorithm,
            affinity,
            failback,
            mode: if is_proxied { Mode::Proxy } else { mode },
            reads,
            fresh_reads: http.catch_up_time.is_some(),
            catch_up_time: http.catch_up_time,
            read_paths: http.read_paths.clone(),
            write_paths: http.write_paths.clone(),
            forwarded_for: http.forwarded_for,
            forwarded_for_except: http.forwarded_for_except.clone(),
            redirect_is_refusal: http.redirect_is_refusal.unwrap_or(true),
            server_reads_bodies: http.server_reads_bodies,
            answer_timeout: http.answer_timeout,
            tls: http.tls.clone(),
            server_tls: http.server_tls.clone(),
            local_clients,
            proxy_fallback,
            max_connections,
            on_no_target,
            on_full,
            queue_timeout: queue_timeout.unwrap_or_default(),
            full_queue_timeout,
            queue_when,
            max_queue: max_queue.unwrap_or(Service::MAX_QUEUE),
            retries: retries.unwrap_or(Service::RETRIES),
            source: source.unwrap_or_default(),
            rules: AccessRules {
                prefixes: rules
                    .map(|(prefix, access)| (*prefix.get_ref(), *access))
                    .collect(),
                allows_private: is_default && !is_public || word == Some(Clients::Private),
                is_default,
            },
            accept_proxy: accept_proxy
                .iter()
                .take(RULES_MAX / listener_count)
                .map(|prefix| *prefix.get_ref())
                .collect(),
            on_change: on_change.unwrap_or(ConnectionAction::default_on_change(
                route,
                has_system || is_raft,
                (has_max_lag, has_own_max_lag),
            )),
            on_down,
            drain_timeout: drain_timeout.unwrap_or(Service::DRAIN_TIMEOUT),
            quiet_time: quiet_time.unwrap_or(match has_system || has_sessions {
                true => QuietTime::Auto,
                false => QuietTime::Off,
            }),
            idle_timeout,
            min_idle_timeout,
            on_idle: on_idle.unwrap_or(OnIdle::Reset),
            pause: None,
        })
    });
    ParsedService {
        services: services.collect(),
        name,
        span,
        listen,
        listener_count,
        server_port,
        pool,
        route,
        reads: http.reads,
        replica,
        mode,
        proxies_other_family,
        rules,
        accept_proxy,
    }
}

/// Reads `idle_timeout` and `min_idle_timeout`.
fn read_idle_timeouts(fields: &mut Fields<'_>, mode: Mode) -> (Duration, Duration) {
    let timeout = fields.read("idle_timeout", value::duration(IDLE_TIMEOUT_RANGE));
    let longest = timeout.unwrap_or(*IDLE_TIMEOUT_RANGE.end());
    let range = *IDLE_TIMEOUT_RANGE.start()..=longest;
    let min = fields.read("min_idle_timeout", value::duration(range));
    let min = min.or(timeout).unwrap_or(Service::MIN_IDLE_TIMEOUT);
    let default = match mode {
        // Only the timeout removes a connection that the server has closed.
        Mode::Dsr | Mode::Ipip => min,
        Mode::Nat | Mode::Local | Mode::Proxy | Mode::Http => Service::IDLE_TIMEOUT.max(min),
    };
    (timeout.unwrap_or(default), min)
}

/// Reads `route`, which is optional if the pool only allows `any`. A system can offer other routes
/// without roles, as Galera does.
fn read_route(fields: &mut Fields<'_>, pool: Option<&ParsedPool>) -> Option<Spanned<Route>> {
    let has_one_route =
        pool.is_some_and(|pool| pool.role_key == RoleTable::Absent && !pool.has_system);
    if has_one_route && fields.value("route").is_none() {
        return Some(Spanned::new(fields.span().clone(), Route::Any));
    }
    let routes = Route::ALL.iter().map(|route| format!("\"{route}\""));
    let fix = format!("route = {}", routes.collect::<Vec<_>>().join(" or "));
    fields.read_required("route", &fix, value::word)
}

/// Returns the meaning of `*` in `listen`: all addresses with the family of the service's servers.
/// For host names, that is IPv4.
fn any_address(fields: &Fields<'_>, pools: Option<&BTreeMap<PoolName, ParsedPool>>) -> IpAddr {
    let name = fields.peek("pool").and_then(|name| name.get_ref().as_str());
    let pool = pools.zip(name).and_then(|(pools, name)| pools.get(name));
    match pool.and_then(|parsed| parsed.pool.servers.first()) {
        Some(server) if server.address.is_ipv6() => Ipv6Addr::UNSPECIFIED.into(),
        _ => Ipv4Addr::UNSPECIFIED.into(),
    }
}

fn parse_quiet_time(value: &DeValue<'_>) -> Result<QuietTime, String> {
    if value.as_str() == Some(QuietTime::AUTO) {
        return Ok(QuietTime::Auto);
    }
    Ok(match value::duration(QUIET_TIME_RANGE)(value)? {
        Duration::ZERO => QuietTime::Off,
        time => QuietTime::After(time),
    })
}

fn read_algorithm(fields: &mut Fields<'_>, mode: Mode) -> (Algorithm, Option<Duration>) {
    let algorithm = fields.read("algorithm", value::word);
    let is_invalid = algorithm.is_none() && fields.value("algorithm").is_some();
    let algorithm = algorithm.unwrap_or(match mode {
        // A hash would send all requests of a connection to one server.
        Mode::Http => Algorithm::RoundRobin,
        _ => Algorithm::default(),
    });
    let affinity = fields.read_spanned("affinity", value::duration(AFFINITY_RANGE));
    if let Some(affinity) = &affinity
        && algorithm != Algorithm::SourceHash
        && !is_invalid
    {
        let reason = format!(
            "affinity: not available with \"{algorithm}\"; set algorithm = \"{}\", or remove it",
            Algorithm::SourceHash
        );
        fields.report(&affinity.span(), reason);
    }
    (algorithm, affinity.map(Spanned::into_inner))
}

fn read_failback(fields: &mut Fields<'_>, algorithm: Algorithm) -> bool {
    let failback = fields.read_spanned("failback", value::boolean);
    if let Some(failback) = &failback
        && algorithm != Algorithm::First
    {
        let reason = format!(
            "failback: not available with \"{algorithm}\", which uses several servers at a time; \
             set algorithm = \"{}\", or remove it",
            Algorithm::First
        );
        fields.report(&failback.span(), reason);
    }
    failback.is_none_or(Spanned::into_inner)
}

/// Reads `full_queue_timeout`, which extends `queue_timeout`.
fn read_full_queue_timeout(
    fields: &mut Fields<'_>,
    queue_timeout: Option<Duration>,
) -> Option<Duration> {
    let full = fields.read_spanned("full_queue_timeout", value::duration(QUEUE_TIMEOUT_RANGE))?;
    let queue_timeout = queue_timeout.unwrap_or_default();
    if queue_timeout.is_zero() {
        let reason = "full_queue_timeout: no effect without a queue; also set queue_timeout";
        fields.report(&full.span(), reason);
    } else if *full.get_ref() < queue_timeout {
        let shortest = humantime::format_duration(queue_timeout);
        let reason = format!(
            "full_queue_timeout: shorter than queue_timeout; write at least \"{shortest}\""
        );
        fields.report(&full.span(), reason);
    }
    Some(full.into_inner())
}

fn read_source(mut fields: Fields<'_>) -> SourceLimits {
    let rate = fields.read("rate", value::number(RATE_RANGE));
    let burst = fields.read_spanned("burst", value::number(RATE_RANGE));
    let connections = fields.read("connections", value::number(MAX_CONNECTIONS_RANGE));
    let limits = fields.has_similar_key("rate") || fields.has_similar_key("connections");
    if let (Some(burst), false) = (&burst, fields.has_similar_key("rate")) {
        let reason = "burst: no effect without rate; add rate = 100";
        fields.report(&burst.span(), reason);
    } else if !limits {
        let name = fields.name();
        let reason = format!("{name} has no limit; add rate = 100 or connections = 50");
        fields.report(fields.span(), reason);
    }
    fields.report_unknown_keys();
    let burst = burst.map(Spanned::into_inner);
    SourceLimits {
        rate: rate.map(|per_second| Rate {
            per_second,
            burst: burst.unwrap_or(per_second),
        }),
        connections,
    }
}

/// An entry of `allow` or `deny`. A later variant includes the earlier ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Clients {
    Network(IpNet),
    Private,
    All,
}

/// Returns the prefixes of `allow` and `deny`, and the widest word in `allow`.
fn read_rules(
    fields: &mut Fields<'_>,
    is_ipv6: bool,
) -> (Vec<(Spanned<IpNet>, Access)>, Option<Clients>) {
    let mut word = None;
    let mut rules: Vec<(Spanned<IpNet>, Access)> = Vec::new();
    let mut seen: BTreeMap<IpNet, Access> = BTreeMap::new();
    for (key, access) in [("allow", Access::Allow), ("deny", Access::Deny)] {
        let parse = |value: &DeValue<'_>| match (value.as_str(), access) {
            (Some(AccessRules::PRIVATE), Access::Allow) => Ok(Clients::Private),
            (Some(AccessRules::ALL), Access::Allow) => Ok(Clients::All),
            _ => value::prefix(value).map(Clients::Network),
        };
        for entry in fields.read_list(key, parse) {
            let Clients::Network(prefix) = *entry.get_ref() else {
                word = word.max(Some(entry.into_inner()));
                continue;
            };
            let prefix = Spanned::new(entry.span(), prefix);
            if let Some(earlier_access) = seen.insert(*prefix.get_ref(), access) {
                let conflict = if earlier_access == access {
                    "a duplicate"
                } else {
                    "in allow, too"
                };
                let reason = format!("{key}: {} is {conflict}; remove one", prefix.get_ref());
                fields.report(&prefix.span(), reason);
            }
            rules.push((prefix, access));
        }
    }
    // Without a network in `allow`, clients that match no rule connect anyway, so "all" takes no rule.
    if let (Some(Clients::All), Some((first, Access::Allow))) = (word, rules.first()) {
        let all = match is_ipv6 {
            true => IpNet::V6(Ipv6Net::default()),
            false => IpNet::default(),
        };
        if !seen.contains_key(&all) {
            rules.push((Spanned::new(first.span(), all), Access::Allow));
        }
    }
    (rules, word)
}
