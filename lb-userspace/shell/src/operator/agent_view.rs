//! Creates the answers of the API from the engine's state and the counters of the data paths.
//!
//! The main loop only copies its state, which is cheap. The answers are created from this copy in
//! other threads.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lb_api::{
    ClientFlows, Concern, DrainingTarget, FlowFilter, FlowStatus, Flows, OverrideStatus,
    PeerStatus, QueueStatus, ResetRequest, ServiceStats, Standing, Stats, Status, TableStats,
    TargetStats, VerdictStats,
};
use lb_common::tables::flow::Direction;
use lb_common::tables::service::ServiceId;
use lb_common::tables::target::TargetId;
use lb_common::tables::verdict::{PacketAction, Reason};
use lb_config::{Config, Mode, Overrides, PoolName, Server, ServerKey, Service, ServiceName};
use lb_engine::Agent;
use lb_engine::rebalance::Imbalances;
use lb_engine::tables::installed::{KernelTables, TargetEntry};
use lb_engine::traffic::{Reading, Traffic};
use lb_host::process::log;
use lb_kernel::counters::Counts;
use lb_kernel::flows::{Connection, ConnectionFilter};
use parking_lot::Mutex;

use crate::operator::admin::QueryError;
use crate::operator::connection_log;
use crate::operator::history::History;
use crate::operator::load_meter::{LoadMeter, MeasuredTarget, TargetLoad};
use crate::operator::snapshot::Snapshot;
use crate::paths::PathReader;

/// Handles to counters.
pub struct AgentResources {
    paths: Arc<PathReader>,
    connection_log: Arc<connection_log::LogStatus>,
    load_meter: Mutex<LoadMeter>,
    /// For the connections of clients in the mode `http`. In `load_meter`, these services have requests.
    client_meter: Mutex<LoadMeter>,
    imbalances: Mutex<Imbalances>,
    traffic: Mutex<Traffic>,
}

impl AgentResources {
    /// Combines the counters of the data paths and of the connection log.
    pub fn new(paths: Arc<PathReader>, connection_log: Arc<connection_log::LogStatus>) -> Self {
        Self {
            paths,
            connection_log,
            load_meter: Mutex::default(),
            client_meter: Mutex::default(),
            imbalances: Mutex::default(),
            traffic: Mutex::default(),
        }
    }

    /// Measures the connections of all targets in these tables, for rates and maxima.
    ///
    /// # Errors
    /// The counters cannot be read.
    pub fn measure_load(&self, installed: &KernelTables) -> io::Result<()> {
        let last = last_target(installed);
        let open = self.paths.open_connections(last)?;
        let connections = self.paths.established_connections(last)?;
        let at = |counts: &[u64], id: TargetId| counts.get(id.0 as usize).copied();
        let loads = installed.targets.iter().map(|(&id, entry)| {
            let load = TargetLoad {
                open: at(&open, id).unwrap_or_default(),
                connections: at(&connections, id).unwrap_or_default(),
            };
            (measured_target(id, entry), load)
        });
        self.load_meter.lock().update(Instant::now(), loads);
        self.imbalances
            .lock()
            .update(Instant::now(), installed, &open);
        if self.paths.proxy.http().is_started() {
            self.measure_clients(installed);
        }
        Ok(())
    }

    /// Reads the times and failures of requests, and records each warning that begins or ends.
    pub fn measure_requests(&self, agent: &Agent, history: &History) {
        // The lock comes first, so that no reading overtakes an earlier one.
        let mut traffic = self.traffic.lock();
        let reading = Reading {
            services: self.paths.proxy.http().tallies(),
            targets: self.paths.proxy.policy().request_tallies(),
        };
        for notice in traffic.update(Instant::now(), agent, reading) {
            history.record_notice(&notice);
        }
    }

    fn measure_clients(&self, installed: &KernelTables) {
        let mut counts = Counts::default();
        self.paths.proxy.policy().add_counts(&mut counts);
        let loads = installed.services.iter().filter_map(|(&listen, entry)| {
            let load = TargetLoad {
                open: self.paths.http_clients(listen)?,
                connections: counts.service(entry.id, Reason::Established),
            };
            // The connections have no server, so one entry stands for all of them.
            let (id, server) = (TargetId::NONE, listen);
            Some((MeasuredTarget { id, listen, server }, load))
        });
        self.client_meter.lock().update(Instant::now(), loads);
    }
}

