//! The agent's main loop. It passes events from the kernel, health checks and operators to the
//! engine, and executes the engine's actions.
//!
//! At the start, the steps that can fail come before the steps that change the host. The VIPs are
//! added last. If the start fails, only the changes that this agent has made are undone.
//!
//! A regular stop undoes all changes that `on_stop` does not keep. If the agent is killed, the
//! pinned maps and programs and the VIPs stay: traffic continues, and the next agent adopts them.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lb_api::{AgentEvent, Concern, EventKind};
use lb_common::tables::target::TargetId;
use lb_config::{Config, Member, OnStop, PoolName};
use lb_engine::{Action, Agent, Event, Notice, Op, TICK};
use parking_lot::Mutex;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tokio::task::{spawn_blocking, yield_now};
use tokio::time::MissedTickBehavior;
use tracing::{debug, error, info, warn};

use crate::shell::agent::config_reader::ConfigReader;
use crate::shell::agent::host_network::HostNetwork;
use crate::shell::agent::layers::ConfigLayers;
use crate::shell::agent::options::RunOptions;
use crate::shell::agent::peers::next_request;
use crate::shell::agent::state_files::StateFileWatcher;
use crate::shell::agent::sweeps::{UsageMonitor, report_sweeps};
use crate::shell::checks::probe::Probes;
use crate::shell::kernel::counters::Counters;
use crate::shell::kernel::events;
use crate::shell::kernel::flows::{
    FlowMaps, FlowResets, FlowSweeper, FlowTimeouts, Sweep, Urgency,
};
use crate::shell::kernel::link_mtus::LinkMtus;
use crate::shell::kernel::load::{Datapath, OpenError};
use crate::shell::kernel::own_macs::OwnMacs;
use crate::shell::kernel::queue::{ConnectionQueue, QueueMaps};
use crate::shell::kernel::sockets::{SocketResets, SocketTable};
use crate::shell::kernel::tables::{SnatConfig, TableError, Tables};
use crate::shell::network::frame_socket::FrameSocket;
use crate::shell::network::host_checks::{HostChecks, MissedClients};
use crate::shell::network::link_mtus::watch_link_mtus;
use crate::shell::network::next_hops::{
    Callbacks, NextHopWatcher, WatchedAddresses, virtual_link_kinds,
};
use crate::shell::network::nics::{NicUpdates, Nics};
use crate::shell::network::resolver::BackgroundResolver;
use crate::shell::network::vips::VipManager;
use crate::shell::operator::admin::{self, BindError, Query, Socket};
use crate::shell::operator::agent_view::AgentResources;
use crate::shell::operator::connection_log::{ConnectionLog, LogMaps};
use crate::shell::operator::haproxy_socket;
use crate::shell::operator::history::History;
use crate::shell::operator::snapshot::SnapshotCache;
use crate::shell::operator::trace::Tracer;
use crate::shell::operator::web::WebServer;
use crate::shell::peers::{PeerLink, source_addresses};
use crate::shell::process::clock::current_time;
use crate::shell::process::host_events::HostEvents;
use crate::shell::process::supervisor::Supervisor;

