//! Creates the keys of a pool: its check, its roles and its servers.

use std::collections::BTreeMap;
use std::time::Duration;

use lb_config::print::duration;
use lb_config::toml_text::to_table;
use lb_config::{CheckKind, Condition, Login, Pattern, Tls};
use serde::Serialize;
use toml::{Table, Value, toml};

use super::model::{Check, CheckRequest, Followers, Pool, Role, RoleQuery, Server};
use super::server_protocols;
use super::systems::{self, MONGODB, PATRONI, POSTGRESQL};

/// The keys of a database's `role` that work with the query of an imported check. Without them, a pool
/// that is written without `system` would keep the writes on a primary that has been replaced.
const DATABASE_ROLE_KEYS: [&str; 6] = [
    "leader",
    "replica",
    "evidence",
    "node",
    "leader_node",
    "sentinel",
];

#[derive(Serialize)]
struct PoolKeys<'a> {
    #[serde(serialize_with = "duration")]
    slow_start: Option<Duration>,
    send_proxy: Option<lb_config::ProxyVersion>,
    login: Option<&'a Login>,
    check: Table,
    role: Table,
    #[serde(rename = "server")]
    servers: &'a [Server],
}

/// Returns all keys of a pool, without `system`.
pub(super) fn pool_keys(pool: &Pool) -> Table {
    let (mut check, mut role) = match &pool.check.request {
        CheckRequest::Health(kind) => (request_keys(kind), Table::new()),
        CheckRequest::Role { kind, .. } => role_check(kind, &pool.check),
    };
    check.insert("headers".to_owned(), to_table(&pool.check.headers).into());
    check.extend(to_table(&pool.check.keys));
    check.extend(to_table(&pool.check.breaker));
    if outlasts_rejections(&pool.check) {
        check.extend(toml! { unchecked_timeout = "off" });
    }
    if let Some(name) = &pool.sentinel {
        role.insert("sentinel".to_owned(), name.as_str().into());
    }
    role.extend(pool.check.followers.iter().flat_map(follower_keys));
    to_table(&PoolKeys {
        slow_start: pool.slow_start,
        send_proxy: pool.send_proxy,
        login: pool.check.keys.login.as_ref(),
        check,
        role,
        servers: &pool.servers,
    })
}

/// Returns true if the original keeps its leader in a case in which the checks of `lb` are rejected.
/// A rejected login is no such case: it also fails the original's check.
fn outlasts_rejections(check: &Check) -> bool {
    let CheckRequest::Role { kind, .. } = &check.request else {
        return false;
    };
    // Without `verifyhost`, HAProxy accepts a certificate for any name.
    let compares_other_name = |tls: &Tls| tls.verify && tls.server_name.is_none();
    *kind == RoleQuery::Mongo || check.keys.tls.as_ref().is_some_and(compares_other_name)
}

/// Returns the keys of `role` that give the reads to healthy followers.
fn follower_keys(followers: &Followers) -> Table {
    let mut keys = Table::new();
    if !followers.statuses.is_empty() {
        keys = to_table(&BTreeMap::from([("follower_status", &followers.statuses)]));
        unwrap_single(&mut keys["follower_status"]);
    }
    let test = followers.page.as_ref().and_then(page_test);
    keys.extend(test.map(|test| ("replica".to_owned(), test)));
    keys
}

/// Returns the keys for the request of a check, without those that have their default.
fn request_keys(kind: &CheckKind) -> Table {
    let defaults = to_table(&match kind.protocol() {
        Some(protocol) => server_protocols::default_query(protocol),
        None => CheckKind::http_get(None),
    });
    let mut keys = to_table(kind);
    keys.retain(|key, value| key == "type" || defaults.get(key) != Some(value));
    if let Some(query) = keys.get_mut("query") {
        unwrap_single(query);
    }
    if let Some(equals) = keys.get_mut("expect").and_then(|it| it.get_mut("equals")) {
        unwrap_single(equals);
    }
    keys
}

fn condition_keys(condition: &Condition) -> Value {
    let mut keys = to_table(condition);
    if let Some(equals) = keys.get_mut("equals") {
        unwrap_single(equals);
    }
    keys.into()
}

/// Replaces a list with one element by this element.
fn unwrap_single(value: &mut Value) {
    if let Some([single]) = value.as_array().map(Vec::as_slice) {
        *value = single.clone();
    }
}

