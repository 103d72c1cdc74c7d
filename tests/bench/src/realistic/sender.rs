//! Sends packets to a program of `lb` from one core. The loop runs in the kernel: with a system call
//! for each packet, two cores would rarely be in the program at the same time.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{hint, thread};

use anyhow::{Context as _, Result};
use aya::Ebpf;
use aya::maps::{Array, MapData, ProgramArray};
use aya::programs::{TestRun as _, TestRunOptions, Xdp, XdpMode};
use lb_common::wire::addr::Ipv4;
use lb_lab::lab::{Namespace, address, join_result};
use nix::time::ClockId;
use rustix::thread::{CpuSet, sched_setaffinity};

use super::program::{FIRST_CLIENT, Program, server, source};
use crate::datapath::{self, ROUND_WORDS};
use crate::packets::maps::take_map;
use crate::packets::table_state::FROM_SERVER;
use crate::peers::PORT;
use crate::workload::{CONNECTION, ConnectionPacket, Order};

const HARNESS: &str = "bench_cycle_v4";

/// A copy of the harness, so that senders share no memory.
pub struct Sender {
    core: CpuSet,
    harness: Ebpf,
    measured: ProgramArray<MapData>,
    round: Array<MapData, [u64; ROUND_WORDS]>,
    connection: Array<MapData, [u64; 4]>,
}

/// What a sender sends: all `packets` from one port, and then from the next one.
pub struct Batch<'a> {
    pub program: &'a Program,
    pub packets: &'a [ConnectionPacket],
    /// The client's ports. They must be in `snat.ports`, so that the server sees the same ports.
    pub ports: Range<u16>,
    /// How often the sender goes through the ports.
    pub passes: u32,
}

/// When a sender has sent its batch.
struct Span {
    start: Instant,
    end: Instant,
    cpu_time: Duration,
}

/// The time of batches that were sent together.
pub struct Timing {
    /// From the first start to the last end.
    pub total: Duration,
    /// The longest time for which a sender did not run before its end.
    pub delay: Duration,
}

impl Sender {
    /// Loads the harness. It drops the loopback traffic of `idle_host`: see
    /// [`keep_in_dispatcher`](datapath::DataPath::keep_in_dispatcher).
    pub fn load(core: CpuSet, idle_host: &Namespace) -> Result<Self> {
        let mut harness = Ebpf::load(lb_object::BENCH).context("cannot load the harness")?;
        datapath::load(&mut harness, HARNESS)?;
        let xdp: &mut Xdp = harness
            .program_mut(HARNESS)
            .context("no harness")?
            .try_into()?;
        idle_host.enter(|| xdp.attach(c"lo", XdpMode::Skb))?;
        Ok(Self {
            core,
            measured: take_map(&mut harness, "MEASURED")?,
            round: take_map(&mut harness, "ROUND")?,
            connection: take_map(&mut harness, "CONNECTION")?,
            harness,
        })
    }

    fn prepare(&mut self, batch: &Batch<'_>) -> Result<()> {
        self.measured.set(0, batch.program.xdp().fd()?, 0)?;
        let [balancer_mac, server_mac] = batch.program.macs();
        let order = Order::Sequence(batch.ports.len().try_into()?);
        for (index, mut packet) in (0..).zip(batch.packets.iter().copied()) {
            let is_reply = packet.leg == FROM_SERVER;
            packet.leg.to = balancer_mac;
            // The harness writes the other end.
            let client = if is_reply {
                packet.leg.from = server_mac;
                packet.leg.source = (server(0).into(), PORT);
                source(0)
            } else {
                packet.leg.destination = (address::VIP.into(), PORT);
                FIRST_CLIENT
            };
            let first = (client, batch.ports.start);
            let round = datapath::round(packet.frame::<Ipv4>(), 0, order, is_reply, first);
            self.round.set(index, &round, 0)?;
        }
        let packets = batch.packets.len() as u64;
        let last_packet = packets - 1;
        Ok(self.connection.set(0, &[packets, 0, last_packet, 0], 0)?)
    }

    /// Sends the prepared batch when `unready` senders have become ready.
    fn send(&self, batch: &Batch<'_>, unready: &AtomicUsize) -> Result<Span> {
        let frame = CONNECTION[0].frame::<Ipv4>();
        let context = batch.program.context_for(&frame);
        let pinned = sched_setaffinity(None, &self.core);
        unready.fetch_sub(1, Ordering::Relaxed);
        // A thread that sleeps would start much later than the other one.
        while unready.load(Ordering::Relaxed) != 0 {
            hint::spin_loop();
        }
        pinned.context("cannot select the CPU")?;
        let xdp: &Xdp = self
            .harness
            .program(HARNESS)
            .context("no harness")?
            .try_into()?;
        let cpu_start = thread_cpu_time()?;
        let start = Instant::now();
        xdp.test_run(TestRunOptions {
            data_in: Some(&frame),
            ctx_in: Some(context.as_flattened()),
            repeat: (batch.packets.len() * batch.ports.len()) as u32 * batch.passes,
            ..TestRunOptions::new()
        })?;
        Ok(Span {
            start,
            end: Instant::now(),
            cpu_time: thread_cpu_time()? - cpu_start,
        })
    }
}

fn thread_cpu_time() -> Result<Duration> {
    Ok(ClockId::CLOCK_THREAD_CPUTIME_ID.now()?.into())
}

/// Sends the batches at the same time, each by the sender with its index.
pub fn send_together(senders: &mut [Sender], batches: &[Batch<'_>]) -> Result<Timing> {
    let mut jobs = Vec::new();
    for (sender, batch) in senders.iter_mut().zip(batches) {
        sender.prepare(batch)?;
        jobs.push((&*sender, batch, batch.program.lab()?.balancer()));
    }
    let unready = &AtomicUsize::new(jobs.len());
    let spans = thread::scope(|scope| {
        let mut threads = Vec::new();
        for (sender, batch, host) in jobs {
            threads.push(scope.spawn(move || host.enter(|| sender.send(batch, unready))));
        }
        let spans = threads.into_iter().map(|thread| join_result(thread.join()));
        spans.collect::<Result<Vec<_>>>()
    })?;
    let start = spans.iter().map(|span| span.start).min();
    let end = spans.iter().map(|span| span.end).max();
    let (start, end) = start.zip(end).context("no batch was sent")?;
    let delays = spans
        .iter()
        .map(|span| (span.end - start).saturating_sub(span.cpu_time));
    Ok(Timing {
        total: end - start,
        delay: delays.max().unwrap_or_default(),
    })
}
