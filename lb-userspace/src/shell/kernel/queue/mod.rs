//! Connections that wait for a server.
//!
//! A thread reads the packets that the kernel program reports in the map QUEUED, stores them in
//! [`Queues`], and periodically runs the program in `admission` on them, which forwards them if a
//! server is available. The thread has its own buffers, so a flood of SYNs does not delay the
//! agent's decisions.
//!
//! The thread also repeats the SYN of a connection that a server has refused, so that it goes to
//! another server.

mod admission;
mod frames;
mod inbox;
mod reader;
mod rejecter;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::pin::pin;
use std::time::{Duration, Instant};
use std::{io, thread};

use admission::AdmissionProgram;
use aya::maps::{Array, MapData, PerCpuArray, RingBuf};
pub use inbox::Retries;
use inbox::{Arrival, Inbox};
use lb_common::tables::queue::{QueuedFrame, WaitingUntil};
use lb_common::tables::timeouts::Timeouts;
use lb_config::{Config, Route, ServiceName};
use lb_engine::Notice;
use lb_engine::queue::{Admitter, QueueLimits, Queues, ROUND};
pub use reader::QueueReader;
use rejecter::Rejecter;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{error, warn};

use crate::shell::kernel::flows::FlowMaps;
use crate::shell::kernel::load::{Datapath, OpenError, PinnedMaps};
use crate::shell::kernel::tables::kernel_timeouts;
use crate::shell::network::frame_socket::FrameSocket;
use crate::shell::process::open_files::explain_exhaustion;

/// Controls the thread, which ends when this is dropped.
#[derive(Debug)]
pub struct ConnectionQueue {
    settings: watch::Sender<QueueSettings>,
    reader: QueueReader,
    retries: Retries,
    without_server: watch::Receiver<BTreeSet<SocketAddr>>,
}

/// Minimum queue timeout of a paused service. The timeout starts when the pause ends.
const MIN_TIMEOUT_AFTER_PAUSE: Duration = Duration::from_secs(1);

/// Pause before the thread starts again after an error.
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// The maps through which the kernel program and the queue thread communicate.
pub struct QueueMaps {
    queued: RingBuf<MapData>,
    recent_syns: PerCpuArray<MapData, QueuedFrame>,
    waiting: Array<MapData, WaitingUntil>,
}

impl QueueMaps {
    /// Takes the maps of `datapath`.
    ///
    /// # Errors
    /// A map does not exist or has another type.
    pub fn take(datapath: &mut Datapath) -> Result<Self, OpenError> {
        Ok(Self {
            queued: datapath.take_typed_map("QUEUED")?,
            recent_syns: datapath.take_typed_map("RECENT_SYNS")?,
            waiting: datapath.take_typed_map("WAITING")?,
        })
    }
}

/// The part of the configuration that the thread needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct QueueSettings {
    names: BTreeMap<SocketAddr, ServiceName>,
    limits: BTreeMap<SocketAddr, QueueLimits>,
    timeouts: Timeouts,
    /// True if ended connections are logged.
    logs_connections: bool,
    /// True if a service can retry a connection on another server.
    has_retries: bool,
}

impl QueueSettings {
    fn of(config: &Config) -> Self {
        let services = config.services.values();
        let limits = services
            .filter(|service| !service.queue_timeout.is_zero() || service.pause.is_some())
            .map(|service| {
                let min_timeout = service
                    .pause
                    .map_or(Duration::ZERO, |_| MIN_TIMEOUT_AFTER_PAUSE);
                let limits = QueueLimits {
                    timeout: service.queue_timeout.max(min_timeout),
                    paused_until: service.pause.map(|pause| pause.until),
                    length: service.max_queue as usize,
                };
                (service.listen, limits)
            });
        let names = config.services.values();
        Self {
            names: names
                .map(|service| (service.listen, service.name.clone()))
                .collect(),
            limits: limits.collect(),
            timeouts: kernel_timeouts(&config.timeouts),
            logs_connections: !config.log.log_filter().is_off(),
            has_retries: !config.interfaces.is_empty()
                && (config.services.values())
                    .any(|service| service.retries > 0 && service.route != Route::Leader),
        }
    }

    fn has_queue(&self) -> bool {
        !self.limits.is_empty()
    }

