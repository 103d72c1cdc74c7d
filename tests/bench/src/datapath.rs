//! Runs the kernel program with BPF_PROG_TEST_RUN, with tables of any size. The packets can belong
//! to any flow in these tables.
//!
//! The harness is `lb-ebpf/src/bin/bench.rs`. A round is one run of the measured program on one
//! packet. The harness restores the headers before each round, so that no round gets the output of
//! the previous round.

use std::ffi::CString;
use std::fs;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context as _, Result, bail, ensure};
use aya::maps::{Array, MapData, PerCpuArray, ProgramArray};
use aya::programs::{
    ProgramError, ProgramFd, ProgramType, SchedClassifier, TestRun as _, TestRunAttrs,
    TestRunOptions, Xdp, XdpMode,
};
use aya::sys::{BpfHelper, is_helper_supported};
use aya::{Ebpf, EbpfLoader, VerifierLogLevel};
use lb_common::tables::counters::Traffic;
use lb_common::tables::flow::{Direction, Flow, FlowKey, HalfOpenFlow, TargetVersion, Tick};
use lb_common::tables::flow_buckets::FlowElement;
use lb_common::tables::flow_table::buckets_for;
use lb_common::tables::target::Hop;
use lb_common::tables::variables::cached_mac;
use lb_common::tables::verdict::Reason;
use lb_common::wire::addr::Mac;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::Unsupported;
use super::workload::{
    BenchFamily, CONNECTION, Caches, HookPoint, LookupTable, Order, Packets, Program,
};
use crate::packets::connections::Entry;
use crate::packets::maps::{Maps, take_map};
use crate::packets::table_state::{
    BALANCER_MAC, CLIENT_MAC, FROM_SERVER, NIC, SERVER, SLOT, TARGET, TableState, VIP, hop, key,
};

/// Size of the half-open table. Each handshake needs two entries. This is the agent's default.
pub(super) const PENDING_MAX: u32 = 32_768;
/// Number of live frames in each batch of the kernel's generator.
const FRAMES_PER_BATCH: u32 = 64;
/// Length of the harness's `Round` in 64-bit words: the template, then random state, number of
/// flows, order, whether the source or the destination varies, first address, whether each round
/// waits for the previous round, and first port.
pub(super) const ROUND_WORDS: usize = TEMPLATE_WORDS + 7;
const TEMPLATE_WORDS: usize = 10;
/// Largest number of packets in the harness for whole connections.
const PACKETS_MAX: usize = 16;
/// The harness records a histogram of times for each packet. This is the width of a step of the
/// histogram, in nanoseconds.
const TIME_STEP_NS: f64 = 8.0;
/// Number of steps in each histogram. The last step also counts all longer times.
const TIME_STEPS: usize = 1024;
/// Number of connections that are added at a time.
const CHUNK: u32 = 10_000;
/// Number of source ports of each client address: see [`client_address`].
const PORTS: u32 = 1 << 14;
/// First source port of each client address.
const FIRST_PORT: u16 = 1024;
/// First client address with established connections.
const FIRST_ESTABLISHED_CLIENT: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 0);
/// First client address for new connections.
const FIRST_NEW_CLIENT: Ipv4Addr = Ipv4Addr::new(10, 128, 0, 0);

/// The loaded programs and their tables.
pub struct DataPath<A: BenchFamily> {
    lb: Ebpf,
    bench: Ebpf,
    /// The tables that were installed first.
    table_state: TableState,
    maps: Maps,
    lookup_table: Box<dyn LookupTable<A>>,
    verdicts: PerCpuArray<MapData, Traffic>,
    measured: [ProgramArray<MapData>; 2],
    round: Array<MapData, [u64; ROUND_WORDS]>,
    connection: Array<MapData, [u64; 4]>,
    times: Array<MapData, u64>,
    received_frames: PerCpuArray<MapData, u64>,
    connections_max: u32,
    connections: u32,
}

