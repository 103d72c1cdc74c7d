//! TLS from a service to its servers.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use lb_api::Urgency;
use lb_config::{Alpn, Config, Server, Service, ServiceName, Tls};
use parking_lot::{Mutex, RwLock};
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::{AlertDescription, ClientConfig, ClientConnection, Error};
use tracing::warn;

use crate::explain::explain_server_error;
use crate::report::{Counters, REQUESTS_MANUAL};
use crate::rules::{PairFiles, ServerCaFile};
use crate::service::is_same;
use crate::{Failure, FileError, Renewed, Report, client_config};

/// Time after which the next connection makes a full handshake, which verifies the certificates.
const SESSION_LIFETIME: Duration = Duration::from_mins(1);
/// The size of the cache for one server. rustls stores at most 8 tickets of it.
const SESSIONS_MAX: usize = 32;
/// Time without handshakes after one end has rejected the other. Otherwise, each request would cost one.
const PAUSE_TIME: Duration = Duration::from_secs(1);
/// How long the status shows a failed handshake, unless a later one succeeds.
const WARNING_TIME: Duration = Duration::from_mins(10);

/// Returns the name that the certificate of `server` must have, if `lb` connects to `address`. Returns
/// `None` if `server_name` gives no valid name. With a URI in `server_name`, the result only serves for SNI.
pub fn expected_name(
    tls: Option<&Tls>,
    server: &Server,
    address: IpAddr,
) -> Option<ServerName<'static>> {
    // The name of an SRV record, which has no port, belongs to the service and not to this server.
    let host = server.host.as_ref().filter(|host| host.port().is_some());
    let configured = tls.and_then(|tls| tls.server_name_for(server.name.as_str()));
    match configured.or_else(|| Some(host?.name().trim_end_matches('.').to_owned())) {
        Some(name) => ServerName::try_from(name).ok(),
        None => Some(address.into()),
    }
}

/// TLS towards the servers of a service, with the latest files.
pub struct Servers {
    verifier: Arc<Renewed<ServerCaFile>>,
    pair: Option<Arc<Renewed<PairFiles>>>,
    /// By their address with the port of the service.
    peers: RwLock<BTreeMap<SocketAddr, Arc<Peer>>>,
}

/// One server of one service.
struct Peer {
    server: lb_config::ServerName,
    expected_name: Option<ServerName<'static>>,
    /// rustls stores sessions by the expected name, which all servers may share.
    sessions: Mutex<Option<Sessions>>,
    /// When one end has last rejected the other.
    rejected: Mutex<Option<Instant>>,
    counters: Arc<Counters>,
}

struct Sessions {
    config: Arc<ClientConfig>,
    version: u64,
    created: Instant,
}

impl Servers {
    /// Reads the files of `service`. Returns `None` if it has no `server_tls`.
    pub(crate) fn read(service: &Service, config: &Config) -> Result<Option<Self>, FileError> {
        let Some(verifier) = ServerCaFile::of(service) else {
            return Ok(None);
        };
        Ok(Some(Self {
            verifier: Renewed::start(verifier)?,
            pair: PairFiles::of_requests(service, config)
                .map(Renewed::start)
                .transpose()?,
            peers: RwLock::default(),
        }))
    }

    /// Returns what follows `old` in a reload. It is `old` if nothing has changed, so that the connections
    /// are still reused.
    pub(crate) fn succeed(self: &Arc<Self>, old: &Arc<Self>) -> Arc<Self> {
        if self.verifier.is_same(&old.verifier) && is_same(&self.pair, &old.pair) {
            return Arc::clone(old);
        }
        self.peers.write().clone_from(&old.peers.read());
        Arc::clone(self)
    }

    /// Replaces the servers. Those that stay keep their counters.
    pub(crate) fn set_servers(&self, service: &Service, servers: &[Server]) {
        let old = self.peers.read().clone();
        let counters: BTreeMap<_, _> = old.values().map(|it| (&it.server, &it.counters)).collect();
        let mut new = BTreeMap::new();
        for server in servers {
            let address = service.server_address(server.address);
            let expected_name =
                expected_name(Some(&self.verifier.source().tls), server, address.ip());
            let peer = match old.get(&address) {
                Some(old) if old.server == server.name && old.expected_name == expected_name => {
                    Arc::clone(old)
                }
                _ => Arc::new(Peer {
                    server: server.name.clone(),
                    expected_name,
                    sessions: Mutex::default(),
                    rejected: Mutex::default(),
                    counters: counters
                        .get(&server.name)
                        .map(|it| Arc::clone(it))
                        .unwrap_or_default(),
                }),
            };
            new.entry(address).or_insert(peer);
        }
        *self.peers.write() = new;
    }

