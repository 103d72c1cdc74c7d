//! Connections that wait for a server.
//!
//! A thread reads the packets that the kernel program reports in the map QUEUED, stores them in
//! [`Queues`], and periodically runs the program in `admission` on them, which forwards them if a
//! server is available. The thread has its own buffers, so a flood of SYNs does not delay the
//! agent's decisions.

mod admission;
mod packet_buffers;
mod reader;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::thread;
use std::time::{Duration, Instant};

use aya::maps::{Array, MapData, RingBuf};
use lb_common::tables::queue::WaitingUntil;
use lb_common::tables::timeouts::Timeouts;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::error;

use crate::config::{Config, ServiceName};
use crate::engine::Notice;
use crate::engine::queue::{QueueLimits, Queues, ROUND};
use crate::shell::kernel::flows::FlowMaps;
use crate::shell::kernel::load::{Datapath, OpenError, PinnedMaps};
use crate::shell::kernel::tables::kernel_timeouts;
use crate::shell::process::open_files::explain_exhaustion;
use admission::AdmissionProgram;
use packet_buffers::PacketBuffer;
pub use reader::QueueReader;

/// Controls the thread, which ends when this is dropped.
#[derive(Debug)]
pub struct ConnectionQueue {
    settings: watch::Sender<QueueSettings>,
    reader: QueueReader,
}

/// Minimum queue timeout of a paused service. The timeout starts when the pause ends.
const MIN_TIMEOUT_AFTER_PAUSE: Duration = Duration::from_secs(1);

/// Pause before the thread starts again after an error.
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// The maps through which the kernel program and the queue thread communicate.
pub struct QueueMaps {
    queued: RingBuf<MapData>,
    waiting: Array<MapData, WaitingUntil>,
}

impl QueueMaps {
    /// Takes the maps of `datapath`.
    ///
    /// # Errors
    /// A map does not exist or has another type.
    pub fn take(datapath: &mut Datapath) -> Result<Self, OpenError> {
        Ok(Self {
            queued: datapath.take_typed_map("QUEUED_FRAMES")?,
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
        }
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
        let buffer = {
            let _runtime = runtime.enter();
            PacketBuffer::open(maps.queued)?
        };
        let worker = QueueWorker {
            buffer,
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
        Ok(Self { settings, reader })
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

    /// Returns a reader for the state of the queues.
    pub fn reader(&self) -> QueueReader {
        self.reader.clone()
    }
}

struct QueueWorker {
    buffer: PacketBuffer,
    waiting: Array<MapData, WaitingUntil>,
    tables: PinnedMaps,
    flows: FlowMaps,
    queues: Queues,
    reader: QueueReader,
    report: Box<dyn Fn(&Notice) + Send>,
}

impl QueueWorker {
    /// Runs until the sender of the settings is dropped. After an error, starts again with a new
    /// program, but keeps the waiting connections.
    async fn run(mut self, mut settings: watch::Receiver<QueueSettings>) {
        // As long as no service has a queue, the program would only waste memory.
        let has_queue = |settings: &QueueSettings| !settings.limits.is_empty();
        let mut logged_error = String::new();
        // Connections may still wait in a queue that was removed.
        while !self.queues.is_empty() || settings.wait_for(has_queue).await.is_ok() {
            let Err(error) = self.serve(&mut settings).await else {
                return;
            };
            let error = explain_error(&error);
            if self.reader.set_error(&error) && error != logged_error {
                error!(error, "connections cannot wait for a server; trying again");
                logged_error = error;
            }
            sleep(RESTART_PAUSE).await;
            if !has_queue(&settings.borrow()) {
                self.reader.clear_error();
            }
        }
    }

    /// Serves the queues until the sender of the settings is dropped.
    async fn serve(&mut self, settings: &mut watch::Receiver<QueueSettings>) -> anyhow::Result<()> {
        let waiting = &mut self.waiting;
        let mut admission =
            AdmissionProgram::load(&self.tables, &self.flows, waiting, &self.reader)?;
        self.reader.clear_error();
        settings.mark_changed();
        // Use one timer for all rounds. If a new timer were started after each packet, it would
        // never expire during a flood.
        let mut next_round = pin!(sleep(ROUND));
        loop {
            let is_waiting = !self.queues.is_empty();
            tokio::select! {
                changed = settings.changed() => {
                    if changed.is_err() {
                        return Ok(());
                    }
                    let settings = settings.borrow_and_update();
                    self.queues.set_limits(&settings.limits);
                    admission.configure(settings.timeouts, settings.logs_connections)?;
                }
                packets = self.buffer.read() => {
                    let now = Instant::now();
                    for packet in packets? {
                        admission.release(packet.connection);
                        self.queues.add(now, packet, &mut admission);
                    }
                }
                () = &mut next_round, if is_waiting => {
                    let round_start = Instant::now();
                    admission.prepare_round()?;
                    let ended = self.queues.run_round(round_start, &mut admission);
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
            self.reader.update(&self.queues);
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
