//! Converts the servers of a section to a pool.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use lb_config::{
    AgentCheck, Check as CheckDefaults, CheckKeys, CheckKind, Observe, Route, ServerCheck, Tls,
};

use super::check::ServerPorts;
use super::proxy::Proxy;
use super::server::{Port, Server, ServerOptions};
use crate::address::ServerAddresses;
use crate::mapping::{default_number, default_time};
use crate::merge::merge_role_queries;
use crate::model::{self, Check, CheckRequest, Host, Notes, Pool, Role, ServerAddress};
use crate::names::Names;
use crate::{leader_checks, systems};

/// The intervals that `lb` accepts.
const INTERVALS: RangeInclusive<Duration> = Duration::from_millis(10)..=Duration::from_hours(1);
/// How often a server that HAProxy does not check is tried while it is DOWN.
const RETURN_INTERVAL: Duration = Duration::from_millis(100);
/// The values for `rise`, `fall` and `error_limit` that `lb` accepts.
const COUNTS: RangeInclusive<u32> = 1..=1000;

/// Creates the pool `name` for clients that connect to port `listen`. Servers without their own
/// port use the port `listen`.
pub(super) fn build_pool(proxy: &Proxy, name: String, listen: u16, notes: &mut Notes) -> Pool {
    let mut pool = Pool {
        name,
        line: proxy.line,
        ..Pool::default()
    };
    let usable_servers = find_usable_servers(proxy, listen, notes);
    let has_checks = usable_servers
        .iter()
        .any(|(server, _)| server.options.check);
    let mut names = Names::default();
    let names: Vec<String> = usable_servers
        .iter()
        .map(|(server, _)| names.reserve(&server.name))
        .collect();
    let mut connect_port = None;
    if has_checks {
        connect_port = set_check(proxy, &usable_servers, &names, &mut pool, notes);
    } else if let Some((server, _)) = usable_servers.first() {
        let reason =
            "HAProxy does not check its servers. `lb` tests that their ports accept connections";
        let name = format!("section {}", proxy.name);
        match usable_servers
            .iter()
            .any(|(server, _)| server.options.backup)
        {
            true => {
                let effect = "Clients then move to a backup, which HAProxy does not use";
                notes.warn_minor(server.line, name, format!("{reason}. {effect}"));
            }
            false => notes.info(server.line, name, reason),
        }
    }
    set_check_times(proxy, &usable_servers, &mut pool, notes);
    if !has_checks {
        // HAProxy uses such a server as soon as it is back.
        (pool.check.keys.rise, pool.check.keys.down_interval) = (Some(1), Some(RETURN_INTERVAL));
    }
    set_send_proxy(&usable_servers, connect_port, &mut pool, notes);
    let pool_interval = pool.check.keys.interval.unwrap_or(CheckDefaults::INTERVAL);
    // A server only gets its own `rise` or `fall` if the value differs from the pool's value.
    let own_threshold = |server: Option<u32>, pool: Option<u32>, default| {
        (server != pool).then_some(server.unwrap_or(default))
    };
    let mut servers = Vec::from_iter(usable_servers.into_iter().zip(names));
    servers.sort_by_key(|((server, _), _)| server.line);
    for ((server, address), name) in servers {
        let options = &server.options;
        if has_checks && !options.check && pool.check.request != CheckRequest::CONNECT {
            let reason = "HAProxy does not check this server. `lb` checks it like the others of its pool, and only uses it while it passes that check";
            notes.warn_minor(server.line, server.summary.clone(), reason);
        }
        let interval = interval(server, notes);
        let (rise, fall) = thresholds(server, notes);
        let rise = if has_checks {
            rise
        } else {
            pool.check.keys.rise
        };
        pool.servers.push(model::Server {
            name,
            address,
            check_port: connect_port
                .or(options.port)
                .filter(|port| Some(*port) != pool.check.keys.port),
            agent_port: options.agent_port.filter(|_| options.agent),
            weight: options.weight.filter(|weight| *weight != 1),
            max_connections: options.max_connections.filter(|count| *count > 0),
            backup: options.backup,
            disabled: options.disabled,
            track: options.track.clone(),
            check: ServerCheck {
                interval: Some(interval).filter(|interval| *interval != pool_interval),
                rise: own_threshold(rise, pool.check.keys.rise, CheckDefaults::RISE),
                fall: own_threshold(fall, pool.check.keys.fall, CheckDefaults::FALL),
            },
        });
    }
    pool
}

