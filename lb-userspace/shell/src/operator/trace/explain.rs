//! Describes the kernel's decision on a connection in plain text.

use std::net::SocketAddr;

use lb_api::{
    Explanation, PoolStatus, ServerState, ServerStatus, ServiceState, ServiceStatus, Status,
    TableStats, Trace, TraceClient, TraceOutcome, TraceServer, TraceShare, TraceStep,
};
use lb_common::tables::service::{Algorithm, Options, Rule};
use lb_common::tables::target::Mode;
use lb_common::tables::verdict::{PacketAction, Reason};
use lb_config::ServerName;

use super::dry_run::{Distribution, TargetLoad, TraceResult};

/// The kernel's answer to a trace.
#[derive(Clone, Debug)]
pub(super) enum KernelAnswer {
    /// The decision, and the results of several attempts.
    Traced(Box<TraceResult>, Distribution),
    /// The trace failed, for this reason.
    Failed(String),
    /// No trace was run, because the client is this host. Its connections do not arrive at the
    /// interface.
    HostAddress,
}

/// Describes what would happen to a connection of `client` to `listen`.
pub(super) fn build_trace(
    client: TraceClient,
    listen: SocketAddr,
    answer: &KernelAnswer,
    status: &Status,
) -> Trace {
    let service = status
        .services
        .iter()
        .find(|service| service.listen == listen);
    let pool = service.and_then(|service| status.pool(&service.pool));
    let view = ServiceView { service, pool };
    let mut steps = vec![step("service", view.describe(listen))];
    steps.extend(
        service
            .and_then(describe_requests)
            .map(|found| step("requests", found)),
    );
    steps.extend(
        status
            .problems
            .iter()
            .map(|problem| step("problem", problem.clone())),
    );
    let client_address = SocketAddr::new(client.address, client.port.unwrap_or_default());
    let mut trace = Trace {
        client: client_address,
        listen,
        service: service.map(|service| service.name.clone()),
        outcome: TraceOutcome::Unknown,
        conclusion: String::new(),
        reason: None,
        server: None,
        steps,
        attempts: 0,
        shares: Vec::new(),
        trouble: None,
    };
    match answer {
        KernelAnswer::Traced(result, shares) => view.build_trace(result, shares, &mut trace),
        KernelAnswer::Failed(trouble) => {
            trace.steps.extend(view.describe_candidates());
            trace.trouble = Some(trouble.clone());
            trace.conclusion = format!("unknown, because the trace failed: {trouble}");
        }
        KernelAnswer::HostAddress => {
            let (own_address, interface) = (client.address, &status.interface);
            let found = format!(
                "{own_address} is an address of this host, and its own connections do not \
                 arrive at {interface}"
            );
            trace.steps.push(step("client", found));
            trace.outcome = TraceOutcome::Passed;
            trace.conclusion = "passed to the network stack: it is not load-balanced".to_owned();
        }
    }
    trace
}

/// Changes the result of a `trace` if the connection table is full. The SYN is accepted even then,
/// but the connection is refused when its handshake ends.
pub(super) fn apply_full_table(trace: &mut Trace, table: &TableStats) {
    let is_admitted = trace.reason.as_deref() == Some(Reason::Opened.name());
    if !is_admitted || !table.refuses {
        return;
    }
    let (flows, flows_max) = (table.flows / 2, table.flows_max / 2);
    let found = format!("{flows} of {flows_max} connections in the table, including closed ones");
    trace.steps.push(step("limits", found));
    trace.outcome = TraceOutcome::Refused;
    trace.reason = Some(Reason::TableFull.name().to_owned());
    trace.server = None;
    trace.attempts = 0;
    trace.shares.clear();
    trace.conclusion =
        "refused with a RST when its handshake ends: the connection table is full".to_owned();
}

