//! Expands `system = "NAME"`: adds the system's defaults to the pool and to its services, before
//! their keys are read. The added keys get the position of the system's name in the file.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::problem::{Problems, line_and_column, suggest_word};
use super::{limits, value};
use crate::model::role::split_lag_limit;
use crate::model::{Evidence, RoleCheck, System};

/// The tables of a pool in which single keys replace those of the system. Any other value replaces
/// the system's value as a whole, so that two conditions are never mixed.
const MERGED_TABLES: [&str; 7] = [
    "advice", "check", "role", "identity", "sessions", "discover", "login",
];

/// The systems that a configuration uses, by the value of `system`.
#[derive(Debug, Default)]
pub(crate) struct Systems {
    by_name: BTreeMap<String, Cow<'static, System>>,
    /// The positions of these values.
    offsets: BTreeSet<usize>,
}

impl Systems {
    /// Finds the systems of all pools. Reports those that do not exist.
    pub(crate) fn load(document: &DeTable<'_>, problems: &Problems) -> Self {
        let mut systems = Self::default();
        let pools = document.get("pool");
        let pools = pools.and_then(|pools| pools.get_ref().as_table());
        let pools = pools.into_iter().flat_map(DeTable::values);
        for system in pools.filter_map(|pool| pool.get_ref().get("system")) {
            systems.offsets.insert(system.span().start);
            let loaded = value::text(system.get_ref()).and_then(|name| systems.add(name));
            if let Err(reason) = loaded {
                problems.report(&system.span(), format!("system: {reason}"));
            }
        }
        systems
    }

    fn add(&mut self, name: &str) -> Result<(), String> {
        if self.by_name.contains_key(name) {
            return Ok(());
        }
        let system = match System::find(name) {
            Some(system) => Cow::Borrowed(system),
            None if name.starts_with('/') => {
                Cow::Owned(read_system(name).map_err(|reason| format!("{name}: {reason}"))?)
            }
            None => {
                let known = System::all().iter().map(|system| system.name.as_str());
                let fix = suggest_word(name, &known.collect::<Vec<_>>());
                return Err(format!("unknown value \"{name}\"; {fix}"));
            }
        };
        self.by_name.insert(name.to_owned(), system);
        Ok(())
    }

    /// Adds the defaults to all pools with a system, and to their services.
    pub(crate) fn expand<'a>(&'a self, document: &mut DeTable<'a>) {
        let files = self.by_name.iter().filter_map(|(name, system)| {
            let file = DeTable::parse(&system.text).ok()?.into_inner();
            Some((name.as_str(), DeValue::Table(file)))
        });
        let files: BTreeMap<&str, DeValue<'a>> = files.collect();
        let mut pools = BTreeMap::new();
        for (name, pool) in tables_in(document, "pool") {
            let Some(system) = pool.get("system") else {
                continue;
            };
            let (span, file) = (system.span(), system.get_ref().as_str());
            let Some(file) = file.and_then(|name| files.get(name)) else {
                continue;
            };
            let has_own_list = pool.contains_key("kubernetes") && !pool.contains_key("discover");
            let drops_replica = has_optional_replica_path(file) && has_only_leader_condition(pool);
            add_defaults(pool, file.get("pool"), &span, &MERGED_TABLES);
            if drops_replica && let Some(role) = pool.get_mut("role").and_then(as_table_mut) {
                role.remove("replica");
            }
            limit_fast_interval(pool, &span);
            raise_lag_limit(pool, file, &span);
            if has_own_list {
                pool.remove("discover");
            }
            pools.insert(name.to_owned(), (file, span));
        }
        for (_, service) in tables_in(document, "service") {
            let text = |key| service.get(key).and_then(|value| value.get_ref().as_str());
            let Some((file, span)) = text("pool").and_then(|pool| pools.get(pool)) else {
                continue;
            };
            let for_http = file.get("http").filter(|_| text("mode") == Some("http"));
            let routes = file.get("route").map(Spanned::get_ref);
            let for_route = routes.zip(text("route"));
            let for_route = for_route.and_then(|(routes, route)| routes.get(route));
            if for_route.is_some_and(|defaults| defaults.get_ref().get("route").is_some()) {
                service.remove("route");
            }
            let mut defaults = for_route.cloned();
            match defaults.as_mut().map(Spanned::get_mut) {
                Some(DeValue::Table(table)) => add_defaults(table, file.get("service"), span, &[]),
                _ => defaults = file.get("service").cloned(),
            }
            if let Some(timeout) = service.get("idle_timeout")
                && !service.contains_key("min_idle_timeout")
                && let Some(defaults) = defaults.as_mut().and_then(as_table_mut)
            {
                // A timeout in the file always applies, and `false` removes the system's timeout.
                let had_minimum = defaults.remove("min_idle_timeout").is_some();
                if had_minimum && timeout.get_ref().as_bool() == Some(false) {
                    service.remove("idle_timeout");
                }
            }
            add_server_tls_defaults(service, file.get("server_tls"), span);
            add_defaults(service, for_http, span, &[]);
            add_defaults(service, defaults.as_ref(), span, &[]);
        }
    }

    /// Adds a hint to the problems of keys that are not in the file, because a system has set them.
    pub(crate) fn explain_in(&self, problems: &Problems) {
        problems.rewrite(|offset, message| {
            let hint = "the system sets this key; `KEY = false` removes a default";
            self.offsets
                .contains(&offset)
                .then(|| format!("{message} ({hint})"))
        });
    }
}