impl<A: BenchFamily> DataPath<A> {
    /// Loads the programs with room for `connections_max` connections, and installs one service
    /// with one target.
    pub fn load(connections_max: u32) -> Result<Self> {
        Self::load_for(connections_max, NIC)
    }

    /// Same as [`load`](Self::load), for packets that leave through the interface with this index.
    pub fn load_for(connections_max: u32, interface: u32) -> Result<Self> {
        let mut table_state = TableState::new();
        for target in table_state.targets.values_mut() {
            target.hop.ifindex = interface;
        }
        let flows_max = connections_max.max(1) * 2;
        let map = |name: &str| format!("{name}_{}", A::SUFFIX.to_uppercase());
        let mut lb = EbpfLoader::new()
            .map_max_entries(&map("FLOW_LINES"), buckets_for::<Flow<A>>(flows_max))
            .map_max_entries(
                &map("PEND_LINES"),
                buckets_for::<HalfOpenFlow<A>>(PENDING_MAX),
            )
            // As in an agent without limits for client addresses.
            .override_global("HAS_SOURCES", &0_u32, true)
            .load(lb_object::LB)
            .context("cannot load the BPF programs")?;
        let mut bench = EbpfLoader::new()
            .map_max_entries(&map("BARE"), flows_max)
            .load(lb_object::BENCH)
            .context("cannot load the benchmarks' BPF programs")?;
        for hook_point in HookPoint::ALL {
            load(&mut lb, &Program::Lb.name(hook_point, A::SUFFIX))?;
            load(&mut bench, &hook_point.harness(A::SUFFIX))?;
            load(&mut bench, &hook_point.connection_harness(A::SUFFIX))?;
            for program in [Program::Pass, Program::Swap] {
                load(&mut bench, &program.name(hook_point, A::SUFFIX))?;
            }
        }
        for program in [Program::Lookup, Program::LookupUsed] {
            load(&mut bench, &program.name(HookPoint::Xdp, A::SUFFIX))?;
        }
        load(&mut bench, "bench_drop")?;
        let mut maps = Maps::take_all(&mut lb)?;
        maps.install(&table_state.translate::<A>())?;
        // The agent stores the Ethernet addresses of its host, too.
        let own_mac = Mac::from(BALANCER_MAC).key();
        maps.variables.set(cached_mac(own_mac), own_mac)?;
        Ok(Self {
            table_state,
            maps,
            verdicts: take_map(&mut lb, "VERDICTS")?,
            lookup_table: A::lookup_table(&mut bench)?,
            measured: [
                take_map(&mut bench, "MEASURED")?,
                take_map(&mut bench, "MEASURED_TC")?,
            ],
            round: take_map(&mut bench, "ROUND")?,
            connection: take_map(&mut bench, "CONNECTION")?,
            times: take_map(&mut bench, "TIMES")?,
            received_frames: take_map(&mut bench, "DROPPED")?,
            connections_max: connections_max.max(1),
            connections: 0,
            lb,
            bench,
        })
    }

    /// Adds established connections until there are `connections`. Both flows of each are added to
    /// the connection table and to the plain hash map.
    pub fn fill(&mut self, connections: u32) -> Result<()> {
        while self.connections < connections {
            let end = connections.min(self.connections + CHUNK);
            let mut table_state = TableState::<A>::empty();
            let flows = (self.connections..end)
                .flat_map(|number| connection_flows(&self.table_state, number));
            table_state.connections.flows.extend(flows);
            for (key, flow) in &table_state.connections.flows {
                self.lookup_table.insert(&(*key, *flow))?;
            }
            self.maps.fill_table(&table_state)?;
            self.connections = end;
        }
        Ok(())
    }

    /// Clears the half-open table.
    pub fn clear_handshakes(&mut self) -> Result<()> {
        A::maps(&mut self.maps).clear_handshakes()
    }