/// Sets the header of the PROXY protocol for clients and for checks. `connect_port` is the port of
/// the check's `connect` step.
fn set_send_proxy(
    usable_servers: &[(&Server, ServerAddress)],
    connect_port: Option<u16>,
    pool: &mut Pool,
    notes: &mut Notes,
) {
    let settings = |server: &Server| (server.options.send_proxy, server.options.check_send_proxy);
    let Some((first, _)) = usable_servers.first() else {
        return;
    };
    let (version, checks_send) = settings(first);
    let mut has_check_port = false;
    for (server, address) in usable_servers {
        let check_port = connect_port.or(server.options.port);
        has_check_port |= check_port.is_some_and(|port| port != address.port);
        if settings(server) != settings(first) {
            let reason = "`send-proxy` and `check-send-proxy` are those of the first server";
            // A server that expects the header would take it from the client.
            match version.is_none() && server.options.send_proxy.is_some() {
                true => notes.warn_about_access(server.line, server.summary.clone(), reason),
                false => notes.warn(server.line, server.summary.clone(), reason),
            }
        }
    }
    pool.send_proxy = version;
    if checks_send && (has_check_port || version.is_none()) {
        pool.check.keys.send_proxy = Some(true);
    }
}

/// Returns the servers that `lb` can use, with their addresses. Those in use come first, because the
/// first server decides the settings that a pool has only once.
fn find_usable_servers<'a>(
    proxy: &'a Proxy,
    listen: u16,
    notes: &mut Notes,
) -> Vec<(&'a Server, ServerAddress)> {
    let mut usable_servers: Vec<(&Server, ServerAddress)> = Vec::new();
    let mut addresses = ServerAddresses::default();
    // A placeholder must not take the address of a server that is in use.
    let mut servers = Vec::from_iter(&proxy.servers);
    servers.sort_by_key(|server| server.options.is_parked());
    let is_local = |server: &Server| matches!(server.host, Host::Address(ip) if ip.is_loopback());
    let is_remote = !servers
        .iter()
        .any(|it| is_local(it) && !it.options.is_parked())
        && !servers.iter().all(|it| is_local(it));
    for server in servers {
        if is_remote && is_local(server) {
            let reason =
                "this unused server is left out, because its loopback address would need the proxy";
            notes.warn_minor(server.line, server.summary.clone(), reason);
            continue;
        }
        let address = ServerAddress {
            host: server.host.clone(),
            port: server.port.for_listener(listen).unwrap_or_default(),
        };
        match addresses.add(&address) {
            Ok(()) => usable_servers.push((server, address)),
            Err(why) if server.options.is_parked() => {
                notes.warn_minor(server.line, server.summary.clone(), why)
            }
            Err(why) => notes.warn(server.line, server.summary.clone(), why),
        }
    }
    usable_servers
}

/// Lets `pool` use the servers of `fallback` if none of its own is available, and warns if this is
/// not possible.
pub(super) fn add_fallback(pool: &mut Pool, fallback: &Pool, notes: &mut Notes) {
    let path = pool.replica_path();
    let has_all_replicas = path.is_none_or(|path| path == systems::patroni_path(Role::Replica));
    pool.has_fallback = merge_fallback(pool, fallback);
    let effect = match (pool.has_fallback, fallback.route()) {
        (false, _) if add_last_resort(pool, fallback) => {
            "the servers that only pass the check of this section are the last resort, for which its path must return the status 200"
        }
        (false, _) => "clients are refused, because the checks of this section are different",
        (true, Route::Any) if !has_all_replicas => "clients only reach the leader",
        (true, _) => return,
    };
    let reason = format!("if {} has no server, {effect}", pool.name);
    notes.warn(fallback.line, format!("section {}", fallback.name), reason);
}

pub(super) fn addresses(pool: &Pool) -> BTreeSet<String> {
    let servers = pool.servers.iter();
    servers.map(|server| server.address.to_string()).collect()
}

/// Makes the servers that only pass the check of `fallback` the last resort. Returns false unless it
/// only tests another path of the same servers.
fn add_last_resort(pool: &mut Pool, fallback: &Pool) -> bool {
    let [strict, lenient] = [&*pool, fallback].map(|it| match &it.check.request {
        CheckRequest::Health(health) | CheckRequest::Role { health, .. } => health.clone(),
    });
    let (
        CheckKind::Http { .. },
        CheckKind::Http {
            path,
            expect_body: None,
            ..
        },
    ) = (&strict, &lenient)
    else {
        return false;
    };
    let settings = |it: &Pool| {
        (
            addresses(it),
            it.check.keys.port,
            it.check.keys.tls.clone(),
            it.send_proxy,
        )
    };
    let is_possible = pool.route() != Route::Leader
        && leader_checks::can_show_role(&lenient)
        && settings(pool) == settings(fallback);
    if is_possible {
        pool.check.keys.last_resort_path.clone_from(path);
    }
    is_possible
}