/// Adds the defaults of a system to `server_tls`, if the service turns that on.
fn add_server_tls_defaults<'a>(
    service: &mut DeTable<'a>,
    defaults: Option<&Spanned<DeValue<'a>>>,
    span: &Range<usize>,
) {
    let Some(value) = service.get_mut("server_tls") else {
        return;
    };
    if value.get_ref().as_bool() == Some(true) {
        *value.get_mut() = DeValue::Table(DeTable::new());
    }
    if let Some(table) = as_table_mut(value) {
        add_defaults(table, defaults, span, &[]);
    }
}

/// Returns true if the system can use followers that pass no test for replicas.
fn has_optional_replica_path(system: &DeValue<'_>) -> bool {
    let text_of = |key| {
        let mut keys = ["pool", "role", key].into_iter();
        let value = keys.try_fold(system, |table, key| Some(table.get(key)?.get_ref()));
        value?.as_str()
    };
    text_of("evidence") == Some(Evidence::Raft.word()) && text_of("replica").is_some()
}

/// Returns true if the pool has a condition for the leader, which excludes a path for replicas, and
/// says nothing about replicas.
fn has_only_leader_condition(pool: &DeTable<'_>) -> bool {
    let test = |key| Some(pool.get("role")?.get_ref().get(key)?.get_ref());
    let is_condition = |test: &DeValue<'_>| test.is_table() && test.get("path").is_none();
    test("leader").is_some_and(is_condition) && test("replica").is_none()
}

/// Shortens the `fast_interval` of the system at `system_span` to the pool's `interval`. A key that is
/// not in the file must not make it invalid.
fn limit_fast_interval(pool: &mut DeTable<'_>, system_span: &Range<usize>) {
    let Some(check) = pool.get_mut("check").and_then(as_table_mut) else {
        return;
    };
    let parse = value::duration(Duration::ZERO..=Duration::MAX);
    if let Some(interval) = check.get("interval").cloned()
        && let Some(fast) = check.get_mut("fast_interval")
        && fast.span() == *system_span
        && let (Ok(limit), Ok(time)) = (parse(interval.get_ref()), parse(fast.get_ref()))
        && time > limit
    {
        *fast = copy_to(interval.get_ref(), system_span);
    }
}