/// Describes the routes of a service in the mode `http`, because the policy only traces one of them.
fn describe_requests(service: &ServiceStatus) -> Option<String> {
    let each = "each request gets its own server";
    (service.mode == lb_config::Mode::Http).then(|| match service.reads {
        Some(_) => format!(
            "{each}, and this trace is for a write; writes: {}",
            service.describe_targets(usize::MAX)
        ),
        None => each.to_owned(),
    })
}

fn step(step: &str, found: impl Into<String>) -> TraceStep {
    TraceStep {
        step: step.to_owned(),
        found: found.into(),
    }
}

/// The agent's view of the service and its pool.
struct ServiceView<'a> {
    service: Option<&'a ServiceStatus>,
    pool: Option<&'a PoolStatus>,
}

impl ServiceView<'_> {
    fn describe(&self, listen: SocketAddr) -> String {
        match self.service {
            None => format!("no service listens at {listen}"),
            Some(service) => {
                let ServiceStatus { name, pool, .. } = service;
                format!("{name} at {listen}, route {} of pool {pool}", service.route)
            }
        }
    }

    fn server(&self, address: SocketAddr) -> Option<&ServerStatus> {
        let mut targets = self.service.iter().flat_map(|service| &service.targets);
        let target = targets.find(|target| target.address == address);
        let mut servers = self.pool.into_iter().flat_map(|pool| &pool.servers);
        servers.find(|server| match target {
            Some(target) => server.name == target.server,
            None => server.address == address,
        })
    }

    fn name(&self, address: SocketAddr) -> ServerName {
        let server = self.server(address);
        server.map_or_else(|| address.to_string().into(), |server| server.name.clone())
    }

    /// Describes a target and its connections, for example `n1 (3 of 10 open)`.
    fn describe_load(&self, target: &TargetLoad) -> String {
        let open = describe_count(target.open, target.max_connections);
        format!("{} ({open})", self.name(target.server))
    }

    fn build_trace(&self, result: &TraceResult, shares: &Distribution, trace: &mut Trace) {
        trace.client = result.client;
        trace.reason = Some(result.reason.name().to_owned());
        trace.outcome = match result.action {
            _ if would_wait(result) => TraceOutcome::Queued,
            PacketAction::Drop if result.mode.is_none() => TraceOutcome::Refused,
            PacketAction::Transmit | PacketAction::Deliver => TraceOutcome::Served,
            PacketAction::Reset | PacketAction::Notify => TraceOutcome::Refused,
            PacketAction::Drop => TraceOutcome::Dropped,
            PacketAction::Pass => TraceOutcome::Passed,
        };
        if trace.outcome != TraceOutcome::Passed {
            self.add_steps(result, &mut trace.steps);
        }
        if trace.outcome == TraceOutcome::Served
            && let Some(target) = &result.target
        {
            trace.server = Some(TraceServer {
                name: self.name(target.server),
                address: target.server,
                snat: result.snat,
            });
        }
        trace.conclusion = self.conclude(result);
        if shares.parts.len() > 1 {
            trace.attempts = shares.attempts;
            let parts = shares.parts.iter();
            let share = |(reason, server, count): &(Reason, Option<SocketAddr>, u32)| TraceShare {
                reason: reason.name().to_owned(),
                server: server.map(|server| self.name(server)),
                count: *count,
            };
            trace.shares = parts.map(share).collect();
        }
    }

    /// Adds the checks of the policy in their order, up to the one that decided.
    fn add_steps(&self, result: &TraceResult, steps: &mut Vec<TraceStep>) {
        let (service, reason) = (&result.service, result.reason);
        if result.reclaims_entry {
            let found = "replaces a connection that has ended";
            steps.push(step("earlier", found));
        }
        if is_new_connection(reason) {
            if service.options.restricts_clients() {
                steps.push(step("rules", describe_rule(result)));
            }
            if reason != Reason::Denied {
                steps.extend(describe_limits(result).map(|found| step("limits", found)));
            }
            if has_selected_server(reason) {
                steps.push(step("choice", self.describe_choice(result)));
            }
        }
        if reason == Reason::NoTarget {
            steps.extend(self.describe_candidates());
        }
        if let Some(target) = &result.target {
            steps.push(step("server", self.describe_server(target)));
        }
        if result.reason.is_forwarded() {
            steps.push(step("way", describe_route(result)));
        }
    }

    fn describe_choice(&self, result: &TraceResult) -> String {
        let service = &result.service;
        let compare_two = |algorithm: &str| {
            let [first, second] = result.drawn_targets.map(|drawn| match drawn {
                Some(drawn) => self.describe_load(&drawn),
                None => "none".to_owned(),
            });
            format!("{algorithm}: the better of two random servers, {first} and {second}")
        };
        let Some(slot) = result.slot else {
            return "affinity: the client's previous server".to_owned();
        };
        let method = match service.algorithm() {
            Algorithm::Maglev => "maglev, by the client's address and port".to_owned(),
            Algorithm::SourceHash => "source-hash, by the client's address".to_owned(),
            Algorithm::RoundRobin => "round-robin, the next in turn".to_owned(),
            Algorithm::Random => "random for each connection".to_owned(),
            Algorithm::LeastConnections => return compare_two("least-connections"),
            Algorithm::LeastLatency => return compare_two("least-latency"),
        };
        // The service's slots are followed by a list of all its servers. A slot in that list means
        // that the first choice was full.
        match &result.drawn_targets[0] {
            Some(full) if slot >= service.slot_count => {
                let full = self.describe_load(full);
                format!("{method}: {full} is full, so the next free server is used")
            }
            _ if service.slot_count == 1 => "only one server is available".to_owned(),
            _ => format!("{method}: slot {slot} of {}", service.slot_count),
        }
    }

    fn describe_server(&self, target: &TargetLoad) -> String {
        let (name, address) = (self.name(target.server), target.server);
        let open = describe_count(target.open, target.max_connections);
        match self.server(address) {
            Some(server) => {
                let (state, role) = (server.state, server.role);
                format!("{name} at {address}: {state}, role {role}, {open}")
            }
            None => format!("{address}, which is no longer configured: {open}"),
        }
    }

    /// Explains for each server of the pool why it does or does not get new connections of the
    /// service.
    fn describe_candidates(&self) -> Vec<TraceStep> {
        let (Some(service), Some(pool)) = (self.service, self.pool) else {
            return Vec::new();
        };
        let problem = pool
            .problem
            .iter()
            .map(|problem| step("pool", problem.clone()));
        let servers = pool.servers.iter().map(|server| {
            if let (ServerState::Down, Some(check)) = (server.state, &server.check) {
                let first = server.first_failure.as_ref();
                let first =
                    first.map_or_else(String::new, |first| format!("; first failure: {first}"));
                let found = format!("{}: DOWN, last check: {check}{first}", server.name);
                return step("server", found);
            }
            let mut why = server.why.iter();
            let why = why.find_map(|why| match why {
                Explanation::Service(name, text) if *name == service.name => Some(text.as_str()),
                _ => None,
            });
            let why = why.unwrap_or("is not in the service");
            step(
                "server",
                format!("{}: {}, {why}", server.name, server.state),
            )
        });
        problem.chain(servers).collect()
    }

    fn conclude(&self, result: &TraceResult) -> String {
        let reason = result.reason;
        let target_name = result.target.as_ref().map(|target| {
            let (name, address) = (self.name(target.server), target.server);
            format!("{name} ({address})")
        });
        let target_name = target_name.unwrap_or_else(|| "a server".to_owned());
        let state = self.service.map(|service| service.state);
        let why = match (reason, state) {
            (Reason::NoTarget, Some(ServiceState::Paused)) => "the service is paused",
            (Reason::ServiceFull, _) if result.open >= result.connections_max => {
                "limits.max_connections is reached"
            }
            _ => describe_rejection(reason),
        };
        match result.action {
            _ if would_wait(result) => format!("waits for a server: {why}"),
            PacketAction::Transmit | PacketAction::Deliver => match reason {
                Reason::Opened => format!("forwarded to {target_name}"),
                Reason::Redispatched => {
                    format!(
                        "forwarded to {target_name}: another server refused it, or did not answer"
                    )
                }
                Reason::SynRetransmitted | Reason::SynUnanswered | Reason::Handshake => {
                    format!(
                        "forwarded to {target_name}: this client and port are already connecting"
                    )
                }
                _ => format!(
                    "forwarded to {target_name}: this client and port are already connected"
                ),
            },
            PacketAction::Reset | PacketAction::Drop if result.mode.is_none() => {
                format!("accepted by the proxy, and then reset: {why}")
            }
            PacketAction::Reset => format!("refused with a RST: {why}"),
            PacketAction::Notify => format!("answered with an ICMP error: {why}"),
            PacketAction::Drop => format!("dropped without an answer: {why}"),
            PacketAction::Pass => {
                "passed to the network stack: no service listens there".to_owned()
            }
        }
    }
}