/// Adds the servers or the leader's check of `fallback`. Returns false if this is not possible.
fn merge_fallback(pool: &mut Pool, fallback: &Pool) -> bool {
    if pool.send_proxy != fallback.send_proxy {
        return false;
    }

    let (own_addresses, fallback_addresses) = (addresses(pool), addresses(fallback));
    if let CheckRequest::Role {
        kind,
        role: Role::Replica,
        ..
    } = &mut pool.check.request
    {
        // The route `replicas-first` uses the leader if there is no replica.
        if let CheckRequest::Role { kind: other, .. } = &fallback.check.request
            && let Some(merged) = merge_role_queries(kind, other)
        {
            *kind = merged;
        }
        return fallback.route() != Route::Replicas && own_addresses == fallback_addresses;
    }
    let mut backups = fallback.servers.clone();
    // A server of both sections fails both checks at the same time.
    backups.retain(|server| !own_addresses.contains(&server.address.to_string()));
    backups.sort_by_key(|server| server.backup);
    let backups = backups.into_iter().map(|server| model::Server {
        backup: true,
        ..server
    });
    let is_possible = pool.check.without_timing() == fallback.check.without_timing();
    if is_possible {
        let mut names = Names::default();
        pool.servers.extend(backups);
        for server in &mut pool.servers {
            server.name = names.reserve(&server.name);
        }
    }
    is_possible
}

/// Returns the port that all servers share, or `None` if their ports differ.
fn common_port<'a>(
    servers: impl Iterator<Item = &'a (&'a Server, ServerAddress)>,
    port: impl Fn(&Server) -> Option<u16>,
) -> Option<u16> {
    let ports: BTreeSet<Option<u16>> = servers.map(|(server, _)| port(server)).collect();
    match ports.len() {
        1 => ports.into_iter().next().flatten(),
        _ => None,
    }
}

/// Sets the request, the ports and the TLS settings of the check. Returns the port of its
/// `connect` step, which replaces the option `port` of the servers.
fn set_check(
    proxy: &Proxy,
    usable_servers: &[(&Server, ServerAddress)],
    names: &[String],
    pool: &mut Pool,
    notes: &mut Notes,
) -> Option<u16> {
    let ports = ServerPorts {
        check: common_port(
            // The others would get the request on their port for clients.
            usable_servers
                .iter()
                .filter(|(server, _)| server.options.check),
            |server| server.options.port,
        ),
        service: common_port(usable_servers.iter(), |server| match server.port {
            Port::Fixed(port) => Some(port),
            Port::Offset(_) => None,
        }),
        uses_tls: (usable_servers.iter())
            .any(|(server, _)| server.options.check_tls(false).is_some()),
    };
    let settings = proxy.check.to_settings(ports, notes);
    pool.check.request = settings.request;
    leader_checks::convert(pool, proxy.has_leader_check);
    pool.check.keys.port = settings.port.or(ports.check);
    pool.check.headers = settings.headers;
    pool.check.keys.login = settings.login;
    let mut servers = usable_servers.iter().map(|(server, _)| server);
    let has_check_port = servers.any(|server| server.options.port.or(settings.port).is_some());
    // HAProxy does not connect to the port for clients, unless a step of the check does.
    let checks_service_port = !has_check_port
        || settings.checks_service_port
        || (pool.check.keys.port.is_some() && pool.check.keys.port == ports.service);
    pool.check.keys.service_port = (!checks_service_port).then_some(false);
    set_check_tls(settings.tls, usable_servers, names, pool, notes);
    settings.port
}

