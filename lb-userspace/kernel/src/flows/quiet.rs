//! Closes quiet connections of the kernel program with a FIN to each end (docs/design/0056).
//!
//! If an end does not confirm, the sweep repeats the attempt, as for any connection that is reset
//! individually. The sweep also removes the connection.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, mem, thread};

use lb_common::tables::flow::{Direction, Flow, FlowKey, Progress};
use lb_common::tables::pending_header::PendingHeader;
use lb_common::tables::replication::{ReplicaMark, reported_progress};
use lb_common::tables::target::{Generation, Target};
use lb_common::wire::addr::{Ipv4, Ipv6};
use lb_engine::durations::SHORT_SILENCE;
use lb_engine::sessions::{FlowSample, FlowWatch, Silence};
use lb_host::network::frame_socket::FrameSocket;

use super::closed::ClosedFlows;
use super::known_peers::KnownPeers;
use super::outbox::{Outbox, Sender};
use super::probes::add_fins;
use super::table::{FamilyFlows, FlowMaps, Generations};
use crate::clock;
use crate::quiet::QuietOrders;
use crate::tables::{Family, socket_address};

/// How long connections are held. A run of the kernel program takes about a microsecond, so each run
/// that has seen the old generation has stored its packet after this time.
const HOLD_TIME: Duration = Duration::from_millis(1);

/// Maximum number of connections that are held together. It keeps the hold short.
const BATCH: usize = 256;

/// The connections in FLOWS that wait for a quiet moment.
pub struct QuietFlows {
    table: FlowMaps,
    sender: Sender,
    peers: Arc<KnownPeers>,
    closed: Arc<ClosedFlows>,
    v4: Watches<Ipv4>,
    v6: Watches<Ipv6>,
}

impl QuietFlows {
    /// Returns an empty set of connections.
    ///
    /// # Errors
    /// A socket cannot be opened.
    pub fn new(
        table: FlowMaps,
        peers: Arc<KnownPeers>,
        closed: Arc<ClosedFlows>,
    ) -> io::Result<Self> {
        Ok(Self {
            table,
            sender: Sender::new(FrameSocket::open()?)?,
            peers,
            closed,
            v4: Watches(HashMap::new()),
            v6: Watches(HashMap::new()),
        })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.v4.0.is_empty() && self.v6.0.is_empty()
    }

    /// Finds the connections of the targets in `orders`.
    pub(crate) fn search(&mut self, orders: &QuietOrders) -> io::Result<()> {
        let mut generations = Generations::of(&self.table.generations);
        self.v4.search(&self.table.v4, orders, &mut generations)?;
        self.v6.search(&self.table.v6, orders, &mut generations)
    }

    /// Takes a sample of each connection, and closes the quiet ones.
    pub(crate) fn close_quiet(&mut self, orders: &QuietOrders) {
        let table = &self.table;
        let output = (&self.sender, &*self.peers);
        let v4 = self.v4.close_quiet((table, &table.v4), orders, output);
        let v6 = self.v6.close_quiet((table, &table.v6), orders, output);
        self.closed.add(v4, v6);
    }
}

/// The connections of one family, by the keys of their forward flows.
struct Watches<A>(HashMap<FlowKey<A>, Watch<A>>);

struct Watch<A> {
    /// The forward flow at the time of the search.
    flow: Flow<A>,
    target: Target<A>,
    rule: FlowWatch,
}

impl<A: Family> Watch<A> {
    /// Returns the client, and the source that the server sees.
    fn addresses(&self, key: &FlowKey<A>) -> [SocketAddr; 2] {
        let keys = [*key, self.flow.rewritten_key(key, &self.target)];
        keys.map(|key| socket_address(key.source, key.source_port))
    }

    /// Returns the state of the connection, or `None` if this balancer cannot close it, or if its
    /// flows have another `generation`.
    fn sample(
        &self,
        flows: &FamilyFlows<A>,
        key: &FlowKey<A>,
        generation: Generation,
    ) -> Option<FlowSample> {
        let reply_key = self.flow.pair_key(key, &self.target);
        let (forward, reply) = (flows.flow(key).ok()??, flows.flow(&reply_key).ok()??);
        let is_closable = forward.target() == self.flow.target()
            && (forward.generation, reply.generation) == (generation, generation)
            && forward.is_paired_with(key, &self.target, &reply)
            && is_open_here(&forward);
        let silence_ms = reply.last_seen.milliseconds_before(clock::now());
        is_closable.then_some(FlowSample {
            client_spoke_last: forward.spoke_last(),
            server_spoke_last: reply.spoke_last(),
            client_expects: flows.acknowledgment(key)?,
            server_expects: flows.acknowledgment(&reply_key)?,
            server_silence: Duration::from_millis(silence_ms),
        })
    }
}

/// Returns true if this balancer forwards the connection, and no end has begun to close it.
fn is_open_here<A: Family>(forward: &Flow<A>) -> bool {
    reported_progress(forward.progress()) == Progress(0)
        && ReplicaMark::of(forward).is_none()
        && PendingHeader::of_flow(forward).is_none()
}

