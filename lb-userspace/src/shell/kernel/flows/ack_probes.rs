//! Resets stale connections: sends an ACK with an invalid sequence number to both ends. Each end
//! has to answer, and the kernel program answers with a RST that has the right sequence number. So
//! even a client that only waits for a reply notices at once that the leader is gone.
//!
//! An end that was reset answers the next ACK with a RST. The kernel program stores this in the
//! forward flow, so the end gets no further ACK.
//!
//! A client also gets one ACK with an invalid number if its SYN was not answered: Linux then
//! repeats the SYN at once, instead of after a second, and the connection is opened on another
//! server.

use std::collections::BTreeMap;
use std::io;

use lb_common::packet::emit::ack_probe;
use lb_common::tables::flow::{Direction, Flow, FlowKey, HalfOpenFlow, Progress};
use lb_common::tables::layout::bytes_of;
use lb_common::tables::reap_list::Candidate;
use lb_common::tables::target::{Hop, Mode, Target, TargetId};
use lb_common::wire::addr::{Ipv4, Ipv6};
use lb_common::wire::eth::EthernetHeader;
use lb_common::wire::frame::Headers;
use lb_common::wire::network::NetworkHeader as _;

use super::cpu_meter::CpuMeter;
use super::table::{FamilyFlows, FlowMaps, FlowWalk, Generations, TargetCache};
use crate::shell::kernel::clock;
use crate::shell::kernel::tables::Family;
use crate::shell::network::frame_socket::Frame;

/// Distance between the sequence numbers of two consecutive attempts. If one attempt's number
/// happens to be inside the receive window, the next attempt's number is outside of it.
const SEQUENCE_STRIDE: u32 = 0x5555_5555;

/// Number of buckets that a pass reads in one step. A step is short, because a more urgent pass has
/// to wait for its end.
const BUCKETS_PER_STEP: u32 = 512;

/// What a pass does with the stale connections of a target.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Task {
    /// Send ACKs to the ends that have not confirmed the reset.
    Probe {
        /// The number of the attempt.
        attempt: usize,
    },
    /// Remove the connections, because all attempts were made.
    Remove,
}

/// The only attempt in which clients with an unanswered SYN get an ACK.
const FIRST_ATTEMPT: Task = Task::Probe { attempt: 0 };

/// A pass through the connection table.
pub(super) struct ResetPass<'a> {
    generations: Generations<'a>,
    v4: FamilyPass<'a, Ipv4>,
    v6: FamilyPass<'a, Ipv6>,
}

struct FamilyPass<'a, A: Family> {
    flows: &'a FamilyFlows<A>,
    targets: TargetCache<'a, Target<A>>,
    half_open_walk: FlowWalk<'a, A, HalfOpenFlow<A>>,
    walk: FlowWalk<'a, A, Flow<A>>,
}

impl<'a> ResetPass<'a> {
    pub(super) fn new(table: &'a FlowMaps) -> Self {
        Self {
            generations: Generations::of(&table.generations),
            v4: FamilyPass::new(&table.v4),
            v6: FamilyPass::new(&table.v6),
        }
    }

    /// Processes the next part of the table. Returns the ACKs to send, or `None` at the end.
    pub(super) fn step(
        &mut self,
        tasks: &BTreeMap<TargetId, Task>,
    ) -> io::Result<Option<Vec<Frame>>> {
        let Self {
            generations,
            v4,
            v6,
        } = self;
        if tasks.values().any(|task| *task == FIRST_ATTEMPT) {
            if let Some(frames) = v4.step_half_open(tasks, generations)? {
                return Ok(Some(frames));
            }
            if let Some(frames) = v6.step_half_open(tasks, generations)? {
                return Ok(Some(frames));
            }
        }
        match v4.step(tasks, generations)? {
            Some(frames) => Ok(Some(frames)),
            None => v6.step(tasks, generations),
        }
    }
}

impl<'a, A: Family> FamilyPass<'a, A> {
    fn new(flows: &'a FamilyFlows<A>) -> Self {
        Self {
            flows,
            targets: flows.targets(),
            half_open_walk: flows.walk_half_open(),
            walk: flows.walk_in_slices(BUCKETS_PER_STEP),
        }
    }

