//! Removes expired connections, counts open ones and lists them. This work runs in its own thread,
//! which reads the tables in slices, so that it never blocks the agent. A second thread resets
//! connections (`resets`), and removes the connections of a target after they were reset.
//!
//! The kernel program adds connections, but never removes an open one by itself. The agent decides
//! which connections have expired (`sweep`), and the kernel program removes them, so that open
//! connections are counted in one place.

mod closed;
mod cpu_meter;
mod known_peers;
mod list;
mod old_flows;
mod orphan_detector;
mod outbox;
mod path_probes;
mod probes;
mod quiet;
mod redirect;
mod replica_probes;
mod replication;
mod reset_pass;
mod resets;
mod shortage;
mod stage;
mod stop;
mod sweep;
mod table;
mod top_clients;
mod unconfirmed;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

pub use closed::ClosedFlows;
pub use cpu_meter::Cost;
use ipnet::IpNet;
pub use known_peers::KnownPeers;
use lb_api::UnconfirmedResets;
use lb_common::tables::target::TargetId;
use lb_engine::queue;
use lb_host::network::next_hops::Move;
pub use list::{Connection, ConnectionFilter, ConnectionList, ConnectionState};
pub use path_probes::{PathProber, ProbeAnswer, SentProbe};
pub use quiet::QuietFlows;
use redirect::RoutedClients;
pub use replica_probes::ReplicaProbes;
pub use replication::{ConnectionReader, ConnectionWriter, Excluded, RejectedConnections, Reports};
pub use resets::{FlowResets, Urgency};
pub use shortage::Shortages;
pub use stop::reset_abandoned;
pub use sweep::{FlowTimeouts, IdlePolicy};
pub use table::FlowMaps;
use tokio::sync::oneshot;
use tracing::{debug, info, warn};

use crate::quiet::QuietOrders;
use crate::worker::Worker;

/// Time between two sweeps.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The result of a sweep over all connections.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sweep {
    /// Number of connections that use each target, including closed and stale ones.
    pub connections: BTreeMap<TargetId, u64>,
    /// Number of open connections of each target.
    pub open_connections: BTreeMap<TargetId, u64>,
    /// Number of open connections in FLOWS that this balancer forwards.
    pub forwarded: u64,
    /// Number of open connections that another balancer forwards.
    pub replicated: u64,
    /// True if packets of clients were forwarded a moment ago.
    pub is_forwarding: bool,
    /// Number of entries in FLOWS, two for each connection.
    pub flows: u64,
    /// Number of entries in PENDING, two for each half-open connection.
    pub pending: u64,
    /// Percentage of the capacity for connections that is in use. This is the highest of three
    /// values: how full FLOWS is for IPv4, how full it is for IPv6, and how much of the limit on
    /// open connections is used.
    pub used_percent: u64,
    /// Number of connections that this sweep removed. The other counts still include them.
    pub expired: u64,
    /// True if more connections have expired than one sweep removes.
    pub has_more_expired: bool,
    /// True if new connections are refused because the table is full.
    pub rejects_new: bool,
    /// How long no server has answered a client, although clients try to connect.
    pub unanswered_for: Duration,
    /// Resets that an end has not confirmed, since the start of the agent.
    pub unconfirmed_resets: UnconfirmedResets,
    /// The CPU time of the sweep.
    pub cost: Cost,
}

impl Sweep {
    /// Adds the connections of processes on this host, by target. Each counts as two entries, like
    /// the connections in FLOWS.
    pub fn add_local(&mut self, counts: BTreeMap<TargetId, u64>) {
        for (target, count) in counts {
            self.flows += 2 * count;
            *self.connections.entry(target).or_default() += count;
            *self.open_connections.entry(target).or_default() += count;
        }
    }
}

#[derive(Debug)]
enum Command {
    SetTimeouts(FlowTimeouts),
    SetDrains(BTreeMap<TargetId, Duration>),
    List(
        ConnectionFilter,
        oneshot::Sender<io::Result<ConnectionList>>,
    ),
    Reset(
        ConnectionFilter,
        oneshot::Sender<io::Result<Vec<Connection>>>,
    ),
    Redirect(Move),
    ListRouted(Vec<IpNet>, oneshot::Sender<io::Result<RoutedClients>>),
}

/// Controls the thread that sweeps and lists connections.
#[derive(Debug)]
pub struct FlowSweeper {
    worker: Worker<Command>,
    resets: Arc<FlowResets>,
}

