//! Removes expired connections from the connection table.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use lb_common::tables::flow::{Direction, Flow, FlowKey, Progress, Tick};
use lb_common::tables::pending_header::PendingHeader;
use lb_common::tables::reap_list::Candidate;
use lb_common::tables::replication::ReplicaMark;
use lb_common::tables::service::ServiceId;
use lb_common::tables::target::{Mode, TargetId};
use lb_common::tables::timeouts::CloseKind;
use lb_common::wire::addr::Address;
use lb_config::{Change, OnIdle, Service, Timeouts};

use super::Sweep;
use super::cpu_meter::CpuMeter;
use super::probes::is_confirmed;
use super::resets::{ExpiredConnections, FlowResets};
use super::shortage::{Shortage, Shortages};
use super::table::{FamilyFlows, FlowMaps, Generations, SLICE};
use crate::clock;
use crate::tables::Family;

/// Maximum number of connections that one sweep removes in each address family. The same limit
/// applies separately to half-open connections, and to connections that are reset again. This
/// limits a sweep to about 0.2 s of CPU time if many connections expire at once.
const MAX_REMOVED: usize = 1 << 17;

/// How long a connection stays after its idle timeout, so that both ends can be sent a RST. Also
/// the timeout of a stale handshake.
const STALE_TIMEOUT: Duration = Duration::from_secs(5);

/// This balancer counts as forwarding if a client has sent a packet within this time. The value is
/// longer than the time between two sweeps.
const FORWARDING_TIME: Duration = Duration::from_secs(2);

/// How long connections may stay without a segment before they are removed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FlowTimeouts {
    /// Timeouts of closed, reset and half-open connections.
    pub closed: Timeouts,
    /// The rules for the open connections of each service.
    pub idle: BTreeMap<ServiceId, IdlePolicy>,
    /// For each draining target, the timeout of a connection that only the server has closed.
    pub after_server_fin: BTreeMap<TargetId, Duration>,
}

/// When the open connections of a service expire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdlePolicy {
    timeout: Duration,
    min_timeout: Duration,
    action: OnIdle,
    pub(super) max_connections: Option<u32>,
    pub(super) client_connections: Option<u32>,
}

impl IdlePolicy {
    /// For a service that was removed before this agent started. Its drain ends the connections.
    const REMOVED: Self = Self {
        timeout: Change::DEADLINE_MAX,
        min_timeout: Change::DEADLINE_MAX,
        action: OnIdle::Reset,
        max_connections: None,
        client_connections: None,
    };

    /// Returns the rules of a service.
    pub const fn of(service: &Service) -> Self {
        Self {
            timeout: service.idle_timeout,
            min_timeout: service.min_idle_timeout,
            action: service.on_idle,
            max_connections: service.max_connections,
            client_connections: service.source.connections,
        }
    }
}

impl FlowTimeouts {
    /// Applies new timeouts. A removed service keeps its idle timeout while its connections drain.
    pub(super) fn update(&mut self, new: Self) {
        self.closed = new.closed;
        self.idle.extend(new.idle);
    }

    fn policy(&self, service: ServiceId) -> &IdlePolicy {
        self.idle.get(&service).unwrap_or(&IdlePolicy::REMOVED)
    }

    /// Like [`Self::timeout`], but a drain shortens the timeout of a connection that only the server has
    /// closed.
    fn timeout_of<A: Address>(&self, policy: &IdlePolicy, flow: &Flow<A>) -> (Duration, OnIdle) {
        let progress = flow.progress();
        let (timeout, on_idle) = self.timeout(policy, progress);
        let in_drain = (progress.contains(Progress::SERVER_FIN) && !progress.is_closed())
            .then(|| self.after_server_fin.get(&flow.target()));
        match in_drain.flatten() {
            None => (timeout, on_idle),
            // The other balancer reports too rarely to show that the client still sends.
            Some(&time) if ReplicaMark::of(flow).is_some() => (time.min(timeout), OnIdle::Remove),
            Some(&time) => (time.min(timeout), on_idle),
        }
    }