/// A copy of the agent's state.
pub struct AgentView {
    /// State of the engine.
    pub agent: Agent,
    /// The configuration as the file has it.
    pub file: Arc<Config>,
    /// The path of this file, if it is an `lb.toml`.
    pub config_file: Option<std::path::PathBuf>,
    /// Overrides of operators.
    pub overrides: Overrides,
    /// See [`lb_engine::Balancer::held_writes`].
    pub held_writes: BTreeMap<ServiceName, ServiceName>,
    /// The history of events.
    pub history: History,
    /// Problems with the VIPs on this host.
    pub vip_problems: Vec<String>,
    /// Why the last reload failed.
    pub reload_error: Option<String>,
    /// True if the agent could not start with its file.
    pub uses_last_valid_file: bool,
    /// Why the pods of a pool are unknown or cannot be used.
    pub pod_problems: BTreeMap<PoolName, String>,
    /// Other messages about this host.
    pub host_concerns: Vec<Concern>,
    /// See [`Status::resetting`].
    pub resetting: Vec<DrainingTarget>,
    /// What the servers of draining targets say about their sessions.
    pub busy_sessions: BTreeMap<TargetId, lb_api::BusySessions>,
    /// Delay of the main loop's last tick.
    pub loop_delay: Duration,
    /// The other balancers.
    pub peers: Vec<PeerStatus>,
    /// How this balancer compares with them.
    pub standing: Option<Standing>,
    /// The TLS of the services.
    pub tls: lb_tls::Services,
    /// The certificate of the web port.
    pub web_certificate: Option<lb_tls::WebCertificate>,
    /// The counters.
    pub resources: Arc<AgentResources>,
}

impl AgentView {
    /// Returns the answer to `GET /v1/status`.
    #[must_use]
    pub fn status(&self) -> Status {
        let last = last_target(self.agent.installed());
        self.status_with(
            &self
                .resources
                .paths
                .open_connections(last)
                .unwrap_or_default(),
        )
    }

    /// Returns the status with these numbers of open connections, indexed by target ID.
    fn status_with(&self, open: &[u64]) -> Status {
        let mut status = self.agent.status(Instant::now());
        self.history.add_leader_history(&mut status.pools);
        for pool in &mut status.pools {
            pool.pods_problem = self.pod_problems.get(&pool.name).cloned();
        }
        status.config_file = self.config_file.as_ref().map(|it| it.display().to_string());
        status.has_haproxy_admin = self.file.haproxy_socket.admin;
        status.log_trouble = log::problem();
        status.connection_log = self.resources.connection_log.stats().unwrap_or_default();
        status.delay_ms = u64::try_from(self.loop_delay.as_millis()).unwrap_or(u64::MAX);
        status.problems.clone_from(&self.vip_problems);
        status.reload_error.clone_from(&self.reload_error);
        status.uses_last_valid_file = self.uses_last_valid_file;
        status.host_concerns.clone_from(&self.host_concerns);
        status.host_concerns.extend(self.agent.path_concerns());
        status.host_concerns.extend(self.agent.owner_concerns());
        let mut tls = self.tls.report();
        if let Some(certificate) = &self.web_certificate {
            certificate.add_to(&mut tls);
        }
        status.host_concerns.extend(tls.concerns);
        status.tls = tls.status;
        let assumed_private = self.agent.config().describe_assumed_private();
        status
            .host_concerns
            .extend(assumed_private.map(|(what, fix)| lb_api::Concern {
                urgency: lb_api::Urgency::Soon,
                what,
                mend: fix.to_owned(),
                manual: "guides/security.md#private-clients".to_owned(),
            }));
        status.resetting.clone_from(&self.resetting);
        let failed_resets = self.resetting.iter().filter_map(DrainingTarget::concern);
        status.host_concerns.extend(failed_resets);
        self.resources
            .paths
            .describe(&mut status, self.agent.config());
        status.peer = self.peers.first().cloned();
        status.peers.clone_from(&self.peers);
        status.standing.clone_from(&self.standing);
        let open = |id: u32| open.get(id as usize).copied().unwrap_or_default();
        let mut open_by_service: BTreeMap<SocketAddr, u64> = BTreeMap::new();
        for (id, target) in self.agent.installed().targets.iter() {
            *open_by_service.entry(target.listen).or_default() += open(id.0);
        }
        let (imbalances, now) = (self.resources.imbalances.lock().clone(), Instant::now());
        let queues = self.resources.paths.queues.status();
        for service in &mut status.services {
            service.connections = open_by_service.remove(&service.listen).unwrap_or(0);
            service.is_imbalanced =
                service.mode != Mode::Http && imbalances.is_lasting(service.listen, now);
            service.queue = queues.get(&service.listen).copied();
            let reads = service
                .reads
                .iter_mut()
                .flat_map(|reads| &mut reads.targets);
            for target in service.targets.iter_mut().chain(reads) {
                target.connections = open(target.id);
            }
        }
        self.add_requests(&mut status, &queues);
        let busy = |id| self.busy_sessions.get(&TargetId(id)).cloned();
        for target in &mut status.fates {
            target.connections = open(target.id);
        }
        status.fates.retain(|target| target.connections > 0);
        for target in &mut status.moving {
            target.connections = open(target.id);
            target.sessions.merge(busy(target.id).unwrap_or_default());
        }
        status.moving.retain(|target| target.connections > 0);
        for target in &mut status.draining {
            target.connections = open(target.id);
            if let Some(sessions) = busy(target.id) {
                target.sessions = sessions;
            }
        }
        status.draining.retain(|target| target.connections > 0);
        for ((pool, server), server_override) in self.overrides.iter() {
            status.overrides.push(OverrideStatus {
                pool: pool.clone(),
                server: server.clone(),
                what: Some(server_override.to_string()),
                configured_weight: self.file.pools.get(pool).and_then(|pool| {
                    let hosts = pool.host_servers.iter().map(|it| &it.template);
                    let found = pool
                        .servers
                        .iter()
                        .chain(hosts)
                        .find(|it| it.name == *server);
                    found.map(|it| it.weight)
                }),
            });
            let pools = status.pools.iter_mut().filter(|found| found.name == *pool);
            let servers = pools.flat_map(|found| &mut found.servers);
            for found in servers.filter(|found| found.name == *server) {
                found
                    .why
                    .insert(0, format!("override: {server_override}").into());
            }
        }
        status
    }

