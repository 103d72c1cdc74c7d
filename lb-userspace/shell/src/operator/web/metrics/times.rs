//! Metrics for the times and the failures of requests.

use lb_api::{RequestSummary, Status};
use lb_engine::traffic::{BOUNDS_US, Measure, Reader, Slot, Tally, Totals};

use super::text::{Response, Value, integer, write_labels};
use super::{Kind, MetricInfo};

/// The bounds in a scrape, in microseconds and as the label `le`. Each one is a series for each
/// server, so these are only some of [`BOUNDS_US`].
const BOUNDS: [(u64, &str); 12] = [
    (1_000, "0.001"),
    (2_500, "0.0025"),
    (5_000, "0.005"),
    (10_000, "0.01"),
    (25_000, "0.025"),
    (100_000, "0.1"),
    (250_000, "0.25"),
    (1_000_000, "1.0"),
    (2_500_000, "2.5"),
    (5_000_000, "5.0"),
    (15_000_000, "15.0"),
    (u64::MAX, "+Inf"),
];

const KINDS: [(Measure, &str); 2] = [(Measure::Read, "read"), (Measure::Write, "write")];

/// Writes the histograms of all services and their servers.
pub(super) fn write_times(response: &mut Response, totals: &[Totals]) {
    let services = totals.iter().flat_map(|it| {
        KINDS.map(|(measure, kind)| ([it.service.as_str(), kind], &*it.all, measure))
    });
    write_histogram(
        response,
        "lb_service_response_seconds",
        "Time until a client gets the head of its answer, or gives up. The kind is read or write.",
        &["service", "kind"],
        services,
    );
    write_histogram(
        response,
        "lb_service_request_wait_seconds",
        "Time that a request has waited in lb, if it has waited.",
        &["service"],
        (totals.iter()).map(|it| ([it.service.as_str()], &*it.all, Measure::Wait)),
    );
    let servers = totals.iter().flat_map(|it| {
        it.servers.iter().flat_map(|(server, tally)| {
            let labels = |kind| [it.service.as_str(), server.as_str(), kind];
            KINDS.map(|(measure, kind)| (labels(kind), &**tally, measure))
        })
    });
    write_histogram(
        response,
        "lb_target_response_seconds",
        "Time at the server until the head of its answer, without waits in lb. Only after the first request of a kind.",
        &["service", "server", "kind"],
        servers.filter(|(_, tally, measure)| tally.buckets(*measure).next().is_some()),
    );
}

/// Writes which servers have answered the fresh reads, for the services that have had any.
pub(super) fn write_fresh_reads(response: &mut Response, totals: &[Totals]) {
    let services = totals.iter().map(|it| (it.service.as_str(), &*it.all));
    let services = services.filter(|(_, tally)| tally.sum_fresh_reads().count > 0);
    let readers = services.clone().flat_map(|(name, tally)| {
        Reader::ALL.map(|reader| {
            let [role, reason] = match reader {
                Reader::Follower => ["follower", "current"],
                Reader::Behind => ["leader", "behind"],
                Reader::NoPosition => ["leader", "no_position"],
                Reader::NoFollower => ["leader", "no_follower"],
            };
            ([name, role, reason], tally.get(Slot::FreshRead(reader)))
        })
    });
    response.group(&["service", "role", "reason"], readers).counter(
        "lb_service_fresh_reads_total",
        "Fresh reads that a follower or the leader has answered. The reason for the leader is behind, no_position or no_follower.",
        |reads| integer(reads.count),
    );
    let waits = services.map(|(name, tally)| ([name], tally.sum_fresh_reads()));
    response.group(&["service"], waits).counter(
        "lb_service_fresh_read_wait_seconds_total",
        "Time that these reads have waited in lb.",
        |reads| Some(Value::Real(reads.micros as f64 / 1e6)),
    );
}

fn write_histogram<'a, const N: usize>(
    response: &mut Response,
    name: &'static str,
    help: &'static str,
    label_names: &'static [&'static str; N],
    histograms: impl Iterator<Item = ([&'a str; N], &'a Tally, Measure)>,
) {
    response.write_head(MetricInfo {
        name,
        help,
        kind: Kind::Histogram,
        labels: label_names,
    });
    let [bucket, sum, count] = ["bucket", "sum", "count"].map(|end| format!("{name}_{end}"));
    let (mut labels, mut with_bound) = (String::new(), String::new());
    let bound_of = |index: usize| BOUNDS_US.get(index).copied().unwrap_or(u64::MAX);
    for (values, tally, measure) in histograms {
        labels.clear();
        write_labels(&mut labels, label_names.iter().copied().zip(values));
        let (mut buckets, mut within) = (tally.buckets(measure).peekable(), 0);
        for (bound, le) in BOUNDS {
            while let Some((_, amount)) = buckets.next_if(|&(index, _)| bound_of(index) <= bound) {
                within += amount.count;
            }
            with_bound.clear();
            with_bound.extend(["{le=\"", le, "\",", &labels[1..]]);
            response.write_sample(&bucket, &with_bound, Value::Integer(within));
        }
        let seconds = tally.sum(measure).micros as f64 / 1e6;
        response.write_sample(&sum, &labels, Value::Real(seconds));
        response.write_sample(&count, &labels, Value::Integer(within));
    }
}

/// Writes which services and servers have the warning about failing requests.
pub(super) fn write_failures(response: &mut Response, status: &Status) {
    fn usual(requests: &RequestSummary) -> Option<&str> {
        requests.usual_failure.as_deref()
    }
    let services = status.services.iter().filter(|it| it.requests.is_some());
    let services = services.map(|it| (it.name.as_str(), it.last_minute.as_ref()));
    let states = services.clone().map(|(name, minute)| ([name], minute));
    response.group(&["service"], states).gauge(
        "lb_service_failing",
        "1 if so many requests of the service fail that lb status shows a problem.",
        |minute| integer(minute.is_some_and(|it| it.all.is_failing)),
    );
    let minutes = services.filter_map(|(name, minute)| Some((name, minute?)));
    let failures =
        (minutes.clone()).filter_map(|(name, it)| Some(([name, usual(&it.all)?], 1_u64)));
    response.group(&["service", "failure"], failures).gauge(
        "lb_service_usual_failure",
        "1 for the most frequent status or error among the failures of the last minute.",
        |&one| integer(one),
    );
    let servers = minutes.flat_map(|(name, minute)| {
        let servers = minute.servers.iter();
        servers.map(move |it| ([name, it.server.as_str()], &it.all))
    });
    response.group(&["service", "server"], servers.clone()).gauge(
        "lb_target_failing",
        "1 if so many requests fail at the server that lb status names it. Only if it has had requests in the last minute.",
        |requests| integer(requests.is_failing),
    );
    let failures =
        servers.filter_map(|([service, server], it)| Some(([service, server, usual(it)?], 1_u64)));
    let names = &["service", "server", "failure"];
    response.group(names, failures).gauge(
        "lb_target_usual_failure",
        "1 for the most frequent failure of the server in the last minute: a status, or no answer.",
        |&one| integer(one),
    );
}

#[test]
fn each_bound_of_a_scrape_is_the_bound_of_a_bucket() {
    for (micros, le) in &BOUNDS[..BOUNDS.len() - 1] {
        assert!(BOUNDS_US.contains(micros), "{le}");
        assert_eq!(le.parse(), Ok(*micros as f64 / 1e6));
    }
}