    /// Returns how long a connection may stay without a segment, and what happens when it expires.
    fn timeout(&self, policy: &IdlePolicy, progress: Progress) -> (Duration, OnIdle) {
        let (idle, on_idle) = (policy.timeout, policy.action);
        let closed = match CloseKind::of(progress) {
            // The server has ended the session. It would count as open for as long as a pool keeps its
            // socket or a client is gone.
            None if progress.contains(Progress::SERVER_FIN) => {
                return (policy.min_timeout.min(idle), on_idle);
            }
            None => return (idle, on_idle),
            Some(CloseKind::Reset) if progress.contains(Progress::INEXACT_RESET) => {
                return (self.closed.reset.min(idle), OnIdle::Reset);
            }
            Some(CloseKind::Reset) => self.closed.reset.min(idle),
            Some(CloseKind::ServerFirst) => self.closed.rest,
            Some(CloseKind::ClientFirst) => self.closed.fin,
        };
        (closed, OnIdle::Remove)
    }
}

/// Reads all entries of the connection table, counts the connections, and removes the expired ones.
/// Also returns the expired connections that have to be reset before they are removed, and the
/// connections whose client has to be asked whether they have ended.
///
/// Connections of a target that was reset are counted, but not removed: `resets` does this.
pub(super) fn sweep(
    table: &mut FlowMaps,
    shortages: &mut Shortages,
    timeouts: &FlowTimeouts,
    resets: &FlowResets,
) -> io::Result<(Sweep, ExpiredConnections)> {
    table.current.get().set_clock()?;
    let mut generations = Generations::of(&table.generations);
    let mut sweep = Sweep::default();
    let mut meter = CpuMeter::start();
    let (v4, expired_v4) = sweep_family(
        &mut table.v4,
        &mut shortages.v4,
        timeouts,
        resets,
        &mut generations,
        &mut meter,
    )?;
    let (v6, expired_v6) = sweep_family(
        &mut table.v6,
        &mut shortages.v6,
        timeouts,
        resets,
        &mut generations,
        &mut meter,
    )?;
    let v4_percent = percent(v4.sweep.flows, table.v4.capacity);
    let v6_percent = percent(v6.sweep.flows, table.v6.capacity);
    v4.add_to(&mut sweep);
    v6.add_to(&mut sweep);
    let open = sweep.open_connections.values().sum::<u64>();
    sweep.forwarded = open.saturating_sub(sweep.replicated);
    // Each open connection has two flows. Use the larger table, because the table of an unused
    // address family is tiny.
    let open_max = table.v4.capacity.max(table.v6.capacity) / 2;
    let open_percent = percent(open, open_max);
    sweep.used_percent = v4_percent.max(v6_percent).max(open_percent);
    shortages.v4.finish_sweep(v4_percent.max(open_percent));
    shortages.v6.finish_sweep(v6_percent.max(open_percent));
    sweep.unconfirmed_resets = resets.unconfirmed.get();
    sweep.cost = meter.finish();
    let to_reset = ExpiredConnections {
        v4: expired_v4,
        v6: expired_v6,
    };
    Ok((sweep, to_reset))
}

/// Returns `used` as a percentage of `capacity`.
fn percent(used: u64, capacity: u64) -> u64 {
    used * 100 / capacity.max(1)
}

