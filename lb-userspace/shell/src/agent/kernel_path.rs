//! The data path in the kernel, with the threads and tasks that serve it.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use lb_api::Concern;
use lb_common::policy::connect::ResetScope;
use lb_common::tables::lease;
use lb_common::tables::target::TargetId;
use lb_config::{Config, Hook, Route};
use lb_engine::host_rules::HostRules;
use lb_engine::{Agent, KernelTables, Op, PathProbe};
use lb_host::network::frame_socket::FrameSocket;
use lb_host::network::host_checks::{ConnectHook, HostChecks, MissedClients, watch_rules};
use lb_host::network::link_mtus::watch_link_mtus;
use lb_host::network::lro;
use lb_host::network::next_hops::{Callbacks, NextHopWatcher, WatchedAddresses};
use lb_host::network::nics::{NicUpdates, Nics};
use lb_host::network::routes::Routes;
use lb_host::process::host_events::HostEvents;
use lb_kernel::events;
use lb_kernel::firewall::{BlockedClients, ConntrackCleaner, Detours, Gate};
use lb_kernel::flows::{
    ClosedFlows, FlowMaps, FlowResets, FlowSweeper, FlowTimeouts, IdlePolicy, KnownPeers,
    PathProber, QuietFlows, Shortages, Sweep, Urgency,
};
use lb_kernel::link_mtus::LinkMtus;
use lb_kernel::load::{Datapath, Extension, Needs};
use lb_kernel::own_macs::OwnMacs;
use lb_kernel::queue::QueueMaps;
use lb_kernel::quiet::QuietCloser;
use lb_kernel::sockets::{BlockedContainers, QuietSockets, SocketResets, SocketTable, containers};
use lb_kernel::tables::{SnatConfig, Tables};
use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::{debug, error, info, warn};

use crate::agent::data_paths::Surroundings;
use crate::agent::gateways::follow_gateways;
use crate::agent::path_check::PathCheck;
use crate::agent::run::{RunError, io_error};
use crate::agent::shared_source::SharedSource;
use crate::agent::sweeps::{UsageMonitor, report_sweeps};
use crate::agent::unanswered::ProxyTakeover;
use crate::operator::connection_log::LogMaps;
use crate::paths::KernelReader;
use crate::peers::{PeerLink, source_addresses};
use lb_proxy::ProxyReader;

/// The attached programs, and their tables.
pub(super) struct KernelPath {
    pub(super) datapath: Datapath,
    pub(super) tables: Tables,
    pub(super) peer: Option<PeerLink>,
    pub(super) flow_sweeper: Arc<FlowSweeper>,
    pub(super) socket_resets: SocketResets,
    /// True if the cgroup may have containers, whose connections the agent cannot reset.
    lacks_container_access: bool,
    blocked_containers: Option<BlockedContainers>,
    pub(super) quiet_closer: Arc<QuietCloser>,
    watched_addresses: watch::Sender<WatchedAddresses>,
    pub(super) blocked_clients: BlockedClients,
    shared_source: SharedSource,
    pub(super) proxy_takeover: ProxyTakeover,
    path_check: PathCheck,
    /// The source addresses for which the tables expect the answers to probes.
    probed_sources: BTreeSet<IpAddr>,
    /// Both are `None` if the firewall is bypassed.
    pub(super) gate: Option<Gate>,
    pub(super) conntrack_cleaner: Option<ConntrackCleaner>,
    /// `None` until [`Self::check_host`].
    host_checks: Option<HostChecks>,
    /// Why the program for replies of servers on this host is not attached.
    egress_failure: Option<Concern>,
}

/// The maps that other threads own, and the host's rules for the first plan.
pub(super) struct KernelHandles {
    pub(super) queue: QueueMaps,
    pub(super) log: LogMaps,
    pub(super) reader: KernelReader,
    pub(super) rules: Arc<HostRules>,
}