/// Lets a `role.max_lag` above the limit of the system replace that limit, also in the system's path
/// for replicas. The key then gets the system's position, so that it does not change `on_change`.
fn raise_lag_limit(
    pool: &mut DeTable<'_>,
    system: &DeValue<'_>,
    system_span: &Range<usize>,
) -> Option<()> {
    let role = pool.get_mut("role").and_then(as_table_mut)?;
    let parse = value::number(RoleCheck::LAG_RANGE);
    let max_lag = role.get("max_lag")?.get_ref().clone();
    let own: u64 = parse(&max_lag).ok()?;
    let defaults = system.get("pool")?.get_ref().get("role")?.get_ref();
    if let Some(limit) = defaults.get("max_lag") {
        parse(limit.get_ref()).ok().filter(|&limit| own > limit)?;
    } else {
        let replica = role.get_mut("replica");
        let replica = replica.filter(|it| it.span() == *system_span)?;
        let (path, _) = split_lag_limit(replica.get_ref().as_str()?).filter(|it| own > it.1)?;
        *replica.get_mut() = DeValue::String(format!("{path}?lag={own}").into());
    }
    *role.get_mut("max_lag")? = copy_to(&max_lag, system_span);
    Some(())
}

fn read_system(path: &str) -> Result<System, String> {
    let bytes = limits::read_file(Path::new(path));
    let bytes = bytes.map_err(|error| format!("cannot be read: {error}"))?;
    let text = String::from_utf8(bytes).map_err(|_| "not UTF-8; save the file as UTF-8")?;
    System::parse(path, text.clone().into()).map_err(|error| {
        let (line, _) = line_and_column(&text, error.span().map_or(0, |span| span.start));
        format!("line {line}: {}", error.message())
    })
}

/// Returns the tables such as `[pool.NAME]` with their names.
fn tables_in<'t, 'a>(
    document: &'t mut DeTable<'a>,
    key: &str,
) -> impl Iterator<Item = (&'t str, &'t mut DeTable<'a>)> {
    let tables = document.get_mut(key).and_then(as_table_mut);
    let tables = tables.into_iter().flat_map(DeTable::iter_mut);
    tables.filter_map(|(name, table)| Some((&**name.get_ref(), as_table_mut(table)?)))
}

fn as_table_mut<'t, 'a>(value: &'t mut Spanned<DeValue<'a>>) -> Option<&'t mut DeTable<'a>> {
    match value.get_mut() {
        DeValue::Table(table) => Some(table),
        _ => None,
    }
}

/// Adds the keys of `defaults` that `table` lacks. `false` in `table` removes a default that is not
/// a boolean. The tables in `merged` get their defaults in the same way.
fn add_defaults<'a>(
    table: &mut DeTable<'a>,
    defaults: Option<&Spanned<DeValue<'a>>>,
    span: &Range<usize>,
    merged: &[&str],
) {
    let defaults = defaults.and_then(|defaults| defaults.get_ref().as_table());
    let is_false = |value: &Spanned<DeValue<'_>>| value.get_ref().as_bool() == Some(false);
    for (key, default) in defaults.into_iter().flatten() {
        let name: &str = key.get_ref();
        match table.get_mut(name) {
            None => {
                let key = Spanned::new(span.clone(), key.get_ref().clone());
                table.insert(key, copy_to(default.get_ref(), span));
            }
            Some(value) if is_false(value) && !default.get_ref().is_bool() => {
                table.remove(name);
            }
            Some(value) => {
                if let Some(inner) = as_table_mut(value).filter(|_| merged.contains(&name)) {
                    add_defaults(inner, Some(default), span, &[]);
                }
            }
        }
    }
    // `discover = false` is also valid if the system has no such table.
    for &key in merged {
        if table.get(key).is_some_and(is_false) {
            table.remove(key);
        }
    }
}

/// Returns a copy of `value` in which everything has the position `span`.
fn copy_to<'a>(value: &DeValue<'a>, span: &Range<usize>) -> Spanned<DeValue<'a>> {
    let copy = match value {
        DeValue::Table(table) => {
            let entries = table.iter().map(|(key, value)| {
                let key = Spanned::new(span.clone(), key.get_ref().clone());
                (key, copy_to(value.get_ref(), span))
            });
            DeValue::Table(entries.collect())
        }
        DeValue::Array(array) => {
            let values = array.iter().map(|value| copy_to(value.get_ref(), span));
            DeValue::Array(values.collect())
        }
        other => other.clone(),
    };
    Spanned::new(span.clone(), copy)
}