fn sweep_family<A: Family>(
    flows: &mut FamilyFlows<A>,
    shortage: &mut Shortage<A>,
    timeouts: &FlowTimeouts,
    resets: &FlowResets,
    generations: &mut Generations<'_>,
    meter: &mut CpuMeter,
) -> io::Result<(SweepCounts, Vec<FlowKey<A>>)> {
    let mut counts = SweepCounts::default();
    let now = clock::now();
    let recent = time_before(now, FORWARDING_TIME);
    let mut expired = Vec::new();
    let mut idle = Vec::new();
    let peer_macs = resets.peers.macs();
    let mut to_reset = Vec::new();
    let mut used_buckets = std::mem::take(&mut flows.used_buckets);
    let mut targets = flows.targets();
    let mut walk = flows.walk_used(&mut used_buckets);
    while let Some(entries) = walk.next_slice()? {
        for (key, flow) in entries {
            let stale = generations.is_stale(flow)?;
            // The next hop of a forward flow is the sender of the client's packets.
            let is_delivered = peer_macs.contains(&flow.hop.destination)
                && targets.get(flow.target())?.mode() == Mode::Local;
            counts.count_flow(flow, stale, is_delivered, recent);
            let is_expired = flow.generation.resets_single_connection();
            if flow.direction() != Direction::Forward || (stale && !is_expired) {
                continue;
            }
            let target = targets.get(flow.target())?;
            let policy = timeouts.policy(target.service);
            let is_open = !is_expired && !flow.progress().is_closed();
            let may_shorten = is_open && policy.min_timeout < policy.timeout;
            if may_shorten && policy.client_connections.is_some() {
                shortage.count_client(target.service, key.source);
            }
            let (timeout, on_idle) = if may_shorten
                && is_idle(flow, time_before(now, policy.min_timeout))
                && shortage.affects((flow.target(), target), key.source, policy)?
            {
                (policy.min_timeout, policy.action)
            } else if !is_expired {
                timeouts.timeout_of(policy, flow)
            } else if is_confirmed(flow, target) {
                (Duration::ZERO, OnIdle::Remove)
            } else {
                (STALE_TIMEOUT, OnIdle::Remove)
            };
            let idle_since = time_before(now, timeout);
            if !is_idle(flow, idle_since) {
                let progress = flow.progress();
                let is_doubted = progress.contains(Progress::DOUBTED) && !progress.is_closed();
                if (is_expired || is_doubted) && to_reset.len() < MAX_REMOVED {
                    to_reset.push(*key);
                }
                continue;
            }
            if expired.len() + idle.len() >= MAX_REMOVED {
                counts.sweep.has_more_expired = true;
                continue;
            }
            let candidate = Candidate {
                key: *key,
                idle_since,
            };
            if is_expired {
                resets.unconfirmed.count(flow, target);
            }
            if on_idle == OnIdle::Reset {
                idle.push((candidate, flow.pair_key(key, target)));
            } else {
                expired.push(candidate);
            }
        }
        meter.end_slice();
    }
    drop(walk);
    let (forward, replies) = (
        counts.per_target(|count| count.forward),
        counts.per_target(|count| count.replies),
    );
    for (&id, &connections) in &forward {
        shortage.count_ports(targets.get(id)?, connections);
    }
    flows.used_buckets = used_buckets;
    let suspects = flows.orphan_detector.update(&forward, &replies);
    let still_to_reset = to_reset.len();
    for idle in idle.chunks(SLICE) {
        for (candidate, reply_key) in idle {
            if flows.expire_idle(candidate, reply_key, now)? {
                to_reset.push(candidate.key);
            }
        }
        meter.end_slice();
    }
    // The kernel program also checks the reply flow before it removes a connection.
    counts.sweep.expired = flows.remove_idle(&expired, meter)?;
    // If no candidate was removed or reset, all candidates had recent replies and have not really
    // expired. In that case, there is no need to start the next sweep early.
    counts.sweep.has_more_expired &= counts.sweep.expired > 0 || to_reset.len() > still_to_reset;
    if !suspects.is_empty() {
        remove_orphans(
            flows,
            &suspects,
            time_before(now, timeouts.closed.fin),
            meter,
        )?;
    }
    sweep_half_open(
        flows,
        timeouts.closed.half_open,
        generations,
        now,
        &mut counts,
        meter,
    )?;
    Ok((counts, to_reset))
}

/// Returns true if `flow` had no segment after `idle_since`. Another balancer decides
/// whether the connections that it forwards are idle, as long as it reports them.
fn is_idle<A: Address>(flow: &Flow<A>, idle_since: Tick) -> bool {
    let is_reported = |mark: ReplicaMark| mark.reported.is_after(idle_since);
    !flow.last_seen.is_after(idle_since) && !ReplicaMark::of(flow).is_some_and(is_reported)
}

