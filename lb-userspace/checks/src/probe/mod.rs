//! Health checks, and everything else that the agent asks the servers.
//!
//! - `check`: one health check of one server. A connection that hangs does not affect the next
//!   check.
//! - `database`: checks that log in to a database.
//! - `grpc`: checks that call gRPC's health service.
//! - `inspect`: a single check outside of the agent, for `lb init`.
//! - `interpret`: the results for given answers, for the simulator.
//! - `scheduler` and `schedule`: when each server is checked. This is every `interval`, or every
//!   `fast_interval` or `down_interval` if the engine asks for that. The engine can also request a
//!   check at once. The checks of all servers are spread over the interval.
//! - `agent_check`: HAProxy's `agent-check`.
//! - `watch`: an endless HTTP response, in which the server reports changes of its role.
//! - `sentinel`: the primary that Redis Sentinels report.
//! - `discover`: the member list of a cluster.
//! - `sessions`: which sessions of a server are idle, during a drain.
//! - `questions`: the position of a server, for fresh reads. They have a thread of their own.
//! - `recognition`: a check without secrets, before a discovered server gets the login.
//!
//! The engine gets the results as events, and decides what they mean.
//!
//! After a change of the configuration, the checks of a server continue if its settings are
//! unchanged.
//!
//! All tasks except requests for member lists run on a separate thread, which does nothing else. So
//! a running task does not wake up another thread, and all checks that are due at the same time
//! need only one wake-up.

mod agent_check;
mod check;
mod close;
mod connect;
mod database;
mod discover;
mod followers;
mod grpc;
mod http;
mod http_check;
mod identity;
pub mod inspect;
pub mod interpret;
mod limits;
mod member_hosts;
mod peer;
pub mod questions;
mod quote;
mod recognition;
mod reports;
mod role_report;
pub mod schedule;
mod scheduler;
mod sentinel;
mod service_port;
pub mod sessions;
mod stream;
mod tcp;
mod term;
#[cfg(test)]
mod tests;
mod tls_hint;
mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::{io, thread};

use agent_check::AgentCheck;
use check::{Check, CheckSettings};
use connect::SourcePorts;
pub use connect::answers_syn;
use database::Database;
use discover::MemberListRequest;
pub use http::USER_AGENT_VALUE;
use lb_config::{Config, Pool, PoolName, ProxyVersion, Server, ServerCheck, ServerKey, ServerName};
use lb_engine::{CheckInterval, Event, WatchReport};
use lb_host::network::resolver::SystemResolver;
use lb_host::process::open_files::ConnectionBudget;
use lb_host::process::panics::catch_panic;
use limits::ConnectionLimits;
use member_hosts::MemberHosts;
use peer::{Peer, PoolCredentials};
use recognition::Recognition;
use reports::Reports;
use schedule::{Intervals, Schedule};
use scheduler::{CheckId, CheckScheduler, CheckedServer};
use sentinel::SentinelWatch;
use tokio::runtime::{self, Handle};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::warn;
use watch::{ReportSender, Watch};

/// All checks. Dropping this ends them.
#[derive(Debug)]
pub struct Probes {
    /// Boxed, because ascending keys leave the nodes of the map half empty.
    running: BTreeMap<ServerKey, Box<ProbedServer>>,
    scheduler: CheckScheduler,
    limits: ConnectionLimits,
    thread: Handle,
    /// Dropping this ends the thread.
    _end: oneshot::Sender<()>,
    ports: SourcePorts,
    reports: Arc<Reports>,
    events: mpsc::Sender<Event>,
    member_hosts: MemberHosts,
}

/// A server with its running checks.
#[derive(Debug)]
struct ProbedServer {
    settings: ProbeSettings,
    check_id: CheckId,
    /// The connection of the health check, which requests for the member list share.
    database: Option<Arc<Database>>,
    peer: Peer,
    /// Agent check, watch and requests for the member list.
    tasks: JoinSet<()>,
}

/// The settings of a server's checks. If they change, the checks start again.
#[derive(Debug)]
struct ProbeSettings {
    of_pool: Arc<CheckSettings>,
    of_server: ServerCheck,
    access: ServerAccess,
}

impl ProbeSettings {
    fn new(pool: &Pool, server: &Server, of_pool: &Arc<CheckSettings>) -> Self {
        Self {
            of_pool: Arc::clone(of_pool),
            of_server: server.check,
            access: ServerAccess::new(pool, server),
        }
    }

    /// Returns true if the checks of `server` would have these settings.
    fn matches(&self, pool: &Pool, server: &Server) -> bool {
        let CheckSettings {
            check,
            role,
            identity,
            ..
        } = &*self.of_pool;
        check.for_server(self.of_server) == pool.check.for_server(server.check)
            && *role == pool.role
            && *identity == pool.identity
            && self.access == ServerAccess::new(pool, server)
    }
}

/// How the checks reach a server.
#[derive(Debug, PartialEq)]
struct ServerAccess {
    address: SocketAddr,
    check_address: SocketAddr,
    send_proxy: Option<ProxyVersion>,
    agent_address: Option<SocketAddr>,
    needs_recognition: bool,
}

