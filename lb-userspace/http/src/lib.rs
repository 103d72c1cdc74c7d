//! The mode `http`: reads the requests of a connection, and selects a server for each one.
//!
//! The proxy opens the listeners, and lends its selection, queue and limits through [`Balancer`]. It
//! takes a connection back after an upgrade, and for the next agent.
//!
//! `worker` is a thread, and the first one runs `accept`. Each of its tasks runs one `client`, whose parts share a `session`. `forward`
//! finds a server for a request, and asks `repeat` after each failure. `attempt` sends it, with its
//! `upload`, over a connection of `upstream`, and `answer` is what the client gets. In `http2`, each stream
//! has a session of its own.

mod accept;
mod answer;
mod attempt;
mod balancer;
mod classify;
mod client;
mod client_io;
mod counters;
mod forward;
mod grpc;
mod headers;
mod http2;
pub mod message;
mod record;
mod repeat;
mod session;
mod settings;
mod source;
mod source_ports;
mod target;
mod upload;
mod upstream;
mod worker;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

pub use accept::Listener;
pub use balancer::{Addresses, Balancer, Choice, Client, Lease, NoServer, OpenRequest, Tunnel};
pub use counters::RequestCounters;
use lb_api::RequestCounts;
use lb_config::{Config, Mode, ServiceName};
use parking_lot::Mutex;
pub use record::Record;
use session::{Order, Phase};
use settings::Services;
use tokio::sync::{Notify, oneshot};
use worker::{Stage, Thread, Worker};

/// How long running requests may take when the agent stops.
const FINISH_TIME: Duration = Duration::from_secs(5);

/// What all threads share.
struct Shared {
    balancer: Box<dyn Balancer>,
    /// The bytes of all copies of request bodies.
    copied_bytes: AtomicUsize,
    /// Wakes a client that waits because of a limit of connections.
    room: Notify,
    /// Started for the first such service.
    threads: OnceLock<Vec<Thread>>,
}

/// Controls the threads for the services in the mode `http`.
pub struct HttpProxy {
    shared: Arc<Shared>,
    services: Mutex<Arc<Services>>,
}

impl HttpProxy {
    /// Returns a proxy without services or threads.
    pub fn new(balancer: impl Balancer + 'static) -> Self {
        Self {
            shared: Arc::new(Shared {
                balancer: Box::new(balancer),
                copied_bytes: AtomicUsize::new(0),
                room: Notify::new(),
                threads: OnceLock::new(),
            }),
            services: Mutex::default(),
        }
    }

    /// Starts this many threads, if `config` is the first one that needs them.
    ///
    /// # Errors
    /// A thread cannot be started.
    pub fn prepare(&self, config: &Config, threads: usize) -> io::Result<()> {
        if !self.is_started() && config.services.values().any(|it| it.mode == Mode::Http) {
            let started = (0..threads).map(|_| Thread::start(Arc::clone(&self.shared)));
            let _ = self.shared.threads.set(started.collect::<io::Result<_>>()?);
        }
        Ok(())
    }

    /// Returns true if a configuration has had a service in this mode.
    pub fn is_started(&self) -> bool {
        self.shared.threads.get().is_some()
    }

    fn threads(&self) -> &[Thread] {
        self.shared.threads.get().map_or(&[], Vec::as_slice)
    }

    /// Applies a configuration to the next requests. The connections of other services are closed after
    /// their last answer.
    pub fn configure(&self, config: &Config) {
        let mut services = self.services.lock();
        *services = Arc::new(Services::new(config, &services));
        for thread in self.threads() {
            let services = Arc::clone(&services);
            thread.run(move |worker| worker.configure(services));
        }
    }

    /// Accepts from exactly these listeners.
    pub fn listen(&self, listeners: Vec<Listener>) {
        if let Some(first) = self.threads().first() {
            first.listen(listeners);
        }
    }

    /// Serves a connection that the proxy has accepted or inherited.
    pub fn serve(&self, client: Client) {
        self.shared.distribute(client);
    }

    /// Makes all running requests look at their [`Lease`].
    pub fn review(&self) {
        for thread in self.threads() {
            thread.run(|worker| worker.wake_running());
        }
    }

    /// Returns the number of the clients' connections.
    pub fn connection_count(&self) -> usize {
        self.threads().iter().map(Thread::connections).sum()
    }

    /// Returns the counters of each service.
    pub fn counts(&self) -> BTreeMap<ServiceName, RequestCounts> {
        self.services.lock().counts()
    }

    /// Returns the services at which a TLS handshake has arrived within this time, each with its client.
    pub fn tls_clients(&self, within: Duration) -> Vec<(ServiceName, IpAddr)> {
        self.services.lock().tls_clients(within)
    }