/// Returns true if the connection would wait in the queue of its service.
fn would_wait(result: &TraceResult) -> bool {
    result.reason.can_wait() && result.service.options.contains(Options::QUEUE)
}

/// Returns true if the reason is for a new connection, not for an existing one.
fn is_new_connection(reason: Reason) -> bool {
    !reason.is_forwarded() || reason == Reason::Opened
}

/// Returns true if the policy has selected a server.
fn has_selected_server(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::Opened | Reason::PortsExhausted | Reason::TooBig
    )
}

/// Explains why a new connection is refused.
fn describe_rejection(reason: Reason) -> &'static str {
    match reason {
        Reason::NoTarget => "the service has no available server",
        Reason::Denied => "the service's rules deny this client",
        Reason::TableFull => "limits.connections is reached",
        Reason::ServiceFull => "the service has reached its max_connections",
        Reason::SourceFull => "the client has reached source.connections",
        Reason::SourceRate => "the client exceeds source.rate",
        Reason::ServersFull => "every server has reached its max_connections",
        Reason::PortsExhausted => "no source port is free towards the server",
        _ => reason.description().trim_end_matches('.'),
    }
}

/// Describes a number of connections, for example `3 of 10 open`, or `3 open` without a limit.
fn describe_count(open: u32, limit: u32) -> String {
    match limit {
        0 => format!("{open} open"),
        limit => format!("{open} of {limit} open"),
    }
}