impl FlowSweeper {
    /// Starts the thread for `table`. It calls `on_sweep` with the result of each sweep.
    ///
    /// First resets stale connections of the `adopted` targets, because a previous agent may have
    /// died before it had reset all of them.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(
        (table, shortages): (FlowMaps, Shortages),
        resets: FlowResets,
        timeouts: FlowTimeouts,
        adopted: Vec<TargetId>,
        mut on_sweep: impl FnMut(Sweep) + Send + 'static,
    ) -> io::Result<Self> {
        let resets = Arc::new(resets);
        let sweep_worker = SweepWorker {
            table,
            shortages,
            timeouts,
            resets: Arc::clone(&resets),
        };
        let worker = Worker::start("flows", move |command_receiver| {
            sweep_worker.run(&command_receiver, &mut on_sweep)
        })?;
        let sweeper = Self { worker, resets };
        sweeper.reset(Urgency::LeaderChange, adopted);
        Ok(sweeper)
    }

    /// Changes the timeouts of connections.
    pub fn set_timeouts(&self, timeouts: FlowTimeouts) {
        self.worker.send(Command::SetTimeouts(timeouts));
    }

    /// Replaces [`FlowTimeouts::after_server_fin`] with the times of these orders.
    pub fn set_drains(&self, orders: &QuietOrders) {
        let timeouts = orders
            .iter()
            .filter_map(|(&id, order)| Some((id, order.rule.silence_after_server_fin()?)));
        self.worker.send(Command::SetDrains(timeouts.collect()));
    }

    /// Resets all connections of `targets`. The caller must first increment the generations of
    /// these targets, which makes their connections stale.
    pub fn reset(&self, urgency: Urgency, targets: Vec<TargetId>) {
        self.resets.reset(urgency, targets);
    }

    /// Updates the next hop for replies to clients.
    pub fn redirect(&self, change: Move) {
        self.worker.send(Command::Redirect(change));
    }

    /// Returns the clients outside of the host's own `networks`. The future does not keep the thread alive.
    pub fn routed_clients(
        &self,
        networks: Vec<IpNet>,
    ) -> oneshot::Receiver<io::Result<RoutedClients>> {
        let (reply, answer) = oneshot::channel();
        self.worker.send(Command::ListRouted(networks, reply));
        answer
    }

    /// Lists connections.
    ///
    /// # Errors
    /// A table cannot be read, or the thread has ended.
    pub async fn list(&self, filter: ConnectionFilter) -> io::Result<ConnectionList> {
        let (reply, answer) = oneshot::channel();
        self.worker.send(Command::List(filter, reply));
        answer.await.map_err(io::Error::other)?
    }

    /// Resets the open connections that match `filter` at both ends, and returns them.
    ///
    /// # Errors
    /// A table cannot be read, or the thread has ended.
    pub async fn reset_matching(&self, filter: ConnectionFilter) -> io::Result<Vec<Connection>> {
        let (reply, answer) = oneshot::channel();
        self.worker.send(Command::Reset(filter, reply));
        answer.await.map_err(io::Error::other)?
    }
}

struct SweepWorker {
    table: FlowMaps,
    shortages: Shortages,
    timeouts: FlowTimeouts,
    resets: Arc<FlowResets>,
}

impl SweepWorker {
    fn run(mut self, command_receiver: &Receiver<Command>, on_sweep: &mut impl FnMut(Sweep)) {
        let mut next_sweep = Instant::now() + SWEEP_INTERVAL;
        loop {
            match command_receiver
                .recv_timeout(next_sweep.saturating_duration_since(Instant::now()))
            {
                Ok(Command::SetTimeouts(timeouts)) => self.timeouts.update(timeouts),
                Ok(Command::SetDrains(timeouts)) => self.timeouts.after_server_fin = timeouts,
                Ok(Command::List(filter, reply)) => {
                    let _ = reply.send(list::list(&self.table, &filter));
                }
                Ok(Command::Reset(filter, reply)) => {
                    let _ = reply.send(self.reset_matching(&filter));
                    // Sweep at once, because the sweep starts the reset of both ends.
                    next_sweep = Instant::now();
                }
                Ok(Command::ListRouted(networks, reply)) => {
                    let _ = reply.send(redirect::routed_clients(&self.table, &networks));
                }
                Ok(Command::Redirect(change)) => self.redirect(&change),
                Err(RecvTimeoutError::Disconnected) => return,
                Err(RecvTimeoutError::Timeout) => {}
            }
            if Instant::now() >= next_sweep {
                let mut pause = SWEEP_INTERVAL;
                let (table, shortages) = (&mut self.table, &mut self.shortages);
                match sweep::sweep(table, shortages, &self.timeouts, &self.resets) {
                    Ok((sweep, expired)) => {
                        if !expired.is_empty() {
                            self.resets.reset_expired(expired);
                        }
                        debug!(
                            flows = sweep.flows,
                            pending = sweep.pending,
                            forgotten = sweep.expired,
                            cpu_us = sweep.cost.cpu.as_micros(),
                            longest_slice_us = sweep.cost.longest_slice.as_micros(),
                            slices = sweep.cost.slices,
                            "swept the flow table"
                        );
                        if sweep.has_more_expired {
                            pause = Duration::ZERO;
                        }
                        on_sweep(sweep);
                    }
                    Err(error) => warn!(%error, "cannot sweep the flow table"),
                }
                next_sweep = Instant::now() + pause;
            }
        }
    }

    fn reset_matching(&mut self, filter: &ConnectionFilter) -> io::Result<Vec<Connection>> {
        let mut connections = list::list(&self.table, filter)?.connections;
        connections.retain(|connection| connection.state.is_open());
        for connection in &connections {
            let (client, service) = (connection.client, connection.vip);
            let connection = queue::Connection { client, service };
            self.table.v4.reset_connection(connection)?;
            self.table.v6.reset_connection(connection)?;
        }
        Ok(connections)
    }

    fn redirect(&mut self, change: &Move) {
        match (redirect::redirect(&mut self.table, change), change) {
            (Ok(0), _) | (Ok(_), Move::Gateways(_)) => {}
            (Ok(connections), Move::Neighbour(moved)) => info!(
                address = %moved.address,
                connections,
                "a neighbour has a new MAC address; replies to clients are sent there now"
            ),
            (Ok(connections), _) => {
                info!(
                    connections,
                    "replies to clients are sent through the recreated interface now"
                );
            }
            (Err(error), Move::Neighbour(moved)) => {
                warn!(address = %moved.address, %error, "cannot update the neighbour's MAC address");
            }
            (Err(error), _) => {
                warn!(%error, "cannot update the index of the interface")
            }
        }
    }
}
