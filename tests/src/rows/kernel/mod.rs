//! Runs the data path in the kernel: loads the same programs as the agent and runs them on single
//! packets with BPF_PROG_TEST_RUN. They are not attached.

mod peers;
mod run;
mod trace;

use anyhow::{Context, Result, bail};
use aya::maps::{MapData, PerCpuArray, RingBuf};
use aya::programs::{Program, ProgramError, SchedClassifier, TestRun as _, TestRunOptions, Xdp};
use aya::{Ebpf, EbpfLoader};
use lb_common::packet::nat::PartialChecksum;
use lb_common::tables::counters::{
    TargetCounters, Traffic, service_verdict_index, target_traffic_index,
};
use lb_common::tables::event::Event;
use lb_common::tables::flow::{Direction, Flow, FlowKey, HalfOpenFlow, Tick};
use lb_common::tables::flow_table::buckets_for;
use lb_common::tables::layout::{bytes_of, read_from};
use lb_common::tables::log::{EndedConnection, LogCounters, LogSampling};
use lb_common::tables::reap_list::Candidate;
use lb_common::tables::service::ServiceId;
use lb_common::tables::target::TargetId;
use lb_common::tables::verdict::Reason;
use lb_common::wire::addr::Ipv4;
use run::test_run;
pub use run::{FRAME_MAX, can_run_at_tc};

use super::connections::Connections;
use super::maps::{HasMaps, Maps, take_map};
use super::table_state::{CONNECTIONS_MAX, FLOWS_MAX, TableState};
use super::{Hook, ObservedPacket, Outcome};

/// Size of PENDING, SOURCES and AFFINITIES. It is larger than needed, because a nearly full LRU map
/// evicts entries, and not always the oldest.
const LRU_MAX: u32 = 4096;

/// Sizes of the tables.
#[derive(Clone, Copy, Debug)]
pub struct TableSizes {
    /// Entries in FLOWS.
    pub flows: u32,
    /// Entries in PENDING, SOURCES and AFFINITIES.
    pub lru: u32,
    /// Maximum number of open connections.
    pub connections: u32,
}

impl TableSizes {
    /// The sizes for all rows.
    pub const DEFAULT: Self = Self {
        flows: FLOWS_MAX as u32,
        lru: LRU_MAX,
        connections: CONNECTIONS_MAX,
    };
}

/// With this many bytes of metadata, there is no room for another header in front of the packet. It
/// is the headroom of 256 bytes minus `struct xdp_frame`.
const METADATA: usize = 216;

/// The program for incoming packets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum IngressHook {
    Xdp,
    Tc,
}

/// The loaded programs and their maps.
pub struct Kernel {
    ebpf: Ebpf,
    ingress_hook: IngressHook,
    maps: Maps,
    verdicts: PerCpuArray<MapData, Traffic>,
    service_verdicts: PerCpuArray<MapData, u64>,
    target_counters: PerCpuArray<MapData, TargetCounters>,
    target_resets: PerCpuArray<MapData, u64>,
    target_traffic: PerCpuArray<MapData, Traffic>,
    events: RingBuf<MapData>,
    ended: RingBuf<MapData>,
    log_counters: PerCpuArray<MapData, LogCounters>,
    /// Content of VERDICTS after the last packet.
    last_verdicts: Vec<Traffic>,
}

impl Kernel {
    /// Creates the maps. `partial` selects whether the programs finish partial checksums or keep
    /// them. All tables are empty.
    ///
    /// # Errors
    /// The kernel object does not exist, or the kernel rejects a map.
    pub fn load(partial: PartialChecksum) -> Result<Self> {
        Self::with_table_sizes(partial, TableSizes::DEFAULT)
    }

    /// Loads the programs for packets that arrive at TC. Only use the result with packets for which
    /// [`can_run_at_tc`] returns true.
    ///
    /// # Errors
    /// Same as [`Self::load`].
    pub fn at_tc() -> Result<Self> {
        Ok(Self::load(PartialChecksum::Keep)?.moved_to_tc())
    }

