//! Describes the built-in systems, from the configuration that each one expands to.

use std::time::Duration;

use lb_config::{Config, System};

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
            time(any.idle_timeout),
        ]
    });
    let headings = [
        "`system`",
        "`queue_timeout` of the route `leader`",
        "`queue_timeout` of the route `any`",
        "`idle_timeout`",
    ];
    table(headings, rows)
}
