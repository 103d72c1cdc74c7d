//! Replicates connections between the balancers of `[peers]`, so that they continue if one of the
//! balancers fails.
//!
//! Each balancer has a [`link`] to each other one. The [`reporter`] of a link sends the connections
//! that this balancer forwards. The [`receiver`] on the other balancer adds them to its own table.
//! Each reporter and each receiver has its own thread, and only these threads wait for another
//! balancer. So a slow or silent balancer delays neither the data path, nor the main loop, nor the
//! other links.

mod channel;
mod link;
mod listener;
mod message;
mod receiver;
mod reporter;
mod state;
mod ways;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use aya::maps::MapError;
pub use channel::ChannelKeys;
use lb_api::PeerStatus;
use lb_common::tables::flow::TargetVersion;
use lb_common::tables::target::{Generation, TargetId};
use lb_config::{ActiveBalancers, Config, Mode, Peers};
use lb_engine::coordination::{Notice, Notices};
use lb_engine::{Refusal, TargetDescription};
use lb_host::process::host_events::HostEvents;
use lb_kernel::flows::{ConnectionReader, ConnectionWriter, KnownPeers, Sweep};
use lb_kernel::load::{Datapath, OpenError};
use lb_kernel::peer_tables::{PeerTables, PeerWays};
use link::{Group, Link};
use message::Hello;
use parking_lot::Mutex;
use receiver::Receiver;
use reporter::Reporter;
use state::State;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Interval, MissedTickBehavior, interval};
use tracing::{error, info};
pub use ways::OwnHost;
use ways::{Host, WayFinder};

/// Timeout for an answer of the other balancer. It sends a message at least every second.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a new connection. The balancers are in the same network.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Pause before a reconnect. It is short, because a balancer that was disconnected must catch up
/// before it gets packets again.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Maximum time between two full syncs. A full sync sends all connections, and so corrects
/// everything that the reports of single changes have missed.
const SYNC_INTERVAL: Duration = Duration::from_secs(30);
/// Capacity of the request channel to the main loop.
const REQUESTS_MAX: usize = 4;

/// A request to the main loop.
pub enum PeerRequest {
    /// Another balancer has connected, has sent its status or a notice, or has disconnected. Also sent
    /// every second.
    Changed,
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
    /// See [`Agent::lost_lead_at`](lb_engine::Agent::lost_lead_at).
    pub lost_lead_at: Option<Instant>,
}

/// The connections to the other balancers.
pub struct PeerLink {
    /// If the replication could not start, this is an `Err` with statuses that say why.
    group: Result<Arc<Group>, Vec<PeerStatus>>,
    requests: mpsc::Receiver<PeerRequest>,
    /// The ways also change with time.
    ticks: Interval,
    finder: WayFinder,
    /// The content of `tables`.
    ways: PeerWays,
    /// The settings of `group`.
    settings: Peers,
    last_sweep: Arc<Mutex<Arc<Sweep>>>,
    events: HostEvents,
    tables: PeerTables,
    known: Arc<KnownPeers>,
    /// The source addresses of all balancers.
    sources: Vec<IpAddr>,
    /// True if the targets have changed since NAT_ENDS was written.
    has_new_targets: bool,
}

impl PeerLink {
    /// Starts the threads. If this fails, connections are not replicated, and the status says why.
    /// Returns `None` without `[peers]`. Must be called in a tokio runtime.
    ///
    /// # Errors
    /// A map does not exist.
    pub fn start(
        config: &Config,
        datapath: &Datapath,
        last_sweep: Arc<Mutex<Arc<Sweep>>>,
        events: HostEvents,
        known: Arc<KnownPeers>,
        adopted_targets: impl Iterator<Item = TargetId>,
    ) -> Result<Option<Self>, OpenError> {
        let Some(peers) = &config.peers else {
            return Ok(None);
        };
        let (tables, adopted) = PeerTables::open(datapath, adopted_targets)?;
        known.set_macs(adopted.macs.clone());
        let mut ticks = interval(Duration::from_secs(1));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let position = own_index(peers).unwrap_or_default();
        let mut link = Self {
            group: Err(Vec::new()),
            settings: peers.clone(),
            requests: mpsc::channel(REQUESTS_MAX).1,
            ticks,
            finder: WayFinder::new(position, peers.delivery, adopted.clone(), Instant::now()),
            ways: adopted,
            tables,
            known,
            last_sweep,
            events,
            sources: config.snat.addresses.clone(),
            has_new_targets: true,
        };
        link.restart_if_outdated(config, datapath);
        Ok(Some(link))
    }

    /// Returns true if the replication could not start.
    pub const fn has_failed(&self) -> bool {
        self.group.is_err()
    }

