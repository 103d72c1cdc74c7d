//! The proxy: a data path in the agent. It accepts a connection, opens another one to a server, and
//! moves the bytes.
//!
//! It serves the services in the mode `proxy`, and the clients on this host that the hook in
//! `connect()` cannot send to a server directly. It has no policy of its own: `policy` runs that of the hook.
//!
//! If the host's firewall is obeyed, it also holds the ports of all other services. Their listeners have
//! a filter, and only accept the connections that the kernel path cannot take.
//!
//! `worker` is a thread, which runs one `event_loop`. `acceptor` accepts. A `connection` has a `machine`
//! without IO, whose decisions `orders` executes, and a `stream` for each direction. `waiting` is the
//! link to the queue, `handover` the link to the next agent, and `requests` the link to the mode `http`.

mod acceptor;
mod connection;
mod descriptors;
mod event_loop;
mod handover;
mod http_flows;
mod idle;
mod log;
mod loopback;
mod machine;
mod orders;
mod policy;
mod requests;
mod settings;
mod socket_queues;
mod sockets;
mod stream;
mod tables;
mod thread_tables;
mod waiting;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::num::NonZero;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::{io, thread};

use connection::Client;
use descriptors::{ClientCounts, Descriptors};
pub use handover::Inheritance;
use handover::KeptConnection;
use lb_api::{Concern, Urgency};
use lb_common::tables::siblings::Siblings;
use lb_config::{Config, Service, wildcard_of};
use lb_engine::{Agent, Event, KernelTables, Op};
use lb_host::process::descriptor_store;
use lb_host::process::open_files::{self, ConnectionBudget};
use lb_http::HttpProxy;
use lb_kernel::firewall::{Detours, ListenerFilter};
use lb_kernel::flows::{Connection, ConnectionFilter};
use lb_kernel::quiet::QuietOrders;
use lb_kernel::sockets::ProxyHook;
pub use log::{LogBuffer, LogEntry, LoggedRequest};
use loopback::LoopbackTest;
use parking_lot::Mutex;
pub use policy::Policy;
use requests::{Lender, SharedLender};
use rustix::net::Shutdown;
use settings::{ServiceSettings, Settings};
pub use sockets::find_port_conflicts;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tracing::{debug, error, info, warn};
pub use waiting::{Change, WaitingClients};
use worker::{Command, Mailbox, Worker};

/// Maximum number of threads.
const THREADS_MAX: usize = 8;

/// Listeners by their address and port.
type Listeners = BTreeMap<SocketAddr, Arc<TcpListener>>;

/// What a listener is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Listening {
    /// The service at this address.
    Service(SocketAddr),
    /// The clients that the hook in `connect()` sends to the proxy.
    LocalClients { is_ipv4: bool },
}

/// What all threads share.
struct Shared {
    policy: Arc<Policy>,
    settings: Mutex<Arc<Settings>>,
    descriptors: Descriptors,
    queue: mpsc::UnboundedSender<waiting::Message>,
    events: mpsc::Sender<Event>,
    log: Arc<LogBuffer>,
    /// The first thread accepts the connections for all.
    mailboxes: Vec<Mailbox>,
    /// `None` if the kernel's services have no listeners.
    detours: Option<Detours>,
    http: HttpProxy,
    lender: Arc<Lender>,
}

impl Shared {
    fn is_http(&self, client: &Client) -> bool {
        self.http.has_service(client.request.listen)
    }

    /// Returns a connection for the threads for HTTP, with the bytes that were already read.
    fn to_http(&self, client: Client, pending: Vec<u8>) -> lb_http::Client {
        lb_http::Client {
            vip: self.settings().vip_of(&client),
            socket: client.socket,
            addresses: client.request,
            pending,
            needs_header: client.needs_header,
            is_counted: client.is_counted,
        }
    }

    /// Gives the threads for HTTP a connection that did not come from one of their listeners.
    fn serve_http(&self, client: Client, pending: Vec<u8>) {
        sockets::Probes::HTTP.set(&client.socket);
        self.http.serve(self.to_http(client, pending));
    }

    fn settings(&self) -> Arc<Settings> {
        Arc::clone(&self.settings.lock())
    }

    fn service(&self, listen: SocketAddr) -> ServiceSettings {
        self.settings.lock().of(listen)
    }