/// Returns true if another balancer forwards the connection, and no end has begun to close it.
fn is_open_elsewhere<A: Family>(forward: &Flow<A>) -> bool {
    reported_progress(forward.progress()) == Progress(0) && ReplicaMark::of(forward).is_some()
}

impl<A: Family> Watches<A> {
    fn search(
        &mut self,
        flows: &FamilyFlows<A>,
        orders: &QuietOrders,
        generations: &mut Generations<'_>,
    ) -> io::Result<()> {
        let previous = mem::take(&mut self.0);
        let (mut walk, mut targets) = (flows.walk(), flows.targets());
        while !orders.is_empty()
            && let Some(entries) = walk.next_slice()?
        {
            for &(key, flow) in entries {
                if flow.direction() == Direction::Reply
                    || !orders.contains_key(&flow.target())
                    || !(is_open_here(&flow) || is_open_elsewhere(&flow))
                    || generations.is_stale(&flow)?
                {
                    continue;
                }
                let target = *targets.get(flow.target())?;
                // A FIN needs the acknowledgment numbers of both ends.
                if flow.sees_all_replies(&target) {
                    let known = previous.get(&key);
                    let known = known.filter(|known| known.flow.is_same_connection(&flow));
                    let rule = known.map(|known| known.rule).unwrap_or_default();
                    self.0.insert(key, Watch { flow, target, rule });
                }
            }
        }
        Ok(())
    }

    /// Returns the keys of the connections that it has closed.
    fn close_quiet(
        &mut self,
        (table, flows): (&FlowMaps, &FamilyFlows<A>),
        orders: &QuietOrders,
        (sender, peers): (&Sender, &KnownPeers),
    ) -> Vec<FlowKey<A>> {
        let (mut quiet, mut in_use, mut closed) = (Vec::new(), Vec::new(), Vec::new());
        self.0.retain(|key, watch| {
            let order = orders.get(&watch.flow.target());
            let Some(order) = order.filter(|order| order.remaining() > 0) else {
                return false;
            };
            let Some(sample) = watch.sample(flows, key, watch.flow.generation) else {
                let is_replica = matches!(flows.flow(key), Ok(Some(it)) if is_open_elsewhere(&it));
                if is_replica {
                    order.count_replica(watch.addresses(key));
                }
                return is_replica;
            };
            let silence = watch.rule.update(Instant::now(), sample);
            match order.permits(watch.addresses(key), silence) {
                true if silence == Some(Silence::IN_USE) => in_use.push((*key, order)),
                true => quiet.push((*key, order)),
                false if silence.is_none() && order.interrupts_waiting(watch.addresses(key)) => {
                    in_use.push((*key, order));
                }
                false => {}
            }
            true
        });
        // The server's word on connections in use is soon out of date, so they come first.
        let in_use = (!in_use.is_empty()).then_some((&in_use[..], true));
        let quiet = quiet.chunks(BATCH).map(|batch| (batch, false));
        for (batch, is_in_use) in in_use.into_iter().chain(quiet) {
            let mut generations = Generations::of(&table.generations);
            let mut held = Vec::new();
            for (key, order) in batch {
                let Watch { flow, target, .. } = &self.0[key];
                // The packets of a stale connection must be answered with a RST without delay.
                if order.remaining() > 0 && generations.is_stale(flow).is_ok_and(|is| !is) {
                    flows.replace_generation(&[*key], flow.generation, Generation::HELD);
                    held.push(([*key, flow.pair_key(key, target)], order));
                }
            }
            if is_in_use {
                // No further request passes. The last answer still reaches the client, whose ACK then
                // gives the number for the FIN.
                thread::sleep(SHORT_SILENCE * 3 / 2);
            }
            for ([key, reply_key], _) in &held {
                let generation = self.0[key].flow.generation;
                flows.replace_generation(&[*reply_key], generation, Generation::HELD);
            }
            // A CPU may have read the old generation, and not have stored its packet yet. Without
            // this pause, that request would reach the server, and its client would get a FIN.
            thread::sleep(HOLD_TIME);
            for (keys @ [key, _], order) in &held {
                let Some(watch) = self.0.get_mut(key) else {
                    continue;
                };
                let sample = watch.sample(flows, key, Generation::HELD);
                let is_quiet = sample.is_some_and(|sample| {
                    if is_in_use {
                        return sample.server_spoke_last && sample.server_silence >= SHORT_SILENCE;
                    }
                    let silence = watch.rule.update(Instant::now(), sample);
                    silence != Some(Silence::IN_USE) && order.permits(watch.addresses(key), silence)
                });
                if is_quiet && order.take_one() {
                    closed.push(*key);
                    flows.mark_closed_quietly(keys);
                    // From now on, a request fails, so the FINs must not wait for the other connections.
                    let mut outbox = Outbox::default();
                    // If this fails, the next sweep sends the FINs.
                    let _ = add_fins(flows, (key, &watch.flow), &watch.target, peers, &mut outbox);
                    sender.send(&outbox);
                } else {
                    flows.replace_generation(keys, Generation::HELD, watch.flow.generation);
                }
            }
        }
        closed
    }
}
