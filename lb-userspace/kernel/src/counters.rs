//! Reads the kernel program's counters, and adds up the values of all CPUs.

use std::io;

use aya::maps::{MapData, MapError, PerCpuArray};
use aya::util::nr_cpus;
use lb_common::tables::counters::{
    TargetCounters, Traffic, service_verdict_index, target_traffic_index,
};
use lb_common::tables::flow::Direction;
use lb_common::tables::layout::Pod;
use lb_common::tables::service::ServiceId;
use lb_common::tables::target::{Load, TargetId};
use lb_common::tables::verdict::Reason;

use crate::bpf_syscall::MapWalk;
use crate::events;
use crate::load::{Current, Datapath, OpenError};

/// Number of entries that one system call reads.
const ENTRIES_PER_CALL: usize = 4096;
/// Number of targets that one system call reads. The call is skipped if none of these targets has
/// ever had a connection. Reading an entry takes 200 ns, and the call itself costs as much as four
/// entries.
const TARGETS_PER_CALL: usize = 64;

/// The maps with the counters.
pub struct Counters {
    verdicts: PerCpuArray<MapData, Traffic>,
    /// Has the counters of services and targets.
    current: Current,
    load: MapData,
}

/// The counters of all services and targets at one time.
#[derive(Clone, Debug, Default)]
pub struct Counts {
    /// The verdicts, by `service_verdict_index`.
    pub services: Vec<u64>,
    /// By `target_traffic_index`.
    pub traffic: Vec<Traffic>,
    /// By target ID.
    pub targets: Vec<TargetCounters>,
    /// The resets from servers, by target ID.
    pub resets: Vec<u64>,
    /// The open connections, by target ID.
    pub open: Vec<u64>,
}

impl Counters {
    /// Opens the counters of `datapath`, with file descriptors of their own.
    ///
    /// # Errors
    /// A map does not exist or has another type.
    pub fn open(datapath: &Datapath) -> Result<Self, OpenError> {
        Ok(Self {
            verdicts: datapath.reopen_typed_map("VERDICTS")?,
            current: datapath.current(),
            load: datapath.reopen_map("LOAD")?,
        })
    }

    /// Returns the number of packets and bytes that got a verdict with this `reason`.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn verdict(&self, reason: Reason) -> Result<Traffic, MapError> {
        let cpus = self.verdicts.get(&u32::from(reason as u8), 0)?;
        Ok(cpus.iter().fold(Traffic::default(), add_traffic))
    }

    /// Returns the number of verdicts that the kernel program reports to the agent as events,
    /// including events that were dropped because there were too many.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn event_count(&self) -> Result<u64, MapError> {
        let is_reported = |reason: &&Reason| reason.urgency().is_some_and(events::is_subscribed);
        let reported = Reason::ALL.iter().filter(is_reported);
        let packets = reported.map(|&reason| Ok(self.verdict(reason)?.packets));
        packets.sum()
    }

    /// Reads each service's counters for these `reasons`, and each target's counters. `service` and
    /// `target` are the highest IDs to read.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn read(
        &self,
        service: ServiceId,
        reasons: &[Reason],
        target: TargetId,
    ) -> io::Result<Counts> {
        let cpus = nr_cpus().map_err(|(_, error)| error)?.get() as usize;
        let maps = self.current.get();
        let targets = read_first(maps.map("TARGET_COUNTERS")?, cpus, target.0 + 1, |cpus| {
            cpus.iter().fold(TargetCounters::default(), add_counters)
        })?;
        let sum = |cpus: &[Traffic]| cpus.iter().fold(Traffic::default(), add_traffic);
        Ok(Counts {
            services: read_services(maps.map("SERVICE_VERDICTS")?, cpus, service, reasons)?,
            traffic: read_used(maps.map("TARGET_TRAFFIC")?, cpus, 2, &targets, sum)?,
            resets: read_used(
                maps.map("TARGET_RESETS")?,
                cpus,
                1,
                &targets,
                |cpus: &[u64]| cpus.iter().sum(),
            )?,
            open: read_used(&self.load, 1, 1, &targets, sum_open)?,
            targets,
        })
    }

    /// Returns how many connections each target has established so far, indexed by target ID.
    /// `target` is the highest ID to read.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn connections(&self, target: TargetId) -> io::Result<Vec<u64>> {
        let cpus = nr_cpus().map_err(|(_, error)| error)?.get() as usize;
        read_first(
            self.current.get().map("TARGET_COUNTERS")?,
            cpus,
            target.0 + 1,
            |cpus: &[TargetCounters]| cpus.iter().map(|counters| counters.established).sum(),
        )
    }

    /// Returns the number of open connections of each target, indexed by target ID. `target` is the
    /// highest ID to read.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn open_connections(&self, target: TargetId) -> io::Result<Vec<u64>> {
        read_first(&self.load, 1, target.0 + 1, sum_open)
    }
}

impl Counts {
    /// Returns the number of open connections of each target, by ID.
    pub fn open_connections(&self) -> &[u64] {
        &self.open
    }

