//! `GET /metrics`: the latest snapshot for Prometheus, as OpenMetrics or in the older text format.
//!
//! Names never change between releases. Metrics with the same meaning as in HAProxy's exporter have
//! similar names. Units and suffixes follow the rules of Prometheus. A label's value is a name from
//! the configuration, or comes from a fixed list.

mod agent;
mod pools;
mod process;
mod services;
mod targets;
mod text;
mod times;
mod tls;

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use crate::operator::snapshot::Snapshot;
use parking_lot::Mutex;
use targets::TargetTotals;
use text::Response;

/// Type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Only increases, but may start at 0 again after a restart.
    Counter,
    /// Can increase and decrease.
    Gauge,
    /// Counts observed values in buckets.
    Histogram,
}

/// Description of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MetricInfo {
    /// Name of its samples. Those of a histogram also have a suffix: `_bucket`, `_sum` or `_count`.
    pub name: &'static str,
    /// Help text, one sentence.
    pub help: &'static str,
    /// Type of the metric.
    pub kind: Kind,
    /// Names of its labels.
    pub labels: &'static [&'static str],
}

/// Returns all metrics, in the order of the response.
pub fn list() -> Vec<MetricInfo> {
    Metrics::default().respond(&Snapshot::default()).metrics
}

/// State that is kept between two scrapes.
#[derive(Clone, Debug)]
pub struct Metrics {
    totals: Arc<Mutex<TargetTotals>>,
    /// Start of the agent in Unix time. It is calculated only once. Otherwise, a change of the
    /// clock would look like a restart.
    started: u64,
}

impl Default for Metrics {
    /// Creates the state for an agent that starts now.
    fn default() -> Self {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        Self {
            totals: Arc::default(),
            started: now.unwrap_or_default().as_secs(),
        }
    }
}

impl Metrics {
    /// Formats a snapshot as OpenMetrics.
    pub fn write(&self, snapshot: &Snapshot) -> String {
        self.respond(snapshot).text + "# EOF\n"
    }

    fn respond(&self, snapshot: &Snapshot) -> Response {
        let Snapshot { status, stats, .. } = snapshot;
        let mut response = Response::default();
        process::write_process(&mut response, self.started);
        agent::write_agent(&mut response, status, stats);
        agent::write_tables(&mut response, &stats.table);
        agent::write_verdicts(&mut response, stats);
        agent::write_peers(&mut response, &status.peers);
        pools::write_pools(&mut response, status);
        pools::write_servers(&mut response, status);
        services::write_services(&mut response, status, stats);
        services::write_requests(&mut response, stats);
        times::write_times(&mut response, &snapshot.times);
        times::write_fresh_reads(&mut response, &snapshot.times);
        times::write_failures(&mut response, status);
        tls::write_tls(&mut response, &status.tls);
        let mut targets = self.totals.lock();
        targets.update(&stats.targets);
        targets.write(&mut response);
        response
    }
}

/// Converts OpenMetrics to the older text format. In that format, the names of counters also have
/// the suffix `_total` in the `# HELP` and `# TYPE` lines.
pub fn to_prometheus_text(open_metrics: &str) -> String {
    let mut text = String::with_capacity(open_metrics.len() + 4096);
    let mut rest = open_metrics;
    while let Some(start) = rest.find("# HELP ") {
        let (samples, family) = rest.split_at(start);
        text.push_str(samples);
        let mut lines = family.splitn(3, '\n');
        let help = lines.next().unwrap_or_default();
        let kind = lines.next().unwrap_or_default();
        rest = lines.next().unwrap_or_default();
        for line in [help, kind] {
            let mut words = line.splitn(4, ' ');
            let (_, keyword, name) = (words.next(), words.next(), words.next());
            let (keyword, name) = (keyword.unwrap_or_default(), name.unwrap_or_default());
            let suffix = if kind.ends_with(" counter") {
                "_total"
            } else {
                ""
            };
            let description = words.next().unwrap_or_default();
            let _ = writeln!(text, "# {keyword} {name}{suffix} {description}");
        }
    }
    text.push_str(rest.strip_suffix("# EOF\n").unwrap_or(rest));
    text
}

#[cfg(test)]
mod tests;