    /// Returns the average time per packet in nanoseconds, including the harness, for `repeat`
    /// packets in one call.
    ///
    /// # Errors
    /// The kernel does not run the program, or `lb`'s program returned another verdict than
    /// expected, so the measurement would be wrong.
    pub fn time(
        &mut self,
        hook_point: HookPoint,
        program: Program,
        packets: Packets,
        order: Order,
        repeat: u32,
    ) -> Result<f64> {
        self.prepare(hook_point, program, packets, order)?;
        let reason = packets.expected_reason();
        let before = self.verdict_counts()?;
        let frame = packets.frame::<A>();
        let run = test_run(&self.bench, &hook_point.harness(A::SUFFIX), &frame, repeat)?;
        ensure!(run.0 != 0, "{program:?} aborted");
        if program == Program::Lb {
            self.check_verdicts(before, reason, repeat)
                .with_context(|| format!("{} at {}, {order:?}", A::NAME, hook_point.name()))?;
        }
        Ok(run.1)
    }

    /// Opens and closes this number of connections, one after the other. Returns the median time of
    /// each packet in [`CONNECTION`] in nanoseconds, including the harness.
    ///
    /// # Errors
    /// As for [`time`](Self::time).
    pub fn time_connections(
        &mut self,
        hook_point: HookPoint,
        program: Program,
        caches: Caches,
        connections: u32,
    ) -> Result<[f64; CONNECTION.len()]> {
        self.set_measured(hook_point, program)?;
        self.maps.set_slot(SLOT, TARGET)?;
        for (index, packet) in (0..).zip(&CONNECTION) {
            let frame = packet.frame::<A>();
            let (IpAddr::V4(source), IpAddr::V4(destination)) =
                (packet.leg.source.0, packet.leg.destination.0)
            else {
                bail!("the packets of a connection have no IPv4 addresses");
            };
            // Only the port varies. The client's port and the SNAT port are equal.
            let from_server = packet.leg == FROM_SERVER;
            let address = if from_server { destination } else { source };
            let order = Order::Sequence(PORTS);
            let round = round(frame, 0, order, from_server, (address, FIRST_PORT));
            self.round.set(index, &round, 0)?;
        }
        for index in 0..(PACKETS_MAX * TIME_STEPS) as u32 {
            self.times.set(index, &0, 0)?;
        }
        let connection = [CONNECTION.len() as u64, caches.lines(), 0, 0];
        self.connection.set(0, &connection, 0)?;
        let before = self.verdict_counts()?;
        let frame = CONNECTION[0].frame::<A>();
        // The time of a packet is stored when the next one begins.
        let packets = connections * CONNECTION.len() as u32 + 1;
        let name = hook_point.connection_harness(A::SUFFIX);
        let run = test_run(&self.bench, &name, &frame, packets)?;
        ensure!(run.0 != 0, "{program:?} aborted");
        if program == Program::Lb {
            self.check_verdicts(before, Reason::Closing, connections * 2)?;
        }
        // Closed connections stay in the table. Remove them, so that the next call does not have to
        // replace them.
        A::maps(&mut self.maps).clear_flows()?;
        let mut medians = [0.0; CONNECTION.len()];
        for (median, packet) in medians.iter_mut().zip(0_u32..) {
            let (mut count, mut step) = (0, 0);
            while count < u64::from(connections.div_ceil(2)) {
                count += self.times.get(&(packet * TIME_STEPS as u32 + step), 0)?;
                step += 1;
            }
            *median = f64::from(step) * TIME_STEP_NS;
        }
        Ok(medians)
    }