/// Returns the time that is `duration` before `now`.
pub(super) fn time_before(now: Tick, duration: Duration) -> Tick {
    let Tick(ticks) =
        Tick::from_nanoseconds(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX));
    now.minus(ticks)
}

/// Removes reply flows that belong to the targets in `suspects` and have no forward flow. Such a
/// flow remains if the kernel program could only remove one of the two flows (docs/design/0012).
fn remove_orphans<A: Family>(
    flows: &FamilyFlows<A>,
    suspects: &BTreeSet<TargetId>,
    idle_since: Tick,
    meter: &mut CpuMeter,
) -> io::Result<()> {
    let mut orphans = Vec::new();
    let mut targets = flows.targets();
    let mut walk = flows.walk();
    while let Some(entries) = walk.next_slice()? {
        for (key, flow) in entries {
            if flow.direction() == Direction::Reply
                && suspects.contains(&flow.target())
                && is_idle(flow, idle_since)
                && flows
                    .flow(&flow.pair_key(key, targets.get(flow.target())?))?
                    .is_none()
            {
                orphans.push(Candidate {
                    key: *key,
                    idle_since,
                });
            }
        }
        meter.end_slice();
    }
    flows.remove_idle(&orphans, meter)?;
    Ok(())
}

/// Removes expired handshakes. The kernel program replaces an old handshake with a new one only if
/// the table is full. Without this sweep, an old handshake could therefore keep its target in use
/// forever.
fn sweep_half_open<A: Family>(
    flows: &FamilyFlows<A>,
    half_open: Duration,
    generations: &mut Generations<'_>,
    now: Tick,
    counts: &mut SweepCounts,
    meter: &mut CpuMeter,
) -> io::Result<()> {
    // Each handshake has two entries.
    let mut remaining = 2 * MAX_REMOVED;
    let mut expired = Vec::new();
    let mut walk = flows.walk_half_open();
    while let Some(entries) = walk.next_slice()? {
        for (key, pending) in entries {
            let stale = generations.is_stale(&pending.flow)?;
            let timeout = match stale && !pending.must_keep_port(key) {
                true => STALE_TIMEOUT,
                false => half_open,
            };
            let idle_since = time_before(now, timeout);
            let is_expired = is_idle(&pending.flow, idle_since);
            if is_expired && expired.len() < remaining {
                expired.push(Candidate {
                    key: *key,
                    idle_since,
                });
            } else if !pending.is_probe() {
                counts.sweep.has_more_expired |= is_expired;
                counts.count_half_open(&pending.flow);
            }
        }
        flows.remove_idle(&expired, meter)?;
        remaining -= expired.len();
        expired.clear();
        meter.end_slice();
    }
    Ok(())
}

/// Counts the flows of a family during a sweep.
#[derive(Debug, Default)]
struct SweepCounts {
    sweep: Sweep,
    /// Indexed by target ID, because a map lookup for each flow would be slower.
    counts: Vec<TargetFlows>,
}

/// The flows of a target in one family.
#[derive(Clone, Copy, Debug, Default)]
struct TargetFlows {
    /// Forward flows, including half-open connections.
    forward: u64,
    /// Forward flows of open connections.
    open: u64,
    /// Reply flows.
    replies: u64,
}

impl SweepCounts {
    fn target_mut(&mut self, target: TargetId) -> &mut TargetFlows {
        // The agent always uses the lowest free IDs, so the vector stays short.
        let index = target.0 as usize;
        if index >= self.counts.len() {
            self.counts.resize(index + 1, TargetFlows::default());
        }
        &mut self.counts[index]
    }

