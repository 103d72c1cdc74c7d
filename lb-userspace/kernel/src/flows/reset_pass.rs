//! One pass through the connection tables, which finds the stale connections of some targets. It
//! makes an attempt to reset each of them (`probes`), and removes those that need no further attempt.
//!
//! If the SYN of a connection was not answered, the queue is asked to send it to another server.

use std::collections::BTreeMap;
use std::io;

use lb_common::tables::flow::{Direction, Flow, FlowKey, HalfOpenFlow, Progress};
use lb_common::tables::reap_list::Candidate;
use lb_common::tables::target::{Target, TargetId};
use lb_common::wire::addr::{Ipv4, Ipv6};

use super::SWEEP_INTERVAL;
use super::cpu_meter::CpuMeter;
use super::known_peers::KnownPeers;
use super::outbox::Outbox;
use super::probes::{add_challenge, add_resets, is_confirmed};
use super::table::{FamilyFlows, FlowMaps, FlowWalk, Generations, TargetCache};
use super::unconfirmed::UnconfirmedCounter;
use crate::clock;
use crate::queue::Retries;
use crate::tables::Family;

/// Number of buckets that a pass reads in one step. A step is short, because a more urgent pass has
/// to wait for its end.
const BUCKETS_PER_STEP: u32 = 512;

/// What a pass does with the stale connections of a target.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Task {
    /// Reset the ends that have not confirmed the reset.
    Probe {
        /// The number of the attempt.
        attempt: usize,
    },
    /// Like [`Self::Remove`], but probe the clients that have not confirmed the reset. Their
    /// answers may have gone to a balancer that has failed.
    AwaitTakeover,
    /// Remove the connections, because all attempts were made.
    Remove,
}

/// The only attempt in which unanswered SYNs are retried.
const FIRST_ATTEMPT: Task = Task::Probe { attempt: 0 };

/// A pass through the connection table.
pub(super) struct ResetPass<'a> {
    generations: Generations<'a>,
    retries: &'a Retries,
    v4: FamilyPass<'a, Ipv4>,
    v6: FamilyPass<'a, Ipv6>,
}

struct FamilyPass<'a, A: Family> {
    flows: &'a FamilyFlows<A>,
    targets: TargetCache<'a, Target<A>>,
    half_open_walk: FlowWalk<'a, A, HalfOpenFlow<A>>,
    walk: FlowWalk<'a, A, Flow<A>>,
    peers: &'a KnownPeers,
    unconfirmed: &'a UnconfirmedCounter,
}

impl<'a> ResetPass<'a> {
    pub(super) fn new(
        table: &'a FlowMaps,
        peers: &'a KnownPeers,
        unconfirmed: &'a UnconfirmedCounter,
        retries: &'a Retries,
    ) -> Self {
        Self {
            retries,
            generations: Generations::of(&table.generations),
            v4: FamilyPass::new(&table.v4, peers, unconfirmed),
            v6: FamilyPass::new(&table.v6, peers, unconfirmed),
        }
    }

    /// Processes the next part of the table. Returns the segments to send, or `None` at the end.
    pub(super) fn step(&mut self, tasks: &BTreeMap<TargetId, Task>) -> io::Result<Option<Outbox>> {
        let Self {
            generations,
            retries,
            v4,
            v6,
        } = self;
        if tasks.values().any(|task| *task == FIRST_ATTEMPT)
            && (v4.step_half_open(tasks, generations, retries)?
                || v6.step_half_open(tasks, generations, retries)?)
        {
            return Ok(Some(Outbox::default()));
        }
        match v4.step(tasks, generations)? {
            Some(outbox) => Ok(Some(outbox)),
            None => v6.step(tasks, generations),
        }
    }
}

impl<'a, A: Family> FamilyPass<'a, A> {
    fn new(
        flows: &'a FamilyFlows<A>,
        peers: &'a KnownPeers,
        unconfirmed: &'a UnconfirmedCounter,
    ) -> Self {
        Self {
            flows,
            targets: flows.targets(),
            half_open_walk: flows.walk_half_open(),
            walk: flows.walk_in_slices(BUCKETS_PER_STEP),
            peers,
            unconfirmed,
        }
    }

    /// Processes the next part of the half-open table. Returns false at the end.
    fn step_half_open(
        &mut self,
        tasks: &BTreeMap<TargetId, Task>,
        generations: &mut Generations<'_>,
        retries: &Retries,
    ) -> io::Result<bool> {
        let Some(entries) = self.half_open_walk.next_slice()? else {
            return Ok(false);
        };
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
                retries.request(key);
            }
        }
        Ok(true)
    }

    fn step(
        &mut self,
        tasks: &BTreeMap<TargetId, Task>,
        generations: &mut Generations<'_>,
    ) -> io::Result<Option<Outbox>> {
        let Some(entries) = self.walk.next_slice()? else {
            return Ok(None);
        };
        let mut outbox = Outbox::default();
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
            let connection = (key, flow);
            match task {
                Task::Probe { attempt } if !is_confirmed(flow, target) => {
                    add_resets(
                        self.flows,
                        connection,
                        target,
                        (attempt, self.peers),
                        &mut outbox,
                    )?;
                    continue;
                }
                Task::AwaitTakeover
                    if !flow.progress().is_closed()
                        && !flow.progress().contains(Progress::CLIENT_GONE) =>
                {
                    add_challenge(self.flows, connection, target, (0, self.peers), &mut outbox)?;
                    continue;
                }
                Task::Probe { .. } | Task::AwaitTakeover | Task::Remove => {}
            }
            self.unconfirmed.count(flow, target);
            to_remove.push(Candidate {
                key: *key,
                idle_since: clock::now(),
            });
        }
        self.flows.remove_idle(&to_remove, &mut CpuMeter::start())?;
        Ok(Some(outbox))
    }
}

/// Adds the segments for connections that were reset one by one, and a challenge for each connection
/// that may have ended. `keys` contains the keys of their forward flows.
pub(super) fn add_single_resets<A: Family>(
    flows: &FamilyFlows<A>,
    keys: &[FlowKey<A>],
    peers: &KnownPeers,
    outbox: &mut Outbox,
) -> io::Result<()> {
    let mut targets = flows.targets();
    let now = clock::now();
    for key in keys {
        let Some(flow) = flows.flow(key)? else {
            continue;
        };
        let target = targets.get(flow.target())?;
        if flow.generation.resets_single_connection() {
            // Each sweep causes one attempt. The flow stores the time at which it became stale.
            let age = u128::from(flow.last_seen.milliseconds_before(now));
            let number = (age / SWEEP_INTERVAL.as_millis()) as usize;
            add_resets(flows, (key, &flow), target, (number, peers), outbox)?;
        } else if flows.take_doubt(key) {
            add_challenge(flows, (key, &flow), target, (0, peers), outbox)?;
        }
    }
    Ok(())
}
