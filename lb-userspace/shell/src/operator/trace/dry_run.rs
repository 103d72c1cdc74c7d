//! Runs the policy of a data path for connections that are not opened, and sums up the results.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use ipnet::IpNet;
use lb_api::TraceClient;
use lb_common::tables::flow::FlowKey;
use lb_common::tables::limit::SourceState;
use lb_common::tables::service::{Algorithm, Rule, Service, ServiceId};
use lb_common::tables::target::{Hop, Mode, TargetId};
use lb_common::tables::trace::Trace;
use lb_common::tables::verdict::{PacketAction, Reason, Verdict};
use lb_common::wire::addr::Port;
use lb_kernel::tables::{Family, socket_address};

use lb_proxy::Policy;

/// Number of SYNs to try if the result can vary, because the client's port is not given or the
/// algorithm is random.
const ATTEMPTS: u16 = 1000;

/// The ephemeral ports of Linux: the first one, and how many there are.
const EPHEMERAL_PORTS: (u16, u16) = (32_768, 28_232);

/// The decision on a SYN, and the data that it depends on.
#[derive(Clone, Debug)]
pub(super) struct TraceResult {
    /// The client's address and port.
    pub client: SocketAddr,
    /// The reason for the decision.
    pub reason: Reason,
    /// What happens to the packet.
    pub action: PacketAction,
    /// The service in the kernel's table.
    pub service: Service,
    /// Number of open connections in total.
    pub open: u32,
    /// The limit for `open`.
    pub connections_max: u32,
    /// Number of open connections of the service.
    pub service_open: u32,
    /// The client's number of connections and its rate.
    pub source: SourceState,
    /// When the client's rate was checked, in microseconds since the host started.
    pub checked_at_us: u64,
    /// The access rule that applies to the client, and its prefix.
    pub rule: Option<(Rule, Option<IpNet>)>,
    /// True if the connection replaces an earlier one that has ended.
    pub reclaims_entry: bool,
    /// The last slot that was read, counted from the service's first slot. `None` if the client has
    /// affinity to its target.
    pub slot: Option<u32>,
    /// The targets in the first two slots that were read.
    pub drawn_targets: [Option<TargetLoad>; 2],
    /// The selected target.
    pub target: Option<TargetLoad>,
    /// How packets get to the server. `None` for the proxy.
    pub mode: Option<Mode>,
    /// The source address and port that the server sees.
    pub snat: SocketAddr,
    /// The next hop.
    pub hop: Hop,
}

/// A target with its number of connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TargetLoad {
    /// The address and port of its server.
    pub server: SocketAddr,
    /// Number of open connections.
    pub open: u32,
    /// The limit on connections, or 0 if there is none.
    pub max_connections: u32,
}

/// The results of several SYNs.
#[derive(Clone, Debug, Default)]
pub(super) struct Distribution {
    /// Number of SYNs, or 0 if a single SYN was enough.
    pub attempts: u32,
    /// The reasons and servers, and how often each combination occurred, most frequent first.
    pub parts: Vec<(Reason, Option<SocketAddr>, u32)>,
}

/// A data path that can run its policy without changing anything.
pub(super) trait DryRun<A: Family> {
    /// Runs the policy for one connection.
    fn run(&self, key: FlowKey<A>) -> anyhow::Result<Trace<A>>;
    /// Returns the limit of open connections in total.
    fn connections_max(&self) -> u32;
    /// Returns how the packets of the traced connection get to the server.
    fn mode(&self, trace: &Trace<A>) -> Option<Mode>;
    /// Returns a target with its connections.
    fn target_load(&self, id: TargetId) -> anyhow::Result<Option<TargetLoad>>;
    /// Returns the longest prefix among the service's rules that contains `client`.
    fn prefix(&self, service: ServiceId, client: SocketAddr) -> anyhow::Result<Option<IpNet>>;

