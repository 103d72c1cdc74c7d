//! The data that the threads of the replication and the main loop share, and the part of it that
//! belongs to one other balancer.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use lb_api::PeerStatus;
use lb_common::tables::target::TargetId;
use lb_config::Peers;
use lb_engine::coordination::Notice;
use lb_host::process::host_events::HostEvents;
use lb_kernel::flows::{KnownPeers, Sweep};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::sync::{mpsc, oneshot};

use super::message::Hello;
use super::state::{Role, State};
use super::{ChannelKeys, PeerRequest, TIMEOUT};

/// Data that the threads and the main loop share.
pub(super) struct Group {
    pub own_address: IpAddr,
    /// The addresses of the other balancers.
    pub addresses: Vec<IpAddr>,
    /// The state for each of these addresses.
    pub states: Mutex<Vec<State>>,
    pub keys: ChannelKeys,
    /// True if all balancers always forward packets, according to the configuration.
    pub are_all_active: bool,
    pub requests: mpsc::Sender<PeerRequest>,
    pub last_sweep: Arc<Mutex<Arc<Sweep>>>,
    pub events: HostEvents,
    pub started: Instant,
    pub hello: Hello,
    pub known: Arc<KnownPeers>,
    /// The notice of this balancer.
    pub notice: Mutex<Arc<Notice>>,
}

impl Group {
    /// Returns the link to each other balancer.
    pub(super) fn links(self: &Arc<Self>) -> impl Iterator<Item = Link> {
        (0..self.addresses.len()).map(|index| Link {
            group: Arc::clone(self),
            index,
        })
    }
}

/// The link to one other balancer.
#[derive(Clone)]
pub(super) struct Link {
    pub group: Arc<Group>,
    index: usize,
}

impl Link {
    /// Returns the address of the other balancer.
    pub(super) fn address(&self) -> IpAddr {
        self.group.addresses[self.index]
    }

    /// Locks the states of all links, and returns that of this link.
    pub(super) fn state(&self) -> MappedMutexGuard<'_, State> {
        MutexGuard::map(self.group.states.lock(), |states| &mut states[self.index])
    }

    pub(super) fn role(&self) -> Role {
        match self.group.are_all_active {
            true => Role::SeveralOrNone,
            false => Role::of(&self.group.states.lock(), self.index),
        }
    }

    /// Returns true if only the other balancer of this link forwards packets.
    pub(super) fn leads_to_active(&self) -> bool {
        self.role() == Role::Standby(self.index)
    }

    /// Updates the role after a sweep.
    pub(super) fn update_role(&self, sweep: &Sweep) {
        let mut states = self.group.states.lock();
        Role::update(&mut states, self.index, sweep.is_forwarding);
    }

    /// Returns the table IDs of the balancers that report their open connections themselves. A
    /// balancer does not do so while it takes this one for the active balancer.
    pub(super) fn reporting_tables(&self) -> Vec<u32> {
        let states = self.group.states.lock();
        let is_standby =
            |index| !self.group.are_all_active && Role::of(&states, index) == Role::Active;
        let reporting = (0..states.len()).filter(|&index| !is_standby(index));
        reporting.filter_map(|index| states[index].table).collect()
    }

    pub(super) fn sweep(&self) -> Arc<Sweep> {
        Arc::clone(&self.group.last_sweep.lock())
    }

    /// Returns true if the agent is stopping, or has started other threads for this link.
    pub(super) fn is_closed(&self) -> bool {
        self.group.requests.is_closed()
    }

    /// Sends a request to the main loop. Fails if the agent is stopping.
    pub(super) fn tell(&self, request: PeerRequest) -> io::Result<()> {
        let sent = self.group.requests.blocking_send(request);
        sent.map_err(|_| io::Error::other("the agent is stopping"))
    }

    /// Asks the main loop. Fails if the agent is stopping.
    pub(super) fn ask<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> PeerRequest,
    ) -> io::Result<T> {
        let (sender, answer) = oneshot::channel();
        self.tell(request(sender))?;
        answer.blocking_recv().map_err(io::Error::other)
    }

    /// Returns the time since the agent has started, in milliseconds.
    pub(super) fn clock(&self) -> u64 {
        self.group.started.elapsed().as_millis() as u64
    }

    /// Returns the state of the replication, for operators.
    pub(super) fn status(&self) -> PeerStatus {
        let (state, sweep) = (self.state(), self.sweep());
        let release = state.release.clone();
        let mut status = PeerStatus {
            other_version: release.filter(|release| *release != self.group.hello.release),
            synced: state.is_synced,
            connections: sweep.forwarded,
            ..PeerStatus::new(self.address())
        };
        let Some(since) = state.reporting_since else {
            status.problem.clone_from(&state.error);
            status.failure = state.failure;
            return status;
        };
        let Some(peer) = &state.status else {
            let port = Peers::PORT;
            let no_connection = || format!("it cannot connect to TCP port {port} of this host");
            status.problem = (since.elapsed() > TIMEOUT)
                .then(|| state.receive_error.clone().unwrap_or_else(no_connection));
            return status;
        };
        status.connected = true;
        let confirmed = state.confirmed_until;
        status.updated_ms = confirmed.map(|until| self.clock().saturating_sub(until));
        // Each balancer's table should contain the connections of all balancers.
        let open = sweep.forwarded + sweep.replicated;
        let open_to_target = |id: u16| {
            let open = sweep.open_connections.get(&TargetId(u32::from(id)));
            open.copied().unwrap_or_default()
        };
        let refused: u64 = peer.refused.iter().map(|(id, _)| open_to_target(*id)).sum();
        // The other balancer updates `peer.open` only once a second, so this number may still
        // include connections that were just reset there.
        let mut missing = open.saturating_sub(peer.open).max(refused);
        missing = missing.min(status.connections);
        status.replicated = status.connections - missing;
        for (id, reason) in &peer.refused {
            let connections = open_to_target(*id).min(missing);
            missing -= connections;
            status.add_missing(reason, connections);
        }
        for (reason, rejected) in &peer.rejected {
            let connections = (*rejected).min(missing);
            missing -= connections;
            status.add_missing(reason, connections);
        }
        if let Some(max) = state.connections_max
            && status.connections > u64::from(max)
        {
            let connections = (status.connections - u64::from(max)).min(missing);
            missing -= connections;
            status.add_missing(
                "limits.connections is lower on the other balancer",
                connections,
            );
        }
        status.add_missing(PeerStatus::PENDING, missing);
        status
    }
}
