//! Tests that the manual has all keys, values and defaults of the program.

use std::collections::BTreeSet;

use lb_api::path;
use lb_common::tables::verdict::Reason;
use lb_config::{
    Algorithm, Config, ConnectionAction, Facility, Hook, InitState, Limits, LineFormat, Method,
    Mode, Observe, OnStop, Protocol, RejectAction, Route, Timeouts, Vips, Web,
};
use lb_userspace::shell::operator::connection_log::line;

const CONFIGURATION: &str = include_str!("../../docs/reference/configuration.md");
const BALANCING: &str = include_str!("../../docs/guides/balancing.md");
const MODES: &str = include_str!("../../docs/guides/modes.md");
const TROUBLESHOOTING: &str = include_str!("../../docs/guides/troubleshooting.md");
const CONNECTION_LOG: &str = include_str!("../../docs/guides/connection-log.md");
const ADMIN_API: &str = include_str!("../../docs/reference/admin-api.md");

/// An unknown key that is not similar to any known key. The error message therefore lists all known
/// keys instead of suggesting one.
const UNKNOWN_KEY: &str = "xyzzyxyzzy";

/// Returns all configuration keys that `lb` knows. To find them, it parses a file with an unknown
/// key in each table: the error messages list the known keys.
fn known_keys() -> BTreeSet<String> {
    let text = format!(
        "{UNKNOWN_KEY} = 0
        limits = {{ {UNKNOWN_KEY} = 0 }}
        snat = {{ {UNKNOWN_KEY} = 0 }}
        log = {{ {UNKNOWN_KEY} = 0 }}
        timeouts = {{ {UNKNOWN_KEY} = 0 }}
        web = {{ {UNKNOWN_KEY} = 0 }}
        peers = {{ {UNKNOWN_KEY} = 0 }}
        [pool.p]
        {UNKNOWN_KEY} = 0
        check = {{ {UNKNOWN_KEY} = 0, json = {{ {UNKNOWN_KEY} = 0 }}, expect = {{ {UNKNOWN_KEY} = 0 }},
            tls = {{ {UNKNOWN_KEY} = 0 }}, headers = {{ Host = {{ {UNKNOWN_KEY} = 0 }} }} }}
        login = {{ {UNKNOWN_KEY} = 0 }}
        discover = {{ {UNKNOWN_KEY} = 0 }}
        role = {{ {UNKNOWN_KEY} = 0, leader = {{ {UNKNOWN_KEY} = 0 }} }}
        server = [{{ {UNKNOWN_KEY} = 0 }}]
        [service.s]
        source = {{ {UNKNOWN_KEY} = 0 }}
        {UNKNOWN_KEY} = 0"
    );
    let problems = Config::parse(&text).unwrap_err();
    let lists: Vec<&str> = problems
        .iter()
        .filter_map(|problem| problem.message.split_once("; known: "))
        .map(|(_, list)| list)
        .collect();
    assert_eq!(lists.len(), 20, "{problems:?}");
    let keys = lists.iter().flat_map(|list| list.split(", "));
    keys.map(|key| key.trim_matches('"').to_owned()).collect()
}

#[test]
fn every_configuration_key_is_documented() {
    for key in known_keys() {
        let row = format!("| `{key}` |");
        assert!(CONFIGURATION.contains(&row), "no row for {key}");
    }
}

#[test]
fn every_documented_key_exists() {
    let known = known_keys();
    let rows = CONFIGURATION
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split_once("` |"))
        // A row that starts with a quoted string describes a value, not a key.
        .filter(|(key, _)| !key.starts_with('"'));
    let documented: BTreeSet<String> = rows.map(|(key, _)| key.to_owned()).collect();
    assert_eq!(documented, known);
}

#[test]
fn every_configuration_value_is_documented() {
    let words = (Hook::ALL.iter().map(|word| word.word()))
        .chain(Vips::ALL.iter().map(|word| word.word()))
        .chain(Route::ALL.iter().map(|word| word.word()))
        .chain(Algorithm::ALL.iter().map(|word| word.word()))
        .chain(Mode::ALL.iter().map(|word| word.word()))
        .chain(RejectAction::ALL.iter().map(|word| word.word()))
        .chain(ConnectionAction::ALL.iter().map(|word| word.word()))
        .chain(OnStop::ALL.iter().map(|word| word.word()))
        .chain(Method::ALL.iter().map(|word| word.word()))
        .chain(InitState::ALL.iter().map(|word| word.word()))
        .chain(Protocol::ALL.iter().map(|word| word.word()))
        .chain(Observe::ALL.iter().map(|word| word.word()))
        .chain(LineFormat::ALL.iter().map(|word| word.word()))
        .chain(Facility::ALL.iter().map(|word| word.word()))
        .chain(["tcp", "http", "https", "off", "refused", "all"]);
    for word in words {
        let quoted = format!("`\"{word}\"`");
        let mut pages = [CONFIGURATION, BALANCING, MODES].iter();
        assert!(pages.any(|page| page.contains(&quoted)), "{word}");
    }
}

#[test]
fn connection_log_fields_are_documented_in_order() {
    let rows = CONNECTION_LOG.lines().filter_map(|line| {
        let mut cells = line.strip_prefix("| `")?.split('|');
        let mut cell = || Some(cells.next()?.trim().trim_matches('`'));
        let (name, variable) = (cell()?, cell()?);
        (variable.is_empty() || variable.starts_with('%')).then_some((name, variable))
    });
    let fields = line::FIELDS
        .iter()
        .map(|field| (field.name, field.variable));
    assert_eq!(rows.collect::<Vec<_>>(), fields.collect::<Vec<_>>());
}