/// Sets the TLS settings of the check. `is_required` is true if the section enables TLS for the
/// checks of all servers.
fn set_check_tls(
    is_required: bool,
    usable_servers: &[(&Server, ServerAddress)],
    names: &[String],
    pool: &mut Pool,
    notes: &mut Notes,
) {
    let tls = |server: &Server| server.options.check_tls(is_required);
    pool.check.keys.tls = usable_servers.first().and_then(|(server, _)| tls(server));
    let protection = |tls: Option<&Tls>| tls.map(|tls| tls.verify);
    for (server, _) in usable_servers {
        if protection(tls(server).as_ref()) > protection(pool.check.keys.tls.as_ref()) {
            let reason = "its check loses TLS or `verify`, which the pool's first server lacks";
            notes.warn_about_access(server.line, server.summary.clone(), reason);
        }
    }
    let Some(pool_tls) = &mut pool.check.keys.tls else {
        return;
    };
    let mut certificate_names = Vec::new();
    for (server, _) in usable_servers {
        let mut server_tls = tls(server).unwrap_or_default();
        certificate_names.push(std::mem::take(&mut server_tls.server_name));
        server_tls.server_name.clone_from(&pool_tls.server_name);
        if server_tls != *pool_tls {
            let reason = "health checks use the TLS settings of the pool's first server";
            notes.warn(server.line, server.summary.clone(), reason);
        }
    }
    if !pool_tls.verify {
        pool_tls.server_name = None;
        return;
    }
    match common_name(names, &certificate_names) {
        Some(Some(name)) => pool_tls.server_name = Some(name),
        Some(None) => {
            let reason = "the certificates must contain the servers' addresses. Otherwise, set \
                          `tls.server_name`";
            notes.warn(pool.line, "TLS of the checks", reason);
        }
        None => {
            let reason = "the pool has one `tls.server_name`. If each certificate has another \
                          name, rename the servers so that `\"{name}.example.com\"` fits";
            notes.warn(pool.line, "verifyhost", reason);
        }
    }
}

/// Returns one `tls.server_name` that yields the `verifyhost` of every server. It can contain
/// `{name}` as a placeholder for the server's name. Returns `Some(None)` if no server has a
/// `verifyhost`, and `None` if no single value fits all servers.
pub(super) fn common_name(
    names: &[String],
    certificate_names: &[Option<String>],
) -> Option<Option<String>> {
    let first = certificate_names.first()?;
    if certificate_names.iter().all(|name| name == first) {
        return Some(first.clone());
    }
    let with_placeholder = |(name, certificate_name): (&String, &Option<String>)| {
        let certificate_name = certificate_name.as_ref()?;
        let starts_with_name = certificate_name.starts_with(name.as_str());
        starts_with_name.then(|| certificate_name.replacen(name.as_str(), "{name}", 1))
    };
    let templates = names.iter().zip(certificate_names).map(with_placeholder);
    let templates: BTreeSet<String> = templates.collect::<Option<_>>()?;
    let template = templates.first().filter(|_| templates.len() == 1)?;
    Some(Some(template.clone()))
}

/// Sets the intervals, timeouts and thresholds of the pool.
fn set_check_times(
    proxy: &Proxy,
    usable_servers: &[(&Server, ServerAddress)],
    pool: &mut Pool,
    notes: &mut Notes,
) {
    let Some((first, _)) = usable_servers.first() else {
        return;
    };
    let options = &first.options;
    // The pool gets the longest interval of its servers. A server can override it with a shorter
    // interval, which also shortens that server's `fast_interval`.
    let servers = usable_servers.iter();
    let interval = servers.map(|(server, _)| interval(server, notes)).max();
    let interval = interval.unwrap_or_default();
    let mut time = |key, time: Duration| clamp_time(first, key, time, notes);
    pool.slow_start = options
        .slow_start
        .filter(|time| !time.is_zero())
        .map(|time| time.clamp(Duration::from_secs(1), Duration::from_hours(1)));
    let fast_interval = options.fast_interval.map(|fast| time("fastinter", fast));
    let down_interval = options.down_interval.map(|down| time("downinter", down));
    let connect_timeout = proxy.connect_timeout.map_or(interval, |timeout| {
        timeout.clamp(*INTERVALS.start(), interval)
    });
    // `timeout check` begins when the connection is established.
    let timeout = match proxy.check_timeout {
        None => interval,
        Some(_) if pool.check.request == CheckRequest::CONNECT && pool.check.keys.tls.is_none() => {
            connect_timeout
        }
        Some(timeout) => time("timeout check", timeout).max(connect_timeout),
    };
    let servers = usable_servers.iter().map(|(server, _)| &server.options);
    let agent = servers.clone().find(|options| options.agent);
    let agent_interval = agent.map(|agent| {
        let default = default_time("HAProxy", "agent-inter");
        time("agent-inter", agent.agent_interval.unwrap_or(default))
    });
    let (rise, fall) = thresholds(first, notes);
    let agent = AgentCheck {
        interval: agent_interval.filter(|time| *time != interval),
        send: agent.map_or(Vec::new(), |agent| agent.agent_send.clone()),
        ..AgentCheck::default()
    };
    pool.check.keys = CheckKeys {
        interval: Some(interval).filter(|interval| *interval != CheckDefaults::INTERVAL),
        fast_interval: Some(fast_interval.unwrap_or(interval).min(interval)),
        down_interval: down_interval.filter(|down| *down != interval),
        timeout: Some(timeout).filter(|timeout| *timeout != interval),
        connect_timeout: Some(connect_timeout)
            .filter(|connect| proxy.check_timeout.is_some() && *connect < timeout),
        rise,
        fall,
        // HAProxy begins each interval at the end of the last check.
        space_failures: Some(true),
        agent: Some(agent),
        ..std::mem::take(&mut pool.check.keys)
    };
    set_circuit_breaker(first, &mut pool.check, notes);
    let pool_options = |options: &ServerOptions| {
        (
            options.fast_interval,
            options.down_interval,
            options.slow_start,
            options.observe,
        )
    };
    for (server, _) in usable_servers {
        if pool_options(&server.options) != pool_options(options) {
            let reason =
                "`fastinter`, `downinter`, `slowstart` and `observe` are those of the first server";
            notes.warn_minor(server.line, server.summary.clone(), reason);
        }
    }
}