/// Time between two measurements of the open connections and their rate.
const LOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Error that stops the agent.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The admin socket cannot be opened.
    #[error(transparent)]
    Socket(#[from] BindError),
    /// The BPF programs or maps cannot be loaded.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A BPF map cannot be read or written. The data path continues with the current tables, and a
    /// restarted agent adopts them.
    #[error("cannot access the BPF maps")]
    Tables(#[from] TableError),
    /// A service on all addresses would get the connections for a server on this host.
    #[error("{0}")]
    Loop(String),
    /// A system call failed.
    #[error("cannot {action}")]
    Io {
        /// What failed, as in "cannot open a packet socket".
        action: &'static str,
        /// Error of the operating system.
        source: io::Error,
    },
}

pub(super) fn io_error(action: &'static str) -> impl FnOnce(io::Error) -> RunError {
    move |source| RunError::Io { action, source }
}

/// Capacity of the event channel to the main loop. If it is full, the senders wait.
const EVENTS_MAX: usize = 1024;

/// Runs the agent until SIGTERM or SIGINT.
///
/// # Errors
/// The agent cannot start, or a BPF map cannot be read or written.
pub async fn run(file: Config, options: RunOptions) -> Result<(), RunError> {
    let mut terminate = signal(SignalKind::terminate()).map_err(io_error("handle SIGTERM"))?;
    let hangup = signal(SignalKind::hangup()).map_err(io_error("handle SIGHUP"))?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(io_error("handle SIGINT"))?;
    let socket = Socket::bind(&options.run_dir.join(admin::SOCKET_NAME))?;
    let haproxy_socket = Socket::bind(&options.run_dir.join(haproxy_socket::SOCKET_NAME))?;
    let mut layers = ConfigLayers::load(file, &options).await;
    layers.network = HostNetwork::read(&layers.without_overrides(), &options.bpffs).await?;
    let config = layers.effective(current_time());
    config.check_wildcard_loops().map_err(RunError::Loop)?;
    layers.network.warn_about_omitted_addresses(&config);
    let virtual_links = virtual_link_kinds(&config.interfaces).await;
    let datapath = Datapath::open(&config, &virtual_links, &options.bpffs).await?;
    let (queries, query_receiver) = admin::query_channel();
    tokio::spawn(admin::serve(socket, queries.clone()));
    let snapshots = SnapshotCache::new(queries.clone());
    tokio::spawn(haproxy_socket::serve(haproxy_socket, snapshots));

    let rollback = datapath.rollback();
    let mut balancer = match Balancer::start(layers, options, datapath, queries).await {
        Ok(balancer) => balancer,
        Err(cause) => {
            rollback.run().await;
            return Err(cause);
        }
    };
    let outcome = tokio::select! {
        outcome = balancer.serve(query_receiver, hangup) => outcome,
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    };
    match outcome {
        Ok(()) => balancer.stop().await,
        Err(cause) => {
            error!("stopping because of an error, the data path continues");
            let text =
                format!("the agent stopped because of an error, the data path continues: {cause}");
            balancer.history.add(AgentEvent {
                bad: true,
                ..AgentEvent::new(EventKind::Agent, text)
            });
            balancer.history.close().await;
            return Err(cause);
        }
    }
    Ok(())
}

/// The running agent, without the signals and queries that the main loop reads.
pub(crate) struct Balancer {
    /// Events that the engine has not handled yet.
    pub(crate) events: mpsc::Receiver<Event>,
    pub(crate) layers: ConfigLayers,
    /// The effective configuration: all layers combined.
    pub(crate) config: Config,
    /// Member lists of clusters that are not applied yet.
    pub(crate) pending_members: BTreeMap<PoolName, Vec<Member>>,
    pub(crate) options: RunOptions,
    pub(crate) config_reader: ConfigReader,
    /// Why the last reload failed.
    pub(crate) reload_error: Option<String>,
    /// Why the program for replies of servers on this host is not attached.
    pub(crate) egress_failure: Option<Concern>,
    pub(crate) agent: Agent,
    pub(crate) tables: Tables,
    pub(crate) flow_sweeper: Arc<FlowSweeper>,
    socket_resets: SocketResets,
    pub(crate) probes: Probes,
    pub(crate) resolver: BackgroundResolver,
    pub(crate) watched_addresses: watch::Sender<WatchedAddresses>,
    pub(crate) web_server: WebServer,
    pub(crate) connection_log: ConnectionLog,
    pub(crate) queue: ConnectionQueue,
    pub(crate) tracer: Arc<Tracer>,
    pub(crate) resources: Arc<AgentResources>,
    /// Delay of the last tick.
    pub(crate) loop_delay: Duration,
    pub(crate) last_sweep: Arc<Mutex<Arc<Sweep>>>,
    pub(crate) vip_manager: VipManager,
    pub(crate) datapath: Datapath,
    supervisor: Supervisor,
    pub(crate) history: History,
    pub(crate) host_events: HostEvents,
    pub(crate) host_checks: HostChecks,
    pub(crate) nics: NicUpdates,
    state_files: StateFileWatcher,
    pub(crate) peer: Option<PeerLink>,
}

impl Balancer {
    async fn start(
        layers: ConfigLayers,
        options: RunOptions,
        mut datapath: Datapath,
        queries: mpsc::Sender<Query>,
    ) -> Result<Self, RunError> {
        let (events, event_receiver) = mpsc::channel(EVENTS_MAX);
        let config = layers.effective(current_time());
        let (own_sources, peer_addresses) = source_addresses(&config);
        let sources = SnatConfig {
            addresses: own_sources.clone(),
            peer_addresses,
            ports: config.snat.ports.clone(),
        };
        let mut tables = Tables::open(&mut datapath, &sources)?;
        // Only read adopted tables. Newly created tables are empty, so reading them would waste
        // time.
        let installed = match datapath.adopted {
            true => tables.read_installed()?,
            false => tables.empty(),
        };
        let adopted: Vec<TargetId> = installed.targets.keys().copied().collect();
        tables.rewrite_targets(&installed)?;
        tables.set_timeouts(&config.timeouts)?;
        let (agent, first_actions) = Agent::new(config.clone(), installed, Instant::now());
        let history = History::open(&options.run_dir);
        history.retain_pools(&config);
        let host_events = history.record_host_events();
        let state_files = StateFileWatcher::watch(&options.run_dir);
        let frame_socket = FrameSocket::open().map_err(io_error("open a packet socket"))?;
        let vip_manager = VipManager::start(datapath.vip_interfaces(), host_events.clone());
        let vip_manager = vip_manager.map_err(io_error("announce the VIPs"))?;
        let events_received = events::spawn(&mut datapath, events.clone())?;
        #[cfg(feature = "kernel-log")]
        if let Err(error) = events::print_kernel_log(&mut datapath) {
            warn!(%error, "cannot print the log of the kernel program");
        }
        let queue_maps = QueueMaps::take(&mut datapath)?;
        let queue_history = history.clone();
        let queue = ConnectionQueue::start(
            queue_maps,
            datapath.pinned_maps(),
            FlowMaps::open(&mut datapath)?,
            &config,
            move |notice| queue_history.record_notice(notice),
        );
        let queue = queue.map_err(io_error("start the thread for waiting connections"))?;
        let log_maps = LogMaps::open(&mut datapath)?;
        let connection_log = ConnectionLog::start(log_maps, queue.reader(), &config);
        let connection_log = connection_log.map_err(io_error("start the connection log"))?;
        let last_sweep = Arc::new(Mutex::new(Arc::new(Sweep::default())));
        let sweep = Arc::clone(&last_sweep);
        let peer = PeerLink::start(&config, &mut datapath, sweep, host_events.clone());
        let timeouts = flow_timeouts(&config, &agent);
        let flow_sweeper = {
            let usage = UsageMonitor::new(Counters::open(&datapath)?, history.clone());
            let sockets = SocketTable::open(&datapath)?;
            let on_sweep = report_sweeps(Arc::clone(&last_sweep), events.clone(), usage, sockets);
            let table = FlowMaps::open(&mut datapath)?;
            let resets =
                FlowResets::start(table, frame_socket, config.peers.is_some(), queue.retries());
            let resets = resets.map_err(io_error("start the thread that resets connections"))?;
            let table = FlowMaps::open(&mut datapath)?;
            FlowSweeper::start(table, resets, timeouts, adopted, on_sweep)
                .map_err(io_error("start the thread for the connection tables"))?
        };
        let flow_sweeper = Arc::new(flow_sweeper);
        let weak_sweeper = Arc::downgrade(&flow_sweeper);
        let socket_resets =
            SocketResets::start(SocketTable::open(&datapath)?, datapath.cgroup.is_some());
        let socket_resets = socket_resets.map_err(io_error(
            "start the thread that resets connections of this host",
        ))?;
        let (watched_addresses, address_updates) = watch::channel(WatchedAddresses::of(&config));
        let nics = Nics::watch().await;
        let nics = nics.map_err(io_error("read the interfaces from netlink"))?;
        let mut link_mtus = LinkMtus::open(&datapath)?;
        watch_link_mtus(config.interfaces.clone(), nics.clone(), move |mtus| {
            link_mtus.update(mtus);
        });
        let missed_clients = MissedClients::default();
        let tracer = Tracer::new(datapath.pinned_maps(), nics.clone(), missed_clients.clone());
        let hook = datapath.hook;
        let mut own_macs = OwnMacs::open(&mut datapath)?;
        let callbacks = Callbacks {
            on_move: Box::new(move |neighbour_move| {
                if let Some(flow_sweeper) = weak_sweeper.upgrade() {
                    flow_sweeper.redirect(neighbour_move);
                }
            }),
            on_own_macs: Box::new(move |macs| own_macs.update(macs)),
        };
        NextHopWatcher::spawn(
            datapath.interfaces.clone(),
            address_updates,
            own_sources,
            events.clone(),
            callbacks,
        )
        .map_err(io_error("read routes and neighbours from netlink"))?;
        let mut probes =
            Probes::start(&config, &events).map_err(io_error("start the health checks"))?;
        probes.set_resolver(options.resolver.clone());
        let mut balancer = Self {
            events: event_receiver,
            agent,
            tables,
            flow_sweeper,
            socket_resets,
            probes,
            resolver: BackgroundResolver::new(options.resolver.clone(), &events),
            web_server: WebServer::start(queries, history.clone())
                .map_err(io_error("start the web server"))?,
            loop_delay: Duration::ZERO,
            resources: Arc::new(AgentResources::open(
                &datapath,
                connection_log.status(),
                events_received,
                queue.reader(),
            )?),
            connection_log,
            queue,
            last_sweep,
            vip_manager,
            tracer: Arc::new(tracer),
            datapath,
            supervisor: Supervisor::find(Instant::now()),
            watched_addresses,
            options,
            config_reader: ConfigReader::default(),
            reload_error: None,
            egress_failure: None,
            // This may change a sysctl, so it comes after all steps that can fail.
            host_checks: HostChecks::start(&config, hook, nics.clone(), missed_clients),
            nics,
            config,
            layers,
            pending_members: BTreeMap::new(),
            history,
            host_events,
            state_files,
            peer,
        };
        balancer.record_start();
        if let Err(cause) = balancer.activate(first_actions).await {
            balancer.host_checks.stop().await;
            balancer.vip_manager.remove_added().await;
            return Err(cause);
        }
        let has_nics = !balancer.datapath.interfaces.is_empty();
        info!(
            interface = balancer.datapath.describe_interfaces(),
            hook = has_nics.then(|| display(balancer.datapath.hook)),
            adopted = balancer.datapath.adopted,
            "the data path is up"
        );
        balancer.web_server.configure(&balancer.config.web);
        Ok(balancer)
    }

    /// Adds the start of the agent to the history.
    fn record_start(&self) {
        let version = env!("CARGO_PKG_VERSION");
        let interfaces = self.datapath.describe_interfaces();
        let start_kind = match self.datapath.adopted {
            true => "adopted the existing data path",
            false => "attached a new data path",
        };
        let text = format!("the agent started: lb {version} on {interfaces} {start_kind}");
        self.history.add(AgentEvent::new(EventKind::Agent, text));
    }

    /// Adds the VIPs, then executes the engine's `first_actions`. Before this, attaching the BPF
    /// program was the only change on the host.
    async fn activate(&mut self, first_actions: Vec<Action>) -> Result<(), RunError> {
        for action in &first_actions {
            if let Action::SetVips(vips) = action {
                let added = self.vip_manager.add_missing(&vips.wanted).await;
                added.map_err(io_error("add the VIPs to the interface"))?;
            }
        }
        self.execute(first_actions).await
    }

    /// Handles events and queries. Returns only with an error.
    async fn serve(
        &mut self,
        mut query_receiver: mpsc::Receiver<Query>,
        mut hangup: Signal,
    ) -> Result<(), RunError> {
        let mut tick = tokio::time::interval(TICK);
        let mut load_tick = tokio::time::interval(LOAD_INTERVAL);
        load_tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The addresses may have changed during the start.
        self.nics.mark_changed();
        loop {
            // Answer the waiting queries first. Applying a plan can take long, and operators and
            // the web page must not have to wait for a second plan.
            for _ in 0..query_receiver.len() {
                if let Ok(query) = query_receiver.try_recv() {
                    self.answer_query(query).await?;
                }
            }
            self.supervisor.notify(&self.agent, Instant::now());
            let event = tokio::select! {
                Some(event) = self.events.recv() => Some(event),
                () = self.probes.wait_for_notification() => None,
                // The engine has deferred changes for its next plan. Yield first, so that other
                // events and queries are not delayed.
                () = yield_now(), if self.agent.has_deferred_changes() => None,
                Some(query) = query_receiver.recv() => {
                    self.answer_query(query).await?;
                    continue;
                }
                Some(()) = hangup.recv() => {
                    self.config_reader.request(&self.options, None);
                    continue;
                }
                (file, waiters) = self.config_reader.finished() => {
                    self.config_reader.start_if_requested(&self.options);
                    self.reload(file, waiters).await?;
                    continue;
                }
                file = self.state_files.wait_for_removal() => {
                    self.restore_state_file(file);
                    continue;
                }
                Some(services) = self.queue.wait_for_change() => Some(Event::Waiting { services }),
                Ok(()) = self.nics.changed() => {
                    self.apply_own_addresses().await?;
                    continue;
                }
                _ = load_tick.tick() => {
                    self.measure_load();
                    continue;
                }
                Some(request) = next_request(&mut self.peer) => {
                    self.answer_target_request(request)?;
                    continue;
                }
                due = tick.tick() => {
                    self.loop_delay = due.elapsed();
                    self.datapath.reattach_if_needed(&self.host_events).await?;
                    let nics = Arc::clone(&self.nics.borrow());
                    self.datapath.update_reply_hooks(&nics).await;
                    Some(Event::Tick)
                }
            };
            // Handle all events that arrived while the last plan was applied in one batch, so that
            // they result in one new plan.
            let queued_events = std::iter::from_fn(|| self.events.try_recv().ok());
            let reports = self.probes.take_reports().into_iter();
            let events: Vec<Event> = reports.chain(event).chain(queued_events).collect();
            let actions = self.agent.handle_all(Instant::now(), events);
            self.execute(actions).await?;
            self.apply_discovery().await?;
        }
    }

    /// Measures the connections in another thread, because the measurement reads the counters of
    /// each target.
    fn measure_load(&self) {
        let (resources, installed) = (Arc::clone(&self.resources), self.agent.share_installed());
        spawn_blocking(move || {
            if let Err(error) = resources.measure_load(&installed) {
                warn!(%error, "cannot measure the rate of connections");
            }
        });
    }

    pub(crate) async fn execute(&mut self, actions: Vec<Action>) -> Result<(), RunError> {
        for action in actions {
            match action {
                Action::Apply(plan) => {
                    if plan.iter().any(Op::reaches_this_host) {
                        self.attach_egress().await;
                    }
                    self.apply(&plan)?;
                }
                Action::CheckNow { pool, server } => self.probes.check_now(&pool, &server),
                Action::SetCheckInterval {
                    pool,
                    server,
                    interval,
                } => self.probes.set_interval(&pool, &server, interval),
                Action::ListMembers { pool, server } => {
                    self.probes.request_members(&self.config, &pool, &server);
                }
                Action::SetMembers { pool, members } => {
                    self.pending_members.insert(pool, members);
                }
                Action::ResolveHost { host } => self.resolver.look_up(host),
                Action::SetHostAddresses { host, addresses } => {
                    self.resolver.set_addresses(host, addresses)
                }
                Action::SetVips(vips) => self.vip_manager.update(&vips).await,
                Action::Notice(notice) => {
                    if let Notice::Service {
                        service,
                        after_pause: true,
                        ..
                    } = &notice
                    {
                        self.delete_pause(service);
                    }
                    self.history.record_notice(&notice);
                }
            }
        }
        Ok(())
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
        });
    }

    fn apply(&mut self, plan: &[Op]) -> Result<(), RunError> {
        let reset_targets = plan.iter().filter_map(|op| match op {
            Op::ResetConnections { id } => Some(*id),
            _ => None,
        });
        let reset_targets: Vec<_> = reset_targets.collect();
        let causes = reset_targets
            .iter()
            .map(|&id| (id, self.agent.reset_cause(id)));
        self.connection_log.record_reset_causes(causes);
        let started = Instant::now();
        for op in plan {
            self.tables.apply(op)?;
        }
        let took_us = started.elapsed().as_micros();
        debug!(steps = plan.len(), took_us, "changed the tables");
        if !reset_targets.is_empty() {
            let (former_leaders, other_targets): (Vec<TargetId>, Vec<_>) = reset_targets
                .into_iter()
                .partition(|&id| self.agent.needs_leader(id));
            self.flow_sweeper
                .reset(Urgency::LeaderChange, former_leaders.clone());
            self.flow_sweeper.reset(Urgency::Other, other_targets);
            self.socket_resets.reset(former_leaders);
            if let Some(peer) = &self.peer {
                peer.request_sync();
            }
        }
        if plan.iter().any(|op| matches!(op, Op::SetService { .. })) {
            self.flow_sweeper
                .set_timeouts(flow_timeouts(&self.config, &self.agent));
        }
        Ok(())
    }

    /// Detaches the data path and removes the VIPs, or leaves both for the next agent.
    async fn stop(self) {
        self.supervisor.notify_stopping();
        // Close the event channel first, so that no sender stays blocked on a full channel.
        drop(self.events);
        drop(self.probes);
        let data_path = match self.config.on_stop {
            OnStop::Detach => "is detached",
            OnStop::Leave => "continues",
        };
        let text = format!("the agent was stopped, the data path {data_path}");
        self.history.add(AgentEvent::new(EventKind::Agent, text));
        self.history.close().await;
        match self.config.on_stop {
            OnStop::Detach => {
                info!("stopping: detaching the data path");
                self.layers.members.remove_file();
            }
            OnStop::Leave => {
                info!("stopping: the data path continues, and the next agent adopts it");
                return;
            }
        }
        // Detach the program before the VIPs are removed. In between, the host's own TCP stack
        // answers packets of open connections with a RST.
        if let Err(error) = self.datapath.detach().await {
            warn!(%error, "cannot remove all pins");
        }
        self.host_checks.stop().await;
        self.vip_manager.remove_all().await;
    }
}

/// Returns how long connections are kept: the general timeouts, and the idle timeout per service.
pub(crate) fn flow_timeouts(config: &Config, agent: &Agent) -> FlowTimeouts {
    let installed = &agent.installed().services;
    let idle_timeouts = config.services.values().filter_map(|service| {
        let entry = installed.get(&service.listen)?;
        Some((entry.id, (service.idle_timeout, service.on_idle)))
    });
    FlowTimeouts {
        closed: config.timeouts,
        idle: idle_timeouts.collect(),
    }
}