    /// Returns a number above 0. Connections may only be reused while it is the same: it differs between
    /// services, and changes with their settings and files.
    pub fn version(&self) -> u64 {
        let of_pair = self.pair.as_ref().map_or(0, |pair| pair.version());
        self.verifier.version().max(of_pair)
    }

    fn find(&self, server: SocketAddr) -> Option<Arc<Peer>> {
        self.peers.read().get(&server).cloned()
    }

    /// Returns true if a handshake with this server has just been rejected, so that no other should begin.
    pub fn is_paused(&self, server: SocketAddr) -> bool {
        let rejected = self.find(server).and_then(|peer| *peer.rejected.lock());
        rejected.is_some_and(|time| time.elapsed() < PAUSE_TIME)
    }

    /// Begins the handshake with a server, which is only offered `protocol`. `server` has the port of the service.
    /// Read [`Self::version`] before this call: a renewal in between must outdate the connection.
    ///
    /// # Errors
    /// The server has left the pool, or there is no valid name to verify.
    pub fn connect(&self, server: SocketAddr, protocol: Alpn) -> Result<ClientConnection, Error> {
        let failed = |why: &str| Error::General(why.to_owned());
        let peer = self
            .find(server)
            .ok_or_else(|| failed("it is no longer in the pool"))?;
        let name = peer.expected_name.clone();
        let name =
            name.ok_or_else(|| failed("`server_name` in server_tls gives no host name for it"))?;
        let (version, mut sessions) = (self.version(), peer.sessions.lock());
        let current = match &mut *sessions {
            Some(it) if it.version == version && it.created.elapsed() < SESSION_LIFETIME => it,
            outdated => {
                let pair = self.pair.as_ref().map(|pair| pair.get());
                let verifier = self.verifier.get().for_server(peer.server.as_str());
                let mut config = client_config(Arc::new(verifier), pair.as_deref())?;
                config.resumption = Resumption::in_memory_sessions(SESSIONS_MAX);
                outdated.insert(Sessions {
                    config: Arc::new(config),
                    version,
                    created: Instant::now(),
                })
            }
        };
        let config = Arc::clone(&current.config);
        drop(sessions);
        ClientConnection::new_with_alpn(config, name, vec![protocol.word().into()])
    }

    /// Counts a connection on which the server has sent its first data.
    pub fn count_success(&self, server: SocketAddr) {
        if let Some(peer) = self.find(server) {
            peer.counters.count_success();
            peer.counters.clear_last_failure();
        }
    }

    /// Counts a handshake that has failed, also if the server has refused the certificate after it.
    pub fn count_failure(&self, server: SocketAddr, failure: Failure<'_>) {
        let Some(peer) = self.find(server) else {
            return;
        };
        let why = match failure {
            Failure::Tls(error) => explain_server_error(error, "server_tls"),
            Failure::PlainText => "the server does not use TLS".to_owned(),
            Failure::TimedOut => "it has not finished the handshake in time".to_owned(),
            Failure::Closed => "it has closed the connection during the handshake".to_owned(),
        };
        // One client with the wrong version of HTTP must not delay the others.
        let lacks_version = Error::AlertReceived(AlertDescription::NoApplicationProtocol);
        if matches!(failure, Failure::Tls(error) if *error != lacks_version) {
            *peer.rejected.lock() = Some(Instant::now());
        }
        peer.counters.count_failure(failure.cause());
        if peer.counters.is_log_due() {
            let (service, server) = (&self.verifier.source().service, &peer.server);
            warn!(%service, %server, "a TLS handshake for requests has failed: {why}");
        }
        peer.counters.set_last_failure(why);
    }

    pub(crate) fn add_to(&self, service: &ServiceName, report: &mut Report) {
        report.add_problem(&self.verifier);
        report.add_warnings(&self.verifier.get().warnings());
        if let Some(pair) = &self.pair {
            report.add_pair(pair);
        }
        let mut peers = Vec::from_iter(self.peers.read().values().cloned());
        peers.sort_by(|a, b| a.server.cmp(&b.server));
        let mut failing: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for peer in &peers {
            report
                .status
                .handshakes
                .push(peer.counters.read(service, Some(&peer.server)));
            if let Some(why) = peer.counters.last_failure(WARNING_TIME) {
                failing.entry(why).or_default().push(peer.server.as_str());
            }
        }
        for (why, servers) in failing {
            let what = format!(
                "TLS from {service} to {} fails, so requests cannot go there:",
                lb_api::join_names(&servers)
            );
            report.add_concern(Urgency::Soon, what, format!("{why}."), REQUESTS_MANUAL);
        }
    }
}