    /// Checks that the counter of `reason` has grown by at least 99 % of `packets`, compared with
    /// `before`. The margin is needed because a SYN may find all source ports that it tries in use.
    fn check_verdicts(
        &self,
        before: Vec<(Reason, u64)>,
        reason: Reason,
        packets: u32,
    ) -> Result<()> {
        let mut counted = self.verdict_counts()?;
        counted
            .iter_mut()
            .zip(before)
            .for_each(|(now, earlier)| now.1 -= earlier.1);
        counted.retain(|(_, packets)| *packets > 0);
        let expected = |&(counted_reason, counted): &(Reason, u64)| {
            counted_reason == reason && counted >= u64::from(packets) * 99 / 100
        };
        ensure!(
            counted.iter().any(expected),
            "{packets} packets should be {reason:?}, but the counters are {counted:?}"
        );
        Ok(())
    }

    /// Attaches the harness to an interface without traffic in the calling thread's namespace.
    /// Otherwise, each test run would update the kernel's XDP dispatcher, which takes about 20 ms
    /// and leaves cold caches for the first packets.
    pub fn keep_in_dispatcher(&mut self, interface: &str) -> Result<()> {
        self.attach(&HookPoint::Xdp.harness(A::SUFFIX), interface, XdpMode::Skb)
    }

    /// Prepares an interface for [`Self::send`]: the near end of a veth, in the calling thread's
    /// namespace.
    pub fn attach_near(&mut self, interface: &str) -> Result<()> {
        self.attach("bench_pass", interface, XdpMode::Driver)
    }

    /// Attaches a program to the far end of the veth that drops and counts all frames.
    pub fn attach_far(&mut self, interface: &str) -> Result<()> {
        self.attach("bench_drop", interface, XdpMode::Driver)
    }

    fn attach(&mut self, name: &str, interface: &str, mode: XdpMode) -> Result<()> {
        let program: &mut Xdp = self
            .bench
            .program_mut(name)
            .with_context(|| format!("no program `{name}`"))?
            .try_into()?;
        program
            .attach(&CString::new(interface)?, mode)
            .with_context(|| format!("cannot attach {name} to {interface}"))?;
        Ok(())
    }

    /// Sends `repeat` live frames into the interface with index `ingress` of the calling thread's
    /// namespace. They leave through the same interface. Returns how many have arrived at the far
    /// end.
    pub fn send(
        &mut self,
        program: Program,
        packets: Packets,
        order: Order,
        repeat: u32,
        ingress: u32,
    ) -> Result<u64> {
        self.prepare(HookPoint::Xdp, program, packets, order)?;
        let frame = packets.frame::<A>();
        // `struct xdp_md`: data, data_end, data_meta, ingress_ifindex, rx_queue_index,
        // egress_ifindex.
        let words = [0, u32::try_from(frame.len())?, 0, ingress, 0, 0];
        let context: Vec<u8> = words.into_iter().flat_map(u32::to_ne_bytes).collect();
        let before = self.received_frames()?;
        let name = HookPoint::Xdp.harness(A::SUFFIX);
        let harness: &Xdp = self
            .bench
            .program(&name)
            .context("no harness program")?
            .try_into()?;
        let run = harness.test_run(TestRunOptions {
            data_in: Some(&frame),
            ctx_in: Some(&context),
            repeat,
            attrs: TestRunAttrs::new().xdp_live_frames(FRAMES_PER_BATCH),
            ..TestRunOptions::new()
        });
        run.map_err(live_frames_error)?;
        Ok(self.received_frames()? - before)
    }

    fn received_frames(&self) -> Result<u64> {
        Ok(self.received_frames.get(&0, 0)?.iter().sum())
    }

    /// Returns the memory of the connection table in bytes, as reported by the kernel, and its
    /// maximum number of connections.
    pub fn memory(&self) -> Result<(u64, u32)> {
        let buckets = buckets_for::<Flow<A>>(self.connections_max * 2);
        for entry in fs::read_dir("/proc/self/fdinfo")? {
            let Ok(text) = fs::read_to_string(entry?.path()) else {
                continue;
            };
            let field = |name: &str| {
                let mut lines = text.lines();
                let value = lines.find_map(|line| line.strip_prefix(name))?;
                value.trim().parse::<u64>().ok()
            };
            let found = field("value_size:") == Some(size_of::<FlowElement<A>>() as u64)
                && field("max_entries:") == Some(u64::from(buckets));
            if let (true, Some(bytes)) = (found, field("memlock:")) {
                return Ok((bytes, self.connections_max));
            }
        }
        bail!("the kernel does not report the memory of the map")
    }