    /// Counts a flow. A client segment after the time `recent` shows that this balancer is
    /// forwarding, unless the segment `is_delivered` for another balancer.
    fn count_flow<A: Address>(
        &mut self,
        flow: &Flow<A>,
        stale: bool,
        is_delivered: bool,
        recent: Tick,
    ) {
        self.sweep.flows += 1;
        let count = self.target_mut(flow.target());
        match flow.direction() {
            Direction::Forward => {
                count.forward += 1;
                let is_open = !stale && !flow.progress().is_closed();
                count.open += u64::from(is_open);
                let is_replicated = is_delivered || ReplicaMark::of(flow).is_some();
                self.sweep.replicated += u64::from(is_open && is_replicated);
                self.sweep.is_forwarding |= !is_replicated
                    && flow.last_seen.is_after(recent)
                    && PendingHeader::of_flow(flow).is_none();
            }
            Direction::Reply => count.replies += 1,
        }
    }

    fn count_half_open<A: Address>(&mut self, flow: &Flow<A>) {
        self.sweep.pending += 1;
        if flow.direction() == Direction::Forward {
            self.target_mut(flow.target()).forward += 1;
        }
    }

    /// Returns the count that `select_count` selects for each target, unless the count is zero.
    fn per_target(&self, select_count: impl Fn(&TargetFlows) -> u64) -> BTreeMap<TargetId, u64> {
        let counts = (0..)
            .map(TargetId)
            .zip(self.counts.iter().map(select_count));
        counts.filter(|(_, count)| *count > 0).collect()
    }

    fn add_to(self, sweep: &mut Sweep) {
        // A reply flow without a forward flow also uses its target.
        let connections = self.per_target(|count| count.forward.max(count.replies));
        sweep.connections.extend(connections);
        sweep
            .open_connections
            .extend(self.per_target(|count| count.open));
        sweep.flows += self.sweep.flows;
        sweep.replicated += self.sweep.replicated;
        sweep.is_forwarding |= self.sweep.is_forwarding;
        sweep.expired += self.sweep.expired;
        sweep.has_more_expired |= self.sweep.has_more_expired;
        sweep.pending += self.sweep.pending;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_that_only_the_server_has_closed_has_the_shorter_idle_timeout() {
        let policy = IdlePolicy {
            min_timeout: Duration::from_secs(350),
            ..IdlePolicy::REMOVED
        };
        let timeout = |progress| FlowTimeouts::default().timeout(&policy, progress).0;
        assert_eq!(timeout(Progress::SERVER_FIN), policy.min_timeout);
        assert_eq!(timeout(Progress::CLIENT_FIN), policy.timeout);
    }

    #[test]
    fn the_timeout_depends_on_the_connection_state() {
        let timeouts = FlowTimeouts::default();
        let Timeouts {
            fin, reset, rest, ..
        } = timeouts.closed;
        let idle = (Change::DEADLINE_MAX, OnIdle::Reset);
        let client_fin = Progress::CLIENT_FIN;
        let server_first = Progress::SERVER_FIN.with(Progress::SERVER_CLOSED_FIRST);
        let table = [
            (Progress(0), idle),
            (client_fin, idle),
            (server_first, idle),
            (client_fin.with(Progress::SERVER_FIN), (fin, OnIdle::Remove)),
            (client_fin.with(server_first), (rest, OnIdle::Remove)),
            (Progress::RESET, (reset, OnIdle::Remove)),
            (Progress::INEXACT_RESET, (reset, OnIdle::Reset)),
            (Progress::DOUBTED, idle),
        ];
        for (progress, expected) in table {
            let found = timeouts.timeout(&IdlePolicy::REMOVED, progress);
            assert_eq!(found, expected, "{progress:?}");
        }
    }

    #[test]
    fn each_service_has_its_own_idle_timeout_even_after_its_removal() {
        let minute = IdlePolicy {
            timeout: Duration::from_secs(60),
            ..IdlePolicy::REMOVED
        };
        let mut timeouts = FlowTimeouts {
            idle: [(ServiceId(1), minute)].into(),
            ..FlowTimeouts::default()
        };
        timeouts.update(FlowTimeouts::default());
        assert_eq!(*timeouts.policy(ServiceId(1)), minute);
        assert_eq!(timeouts.policy(ServiceId(2)).timeout, Change::DEADLINE_MAX);
    }
}
