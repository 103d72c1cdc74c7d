//! Converts `retries` and `timeout queue`: how long new connections wait for a server.

use std::collections::BTreeSet;
use std::time::Duration;

use lb_config::{QueueWhen, Route};

use super::proxy::Proxy;
use crate::mapping::default_number;
use crate::model::{Notes, Pool, Service, SourceConfig};

/// HAProxy's pause before it tries the same server again, unless `timeout connect` is shorter.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// With the default `rise`, a leader is then found within one [`RETRY_PAUSE`].
const QUEUE_INTERVAL: Duration = Duration::from_millis(500);

/// Sets what happens to connections if the servers refuse them, or are full.
pub(super) fn set_queue(backend: &Proxy, pool: &Pool, service: &mut Service, notes: &mut Notes) {
    let longest = lb_config::Service::QUEUE_TIMEOUT_MAX;
    let [queue_timeout, connect_timeout] = [backend.queue_timeout, backend.connect_timeout]
        .map(|timeout| timeout.filter(|timeout| !timeout.is_zero()));

    let retries = backend
        .retries
        .unwrap_or_else(|| default_number("HAProxy", "retries"));
    let pause = connect_timeout.map_or(RETRY_PAUSE, |timeout| timeout.min(RETRY_PAUSE));
    // A request that waits is not yet at a server, so it can safely outlast an election.
    let shortest = match service.is_http() {
        true => lb_config::Service::HTTP_QUEUE_TIMEOUT,
        false => Duration::ZERO,
    };
    let if_refused = (retries > 0).then(|| (pause * retries).max(shortest));

    // Without `maxconn`, HAProxy's servers have no queue.
    let has_limit = pool
        .servers
        .iter()
        .any(|server| server.max_connections.is_some());
    let if_full = has_limit.then(|| queue_timeout.or(connect_timeout).unwrap_or(longest));

    let [if_refused, if_full] = [if_refused, if_full].map(|time| Some(time?.min(longest)));
    // HAProxy has no queue for a backend without servers, so only the retries apply to an outage.
    service.keys.queue_timeout = if_refused.or(if_full);
    service.keys.full_queue_timeout = if_full.filter(|_| if_full > service.keys.queue_timeout);
    service.keys.queue_when = (has_limit && retries == 0).then_some(QueueWhen::Full);
    if service.is_http() {
        // This mode has a queue by default.
        service.keys.queue_timeout.get_or_insert_default();
    }
    if let Some(time) = if_full.filter(|&time| Some(time) < if_refused) {
        let reason = format!(
            "clients of full servers wait for `queue_timeout` instead of {}, because that key also \
             stands for the retries in an outage. Lower it if the shorter wait matters more",
            humantime::format_duration(time)
        );
        notes.warn_minor(backend.line, "timeout queue", reason);
    }
}

/// Lets pools find their leader while its clients wait. A retry of HAProxy needs no check, but `lb` only
/// uses a restarted leader after one.
pub(crate) fn check_while_clients_wait(source: &mut SourceConfig) {
    let waits_for_leader = |service: &&Service| {
        service.route == Route::Leader
            && service.keys.queue_timeout > Some(Duration::ZERO)
            && service.keys.queue_when.is_none()
    };
    let services = source.services.iter().filter(waits_for_leader);
    let names = BTreeSet::from_iter(services.map(|service| &service.pool));
    for pool in &mut source.pools {
        if names.contains(&pool.name) && pool.check.keys.fast_interval > Some(QUEUE_INTERVAL) {
            pool.check.keys.queue_interval = Some(QUEUE_INTERVAL);
        }
    }
}