    /// Traces a connection of `client` to `listen`. Both must have this address family.
    fn trace(
        &self,
        client: TraceClient,
        listen: SocketAddr,
    ) -> anyhow::Result<(TraceResult, Distribution)> {
        let (first, count) = EPHEMERAL_PORTS;
        let from = |port| SocketAddr::new(client.address, port);
        let client_address = from(client.port.unwrap_or(first));
        let first_trace = self.run(key(client_address, listen)?)?;
        let is_random = first_trace.service != Service::default()
            && match first_trace.service.algorithm() {
                Algorithm::Maglev | Algorithm::SourceHash | Algorithm::RoundRobin => false,
                Algorithm::Random | Algorithm::LeastConnections | Algorithm::LeastLatency => true,
            };
        if client.port.is_some() && !is_random {
            return Ok((
                self.trace_result(client_address, &first_trace)?,
                Distribution::default(),
            ));
        }
        let mut parts: BTreeMap<(u8, TargetId), (u32, SocketAddr, Trace<A>)> = BTreeMap::new();
        for attempt in 0..ATTEMPTS {
            let port = first + attempt * (count / ATTEMPTS);
            let from = from(client.port.unwrap_or(port));
            let trace = self.run(key(from, listen)?)?;
            // If the client already uses a port, the result does not apply to other ports.
            if client.port.is_none() && is_existing_connection(trace.reason) {
                continue;
            }
            let group = parts.entry((trace.reason, trace.target));
            group.or_insert((0, from, trace)).0 += 1;
        }
        let mut parts: Vec<_> = parts.into_values().collect();
        parts.sort_by_key(|(count, ..)| std::cmp::Reverse(*count));
        let Some(&(_, from, most_frequent)) = parts.first() else {
            return Ok((
                self.trace_result(client_address, &first_trace)?,
                Distribution::default(),
            ));
        };
        let parts = parts.iter().map(|(count, _, trace)| {
            let server = self.target_load(trace.target)?.map(|target| target.server);
            Ok((parse_reason(trace.reason), server, *count))
        });
        let parts = parts.collect::<anyhow::Result<Vec<_>>>()?;
        let attempts = parts.iter().map(|(.., count)| count).sum();
        Ok((
            self.trace_result(from, &most_frequent)?,
            Distribution { attempts, parts },
        ))
    }

    /// Adds what the trace only has the IDs of.
    fn trace_result(&self, client: SocketAddr, trace: &Trace<A>) -> anyhow::Result<TraceResult> {
        let reason = parse_reason(trace.reason);
        let mode = self.mode(trace);
        let verdict = Verdict {
            silent: trace.silent != 0,
            mode: mode.unwrap_or_default(),
            ..Verdict::without_service(reason)
        };
        let rule = (trace.rule != Trace::<A>::NO_RULE).then_some(Rule(trace.rule));
        Ok(TraceResult {
            client,
            reason,
            action: verdict.action(),
            service: trace.service,
            open: trace.connections,
            connections_max: self.connections_max(),
            service_open: trace.service_connections,
            source: trace.source,
            checked_at_us: trace.checked_at_us,
            rule: match rule {
                Some(rule) => match self.prefix(trace.service.id, client)? {
                    None => Some((rule, self.prefix(ServiceId::PRIVATE, client)?)),
                    own => Some((rule, own)),
                },
                None => None,
            },
            reclaims_entry: trace.replaces_another(),
            slot: (trace.slots_read > 0).then(|| trace.slot.wrapping_sub(trace.service.first_slot)),
            drawn_targets: [
                self.target_load(trace.drawn_targets[0])?,
                self.target_load(trace.drawn_targets[1])?,
            ],
            target: self.target_load(trace.target)?,
            mode,
            snat: socket_address(trace.rewrite.source, trace.rewrite.source_port),
            hop: trace.hop,
        })
    }
}

impl<A: Family> DryRun<A> for Policy {
    fn run(&self, key: FlowKey<A>) -> anyhow::Result<Trace<A>> {
        Ok(self.predict(key))
    }

    fn connections_max(&self) -> u32 {
        self.total_limit()
    }

    fn mode(&self, _: &Trace<A>) -> Option<Mode> {
        None
    }

    fn target_load(&self, id: TargetId) -> anyhow::Result<Option<TargetLoad>> {
        let entry = self.with_installed(|installed| installed.targets.get(&id).copied());
        Ok(entry.map(|entry| TargetLoad {
            server: entry.server,
            open: self.load(id),
            max_connections: entry.max_connections.unwrap_or(0),
        }))
    }

    fn prefix(&self, service: ServiceId, client: SocketAddr) -> anyhow::Result<Option<IpNet>> {
        let rule = self.with_installed(|installed| installed.rule_for(service, client.ip()));
        Ok(rule.map(|(network, _)| network))
    }
}

fn key<A: Family>(client: SocketAddr, listen: SocketAddr) -> anyhow::Result<FlowKey<A>> {
    let addresses = A::from_ip(client.ip()).zip(A::from_ip(listen.ip()));
    let (source, destination) = addresses.ok_or_else(|| anyhow::anyhow!("families differ"))?;
    Ok(FlowKey {
        source,
        destination,
        source_port: Port::new(client.port()),
        destination_port: Port::new(listen.port()),
    })
}

/// Converts the number of a reason. It is always known, because the program belongs to this
/// release.
fn parse_reason(number: u8) -> Reason {
    Reason::from_number(number).unwrap_or(Reason::Unfinished)
}

/// Returns true if the reason is for a SYN of an existing connection or handshake.
fn is_existing_connection(number: u8) -> bool {
    matches!(
        parse_reason(number),
        Reason::Forward
            | Reason::SynRetransmitted
            | Reason::SynUnanswered
            | Reason::Redispatched
            | Reason::Handshake
    )
}
