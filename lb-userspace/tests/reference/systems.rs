//! Describes the built-in systems, from the configuration that each one expands to.

use std::time::Duration;

use lb_config::{CheckKind, Config, RoleSource, System};

use crate::markdown::{code, code_list, table};

/// Returns a configuration with the pool `p` and the service `s`.
fn expand(system: &System, route: &str) -> Option<Config> {
    let name = &system.name;
    let text = format!(
        "pool.p = {{ system = {name:?}, server = '10.0.0.1' }}
        service.s = {{ listen = '*:5000', pool = 'p', route = {route:?} }}"
    );
    Config::parse(&text).ok()
}

fn time(duration: Duration) -> String {
    code(humantime::format_duration(duration))
}

/// Returns the table of the names, ports and checks.
pub fn checks() -> String {
    let rows = System::all().iter().map(|system| {
        let config = expand(system, "any").expect(&system.name);
        let (pool, kind) = (&config.pools["p"], &system.pool["check"]["type"]);
        let (check, server) = (&pool.check, &pool.servers[0]);
        [
            code_list([&system.name].into_iter().chain(&system.aliases)),
            system.title.clone(),
            server.address.port().to_string(),
            format!(
                "`{}` at {}",
                kind.as_str().unwrap(),
                server.check_address.port()
            ),
            time(check.interval),
            time(check.timeout),
            check.rise.to_string(),
            check.fall.to_string(),
        ]
    });
    let headings = [
        "`system`",
        "for",
        "port",
        "check",
        "`interval`",
        "`timeout`",
        "`rise`",
        "`fall`",
    ];
    table(headings, rows)
}

/// Returns the table of the timeouts of the services.
pub fn services() -> String {
    let rows = System::all().iter().map(|system| {
        let service = |route| Some(expand(system, route)?.services["s"].clone());
        let (leader, any) = (service("leader"), service("any").expect(&system.name));
        [
            code(&system.name),
            leader.map_or("no leader".to_owned(), |service| {
                time(service.queue_timeout)
            }),
            time(any.queue_timeout),
            time(any.min_idle_timeout),
        ]
    });
    let headings = [
        "`system`",
        "`queue_timeout` of the route `leader`",
        "`queue_timeout` of the route `any`",
        "`min_idle_timeout`",
    ];
    table(headings, rows)
}

/// Returns the table of the requests per minute that a healthy server gets.
pub fn requests() -> String {
    let per_minute = |count: usize, interval: Duration| {
        (count as u128 * 60_000 / interval.as_millis()).to_string()
    };
    let rows = System::all().iter().map(|system| {
        let config = expand(system, "any").expect(&system.name);
        let pool = &config.pools["p"];
        let (leader, replica) = match (
            &pool.check.kind,
            pool.role.as_ref().map(|role| &role.source),
        ) {
            (CheckKind::Query { query, .. }, _) => (query.len(), query.len()),
            (_, Some(RoleSource::Paths { .. })) => (1, 2),
            _ => (1, 1),
        };
        [
            code(&system.name),
            per_minute(leader, pool.check.interval),
            per_minute(replica, pool.check.interval),
            pool.discover
                .as_ref()
                .map_or("0".to_owned(), |list| per_minute(1, list.interval)),
        ]
    });
    table(
        [
            "`system`",
            "for checks of the leader",
            "for checks of each other server",
            "for the leader's member list",
        ],
        rows,
    )
}