/// Opens the tables of `datapath`, and returns them with their content.
pub(super) fn open_tables(
    datapath: &Datapath,
    config: &Config,
) -> Result<(Tables, KernelTables), RunError> {
    let (addresses, peer_addresses) = source_addresses(config);
    let sources = SnatConfig {
        addresses,
        peer_addresses,
        ports: config.snat.ports.clone(),
    };
    let mut tables = Tables::open(datapath, &sources)?;
    // Only read adopted tables. Newly created tables are empty, so reading them would waste time.
    let installed = match datapath.adopted {
        true => tables.read_installed()?,
        false => tables.empty(),
    };
    tables.rewrite_targets(&installed)?;
    tables.set_timeouts(&config.timeouts)?;
    Ok((tables, installed))
}

impl KernelPath {
    /// Starts the threads and tasks. `installed` is the content of the `tables`.
    pub(super) fn start(
        (datapath, tables): (Datapath, Tables),
        installed: &KernelTables,
        proxy: ProxyReader,
        surroundings: &Surroundings<'_>,
    ) -> Result<(Self, KernelHandles), RunError> {
        let &Surroundings {
            config,
            events,
            history,
            host_events,
            nics,
        } = surroundings;
        if datapath.hook == Hook::Tc {
            lro::disable_or_watch(config, nics.clone(), events.clone());
        }
        let cgroup = datapath.cgroup.as_ref();
        let connect_hook = match cgroup.filter(|it| it.reset_scope != ResetScope::NONE) {
            None => ConnectHook::Absent,
            Some(_) if installed.services.is_empty() => ConnectHook::New,
            Some(_) => ConnectHook::Adopted,
        };
        let rules = watch_rules(config, connect_hook, nics.clone(), events.clone());
        let routes = Routes::watch();
        let gate = Gate::start(&datapath, config, nics.clone(), routes.clone())?;
        let closed = gate.as_ref().map(|_| datapath.reopen_typed_map("CLOSED"));
        let cleaner = closed.transpose()?.map(ConntrackCleaner::start).transpose();
        let cleaner = cleaner.map_err(io_error("start the thread for connection tracking"))?;
        let frame_socket = FrameSocket::open().map_err(io_error("open a packet socket"))?;
        let blocked_clients = BlockedClients::default();
        let events_received = events::spawn(&datapath, events.clone(), blocked_clients.clone())?;
        #[cfg(feature = "kernel-log")]
        let mut datapath = datapath;
        #[cfg(feature = "kernel-log")]
        if let Err(error) = events::print_kernel_log(&mut datapath) {
            warn!(%error, "cannot print the log of the kernel program");
        }
        let (queue, retries) = QueueMaps::of(&datapath)?;
        let log = LogMaps::open(&datapath)?;
        let last_sweep = Arc::new(Mutex::new(Arc::new(Sweep::default())));
        let sweep = Arc::clone(&last_sweep);
        let known_peers = Arc::new(KnownPeers::new(config.peers.is_some()));
        let peer = PeerLink::start(
            config,
            &datapath,
            sweep,
            host_events.clone(),
            Arc::clone(&known_peers),
            installed.targets.keys().copied(),
        )?;
        let quiet_sockets = QuietSockets::new(SocketTable::open(&datapath)?);
        let closed = Arc::new(ClosedFlows::new(FlowMaps::open(&datapath)?));
        let table = FlowMaps::open(&datapath)?;
        let quiet_closer = QuietFlows::new(table, Arc::clone(&known_peers), Arc::clone(&closed))
            .and_then(|flows| QuietCloser::start(flows, quiet_sockets))
            .map_err(io_error("start the thread that closes quiet connections"))?;
        let proxy_takeover = ProxyTakeover::default();
        let flow_sweeper = {
            let usage = UsageMonitor::open(&datapath, history.clone(), proxy_takeover.clone())?;
            let others = (SocketTable::open(&datapath)?, proxy.clone());
            let on_sweep = report_sweeps(Arc::clone(&last_sweep), events.clone(), usage, others);
            let table = FlowMaps::open(&datapath)?;
            let resets = FlowResets::start(table, frame_socket, Arc::clone(&known_peers), retries);
            let resets = resets.map_err(io_error("start the thread that resets connections"))?;
            let (table, timeouts) = (FlowMaps::open(&datapath)?, flow_timeouts(config, installed));
            let adopted = installed.targets.keys().copied().collect();
            let table = (table, Shortages::open(&datapath)?);
            FlowSweeper::start(table, resets, timeouts, adopted, on_sweep)
                .map_err(io_error("start the thread for the connection tables"))?
        };
        let flow_sweeper = Arc::new(flow_sweeper);
        let weak_sweeper = Arc::downgrade(&flow_sweeper);
        tokio::spawn(follow_gateways(
            weak_sweeper.clone(),
            nics.clone(),
            known_peers,
            proxy,
        ));
        let socket_resets =
            SocketResets::start(SocketTable::open(&datapath)?, datapath.cgroup.is_some());
        let socket_resets = socket_resets.map_err(io_error(
            "start the thread that resets connections of this host",
        ))?;
        let (watched_addresses, address_updates) = watch::channel(WatchedAddresses::of(config));
        let mut link_mtus = LinkMtus::open(&datapath)?;
        watch_link_mtus(
            config.interfaces.clone(),
            nics.clone(),
            routes,
            move |mtus| {
                link_mtus.update(mtus);
            },
        );
        let mut own_macs = OwnMacs::open(&datapath)?;
        let shared_source = SharedSource::default();
        let callbacks = Callbacks {
            on_move: Box::new(move |change| {
                if let Some(flow_sweeper) = weak_sweeper.upgrade() {
                    flow_sweeper.redirect(change);
                }
            }),
            on_own_macs: Box::new(move |macs| own_macs.update(macs)),
            on_shared_source: shared_source.route_callback(),
        };
        NextHopWatcher::spawn(
            datapath.interfaces.clone(),
            address_updates,
            source_addresses(config).0,
            events.clone(),
            callbacks,
        )
        .map_err(io_error("read routes and neighbours from netlink"))?;
        let reader = KernelReader::open(
            &datapath,
            events_received,
            Arc::clone(&flow_sweeper),
            last_sweep,
            closed,
        )?;
        let prober = PathProber::new(FlowMaps::open(&datapath)?);
        let prober = prober.map_err(io_error("open the sockets of the path check"))?;
        let lacks_container_access = config.cgroup.cgroup().is_some() && !containers::can_reset();
        if lacks_container_access && config.steers_containers() {
            let Concern { what, mend, .. } = containers::proxy_note();
            info!("{what} {mend}");
        }
        let path = Self {
            lacks_container_access,
            blocked_containers: BlockedContainers::watch(&datapath)?,
            blocked_clients,
            shared_source,
            proxy_takeover,
            path_check: PathCheck::new(prober, events.clone()),
            probed_sources: BTreeSet::new(),
            gate,
            conntrack_cleaner: cleaner,
            datapath,
            tables,
            peer,
            flow_sweeper,
            socket_resets,
            quiet_closer: Arc::new(quiet_closer),
            watched_addresses,
            host_checks: None,
            egress_failure: None,
        };
        Ok((
            path,
            KernelHandles {
                queue,
                log,
                reader,
                rules,
            },
        ))
    }