fn describe_rule(result: &TraceResult) -> String {
    let denies_by_default = result.service.options.contains(Options::DENY_BY_DEFAULT);
    match result.rule {
        Some((rule, prefix)) => {
            let action = if rule == Rule::ALLOW { "allow" } else { "deny" };
            let prefix = prefix.map_or_else(String::new, |prefix| format!(" {prefix}"));
            format!("{action}{prefix}")
        }
        None if denies_by_default => {
            "no rule matches the client, and the default is to deny".into()
        }
        None => "no rule matches the client: it may connect".into(),
    }
}

/// Returns the limits that were checked, with their numbers, up to the first limit that is reached.
fn describe_limits(result: &TraceResult) -> impl Iterator<Item = String> {
    let service = &result.service;
    let total_count = describe_count(result.open, result.connections_max);
    let service_count = describe_count(result.service_open, service.connections_max);
    let client_count = describe_count(result.source.connections, service.source_connections_max);
    // In the order of the checks in `lb_common::policy::admit`.
    let limits = [
        (true, format!("{total_count} in total"), Reason::TableFull),
        (
            service.source_connections_max != 0,
            format!("{client_count} for the client"),
            Reason::SourceFull,
        ),
        (
            service.source_interval_us != 0,
            describe_rate(result),
            Reason::SourceRate,
        ),
        (
            service.connections_max != 0,
            format!("{service_count} for the service"),
            Reason::ServiceFull,
        ),
    ];
    let last = match result.open >= result.connections_max {
        true => Some(0),
        false => limits
            .iter()
            .position(|(.., reached)| *reached == result.reason),
    };
    let checked = limits
        .into_iter()
        .take(last.map_or(usize::MAX, |last| last + 1));
    checked.filter_map(|(is_set, found, _)| is_set.then_some(found))
}