impl ServerAccess {
    fn new(pool: &Pool, server: &Server) -> Self {
        Self {
            address: server.address,
            check_address: server.check_address,
            send_proxy: pool.check_proxy_version(server),
            agent_address: server.agent_address,
            needs_recognition: Recognition::is_needed(pool, server),
        }
    }
}

impl Probes {
    /// Starts the checks of all servers in `config`. Results of health checks are returned by
    /// [`take_reports`](Self::take_reports), and all other results are sent to `events`.
    ///
    /// # Errors
    /// The thread or its epoll instance cannot be created.
    pub fn start(config: &Config, events: &mpsc::Sender<Event>) -> io::Result<Self> {
        let (handle, end) = start_thread("probes")?;
        let reports = Arc::default();
        let limits = ConnectionLimits::new(ConnectionBudget::get().servers);
        let mut probes = Self {
            running: BTreeMap::new(),
            scheduler: CheckScheduler::start(&handle, Arc::clone(&reports), limits.checks),
            limits,
            thread: handle,
            _end: end,
            ports: SourcePorts::outside(&config.snat.ports),
            reports,
            events: events.clone(),
            member_hosts: MemberHosts::default(),
        };
        probes.start_missing(config);
        Ok(probes)
    }

    /// Sets the resolver for host names in member lists.
    pub fn set_resolver(&mut self, resolver: SystemResolver) {
        self.member_hosts = MemberHosts::new(resolver);
    }

    /// Stops the checks of servers that `config` does not contain or that now have different
    /// settings. Returns these servers. After this, no further events about them are sent.
    pub async fn stop_removed(&mut self, config: &Config) -> BTreeSet<ServerKey> {
        let configured: BTreeMap<ServerKey, (&Pool, &Server)> = servers(config)
            .map(|(pool, server)| (server_key(pool, server), (pool, server)))
            .collect();
        let removed = |name: &ServerKey, probed_server: &mut Box<ProbedServer>| {
            let found = configured.get(name);
            found.is_none_or(|(pool, server)| !probed_server.settings.matches(pool, server))
        };
        let removed = self.running.extract_if(.., removed);
        let (names, mut removed): (_, Vec<_>) = removed.unzip();
        let checks = removed
            .iter()
            .map(|probed_server| probed_server.check_id)
            .collect();
        self.scheduler.remove(checks).await;
        for probed_server in &mut removed {
            probed_server.tasks.shutdown().await;
        }
        names
    }

    /// Starts checks for the servers in `config` that are not checked yet. The checks are spread
    /// over the interval.
    pub fn start_missing(&mut self, config: &Config) {
        let new_servers = in_check_order(config).filter(|(pool, server)| {
            let name = server_key(pool, server);
            !self.running.contains_key(&name)
        });
        let new_servers: Vec<(&Pool, &Server)> = new_servers.collect();
        let count = new_servers.len() as f64;
        let epoch = Instant::now();
        let mut check_settings: BTreeMap<&PoolName, (PoolCredentials, Arc<CheckSettings>)> =
            BTreeMap::new();
        for (index, (pool, server)) in new_servers.into_iter().enumerate() {
            let (credentials, check_settings) =
                check_settings.entry(&pool.name).or_insert_with(|| {
                    (
                        PoolCredentials::new(pool),
                        Arc::new(CheckSettings::new(pool)),
                    )
                });
            let name = server_key(pool, server);
            let peer = credentials.to_server(pool, server, self.ports);
            let agent = credentials.to_agent(server, self.ports);
            let settings = ProbeSettings::new(pool, server, check_settings);
            let effective = pool.check.for_server(server.check);
            let intervals = Intervals::of(&effective);
            let offset = index as f64 / count;
            let schedule = Schedule::new(intervals, epoch, offset, index as u32);
            let check = Check::new(server, peer.clone(), check_settings);
            let database = check.database();
            let checked = CheckedServer::new(name.clone(), check, schedule, effective.rise);
            let probed_server = ProbedServer {
                check_id: self.scheduler.add(checked),
                tasks: self.start_tasks(pool, &name, &peer, agent, offset),
                settings,
                database,
                peer,
            };
            self.running.insert(name, Box::new(probed_server));
        }
    }

    /// Starts the agent check and the watches of a server, if they are configured.
    fn start_tasks(
        &self,
        pool: &Pool,
        name: &ServerKey,
        peer: &Peer,
        agent: Option<Peer>,
        offset: f64,
    ) -> JoinSet<()> {
        let events = &self.events;
        let mut tasks = JoinSet::new();
        if let Some(agent) = agent {
            let (limits, events) = (self.limits.clone(), events.clone());
            let agent = AgentCheck::new(pool, agent).run(name.clone(), offset, limits, events);
            tasks.spawn_on(agent, &self.thread);
        }
        if let Some(watch) = Watch::new(pool, peer) {
            self.spawn_watch(&mut tasks, name, watch.run(name.clone(), events.clone()));
        }
        if let Some(sentinels) = SentinelWatch::new(pool, peer, &self.member_hosts) {
            let watch = sentinels.run(name.clone(), events.clone());
            self.spawn_watch(&mut tasks, name, watch);
        }
        tasks
    }