    /// Starts new threads if none run, or if `[peers]` or the key has changed. To the other balancers,
    /// this looks like a quick restart of the agent, which keeps all connections.
    pub fn restart_if_outdated(&mut self, config: &Config, datapath: &Datapath) {
        let Some(peers) = &config.peers else { return };
        let mut keys = ChannelKeys::read(&peers.key_file.path);
        if let Ok(old) = &self.group {
            let new = keys.unwrap_or_else(|_| old.keys.clone());
            if *peers == self.settings && new.public_key == old.keys.public_key {
                return;
            }
            info!("reconnecting to the other balancers, with new settings or a new key");
            keys = Ok(new);
        }
        let sender;
        // The old threads end when their channel is closed.
        (sender, self.requests) = mpsc::channel(REQUESTS_MAX);
        self.settings.clone_from(peers);
        let shared = (Arc::clone(&self.last_sweep), self.events.clone(), sender);
        let group = keys
            .map_err(PeerError::Key)
            .and_then(|keys| start_threads(config, (peers, keys), datapath, &self.known, shared));
        if group.is_ok() {
            let position = own_index(peers).unwrap_or_default();
            self.finder =
                WayFinder::new(position, peers.delivery, self.ways.clone(), Instant::now());
        }
        self.group = group.map_err(|error| {
            let problem = format!("{:#}", anyhow::Error::from(error));
            if !self
                .status()
                .iter()
                .any(|old| old.problem.as_ref() == Some(&problem))
            {
                error!(problem, "connections are not replicated");
            }
            let status = |address| PeerStatus {
                problem: Some(problem.clone()),
                ..PeerStatus::new(address)
            };
            other_addresses(peers).into_iter().map(status).collect()
        });
    }

    /// Returns the next request to the main loop.
    pub async fn next_request(&mut self) -> Option<PeerRequest> {
        tokio::select! {
            Some(request) = self.requests.recv() => Some(request),
            _ = self.ticks.tick() => Some(PeerRequest::Changed),
        }
    }

    /// Called after a plan that changes targets. The ways are updated later, because a leader
    /// change must not wait for that.
    pub fn targets_changed(&mut self) {
        self.has_new_targets = true;
        self.ticks.reset_immediately();
    }

    /// Tells the other balancers about this host, and updates the ways to them.
    ///
    /// # Errors
    /// A BPF map cannot be written.
    pub fn update_ways(&mut self, own: OwnHost<'_>) -> Result<(), MapError> {
        let host = own.describe();
        let exchange = |link: Link| {
            let mut state = link.state();
            state.update_own_status(|status| status.host.clone_from(&host));
            let last_report = std::mem::take(&mut state.has_left).then(Host::default);
            let report = state.status.as_ref().map(|status| status.host.clone());
            report.or(last_report)
        };
        let connected: Vec<_> = self.links().map(exchange).collect();
        let ways = self.finder.find(own, &connected, Instant::now());
        self.known.set_macs(ways.macs.clone());
        self.ways.clone_from(&ways);
        self.tables
            .set_ways(ways, self.finder.is_alone(Instant::now()))?;
        if std::mem::take(&mut self.has_new_targets) {
            let targets = own.targets.values();
            let targets = targets.filter(|target| matches!(target.mode, Mode::Nat | Mode::Local));
            let mut ends: BTreeSet<SocketAddr> = targets.map(|target| target.server).collect();
            ends.extend(
                self.sources
                    .iter()
                    .map(|&address| SocketAddr::new(address, 0)),
            );
            self.tables.set_nat_ends(&ends)?;
        }
        Ok(())
    }

    /// Tells the other balancers that this host delivers no more packets, so that they use NAT at
    /// once. Called before the program is detached.
    pub async fn leave(mut self) {
        /// Time in which the other balancers change their ways.
        const REACTION_TIME: Duration = Duration::from_millis(50);
        /// Maximum time for the reporters to send the last status.
        const REPORT_TIME: Duration = Duration::from_millis(500);
        for link in self.links() {
            link.state()
                .update_own_status(|status| status.host = Host::default());
        }
        // A reporter may be waiting for an answer of the main loop, which has ended.
        // Closing the channel releases it.
        self.requests = mpsc::channel(REQUESTS_MAX).1;
        let deadline = Instant::now() + REPORT_TIME;
        let is_reporting = |link: Link| link.state().reporting_since.is_some();
        while self.links().any(is_reporting) && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        tokio::time::sleep(REACTION_TIME).await;
    }

    fn links(&self) -> impl Iterator<Item = Link> {
        self.group.iter().flat_map(Group::links)
    }

    /// Applies a new configuration.
    pub fn configure(&self, config: &Config) {
        for link in self.links() {
            link.state().configure(config);
        }
    }