    fn clients(&self) -> ClientCounts {
        let counts = self.mailboxes.iter().map(Mailbox::connections);
        ClientCounts {
            relayed: counts.map(|count| count.load(Ordering::Relaxed)).sum(),
            http: self.http.connection_count(),
        }
    }

    /// Returns true if the proxy has the file descriptors for another client.
    fn has_room(&self) -> bool {
        self.descriptors.room(self.clients()) > 0
    }

    /// Makes all connections look at the state of their target.
    fn review(&self) {
        for mailbox in &self.mailboxes {
            mailbox.send(Command::Review);
        }
    }
}

/// Controls the proxy.
pub struct Proxy {
    shared: Arc<Shared>,
    workers: Vec<Worker>,
    /// Tell the threads when a server has said which sessions are idle.
    messengers: Mutex<JoinSet<()>>,
    /// The listeners of the services. Some of them may not be in use yet.
    listeners: Listeners,
    /// For the listeners of the kernel's services. `None` if these services have no listeners.
    filter: Option<ListenerFilter>,
    local_listeners: Listeners,
    /// A test for each of the local listeners.
    loopback_tests: BTreeMap<SocketAddr, LoopbackTest>,
    /// The services that have no listener, and why.
    missing: BTreeMap<SocketAddr, String>,
    /// The connections of the previous agent, until the first plan is applied.
    inherited: Vec<KeptConnection>,
}

impl Proxy {
    /// Starts the threads, which accept nothing until [`Self::listen`]. `installed` is what the
    /// engine adopts. Also returns the side of the proxy that belongs to the queue's thread.
    ///
    /// # Errors
    /// A thread cannot be started.
    pub fn start(
        installed: KernelTables,
        mut inheritance: Inheritance,
        (hook, filter, detours): (Option<ProxyHook>, Option<ListenerFilter>, Option<Detours>),
        events: mpsc::Sender<Event>,
    ) -> io::Result<(Self, WaitingClients)> {
        let inherited_local = std::mem::take(&mut inheritance.local_listeners);
        let local_listeners = hook
            .as_ref()
            .filter(|hook| hook.steers())
            .map(|hook| listen_for_local_clients(hook, &inherited_local))
            .unwrap_or_default();
        let loopback_tests = (local_listeners.keys())
            .map(|&listener| (listener, LoopbackTest::start(listener)))
            .collect();
        let policy = Arc::new(Policy::new(installed, hook));
        let listeners = std::mem::take(&mut inheritance.listeners);
        let inherited = inheritance.adopt(&policy);
        if let Some(hook) = &policy.hook {
            hook.release_all_except(inherited.iter().filter_map(KeptConnection::cookie))?;
        }
        let threads = thread::available_parallelism()
            .map_or(1, NonZero::get)
            .min(THREADS_MAX);
        let budget = ConnectionBudget::get();
        let (queue, messages) = mpsc::unbounded_channel();
        let mailboxes = (0..threads).map(|_| Mailbox::new());
        let lender = Arc::new(Lender {
            policy: Arc::clone(&policy),
            queue: queue.clone(),
            events: events.clone(),
            log: Arc::default(),
            mailboxes: mailboxes.collect::<io::Result<_>>()?,
            awaited_checks: Mutex::default(),
        });
        let shared = Arc::new_cyclic(|shared| Shared {
            policy: Arc::clone(&policy),
            settings: Mutex::default(),
            descriptors: Descriptors::new(budget.proxied),
            queue,
            events,
            log: Arc::clone(&lender.log),
            mailboxes: lender.mailboxes.clone(),
            detours,
            http: HttpProxy::new(SharedLender(Arc::clone(&lender), Weak::clone(shared))),
            lender,
        });
        let pipes = (budget.pipes / threads).min(stream::PIPES_MAX);
        let mailboxes = shared.mailboxes.iter().cloned();
        let workers = mailboxes.map(|mailbox| Worker::start(Arc::clone(&shared), mailbox, pipes));
        let proxy = Self {
            workers: workers.collect::<io::Result<_>>()?,
            messengers: Mutex::default(),
            shared,
            listeners,
            filter,
            local_listeners,
            loopback_tests,
            missing: BTreeMap::new(),
            inherited,
        };
        Ok((proxy, WaitingClients::new(policy, messages)))
    }

