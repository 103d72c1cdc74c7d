//! Replicates connections between the two balancers of a pair, so that they continue if one of the
//! balancers fails.
//!
//! On each balancer, the [`reporter`] sends the connections that this balancer forwards. The
//! [`receiver`] on the other balancer adds them to its own table. The reporter, the receiver and
//! its [`listener`] have their own threads, and only these threads wait for the other balancer. So
//! a slow or silent balancer never delays the data path or the main loop.

mod channel;
mod listener;
mod message;
mod receiver;
mod reporter;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

pub use channel::ChannelKeys;
use lb_api::PeerStatus;
use lb_common::tables::flow::TargetVersion;
use lb_common::tables::target::{Generation, TargetId};
use lb_config::{ActiveBalancers, Config, Peers};
use lb_engine::{Refusal, TargetDescription};
use message::{Hello, Status};
use parking_lot::{Mutex, MutexGuard};
use receiver::Receiver;
use reporter::Reporter;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tracing::error;

use crate::shell::kernel::flows::{ConnectionReader, ConnectionWriter, Sweep};
use crate::shell::kernel::load::{Datapath, OpenError};
use crate::shell::process::host_events::HostEvents;

/// Timeout for an answer of the other balancer. It sends a message at least every second.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a new connection. Both balancers are in the same network.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Pause before a reconnect. It is short, because a balancer that was disconnected must catch up
/// before it gets packets again.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Maximum time between two full syncs. A full sync sends all connections, and so corrects
/// everything that the reports of single changes have missed.
const SYNC_INTERVAL: Duration = Duration::from_secs(30);
/// Capacity of the request channel to the main loop.
const REQUESTS_MAX: usize = 4;

/// A request to the main loop about targets.
pub enum TargetRequest {
    /// Describe all targets.
    Describe(oneshot::Sender<Vec<(TargetId, Generation, TargetDescription)>>),
    /// Look up these targets of the other balancer, and accept or refuse connections to each.
    Accept(
        Vec<TargetDescription>,
        oneshot::Sender<Vec<Result<AcceptedTarget, Refusal>>>,
    ),
}

/// A target for connections of the other balancer.
#[derive(Clone, Copy, Debug)]
pub struct AcceptedTarget {
    /// The target, and its current generation.
    pub version: TargetVersion,
    /// True if the service only uses the leader.
    pub needs_leader: bool,
}

/// The connection to the other balancer.
pub struct PeerLink {
    /// If the replication could not start, this is an `Err` with a status that says why.
    shared: Result<Arc<Shared>, PeerStatus>,
    requests: mpsc::Receiver<TargetRequest>,
}

/// Data that the threads and the main loop share.
struct Shared {
    own_address: IpAddr,
    peer_address: IpAddr,
    keys: ChannelKeys,
    /// True if both balancers always forward packets, according to the configuration.
    are_both_active: bool,
    /// True if the reporter has to start a full sync as soon as possible.
    needs_sync: AtomicBool,
    requests: mpsc::Sender<TargetRequest>,
    runtime: Handle,
    last_sweep: Arc<Mutex<Arc<Sweep>>>,
    events: HostEvents,
    started: Instant,
    state: Mutex<State>,
    hello: Hello,
}

/// Which balancer forwards packets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Role {
    /// Both balancers forward packets, or neither has done so since they connected. Each balancer
    /// reports the connections that it has forwarded, and removes no replicated connections. A lack
    /// of traffic alone does not make a balancer the standby, because its clients may be idle.
    #[default]
    BothOrNeither,
    /// Only this balancer forwards packets. It reports all of its connections, including those that
    /// have been idle since it took over.
    Active,
    /// Only the other balancer forwards packets. This balancer removes the connections that the
    /// other balancer does not have.
    Standby,
}

/// State of the replication in both directions.
#[derive(Debug, Default)]
struct State {
    /// The time at which the reporter's current connection was established.
    reporting_since: Option<Instant>,
    /// Why the reporter's last connection failed.
    error: Option<String>,
    /// Why the receiver cannot listen, or why the last connection of the other balancer failed.
    receive_error: Option<String>,
    /// The other balancer's last status, while it is connected.
    status: Option<Status>,
    /// The other balancer has confirmed all connection changes that this balancer reported up to
    /// this time, measured by [`Shared::clock`].
    confirmed_until: Option<u64>,
    /// This balancer has received all connection changes that the other balancer reported up to
    /// this time, measured by the other balancer's clock.
    received_until: Option<u64>,
    /// `limits.connections` of the other balancer.
    connections_max: Option<u32>,
    /// True if a full sync from the other balancer is complete. Cleared on a disconnect, and when
    /// this balancer requests a new full sync, for example because it has reset connections.
    is_synced: bool,
    /// Set when a full sync from the other balancer starts. Cleared when this balancer requests a
    /// new one, so that the end of the older sync does not set `is_synced`.
    is_sync_current: bool,
    /// Set when this balancer forwards packets. Cleared after a reconnect, and when only the other
    /// balancer is active.
    is_active: bool,
    /// The next status for the other balancer.
    own_status: Status,
    /// True if `own_status` has changed since it was last sent.
    is_status_outdated: bool,
}