    fn needs_program(&self) -> bool {
        self.has_queue() || self.has_retries
    }
}

impl ConnectionQueue {
    /// Starts the thread. `tables` and `flows` are the maps of the data path. `report` is called
    /// when a service has a server again.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(
        maps: QueueMaps,
        tables: PinnedMaps,
        flows: FlowMaps,
        config: &Config,
        report: impl Fn(&Notice) + Send + 'static,
    ) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let (inbox, retries) = {
            let _runtime = runtime.enter();
            Inbox::open(maps.queued, maps.recent_syns)?
        };
        let (without_server_sender, without_server) = watch::channel(BTreeSet::new());
        let worker = QueueWorker {
            without_server: without_server_sender,
            inbox,
            // Opened now, because it is needed when no file descriptor is free.
            socket: FrameSocket::open()?,
            waiting: maps.waiting,
            tables,
            flows,
            queues: Queues::default(),
            reader: QueueReader::default(),
            report: Box::new(report),
        };
        let reader = worker.reader.clone();
        let (settings, settings_receiver) = watch::channel(QueueSettings::of(config));
        let thread = thread::Builder::new().name("queue".to_owned());
        thread.spawn(move || runtime.block_on(worker.run(settings_receiver)))?;
        Ok(Self {
            settings,
            reader,
            retries,
            without_server,
        })
    }

    /// Applies a new configuration.
    pub fn configure(&self, config: &Config) {
        let new = QueueSettings::of(config);
        self.settings.send_if_modified(|settings| {
            let is_new = *settings != new;
            *settings = new;
            is_new
        });
    }

    /// Returns a handle that requests another server for unanswered connections.
    pub fn retries(&self) -> Retries {
        self.retries.clone()
    }

    /// Waits until the services change in which connections wait for a server, and returns them.
    pub async fn wait_for_change(&mut self) -> Option<BTreeSet<SocketAddr>> {
        self.without_server.changed().await.ok()?;
        Some(self.without_server.borrow_and_update().clone())
    }

    /// Returns a reader for the state of the queues.
    pub fn reader(&self) -> QueueReader {
        self.reader.clone()
    }
}

struct QueueWorker {
    inbox: Inbox,
    socket: FrameSocket,
    waiting: Array<MapData, WaitingUntil>,
    tables: PinnedMaps,
    flows: FlowMaps,
    queues: Queues,
    reader: QueueReader,
    without_server: watch::Sender<BTreeSet<SocketAddr>>,
    report: Box<dyn Fn(&Notice) + Send>,
}

impl QueueWorker {
    /// Runs until the sender of the settings is dropped. After an error, rejects connections for a
    /// while, and starts again with a new program.
    async fn run(mut self, mut settings: watch::Receiver<QueueSettings>) {
        let mut logged_error = String::new();
        loop {
            // Until a connection may need the program, it would only waste memory.
            let arrivals = tokio::select! {
                needed = settings.wait_for(QueueSettings::needs_program) => match needed {
                    Ok(_) => Vec::new(),
                    Err(_) => return,
                },
                arrivals = self.inbox.read() => arrivals,
            };
            let Err(error) = self.serve(&mut settings, arrivals).await else {
                return;
            };
            let error = explain_error(&error);
            let has_queue = settings.borrow().has_queue();
            if self.reader.set_error(&error, has_queue) && error != logged_error {
                match has_queue {
                    true => error!(error, "connections cannot wait for a server; trying again"),
                    false => warn!(error, "a retry has to wait for the client's next SYN"),
                }
                logged_error = error;
            }
            let services = settings.borrow().limits.keys().copied().collect();
            self.reject_until_restart(services).await;
            if !settings.borrow().needs_program() {
                self.reader.clear_error();
            }
        }
    }

    /// Rejects the connections that wait for `services`, and those that arrive within
    /// [`RESTART_PAUSE`].
    async fn reject_until_restart(&mut self, services: BTreeSet<SocketAddr>) {
        let (flows, socket) = (&self.flows, &self.socket);
        let mut rejecter = Rejecter { flows, socket };
        let no_room = services
            .iter()
            .map(|&service| (service, QueueLimits::default()));
        self.queues.set_limits(&no_room.collect());
        self.queues.run_round(Instant::now(), &mut rejecter);
        self.without_server.send_replace(BTreeSet::new());
        let mut restart = pin!(sleep(RESTART_PAUSE));
        loop {
            let mut arrivals = tokio::select! {
                () = &mut restart => return,
                arrivals = self.inbox.read() => arrivals,
            };
            // Without a queue, the client's own next SYN gets another server or the refusal.
            arrivals.retain(|arrival| match arrival {
                Arrival::Packet(_) => true,
                Arrival::Retry(connection) => services.contains(&connection.service),
            });
            add_all(&mut self.queues, arrivals, &self.inbox, &mut rejecter);
        }
    }