    /// Starts the checks of the host. This may change a sysctl.
    pub(super) fn check_host(&mut self, config: &Config, nics: NicUpdates, missed: MissedClients) {
        self.host_checks = Some(HostChecks::start(config, nics, missed));
    }

    /// Undoes [`Self::check_host`].
    pub(super) async fn stop_host_checks(&mut self) {
        if let Some(host_checks) = self.host_checks.take() {
            host_checks.stop().await;
        }
    }

    /// Attaches the programs of an `extension`, if there is one.
    pub(super) async fn extend(
        &mut self,
        extension: Option<Extension>,
        events: &HostEvents,
    ) -> Result<(), RunError> {
        if let Some(extension) = extension {
            self.datapath.extend(extension, events).await?;
            self.tables.reopen(&self.datapath)?;
        }
        Ok(())
    }

    /// Applies a new configuration, before its plan.
    pub(super) fn configure(&self, config: &Config) {
        self.watched_addresses
            .send_replace(WatchedAddresses::of(config));
        if let Some(gate) = &self.gate {
            gate.configure(config);
        }
        if let Some(host_checks) = &self.host_checks {
            host_checks.configure(config);
        }
        if let Some(peer) = &self.peer {
            peer.configure(config);
        }
    }

    /// Applies the timeouts of a new configuration, after its plan.
    pub(super) fn set_timeouts(&mut self, agent: &Agent) -> Result<(), RunError> {
        self.flow_sweeper
            .set_timeouts(flow_timeouts(agent.config(), agent.installed()));
        Ok(self.tables.set_timeouts(&agent.config().timeouts)?)
    }

