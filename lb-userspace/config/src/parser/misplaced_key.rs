//! Finds the table that a key belongs to, if it is in the wrong one.

use std::sync::LazyLock;

use toml::{Table, Value};

/// An example configuration that has every key in its correct table.
static EVERY_KEY: LazyLock<Table> = LazyLock::new(|| {
    let file = include_str!("../../../examples/every-key.toml");
    file.parse().unwrap_or_default()
});

/// Returns a hint where `key` belongs. `found_in` is the name of the table in which the key is
/// unknown, for example `service "web"` or `[timeouts]`.
pub(crate) fn find_place(key: &str, found_in: &str) -> Option<&'static str> {
    if found_in == "[timeouts]" {
        // HAProxy's timeouts.
        match key {
            "client" | "server" | "tunnel" | "idle" => {
                return Some("open connections have idle_timeout in [service.NAME]");
            }
            "check" => return Some("health checks have timeout in the check of [pool.NAME]"),
            "queue" => return Some("the queue has queue_timeout in [service.NAME]"),
            _ => {}
        }
    }
    let in_tables = |kind: &str, inner: Option<&str>| {
        let tables = EVERY_KEY.get(kind).and_then(Value::as_table);
        tables.into_iter().flat_map(Table::values).any(|table| {
            let table = match inner {
                Some(inner) => table.get(inner),
                None => Some(table),
            };
            // The servers are a list of tables.
            let table = table.map(|table| table.get(0).unwrap_or(table));
            table.is_some_and(|table| table.get(key).is_some())
        })
    };
    let is_pool = found_in.starts_with("pool ");
    if EVERY_KEY.contains_key(key) {
        Some("it belongs at the top of the file, before the first table")
    } else if key == "tls" {
        Some("it belongs in check = { … } for the checks, or in [service.NAME] for clients")
    } else if in_tables("service", None) {
        Some("it belongs in [service.NAME]")
    } else if in_tables("pool", None) {
        Some("it belongs in [pool.NAME]")
    } else if is_pool && in_tables("pool", Some("check")) {
        Some("it belongs in check = { … }")
    } else if is_pool && in_tables("pool", Some("server")) {
        Some("it belongs in the entries of server = [{ … }]")
    } else {
        None
    }
}