    /// Completes the services in the mode `http`.
    fn add_requests(&self, status: &mut Status, queues: &BTreeMap<SocketAddr, QueueStatus>) {
        let (paths, config) = (&self.resources.paths, self.agent.config());
        let requests = paths.proxy.http().counts();
        let (traffic, now) = (self.resources.traffic.lock(), Instant::now());
        for service in status
            .services
            .iter_mut()
            .filter(|it| it.mode == Mode::Http)
        {
            let name = &service.name;
            // The targets have counted requests.
            service.open_writes = Some(service.connections);
            service.connections = paths.http_clients(service.listen).unwrap_or(0);
            service.requests = requests.get(name).copied();
            service.last_minute = traffic.last_minute(now, name);
            service.paused_with = self.held_writes.get(&name.without_address()).cloned();
            // As for writes, the first listener of a wildcard has the counts of the queue.
            let first = config.services.get(name).filter(|it| it.is_configured());
            let reads = first.and_then(|it| config.reads_of(it));
            if let Some(&queue) = reads.and_then(|reads| queues.get(&reads.listen)) {
                service.queue.get_or_insert_default().merge(queue);
            }
        }
    }

    /// Returns the status and the counters, taken at the same time.
    ///
    /// # Errors
    /// The counters cannot be read.
    pub fn snapshot(&self) -> Result<Snapshot, QueryError> {
        let (stats, counts) = self.read_counters().map_err(counters_error)?;
        let times = self.resources.traffic.lock().totals().into();
        Ok(Snapshot {
            times,
            status: Arc::new(self.status_with(counts.open_connections())),
            stats: Arc::new(stats),
        })
    }

    /// Returns the answer to `GET /v1/stats`.
    ///
    /// # Errors
    /// The counters cannot be read.
    pub fn stats(&self) -> Result<Stats, QueryError> {
        let (stats, _) = self.read_counters().map_err(counters_error)?;
        Ok(stats)
    }