    /// Renews the lease, and reports if it had ended.
    pub(super) fn renew_lease(
        &mut self,
        agent: &Agent,
        events: &HostEvents,
    ) -> Result<(), RunError> {
        let mut configured = agent.config().services.values();
        if !configured.any(|service| service.route == Route::Leader) {
            return Ok(self.tables.remove_lease()?);
        }
        let mut services = agent.installed().services.values();
        if let Some(ended) = self.tables.renew_lease()?
            && services.any(|service| service.settings.needs_agent)
        {
            let text = format!(
                "the route `leader` forwards again: it had stopped for {} s, after {} s without an \
                 agent",
                ended.as_secs(),
                lease::DURATION.as_secs()
            );
            warn!("{text}");
            events.report_problem(text);
        }
        Ok(())
    }

    /// Attaches the programs again if they were removed, or if the NICs have changed.
    pub(super) async fn reattach(
        &mut self,
        nics: &NicUpdates,
        events: &HostEvents,
    ) -> Result<(), RunError> {
        self.datapath.reattach_if_needed(events).await?;
        let nics = Arc::clone(&nics.borrow());
        self.datapath.update_reply_hooks(&nics).await;
        self.datapath.accept_local(&nics).await;
        Ok(())
    }

    /// Writes a plan of `agent` to the maps, and resets the connections of `reset_targets`.
    pub(super) async fn apply(
        &mut self,
        plan: &[Op],
        reset_targets: Vec<TargetId>,
        agent: &Agent,
        events: &HostEvents,
    ) -> Result<(), RunError> {
        let needs = Needs::of_plan(plan);
        let extension = (self.datapath).load_extension(needs, agent.config(), events)?;
        self.extend(extension, events).await?;
        if plan.iter().any(Op::reaches_this_host) {
            self.attach_egress().await;
        }
        let started = Instant::now();
        for op in plan {
            self.tables.apply(op)?;
        }
        let took_us = started.elapsed().as_micros();
        debug!(steps = plan.len(), took_us, "changed the tables");
        if !reset_targets.is_empty() {
            let (former_leaders, other_targets): (Vec<TargetId>, Vec<_>) = reset_targets
                .iter()
                .copied()
                .partition(|&id| agent.needs_leader(id));
            self.flow_sweeper
                .reset(Urgency::LeaderChange, former_leaders.clone());
            self.flow_sweeper.reset(Urgency::Other, other_targets);
            self.socket_resets.reset(&reset_targets, former_leaders);
            if let Some(peer) = &self.peer {
                peer.request_sync();
            }
        }
        self.abort_handshakes(agent);
        let changes_target = |op: &Op| matches!(op, Op::SetTarget { .. } | Op::ClearTarget { .. });
        if let Some(peer) = self
            .peer
            .as_mut()
            .filter(|_| plan.iter().any(changes_target))
        {
            peer.targets_changed();
        }
        if plan.iter().any(|op| matches!(op, Op::SetService { .. })) {
            self.flow_sweeper
                .set_timeouts(flow_timeouts(agent.config(), agent.installed()));
        }
        Ok(())
    }

