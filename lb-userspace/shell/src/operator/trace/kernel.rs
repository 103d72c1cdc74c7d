//! Runs the kernel's policy for a SYN that is not sent, on the tables in use.

use std::net::SocketAddr;

use aya::maps::{Array, LpmTrie, MapData, MapError};
use aya::programs::ProgramFd;
use ipnet::IpNet;
use lb_common::packet::emit::syn;
use lb_common::tables::flow::FlowKey;
use lb_common::tables::layout::bytes_of;
use lb_common::tables::service::{Prefix, Rule, ServiceId};
use lb_common::tables::target::{Hop, Load, Mode, Target, TargetId};
use lb_common::tables::timeouts::Timeouts;
use lb_common::tables::trace::Trace;
use lb_common::tables::variables::{TIMEOUTS, Variables};
use lb_common::wire::eth::EthernetHeader;
use lb_common::wire::network::NetworkHeader as _;
use lb_kernel::bpf_syscall::run_program;
use lb_kernel::load::{Current, OpenError, program_fd, take_map};
use lb_kernel::tables::{Family, rule_prefix, socket_address};

use super::dry_run::{DryRun, TargetLoad};

/// The loaded trace program for one address family, and the maps with its results.
pub(super) struct Program<A: Family> {
    program: ProgramFd,
    connections_max: u32,
    traces: Array<MapData, Trace<A>>,
    variables: Variables,
    targets: Array<MapData, Target<A>>,
    load: Array<MapData, Load>,
    prefixes: LpmTrie<MapData, Prefix<A>, Rule>,
}

impl<A: Family> Program<A> {
    /// Loads the program with the tables in use.
    pub(super) fn load(current: &Current) -> Result<Self, OpenError> {
        let mut ebpf = current.load_program(A::TRACER)?;
        Ok(Self {
            program: program_fd(&ebpf, A::TRACER)?,
            connections_max: current.connections_max(),
            traces: take_map(&mut ebpf, A::TRACES)?,
            variables: take_map(&mut ebpf, "VARIABLES")?,
            targets: take_map(&mut ebpf, A::TARGETS)?,
            load: take_map(&mut ebpf, "LOAD")?,
            prefixes: take_map(&mut ebpf, A::PREFIXES)?,
        })
    }

    /// Sets the timeouts. The trace program has its own VARIABLES, because this map is not adopted.
    pub(super) fn set_timeouts(&mut self, timeouts: Timeouts) -> Result<(), MapError> {
        self.variables.set(TIMEOUTS, timeouts)
    }
}

impl<A: Family> DryRun<A> for Program<A> {
    fn run(&self, key: FlowKey<A>) -> anyhow::Result<Trace<A>> {
        let eth = EthernetHeader::new(Hop::default(), A::Header::ETHER_TYPE);
        let frame = [bytes_of(&eth), bytes_of(&syn(&key))].concat();
        let reason = run_program(&self.program, &frame)?;
        anyhow::ensure!(reason != u32::MAX, "the trace program rejected the SYN");
        Ok(self.traces.get(&0, 0)?)
    }

    fn connections_max(&self) -> u32 {
        self.connections_max
    }

    fn mode(&self, trace: &Trace<A>) -> Option<Mode> {
        Some(Mode::from_number(trace.mode))
    }

    fn target_load(&self, id: TargetId) -> anyhow::Result<Option<TargetLoad>> {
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

    fn prefix(&self, service: ServiceId, client: SocketAddr) -> anyhow::Result<Option<IpNet>> {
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
