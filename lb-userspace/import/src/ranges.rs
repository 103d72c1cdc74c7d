//! Limits imported numbers and durations to the ranges of `lb`.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::model::{Notes, Pool, Service, SourceConfig};

pub(super) const CONNECTIONS: RangeInclusive<u32> = 1..=4_194_304;
const COUNT: RangeInclusive<u32> = 1..=1000;
const WEIGHT_MAX: u32 = 256;
const DAY: Duration = Duration::from_hours(24);
/// The longest `drain_timeout`.
pub(super) const DRAIN_TIMEOUT_MAX: Duration = DAY;

/// Clamps all values to their ranges, and adds a warning for each value that changes.
pub(super) fn limit_values(source: &mut SourceConfig) {
    for pool in &mut source.pools {
        limit_pool(pool, &mut source.notes);
    }
    for service in &mut source.services {
        limit_service(service, &mut source.notes);
    }
}

fn limit_pool(pool: &mut Pool, notes: &mut Notes) {
    scale_weights(pool);
    let mut limits = Limits {
        line: pool.line,
        notes,
    };
    let check = &mut pool.check;
    let intervals = Duration::from_millis(10)..=Duration::from_hours(1);
    limits.time("interval", &mut check.keys.interval, &intervals);
    limits.time("fast_interval", &mut check.keys.fast_interval, &intervals);
    limits.time("timeout", &mut check.keys.timeout, &intervals);
    limits.number("fall", &mut check.keys.fall, &COUNT);
    limits.number("error_limit", &mut check.breaker.error_limit, &COUNT);
    let circuit_breaker_times = Duration::from_millis(100)..=DAY;
    limits.time(
        "error_window",
        &mut check.breaker.error_window,
        &circuit_breaker_times,
    );
    limits.time(
        "open_time",
        &mut check.breaker.open_time,
        &circuit_breaker_times,
    );
    let slow_start = Duration::from_secs(1)..=Duration::from_hours(1);
    limits.time("slow_start", &mut pool.slow_start, &slow_start);
    for server in &mut pool.servers {
        limits.number("max_connections", &mut server.max_connections, &CONNECTIONS);
    }
}

fn limit_service(service: &mut Service, notes: &mut Notes) {
    let mut limits = Limits {
        line: service.line,
        notes,
    };
    limits.number(
        "max_connections",
        &mut service.keys.max_connections,
        &CONNECTIONS,
    );
    let second = Duration::from_secs(1);
    limits.time("affinity", &mut service.keys.affinity, &(second..=DAY));
    limits.time(
        "idle_timeout",
        &mut service.keys.idle_timeout,
        &(second..=DAY * 7),
    );
    let answer_times = Duration::from_millis(10)..=DAY;
    limits.time(
        "answer_timeout",
        &mut service.keys.answer_timeout,
        &answer_times,
    );
    if let Some(source) = &mut service.keys.source {
        limits.number("connections", &mut source.connections, &CONNECTIONS);
    }
}

/// Scales all weights down if one exceeds `WEIGHT_MAX`, so that the servers keep their shares.
fn scale_weights(pool: &mut Pool) {
    let weights = pool.servers.iter().map(|server| server.weight.unwrap_or(1));
    let largest = weights.max().unwrap_or_default();
    if largest <= WEIGHT_MAX {
        return;
    }
    for server in &mut pool.servers {
        let weight = u64::from(server.weight.unwrap_or(1));
        let scaled = (weight * u64::from(WEIGHT_MAX)).div_ceil(u64::from(largest));
        server.weight = u32::try_from(scaled).ok();
    }
}

struct Limits<'a> {
    /// The line of the pool or service.
    line: usize,
    notes: &'a mut Notes,
}

impl Limits<'_> {
    fn number(&mut self, key: &str, value: &mut Option<u32>, range: &RangeInclusive<u32>) {
        if let Some(value) = value.as_mut().filter(|value| !range.contains(&**value)) {
            *value = (*value).clamp(*range.start(), *range.end());
            self.report(key, *value);
        }
    }

    fn time(&mut self, key: &str, value: &mut Option<Duration>, range: &RangeInclusive<Duration>) {
        if let Some(value) = value.as_mut().filter(|value| !range.contains(&**value)) {
            *value = (*value).clamp(*range.start(), *range.end());
            self.report(key, humantime::format_duration(*value));
        }
    }

    fn report(&mut self, key: &str, used: impl Display) {
        let reason = format!("out of the range of `lb`: {used} is used");
        self.notes.warn_minor(self.line, key, reason);
    }
}