    /// Makes packets arrive at TC. The programs must keep partial checksums.
    #[must_use]
    pub fn moved_to_tc(self) -> Self {
        Self {
            ingress_hook: IngressHook::Tc,
            ..self
        }
    }

    /// Same as [`Self::load`], for the programs in another `object`.
    ///
    /// # Errors
    /// Same as [`Self::load`].
    pub fn of_object(object: &[u8], partial: PartialChecksum) -> Result<Self> {
        Self::load_with(object, partial, TableSizes::DEFAULT, &[])
    }

    /// Same as [`Self::load`], with other table sizes.
    ///
    /// # Errors
    /// Same as [`Self::load`].
    pub fn with_table_sizes(partial: PartialChecksum, sizes: TableSizes) -> Result<Self> {
        Self::load_with(lb_object::LB, partial, sizes, &[])
    }

    /// Same as [`Self::load`], but the program also sends events for ordinary connections, as if
    /// the agent logged each of them.
    ///
    /// # Errors
    /// Same as [`Self::load`].
    pub fn with_all_events(partial: PartialChecksum) -> Result<Self> {
        Self::load_with(
            lb_object::LB,
            partial,
            TableSizes::DEFAULT,
            &["REPORT_ORDINARY_EVENTS"],
        )
    }

    /// `switches` are the global variables that are set to 1.
    fn load_with(
        object: &[u8],
        partial: PartialChecksum,
        sizes: TableSizes,
        switches: &[&str],
    ) -> Result<Self> {
        let TableSizes {
            flows,
            lru,
            connections,
        } = sizes;
        let keep: u8 = match partial {
            PartialChecksum::Finish => 0,
            PartialChecksum::Keep => 1,
        };
        let mut loader = EbpfLoader::new();
        for switch in switches {
            loader.override_global(switch, &1_u8, true);
        }
        let mut ebpf = loader
            .override_global("KEEP_PARTIAL_CHECKSUMS", &keep, true)
            .override_global("CONNECTIONS_MAX", &connections, true)
            .map_max_entries("NAT_ENDS", lru)
            .map_max_entries("FLOW_LINES_V4", buckets_for::<Flow<Ipv4>>(flows))
            .map_max_entries("FLOW_LINES_V6", buckets_for::<Flow<Ipv4>>(flows))
            .map_max_entries("PEND_LINES_V4", buckets_for::<HalfOpenFlow<Ipv4>>(lru))
            .map_max_entries("PEND_LINES_V6", buckets_for::<HalfOpenFlow<Ipv4>>(lru))
            .map_max_entries("SOURCES_V4", lru)
            .map_max_entries("SOURCES_V6", lru)
            .map_max_entries("AFFINITIES_V4", lru)
            .map_max_entries("AFFINITIES_V6", lru)
            .load(object)
            .context("cannot load the BPF programs")?;
        let mut kernel = Self {
            maps: Maps::take_all(&mut ebpf)?,
            verdicts: take_map(&mut ebpf, "VERDICTS")?,
            service_verdicts: take_map(&mut ebpf, "SERVICE_VERDICTS")?,
            target_counters: take_map(&mut ebpf, "TARGET_COUNTERS")?,
            target_resets: take_map(&mut ebpf, "TARGET_RESETS")?,
            target_traffic: take_map(&mut ebpf, "TARGET_TRAFFIC")?,
            events: take_map(&mut ebpf, "EVENTS")?,
            ended: take_map(&mut ebpf, "ENDED")?,
            log_counters: take_map(&mut ebpf, "LINES")?,
            ebpf,
            ingress_hook: IngressHook::Xdp,
            last_verdicts: Vec::new(),
        };
        kernel.last_verdicts = kernel.read_verdicts()?;
        Ok(kernel)
    }