    /// Returns the average time per packet without the harness. Only for programs that use no table
    /// and work with their own output as input.
    pub fn time_without_harness(
        &self,
        hook_point: HookPoint,
        program: Program,
        packets: Packets,
        repeat: u32,
    ) -> Result<f64> {
        let name = program.name(hook_point, A::SUFFIX);
        let (_, nanoseconds) = test_run(&self.bench, &name, &packets.frame::<A>(), repeat)?;
        Ok(nanoseconds)
    }

    fn prepare(
        &mut self,
        hook_point: HookPoint,
        program: Program,
        packets: Packets,
        order: Order,
    ) -> Result<()> {
        self.set_measured(hook_point, program)?;
        let target = match packets {
            Packets::SynRefused => lb_common::tables::target::TargetId::NONE,
            _ => TARGET,
        };
        self.maps.set_slot(SLOT, target)?;
        // Continue the sequence of the previous call: see `Order::Sequence`.
        let state = self.round.get(&0, 0)?[TEMPLATE_WORDS];
        let at_destination = packets == Packets::Reply;
        let first = match packets {
            Packets::Syn | Packets::SynRefused => FIRST_NEW_CLIENT,
            Packets::Forward | Packets::Reply | Packets::NoService | Packets::Foreign => {
                FIRST_ESTABLISHED_CLIENT
            }
        };
        let first = (first, FIRST_PORT);
        let round = round(packets.frame::<A>(), state, order, at_destination, first);
        self.round.set(0, &round, 0)?;
        Ok(())
    }

    /// Sets the program that the harness continues with.
    fn set_measured(&mut self, hook_point: HookPoint, program: Program) -> Result<()> {
        let object = match program {
            Program::Lb => &self.lb,
            Program::Pass | Program::Swap | Program::Lookup | Program::LookupUsed => &self.bench,
        };
        let fd = fd(object, &program.name(hook_point, A::SUFFIX))?;
        self.measured[hook_point as usize].set(0, &fd, 0)?;
        Ok(())
    }

    /// Returns the number of packets for each verdict reason.
    fn verdict_counts(&self) -> Result<Vec<(Reason, u64)>> {
        let packets = |reason: &Reason| {
            let counted = self.verdicts.get(&(*reason as u32), 0)?;
            Ok((*reason, counted.iter().map(|traffic| traffic.packets).sum()))
        };
        Reason::ALL.iter().map(packets).collect()
    }
}

/// Returns the harness's `Round` for packets with the headers of `frame`. The source address and
/// port vary, or those of the destination if `at_destination` is set.
pub(super) fn round(
    mut frame: Vec<u8>,
    state: u64,
    order: Order,
    at_destination: bool,
    (first_address, first_port): (Ipv4Addr, u16),
) -> [u64; ROUND_WORDS] {
    frame.truncate(TEMPLATE_WORDS * 8);
    frame.resize(TEMPLATE_WORDS * 8, 0);
    let (flows, in_order) = match order {
        Order::Random(flows) => (flows, false),
        Order::Sequence(flows) => (flows, true),
    };
    let mut round = [0; ROUND_WORDS];
    for (to, from) in round.iter_mut().zip(frame.as_chunks::<8>().0) {
        *to = u64::from_ne_bytes(*from);
    }
    round[TEMPLATE_WORDS..].copy_from_slice(&[
        state,
        u64::from(flows),
        u64::from(in_order),
        u64::from(at_destination),
        u64::from(first_address.to_bits()),
        u64::from(matches!(order, Order::Random(2..))),
        u64::from(first_port),
    ]);
    round
}