/// Converts `observe` if the server has `on-error mark-down`. Without this option, only health
/// checks change the state of the server.
fn set_circuit_breaker(server: &Server, check: &mut Check, notes: &mut Notes) {
    let options = &server.options;
    if !options.observe {
        return;
    }
    let directive = format!("observe of `{}`", server.summary);
    if !options.marks_down_on_error {
        let reason = "if the server refuses a connection, `lb` checks it at once. Only failed \
                      checks make it DOWN";
        return notes.info(server.line, directive, reason);
    }
    let default = default_number("HAProxy", "error-limit");
    let limit = options.error_limit.unwrap_or(default);
    check.keys.observe = Some(Observe::Layer4);
    check.breaker.error_limit = Some(clamp_count(server, "error-limit", limit, notes));
    // HAProxy uses the server again after `rise` checks, without a waiting time. So use the
    // shortest `open_time` that `lb` accepts.
    check.breaker.open_time = Some(Duration::from_millis(100));
    let reason = "HAProxy counts consecutive errors, and `lb` those within 10 s, even if other \
                  connections succeed";
    notes.warn_minor(server.line, directive, reason);
}

fn interval(server: &Server, notes: &mut Notes) -> Duration {
    let interval = server.options.interval;
    clamp_time(
        server,
        "inter",
        interval.unwrap_or(default_time("HAProxy", "inter")),
        notes,
    )
}

/// Returns `rise` and `fall`. A value is `None` if it equals the default, which is the same in
/// HAProxy and `lb`.
fn thresholds(server: &Server, notes: &mut Notes) -> (Option<u32>, Option<u32>) {
    let mut threshold = |key, count: Option<u32>, default| {
        let count = count.map(|count| clamp_count(server, key, count, notes));
        count.filter(|count| *count != default)
    };
    (
        threshold("rise", server.options.rise, CheckDefaults::RISE),
        threshold("fall", server.options.fall, CheckDefaults::FALL),
    )
}

/// Returns the closest time that `lb` accepts, and adds a warning if it differs from `time`.
fn clamp_time(server: &Server, key: &str, time: Duration, notes: &mut Notes) -> Duration {
    let used = time.clamp(*INTERVALS.start(), *INTERVALS.end());
    if used != time {
        report_clamped(server, key, humantime::format_duration(used), notes);
    }
    used
}

/// Returns the closest number that `lb` accepts, and adds a warning if it differs from `count`.
fn clamp_count(server: &Server, key: &str, count: u32, notes: &mut Notes) -> u32 {
    let used = count.clamp(*COUNTS.start(), *COUNTS.end());
    if used != count {
        report_clamped(server, key, used, notes);
    }
    used
}

fn report_clamped(server: &Server, key: &str, used: impl fmt::Display, notes: &mut Notes) {
    let directive = format!("{key} of `{}`", server.summary);
    let reason = format!("out of the range of `lb`: {used} is used");
    notes.warn_minor(server.line, directive, reason);
}
