//! What an imported pool gives up against `lb init`, because the other program could not do it.

use lb_config::{ConnectionAction, QueueWhen, Route};

use super::model::{CheckRequest, KnownServer, Pool, RoleQuery, Service, SourceConfig};
use super::systems;

/// Returns a sentence about what the pool with these services gives up, if its system is known.
pub(super) fn describe(
    pool: &Pool,
    services: &[&Service],
    source: &SourceConfig,
) -> Option<String> {
    let system = systems::get(pool.check.system()?);
    let any = |test: fn(&Service) -> bool| services.iter().any(|service| test(service));
    let interval = system
        .pool_default(&["check", "interval"])
        .and_then(|it| humantime::parse_duration(it.as_str()?).ok());
    let own_interval = pool
        .check
        .keys
        .interval
        .unwrap_or(lb_config::Check::INTERVAL);
    let losses = [
        (
            any(|it| {
                it.keys.queue_timeout.is_none() || it.keys.queue_when == Some(QueueWhen::Full)
            }),
            "during a failover, new connections are refused instead of waiting".to_owned(),
        ),
        (
            any(|it| it.keys.queue_timeout.is_some() && it.keys.queue_when.is_none()),
            "new connections only wait for as long as in HAProxy, which may not outlast a failover"
                .to_owned(),
        ),
        (
            interval.is_some_and(|interval| interval < own_interval),
            format!(
                "a new leader is found later, with a check every {}",
                humantime::format_duration(own_interval)
            ),
        ),
        (
            system.pool.contains_key("discover") && can_discover(pool, source),
            "new members are not found".to_owned(),
        ),
    ];
    let losses: Vec<String> = losses
        .into_iter()
        .filter(|loss| loss.0)
        .map(|loss| loss.1)
        .collect();
    (!losses.is_empty()).then(|| {
        format!(
            "Given up, to behave like the original: {}. `lb import --improve` changes that.",
            losses.join("; ")
        )
    })
}

/// Returns a sentence about the protection against a replaced primary that the pool lacks, because
/// its check cannot show it.
pub(super) fn describe_missing_protection(
    pool: &Pool,
    services: &[&Service],
    is_improved: bool,
) -> Option<String> {
    const NO_TIMELINES: &str = "timelines are not compared";
    let CheckRequest::Role { kind, .. } = &pool.check.request else {
        return None;
    };
    if !services
        .iter()
        .any(|service| service.route == Route::Leader)
    {
        return None;
    }
    let (missing, system) = match kind {
        RoleQuery::Answer {
            server: KnownServer::Redis,
            ..
        } => ("Sentinels are not followed", systems::REDIS),
        RoleQuery::Answer {
            server: KnownServer::Postgres,
            ..
        } => (NO_TIMELINES, systems::POSTGRESQL),
        RoleQuery::Database {
            system: systems::POSTGRESQL,
            ..
        } if !is_improved => (NO_TIMELINES, systems::POSTGRESQL),
        _ => return None,
    };
    let mut text = format!(
        "Not protected: with this check, {missing}. While a replaced primary still runs, lb may not \
         know which server leads, and then refuses all writes. To prevent that, write \
         `system = \"{system}\"` and `login` instead of `check` and `role`."
    );
    let has_only_replicas = |service: &&Service| service.route == Route::Replicas;
    if system == systems::POSTGRESQL && services.iter().any(has_only_replicas) {
        text.push_str(
            " Lagging replicas then get no reads, so also write `route = \"replicas-first\"`.",
        );
    }
    Some(text)
}

/// Returns a sentence about the limits of `--improve`, if the pool's system is unknown.
pub(super) fn describe_unknown_system(pool: &Pool, services: &[&Service]) -> Option<String> {
    let has_mode_http = services.iter().any(|it| it.is_http());
    (pool.check.system().is_none() && !has_mode_http)
        .then(|| "Its system is unknown, so `--improve` changes nothing.".to_owned())
}

/// Returns true if the cluster's member list may add servers. It has the database's own ports, not
/// those of a connection pooler, and names that the scripts for HAProxy's socket do not know.
pub(super) fn can_discover(pool: &Pool, source: &SourceConfig) -> bool {
    let port = pool
        .check
        .system()
        .and_then(|name| systems::get(name).port());
    !source.socket.admin
        && pool
            .servers
            .iter()
            .all(|server| Some(server.address.port) == port)
}

/// Removes the settings that would override the timing, the queue and the resets of a known system.
pub(super) fn improve(source: &mut SourceConfig) {
    for pool in source
        .pools
        .iter_mut()
        .filter(|pool| pool.check.system().is_some())
    {
        pool.check = pool.check.without_timing();
        pool.check.keys.service_port = None;
        for server in &mut pool.servers {
            server.check = Default::default();
        }
    }
    let pools = source
        .pools
        .iter()
        .filter(|pool| pool.check.system().is_some());
    let pools: std::collections::BTreeSet<&String> = pools.map(|pool| &pool.name).collect();
    for service in source
        .services
        .iter_mut()
        .filter(|it| pools.contains(&it.pool))
    {
        (service.keys.queue_timeout, service.keys.queue_when) = (None, None);
        service.keys.full_queue_timeout = None;
        service.keys.on_change = None;
        // `on_down` also applies to maintenance, and scripts rely on `disable server` keeping sessions.
        service
            .keys
            .on_down
            .take_if(|action| !source.socket.admin || *action != ConnectionAction::Keep);
        if service.keys.on_down.is_some() {
            let reason = "as in HAProxy, sessions stay open after `disable server`, and on a server \
                          that is DOWN. Remove this key if no script needs that";
            source.notes.info(service.line, "on_down", reason);
        }
    }
    keep_reads_in_a_lag(source);
}

/// The system for PostgreSQL limits the lag, which the original did not. Without the leader as the
/// last choice, a bulk job that leaves all replicas behind would stop all reads.
fn keep_reads_in_a_lag(source: &mut SourceConfig) {
    for service in &mut source.services {
        let pool = source.pools.iter().find(|pool| pool.name == service.pool);
        let system = pool.and_then(|pool| pool.check.system());
        if system == Some(systems::POSTGRESQL) && service.route == Route::Replicas {
            service.route = Route::ReplicasFirst;
            let reason =
                "lagging replicas get no reads, so the leader gets them if no replica is left";
            source.notes.info(service.line, "route", reason);
        }
    }
}
