//! Metrics of each server for each service.
//!
//! The kernel's counters belong to a target ID, and a server gets a new ID when its address or
//! route changes. The metrics add the counts of its earlier IDs, so they do not go back to 0 after
//! such a change.

use lb_api::{RequestCounts, TargetStats};
use lb_config::{ServerName, ServiceName};

use super::text::{Response, integer};

/// A counter of the kernel: name and help text of its metric, and its value.
type Counter = (&'static str, &'static str, fn(&TargetStats) -> u64);

const COUNTERS: [Counter; 7] = [
    (
        "lb_target_connections_total",
        "Connections to the server. In the mode http: requests.",
        |target| target.connections,
    ),
    (
        "lb_target_refused_total",
        "Connections that the server refused.",
        |target| target.refused,
    ),
    (
        "lb_target_cut_off_total",
        "Packets that were answered with a RST, because the server lost its role, was DOWN or was drained.",
        |target| target.cut_off,
    ),
    (
        "lb_target_packets_in_total",
        "Packets from clients to the server.",
        |target| target.packets_in,
    ),
    (
        "lb_target_packets_out_total",
        "Packets from the server to clients.",
        |target| target.packets_out,
    ),
    (
        "lb_target_bytes_in_total",
        "Bytes from clients to the server.",
        |target| target.bytes_in,
    ),
    (
        "lb_target_bytes_out_total",
        "Bytes from the server to clients.",
        |target| target.bytes_out,
    ),
];

/// Values of all `COUNTERS`.
type Counts = [u64; COUNTERS.len()];

/// The last values of a target.
#[derive(Debug)]
struct Target {
    service: ServiceName,
    server: ServerName,
    id: u32,
    open: u64,
    counts: Counts,
    /// Sum of the counters of its earlier IDs.
    earlier_ids: Counts,
    /// In the mode `http`: its requests, including `earlier_requests`.
    requests: Option<RequestCounts>,
    /// The requests of its earlier IDs.
    earlier_requests: RequestCounts,
}

/// The last values of all targets, sorted by name.
#[derive(Debug, Default)]
pub(super) struct TargetTotals(Vec<Target>);

impl TargetTotals {
    /// Updates the totals with the current counters, which are sorted by name, too. Targets that no
    /// longer exist are removed.
    pub(super) fn update(&mut self, targets: &[TargetStats]) {
        let mut previous_targets = std::mem::take(&mut self.0).into_iter().peekable();
        let targets = targets.iter().map(|target| {
            let name = (&target.service, &target.server);
            while previous_targets
                .next_if(|target| (&target.service, &target.server) < name)
                .is_some()
            {}
            let before =
                previous_targets.next_if(|target| (&target.service, &target.server) == name);
            let earlier_requests = match &before {
                Some(before) if before.id == target.id => before.earlier_requests,
                before => before
                    .as_ref()
                    .and_then(|it| it.requests)
                    .unwrap_or_default(),
            };
            Target {
                earlier_requests,
                requests: target.requests.map(|mut requests| {
                    requests += earlier_requests;
                    requests
                }),
                service: target.service.clone(),
                server: target.server.clone(),
                id: target.id,
                open: target.open,
                counts: COUNTERS.map(|(.., count)| count(target)),
                earlier_ids: match before {
                    None => Counts::default(),
                    Some(before) if before.id == target.id => before.earlier_ids,
                    Some(before) => std::array::from_fn(|index| {
                        before.earlier_ids[index] + before.counts[index]
                    }),
                },
            }
        });
        self.0 = targets.collect();
    }

    /// Writes the metrics of all targets.
    pub(super) fn write(&self, response: &mut Response) {
        let targets = self.0.iter().map(|target| {
            let labels = [target.service.as_str(), target.server.as_str()];
            (labels, target)
        });
        let mut targets = response.group(&["service", "server"], targets);
        targets.gauge(
            "lb_target_current_connections",
            "Open connections of the service to the server. In the mode http: open requests.",
            |target| integer(target.open),
        );
        for (index, (name, help, _)) in COUNTERS.into_iter().enumerate() {
            targets.counter(name, help, |target| {
                integer(target.earlier_ids[index] + target.counts[index])
            });
        }
        self.write_requests(response);
    }

    fn write_requests(&self, response: &mut Response) {
        let targets = self
            .0
            .iter()
            .filter_map(|it| Some(([it.service.as_str(), it.server.as_str()], it.requests?)));
        let mut group = response.group(&["service", "server"], targets.clone());
        group.counter(
            "lb_target_requests_total",
            "HTTP requests to the server.",
            |requests| integer(requests.total),
        );
        group.counter(
            "lb_target_request_repeats_total",
            "Requests that were sent again after this server had failed or refused them.",
            |requests| integer(requests.repeats),
        );
        group.counter(
            "lb_target_request_errors_total",
            "Requests that the server has not answered.",
            |requests| integer(requests.errors),
        );
        group.counter(
            "lb_target_request_failures_total",
            "Requests that have failed at the server, including those that a repeat has hidden. A refusal is no failure.",
            |requests| integer(requests.failed),
        );
        let answers = targets.flat_map(|([service, server], requests)| {
            let labels = RequestCounts::CLASSES.map(|class| [service, server, class]);
            labels.into_iter().zip(requests.answers())
        });
        response.group(&["service", "server", "code"], answers).counter(
            "lb_target_responses_total",
            "Answers of the server by class of status, including those that a repeat has hidden.",
            |&count| integer(count),
        );
    }
}