    /// Returns the XDP program for incoming packets.
    ///
    /// # Errors
    /// The object has no such program, or the kernel rejects it.
    pub fn program(&mut self) -> Result<&Xdp> {
        self.loaded("lb")
    }

    /// Returns the TC program for incoming packets.
    ///
    /// # Errors
    /// Same as [`Self::program`].
    pub fn tc_program(&mut self) -> Result<&SchedClassifier> {
        self.loaded("lb_tc")
    }

    /// Returns the programs, which can run on several CPUs at once, and the tables.
    ///
    /// # Errors
    /// Same as [`Self::program`].
    pub fn split(&mut self) -> Result<(Programs<'_>, &mut Maps)> {
        self.program()?;
        self.loaded::<Xdp>("lb_reap_v4")?;
        let programs = Programs {
            lb: program(&self.ebpf, "lb")?,
            reaper: program(&self.ebpf, "lb_reap_v4")?,
        };
        Ok((programs, &mut self.maps))
    }

    /// Returns a program. It is loaded for its first use, because the verifier takes longer than
    /// most tests.
    fn loaded<'a, P>(&'a mut self, name: &str) -> Result<&'a P>
    where
        &'a P: TryFrom<&'a Program, Error = ProgramError>,
    {
        let loaded = match self.ebpf.program_mut(name) {
            Some(Program::Xdp(program)) if program.fd().is_err() => program.load(),
            Some(Program::SchedClassifier(program)) if program.fd().is_err() => program.load(),
            _ => Ok(()),
        };
        loaded.with_context(|| format!("cannot load the BPF program {name}"))?;
        program(&self.ebpf, name)
    }

    /// Returns the number of packets with this verdict reason.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn packets(&self, reason: Reason) -> Result<u64> {
        Ok(total(&self.verdicts.get(&(reason as u32), 0)?).packets)
    }

    /// Replaces the content of the tables with `state`.
    ///
    /// # Errors
    /// A map rejects an entry.
    pub fn install<A: HasMaps>(&mut self, state: &TableState<A>) -> Result<()> {
        self.maps.install(state)
    }

    /// Processes `packet`, which must be 14 to [`FRAME_MAX`] bytes long. The tables keep the
    /// changes.
    ///
    /// # Errors
    /// The program returns an unknown action, or does not count exactly one verdict.
    pub fn run<A: HasMaps>(&mut self, hook: Hook, packet: &[u8]) -> Result<Outcome<A>> {
        let observed = match hook {
            Hook::Ingress => self.run_ingress(packet)?,
            Hook::Egress => self.run_egress(packet)?,
        };
        Ok(Outcome {
            observed,
            connections: self.connections()?,
        })
    }

    /// Processes an outgoing packet of this host.
    ///
    /// # Errors
    /// Same as [`Self::run`].
    pub fn run_egress(&mut self, packet: &[u8]) -> Result<ObservedPacket> {
        let program: &SchedClassifier = self.loaded("lb_egress")?;
        let (action, frame) = test_run(program, packet)?;
        let changed = self.changed_verdicts()?;
        let reason = match changed[..] {
            [] => Reason::NotOurs,
            _ => single_reason(&changed, packet.len())?,
        };
        run::result_at_tc(action, frame, reason)
    }

    /// Processes an incoming packet.
    ///
    /// # Errors
    /// Same as [`Self::run`].
    pub fn run_ingress(&mut self, packet: &[u8]) -> Result<ObservedPacket> {
        let (action, frame) = self.run_ingress_program(packet)?;
        let reason = self.reason(packet.len())?;
        self.observed(action, frame, reason)
    }

    /// Processes an incoming packet in a buffer without room for another header in front of the
    /// packet.
    ///
    /// # Errors
    /// Same as [`Self::run`].
    pub fn run_without_headroom(&mut self, packet: &[u8]) -> Result<ObservedPacket> {
        let data = [&vec![0; METADATA][..], packet].concat();
        let mut frame = vec![0; data.len()];
        // `struct xdp_md`: start and end of the packet, then four words of 0.
        let mut context = [0; 24];
        context[..4].copy_from_slice(&(METADATA as u32).to_ne_bytes());
        context[4..8].copy_from_slice(&(data.len() as u32).to_ne_bytes());
        let result = self.program()?.test_run(TestRunOptions {
            data_in: Some(&data),
            data_out: Some(&mut frame),
            ctx_in: Some(&context),
            ..TestRunOptions::new()
        })?;
        let reason = self.reason(packet.len())?;
        run::result_at_xdp(result.return_value, frame.split_off(METADATA), reason)
    }

    fn run_ingress_program(&mut self, packet: &[u8]) -> Result<(u32, Vec<u8>)> {
        match self.ingress_hook {
            IngressHook::Xdp => test_run(self.program()?, packet),
            IngressHook::Tc => test_run(self.tc_program()?, packet),
        }
    }

    fn observed(&self, action: u32, frame: Vec<u8>, reason: Reason) -> Result<ObservedPacket> {
        match self.ingress_hook {
            IngressHook::Xdp => run::result_at_xdp(action, frame, reason),
            IngressHook::Tc => run::result_at_tc(action, frame, reason),
        }
    }

    /// Same as [`Self::run_ingress`], for a known verdict reason. It takes a tenth of the time,
    /// because it reads only the counter of that reason.
    ///
    /// # Errors
    /// Same as [`Self::run`], or the verdict has another reason.
    pub fn run_expecting(&mut self, packet: &[u8], expected: Reason) -> Result<ObservedPacket> {
        let (action, frame) = self.run_ingress_program(packet)?;
        let number = expected as u32;
        let after = total(&self.verdicts.get(&number, 0)?);
        let before = &mut self.last_verdicts[expected as usize];
        let was_counted = after.packets == before.packets + 1;
        *before = after;
        if !was_counted {
            let reason = self.reason(packet.len());
            bail!("verdict {reason:?}, expected {expected:?}");
        }
        self.observed(action, frame, expected)
    }

    /// Returns the connections in the tables.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn connections<A: HasMaps>(&mut self) -> Result<Connections<A>> {
        self.maps.connections()
    }

    /// Returns when the last packet of the flow with this key arrived.
    ///
    /// # Errors
    /// The flow does not exist.
    pub fn last_seen<A: HasMaps>(&mut self, key: &FlowKey<A>) -> Result<Tick> {
        A::maps(&mut self.maps).last_seen(key)
    }

    /// Returns the number of packets of `service` with this verdict reason.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn service_packets(&self, service: ServiceId, reason: Reason) -> Result<u64> {
        let index = service_verdict_index(service, reason);
        Ok(self.service_verdicts.get(&index, 0)?.iter().sum())
    }

    /// Returns the counters of `target` for each CPU.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn target_counters(&self, target: TargetId) -> Result<Vec<TargetCounters>> {
        Ok(self.target_counters.get(&target.0, 0)?.to_vec())
    }

    /// Returns the number of RST packets that `target` sent on connections that it had accepted.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn target_resets(&self, target: TargetId) -> Result<u64> {
        Ok(self.target_resets.get(&target.0, 0)?.iter().sum())
    }

    /// Returns the packets and bytes of `target` in one direction.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn target_traffic(&self, target: TargetId, direction: Direction) -> Result<Traffic> {
        let index = target_traffic_index(target, direction);
        Ok(total(&self.target_traffic.get(&index, 0)?))
    }

    /// Returns the events since the last call.
    pub fn events(&mut self) -> Vec<Event> {
        let mut events = Vec::new();
        while let Some(bytes) = self.events.next() {
            events.extend(read_from::<Event>(&bytes));
        }
        events
    }

    /// Selects the connections that are logged.
    ///
    /// # Errors
    /// The map cannot be changed.
    pub fn set_logged(&mut self, logged: LogSampling) -> Result<()> {
        self.maps.set_logged(logged)
    }

    /// Returns the entries for the connection log since the last call.
    pub fn ended(&mut self) -> Vec<EndedConnection> {
        let mut ended = Vec::new();
        while let Some(bytes) = self.ended.next() {
            ended.extend(read_from::<EndedConnection>(&bytes));
        }
        ended
    }

    /// Returns the numbers of sent and lost log entries.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn log_counts(&self) -> Result<LogCounters> {
        let cpus = self.log_counters.get(&0, 0)?;
        Ok(cpus
            .iter()
            .fold(LogCounters::default(), |sum, cpu| LogCounters {
                submitted: sum.submitted + cpu.submitted,
                lost: sum.lost + cpu.lost,
            }))
    }

    /// Returns the verdict reason of the last packet, which had `length` bytes.
    fn reason(&mut self, length: usize) -> Result<Reason> {
        single_reason(&self.changed_verdicts()?, length)
    }

    /// Returns the verdicts that were counted since the last call: reason, packets and bytes.
    fn changed_verdicts(&mut self) -> Result<Vec<(Reason, u64, u64)>> {
        let before = std::mem::take(&mut self.last_verdicts);
        self.last_verdicts = self.read_verdicts()?;
        let before_and_after = Reason::ALL.iter().zip(before).zip(&self.last_verdicts);
        Ok(before_and_after
            .map(|((reason, before), after)| {
                let bytes = after.bytes - before.bytes;
                (*reason, after.packets - before.packets, bytes)
            })
            .filter(|(_, packets, bytes)| *packets > 0 || *bytes > 0)
            .collect())
    }

    fn read_verdicts(&self) -> Result<Vec<Traffic>> {
        (0..Reason::COUNT as u32)
            .map(|number| Ok(total(&self.verdicts.get(&number, 0)?)))
            .collect()
    }
}

