//! The thread for connections that wait for a server.
//!
//! The packets that the kernel program has dropped and the connections that the proxy has accepted
//! wait in the same [`Queues`], so in one order. The thread has its own buffers, so a flood of SYNs
//! does not delay the agent's decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::{Duration, Instant};
use std::{io, thread};

use lb_config::{Config, Mode, Route, Service, ServiceLabel, wildcard_of};
use lb_engine::Notice;
use lb_engine::queue::{
    Admitter, Attempt, Connection, QueueLimits, Queues, ROUND, Stage, TimestampChange, Wait,
    WaitingPacket,
};
use lb_kernel::queue::{Arrival, Inbox, PacketAdmitter, ProgramNeeds, QueueMaps, QueueReader};
use lb_kernel::tables::kernel_timeouts;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, sleep_until};

use lb_proxy::{Change, WaitingClients};

/// Minimum queue timeout of a paused service. The timeout starts when the pause ends.
const MIN_TIMEOUT_AFTER_PAUSE: Duration = Duration::from_secs(1);

/// Controls the thread, which ends when this is dropped.
#[derive(Debug)]
pub struct ConnectionQueue {
    settings: watch::Sender<QueueSettings>,
    abandoned: mpsc::UnboundedSender<SocketAddr>,
    reader: QueueReader,
    without_server: watch::Receiver<BTreeSet<SocketAddr>>,
}

/// The part of the configuration that the thread needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct QueueSettings {
    /// Each with true in the mode `http`.
    names: BTreeMap<SocketAddr, (ServiceLabel, bool)>,
    limits: BTreeMap<SocketAddr, QueueLimits>,
    wildcards: BTreeMap<SocketAddr, Vec<SocketAddr>>,
    needs: ProgramNeeds,
    /// True if ended connections are logged.
    logs_connections: bool,
}

impl QueueSettings {
    fn of(config: &Config) -> Self {
        let services = config.services.values();
        let has_queue =
            |service: &Service| !service.queue_timeout.is_zero() || service.pause.is_some();
        // Without a NIC, no packet arrives.
        let mut in_kernel = (services.clone())
            .filter(|service| !service.mode.is_proxy() && !config.interfaces.is_empty());
        let limits = services
            .filter(|service| has_queue(service))
            .map(|service| {
                let min_timeout = service
                    .pause
                    .map_or(Duration::ZERO, |_| MIN_TIMEOUT_AFTER_PAUSE);
                let limits = QueueLimits {
                    timeout: service.queue_timeout.max(min_timeout),
                    full_timeout: service.full_queue_timeout.unwrap_or_default(),
                    paused_until: service.pause.map(|pause| pause.until),
                    length: service.max_queue as usize,
                };
                (service.listen, limits)
            });
        let names = config.services.values();
        Self {
            names: names
                .map(|service| {
                    (
                        service.listen,
                        (service.label(), service.mode == Mode::Http),
                    )
                })
                .collect(),
            limits: limits.collect(),
            wildcards: config.wildcard_listeners(),
            needs: ProgramNeeds {
                has_queue: in_kernel.clone().any(has_queue),
                has_retries: in_kernel
                    .any(|service| service.retries > 0 && service.route != Route::Leader),
                timeouts: kernel_timeouts(&config.timeouts),
            },
            logs_connections: !config.log.log_filter().is_off(),
        }
    }
}