    /// Runs `work` in each thread, and waits for the results.
    fn visit<T: Send + 'static>(
        &self,
        work: impl Fn(&Worker) -> Vec<T> + Clone + Send + 'static,
    ) -> Vec<T> {
        let (sender, results) = std::sync::mpsc::channel();
        for thread in self.threads() {
            let (sender, work) = (sender.clone(), work.clone());
            thread.run(move |worker| drop(sender.send(work(worker))));
        }
        drop(sender);
        results.into_iter().flatten().collect()
    }

    /// Returns the requests that have a server.
    pub fn requests(&self) -> Vec<OpenRequest> {
        self.visit(|worker| worker.map_sessions(|session| session.describe()))
    }

    /// Ends the requests for which `matches` is true, and returns them. In HTTP/1, that resets their
    /// connections.
    pub fn reset_matching(
        &self,
        matches: impl Fn(&OpenRequest) -> bool + Clone + Send + 'static,
    ) -> Vec<OpenRequest> {
        self.visit(move |worker| {
            worker.map_sessions(|session| {
                let request = session.describe().filter(&matches)?;
                session.give(Order::Reset);
                Some(request)
            })
        })
    }

    /// Returns the number of connections that end if the VIPs move to a peer.
    pub fn connections_at_vips(&self) -> usize {
        self.visit(|worker| worker.map_sessions(|session| session.vip))
            .len()
    }

    /// Resets the connections at an address that has left this host. Returns their number.
    pub fn reset_at(&self, address: IpAddr) -> usize {
        let reset = move |worker: &Worker| {
            worker.map_sessions(|it| (it.vip == Some(address)).then(|| it.give(Order::Reset)))
        };
        self.visit(reset).len()
    }

    /// Must be awaited before [`Self::stop`], while checks and plans go on. Gives each running request
    /// five seconds, during which new requests are served. Then leaves new requests unread, sends
    /// GOAWAY in HTTP/2, and lets the requests of the meantime finish.
    pub async fn finish_requests(&self) {
        let stop = Instant::now();
        self.wait_for_requests(move |started| started <= stop && stop.elapsed() < FINISH_TIME)
            .await;
        for thread in self.threads() {
            thread.run(|worker| worker.enter(Stage::Holding));
        }
        self.wait_for_requests(|started| started.elapsed() < FINISH_TIME)
            .await;
    }

    /// Waits until `is_awaited` is false for the start of each running request.
    async fn wait_for_requests(
        &self,
        is_awaited: impl Fn(Instant) -> bool + Copy + Send + 'static,
    ) {
        for thread in self.threads() {
            loop {
                let (sender, has_request) = oneshot::channel();
                thread.run(move |worker| {
                    let awaited = worker.map_sessions(|session| {
                        let is_running =
                            session.phase.get() != Phase::Idle || !session.is_flushed.get();
                        (is_running && is_awaited(session.started.get())).then_some(())
                    });
                    let _ = sender.send(!awaited.is_empty());
                });
                if has_request.await != Ok(true) {
                    break;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }

    /// Ends the running requests and the threads. Returns the connections that are between two requests.
    pub fn stop(&self) -> Vec<Client> {
        // The first thread must not give a connection to one that has ended.
        self.listen(Vec::new());
        self.visit(|_| Vec::<()>::new());
        let stopping: Vec<_> = self.threads().iter().map(Thread::stop).collect();
        stopping.into_iter().flatten().collect()
    }

    /// Closes an idle connection of the service at `listen`, so that the next client finds room.
    pub fn make_room(&self, listen: SocketAddr) {
        if let Some(settings) = self.services.lock().get(listen) {
            settings.state.needs_room.notify_one();
        }
    }

    /// Returns true if the service at `listen` is in this mode.
    pub fn has_service(&self, listen: SocketAddr) -> bool {
        self.is_started() && self.services.lock().get(listen).is_some()
    }
}

impl Shared {
    /// Gives a connection to the thread with the fewest connections.
    fn distribute(&self, client: Client) {
        let threads = self.threads.get().into_iter().flatten();
        if let Some(thread) = threads.min_by_key(|it| it.connections()) {
            thread.serve(client);
        }
    }

    /// Reserves memory for the copy of a body. Returns false if all copies together would be too large.
    fn reserve(&self, bytes: usize) -> bool {
        let add = |total: usize| Some(total + bytes).filter(|&sum| sum <= upload::ALL_COPIES_MAX);
        self.copied_bytes
            .try_update(Ordering::Relaxed, Ordering::Relaxed, add)
            .is_ok()
    }
}