    /// Returns a reader for the state of the proxy.
    pub fn reader(&self) -> ProxyReader {
        ProxyReader(Arc::clone(&self.shared))
    }

    /// Opens the listeners that `config` needs, so that a port in use is found before anything
    /// changes.
    ///
    /// # Errors
    /// Why a service cannot listen. No listener is opened then.
    pub fn prepare(&mut self, config: &Config) -> Result<(), String> {
        let (opened, mut missing) = self.open_listeners(config);
        // A service that already lacks its listener must not block other changes.
        missing.retain(|listen, _| !self.missing.contains_key(listen));
        if let Some((_, why)) = missing.pop_first() {
            return Err(why);
        }
        let started = self.shared.http.prepare(config, self.workers.len());
        started.map_err(|error| format!("cannot start the threads for HTTP: {error}"))?;
        self.listeners.extend(opened);
        Ok(())
    }

    fn open_listeners(&self, config: &Config) -> (Listeners, BTreeMap<SocketAddr, String>) {
        let (mut opened, mut missing) = (Listeners::new(), BTreeMap::new());
        let mut wildcards = config.wildcard_sockets();
        for service in self.services_with_listener(config) {
            let (listen, wildcard) = (service.listen, wildcard_of(service.listen));
            if self.listener_of(listen).is_some() || opened.contains_key(&wildcard) {
                continue;
            }
            // If a socket has this port at one address, as from an earlier release, each address needs its own.
            if wildcards.remove(&wildcard)
                && let Ok(listener) = sockets::listen(wildcard, self.filter_of(service))
            {
                opened.insert(wildcard, Arc::new(listener));
                continue;
            }
            match sockets::listen(listen, self.filter_of(service)) {
                Ok(listener) => drop(opened.insert(listen, Arc::new(listener))),
                Err(error) => {
                    missing.insert(listen, sockets::explain_listen_error(service, &error));
                }
            }
        }
        (opened, missing)
    }

