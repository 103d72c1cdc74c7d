//! The interface for the proxy.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use lb_api::RequestCounts;
use lb_checks::probe::questions::Questions;
use lb_config::{Config, Mode, ServiceName};
use lb_engine::Agent;
use lb_engine::traffic::Tally;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::Listener;
use super::flows::{self, Flow};
use super::worker::{Worker, Workers};
use crate::request::{Activity, FINISH_TIME, LAST_SILENCE, Order, Session, Stage, Thread};
use crate::service::{Balancer, Client, Services, Shared};

/// Controls the threads for the services in the mode `http`.
pub struct HttpProxy {
    shared: Arc<Shared>,
    workers: Arc<Workers>,
    services: Mutex<Arc<Services>>,
    questions: Mutex<Questions>,
}

impl HttpProxy {
    /// Returns a proxy without services or threads.
    pub fn new(balancer: impl Balancer + 'static) -> Self {
        Self {
            shared: Arc::new(Shared::new(Box::new(balancer))),
            workers: Arc::default(),
            services: Mutex::default(),
            questions: Mutex::default(),
        }
    }

    /// Starts this many threads, if `config` is the first one that needs them.
    ///
    /// # Errors
    /// A thread cannot be started.
    pub fn prepare(&self, config: &Config, threads: usize) -> io::Result<()> {
        if !self.is_started() && config.services.values().any(|it| it.mode == Mode::Http) {
            self.workers.start(threads, &self.shared)?;
        }
        self.questions.lock().prepare(config)
    }

    /// Returns true if a configuration has had a service in this mode.
    pub fn is_started(&self) -> bool {
        !self.workers.all().is_empty()
    }

    /// Applies a configuration to the next requests. The connections of other services are closed after
    /// their last answer.
    pub fn configure(&self, config: &Config, tls: &lb_tls::Services) {
        self.shared.limit_memory(config.limits.http_memory);
        let mut questions = self.questions.lock();
        questions.configure(config);
        let mut services = self.services.lock();
        *services = Arc::new(Services::new(config, tls, &questions, &services));
        for worker in self.workers.all() {
            worker.configure(Arc::clone(&services));
        }
    }

    /// Gives the fresh reads the leaders of `agent`. If that returns true, the caller must call [`Self::review`].
    #[must_use]
    pub fn update_leaders(&self, agent: &Agent) -> bool {
        let mut has_news = false;
        for (_, settings) in self.services.lock().iter() {
            if let Some(cluster) = &settings.cluster {
                has_news |= cluster.set_leader(agent.known_leader(&cluster.pool));
            }
        }
        has_news
    }

    /// Accepts from exactly these listeners.
    pub fn listen(&self, listeners: Vec<Listener>) {
        if let Some(first) = self.workers.all().first() {
            first.listen(listeners);
        }
    }

    /// Serves a connection that the proxy has accepted or inherited.
    pub fn serve(&self, client: Client) {
        self.workers.distribute(client);
    }

    /// Makes all running requests look at their [`crate::Lease`].
    pub fn review(&self) {
        for worker in self.workers.all() {
            worker.run(|thread| {
                thread.for_each_session(|session| {
                    if let Activity::Running(_) | Activity::Upgraded = session.activity.get() {
                        session.wake();
                    }
                });
            });
        }
    }

    /// Returns the number of the clients' connections.
    pub fn connection_count(&self) -> usize {
        self.workers.all().iter().map(Worker::connections).sum()
    }

    /// Returns the counters of each service.
    pub fn counts(&self) -> BTreeMap<ServiceName, RequestCounts> {
        self.services.lock().counts()
    }

    /// Returns the times and failures of each service.
    pub fn tallies(&self) -> BTreeMap<ServiceName, Tally> {
        self.services.lock().tallies()
    }

    /// Returns the services at which a TLS handshake has arrived within this time, each with its client.
    pub fn tls_clients(&self, within: Duration) -> Vec<(ServiceName, IpAddr)> {
        self.services.lock().tls_clients(within)
    }

