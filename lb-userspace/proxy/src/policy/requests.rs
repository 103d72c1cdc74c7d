//! Runs the two halves of the policy for the mode `http`: the rules and limits for a connection, and the
//! selection for each request.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use lb_common::policy::admit::{check_limits, must_join_queue};
use lb_common::policy::connect;
use lb_common::tables::flow::Tick;
use lb_common::tables::service::{Options, Service, ServiceId, SourceKey};
use lb_common::tables::socket::SocketCookie;
use lb_common::tables::target::TargetId;
use lb_common::tables::tried::{PackedServers, TriedServers};
use lb_common::tables::verdict::Reason;
use lb_common::tables::{Selection, SharedSelection as _, SourceEntry as _};
use lb_common::wire::addr::{Ipv4, Ipv6};
use lb_engine::retry::Refusal;
use lb_http::{Addresses, Choice, NoServer};
use lb_kernel::clock;
use lb_kernel::tables::Family;

use super::{Counted, Lease, Policy, assignment, syn};
use crate::tables::{MemoryTables, Source};

/// The connection of a client counts as open until this is dropped.
pub(crate) struct ClientLease {
    policy: Arc<Policy>,
    service: ServiceId,
    source: Option<Source>,
}

impl Drop for ClientLease {
    fn drop(&mut self) {
        let tables = self.policy.tables();
        self.source.iter().for_each(Source::remove_connection);
        tables.remove_connection(TargetId::NONE);
        tables.remove_service_connection(self.service);
    }
}

fn refusal(service: &Service, reason: Reason) -> Refusal {
    let can_wait = service.options.contains(Options::QUEUE) && reason.can_wait();
    Refusal { reason, can_wait }
}

/// Checks the rules and limits, and returns the client's entry, if the service limits its clients.
fn check_client<A: Family>(
    tables: &MemoryTables,
    request: &Addresses,
    service: &Service,
    tried: &TriedServers,
) -> Result<Option<Source>, Reason> {
    let syn = syn::<A>(request);
    check_limits(tables, &syn, service, tried)?;
    Ok(Selection::<A>::find_source(
        tables,
        &SourceKey::new(syn.key.source, service.id),
    ))
}

impl Policy {
    /// Admits a connection without a server. `is_counted` is true if it has counted against the rate limit.
    pub(crate) fn admit_client(
        self: &Arc<Self>,
        request: &Addresses,
        is_counted: bool,
    ) -> Result<ClientLease, Refusal> {
        let tables = self.tables();
        let (reason, can_wait) = (Reason::NoTarget, false);
        let (service, _) = tables
            .service_at(request.listen)
            .ok_or(Refusal { reason, can_wait })?;
        let tried = if is_counted {
            TriedServers::QUEUED
        } else {
            TriedServers::default()
        };
        let source = match request.source {
            IpAddr::V4(_) => check_client::<Ipv4>(&tables, request, &service, &tried),
            IpAddr::V6(_) => check_client::<Ipv6>(&tables, request, &service, &tried),
        };
        if matches!(source, Err(Reason::Denied)) {
            self.last_denial.set(request.source, request.listen);
        }
        let source = source.map_err(|reason| refusal(&service, reason))?;
        source.iter().for_each(|source| _ = source.add_connection());
        tables.add_connection(TargetId::NONE);
        tables.add_service_connection(service.id);
        drop(tables);
        let mut verdicts = self.verdicts.lock();
        for reason in [Reason::Opened, Reason::Established] {
            *verdicts.entry((service.id, reason)).or_default() += 1;
        }
        Ok(ClientLease {
            policy: Arc::clone(self),
            service: service.id,
            source,
        })
    }

    /// Selects a server for a request. `is_queued` is true if it is its turn in the queue.
    pub(crate) fn admit_request(
        self: &Arc<Self>,
        request: &Addresses,
        choice: Choice<'_>,
        is_queued: bool,
    ) -> Result<Lease, NoServer> {
        let tables = self.tables();
        let (service, _) = tables.service_at(choice.targets).ok_or(NoServer::Unknown)?;
        let refused = |reason| NoServer::Refused(refusal(&service, reason));
        let now = clock::now();
        let (target, tried) = select_target(&tables, request, choice, &service, now)?;
        // The queue is slower than kept connections, and might never become empty. So a request only
        // waits behind others if it could take their place.
        let is_limited = || {
            tables
                .installed
                .targets
                .get(&target)
                .is_some_and(|it| it.max_connections.is_some())
        };
        if !is_queued && must_join_queue::<Ipv4, _>(&*tables, &service, &tried, now) && is_limited()
        {
            return Err(refused(Reason::ServersFull));
        }
        let assignment = assignment(&tables, target).ok_or(refused(Reason::NoTarget))?;
        tables.add_connection(target);
        Ok(Lease {
            policy: Arc::clone(self),
            cookie: SocketCookie(0),
            counted: Counted::AsRequest,
            assignment,
            retries: 0,
            has_queue: false,
        })
    }
}

/// Returns the target for a request, without counting it, and the targets that the selection has skipped.
pub(crate) fn select_target(
    tables: &MemoryTables,
    request: &Addresses,
    choice: Choice<'_>,
    service: &Service,
    now: Tick,
) -> Result<(TargetId, TriedServers), NoServer> {
    let tried = tried_targets(tables, choice)?;
    let preferred = choice
        .preferred
        .filter(|server| !choice.tried.contains(server));
    let target = match (
        preferred.and_then(|server| find_target(tables, choice.targets, server)),
        request.source,
    ) {
        (Some(target), _) => Ok(target),
        (None, IpAddr::V4(_)) => {
            connect::select(tables, &syn::<Ipv4>(request), service, &tried, now)
        }
        (None, IpAddr::V6(_)) => {
            connect::select(tables, &syn::<Ipv6>(request), service, &tried, now)
        }
    };
    let target = target.map_err(|reason| NoServer::Refused(refusal(service, reason)))?;
    Ok((target, tried))
}

fn find_target(tables: &MemoryTables, listen: SocketAddr, server: SocketAddr) -> Option<TargetId> {
    let mut selectable = tables.installed.selectable(listen).into_iter();
    selectable.find(|id| {
        tables
            .installed
            .targets
            .get(id)
            .is_some_and(|it| it.server == server && it.accepts)
    })
}

/// Returns the targets that the selection must skip.
fn tried_targets(tables: &MemoryTables, choice: Choice<'_>) -> Result<TriedServers, NoServer> {
    let mut tried = TriedServers::default();
    if choice.tried.is_empty() {
        return Ok(tried);
    }
    let (mut count, mut has_untried) = (0, false);
    for id in tables.installed.selectable(choice.targets) {
        match tables
            .installed
            .targets
            .get(&id)
            .filter(|target| target.accepts)
        {
            Some(target) if choice.tried.contains(&target.server) => {
                tried = TriedServers {
                    last: id,
                    earlier: tried.pack(),
                    unanswered: 0,
                };
                count += 1;
            }
            target => has_untried |= target.is_some(),
        }
    }
    // The policy can only skip a few.
    match count > PackedServers::MAX || count > 0 && !has_untried {
        true => Err(NoServer::AllTried),
        false => Ok(tried),
    }
}