/// Compares the client's rate of new connections with its limit.
fn describe_rate(result: &TraceResult) -> String {
    let burst = result.service.source_burst;
    let interval = u64::from(result.service.source_interval_us.max(1));
    let tolerance = interval * u64::from(burst.max(1) - 1);
    let allowed_at = result.checked_at_us.saturating_add(tolerance);
    let wait = result.source.next_due_us.saturating_sub(allowed_at);
    let per_second = 1_000_000 / interval;
    let limit = format!("{per_second} new connections per second for the client, {burst} at once");
    match wait {
        0 => format!("{limit}: not exceeded"),
        wait => format!("{limit}: exceeded for another {} ms", wait.div_ceil(1000)),
    }
}

fn describe_route(result: &TraceResult) -> String {
    let TraceResult { snat, hop, .. } = result;
    let Some(mode) = result.mode else {
        return "proxy: the server sees an address of this host".to_owned();
    };
    let next_hop = format!("via {} to {}", interface_name(hop.ifindex), hop.destination);
    match mode {
        Mode::Nat => format!("nat {next_hop}; the server sees {snat}"),
        Mode::Local => format!("local: to this host's network stack; the server sees {snat}"),
        Mode::Dsr => format!("dsr {next_hop}; the server sees {snat}, and answers it directly"),
        Mode::Ipip => format!("ipip {next_hop}; the server sees {snat}, and answers it directly"),
    }
}

fn interface_name(index: u32) -> String {
    let interfaces = nix::net::if_::if_nameindex();
    let mut interfaces = interfaces.iter().flatten();
    let found = interfaces.find(|interface| interface.index() == index);
    found.map_or_else(
        || format!("interface {index}"),
        |interface| interface.name().to_string_lossy().into_owned(),
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::operator::snapshot::tests::snapshot;

    #[test]
    fn a_server_that_is_down_is_shown_with_its_first_failure() {
        let mut status = (*snapshot().status).clone();
        let server = &mut status.pools[0].servers[0];
        let mut first = server.check.clone().unwrap();
        (first.code, first.detail) = ("L7TOUT".into(), "no answer".into());
        server.first_failure = Some(first);
        let client = "10.0.0.9".parse().unwrap();
        let answer = KernelAnswer::Failed("it is old".into());
        let trace = build_trace(client, status.services[0].listen, &answer, &status);
        let expected = "n1: DOWN, last check: L7STS, 503; first failure: L7TOUT, no answer";
        assert_eq!(trace.steps[1], step("server", expected));
    }

    #[test]
    fn an_admitted_connection_is_refused_while_the_table_is_full() {
        let server = json!({ "name": "n1", "address": "10.0.0.1:80", "snat": "10.0.0.5:40000" });
        let trace: Trace = serde_json::from_value(json!({
            "client": "10.0.0.9:40000", "listen": "10.0.0.7:80", "service": "kv",
            "outcome": "served", "conclusion": "forwarded to n1", "reason": "opened",
            "server": server, "steps": [], "attempts": 0, "shares": [], "trouble": null,
        }))
        .unwrap();
        let mut table = TableStats {
            flows: 796,
            flows_max: 800,
            pending: 0,
            pending_max: 800,
            used_percent: 99,
            sweep_us: 1,
            refuses: false,
        };
        let mut served = trace.clone();
        apply_full_table(&mut served, &table);
        assert_eq!(served, trace);
        table.refuses = true;
        let mut refused = trace;
        apply_full_table(&mut refused, &table);
        assert_eq!(refused.outcome, TraceOutcome::Refused);
        assert_eq!(refused.reason.as_deref(), Some("table_full"));
        assert_eq!((refused.server, refused.steps.len()), (None, 1));
    }
}
