//! Reads what `lb` knows about a system, such as Patroni, and rewrites the keys of a pool as
//! `system = "NAME"` with overrides.

use std::time::Duration;

use lb_config::{Check, ConnectionAction, System};
use toml::{Table, Value};

use super::model::Role;

pub(super) const MONGODB: &str = "mongodb";
pub(super) const PATRONI: &str = "patroni";
pub(super) const POSTGRESQL: &str = "postgresql";
pub(super) const REDIS: &str = "redis";

/// Returns a built-in system.
///
/// # Panics
/// There is no such system.
pub(super) fn get(name: &str) -> &'static System {
    System::find(name).unwrap_or_else(|| panic!("there is no system {name}"))
}

/// Returns true for the port of Patroni's REST API.
pub(super) fn is_patroni_port(port: Option<u16>) -> bool {
    port.is_some() && port == get(PATRONI).check_port()
}

/// Returns the keys of a system's table `check` or `role` that have these names.
pub(super) fn defaults(system: &str, table: &str, keys: &[&str]) -> Table {
    let values = keys.iter().filter_map(|&key| {
        let value = get(system).pool_default(&[table, key])?;
        Some((key.to_owned(), value.clone()))
    });
    values.collect()
}

/// Returns the list of queries in a system's check.
pub(super) fn queries(system: &str) -> impl Iterator<Item = &'static str> {
    let list = get(system).pool_default(&["check", "query"]);
    let list = list.and_then(Value::as_array).into_iter().flatten();
    list.filter_map(Value::as_str)
}

/// Returns the path for which Patroni returns 200 on each server with this role.
pub(super) fn patroni_path(role: Role) -> &'static str {
    let test = get(PATRONI).pool_default(&["role", role.key()]);
    let path = test.and_then(|test| test.get("path").unwrap_or(test).as_str());
    let path = path.and_then(|path| path.split('?').next());
    path.expect("Patroni has a path for each role")
}

/// Returns the names of the systems whose clients use this port.
pub(super) fn with_port(port: u16) -> Vec<&'static str> {
    let systems = System::all().iter();
    let systems = systems.filter(|system| system.port() == Some(port));
    systems.map(|system| system.name.as_str()).collect()
}

/// Returns the keys of a pool and of its services with `system`, so that they have the same effect
/// on traffic as the given keys. Returns `None` if the system replaces the route of a service.
pub(super) fn to_overrides(
    system: &System,
    pool: &Table,
    services: &[Table],
) -> Option<(Table, Vec<Table>)> {
    let mut defaults = system.pool.clone();
    // These defaults do not change the traffic: all addresses have a port, a position only shows
    // the lag, and `queue_interval` only applies while connections wait.
    defaults.remove("port");
    defaults.remove("advice");
    // `quiet_time` decides whether idle sessions are closed.
    defaults.remove("sessions");
    // Without an identity, the terms of a restored cluster could not be told from old ones.
    if pool.contains_key("role") {
        defaults.remove("identity");
    }
    let mut inherit = |table: &str, key: &str| {
        let table = defaults.get_mut(table).and_then(Value::as_table_mut);
        table.map(|table| table.remove(key));
    };
    inherit("role", "position");
    // These only keep clients from servers that would lose or refuse their requests.
    for key in ["evidence", "disconnected", "node", "leader_node"] {
        if pool.get("role").and_then(|role| role.get(key)).is_none() {
            inherit("role", key);
        }
    }
    // This only serves clients that would be refused.
    if pool.contains_key("role") {
        inherit("check", "last_resort");
    }
    if system.name == REDIS {
        inherit("check", "expect");
    }
    if !services
        .iter()
        .any(|keys| keys.contains_key("queue_timeout"))
    {
        inherit("check", "queue_interval");
    }
    let mut keys = Table::from_iter([("system".to_owned(), system.name.clone().into())]);
    keys.extend(override_defaults(pool, &defaults, &["check", "role"]));
    let services = services.iter().map(|service| {
        let mut defaults = system.service.clone();
        // The importer sets `drain_timeout` to keep the connections that the other program keeps.
        if service.contains_key("drain_timeout") {
            defaults.insert("quiet_time".to_owned(), lb_config::QuietTime::AUTO.into());
        }
        let route = service.get("route")?.as_str()?;
        if matches!(route, "replicas" | "replicas-first") {
            defaults.insert(
                "on_change".to_owned(),
                ConnectionAction::MoveIdle.word().into(),
            );
        }
        defaults.extend(system.route.get(route).cloned().unwrap_or_default());
        (!defaults.contains_key("route")).then(|| override_defaults(service, &defaults, &[]))
    });
    Some((keys, services.collect::<Option<_>>()?))
}

/// Returns the keys of a pool with `system`, whose defaults apply to all that `pool` leaves open.
pub(super) fn with_defaults(system: &System, pool: &Table, can_discover: bool) -> Table {
    let mut keys = Table::from_iter([("system".to_owned(), system.name.clone().into())]);
    for (key, value) in pool {
        let mut value = value.clone();
        if let ("check" | "role", Value::Table(table)) = (&**key, &mut value) {
            table.retain(|inner, value| system.pool_default(&[key, inner]) != Some(value));
            // The system's query also shows the timeline and the lag, and has other column names.
            if system.name == POSTGRESQL {
                let own_keys = ["query", "leader", "replica", "evidence"];
                table.retain(|inner, _| !own_keys.contains(&inner));
            }
        }
        if value.as_table().is_none_or(|table| !table.is_empty()) {
            keys.insert(key.clone(), value);
        }
    }
    if !can_discover && system.pool.contains_key("discover") {
        keys.insert("discover".to_owned(), false.into());
    }
    keys
}

/// Returns the keys that turn `defaults` into `wanted`. In the tables `merged`, single keys replace
/// the defaults.
fn override_defaults(wanted: &Table, defaults: &Table, merged: &[&str]) -> Table {
    let mut keys = Table::new();
    for (key, value) in wanted {
        let value = match (value, defaults.get(key)) {
            (Value::Table(inner), Some(Value::Table(defaults))) if merged.contains(&&**key) => {
                let inner = override_defaults(inner, defaults, &[]);
                (!inner.is_empty()).then(|| inner.into())
            }
            (value, default) => (Some(value) != default).then(|| value.clone()),
        };
        keys.extend(value.map(|value| (key.clone(), value)));
    }
    let is_replaced = |key: &str| {
        wanted.contains_key(key) || key == "min_idle_timeout" && wanted.contains_key("idle_timeout")
    };
    for (key, default) in defaults.iter().filter(|(key, _)| !is_replaced(key)) {
        let value = value_without_system(key, wanted);
        if value != *default {
            keys.insert(key.clone(), value);
        }
    }
    keys
}

/// Returns the value that a key has if neither `table` nor a system sets it. `false` is valid for
/// all keys, but a number is easier to read.
fn value_without_system(key: &str, table: &Table) -> Value {
    let time = |time: Duration| Value::from(humantime::format_duration(time).to_string());
    match key {
        "rise" => Check::RISE.into(),
        "fall" => Check::FALL.into(),
        "interval" | "timeout" => table
            .get("interval")
            .cloned()
            .unwrap_or(time(Check::INTERVAL)),
        "queue_timeout" | "quiet_time" => time(Duration::ZERO),
        "on_change" => ConnectionAction::Keep.word().into(),
        _ => false.into(),
    }
}