    /// Ends the calls of `connect()` that wait for a server that is DOWN.
    pub(super) fn abort_handshakes(&self, agent: &Agent) {
        // The search costs time for each target, and most balancers steer no socket.
        let targets = self
            .socket_resets
            .has_sockets()
            .then(|| agent.down_targets());
        self.socket_resets.set_down(targets.unwrap_or_default());
    }

    /// Keeps new connections away from the source ports of the host, if it sends from the VIP.
    pub(super) fn avoid_host_ports(&mut self, agent: &Agent, nics: &Nics) {
        self.shared_source.update(agent, nics, &mut self.tables);
    }

    /// Sends probes of the path check.
    pub(super) fn probe_paths(
        &mut self,
        probes: Vec<PathProbe>,
        config: &Config,
    ) -> Result<(), RunError> {
        for probe in &probes {
            if self.probed_sources.insert(probe.path.source) {
                self.tables.add_source_address(probe.path.source)?;
            }
        }
        let ports = self.shared_source.source_ports(config);
        self.path_check.start(probes, ports);
        Ok(())
    }

    /// Returns the messages about the containers in the cgroup.
    pub(super) fn container_concerns(&self, config: &Config) -> Vec<Concern> {
        let mut concerns = Vec::from_iter(
            self.blocked_containers
                .iter()
                .flat_map(BlockedContainers::concern),
        );
        if self.lacks_container_access {
            concerns.extend(config.steers_containers().then(containers::proxy_note));
            let has_direct = self.socket_resets.has_hidden_sockets();
            concerns.extend(has_direct.then(containers::direct_concern));
        }
        concerns
    }

    async fn attach_egress(&mut self) {
        let error = self.datapath.attach_egress().await.err();
        let error = error.map(|error| format!("{error:#}"));
        if let Some(error) = &error {
            error!(error, "servers on this host cannot reply to clients");
        }
        self.egress_failure = error.map(|error| Concern {
            urgency: lb_api::Urgency::Now,
            what: format!("Servers on this host cannot reply to clients: {error}."),
            mend: "Remove the cause, and restart lb.".to_owned(),
            manual: "reference/networks.md#servers-on-the-balancers-own-host".to_owned(),
        });
    }

    /// Returns the messages for the operator.
    pub(super) fn concerns(&self, nics: &Nics, detours: Option<&Detours>) -> Vec<Concern> {
        let mut concerns = self.datapath.concerns();
        concerns.extend(self.datapath.size_concern());
        concerns.extend(self.blocked_clients.concern(nics, detours));
        concerns.extend(detours.and_then(Detours::concern));
        concerns.extend(self.host_checks.iter().flat_map(HostChecks::concerns));
        concerns.extend(self.shared_source.concern());
        concerns.extend(self.egress_failure.clone());
        concerns.extend(
            self.datapath
                .cgroup
                .iter()
                .flat_map(|cgroup| cgroup.concern()),
        );
        concerns
    }

    /// Detaches the programs, and removes all pins.
    pub(super) async fn detach(self) {
        if let Some(peer) = self.peer {
            peer.leave().await;
        }
        if let Err(error) = self.datapath.detach().await {
            warn!(%error, "cannot remove all pins");
        }
        if let Some(host_checks) = self.host_checks {
            host_checks.stop().await;
        }
    }
}

/// Returns how long connections are kept: the general timeouts, and the idle timeout per service.
fn flow_timeouts(config: &Config, installed: &KernelTables) -> FlowTimeouts {
    let idle_timeouts = config.services.values().filter_map(|service| {
        let entry = installed.services.get(&service.listen)?;
        Some((entry.id, IdlePolicy::of(service)))
    });
    FlowTimeouts {
        closed: config.timeouts,
        idle: idle_timeouts.collect(),
        ..FlowTimeouts::default()
    }
}
