//! Runs the kernel's policy for a SYN that is not sent, on the tables in use.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use aya::maps::{Array, LpmTrie, MapData, MapError};
use aya::programs::ProgramFd;
use ipnet::IpNet;
use lb_api::TraceClient;
use lb_common::packet::emit::syn;
use lb_common::tables::flow::FlowKey;
use lb_common::tables::layout::bytes_of;
use lb_common::tables::limit::SourceState;
use lb_common::tables::service::{Algorithm, Prefix, Rule, Service, ServiceId};
use lb_common::tables::target::{Hop, Load, Mode, Target, TargetId};
use lb_common::tables::timeouts::Timeouts;
use lb_common::tables::trace::Trace;
use lb_common::tables::verdict::{PacketAction, Reason, Verdict};
use lb_common::wire::addr::Port;
use lb_common::wire::eth::EthernetHeader;
use lb_common::wire::network::NetworkHeader as _;

use crate::shell::kernel::bpf_syscall::run_program;
use crate::shell::kernel::load::{OpenError, PinnedMaps, program_fd, take_map};
use crate::shell::kernel::tables::{Family, rule_prefix, socket_address};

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
    /// How packets get to the server.
    pub mode: Mode,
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

/// The loaded trace program for one address family, and the maps with its results.
pub(super) struct Program<A: Family> {
    program: ProgramFd,
    connections_max: u32,
    traces: Array<MapData, Trace<A>>,
    timeouts: Array<MapData, Timeouts>,
    targets: Array<MapData, Target<A>>,
    load: Array<MapData, Load>,
    prefixes: LpmTrie<MapData, Prefix<A>, Rule>,
}

impl<A: Family> Program<A> {
    /// Loads the program with the tables in use.
    pub(super) fn load(tables: &PinnedMaps) -> Result<Self, OpenError> {
        let mut ebpf = tables.load_program(A::TRACER)?;
        Ok(Self {
            program: program_fd(&ebpf, A::TRACER)?,
            connections_max: tables.connections_max,
            traces: take_map(&mut ebpf, A::TRACES)?,
            timeouts: take_map(&mut ebpf, "TIMEOUTS")?,
            targets: take_map(&mut ebpf, A::TARGETS)?,
            load: take_map(&mut ebpf, "LOAD")?,
            prefixes: take_map(&mut ebpf, A::PREFIXES)?,
        })
    }

    /// Traces a connection of `client` to `listen`. Both must have this address family.
    pub(super) fn trace(
        &mut self,
        client: TraceClient,
        listen: SocketAddr,
        timeouts: Timeouts,
    ) -> anyhow::Result<(TraceResult, Distribution)> {
        // The trace program has its own TIMEOUTS, because this map is not pinned.
        self.timeouts.set(0, timeouts, 0)?;
        let (first, count) = EPHEMERAL_PORTS;
        let from = |port| SocketAddr::new(client.address, port);
        let client_address = from(client.port.unwrap_or(first));
        let first_trace = self.run(client_address, listen)?;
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
            let trace = self.run(from, listen)?;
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
        let parts = parts.collect::<Result<Vec<_>, MapError>>()?;
        let attempts = parts.iter().map(|(.., count)| count).sum();
        Ok((
            self.trace_result(from, &most_frequent)?,
            Distribution { attempts, parts },
        ))
    }

    /// Runs the program for one SYN.
    fn run(&self, client: SocketAddr, listen: SocketAddr) -> anyhow::Result<Trace<A>> {
        let address = |address: SocketAddr| A::from_ip(address.ip());
        let key = address(client).zip(address(listen));
        let (source, destination) = key.ok_or_else(|| anyhow::anyhow!("families differ"))?;
        let key = FlowKey {
            source,
            destination,
            source_port: Port::new(client.port()),
            destination_port: Port::new(listen.port()),
        };
        let eth = EthernetHeader::new(Hop::default(), A::Header::ETHER_TYPE);
        let frame = [bytes_of(&eth), bytes_of(&syn(&key))].concat();
        let reason = run_program(&self.program, &frame)?;
        anyhow::ensure!(reason != u32::MAX, "the trace program rejected the SYN");
        Ok(self.traces.get(&0, 0)?)
    }

    fn trace_result(&self, client: SocketAddr, trace: &Trace<A>) -> Result<TraceResult, MapError> {
        let reason = parse_reason(trace.reason);
        let mode = Mode::from_number(trace.mode);
        let verdict = Verdict {
            silent: trace.silent != 0,
            mode,
            ..Verdict::without_service(reason)
        };
        let rule = (trace.rule != Trace::<A>::NO_RULE).then_some(Rule(trace.rule));
        Ok(TraceResult {
            client,
            reason,
            action: verdict.action(),
            service: trace.service,
            open: trace.connections,
            connections_max: self.connections_max,
            service_open: trace.service_connections,
            source: trace.source,
            checked_at_us: trace.checked_at_us,
            rule: match rule {
                Some(rule) => Some((rule, self.prefix(trace.service.id, client)?)),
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

    fn target_load(&self, id: TargetId) -> Result<Option<TargetLoad>, MapError> {
        if id == TargetId::NONE {
            return Ok(None);
        }
        let target = self.targets.get(&id.0, 0)?;
        let open = self.load.get(&id.0, 0)?.connections;
        Ok(target.is_installed().then(|| TargetLoad {
            server: socket_address(target.server, target.port),
            open,
            max_connections: target.connections_max,
        }))
    }

    /// Returns the longest prefix among the service's rules that contains `client`.
    fn prefix(&self, service: ServiceId, client: SocketAddr) -> Result<Option<IpNet>, MapError> {
        let mut longest: Option<IpNet> = None;
        for key in self.prefixes.keys() {
            let key = key?;
            if let Some((rule_service, network)) = rule_prefix(key.data(), key.prefix_len())
                && rule_service == service
                && network.contains(&client.ip())
                && longest.is_none_or(|longest| longest.prefix_len() < network.prefix_len())
            {
                longest = Some(network);
            }
        }
        Ok(longest)
    }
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