    /// Returns the number of packets of `service` that got a verdict with this `reason`.
    pub fn service(&self, service: ServiceId, reason: Reason) -> u64 {
        count_at(&self.services, service_verdict_index(service, reason))
    }

    /// Returns the packets and bytes to or from `target`.
    pub fn traffic(&self, target: TargetId, direction: Direction) -> Traffic {
        count_at(&self.traffic, target_traffic_index(target, direction))
    }

    /// Returns the number of RST packets that `target` has sent for connections that it had
    /// accepted.
    pub fn resets(&self, target: TargetId) -> u64 {
        count_at(&self.resets, target.0)
    }

    /// Returns the connection counters of `target`.
    pub fn target(&self, target: TargetId) -> TargetCounters {
        count_at(&self.targets, target.0)
    }
}

/// Returns the element at `index`. Adds zeros to `counts` if it is too short.
pub fn at_index<T: Clone + Default>(counts: &mut Vec<T>, index: u32) -> &mut T {
    let index = index as usize;
    counts.resize(counts.len().max(index + 1), T::default());
    &mut counts[index]
}

fn count_at<T: Copy + Default>(counts: &[T], index: u32) -> T {
    counts.get(index as usize).copied().unwrap_or_default()
}

/// Reads SERVICE_VERDICTS for all services up to `last`. The `reasons` must be sorted.
fn read_services(
    map: &MapData,
    cpus: usize,
    last: ServiceId,
    reasons: &[Reason],
) -> io::Result<Vec<u64>> {
    let end = service_verdict_index(ServiceId(last.0 + 1), Reason::ALL[0]);
    let mut sums = vec![0; end as usize];
    for range in reasons.chunk_by(|&reason, &next| reason as u8 + 1 == next as u8) {
        let mut walk = MapWalk::<u32, u64>::per_cpu(map.fd(), range.len(), cpus);
        for service in 0..=last.0 {
            let first = service_verdict_index(ServiceId(service), range[0]);
            read_range(&mut sums, &mut walk, first, |cpus| cpus.iter().sum())?;
        }
    }
    Ok(sums)
}

/// Reads the first `count` entries of an array. `sum` adds up the values of all `cpus`.
fn read_first<V: Pod, S>(
    map: &MapData,
    cpus: usize,
    count: u32,
    sum: impl Fn(&[V]) -> S,
) -> io::Result<Vec<S>> {
    let count = count as usize;
    let mut sums = Vec::with_capacity(count);
    let mut walk = MapWalk::<u32, V>::per_cpu(map.fd(), count.min(ENTRIES_PER_CALL), cpus);
    while sums.len() < count
        && let Some(rows) = walk.next_rows()?
    {
        sums.extend(rows.map(|(_, values)| sum(values)));
    }
    Ok(sums)
}

/// Reads `per_target` entries per target from an array. Skips groups of targets that never had a
/// connection.
fn read_used<V: Pod, S: Clone + Default>(
    map: &MapData,
    cpus: usize,
    per_target: usize,
    targets: &[TargetCounters],
    sum: impl Fn(&[V]) -> S,
) -> io::Result<Vec<S>> {
    let (mut sums, mut first) = (vec![S::default(); per_target * targets.len()], 0);
    let mut walk = MapWalk::<u32, V>::per_cpu(map.fd(), per_target * TARGETS_PER_CALL, cpus);
    for chunk in targets.chunks(TARGETS_PER_CALL) {
        if chunk
            .iter()
            .any(|counters| *counters != TargetCounters::default())
        {
            read_range(&mut sums, &mut walk, first, &sum)?;
        }
        first += (per_target * chunk.len()) as u32;
    }
    Ok(sums)
}

/// Reads a slice of an array, starting at index `first`, and stores the results in `sums`.
fn read_range<V: Pod, S>(
    sums: &mut [S],
    walk: &mut MapWalk<'_, u32, V>,
    first: u32,
    sum: impl Fn(&[V]) -> S,
) -> io::Result<()> {
    walk.skip_to(first);
    for (&index, values) in walk.next_rows()?.into_iter().flatten() {
        if let Some(total) = sums.get_mut(index as usize) {
            *total = sum(values);
        }
    }
    Ok(())
}

fn sum_open(load: &[Load]) -> u64 {
    load.iter().map(|load| u64::from(load.connections)).sum()
}

fn add_traffic(sum: Traffic, added: &Traffic) -> Traffic {
    let Traffic { packets, bytes } = added;
    Traffic {
        packets: sum.packets + packets,
        bytes: sum.bytes + bytes,
    }
}

fn add_counters(sum: TargetCounters, added: &TargetCounters) -> TargetCounters {
    let TargetCounters {
        opened,
        established,
        refused,
        cut_off,
    } = added;
    TargetCounters {
        opened: sum.opened + opened,
        established: sum.established + established,
        refused: sum.refused + refused,
        cut_off: sum.cut_off + cut_off,
    }
}