    /// Serves the queues until the sender of the settings is dropped.
    async fn serve(
        &mut self,
        settings: &mut watch::Receiver<QueueSettings>,
        first_arrivals: Vec<Arrival>,
    ) -> anyhow::Result<()> {
        let (waiting, socket) = (&mut self.waiting, &self.socket);
        let mut admission =
            AdmissionProgram::load(&self.tables, &self.flows, waiting, socket, &self.reader)?;
        self.reader.clear_error();
        let configure = |settings: &QueueSettings,
                         queues: &mut Queues,
                         admission: &mut AdmissionProgram<'_>| {
            queues.set_limits(&settings.limits);
            admission.configure(settings.timeouts, settings.logs_connections)
        };
        configure(
            &settings.borrow_and_update(),
            &mut self.queues,
            &mut admission,
        )?;
        admission.prepare_round()?;
        self.reader.update(&self.queues);
        add_all(
            &mut self.queues,
            first_arrivals,
            &self.inbox,
            &mut admission,
        );
        // Use one timer for all rounds. If a new timer were started after each packet, it would
        // never expire during a flood.
        let mut next_round = pin!(sleep(ROUND));
        loop {
            self.reader.update(&self.queues);
            let is_waiting = !self.queues.is_empty();
            tokio::select! {
                changed = settings.changed() => {
                    if changed.is_err() {
                        return Ok(());
                    }
                    configure(&settings.borrow_and_update(), &mut self.queues, &mut admission)?;
                }
                arrivals = self.inbox.read() => {
                    if !is_waiting {
                        // There has been no round for some time.
                        admission.prepare_round()?;
                    }
                    for arrival in &arrivals {
                        if let Arrival::Packet(packet) = arrival {
                            admission.release(packet.connection);
                        }
                    }
                    add_all(&mut self.queues, arrivals, &self.inbox, &mut admission);
                }
                () = &mut next_round, if is_waiting => {
                    let round_start = Instant::now();
                    admission.prepare_round()?;
                    let ended = self.queues.run_round(round_start, &mut admission);
                    let services = self.queues.without_server();
                    if *self.without_server.borrow() != services {
                        self.without_server.send_replace(services);
                    }
                    for wait in ended {
                        let service = settings.borrow().names.get(&wait.service).cloned();
                        if let Some(service) = service {
                            (self.report)(&Notice::WaitEnded { service, wait });
                        }
                    }
                    // With many services, a round takes longer. Pausing three times as long as the
                    // round leaves most of the CPU time to other threads.
                    let pause = ROUND.max(round_start.elapsed() * 3);
                    next_round.as_mut().reset((Instant::now() + pause).into());
                }
            }
        }
    }
}

fn add_all(
    queues: &mut Queues,
    arrivals: Vec<Arrival>,
    inbox: &Inbox,
    admitter: &mut impl Admitter,
) {
    let now = Instant::now();
    for arrival in arrivals {
        match arrival {
            Arrival::Packet(packet) => queues.add(now, packet, admitter),
            Arrival::Retry(connection) => {
                queues.retry(now, connection, || inbox.recent_syn(connection), admitter);
            }
        }
    }
}

/// Returns the message for `error`. If no file descriptor is free, the message only names the limit
/// on open files. The full error names the map that could not be opened, which can differ between
/// restarts of the thread, so each restart would be logged as a new error.
fn explain_error(error: &anyhow::Error) -> String {
    let text = format!("{error:#}");
    // Compare texts, because the original error may be wrapped in an error of another type.
    let too_many_files = io::Error::from_raw_os_error(libc::EMFILE);
    explain_exhaustion(&too_many_files)
        .filter(|_| text.contains(&too_many_files.to_string()))
        .unwrap_or(text)
}
