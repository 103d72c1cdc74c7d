//! The part of the configuration that requests need.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::HeaderName;
use ipnet::IpNet;
use lb_api::RequestCounts;
use lb_checks::probe::questions::Questions;
use lb_common::wire::proxy_header::Version;
use lb_config::{Config, ForwardedFor, Mode, Pool, Route, Service, ServiceName};
use lb_engine::traffic::Tally;
use lb_tls::ServiceTls;
use parking_lot::Mutex;

use super::room::Room;
use super::{Cluster, RequestCounters};
use crate::decision::Paths;
use crate::decision::repeat::Budget;
use crate::decision::search::Rules;

/// The services in the mode `http`, by their address and port.
#[derive(Default)]
pub(crate) struct Services(HashMap<SocketAddr, Settings>);

/// The settings of one listener.
#[derive(Clone)]
pub(crate) struct Settings {
    name: ServiceName,
    /// The address under which the tables have the targets for reads.
    pub(crate) reads: SocketAddr,
    pub(crate) rules: Rules,
    /// `None` without `fresh_reads`.
    pub(crate) cluster: Option<Arc<Cluster>>,
    pub(crate) paths: Paths,
    forwarded_for: ForwardedFor,
    forwarded_for_except: Vec<IpNet>,
    pub(crate) send_proxy: Option<Version>,
    pub(crate) answer_timeout: Option<Duration>,
    pub(crate) idle_timeout: Duration,
    /// `HOST:PORT` of each server, by its address and by its name, in lower case. A redirect to one of
    /// them is a refusal, so this is empty without `redirect_is_refusal`.
    pub(crate) authorities: HashSet<String>,
    pub(crate) server_reads_bodies: bool,
    /// The `max_connections` of the servers that have one.
    pub(crate) server_limits: foldhash::HashMap<SocketAddr, u32>,
    pub(crate) tls: ServiceTls,
    /// True if a client must have proven a certificate.
    pub(crate) needs_certificate: bool,
    pub(crate) refuses_certificate_login: bool,
    pub(crate) logged_headers: Vec<HeaderName>,
    pub(crate) state: Arc<State>,
}

impl Settings {
    /// Returns true with TLS at either end.
    pub(crate) const fn has_tls(&self) -> bool {
        self.tls.port.is_some() || self.tls.servers.is_some()
    }

    /// Returns the rule for the requests of this client.
    pub(crate) fn forwarded_for(&self, client: IpAddr) -> ForwardedFor {
        let mut exceptions = self.forwarded_for_except.iter();
        match exceptions.any(|network| network.contains(&client)) {
            true => ForwardedFor::Off,
            false => self.forwarded_for,
        }
    }
}

/// What the listeners of a service share, and a reload keeps.
#[derive(Default)]
pub(crate) struct State {
    pub(crate) counters: RequestCounters,
    pub(crate) budget: Budget,
    /// The last client that has begun a TLS handshake.
    pub(crate) tls_client: Mutex<Option<(IpAddr, Instant)>>,
    pub(crate) room: Room,
}

impl Services {
    pub(crate) fn new(
        config: &Config,
        tls: &lb_tls::Services,
        questions: &Questions,
        previous: &Self,
    ) -> Self {
        let mut states = previous.states();
        let services = config
            .listening_services()
            .filter(|it| it.mode == Mode::Http);
        let services = services.filter_map(|service| {
            let (name, pool) = (
                service.name.without_address(),
                config.pools.get(&service.pool)?,
            );
            let reads = config.reads_of(service).unwrap_or(service);
            // Without its files, a service is closed, and never falls back to plain text.
            let tls = tls.get(&name).cloned().unwrap_or_default();
            let is_complete = tls.port.is_some() == service.tls.is_some()
                && tls.servers.is_some() == service.server_tls.is_some();
            let cluster = service.fresh_reads.then(|| {
                let kept = previous
                    .get(service.listen)
                    .and_then(|it| it.cluster.clone());
                let kept = kept.filter(|it| it.pool == pool.name);
                let cluster = kept.unwrap_or_else(|| Arc::new(Cluster::new(pool.name.clone())));
                cluster.configure(service, pool, questions);
                cluster
            });
            let settings = Settings {
                cluster,
                tls: is_complete.then_some(tls)?,
                needs_certificate: service.tls.iter().any(|it| it.client_ca_file.is_some()),
                refuses_certificate_login: service
                    .server_tls
                    .iter()
                    .any(|it| it.refuses_certificate_login),
                state: Arc::clone(states.entry(name.clone()).or_default()),
                name,
                logged_headers: config.log.headers.clone(),
                reads: reads.listen,
                rules: Rules {
                    retries: service.retries,
                    queue_timeout: service.queue_timeout,
                    has_roles: pool.role.is_some(),
                    has_reads: reads.listen != service.listen,
                    reads_fall_back: reads.route != Route::Replicas,
                },
                paths: Paths::new(&service.read_paths, &service.write_paths),
                forwarded_for: service.forwarded_for,
                forwarded_for_except: service.forwarded_for_except.clone(),
                send_proxy: pool.send_proxy.map(Into::into),
                answer_timeout: service.answer_timeout,
                idle_timeout: service.idle_timeout,
                server_reads_bodies: service.server_reads_bodies,
                server_limits: (pool.servers.iter())
                    .filter_map(|it| {
                        Some((service.server_address(it.address), it.max_connections?))
                    })
                    .collect(),
                authorities: match service.redirect_is_refusal {
                    true => authorities(service, pool),
                    false => HashSet::new(),
                },
            };
            Some((service.listen, settings))
        });
        Self(services.collect())
    }

    pub(crate) fn get(&self, listen: SocketAddr) -> Option<&Settings> {
        self.0.get(&listen)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (SocketAddr, &Settings)> {
        self.0.iter().map(|(&listen, settings)| (listen, settings))
    }

    fn states(&self) -> BTreeMap<ServiceName, Arc<State>> {
        self.0
            .values()
            .map(|it| (it.name.clone(), Arc::clone(&it.state)))
            .collect()
    }

    pub(crate) fn counts(&self) -> BTreeMap<ServiceName, RequestCounts> {
        let states = self.states().into_iter();
        states
            .map(|(name, state)| (name, state.counters.read()))
            .collect()
    }

    pub(crate) fn tallies(&self) -> BTreeMap<ServiceName, Tally> {
        let mut tallies = BTreeMap::new();
        for (name, state) in self.states() {
            state.counters.add_to(tallies.entry(name).or_default());
        }
        tallies
    }

    pub(crate) fn tls_clients(&self, within: Duration) -> Vec<(ServiceName, IpAddr)> {
        let clients = self.states().into_iter().filter_map(|(name, state)| {
            let (client, time) = (*state.tls_client.lock())?;
            (time.elapsed() < within).then_some((name, client))
        });
        clients.collect()
    }
}

fn authorities(service: &Service, pool: &Pool) -> HashSet<String> {
    let mut all = HashSet::new();
    for server in &pool.servers {
        let address = service.server_address(server.address);
        all.insert(address.to_string());
        let names = server.host.iter().map(|host| host.name());
        all.extend(names.map(|name| format!("{name}:{}", address.port()).to_ascii_lowercase()));
    }
    all
}