/// Returns the name of each program in `object`, and the number of instructions that the verifier
/// processes. Programs that need a helper that the kernel lacks are left out.
pub fn verified_instructions(object: &[u8]) -> Result<Vec<(String, u32)>> {
    // The full verifier log would take minutes.
    let mut loader = EbpfLoader::new();
    let loader = loader.verifier_log_level(VerifierLogLevel::STATS);
    // The verifier skips the code for other balancers and for the firewall if it is not used.
    let mut lb = loader
        .override_global("HAS_PEER", &1_u8, true)
        .override_global("OBEYS_FIREWALL", &1_u8, true)
        .override_global("HAS_BRIDGE", &1_u8, true)
        .load(object)
        .context("cannot load the BPF programs")?;
    let mut names: Vec<String> = lb.programs().map(|(name, _)| name.to_owned()).collect();
    names.sort_unstable();
    // As for the agent, a kernel without this helper only lacks the support for local clients.
    if !is_helper_supported(ProgramType::CgroupSockAddr, BpfHelper::BPF_FUNC_set_retval)? {
        names.retain(|name| !name.starts_with("lb_connect"));
    }
    let count = |name: String| {
        load(&mut lb, &name)?;
        let info = match lb.program(&name).context("no such program")? {
            aya::programs::Program::Xdp(program) => program.info()?,
            aya::programs::Program::SchedClassifier(program) => program.info()?,
            aya::programs::Program::CgroupSockAddr(program) => program.info()?,
            aya::programs::Program::CgroupSock(program) => program.info()?,
            aya::programs::Program::SockOps(program) => program.info()?,
            aya::programs::Program::SkLookup(program) => program.info()?,
            aya::programs::Program::SocketFilter(program) => program.info()?,
            other => bail!("{name} is of an unknown type: {:?}", other.prog_type()),
        };
        let count = match info.verified_instruction_count() {
            Some(count) => count,
            None => instructions_in_log(&mut lb, &name)?,
        };
        Ok((name, count))
    };
    names.into_iter().map(count).collect()
}

/// Returns the number of instructions from the verifier's log. Kernels before Linux 5.16 report it
/// nowhere else. The log is only available for a program that cannot be loaded, so this function
/// loads it without a free file descriptor: the kernel then fails after verification.
fn instructions_in_log(lb: &mut Ebpf, name: &str) -> Result<u32> {
    match lb.program_mut(name).context("no such program")? {
        aya::programs::Program::Xdp(program) => program.unload()?,
        aya::programs::Program::SchedClassifier(program) => program.unload()?,
        aya::programs::Program::CgroupSockAddr(program) => program.unload()?,
        aya::programs::Program::CgroupSock(program) => program.unload()?,
        aya::programs::Program::SockOps(program) => program.unload()?,
        aya::programs::Program::SkLookup(program) => program.unload()?,
        aya::programs::Program::SocketFilter(program) => program.unload()?,
        other => bail!("{name} is of an unknown type: {:?}", other.prog_type()),
    }
    let limit = getrlimit(Resource::Nofile);
    let no_files = Rlimit {
        current: Some(0),
        ..limit
    };
    setrlimit(Resource::Nofile, no_files)?;
    let outcome = load(lb, name);
    setrlimit(Resource::Nofile, limit)?;
    let log = format!(
        "{:#}",
        outcome
            .err()
            .context("the program was loaded without a file descriptor")?
    );
    let count = log
        .split_once("processed ")
        .and_then(|(_, count)| count.split(' ').next()?.parse().ok());
    count.with_context(|| format!("no number of instructions in: {log}"))
}