    fn read_counters(&self) -> io::Result<(Stats, Counts)> {
        let verdicts = self.verdicts()?;
        let services = self.agent.installed().services.values();
        let last = services.map(|service| service.id.0).max();
        let last = ServiceId(last.unwrap_or_default());
        // If the total counter of a reason is 0, so are its counters for all services. They do not
        // have to be read.
        let reasons = Reason::ALL.iter().zip(&verdicts);
        let reasons =
            reasons.filter(|(reason, traffic)| traffic.packets > 0 && is_service_counter(**reason));
        let reasons: Vec<Reason> = reasons.map(|(&reason, _)| reason).collect();
        let counts =
            self.resources
                .paths
                .counts(last, &reasons, last_target(self.agent.installed()))?;
        let stats = Stats {
            verdicts,
            services: self.services(&counts),
            targets: self.targets(&counts),
            table: self.table(),
            connection_log: self.resources.connection_log.stats()?,
            events_dropped: self.resources.paths.events_dropped()?,
            unconfirmed_resets: self.resources.paths.unconfirmed_resets(),
        };
        Ok((stats, counts))
    }

    /// Returns the usage of the connection tables.
    #[must_use]
    pub fn table(&self) -> TableStats {
        self.resources.paths.table(&self.agent.config().limits)
    }

    fn verdicts(&self) -> io::Result<Vec<VerdictStats>> {
        let verdict = |&reason: &Reason| {
            let traffic = self.resources.paths.verdict(reason)?;
            Ok(VerdictStats {
                reason: reason.name().to_owned(),
                action: reason.action().name().to_owned(),
                packets: traffic.packets,
                bytes: traffic.bytes,
            })
        };
        Reason::ALL.iter().map(verdict).collect()
    }

    fn services(&self, counts: &Counts) -> Vec<ServiceStats> {
        let installed = &self.agent.installed().services;
        let load_meter = self.resources.load_meter.lock();
        let client_meter = self.resources.client_meter.lock();
        let requests = self.resources.paths.proxy.http().counts();
        let queues = self.resources.paths.queues.status();
        let services = self.agent.config().listening_services().map(|service| {
            let Service { name, listen, .. } = service;
            let mut stats = ServiceStats {
                service: name.clone(),
                listen: *listen,
                connections: 0,
                refused: 0,
                refusals: BTreeMap::new(),
                redispatched: 0,
                open: self.resources.paths.http_clients(*listen),
                requests: requests.get(name).copied(),
                load: match service.mode {
                    Mode::Http => client_meter.service(*listen),
                    _ => load_meter.service(*listen),
                },
            };
            if let Some(entry) = installed.get(listen) {
                stats.connections = counts.service(entry.id, Reason::Established);
                stats.redispatched = counts.service(entry.id, Reason::Redispatched);
                for &reason in Reason::ALL.iter().filter(|reason| is_rejection(**reason)) {
                    let refused = counts.service(entry.id, reason)
                        + self.resources.paths.queues.failed_retries(*listen, reason);
                    stats.refused += refused;
                    stats.refusals.insert(reason.name().to_owned(), refused);
                }
            }
            // In the mode `http`, the queue has requests, whose connections stay open.
            if service.mode != Mode::Http {
                stats.refused += queues.get(listen).map_or(0, |queue| queue.rejected);
            }
            stats
        });
        services.collect()
    }