#[test]
fn every_connection_end_reason_is_documented() {
    for (end, state) in line::ENDS {
        let row = format!("| `{end}` | `{state}` |");
        assert!(CONNECTION_LOG.contains(&row), "{row}");
    }
    let failures = Reason::ALL.iter().filter_map(|&reason| {
        let state = line::failure_state(reason)?;
        Some((reason.name(), state))
    });
    for (reason, state) in failures {
        let (reason, state) = (format!("`{reason}`"), format!("| `{state}` |"));
        let mut rows = CONNECTION_LOG.lines();
        let found = rows.any(|row| row.contains(&reason) && row.contains(&state));
        assert!(found, "{reason} {state}");
    }
}

#[test]
fn every_api_path_is_documented() {
    for path in path::GET_PATHS {
        assert!(ADMIN_API.contains(&format!("| `GET {path}")), "{path}");
    }
    for path in path::POST_PATHS {
        assert!(ADMIN_API.contains(&format!("| `POST {path}")), "{path}");
    }
}

#[test]
fn documented_defaults_are_correct() {
    let Limits {
        connections,
        half_open,
        ..
    } = Limits::default();
    assert!(CONFIGURATION.contains(&format!("| `connections` | {connections} |")));
    assert!(CONFIGURATION.contains(&format!("| `half_open` | {half_open} |")));
    let Timeouts {
        half_open,
        fin,
        reset,
        rest,
    } = Timeouts::default();
    for (key, time) in [
        ("half_open", half_open),
        ("fin", fin),
        ("reset", reset),
        ("rest", rest),
    ] {
        let row = format!("| `{key}` | `\"{}s\"` |", time.as_secs());
        assert!(CONFIGURATION.contains(&row), "{row}");
    }
    let config = Config::parse(include_str!("../examples/smallest.toml")).unwrap();
    let (check, service) = (&config.pools["p"].check, &config.services["s"]);
    let interval = humantime::format_duration(check.interval);
    assert!(CONFIGURATION.contains(&format!("| `interval` | `\"{interval}\"` |")));
    assert!(CONFIGURATION.contains(&format!("| `rise` | {} |", check.rise)));
    assert!(CONFIGURATION.contains(&format!("| `fall` | {} |", check.fall)));
    let (init_state, observe) = (check.init_state, check.observe);
    assert!(CONFIGURATION.contains(&format!("| `init_state` | `\"{init_state}\"` |")));
    assert!(CONFIGURATION.contains(&format!("| `observe` | `\"{observe}\"` |")));
    let limit = check.breaker.error_limit;
    assert!(CONFIGURATION.contains(&format!("| `error_limit` | {limit} |")));
    let (window, open) = (check.breaker.error_window, check.breaker.open_time);
    for (key, time) in [("error_window", window), ("open_time", open)] {
        let row = format!("| `{key}` | `\"{}s\"` |", time.as_secs());
        assert!(CONFIGURATION.contains(&row), "{row}");
    }
    assert!(CONFIGURATION.contains(&format!("| `hook` | `\"{}\"` |", config.hook)));
    assert!(CONFIGURATION.contains(&format!("| `vips` | `\"{}\"` |", config.vips)));
    assert!(CONFIGURATION.contains(&format!("| `algorithm` | `\"{}\"` |", service.algorithm)));
    assert!(CONFIGURATION.contains(&format!("| `mode` | `\"{}\"` |", service.mode)));
    let (on_no_target, on_full) = (service.on_no_target, service.on_full);
    assert!(CONFIGURATION.contains(&format!("| `on_no_target` | `\"{on_no_target}\"` |")));
    assert!(CONFIGURATION.contains(&format!("| `on_full` | `\"{on_full}\"` |")));
    assert!(CONFIGURATION.contains(&format!("| `retries` | {} |", service.retries)));
    assert!(CONFIGURATION.contains(&format!(
        "| `weight` | {} |",
        config.pools["p"].servers[0].weight
    )));
    assert!(CONFIGURATION.contains(&format!("| `on_down` | `\"{}\"` |", service.on_down)));
    let idle_timeout = format!(
        "| `idle_timeout` | `\"{}s\"` |",
        service.idle_timeout.as_secs()
    );
    assert!(CONFIGURATION.contains(&idle_timeout));
    let drain_timeout = service.drain_timeout.as_secs();
    let drain_timeout = format!("| `drain_timeout` | `\"{drain_timeout}s\"` |");
    assert!(CONFIGURATION.contains(&drain_timeout));
    let listen = Web::LISTEN;
    assert!(CONFIGURATION.contains(&format!("| `listen` | `\"{listen}\"` |")));
    let ports = &config.snat.ports;
    let ports = format!("| `ports` | `\"{}-{}\"` |", ports.start(), ports.end());
    assert!(CONFIGURATION.contains(&ports));
}

#[test]
fn documented_verdict_reasons_are_correct() {
    let (_, verdicts) = TROUBLESHOOTING.split_once("## Verdicts").unwrap();
    let rows: Vec<&str> = verdicts
        .lines()
        .filter(|line| line.contains("| `"))
        .collect();
    let known: Vec<String> = Reason::ALL
        .iter()
        .map(|reason| {
            let (action, name) = (reason.action().name(), reason.name());
            format!("| {action} | `{name}` | {} |", reason.description())
        })
        .collect();
    assert_eq!(rows, known);
}
