//! The agent's main loop. It passes events from the kernel, health checks and operators to the
//! engine, and executes the engine's actions.
//!
//! At the start, the steps that can fail come before the steps that change the host. The VIPs are
//! added last. If the start fails, only the changes that this agent has made are undone.
//!
//! A regular stop undoes all changes that `on_stop` does not keep. If the agent is killed, the
//! pinned maps and programs and the VIPs stay: traffic continues, and the next agent adopts them.

use std::io;
use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lb_api::{AgentEvent, EventKind};
use lb_checks::probe::Probes;
use lb_config::{LoadError, OnStop};
use lb_engine::balancer::StateFile;
use lb_engine::{Balancer, Event, TICK};
use lb_host::network::nics::NicUpdates;
use lb_host::network::resolver::BackgroundResolver;
use lb_host::process::clock::current_time;
use lb_host::process::memory;
use lb_host::process::state_files::StateFiles;
use lb_kernel::load::OpenError;
use lb_kernel::tables::TableError;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio::task::{spawn_blocking, yield_now};
use tokio::time::MissedTickBehavior;
use tracing::{error, info, warn};

use crate::agent::build::SizeWarning;
use crate::agent::config_reader::ConfigReader;
use crate::agent::config_watcher::ConfigWatcher;
use crate::agent::data_paths::{DataPaths, PathRequest};
use crate::agent::options::RunOptions;
use crate::agent::replies::Waiters;
use crate::agent::sessions::Sessions;
use crate::agent::signals::{self, Signals};
use crate::agent::start::start;
use crate::agent::supervisor::Supervisor;
use crate::agent::{host_network, peers};
use crate::kubernetes::PodWatches;
use crate::operator::admin::{BindError, Query};
use crate::operator::agent_view::AgentResources;
use crate::operator::haproxy_socket::FurtherSocket;
use crate::operator::history::History;
use crate::operator::web::WebServer;
use crate::peers::PeerRequest;

/// Time between two measurements of the open connections and their rate.
const LOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Time from a start or a reload until its first checks and plans have freed their memory.
pub(super) const SETTLING_TIME: Duration = Duration::from_secs(10);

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

/// Runs the agent until SIGTERM or SIGINT.
///
/// # Errors
/// The agent cannot start, or a BPF map cannot be read or written.
// An `async fn` is compiled in the crate that polls it, and the command line is hardly optimized.
#[inline(never)]
pub fn run(runtime: &Runtime, options: RunOptions) -> Result<(), RunError> {
    runtime.block_on(start_and_serve(options))
}

async fn start_and_serve(options: RunOptions) -> Result<(), RunError> {
    memory::limit_free_pages();
    let (mut stop, reload) = signals::handle(&options).map_err(io_error("handle signals"))?;
    let watcher = ConfigWatcher::start(&options);
    let (mut main_loop, query_receiver) = start(&options).await?;
    let proxy = main_loop.paths.reader.proxy.clone();
    let stopping = async {
        stop.wait().await;
        proxy.http().finish_requests().await;
    };
    let outcome = tokio::select! {
        outcome = main_loop.serve(query_receiver, reload, watcher) => outcome,
        () = stopping => Ok(()),
    };
    match outcome {
        Ok(()) => main_loop.stop().await,
        Err(cause) => {
            error!("stopping because of an error, the data path continues");
            let text =
                format!("the agent stopped because of an error, the data path continues: {cause}");
            main_loop.history.add(AgentEvent {
                bad: true,
                ..AgentEvent::new(EventKind::Agent, text)
            });
            main_loop.history.close().await;
            main_loop.paths.stop(OnStop::Leave).await;
            main_loop.files.flush();
            return Err(cause);
        }
    }
    Ok(())
}

/// The running agent, without the signals and queries that the main loop reads.
pub(super) struct MainLoop {
    pub(super) engine: Balancer,
    /// Events that the engine has not handled yet.
    pub(super) events: mpsc::Receiver<Event>,
    /// Events that were taken from their queues, and come before those that are still there.
    pub(super) received: Vec<Event>,
    pub(super) waiters: Waiters,
    pub(super) options: RunOptions,
    pub(super) config_reader: ConfigReader,
    /// The certificates of a reload that the engine has neither applied nor rejected yet.
    pub(super) reloaded_tls: Option<lb_tls::Services>,
    /// Why the last reload failed.
    pub(super) reload_error: Option<String>,
    /// True if the agent could not start with its file, and no reload has succeeded since.
    pub(super) uses_last_valid_file: bool,
    pub(super) paths: DataPaths,
    pub(super) probes: Probes,
    pub(super) sessions: Sessions,
    pub(super) resolver: BackgroundResolver,
    pub(super) pod_watches: PodWatches,
    pub(super) web_server: WebServer,
    pub(super) haproxy_socket: FurtherSocket,
    pub(super) resources: Arc<AgentResources>,
    /// Delay of the last tick.
    pub(super) loop_delay: Duration,
    /// When free memory is next returned to the operating system.
    pub(super) release_memory_at: Option<Instant>,
    pub(super) size_warning: SizeWarning,
    pub(super) supervisor: Supervisor,
    pub(super) history: History,
    pub(super) nics: NicUpdates,
    pub(super) files: StateFiles,
}