impl State {
    /// Changes the status for the other balancer.
    fn update_own_status(&mut self, update: impl FnOnce(&mut Status)) {
        let old = self.own_status.clone();
        update(&mut self.own_status);
        self.is_status_outdated |= self.own_status != old;
    }

    /// Sets the sync interval to a third of the shortest `idle_timeout`. Only a full sync restarts
    /// the idle timer of a replicated connection.
    fn configure(&mut self, config: &Config) {
        let services = config.services.values();
        let interval = services.map(|service| service.idle_timeout / 3).min();
        self.update_own_status(|status| status.sync_interval = interval);
    }

    /// Returns the time between two full syncs. The shorter interval of the two balancers applies.
    /// The intervals can differ, because an operator reloads one balancer before the other.
    fn sync_interval(&self) -> Duration {
        let statuses = self.status.iter().chain([&self.own_status]);
        let intervals = statuses.filter_map(|status| status.sync_interval);
        intervals.fold(SYNC_INTERVAL, Duration::min)
    }

    /// Asks the other balancer for a new full sync. A sync that is already in progress is not
    /// enough, because it may be past the part of the table that contains the missing connections.
    fn request_sync(&mut self) {
        self.update_own_status(|status| status.needs_sync = true);
        (self.is_synced, self.is_sync_current) = (false, false);
    }

    /// Stores the targets that this balancer refuses. `accepts_more` is true if a target that was
    /// refused is accepted now. Its connections are missing, so a full sync is requested.
    fn set_refused(&mut self, refused: Vec<(u16, String)>, accepts_more: bool) {
        self.update_own_status(|status| status.refused = refused);
        if accepts_more {
            self.request_sync();
        }
    }

    /// Updates the role after a sweep.
    fn update_role(&mut self, sweep: &Sweep) {
        self.is_active = sweep.is_forwarding || (self.is_active && !self.is_peer_active());
    }

    fn is_peer_active(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.is_active)
    }

    fn role(&self) -> Role {
        match (self.is_active, self.is_peer_active()) {
            (true, false) => Role::Active,
            (false, true) => Role::Standby,
            _ => Role::BothOrNeither,
        }
    }
}

impl PeerLink {
    /// Starts the threads. If this fails, connections are not replicated, and the status says why.
    /// Returns `None` if no pair is configured. Must be called in a tokio runtime.
    pub fn start(
        config: &Config,
        datapath: &mut Datapath,
        last_sweep: Arc<Mutex<Arc<Sweep>>>,
        events: HostEvents,
    ) -> Option<Self> {
        let peers = config.peers.as_ref()?;
        let (sender, requests) = mpsc::channel(REQUESTS_MAX);
        let shared = start_threads(config, peers, datapath, (last_sweep, events, sender));
        let shared = shared.map_err(|error| {
            let problem = format!("{:#}", anyhow::Error::from(error));
            error!(problem, "connections are not replicated");
            let [.., address] = own_address_first(peers);
            PeerStatus {
                problem: Some(problem),
                ..PeerStatus::new(address)
            }
        });
        Some(Self { shared, requests })
    }

    /// Returns the next request to the main loop.
    pub async fn next_request(&mut self) -> Option<TargetRequest> {
        self.requests.recv().await
    }

    /// Applies a new configuration.
    pub fn configure(&self, config: &Config) {
        if let Ok(shared) = &self.shared {
            shared.state().configure(config);
        }
    }

    /// Requests a full sync in both directions. Called when this balancer resets connections,
    /// because the tables of the two balancers may differ afterwards.
    pub fn request_sync(&self) {
        if let Ok(shared) = &self.shared {
            shared.needs_sync.store(true, Ordering::Relaxed);
            shared.state().request_sync();
        }
    }

    /// Returns the state of the replication.
    #[must_use]
    pub fn status(&self) -> PeerStatus {
        match &self.shared {
            Ok(shared) => shared.status(),
            Err(status) => status.clone(),
        }
    }
}

/// Splits the configured SNAT addresses into this balancer's and the other balancer's. If both
/// balancers are active, the addresses of each family are assigned to them alternately. Otherwise,
/// this balancer gets all addresses.
pub fn source_addresses(config: &Config) -> (Vec<IpAddr>, Vec<IpAddr>) {
    let addresses = &config.snat.addresses;
    let both_active = config.peers.as_ref();
    let Some(peers) = both_active.filter(|peers| peers.active == ActiveBalancers::Both) else {
        return (addresses.clone(), Vec::new());
    };
    let own = own_index(peers);
    let (v4, v6): (Vec<IpAddr>, Vec<IpAddr>) = addresses.iter().copied().partition(IpAddr::is_ipv4);
    let of_balancer = |index| {
        let families = [&v4, &v6].into_iter();
        let addresses = families.flat_map(|family| family.iter().skip(index).step_by(2));
        addresses.copied().collect()
    };
    (of_balancer(own), of_balancer(1 - own))
}

