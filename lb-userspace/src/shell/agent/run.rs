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

use lb_api::{AgentEvent, EventKind};
use lb_checks::probe::Probes;
use lb_config::{Config, KnownPods, LoadError, Member, OnStop, PoolName};
use lb_engine::{Action, Agent, Event, Notice, TICK};
use lb_host::network::nics::{NicUpdates, Nics};
use lb_host::network::resolver::BackgroundResolver;
use lb_host::process::clock::current_time;
use lb_host::process::memory;
use lb_kernel::load::{Datapath, OpenError};
use lb_kernel::tables::TableError;
use tokio::sync::mpsc;
use tokio::task::{spawn_blocking, yield_now};
use tokio::time::MissedTickBehavior;
use tracing::{error, info, warn};

use crate::shell::agent::config_reader::ConfigReader;
use crate::shell::agent::config_watcher::ConfigWatcher;
use crate::shell::agent::coordination::Coordination;
use crate::shell::agent::data_paths::{DataPaths, PathRequest, Surroundings};
use crate::shell::agent::handover::Departure;
use crate::shell::agent::last_valid;
use crate::shell::agent::layers::ConfigLayers;
use crate::shell::agent::options::RunOptions;
use crate::shell::agent::pods::{self, PodProblems};
use crate::shell::agent::signals::{self, Signals};
use crate::shell::agent::start::start;
use crate::shell::agent::state_files::StateFileWatcher;
use crate::shell::agent::supervisor::Supervisor;
use crate::shell::kubernetes::PodWatches;
use crate::shell::operator::admin::{BindError, Query};
use crate::shell::operator::agent_view::AgentResources;
use crate::shell::operator::history::History;
use crate::shell::operator::web::WebServer;