impl MainLoop {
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
            self.supervisor.notify(self.engine.agent(), Instant::now());
            let has_work = self.engine.agent().has_deferred_changes() || !self.received.is_empty();
            let event = tokio::select! {
                Some(event) = self.events.recv() => Some(event),
                () = self.probes.wait_for_notification() => None,
                // Yield first, so that deferred work does not delay other events and queries.
                () = yield_now(), if has_work => None,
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
                request = self.paths.next_request() => match request {
                    PathRequest::Waiting(services) => Some(Event::Waiting { services }),
                    PathRequest::Notice(notice) => {
                        self.history.record_notice(&notice);
                        continue;
                    }
                    PathRequest::Peer(request) => {
                        let has_news = matches!(request, PeerRequest::Changed);
                        peers::answer(request, &mut self.engine, &mut self.paths)?;
                        if has_news {
                            self.coordinate().await?;
                        }
                        continue;
                    }
                },
                Ok(()) = self.nics.changed() => {
                    self.apply_own_addresses().await?;
                    continue;
                }
                _ = load_tick.tick() => {
                    self.measure_load();
                    self.measure_requests();
                    self.release_memory_if_due();
                    self.sessions.expire();
                    self.end_rebalances();
                    self.received.extend(self.paths.read_established(self.engine.agent()));
                    self.paths.refresh(self.engine.agent())
                }
                due = tick.tick() => {
                    self.loop_delay = due.elapsed();
                    self.paths.tick(self.engine.agent()).await?;
                    self.coordinate().await?;
                    Some(Event::Tick)
                }
            };
            self.handle_events(event).await?;
        }
    }

    /// Moves the results of checks, then `event`, then all other events to `received`.
    pub(super) fn receive(&mut self, event: Option<Event>) {
        let queued_events = std::iter::from_fn(|| self.events.try_recv().ok());
        let reports = self.probes.take_reports().into_iter();
        self.received
            .extend(reports.chain(event).chain(queued_events));
    }

    /// Handles all events that arrived while the last plan was applied in one batch, so that they
    /// result in one new plan.
    pub(super) async fn handle_events(&mut self, event: Option<Event>) -> Result<(), RunError> {
        self.receive(event);
        self.engine
            .handle_events(Instant::now(), take(&mut self.received));
        self.execute().await
    }

    async fn apply_pods(&mut self) -> Result<(), RunError> {
        self.engine
            .set_pods(&self.pod_watches.reports(), current_time());
        self.execute().await
    }

    async fn apply_own_addresses(&mut self) -> Result<(), RunError> {
        let interfaces = &self.engine.network().interfaces;
        let addresses = host_network::addresses(&self.nics.borrow_and_update(), interfaces);
        self.engine.set_own_addresses(addresses, current_time());
        self.execute().await
    }

    /// Gives the engine all events and addresses that have arrived, before it acts on a command.
    pub(super) async fn catch_up(&mut self) -> Result<(), RunError> {
        if self.nics.has_changed().unwrap_or(false) {
            self.apply_own_addresses().await?;
        }
        self.handle_events(None).await
    }

    /// Runs a round of the exchange with the other balancers, if there are any.
    pub(super) async fn coordinate(&mut self) -> Result<(), RunError> {
        if self.engine.config().peers.is_none() {
            return Ok(());
        }
        self.catch_up().await?;
        let round = peers::read_round(
            &self.paths,
            self.engine.agent(),
            &self.sessions,
            self.host_concerns(),
        );
        self.engine.coordinate(round, current_time());
        self.execute().await
    }

    /// Measures the connections in another thread, because the measurement reads the counters of
    /// each target.
    fn measure_load(&self) {
        let (resources, installed) = (
            Arc::clone(&self.resources),
            self.engine.agent().share_installed(),
        );
        spawn_blocking(move || {
            if let Err(error) = resources.measure_load(&installed) {
                warn!(%error, "cannot measure the rate of connections");
            }
        });
    }

    /// Measures the requests of the mode `http` in another thread.
    fn measure_requests(&self) {
        if self.paths.reader.proxy.http().is_started() {
            let (resources, history) = (Arc::clone(&self.resources), self.history.clone());
            let agent = self.engine.agent().clone();
            spawn_blocking(move || resources.measure_requests(&agent, &history));
        }
    }

    /// Releases the free pages once after a start or a reload. Doing that regularly would delay
    /// the other threads, because it locks their heaps.
    fn release_memory_if_due(&mut self) {
        let due = self.release_memory_at.take_if(|at| *at <= Instant::now());
        if due.is_some() {
            spawn_blocking(memory::release_free_pages);
        }
    }

    /// Detaches the data path and removes the VIPs, or leaves both for the next agent.
    async fn stop(self) {
        self.supervisor.notify_stopping();
        // Close the event channel first, so that no sender stays blocked on a full channel.
        drop(self.events);
        drop(self.probes);
        let on_stop = self.engine.config().on_stop;
        let data_path = match on_stop {
            OnStop::Detach => "is detached",
            OnStop::Leave => "continues",
        };
        let text = format!("the agent was stopped, the data path {data_path}");
        self.history.add(AgentEvent::new(EventKind::Agent, text));
        self.history.close().await;
        match on_stop {
            OnStop::Detach => {
                info!("stopping: detaching the data path");
                self.files
                    .delete(StateFile::deleted_by_detach(self.options.watch_config));
            }
            OnStop::Leave => {
                info!("stopping: the data path continues, and the next agent adopts it")
            }
        }
        self.paths.stop(on_stop).await;
        self.files.flush();
    }
}
