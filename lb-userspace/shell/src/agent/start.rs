//! Starts the agent with its configuration file, or else with the last valid file.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lb_api::{AgentEvent, EventKind};
use lb_checks::credentials;
use lb_checks::probe::Probes;
use lb_config::Config;
use lb_engine::balancer::{Startup, StateFile};
use lb_host::network::nics::Nics;
use lb_host::network::resolver::BackgroundResolver;
use lb_host::process::clock::current_time;
use lb_host::process::log::with_causes;
use lb_host::process::state_files::StateFiles;
use lb_kernel::load::Datapath;
use lb_kernel::load::leftovers::Leftover;
use tokio::sync::mpsc;
use tracing::{error, warn};

use crate::agent::abandoned::AbandonedPaths;
use crate::agent::build::Build;
use crate::agent::config_reader::ConfigReader;
use crate::agent::data_paths::{DataPaths, Surroundings};
use crate::agent::options::{RunOptions, ValidFile};
use crate::agent::replies::Waiters;
use crate::agent::run::{MainLoop, RunError, SETTLING_TIME, io_error};
use crate::agent::supervisor::Supervisor;
use crate::agent::{attach, host_network, last_valid, ports, reports};
use crate::kubernetes::PodWatches;
use crate::operator::admin::{self, Query, Socket};
use crate::operator::agent_view::AgentResources;
use crate::operator::haproxy_socket;
use crate::operator::history::History;
use crate::operator::web::WebServer;

/// Capacity of the event channel to the main loop. If it is full, the senders wait.
const EVENTS_MAX: usize = 1024;

/// Returns the running agent, and the receiver for its queries.
///
/// # Errors
/// Why the agent cannot start with its configuration file.
pub(super) async fn start(
    options: &RunOptions,
) -> Result<(MainLoop, mpsc::Receiver<Query>), RunError> {
    let started = start_with_any_file(options).await;
    if started.is_err() && has_abandoned_path(options).await {
        error!(
            "the start has failed; the data path of the previous agent goes on without failover, \
             and its writes stop after 60 s, unless it is from lb 0.7.0 or earlier"
        );
    }
    started
}

/// Returns true if a previous agent has left a data path in this network namespace.
async fn has_abandoned_path(options: &RunOptions) -> bool {
    for leftover in Leftover::find_all(&options.bpffs).unwrap_or_default() {
        if !leftover.is_in_other_namespace().await && leftover.is_abandoned() {
            return true;
        }
    }
    false
}

async fn start_with_any_file(
    options: &RunOptions,
) -> Result<(MainLoop, mpsc::Receiver<Query>), RunError> {
    let fallback = last_valid::find(options).await;
    // Missing files for health checks are only logged. The agent starts without them.
    let file = match options.load(|_| Vec::new()) {
        Err(cause) if fallback.is_none() => return Err(cause.into()),
        file => file,
    };
    let (queries, query_receiver) = admin::query_channel();
    let mut sockets = Some(Sockets::bind(&options.run_dir)?);
    // A copy with the same text would fail in the same way.
    let fallback = fallback.filter(|copy| !file.as_ref().is_ok_and(|file| file.text == copy.text));
    let cause = match file {
        Ok(file) => match start_with(file, options, &mut sockets, &queries).await {
            Ok(main_loop) => return Ok((main_loop, query_receiver)),
            Err(cause) => cause,
        },
        Err(cause) => RunError::from(cause),
    };
    let Some(copy) = fallback else {
        return Err(cause);
    };
    let Ok(mut main_loop) = start_with(copy, options, &mut sockets, &queries).await else {
        return Err(cause);
    };
    let message = match cause {
        RunError::Config(error) => error.to_string(),
        cause => with_causes(&cause),
    };
    let effect = "running with the last valid file";
    let reload_error = reports::log_unused_file(effect, &message, &main_loop.history);
    main_loop.reload_error = Some(reload_error);
    main_loop.uses_last_valid_file = true;
    Ok((main_loop, query_receiver))
}

/// Tries to start with `file`, and saves it as the last valid file if that works. The first attempt
/// that gets past [`attach()`] takes the `sockets` and serves them, also for a later attempt.
async fn start_with(
    file: ValidFile,
    options: &RunOptions,
    sockets: &mut Option<Sockets>,
    queries: &mpsc::Sender<Query>,
) -> Result<MainLoop, RunError> {
    let attached = attach(file.config, options).await?;
    if let Some(sockets) = sockets.take() {
        sockets.serve(queries);
    }
    let rollback = attached.datapath.as_ref().map(Datapath::rollback);
    let started = activate(attached, file.tls, options, queries.clone()).await;
    if let Ok(main_loop) = &started {
        last_valid::save(&main_loop.files, options, file.text);
    } else if let Some(rollback) = rollback {
        rollback.run().await;
    }
    started
}

/// An agent that has only attached the kernel program so far.
struct Attached {
    startup: Startup,
    config: Config,
    files: StateFiles,
    pod_watches: PodWatches,
    datapath: Option<Datapath>,
}