    fn targets(&self, counts: &Counts) -> Vec<TargetStats> {
        let installed = &self.agent.installed().targets;
        let load_meter = self.resources.load_meter.lock();
        let open = |id: TargetId| {
            counts
                .open_connections()
                .get(id.0 as usize)
                .copied()
                .unwrap_or_default()
        };
        // A server has one row, which also counts the connections on its former path.
        let (former, present): (Vec<_>, Vec<_>) = self
            .agent
            .all_target_names()
            .partition(|&(id, ..)| self.agent.has_former_mode(id));
        let mut former_open = BTreeMap::<_, u64>::new();
        for (id, service, server) in former {
            *former_open.entry((service, server)).or_default() += open(id);
        }
        let services = &self.agent.config().services;
        let requests = self.resources.paths.proxy.policy().request_counts();
        let targets = present.into_iter().map(|(id, service, server)| {
            let load = installed.get(&id).map(|entry| {
                let target = measured_target(id, entry);
                load_meter.target(&target)
            });
            let counters = counts.target(id);
            let incoming = counts.traffic(id, Direction::Forward);
            let outgoing = counts.traffic(id, Direction::Reply);
            let entry = services.get(service);
            TargetStats {
                service: entry.map_or_else(|| service.clone(), |it| it.label().name),
                server: server.clone(),
                id: id.0,
                open: open(id) + former_open.get(&(service, server)).unwrap_or(&0),
                connections: counters.established,
                packets_in: incoming.packets,
                bytes_in: incoming.bytes,
                packets_out: outgoing.packets,
                bytes_out: outgoing.bytes,
                refused: counters.refused,
                cut_off: counters.cut_off,
                resets: counts.resets(id),
                requests: (entry.filter(|it| it.mode == Mode::Http))
                    .map(|_| requests.get(&id).copied().unwrap_or_default()),
                load: load.unwrap_or_default(),
            }
        });
        let mut targets: Vec<TargetStats> = targets.collect();
        // Targets of a service are next to each other, and most services are in order already. So
        // sorting each group first leaves little work for the final sort.
        for service_targets in targets.chunk_by_mut(|a, b| a.service == b.service) {
            service_targets.sort_by(|a, b| a.server.cmp(&b.server));
        }
        targets.sort_by(|a, b| (&a.service, &a.server).cmp(&(&b.service, &b.server)));
        // A server can have a second target, for reads.
        targets.dedup_by(|second, first| {
            let is_same = first.requests.is_some()
                && (&first.service, &first.server) == (&second.service, &second.server);
            if is_same {
                first.merge(second);
            }
            is_same
        });
        targets
    }

    /// Returns the answer to `GET /v1/flows`. Reading the connection table can take a while.
    ///
    /// # Errors
    /// The service or server of the filter does not exist, or the table cannot be read.
    pub async fn flows(&self, filter: FlowFilter) -> Result<Flows, QueryError> {
        let failed =
            |error| QueryError::Failed(format!("cannot read the connection table: {error}"));
        let filter = self.parse_filter(&filter)?;
        let listed = Arc::clone(&self.resources.paths)
            .list(filter)
            .await
            .map_err(failed)?;
        let connections = listed.connections.iter();
        let flows: Vec<_> = connections
            .map(|connection| self.flow_status(connection))
            .collect();
        let top_clients = listed.clients.top(Flows::CLIENTS).into_iter();
        let clients = top_clients.map(|(client, connections)| ClientFlows {
            client,
            connections,
        });
        Ok(Flows {
            clients: clients.collect(),
            truncated: (flows.len() as u64) < listed.total,
            total: listed.total,
            further_streams: listed.further_streams,
            flows,
        })
    }

    /// Resets the open connections of a client at both ends, and returns them.
    ///
    /// # Errors
    /// The client has no open connection, or a table cannot be read.
    pub async fn reset_client(&self, client: SocketAddr) -> Result<Vec<FlowStatus>, QueryError> {
        let failed = |error| QueryError::Failed(format!("cannot reset the connection: {error}"));
        let filter = ConnectionFilter::for_client(client);
        let connections = Arc::clone(&self.resources.paths)
            .reset_matching(filter)
            .await;
        let connections = connections.map_err(failed)?;
        if connections.is_empty() {
            let ip = client.ip();
            return Err(QueryError::Invalid(match client.port() {
                ResetRequest::ALL_PORTS => {
                    format!("lb: {ip} has no open connection; `lb flows` lists the clients")
                }
                _ => format!(
                    "lb: {client} has no open connection; `lb flows --source {ip}` lists those of {ip}"
                ),
            }));
        }
        let connections = connections.iter();
        Ok(connections
            .map(|connection| self.flow_status(connection))
            .collect())
    }

    /// Resets the open connections of a server at both ends, and returns their number.
    ///
    /// # Errors
    /// A table cannot be read.
    pub async fn reset_server(&self, (pool, server): &ServerKey) -> Result<usize, QueryError> {
        let services = &self.agent.config().services;
        let targets = self.agent.all_target_names().filter(|&(_, service, name)| {
            name == server && services.get(service).is_some_and(|it| it.pool == *pool)
        });
        let filter = ConnectionFilter {
            targets: Some(targets.map(|(id, ..)| id).collect()),
            ..ConnectionFilter::ALL
        };
        let reset = Arc::clone(&self.resources.paths)
            .reset_matching(filter)
            .await;
        let failed = |error| QueryError::Failed(format!("cannot reset the connections: {error}"));
        Ok(reset.map_err(failed)?.len())
    }

