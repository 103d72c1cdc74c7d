//! The connections of the mode `http`, for `lb flows` and `lb reset`.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use lb_common::tables::service::ServiceId;
use lb_common::tables::target::TargetId;
use lb_http::{Flow, FlowState};
use lb_kernel::flows::{Connection, ConnectionFilter, ConnectionState};

use super::Shared;

/// The ID of the service at each address.
type ServiceIds = HashMap<SocketAddr, ServiceId>;

/// Returns the requests, and the connections without one.
pub(super) fn list(shared: &Shared) -> Vec<Connection> {
    describe_all(&shared.http.flows(), &read_ids(shared))
}

/// Resets what `filter` selects, and returns it.
pub(super) fn reset_matching(shared: &Shared, filter: &ConnectionFilter) -> Vec<Connection> {
    let ids = Arc::new(read_ids(shared));
    let (own_ids, own_filter) = (Arc::clone(&ids), filter.clone());
    let matches = move |flow: &Flow| {
        describe(flow, &own_ids)
            .is_some_and(|it| own_filter.matches(it.service, it.target, it.client))
    };
    let flows = match filter.targets {
        // A connection belongs to no server: its other streams and its next requests may go elsewhere.
        Some(_) => shared.http.reset_requests(matches),
        None => shared.http.reset_connections(matches),
    };
    describe_all(&flows, &ids)
}

fn read_ids(shared: &Shared) -> ServiceIds {
    shared.policy.with_installed(|tables| {
        let services = tables.services.iter();
        services.map(|(&listen, it)| (listen, it.id)).collect()
    })
}

fn describe_all(flows: &[Flow], ids: &ServiceIds) -> Vec<Connection> {
    flows.iter().filter_map(|it| describe(it, ids)).collect()
}

/// Returns `None` if the flow has no server, and a reload has removed its service, which closes it.
fn describe(flow: &Flow, ids: &ServiceIds) -> Option<Connection> {
    let (state, request) = match flow.state {
        FlowState::Opening => (ConnectionState::Opening, None),
        FlowState::Idle => (ConnectionState::Idle, None),
        FlowState::Waiting => (ConnectionState::Waiting, None),
        FlowState::Busy => (ConnectionState::Established, None),
        FlowState::Forwarded(request) => match request.source {
            Some(_) => (ConnectionState::Established, Some(request)),
            None => (ConnectionState::Opening, Some(request)),
        },
    };
    let (client, listen) = (flow.addresses.client, flow.addresses.listen);
    Some(Connection {
        service: match request {
            Some(request) => request.service,
            None => *ids.get(&listen)?,
        },
        target: request.map_or(TargetId::NONE, |it| it.target),
        client,
        vip: listen,
        snat: request.and_then(|it| it.source).unwrap_or(client),
        server: request.map(|it| it.server),
        state,
        has_server_fin: false,
        idle_ms: flow.since.elapsed().as_millis() as u64,
    })
}