    /// Starts a task with a permanent connection to a server, if the limit on open files allows it.
    fn spawn_watch(
        &self,
        tasks: &mut JoinSet<()>,
        name: &ServerKey,
        watch: impl Future<Output = ()> + Send + 'static,
    ) {
        let Some(permit) = self.limits.acquire_watch() else {
            let reason = "the limit on open files is too low; raise it (LimitNOFILE=)";
            let (pool, server) = name;
            warn!(%pool, %server, "the server is checked, but not watched: {reason}");
            let report_sender = ReportSender {
                name: name.clone(),
                events: self.events.clone(),
            };
            // With Sentinels, the first leader decision waits for this report.
            let report = WatchReport::Disconnected(reason.to_owned());
            let send = async move {
                report_sender.send(report).await;
            };
            tasks.spawn_on(send, &self.thread);
            return;
        };
        let watch = async move {
            let _permit = permit;
            watch.await;
        };
        tasks.spawn_on(watch, &self.thread);
    }

    /// Waits until there may be a new result of a health check.
    pub async fn wait_for_notification(&self) {
        self.reports.wait_for_notification().await;
    }

    /// Returns the results of health checks since the last call.
    #[must_use]
    pub fn take_reports(&self) -> Vec<Event> {
        self.reports.take()
    }

    /// Requests a check at once. If a check is running, the next one starts right after it. Several
    /// requests before the check starts cause only one check.
    pub fn check_now(&self, pool: &PoolName, server: &ServerName) {
        if let Some(probed_server) = self.running(pool, server) {
            self.scheduler.check_now(probed_server.check_id);
        }
    }

    /// Changes the check interval of a server.
    pub fn set_interval(&self, pool: &PoolName, server: &ServerName, interval: CheckInterval) {
        if let Some(probed_server) = self.running(pool, server) {
            self.scheduler
                .set_interval(probed_server.check_id, interval);
        }
    }

    /// Requests the member list of the cluster from a server.
    pub fn request_members(&mut self, config: &Config, pool: &PoolName, server: &ServerName) {
        let events = self.events.clone();
        let found =
            servers(config).find(|(owner, member)| owner.name == *pool && member.name == *server);
        let probed_server = self.running.get_mut(&(pool.clone(), server.clone()));
        let (Some((configured_pool, reporting_server)), Some(probed_server)) =
            (found, probed_server)
        else {
            return;
        };
        let Some(request) = MemberListRequest::new(
            configured_pool,
            reporting_server,
            &probed_server.peer,
            probed_server.database.clone(),
        ) else {
            return;
        };
        // A `JoinSet` keeps finished tasks until they are joined.
        while probed_server.tasks.try_join_next().is_some() {}
        let (pool, server) = (pool.clone(), server.clone());
        let (member_hosts, limits) = (self.member_hosts.clone(), self.limits.clone());
        probed_server.tasks.spawn(async move {
            let permit = limits.acquire_request().await;
            let report = catch_panic(request.run(&member_hosts)).await;
            drop(permit);
            let event = Event::MembersListed {
                pool,
                server,
                report,
            };
            // This fails only if the main loop has ended.
            let _ = events.send(event).await;
        });
    }

    fn running(&self, pool: &PoolName, server: &ServerName) -> Option<&ProbedServer> {
        let key = (pool.clone(), server.clone());
        self.running.get(&key).map(Box::as_ref)
    }
}

/// Starts a thread for tasks. It ends when the sender is dropped.
fn start_thread(name: &str) -> io::Result<(Handle, oneshot::Sender<()>)> {
    let runtime = runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let handle = runtime.handle().clone();
    let (end, ended) = oneshot::channel::<()>();
    thread::Builder::new()
        .name(name.to_owned())
        .spawn(move || runtime.block_on(async { drop(ended.await) }))?;
    Ok((handle, end))
}

fn servers(config: &Config) -> impl Iterator<Item = (&Pool, &Server)> {
    let pools = config.pools.values();
    pools.flat_map(|pool| pool.servers.iter().map(move |server| (pool, server)))
}

/// Returns all servers in the order of their checks. It begins with one server of each pool, so
/// that each service has a target soon. The remaining servers are ordered by pool. So if several
/// servers of a pool fail, the failures are noticed together, and the tables of the pool's services
/// only change once.
fn in_check_order(config: &Config) -> impl Iterator<Item = (&Pool, &Server)> {
    let pools = config.pools.values();
    let first_servers = pools
        .clone()
        .filter_map(|pool| Some((pool, pool.servers.first()?)));
    let remaining_servers = pools.flat_map(|pool| {
        pool.servers
            .iter()
            .skip(1)
            .map(move |server| (pool, server))
    });
    first_servers.chain(remaining_servers)
}

fn server_key(pool: &Pool, server: &Server) -> ServerKey {
    (pool.name.clone(), server.name.clone())
}
