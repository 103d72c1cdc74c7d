//! Metrics of services.

use std::collections::HashMap;

use lb_api::{ServiceState, Stats, Status};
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