    fn flow_status(&self, connection: &Connection) -> FlowStatus {
        let config = self.agent.config();
        let mut services = config.services.values();
        let service = services.find(|s| s.listen == connection.vip);
        let server_name = connection.server.map(|address| {
            let server = service.and_then(|service| find_server(config, service, address));
            server.map_or_else(|| address.to_string().into(), |s| s.name.clone())
        });
        FlowStatus {
            service: service.map_or_else(|| connection.vip.to_string().into(), |s| s.name.clone()),
            client: connection.client,
            vip: connection.vip,
            snat: connection.server.map(|_| connection.snat),
            server: connection.server,
            server_name,
            state: connection.state.to_string(),
            idle_ms: connection.idle_ms,
        }
    }

    fn parse_filter(&self, filter: &FlowFilter) -> Result<ConnectionFilter, QueryError> {
        let FlowFilter {
            service, server, ..
        } = filter;
        let installed = self.agent.installed();
        let services = match service {
            None => None,
            Some(name) => {
                let unknown = || QueryError::NotFound(format!("there is no service {name}"));
                let mut services = self.agent.config().listening_services();
                let service = services.find(|it| it.name == *name).ok_or_else(unknown)?;
                let id = |it: &Service| installed.services.get(&it.listen).map(|entry| entry.id);
                let own = id(service).ok_or_else(unknown)?;
                let reads = self.agent.config().reads_of(service).and_then(id);
                Some(BTreeSet::from_iter(reads.into_iter().chain([own])))
            }
        };
        let targets = match server {
            None => None,
            Some(name) => {
                let pools = self.agent.config().pools.values();
                let mut servers = pools.flat_map(|pool| &pool.servers);
                if !servers.any(|server| server.name == *name) {
                    return Err(QueryError::NotFound(format!("there is no server {name}")));
                }
                let ids = self.agent.installed().targets.keys().copied();
                let of_server = |id: &TargetId| {
                    let names = self.agent.target_names(*id);
                    names.is_some_and(|(_, server)| server == name)
                };
                Some(ids.filter(of_server).collect())
            }
        };
        Ok(ConnectionFilter {
            services,
            targets,
            source: filter.source,
            source_port: None,
            order: filter.sort,
            limit: filter.limit(),
        })
    }
}

/// Returns the server to which `service` connects at `address`. Other pools can have another name
/// for this address.
fn find_server<'a>(
    config: &'a Config,
    service: &Service,
    address: SocketAddr,
) -> Option<&'a Server> {
    let mut servers = config.pools.get(&service.pool)?.servers.iter();
    servers.find(|server| service.server_address(server.address) == address)
}

fn last_target(installed: &KernelTables) -> TargetId {
    let last = installed.targets.last_key_value();
    last.map_or(TargetId::NONE, |(&id, _)| id)
}

fn measured_target(id: TargetId, entry: &TargetEntry) -> MeasuredTarget {
    MeasuredTarget {
        id,
        listen: entry.listen,
        server: entry.server,
    }
}

fn counters_error(error: io::Error) -> QueryError {
    QueryError::Failed(format!("cannot read the counters: {error}"))
}

/// Returns true if [`ServiceStats`] has a counter for this verdict.
fn is_service_counter(reason: Reason) -> bool {
    matches!(reason, Reason::Established | Reason::Redispatched) || is_rejection(reason)
}

/// Returns true if this verdict rejects a new connection.
fn is_rejection(reason: Reason) -> bool {
    match reason {
        Reason::SourceRate | Reason::Denied | Reason::Firewall => true,
        Reason::CutOff | Reason::UnknownFlow => false,
        reason => reason.action() == PacketAction::Reset,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::SMALLEST_CONFIG;

    #[test]
    fn a_flow_has_the_server_name_from_the_pool_of_its_service() {
        let second = r#"
            [pool.q]
            server = [{ name = "m1", address = "10.0.0.11:80" }]
            [service.t]
            listen = "10.0.0.100:81"
            pool = "q"
            route = "any"
        "#;
        let config = Config::parse(&format!("{SMALLEST_CONFIG}{second}")).unwrap();
        let address = "10.0.0.11:80".parse().unwrap();
        let services = config.services.values();
        let servers = services.filter_map(|service| find_server(&config, service, address));
        let names: Vec<_> = servers.map(|server| server.name.to_string()).collect();
        assert_eq!(names, ["n1", "m1"]);
    }
}