/// The loaded programs. They can run on several CPUs at once.
#[derive(Clone, Copy, Debug)]
pub struct Programs<'a> {
    lb: &'a Xdp,
    reaper: &'a Xdp,
}

impl Programs<'_> {
    /// Processes `packet`. Returns the frame that is sent, or `None` if there is none.
    ///
    /// # Errors
    /// The kernel cannot run the program.
    pub fn send(&self, packet: &[u8]) -> Result<Option<Vec<u8>>> {
        let (action, frame) = test_run(self.lb, packet)?;
        Ok((action == run::XDP_TX).then_some(frame))
    }

    /// Runs the reaper for these connections, at most
    /// [`lb_common::tables::reap_list::CANDIDATES_MAX`]. The reaper removes the connections that
    /// have expired. Returns their number.
    ///
    /// # Errors
    /// The kernel cannot run the program.
    pub fn reap(&self, candidates: &[Candidate<Ipv4>]) -> Result<u32> {
        let list: Vec<u8> = candidates.iter().flat_map(bytes_of).copied().collect();
        Ok(test_run(self.reaper, &list)?.0)
    }
}

/// Returns the reason of the only counted packet. Returns an error if the counts do not match a
/// single packet of `length` bytes.
fn single_reason(counted: &[(Reason, u64, u64)], length: usize) -> Result<Reason> {
    match *counted {
        [(reason, 1, bytes)] if bytes as usize + super::frame::ETH == length => Ok(reason),
        _ => bail!("a frame of {length} bytes was counted as {counted:?}"),
    }
}

/// Returns the sum over all CPUs.
fn total(per_cpu: &[Traffic]) -> Traffic {
    per_cpu.iter().fold(Traffic::default(), |sum, cpu| Traffic {
        packets: sum.packets + cpu.packets,
        bytes: sum.bytes + cpu.bytes,
    })
}

fn program<'a, P>(ebpf: &'a Ebpf, name: &str) -> Result<&'a P>
where
    &'a P: TryFrom<&'a Program, Error = ProgramError>,
{
    let program = ebpf.program(name);
    let program = program.with_context(|| format!("no program `{name}`"))?;
    Ok(program.try_into()?)
}