/// Loads the saved state, and attaches the kernel program if the configuration needs it.
async fn attach(file: Config, options: &RunOptions) -> Result<Attached, RunError> {
    let services = file.kubernetes_services();
    let pod_watches = PodWatches::start(options.kubernetes.clone(), &services).await;
    for (_, fault) in credentials::check_files(&file) {
        error!("servers cannot be checked because of a missing or invalid file: {fault}");
    }
    let (mut startup, files) = (
        Startup::new(file),
        StateFiles::with_state_dir(&options.run_dir, &options.state_dir),
    );
    for file in StateFile::OF_ENGINE {
        // While the agent was stopped, Docker may have given the addresses to other containers.
        if file != StateFile::Hosts || !options.resolver.uses_docker().await {
            files.load(file, |content| startup.load(file, content));
        }
    }
    let (mut resolved, known) = startup.host_names();
    options.resolver.resolve_config(&mut resolved, known).await;
    let with_servers = startup.set_servers(&resolved, &pod_watches.reports());
    let network = host_network::read(&with_servers).await?;
    let config = startup
        .set_network(network, current_time())
        .map_err(RunError::Loop)?;
    // The listeners are opened after the programs have been replaced. The new programs would then pass
    // the clients to the other program on the port.
    if has_abandoned_path(options).await
        && let Some(why) = ports::find_conflict(&config)
    {
        return Err(RunError::Listen(why));
    }
    let datapath = attach::attach(&config, options, &files).await?;
    Ok(Attached {
        startup,
        config,
        files,
        pod_watches,
        datapath,
    })
}

/// Starts all threads, adds the VIPs, and executes the engine's first actions.
async fn activate(
    attached: Attached,
    tls: lb_tls::Services,
    options: &RunOptions,
    queries: mpsc::Sender<Query>,
) -> Result<MainLoop, RunError> {
    let Attached {
        mut startup,
        config,
        files,
        pod_watches,
        datapath,
    } = attached;
    let (events, event_receiver) = mpsc::channel(EVENTS_MAX);
    let history = History::open(files.clone());
    let host_events = history.record_host_events();
    let nics = Nics::watch().await;
    let nics = nics.map_err(io_error("read the interfaces from netlink"))?;
    let surroundings = Surroundings {
        config: &config,
        events: &events,
        history: &history,
        host_events: &host_events,
        nics: &nics,
    };
    let is_adopted = datapath.as_ref().is_some_and(|datapath| datapath.adopted);
    let (paths, installed, rules) = DataPaths::start(datapath, files.clone(), tls, &surroundings)?;
    startup.set_rules(rules);
    let engine = startup.finish(installed, is_adopted, paths.peer_status(), current_time());
    let mut probes =
        Probes::start(&config, &events).map_err(io_error("start the health checks"))?;
    probes.set_resolver(options.resolver.clone());
    let resources = AgentResources::new(Arc::clone(&paths.reader), paths.connection_log.status());
    let haproxy_socket = haproxy_socket::FurtherSocket::new(queries.clone(), &options.run_dir);
    let web_server = WebServer::start(queries, history.clone());
    let web_server = web_server.map_err(io_error("start the web server"))?;
    let (version, description) = (env!("CARGO_PKG_VERSION"), paths.describe_start());
    let text = format!("the agent started: lb {version} {description}");
    history.add(AgentEvent::new(EventKind::Agent, text));
    let mut main_loop = MainLoop {
        engine,
        events: event_receiver,
        received: Vec::new(),
        waiters: Waiters::new(),
        options: options.clone(),
        config_reader: ConfigReader::default(),
        reloaded_tls: None,
        reload_error: None,
        uses_last_valid_file: false,
        paths,
        probes,
        sessions: Default::default(),
        resolver: BackgroundResolver::new(options.resolver.clone(), &events),
        pod_watches,
        web_server,
        haproxy_socket,
        resources: Arc::new(resources),
        loop_delay: Duration::ZERO,
        release_memory_at: Some(Instant::now() + SETTLING_TIME),
        size_warning: Default::default(),
        supervisor: Supervisor::find(Instant::now()),
        history,
        nics,
        files: files.clone(),
    };
    let activated = async {
        main_loop.paths.activate(main_loop.engine.agent()).await?;
        main_loop.execute().await
    };
    if let Err(cause) = activated.await {
        main_loop.paths.deactivate().await;
        return Err(cause);
    }
    // A trial must disturb nothing.
    if options.trial.is_none() {
        let abandoned = AbandonedPaths::watch(&options.bpffs, &config, host_events.clone());
        main_loop.paths.abandoned = abandoned.await;
    }
    Build::CURRENT.log_if_slower();
    main_loop.paths.log_start();
    reports::log_listeners(&config);
    for concern in main_loop.paths.tls.report().concerns {
        warn!("{} {}", concern.what, concern.mend);
    }
    main_loop.size_warning.update(main_loop.engine.config());
    main_loop.web_server.configure(&config.web);
    main_loop
        .haproxy_socket
        .configure(config.haproxy_socket.path.as_deref());
    tokio::spawn(files.keep_restoring(host_events));
    main_loop.history.mark_running().await;
    Ok(main_loop)
}

/// The sockets in the run directory. Binding them fails if another agent uses the directory.
struct Sockets {
    admin: Socket,
    haproxy: Socket,
}

impl Sockets {
    fn bind(run_dir: &Path) -> Result<Self, RunError> {
        Ok(Self {
            admin: Socket::bind(&run_dir.join(admin::SOCKET_NAME))?,
            haproxy: Socket::bind(&run_dir.join(haproxy_socket::SOCKET_NAME))?,
        })
    }

    fn serve(self, queries: &mpsc::Sender<Query>) {
        tokio::spawn(admin::serve(self.admin, queries.clone()));
        tokio::spawn(haproxy_socket::serve(self.haproxy, queries.clone()));
    }
}