    /// Processes the next part of the half-open table. Returns the ACKs for clients that are still
    /// waiting for an answer to their SYN, or `None` at the end.
    fn step_half_open(
        &mut self,
        tasks: &BTreeMap<TargetId, Task>,
        generations: &mut Generations<'_>,
    ) -> io::Result<Option<Vec<Frame>>> {
        let Some(entries) = self.half_open_walk.next_slice()? else {
            return Ok(None);
        };
        let mut frames = Vec::new();
        for (key, HalfOpenFlow { flow, .. }) in entries {
            if tasks.get(&flow.target()) != Some(&FIRST_ATTEMPT)
                || flow.direction() == Direction::Reply
                || !generations.is_stale(flow)?
            {
                continue;
            }
            let target = self.targets.get(flow.target())?;
            if let Some(reply) = self.flows.half_open(&flow.pair_key(key, target))
                && !reply.progress.contains(Progress::ANSWERED)
            {
                let segment = ack_probe(&key.reversed(), SEQUENCE_STRIDE);
                frames.push(frame::<A>(reply.flow.hop, &segment));
            }
        }
        Ok(Some(frames))
    }

    fn step(
        &mut self,
        tasks: &BTreeMap<TargetId, Task>,
        generations: &mut Generations<'_>,
    ) -> io::Result<Option<Vec<Frame>>> {
        let Some(entries) = self.walk.next_slice()? else {
            return Ok(None);
        };
        let mut frames = Vec::new();
        let mut to_remove = Vec::new();
        for (key, flow) in entries {
            let Some(&task) = tasks.get(&flow.target()) else {
                continue;
            };
            if flow.direction() == Direction::Reply
                || flow.generation.resets_single_connection()
                || !generations.is_stale(flow)?
            {
                continue;
            }
            let target = self.targets.get(flow.target())?;
            match task {
                Task::Probe { attempt } if !is_reset(flow.progress(), target.mode()) => {
                    add_probes(self.flows, (key, flow), target, attempt, &mut frames)?;
                }
                Task::Probe { .. } | Task::Remove => to_remove.push(Candidate {
                    key: *key,
                    idle_since: clock::now(),
                }),
            }
        }
        self.flows.remove_idle(&to_remove, &mut CpuMeter::start())?;
        Ok(Some(frames))
    }
}

/// Returns true if all ends that are sent an ACK have confirmed the reset.
pub(super) const fn is_reset(progress: Progress, mode: Mode) -> bool {
    progress.contains(Progress::CLIENT_GONE)
        && (!matches!(mode, Mode::Nat) || progress.contains(Progress::SERVER_GONE))
}

/// Returns the ACKs for connections that have expired. `keys` contains the keys of their forward
/// flows.
pub(super) fn probes_for<A: Family>(
    flows: &FamilyFlows<A>,
    keys: &[FlowKey<A>],
    attempt: usize,
) -> io::Result<Vec<Frame>> {
    let mut frames = Vec::new();
    let mut targets = flows.targets();
    for key in keys {
        if let Some(flow) = flows.flow(key)?
            && flow.generation.resets_single_connection()
        {
            let target = targets.get(flow.target())?;
            add_probes(flows, (key, &flow), target, attempt, &mut frames)?;
        }
    }
    Ok(frames)
}

/// Adds an ACK for each end that may still have the connection.
///
/// Adds no ACKs if the connection has no reply flow, as in the modes `dsr` and `ipip`. In these
/// modes, the next hop to the client is unknown, and the server answers the client directly, not
/// through the balancer.
pub(super) fn add_probes<A: Family>(
    flows: &FamilyFlows<A>,
    (key, flow): (&FlowKey<A>, &Flow<A>),
    target: &Target<A>,
    attempt: usize,
    frames: &mut Vec<Frame>,
) -> io::Result<()> {
    let progress = flow.progress();
    if progress.is_closed() {
        return Ok(());
    }
    let Some(reply) = flows.flow(&flow.pair_key(key, target))? else {
        return Ok(());
    };
    let sequence = SEQUENCE_STRIDE.wrapping_mul(attempt as u32 + 1);
    if !progress.contains(Progress::CLIENT_GONE) {
        let segment = ack_probe(&key.reversed(), sequence);
        frames.push(frame::<A>(reply.hop, &segment));
    }
    if target.mode() == Mode::Nat && !progress.contains(Progress::SERVER_GONE) {
        let to_server = flow.rewritten_key(key, target);
        frames.push(frame::<A>(target.hop, &ack_probe(&to_server, sequence)));
    }
    Ok(())
}

/// Returns the frame that sends a segment without data to this hop.
fn frame<A: Family>(hop: Hop, segment: &Headers<A::Header>) -> Frame {
    let eth = EthernetHeader::new(hop, A::Header::ETHER_TYPE);
    Frame {
        ifindex: hop.ifindex,
        bytes: [bytes_of(&eth), bytes_of(segment)].concat(),
    }
}