/// Returns the two flows of an established connection. The client's address and port come from
/// [`client_address`]. The server sees the same address and port, because one SNAT address does not
/// have enough ports for a million connections.
fn connection_flows<A: BenchFamily>(table_state: &TableState, number: u32) -> [Entry<A>; 2] {
    let (address, port) = client_address(number);
    let client = (address.into(), port);
    let (forward, reply) = (key::<A>(client, VIP), key::<A>(SERVER, client));
    let target = &table_state.targets[&TARGET];
    let target_version = TargetVersion {
        target: TARGET,
        generation: table_state.generations[&TARGET],
    };
    let to_client = Hop {
        ifindex: target.hop.ifindex,
        ..hop(CLIENT_MAC)
    };
    let flow = |key: &FlowKey<A>, rewrite: FlowKey<A>, direction| {
        Flow::new(key, &rewrite, direction, target_version, to_client, Tick(0))
    };
    let (forward_rewrite, reply_rewrite) = (reply.reversed(), forward.reversed());
    let forward_flow = flow(&forward, forward_rewrite, Direction::Forward);
    let reply_flow = flow(&reply, reply_rewrite, Direction::Reply);
    [(forward, forward_flow), (reply, reply_flow)]
}

/// Returns the client address and port for connection number `flow`. The harness uses the same
/// formula.
fn client_address(flow: u32) -> (Ipv4Addr, u16) {
    let address = Ipv4Addr::from_bits(FIRST_ESTABLISHED_CLIENT.to_bits() + (flow >> 14));
    (address, FIRST_PORT + (flow & 0x3fff) as u16)
}

/// Passes the program `name` to the kernel.
pub fn load(ebpf: &mut Ebpf, name: &str) -> Result<()> {
    let loaded = match ebpf.program_mut(name) {
        Some(aya::programs::Program::Xdp(program)) => program.load(),
        Some(aya::programs::Program::SchedClassifier(program)) => program.load(),
        Some(aya::programs::Program::CgroupSockAddr(program)) => program.load(),
        Some(aya::programs::Program::CgroupSock(program)) => program.load(),
        Some(aya::programs::Program::SockOps(program)) => program.load(),
        Some(aya::programs::Program::SkLookup(program)) => program.load(),
        Some(aya::programs::Program::SocketFilter(program)) => program.load(),
        _ => bail!("no program `{name}`"),
    };
    loaded.map_err(|error| anyhow::anyhow!("cannot load the BPF program {name}: {error:#}"))
}

fn fd(ebpf: &Ebpf, name: &str) -> Result<ProgramFd> {
    let program = ebpf.program(name);
    let program = program.with_context(|| format!("no program `{name}`"))?;
    Ok(program.fd()?.try_clone()?)
}

/// Returns [`Unsupported`] if the kernel does not support live frames. Missing privileges would
/// have caused an earlier error, because the programs are already loaded and attached.
fn live_frames_error(error: ProgramError) -> anyhow::Error {
    let ProgramError::SyscallError(call) = &error else {
        return error.into();
    };
    match call.io_error.kind() {
        kind @ (ErrorKind::PermissionDenied | ErrorKind::InvalidInput) => Unsupported(format!(
            "live XDP frames (BPF_F_TEST_XDP_LIVE_FRAMES: {kind})"
        ))
        .into(),
        _ => error.into(),
    }
}

/// Runs a program `repeat` times. Returns its last return value and the average time in
/// nanoseconds.
fn test_run(ebpf: &Ebpf, name: &str, frame: &[u8], repeat: u32) -> Result<(u32, f64)> {
    let options = TestRunOptions {
        data_in: Some(frame),
        repeat,
        ..TestRunOptions::new()
    };
    let program = ebpf.program(name);
    let run = match program.with_context(|| format!("no program `{name}`"))? {
        aya::programs::Program::SchedClassifier(program) => {
            let program: &SchedClassifier = program;
            program.test_run(options)?
        }
        program => <&Xdp>::try_from(program)?.test_run(options)?,
    };
    Ok((run.return_value, run.duration.as_nanos() as f64))
}