/// Returns the keys for the request of the health check, and the table `role`.
fn role_check(kind: &RoleQuery, check: &Check) -> (Table, Table) {
    match kind {
        RoleQuery::Pages { leader, replica } => {
            let leader = leader.as_deref();
            let leader = leader.unwrap_or(systems::patroni_path(Role::Leader));
            let role = if check.assumes_patroni() {
                patroni_role(leader, replica.as_deref())
            } else {
                let mut role = toml! { leader = leader };
                role.extend(
                    replica
                        .as_deref()
                        .map(|path| ("replica".to_owned(), path.into())),
                );
                role
            };
            (request_keys(&CheckKind::http_get(None)), role)
        }
        RoleQuery::Answer {
            server,
            send,
            leader,
            replica,
        } => {
            let patterns = [(Role::Leader, leader), (Role::Replica, replica)];
            let patterns = patterns
                .map(|(role, found)| (role, found.clone().unwrap_or_else(|| server.pattern(role))));
            let kind = CheckKind::Tcp {
                send: send.clone(),
                expect: server_protocols::any_of(&patterns.clone().map(|(_, pattern)| pattern)),
            };
            let conditions = patterns.map(|(role, pattern)| {
                let condition = condition_keys(&Condition::Contains(pattern));
                (role.key().to_owned(), condition)
            });
            (request_keys(&kind), conditions.into_iter().collect())
        }
        RoleQuery::Database {
            system,
            request,
            leader,
            replica,
        } => {
            let mut role = systems::defaults(system, "role", &DATABASE_ROLE_KEYS);
            if *system == POSTGRESQL {
                // This query shows no timeline. With the system's evidence, the old primary would keep
                // all writes beside a promoted replica. With this one, neither gets any.
                role.extend(toml! { evidence = "election" });
            }
            for (key, condition) in [("leader", leader), ("replica", replica)] {
                let condition = condition.as_ref().map(condition_keys);
                role.extend(condition.map(|condition| (key.to_owned(), condition)));
            }
            (request_keys(request), role)
        }
        RoleQuery::Leader {
            request,
            replica,
            is_elected,
        } => {
            let (check, mut role) = leader_check(request, replica.as_ref());
            if *is_elected {
                role.extend(toml! { evidence = "raft" });
            }
            (check, role)
        }
        RoleQuery::Mongo => {
            let keys = ["leader", "replica", "term", "node", "leader_node"];
            (
                systems::defaults(MONGODB, "check", &["type", "query"]),
                systems::defaults(MONGODB, "role", &keys),
            )
        }
    }
}

/// Returns the tables `check` and `role` for a `request` that only the leader passes.
fn leader_check(request: &CheckKind, replica: Option<&Pattern>) -> (Table, Table) {
    let CheckKind::Tcp { send, expect } = request else {
        let role = page_test(request).map(|test| ("leader".to_owned(), test));
        return (
            request_keys(&CheckKind::http_get(None)),
            Table::from_iter(role),
        );
    };
    let patterns = Vec::from_iter(expect.iter().chain(replica).cloned());
    let check = CheckKind::Tcp {
        send: send.clone(),
        expect: server_protocols::any_of(&patterns),
    };
    let conditions = patterns
        .into_iter()
        .map(|it| condition_keys(&Condition::Contains(it)));
    let keys = ["leader", "replica"].map(String::from).into_iter();
    (request_keys(&check), keys.zip(conditions).collect())
}

/// Returns the path and the expected text of an HTTP check, as a value for a key of `role`.
fn page_test(request: &CheckKind) -> Option<Value> {
    let CheckKind::Http {
        path, expect_body, ..
    } = request
    else {
        return None;
    };
    let path = Value::from(path.clone()?);
    let Some(pattern) = expect_body else {
        return Some(path);
    };
    let mut test = Table::from_iter([("path".to_owned(), path)]);
    test.extend(to_table(&Condition::Contains(pattern.clone())));
    Some(test.into())
}

/// Returns the table `role` of the system Patroni, with the paths of the imported file.
fn patroni_role(leader: &str, replica: Option<&str>) -> Table {
    let mut role = systems::defaults(PATRONI, "role", &["leader", "replica", "term", "evidence"]);
    role.extend(replica.map(|path| ("replica".to_owned(), path.into())));
    if let Some(Value::Table(test)) = role.get_mut("leader") {
        test.insert("path".to_owned(), leader.into());
        // The leader of a standby cluster also returns 200 for this path.
        if leader.starts_with("/leader")
            && let Some(Value::Array(roles)) = test.get_mut("equals")
        {
            roles.push("standby_leader".into());
        }
    }
    role
}