    fn services_with_listener<'a>(
        &self,
        config: &'a Config,
    ) -> impl Iterator<Item = &'a Service> + use<'a> {
        let has_filter = self.filter.is_some();
        let services = config.listening_services();
        services.filter(move |service| has_filter || service.mode.is_proxy())
    }

    fn filter_of(&self, service: &Service) -> Option<&ListenerFilter> {
        self.filter.as_ref().filter(|_| !service.mode.is_proxy())
    }

    fn listener_of(&self, listen: SocketAddr) -> Option<&Arc<TcpListener>> {
        self.listeners
            .get(&listen)
            .or(self.listeners.get(&wildcard_of(listen)))
    }

    fn attach_filter(&self, listen: SocketAddr) {
        if let Some((filter, listener)) = self.filter.as_ref().zip(self.listener_of(listen))
            && let Err(error) = filter.attach(listener)
        {
            error!(%listen, %error, "cannot attach the filter of a listener");
        }
    }

    /// Lets the listeners answer all SYNs for which the kernel's tables have no service, unless the file
    /// restricts the interfaces.
    pub fn detach_unneeded_filters(&self) {
        let (mut unneeded, settings) = (self.listeners.clone(), self.shared.settings());
        for (listen, service) in &self.shared.policy.tables().installed.services {
            if !service.settings.is_proxied || settings.of(*listen).keeps_filter {
                unneeded.remove(listen);
                unneeded.remove(&wildcard_of(*listen));
            }
        }
        unneeded.values().for_each(ListenerFilter::detach);
    }

    /// Must be called before the kernel gets a plan: a listener must stop answering before the kernel
    /// program passes SYNs to it. Returns the services that move to the proxy. If there are any, the
    /// caller must call [`Self::detach_unneeded_filters`] after the plan.
    pub fn prepare_plan(&self, plan: &[Op]) -> Vec<SocketAddr> {
        let mut moved = Vec::new();
        for op in plan {
            if let Op::SetService { listen, service } = op {
                let previous = self.shared.policy.tables().service_at(*listen);
                match (previous, service.settings.is_proxied) {
                    (Some((_, false)), true) => moved.push(*listen),
                    (Some((_, true)) | None, false) => self.attach_filter(*listen),
                    _ => {}
                }
            }
        }
        moved
    }

    /// Applies the settings of a new configuration. Must be called before its plan is applied.
    pub fn configure(&self, config: &Config, tls: &lb_tls::Services) {
        let settings = Settings::new(config).after(&self.shared.settings.lock());
        // An inherited listener has the filter of the previous agent.
        for &Service { listen, mode, .. } in config.services.values() {
            let is_in_kernel = !mode.is_proxy() && !self.shared.policy.is_proxied(listen);
            if is_in_kernel || settings.of(listen).keeps_filter {
                self.attach_filter(listen);
            }
        }
        *self.shared.settings.lock() = Arc::new(settings);
        self.shared.policy.tables().limits = config.limits;
        self.shared.http.configure(config, tls);
        self.update_host(config);
    }

    /// Accepts the connections of exactly the services in `config`. Must be called after its
    /// plan is applied. Open connections are not affected.
    pub fn listen(&mut self, config: &Config) {
        let services = self.services_with_listener(config);
        let needed: BTreeSet<_> = services
            .map(|service| service.listen)
            .chain(config.wildcard_sockets())
            .collect();
        for (_, removed) in self
            .listeners
            .extract_if(.., |listen, _| !needed.contains(listen))
        {
            // This frees the port at once. The threads close the socket a moment later.
            let _ = rustix::net::shutdown(&*removed, Shutdown::Read);
        }
        let (opened, missing) = self.open_listeners(config);
        for why in missing
            .values()
            .filter(|why| !self.missing.values().any(|old| old == *why))
        {
            error!("{why}");
        }
        self.missing = missing;
        self.listeners.extend(opened);
        self.detach_unneeded_filters();
        let services = self.listeners.iter();
        let services = services.map(|(&listen, listener)| (Listening::Service(listen), listener));
        let local = self.local_listeners.iter().map(|(address, listener)| {
            let is_ipv4 = address.is_ipv4();
            (Listening::LocalClients { is_ipv4 }, listener)
        });
        let all = services
            .chain(local)
            .map(|(key, listener)| (key, Arc::clone(listener)));
        let mut all: BTreeMap<_, _> = all.collect();
        let settings = self.shared.settings();
        let of_http = all.extract_if(.., |key, _| {
            matches!(*key, Listening::Service(bound) if self.shared.http.has_service(settings.listener_for(bound, bound)))
        });
        let of_http = of_http.map(|(key, socket)| acceptor::for_http(&self.shared, key, socket));
        self.shared.http.listen(of_http.collect());
        let mut workers = self.workers.iter().cycle();
        for connection in self.inherited.drain(..) {
            // One thread gets all waiting clients, so that they keep their order.
            let worker = connection
                .cookie()
                .map_or(self.workers.first(), |_| workers.next());
            if let Some(worker) = worker {
                worker.resume(connection);
            }
        }
        self.workers[0].send(Command::Listen(all));
    }

    /// Must be called about once a second. Opens missing listeners, and tells the hook in `connect()`
    /// that the proxy still runs.
    pub fn refresh(&mut self, config: &Config) {
        if !self.missing.is_empty() {
            self.listen(config);
        }
        self.loopback_tests
            .values_mut()
            .for_each(LoopbackTest::poll);
        self.update_host(config);
    }

    fn update_host(&self, config: &Config) {
        if let Some(hook) = &self.shared.policy.hook {
            hook.set_has_successor(config.has_moving_vips());
        }
        let found = sockets::host_addresses(config);
        let mut addresses = self.shared.policy.tables().host_addresses.clone();
        let previous = addresses.clone();
        // While there is no route, the host keeps its identity.
        let is_replaced = |old: &IpAddr| found.iter().any(|new| new.is_ipv4() == old.is_ipv4());
        addresses.retain(|old| !is_replaced(old));
        addresses.extend(found);
        if addresses != previous {
            self.shared.policy.change_tables().host_addresses = addresses.clone();
        }
        self.announce(&addresses, &self.reachable_local_listeners());
    }

    /// Returns the listeners to which the hook may send clients. Without one, it treats them as
    /// while no agent runs.
    fn reachable_local_listeners(&self) -> Vec<SocketAddr> {
        let tests = self.loopback_tests.iter();
        let passed = tests.filter(|(_, test)| test.has_passed());
        passed.map(|(&listener, _)| listener).collect()
    }

    /// Returns a message for each address family in which local clients cannot reach the proxy.
    pub fn local_concerns(&self, config: &Config) -> impl Iterator<Item = Concern> {
        (self.loopback_tests.values()).filter_map(|test| test.concern(config))
    }

    fn announce(&self, addresses: &[IpAddr], listeners: &[SocketAddr]) {
        if let Some(hook) = &self.shared.policy.hook
            && let Err(error) = hook.announce(addresses, listeners)
        {
            warn!(%error, "cannot tell the kernel program where clients on this host can wait");
        }
    }

    /// Replaces the content of SIBLINGS, and returns the previous one.
    pub fn replace_siblings(&self, new: BTreeMap<u32, Siblings>) -> BTreeMap<u32, Siblings> {
        std::mem::replace(&mut self.shared.policy.tables().siblings, new)
    }

    /// Applies a plan. The kernel's tables must already have it.
    pub fn apply(&self, plan: &[Op]) {
        if plan.is_empty() {
            return;
        }
        let mut tables = self.shared.policy.change_tables();
        plan.iter().for_each(|op| tables.apply(op));
        drop(tables);
        if plan
            .iter()
            .any(|op| matches!(op, Op::ResetConnections { .. }))
        {
            self.shared.review();
            self.shared.http.review();
        }
    }

    /// Must be called after each plan and tick of `agent`, for the requests of the mode `http`.
    pub fn update_requests(&self, agent: &Agent) {
        if !self.shared.http.is_started() {
            return;
        }
        // A read that has waited for a check must find the leader that this check has shown.
        let has_other_leader = self.shared.http.update_leaders(agent);
        if self.shared.lender.update(agent) || has_other_leader {
            self.shared.http.review();
        }
    }

    /// Replaces the orders to close quiet connections. Must be called in a runtime.
    pub fn set_quiet_orders(&self, orders: &QuietOrders) {
        for worker in &self.workers {
            worker.send(Command::Quiet(orders.clone()));
        }
        let mut messengers = JoinSet::new();
        for order in orders.values() {
            let (order, shared) = (order.clone(), Arc::clone(&self.shared));
            messengers.spawn(async move {
                while order.remaining() > 0 {
                    let answered = order.next_answer();
                    shared.review();
                    answered.await;
                }
            });
        }
        *self.messengers.lock() = messengers;
    }

    /// Returns the reasons why clients cannot reach services.
    pub fn problems(&self) -> impl Iterator<Item = String> {
        self.missing.values().cloned()
    }

    /// Ends the threads. With `keep`, the next agent gets the listeners and connections, if there is a
    /// service manager. Otherwise, the connections are reset.
    pub fn stop(self, keep: bool) {
        let policy = &self.shared.policy;
        let addresses = policy.tables().host_addresses.clone();
        let mut local = self.reachable_local_listeners();
        let keep = keep && descriptor_store::is_available();
        if !keep {
            self.announce(&addresses, &[]);
        }
        // The threads for HTTP get connections from the first thread, and give upgraded ones to all. So
        // that thread first stops accepting, and then they end in this order.
        self.workers[0].stop_accepting();
        let idle = self.shared.http.stop();
        let workers = self.workers.into_iter();
        let mut connections: Vec<_> = workers.flat_map(|worker| worker.stop(keep)).collect();
        for client in idle {
            match keep {
                true => connections.push(KeptConnection::of_http(client)),
                false => sockets::reset_on_close(&client.socket, false),
            }
        }
        let count = connections.len();
        let has_listeners = !self.listeners.is_empty() || !self.local_listeners.is_empty();
        if !keep || (count == 0 && !has_listeners) {
            return;
        }
        match handover::save(policy, &self.listeners, &self.local_listeners, connections) {
            Ok(()) => info!(
                connections = count,
                "left the proxy's connections for the next agent"
            ),
            Err(error) => {
                error!(%error, "cannot keep the proxy's connections for the next agent");
                local.clear();
            }
        }
        if let Some(hook) = &policy.hook
            && let Err(error) = hook.announce_for_restart(&addresses, &local)
        {
            warn!(%error, "cannot tell the kernel program where clients on this host can wait");
        }
    }
}