impl ConnectionQueue {
    /// Starts the thread. There are no `maps` without a kernel program. `report` is called when a
    /// service has a server again.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(
        maps: Option<QueueMaps>,
        clients: WaitingClients,
        config: &Config,
        report: impl Fn(&Notice) + Send + 'static,
    ) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let reader = QueueReader::default();
        let (inbox, packets) = {
            let _runtime = runtime.enter();
            maps.map(|maps| maps.open(reader.clone()))
                .transpose()?
                .unzip()
        };
        let (without_server_sender, without_server) = watch::channel(BTreeSet::new());
        let worker = QueueWorker {
            inbox,
            paths: Paths {
                packets,
                clients,
                reader: reader.clone(),
                logs_connections: false,
                wildcards: BTreeMap::new(),
            },
            queues: Queues::default(),
            settings: QueueSettings::default(),
            without_server: without_server_sender,
            report: Box::new(report),
        };
        let (settings, settings_receiver) = watch::channel(QueueSettings::of(config));
        let (abandoned, services) = mpsc::unbounded_channel();
        let thread = thread::Builder::new().name("queue".to_owned());
        thread.spawn(move || runtime.block_on(worker.run(settings_receiver, services)))?;
        Ok(Self {
            settings,
            abandoned,
            reader,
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

    /// See [`Queues::abandon_packets`].
    pub fn abandon_packets(&self, service: SocketAddr) {
        // The thread only ends when `self` is dropped.
        let _ = self.abandoned.send(service);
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
    inbox: Option<Inbox>,
    paths: Paths,
    queues: Queues,
    settings: QueueSettings,
    without_server: watch::Sender<BTreeSet<SocketAddr>>,
    report: Box<dyn Fn(&Notice) + Send>,
}

impl QueueWorker {
    /// Serves the queues until the sender of the settings is dropped.
    async fn run(
        mut self,
        mut settings: watch::Receiver<QueueSettings>,
        mut abandoned: mpsc::UnboundedReceiver<SocketAddr>,
    ) {
        settings.mark_changed();
        // Use one timer for all rounds. If a new timer were started after each packet, it would
        // never expire during a flood.
        let mut next_round = pin!(sleep(ROUND));
        loop {
            self.paths.reader.update(&self.queues);
            let is_waiting = !self.queues.is_empty();
            let retry_at = self
                .paths
                .packets
                .as_ref()
                .and_then(PacketAdmitter::retry_at);
            let arrivals = async {
                match &mut self.inbox {
                    Some(inbox) => inbox.read().await,
                    None => pending().await,
                }
            };
            let outdated = async {
                match &self.paths.packets {
                    Some(packets) => packets.wait_until_outdated().await,
                    None => pending().await,
                }
            };
            tokio::select! {
                // New settings come first: a connection may be waiting because of a new pause. Rounds
                // come before arrivals, which never end during a flood.
                biased;
                changed = settings.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    self.settings = settings.borrow_and_update().clone();
                    self.configure();
                }
                () = outdated => self.configure(),
                Some(service) = abandoned.recv() => self.queues.abandon_packets(service),
                () = sleep_until(retry_at.unwrap_or_else(Instant::now).into()), if retry_at.is_some() => {
                    self.configure();
                }
                () = &mut next_round, if is_waiting => {
                    let round_start = Instant::now();
                    self.run_round(round_start);
                    // With many services, a round takes longer. Pausing three times as long as the
                    // round leaves most of the CPU time to other threads.
                    let pause = ROUND.max(round_start.elapsed() * 3);
                    next_round.as_mut().reset((Instant::now() + pause).into());
                }
                change = self.paths.clients.next_change() => self.follow_proxy(change),
                arrivals = arrivals => self.add_packets(arrivals, is_waiting),
            }
        }
    }

    fn configure(&mut self) {
        self.paths.wildcards.clone_from(&self.settings.wildcards);
        self.queues.set_wildcards(self.settings.wildcards.clone());
        self.queues.set_limits(&self.settings.limits);
        self.paths.logs_connections = self.settings.logs_connections;
        if !self.settings.logs_connections {
            self.paths.reader.clear_waits();
        }
        if let Some(packets) = &mut self.paths.packets {
            packets.configure(self.settings.needs);
        }
    }

    fn follow_proxy(&mut self, change: Change) {
        let now = Instant::now();
        match change {
            Change::Waits(connection) => {
                let entry = WaitingPacket::proxied(connection);
                self.queues.add(now, entry, &mut self.paths);
            }
            Change::GaveUp(connection) => return self.queues.abandon(connection),
            Change::FreePlace => {}
        }
        let ended = self.queues.fill_places(now, &mut self.paths);
        self.report_round(ended);
    }

    fn add_packets(&mut self, mut arrivals: Vec<Arrival>, is_waiting: bool) {
        let (Some(inbox), Some(packets)) = (&self.inbox, &mut self.paths.packets) else {
            return;
        };
        let has_program = packets.load();
        if !is_waiting {
            // There has been no round for some time.
            packets.prepare_round();
        }
        arrivals.retain(|arrival| match arrival {
            Arrival::Packet(packet) => {
                packets.release(packet.connection);
                true
            }
            // Without a program and a queue, the client's own next SYN gets another server or the
            // refusal.
            Arrival::Retry(connection) => {
                has_program || self.settings.limits.contains_key(&connection.service)
            }
        });
        let now = Instant::now();
        let mut find_syn = inbox.recent_syns(&arrivals);
        for arrival in arrivals {
            match arrival {
                Arrival::Packet(packet) => self.queues.add(now, packet, &mut self.paths),
                Arrival::Retry(connection) => {
                    let syn = || find_syn(connection);
                    self.queues.retry(now, connection, syn, &mut self.paths);
                }
            }
        }
    }

    fn run_round(&mut self, now: Instant) {
        if let Some(packets) = &mut self.paths.packets {
            packets.prepare_round();
        }
        let ended = self.queues.run_round(now, &mut self.paths);
        self.report_round(ended);
    }

    fn report_round(&self, ended: Vec<Wait>) {
        let services = self.queues.without_server();
        if *self.without_server.borrow() != services {
            self.without_server.send_replace(services);
        }
        for wait in ended {
            if let Some((service, has_requests)) = self.settings.names.get(&wait.service).cloned() {
                (self.report)(&Notice::WaitEnded {
                    service,
                    has_requests,
                    wait,
                });
            }
        }
    }
}

/// Passes each call of the queue to the data path that has the connection.
struct Paths {
    /// The listeners of each wildcard.
    wildcards: BTreeMap<SocketAddr, Vec<SocketAddr>>,
    packets: Option<PacketAdmitter>,
    clients: WaitingClients,
    reader: QueueReader,
    /// True if the waiting times of admitted connections are stored for the connection log.
    logs_connections: bool,
}

impl Admitter for Paths {
    fn admit(
        &mut self,
        packet: &WaitingPacket,
        waited: Duration,
        timestamp: TimestampChange,
    ) -> Attempt {
        let log = (self.logs_connections && !waited.is_zero()).then_some(&self.reader);
        // The proxy's policy does not see reservations, so it would take their places.
        if self.clients.is_waiting(packet.connection)
            && let Some(packets) = &self.packets
            && let Some(id) = (self.clients.policy()).limited_service(packet.connection.service)
            && packets.has_reservations(id)
        {
            return Attempt::Full;
        }
        let Some(packets) = self.packets.as_mut().filter(|_| !packet.is_proxied()) else {
            return self.clients.admit(packet.connection, waited, log);
        };
        let attempt = packets.admit(packet, timestamp);
        if let Some(reader) = log.filter(|_| attempt == Attempt::Admitted) {
            reader.add_wait(packet.connection, waited);
        }
        attempt
    }

    fn stage(&self, connection: Connection) -> Stage {
        let in_kernel = || Some(self.packets.as_ref()?.stage(connection));
        let stage = self.clients.stage(connection).or_else(in_kernel);
        stage.unwrap_or(Stage::Unknown)
    }

    fn reject(&mut self, packet: &WaitingPacket) {
        match self.packets.as_mut().filter(|_| !packet.is_proxied()) {
            Some(packets) => packets.reject(packet),
            None => self.clients.reject(packet.connection),
        }
    }

    fn hold_back(&mut self, service: SocketAddr) {
        let listeners = self
            .wildcards
            .get(&wildcard_of(service))
            .filter(|it| it.contains(&service));
        for &listen in listeners.map_or(&[service][..], Vec::as_slice) {
            let id = self.clients.policy().hold_back(listen);
            if let (Some(id), Some(packets)) = (id, &mut self.packets) {
                packets.hold_back(id);
            }
        }
    }
}