    /// Runs `work` in each thread, and waits for the results.
    fn visit<T: Send + 'static>(
        &self,
        work: impl Fn(&Thread) -> Vec<T> + Clone + Send + 'static,
    ) -> Vec<T> {
        let (sender, results) = std::sync::mpsc::channel();
        for worker in self.workers.all() {
            let (sender, work) = (sender.clone(), work.clone());
            worker.run(move |thread| drop(sender.send(work(thread))));
        }
        drop(sender);
        results.into_iter().flatten().collect()
    }

    /// Returns the requests, and the connections without one. The streams of a connection follow each other.
    pub fn flows(&self) -> Vec<Flow> {
        self.visit(flows::list)
    }

    /// Resets each connection with a flow that `matches`. Returns one flow for each connection.
    pub fn reset_connections(
        &self,
        matches: impl Fn(&Flow) -> bool + Clone + Send + 'static,
    ) -> Vec<Flow> {
        self.visit(move |thread| flows::reset_connections(thread, &matches))
    }

    /// Ends the requests that have a server and whose flow `matches`, and returns them. In HTTP/1, that resets
    /// their connections.
    pub fn reset_requests(
        &self,
        matches: impl Fn(&Flow) -> bool + Clone + Send + 'static,
    ) -> Vec<Flow> {
        self.visit(move |thread| flows::reset_requests(thread, &matches))
    }

    /// Returns the number of connections that end if the VIPs move to a peer.
    pub fn connections_at_vips(&self) -> usize {
        self.visit(|thread| thread.map_sessions(|session| session.vip))
            .len()
    }

    /// Resets the connections at an address that has left this host. Returns their number.
    pub fn reset_at(&self, address: IpAddr) -> usize {
        let reset = move |thread: &Thread| {
            thread.map_sessions(|it| (it.vip == Some(address)).then(|| it.give(Order::Reset)))
        };
        self.visit(reset).len()
    }

    /// Must be awaited before [`Self::stop`], while checks and plans go on. Gives each running request
    /// five seconds, during which new requests are served. Then leaves new requests unread, sends
    /// GOAWAY in HTTP/2, and lets the requests of the meantime finish. Connections with TLS end in both steps.
    pub async fn finish_requests(&self) {
        let stop = self.enter(Stage::Finishing);
        self.wait_while(move |session| match session.activity.get() {
            Activity::Running(since) if since <= stop => stop.elapsed() < FINISH_TIME,
            _ => session.has_tls() && stop.elapsed() < LAST_SILENCE,
        })
        .await;
        let hold = self.enter(Stage::Holding);
        self.wait_while(move |session| match session.activity.get() {
            Activity::Running(since) | Activity::Multiplexed(Some(since)) => {
                since.elapsed() < FINISH_TIME
            }
            Activity::Idle => session.has_tls() && hold.elapsed() < FINISH_TIME,
            Activity::Multiplexed(None) | Activity::Upgraded | Activity::Ending => false,
        })
        .await;
    }

    /// Returns the present time.
    fn enter(&self, stage: Stage) -> Instant {
        for worker in self.workers.all() {
            worker.run(move |thread| thread.enter(stage));
        }
        Instant::now()
    }

    /// Waits until `is_awaited` is false for each session.
    async fn wait_while(&self, is_awaited: impl Fn(&Session) -> bool + Copy + Send + 'static) {
        for worker in self.workers.all() {
            loop {
                let (sender, has_session) = oneshot::channel();
                worker.run(move |thread| _ = sender.send(thread.has_session(is_awaited)));
                if has_session.await != Ok(true) {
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
        let stopping: Vec<_> = self.workers.all().iter().map(Worker::stop).collect();
        stopping.into_iter().flatten().collect()
    }

    /// Closes an idle client of the service at `listen`, and the idle connections to servers, so that the next
    /// client finds room.
    pub fn make_room(&self, listen: SocketAddr) {
        self.shared.descriptors.reclaim();
        if let Some(settings) = self.services.lock().get(listen) {
            settings.state.room.make();
        }
    }

    /// Returns true if the service at `listen` is in this mode.
    pub fn has_service(&self, listen: SocketAddr) -> bool {
        self.is_started() && self.services.lock().get(listen).is_some()
    }
}
