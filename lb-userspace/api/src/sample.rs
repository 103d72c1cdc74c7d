//! Answers of an agent for tests, from JSON with only the fields that matter to the test.
//!
//! The other fields are those that the last release always sends. So the tests fail if a new field
//! has no default.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::{BusySessions, CheckStats, LoadStats, ServiceStatus, Stats, Status, UnconfirmedResets};

/// Returns a status with these fields.
pub fn status(fields: Value) -> Status {
    let server = json!({
        "weight": 1, "backup": false, "warmth": 100, "changes": 0, "failed_checks": 0,
        "lagging": false, "why": [], "is_full": false, "rejects_login": false, "is_removed": false,
        "is_disconnected": false, "is_rising": false,
    });
    let pool = json!({
        "leader_changes": 0, "without_leader_ms": 0, "has_roles": false,
        "checks": CheckStats::default(), "has_outdated_file": false, "is_blind": false,
        "loses_writes_in_switchover": false, "may_speak_http": false, "advice": {},
        "servers": [server],
    });
    let target = json!({ "sessions": BusySessions::default(), "is_harmless": false });
    let status = json!({
        "version": "1", "interface": "eth0", "hook": "tc", "pid": 1, "uptime_ms": 1,
        "services": [other_service_fields()], "pools": [pool], "draining": [target],
        "moving": [target], "fates": [], "overrides": [], "uses_last_valid_file": false,
        "delay_ms": 0, "problems": [], "host_concerns": [], "table_full": false, "proxied": 0,
        "proxied_at_vips": 0, "concerns": [], "peers": [],
    });
    parse(fields, &status)
}

/// Returns a service with these fields.
pub fn service(fields: Value) -> ServiceStatus {
    parse(fields, &other_service_fields())
}

/// Returns counters with these fields.
pub fn stats(fields: Value) -> Stats {
    let load = LoadStats::default();
    let stats = json!({
        "verdicts": [], "services": [{ "refusals": {}, "redispatched": 0, "load": load }],
        "targets": [{ "cut_off": 0, "resets": 0, "load": load }],
        "table": {
            "flows": 0, "flows_max": 2, "pending": 0, "pending_max": 2, "used_percent": 0,
            "sweep_us": 0, "refuses": false,
        },
        "events_dropped": 0, "unconfirmed_resets": UnconfirmedResets::default(),
    });
    parse(fields, &stats)
}

fn other_service_fields() -> Value {
    json!({ "mode": "nat", "connections": 0, "since_ms": 0 })
}

fn parse<T: DeserializeOwned>(mut fields: Value, others: &Value) -> T {
    complete(&mut fields, others);
    serde_json::from_value(fields).expect("the test has named the other fields")
}

/// Adds the fields of `others` that `value` lacks. The element of an array in `others` is the model
/// for each element in `value`.
fn complete(value: &mut Value, others: &Value) {
    match (value, others) {
        (Value::Object(fields), Value::Object(others)) => {
            for (name, other) in others {
                let missing = if other.is_array() {
                    json!([])
                } else {
                    other.clone()
                };
                complete(fields.entry(name).or_insert(missing), other);
            }
        }
        (Value::Array(values), Value::Array(_)) => {
            values
                .iter_mut()
                .for_each(|value| complete(value, &others[0]));
        }
        _ => {}
    }
}