/// Opens a port of each address family for the clients that the hook in `connect()` sends. An
/// `inherited` listener with the right address stays, because clients may wait in its queue.
fn listen_for_local_clients(hook: &ProxyHook, inherited: &Listeners) -> Listeners {
    let addresses: [IpAddr; 2] = match hook.steers_containers() {
        true => [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()],
        false => [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()],
    };
    let open = |address| {
        if let Some((&bound, listener)) = inherited.iter().find(|(old, _)| old.ip() == address) {
            return Ok((bound, Arc::clone(listener)));
        }
        let listener = sockets::listen(SocketAddr::new(address, 0), None)?;
        io::Result::Ok((listener.local_addr()?, Arc::new(listener)))
    };
    let listeners = addresses.into_iter().filter_map(|address| {
        // A host may have no IPv6.
        let log = |error: &io::Error| debug!(%address, %error, "no port for clients on this host");
        open(address).inspect_err(log).ok()
    });
    listeners.collect()
}

/// Reads the state of the proxy from any thread.
#[derive(Clone)]
pub struct ProxyReader(Arc<Shared>);

impl ProxyReader {
    /// Returns the tables and counters.
    pub fn policy(&self) -> &Policy {
        &self.0.policy
    }

    /// Returns the part for the services in the mode `http`.
    pub fn http(&self) -> &HttpProxy {
        &self.0.http
    }