fn start_threads(
    config: &Config,
    peers: &Peers,
    datapath: &mut Datapath,
    (last_sweep, events, requests): (
        Arc<Mutex<Arc<Sweep>>>,
        HostEvents,
        mpsc::Sender<TargetRequest>,
    ),
) -> Result<Arc<Shared>, PeerError> {
    let keys = ChannelKeys::read(&peers.key_file.path).map_err(PeerError::Key)?;
    let [own_address, peer_address] = own_address_first(peers);
    if !is_own_address(own_address) {
        return Err(PeerError::NoOwnAddress);
    }
    let reader = ConnectionReader::open(datapath)?;
    let writer = ConnectionWriter::open(datapath, config.snat.addresses.clone())?;
    let shared = Arc::new(Shared {
        own_address,
        peer_address,
        keys,
        are_both_active: peers.active == ActiveBalancers::Both,
        needs_sync: AtomicBool::new(false),
        requests,
        runtime: Handle::current(),
        last_sweep,
        events,
        started: Instant::now(),
        state: Mutex::default(),
        hello: Hello {
            version: message::VERSION,
            release: env!("CARGO_PKG_VERSION").to_owned(),
            table: reader.table_id(),
            connections_max: config.limits.connections,
        },
    });
    shared.state().configure(config);
    let reporter = Reporter::new(Arc::clone(&shared), reader);
    let receiver = Receiver::new(Arc::clone(&shared), writer);
    spawn("peer-reports", move || reporter.run())?;
    let (sender, greeted) = std::sync::mpsc::sync_channel(0);
    spawn("peer-receiver", move || receiver.run(&greeted))?;
    let for_listener = Arc::clone(&shared);
    spawn("peer-listener", move || {
        listener::run(&for_listener, &sender)
    })?;
    Ok(shared)
}

fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<()> {
    thread::Builder::new().name(name.to_owned()).spawn(run)?;
    Ok(())
}

/// Returns two addresses: first this host's, then the other balancer's.
fn own_address_first(peers: &Peers) -> [IpAddr; 2] {
    let own = own_index(peers);
    // The configuration always has two addresses.
    [own, 1 - own].map(|index| peers.balancers[index])
}

/// Returns the position of this host's address in `peers.balancers`.
fn own_index(peers: &Peers) -> usize {
    usize::from(is_own_address(peers.balancers[1]))
}

/// Returns true if this host has the address. For a local destination, the kernel selects the same
/// address as the source. A successful `bind` would prove nothing, because
/// `net.ipv4.ip_nonlocal_bind` allows any address.
fn is_own_address(address: IpAddr) -> bool {
    let unspecified: IpAddr = match address {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let source = UdpSocket::bind((unspecified, 0)).and_then(|socket| {
        // This sends no packet.
        socket.connect((address, Peers::PORT))?;
        socket.local_addr()
    });
    source.is_ok_and(|source| source.ip() == address)
}

/// Why connections cannot be replicated.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    /// The file with the key cannot be used.
    #[error("{0}")]
    Key(String),
    /// The host has none of the configured addresses.
    #[error("this host has none of the addresses in peers.balancers")]
    NoOwnAddress,
    /// The connection tables cannot be opened.
    #[error(transparent)]
    Tables(#[from] OpenError),
    /// A thread cannot be started.
    #[error("cannot start a thread")]
    Thread(#[from] io::Error),
}

/// Describes an error on the connection between the balancers.
fn explain(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => "no answer".to_owned(),
        io::ErrorKind::UnexpectedEof => "it has closed the connection".to_owned(),
        _ => {
            let text = error.to_string();
            let own_text = text.strip_prefix("unexpected error: ");
            own_text.unwrap_or(&text).to_owned()
        }
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn role(&self) -> Role {
        match self.are_both_active {
            true => Role::BothOrNeither,
            false => self.state().role(),
        }
    }

    fn sweep(&self) -> Arc<Sweep> {
        Arc::clone(&self.last_sweep.lock())
    }

    const fn peer(&self) -> SocketAddr {
        SocketAddr::new(self.peer_address, Peers::PORT)
    }

    /// Asks the main loop. Fails if the agent is stopping.
    fn ask<T>(&self, request: impl FnOnce(oneshot::Sender<T>) -> TargetRequest) -> io::Result<T> {
        let (sender, answer) = oneshot::channel();
        let sent = self.requests.blocking_send(request(sender));
        sent.map_err(|_| io::Error::other("the agent is stopping"))?;
        answer.blocking_recv().map_err(io::Error::other)
    }

    /// Returns the time since the agent has started, in milliseconds.
    fn clock(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    fn status(&self) -> PeerStatus {
        let (state, sweep) = (self.state(), self.sweep());
        let mut status = PeerStatus {
            synced: state.is_synced,
            connections: sweep.forwarded,
            ..PeerStatus::new(self.peer_address)
        };
        let Some(since) = state.reporting_since else {
            status.problem.clone_from(&state.error);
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
        // Each balancer's table should contain the connections of both balancers.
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

#[cfg(test)]
mod tests;
