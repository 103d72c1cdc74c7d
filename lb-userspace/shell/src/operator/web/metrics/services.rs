//! Metrics of services.

use std::collections::HashMap;

use lb_api::{RequestCounts, ServiceState, Stats, Status};
use lb_common::base::reason::Reason;

use super::text::{Response, integer, seconds};

/// Writes the metrics of all services.
pub(super) fn write_services(response: &mut Response, status: &Status, stats: &Stats) {
    let stats_by_service = stats
        .services
        .iter()
        .map(|service| (&service.service, service));
    let stats_by_service: HashMap<_, _> = stats_by_service.collect();
    let services = status.services.iter().map(|service| {
        let stats = stats_by_service.get(&service.name);
        ([service.name.as_str()], (service, stats))
    });
    let mut services = response.group(&["service"], services);
    services.gauge(
        "lb_service_targets",
        "Servers that get new connections of the service.",
        |(service, _)| integer(service.targets.len() as u64),
    );
    services.gauge(
        "lb_service_read_targets",
        "Servers that get new reads of the service, if reads have their own route.",
        |(service, _)| integer(service.reads.as_ref()?.targets.len() as u64),
    );
    services.gauge(
        "lb_service_client_connections",
        "Open connections of the clients of a service in the mode http.",
        |(_, stats)| integer(stats.as_ref()?.open?),
    );
    services.counter(
        "lb_service_connections_total",
        "Accepted connections.",
        |(_, stats)| integer(stats.as_ref()?.connections),
    );
    let queues = status.services.iter().filter_map(|service| {
        let queue = service.queue.as_ref()?;
        Some(([service.name.as_str()], queue))
    });
    let mut queues = response.group(&["service"], queues);
    queues.gauge(
        "lb_service_queue_connections",
        "Connections that wait for a server.",
        |queue| integer(queue.waiting),
    );
    queues.gauge(
        "lb_service_queue_longest_seconds",
        "How long the oldest connection in the queue has been waiting.",
        |queue| seconds(queue.longest_ms),
    );
    queues.counter(
        "lb_service_queue_admitted_total",
        "Connections that waited and were admitted.",
        |queue| integer(queue.admitted),
    );
    queues.counter(
        "lb_service_queue_rejected_total",
        "Connections that were rejected after the timeout, or because the queue was full.",
        |queue| integer(queue.rejected),
    );
    queues.counter(
        "lb_service_queue_unanswered_total",
        "Waiting connections that were sent to a server that did not answer within the timeout.",
        |queue| integer(queue.unanswered),
    );
    queues.counter(
        "lb_service_queue_abandoned_total",
        "Waiting connections that the client gave up.",
        |queue| integer(queue.abandoned),
    );
    let states = status.services.iter().flat_map(|service| {
        let labels = move |state: ServiceState| [service.name.as_str(), state.word()];
        let states = ServiceState::ALL.iter();
        states.map(move |&state| (labels(state), service.state == state))
    });
    response.group(&["service", "state"], states).gauge(
        "lb_service_status",
        "1 for the current state of the service: serving, no-target or paused. 0 for the others.",
        |&is_current| integer(is_current),
    );
    let refusals = stats.services.iter().flat_map(|service| {
        let refusals = service.refusals.iter();
        refusals.map(move |(reason, &refused)| ([service.service.as_str(), reason], refused))
    });
    let queues = status.services.iter().filter_map(|service| {
        let queue = service.queue.as_ref()?;
        Some((
            [service.name.as_str(), Reason::Queued.name()],
            queue.rejected,
        ))
    });
    let refusals = refusals.chain(queues);
    response.group(&["service", "reason"], refusals).counter(
        "lb_service_refused_total",
        "Rejected connections by verdict reason. The reason is queued if the queue rejected them.",
        |&refused| integer(refused),
    );
}

/// Writes the metrics of the services in the mode `http`.
pub(super) fn write_requests(response: &mut Response, stats: &Stats) {
    let services = stats.services.iter();
    let services = services.filter_map(|it| Some(([it.service.as_str()], it.requests?)));
    let mut group = response.group(&["service"], services.clone());
    group.counter("lb_service_requests_total", "HTTP requests.", |requests| {
        integer(requests.total)
    });
    group.counter(
        "lb_service_request_waits_total",
        "Requests that have waited for a server.",
        |requests| integer(requests.waits),
    );
    group.counter(
        "lb_service_request_repeats_total",
        "How often a request was sent again.",
        |requests| integer(requests.repeats),
    );
    group.counter(
        "lb_service_request_errors_total",
        "Requests that lb has answered itself, with an error.",
        |requests| integer(requests.errors),
    );
    group.counter(
        "lb_service_request_failures_total",
        "Requests that have failed with a status from 500 up, also in the trailers of gRPC.",
        |requests| integer(requests.failed),
    );
    let answers = services.flat_map(|([service], requests)| {
        let labels = RequestCounts::CLASSES.map(|class| [service, class]);
        labels.into_iter().zip(requests.answers())
    });
    response.group(&["service", "code"], answers).counter(
        "lb_service_responses_total",
        "Answers to the clients by class of status: 1xx to 5xx.",
        |&count| integer(count),
    );
}