    /// Sets the notice that the other balancers get.
    pub fn publish(&self, notice: Notice) {
        if let Ok(group) = &self.group {
            let mut published = group.notice.lock();
            if **published != notice {
                *published = Arc::new(notice);
            }
        }
    }

    /// Returns the last notice of each other balancer. There is none while that balancer is not
    /// connected.
    #[must_use]
    pub fn notices(&self) -> Notices {
        let notice = |link: Link| (link.address(), link.state().notice.clone());
        self.links().map(notice).collect()
    }

    /// Requests a full sync in both directions. Called when this balancer resets connections,
    /// because the tables of the balancers may differ afterwards.
    pub fn request_sync(&self) {
        for link in self.links() {
            let mut state = link.state();
            state.must_sync = true;
            state.request_sync();
        }
    }

    /// Returns the state of the replication with each other balancer.
    #[must_use]
    pub fn status(&self) -> Vec<PeerStatus> {
        match &self.group {
            Ok(group) => group.links().map(|link| link.status()).collect(),
            Err(statuses) => statuses.clone(),
        }
    }
}

/// Splits the configured SNAT addresses into this balancer's and those of the other balancers. If
/// all balancers are active, the addresses of each family are assigned to them in turn. Otherwise,
/// this balancer gets all addresses.
pub fn source_addresses(config: &Config) -> (Vec<IpAddr>, Vec<IpAddr>) {
    let addresses = &config.snat.addresses;
    let peers = config.peers.as_ref();
    let Some(peers) = peers.filter(|peers| peers.active == ActiveBalancers::Both) else {
        return (addresses.clone(), Vec::new());
    };
    let (index, count) = (own_index(peers).unwrap_or_default(), peers.balancers.len());
    let (v4, v6): (Vec<IpAddr>, Vec<IpAddr>) = addresses.iter().copied().partition(IpAddr::is_ipv4);
    let families = [v4, v6].into_iter();
    let own = families.flat_map(|family| family.into_iter().skip(index).step_by(count));
    let own: Vec<IpAddr> = own.collect();
    let others = addresses.iter().filter(|address| !own.contains(address));
    let others = others.copied().collect();
    (own, others)
}

fn start_threads(
    config: &Config,
    (peers, keys): (&Peers, ChannelKeys),
    datapath: &Datapath,
    known: &Arc<KnownPeers>,
    (last_sweep, events, requests): (
        Arc<Mutex<Arc<Sweep>>>,
        HostEvents,
        mpsc::Sender<PeerRequest>,
    ),
) -> Result<Arc<Group>, PeerError> {
    let own_index = own_index(peers).ok_or(PeerError::NoOwnAddress)?;
    let addresses = other_addresses(peers);
    let readers = ConnectionReader::open(datapath, addresses.len(), known)?;
    let group = Arc::new(Group {
        own_address: peers.balancers[own_index],
        states: Mutex::new(addresses.iter().map(|_| State::default()).collect()),
        addresses,
        keys,
        are_all_active: peers.active == ActiveBalancers::Both,
        requests,
        last_sweep,
        events,
        started: Instant::now(),
        hello: Hello {
            version: message::VERSION,
            release: env!("CARGO_PKG_VERSION").to_owned(),
            table: readers.first().map_or(0, ConnectionReader::table_id),
            connections_max: config.limits.connections,
        },
        known: Arc::clone(known),
        notice: Mutex::default(),
    });
    let mut entrances = Vec::new();
    for (link, reader) in group.links().zip(readers) {
        link.state().configure(config);
        let writer =
            ConnectionWriter::open(datapath, config.snat.addresses.clone(), Arc::clone(known))?;
        let reporter = Reporter::new(link.clone(), reader);
        let receiver = Receiver::new(link.clone(), writer);
        let (sender, greeted) = std::sync::mpsc::sync_channel(0);
        spawn("peer-reports", move || reporter.run())?;
        spawn("peer-receiver", move || receiver.run(&greeted))?;
        entrances.push(listener::Entrance::new(link, sender));
    }
    let for_listener = Arc::clone(&group);
    spawn("peer-listener", move || {
        listener::run(&for_listener, &entrances);
    })?;
    Ok(group)
}

fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<()> {
    thread::Builder::new().name(name.to_owned()).spawn(run)?;
    Ok(())
}

/// Returns the addresses of the other balancers.
fn other_addresses(peers: &Peers) -> Vec<IpAddr> {
    let mut addresses = peers.balancers.clone();
    addresses.remove(own_index(peers).unwrap_or_default());
    addresses
}

/// Returns the position of this host's address in `peers.balancers`.
fn own_index(peers: &Peers) -> Option<usize> {
    peers.balancers.iter().copied().rposition(is_own_address)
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

#[cfg(test)]
mod tests;