    /// Returns the counts of the connections that the proxy has taken for the kernel path.
    pub fn detours(&self) -> Option<&Detours> {
        self.0.detours.as_ref()
    }

    /// Returns the records for the connection log.
    pub fn log(&self) -> Arc<LogBuffer> {
        Arc::clone(&self.0.log)
    }

    /// Returns the number of connections, including those that wait for a server.
    pub fn connection_count(&self) -> u64 {
        self.0.clients().total() as u64
    }

    /// Returns the number of connections that end if the VIPs move to a peer.
    pub fn connections_at_vips(&self) -> u64 {
        let mailboxes = self.0.mailboxes.iter();
        mailboxes
            .filter_map(|mailbox| mailbox.visit(|event_loop| event_loop.connections_at_vips()))
            .chain([self.0.http.connections_at_vips() as u64])
            .sum()
    }

    /// Resets the open and waiting connections at an address that has left this host. Returns their
    /// number.
    pub fn reset_at(&self, address: IpAddr) -> usize {
        let mailboxes = self.0.mailboxes.iter();
        mailboxes
            .filter_map(|mailbox| mailbox.visit(|event_loop| event_loop.reset_at(address)))
            .chain([self.0.http.reset_at(address)])
            .sum()
    }

    /// Returns the connections that have a server, and all those of the mode `http`.
    pub fn connections(&self) -> Vec<Connection> {
        let mailboxes = self.0.mailboxes.iter();
        mailboxes
            .filter_map(|it| it.visit(|event_loop| event_loop.list()))
            .flatten()
            .chain(http_flows::list(&self.0))
            .collect()
    }

    /// Resets the open connections that match `filter`, and returns them.
    pub fn reset_matching(&self, filter: &ConnectionFilter) -> Vec<Connection> {
        let mailboxes = self.0.mailboxes.iter();
        mailboxes
            .filter_map(|it| it.visit(|event_loop| event_loop.reset_matching(filter)))
            .flatten()
            .chain(http_flows::reset_matching(&self.0, filter))
            .collect()
    }

    /// Returns a message for the operator if the proxy is short of file descriptors.
    pub fn concern(&self) -> Option<Concern> {
        let (descriptors, clients) = (&self.0.descriptors, self.0.clients());
        let (open, left) = (clients.total(), descriptors.room(clients));
        descriptors.is_nearly_full(clients).then(|| Concern {
            urgency: Urgency::Soon,
            what: format!(
                "The proxy has {open} connections, and file descriptors for {left} more; further \
                 connections are reset."
            ),
            mend: format!(
                "Raise the limit of {} open files (LimitNOFILE=, ulimit -n), and restart lb.",
                open_files::limit()
            ),
            manual: "reference/cli.md#open-files".to_owned(),
        })
    }
}