/// Time between two measurements of the open connections and their rate.
const LOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Error that stops the agent.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The configuration file is invalid.
    #[error(transparent)]
    Config(#[from] LoadError),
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
    /// The proxy cannot listen for a service.
    #[error("{0}")]
    Listen(String),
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
pub async fn run(options: RunOptions) -> Result<(), RunError> {
    memory::limit_free_pages();
    let (mut stop, reload) = signals::handle(&options).map_err(io_error("handle signals"))?;
    let watcher = ConfigWatcher::start(&options);
    let (mut balancer, query_receiver) = start(&options).await?;
    let outcome = tokio::select! {
        outcome = balancer.serve(query_receiver, reload, watcher) => outcome,
        () = stop.wait() => Ok(()),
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
            balancer.paths.stop(OnStop::Leave).await;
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
    /// True if the agent could not start with its file, and no reload has succeeded since.
    pub(crate) uses_last_valid_file: bool,
    pub(crate) agent: Agent,
    pub(crate) paths: DataPaths,
    pub(crate) probes: Probes,
    pub(crate) resolver: BackgroundResolver,
    pub(crate) pod_watches: PodWatches,
    pub(super) pod_problems: PodProblems,
    pub(crate) web_server: WebServer,
    pub(crate) resources: Arc<AgentResources>,
    /// Delay of the last tick.
    pub(crate) loop_delay: Duration,
    supervisor: Supervisor,
    pub(crate) history: History,
    pub(crate) nics: NicUpdates,
    state_files: StateFileWatcher,
    /// `None` without `[peers]`.
    pub(crate) coordination: Option<Coordination>,
    pub(crate) departure: Departure,
}

impl Balancer {
    pub(super) async fn start(
        layers: ConfigLayers,
        options: RunOptions,
        datapath: Option<Datapath>,
        pod_watches: PodWatches,
        queries: mpsc::Sender<Query>,
    ) -> Result<Self, RunError> {
        let (events, event_receiver) = mpsc::channel(EVENTS_MAX);
        let config = layers.effective(current_time());
        let history = History::open(&options.run_dir);
        history.retain_pools(&config);
        let host_events = history.record_host_events();
        let state_files = StateFileWatcher::watch(&options.run_dir);
        let nics = Nics::watch().await;
        let nics = nics.map_err(io_error("read the interfaces from netlink"))?;
        let surroundings = Surroundings {
            config: &config,
            events: &events,
            history: &history,
            host_events: &host_events,
            nics: &nics,
        };
        let (paths, installed) = DataPaths::start(datapath, &options.run_dir, &surroundings)?;
        let (agent, first_actions) = Agent::new(config.clone(), installed, Instant::now());
        let mut probes =
            Probes::start(&config, &events).map_err(io_error("start the health checks"))?;
        probes.set_resolver(options.resolver.clone());
        let resources =
            AgentResources::new(Arc::clone(&paths.reader), paths.connection_log.status());
        let is_adopted = paths.kernel.iter().any(|kernel| kernel.datapath.adopted);
        let links = paths.peer_status();
        let coordination = Coordination::start(&layers.file, &options.run_dir, links, is_adopted);
        let mut balancer = Self {
            events: event_receiver,
            agent,
            paths,
            probes,
            resolver: BackgroundResolver::new(options.resolver.clone(), &events),
            pod_watches,
            pod_problems: PodProblems::new(),
            web_server: WebServer::start(queries, history.clone())
                .map_err(io_error("start the web server"))?,
            loop_delay: Duration::ZERO,
            resources: Arc::new(resources),
            supervisor: Supervisor::find(Instant::now()),
            options,
            config_reader: ConfigReader::default(),
            reload_error: None,
            uses_last_valid_file: false,
            nics,
            config,
            layers,
            pending_members: BTreeMap::new(),
            history,
            state_files,
            coordination,
            departure: None,
        };
        let (version, paths) = (env!("CARGO_PKG_VERSION"), balancer.paths.describe_start());
        let text = format!("the agent started: lb {version} {paths}");
        balancer
            .history
            .add(AgentEvent::new(EventKind::Agent, text));
        if let Err(cause) = balancer.activate(first_actions).await {
            balancer.paths.deactivate().await;
            return Err(cause);
        }
        balancer.paths.log_start();
        balancer.web_server.configure(&balancer.config.web);
        Ok(balancer)
    }

    /// Adds the VIPs, then executes the engine's `first_actions`. Before this, attaching the BPF
    /// program was the only change on the host.
    async fn activate(&mut self, first_actions: Vec<Action>) -> Result<(), RunError> {
        self.paths.activate(&self.config, &first_actions).await?;
        self.execute(first_actions).await?;
        self.paths.finish_configuration(&self.agent)
    }

    /// Handles events and queries. Returns only with an error.
    async fn serve(
        &mut self,
        mut query_receiver: mpsc::Receiver<Query>,
        mut reload: Signals,
        mut watcher: ConfigWatcher,
    ) -> Result<(), RunError> {
        let mut tick = tokio::time::interval(TICK);
        let mut load_tick = tokio::time::interval(LOAD_INTERVAL);
        load_tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The addresses may have changed during the start.
        self.nics.mark_changed();
        self.apply_pods().await?;
        loop {
            // Let the caller see a signal to stop. If each plan takes longer than a tick, an event
            // is always ready, and tokio only interrupts the loop after about a hundred plans.
            yield_now().await;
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
                () = reload.wait() => {
                    self.config_reader.request(&self.options, None);
                    continue;
                }
                Some(()) = watcher.changed() => {
                    self.config_reader.request(&self.options, None);
                    continue;
                }
                (file, waiters) = self.config_reader.finished() => {
                    self.config_reader.start_if_requested(&self.options);
                    self.reload(file, waiters).await?;
                    continue;
                }
                () = self.pod_watches.changed() => {
                    self.apply_pods().await?;
                    continue;
                }
                file = self.state_files.wait_for_removal() => {
                    self.restore_state_file(file);
                    continue;
                }
                request = self.paths.next_request() => match request {
                    PathRequest::Waiting(services) => Some(Event::Waiting { services }),
                    PathRequest::Peer(request) => {
                        self.answer_peer_request(request).await?;
                        continue;
                    }
                },
                Ok(()) = self.nics.changed() => {
                    self.apply_own_addresses().await?;
                    continue;
                }
                _ = load_tick.tick() => {
                    self.measure_load();
                    self.paths.refresh(&self.config)
                }
                due = tick.tick() => {
                    self.loop_delay = due.elapsed();
                    self.paths.tick().await?;
                    self.coordinate().await?;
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
                Action::Apply(plan) => self.paths.apply(&plan, &self.agent).await?,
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
                Action::SetVips(vips) => self.paths.set_vips(&vips).await,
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
                // The next start of a container still needs these files.
                if !self.options.watch_config {
                    last_valid::remove(&self.options.run_dir);
                    pods::save(&self.options.run_dir, &KnownPods::new());
                }
            }
            OnStop::Leave => {
                info!("stopping: the data path continues, and the next agent adopts it")
            }
        }
        self.paths.stop(self.config.on_stop).await;
    }
}
