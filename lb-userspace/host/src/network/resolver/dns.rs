//! Queries DNS servers by the rules of `resolv.conf(5)`.
//!
//! hickory-resolver sends the queries. It would ask several servers at once and use the first
//! answer, so the order of servers and search domains is decided here.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use hickory_resolver::TokioResolver;
use hickory_resolver::config::{NameServerConfig, ResolveHosts, ResolverConfig, ResolverOpts};
use hickory_resolver::lookup::Lookup;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::op::ResponseCode;
use hickory_resolver::proto::rr::{Name, RData, RecordType};
use resolv_conf::ScopedIp;
use tokio::time::timeout;

/// Limits for the number of DNS servers, and for the options `attempts` and `ndots`, as in glibc.
const SERVERS_MAX: usize = 3;
const ATTEMPTS_MAX: u32 = 5;
const NDOTS_MAX: u32 = 15;

/// How long a DNS server may take, unless `resolv.conf` says otherwise. With the usual 5 s, the
/// agent's first lookup would time out before the second server is asked.
const SERVER_TIMEOUT: Duration = Duration::from_secs(1);

/// A and AAAA records are queried in parallel. After one query has returned addresses, this is how
/// long to wait for the other. Some DNS servers and firewalls drop one kind of query.
const SECOND_FAMILY_TIMEOUT: Duration = Duration::from_millis(200);

/// Docker's name server in a container, and the TTL with which it answers for containers. It passes
/// other names on.
const DOCKER_SERVER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11));
const DOCKER_TTL_SECONDS: u32 = 600;

/// How long Docker's answer is really used. It gives the address of a stopped container to the next
/// one that starts, which takes longer than this. Its answers cause no traffic.
const DOCKER_LIFETIME: Duration = Duration::from_millis(200);

/// Why a lookup has returned nothing. If several queries fail, the reason that comes last in this
/// enum is reported.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum LookupError {
    /// DNS has no such name.
    #[error("DNS has no such name")]
    NoName,
    /// DNS has the name, but no record of the requested types.
    #[error("DNS has no address for it")]
    NoRecords,
    /// The lookup failed.
    #[error("{0}")]
    Failed(String),
    /// No DNS server has answered.
    #[error("no DNS server answers")]
    NoAnswer,
}

impl LookupError {
    /// Returns true if DNS has answered that there are no records.
    pub const fn is_answer(&self) -> bool {
        matches!(self, Self::NoName | Self::NoRecords)
    }
}

/// The records of a name.
#[derive(Clone, Debug)]
pub struct Records {
    /// The records' data.
    pub data: Vec<RData>,
    /// How long the records are valid.
    pub ttl: Duration,
    /// False if one of several queries has failed.
    pub complete: bool,
    /// True if Docker has answered with the addresses of containers.
    pub is_from_docker: bool,
}

/// Client for the DNS servers in `resolv.conf`.
#[derive(Debug)]
pub struct DnsClient {
    settings: resolv_conf::Config,
    port: u16,
}

impl DnsClient {
    /// Parses `resolv.conf`. Returns `None` if it has no DNS server. `port` is the port of the DNS
    /// servers.
    pub fn parse(resolv_conf: &[u8], port: u16) -> Option<Self> {
        // As in glibc, invalid lines are ignored.
        let (mut settings, _) = resolv_conf::Config::parse_with_errors(resolv_conf);
        settings.nameservers.truncate(SERVERS_MAX);
        (!settings.nameservers.is_empty()).then_some(Self { settings, port })
    }

    /// Returns the A and AAAA records of a name.
    ///
    /// # Errors
    /// The name has none, or the lookup failed.
    pub async fn look_up_addresses(&self, name: &str) -> Result<Records, LookupError> {
        let types = match self.settings.no_aaaa {
            true => &[RecordType::A][..],
            false => &[RecordType::A, RecordType::AAAA],
        };
        self.look_up(name, types).await
    }

    /// Returns the SRV records of a name.
    ///
    /// # Errors
    /// The name has none, or the lookup failed.
    pub async fn look_up_services(&self, name: &str) -> Result<Records, LookupError> {
        self.look_up(name, &[RecordType::SRV]).await
    }

    /// Queries the name with the search domains. Returns the records of the first domain that has
    /// any.
    async fn look_up(&self, name: &str, types: &[RecordType]) -> Result<Records, LookupError> {
        let mut error = LookupError::NoName;
        for candidate in self.candidates(name)? {
            match self.query_types(&candidate, types).await {
                Ok(records) => return Ok(records),
                // Do not try the next search domain: there, the same name may belong to a different
                // host.
                Err(LookupError::NoAnswer) => return Err(LookupError::NoAnswer),
                Err(reason) => error = error.max(reason),
            }
        }
        Err(error)
    }

    /// Returns the full names to query, in this order.
    fn candidates(&self, name: &str) -> Result<Vec<Name>, LookupError> {
        let invalid = |error| LookupError::Failed(format!("{error}"));
        let mut absolute = Name::from_ascii(name).map_err(invalid)?;
        if absolute.is_fqdn() {
            return Ok(vec![absolute]);
        }
        let relative = absolute.clone();
        absolute.set_fqdn(true);
        let mut domains: Vec<String> = self.settings.get_last_search_or_domain().cloned().collect();
        if domains.is_empty() {
            domains.extend(self.settings.get_system_domain());
        }
        let domains = domains.iter().filter_map(|domain| {
            let mut domain = Name::from_str_relaxed(domain).ok()?;
            domain.set_fqdn(true);
            relative.clone().append_domain(&domain).ok()
        });
        let mut names: Vec<Name> = domains.collect();
        let dots = name.matches('.').count();
        match dots >= self.settings.ndots.min(NDOTS_MAX) as usize {
            true => names.insert(0, absolute),
            false => names.push(absolute),
        }
        names.dedup();
        Ok(names)
    }

    /// Queries records of several types at the same time.
    async fn query_types(&self, name: &Name, types: &[RecordType]) -> Result<Records, LookupError> {
        let mut queries: FuturesUnordered<_> =
            types.iter().map(|kind| self.query(name, *kind)).collect();
        let mut records: Option<Records> = None;
        let mut error = LookupError::NoName;
        loop {
            let result = match records {
                None => queries.next().await,
                Some(_) => match timeout(SECOND_FAMILY_TIMEOUT, queries.next()).await {
                    Ok(result) => result,
                    Err(_) => Some(Err(LookupError::NoAnswer)),
                },
            };
            match (result, &mut records) {
                (None, _) => return records.ok_or(error),
                (Some(Ok(lookup)), Some(records)) => {
                    records.data.extend(data(&lookup));
                    records.ttl = records.ttl.min(ttl(&lookup));
                }
                (Some(Ok(lookup)), None) => {
                    let is_from_docker = self.is_from_docker(&lookup);
                    records = Some(Records {
                        data: data(&lookup).collect(),
                        ttl: if is_from_docker {
                            DOCKER_LIFETIME
                        } else {
                            ttl(&lookup)
                        },
                        is_from_docker,
                        complete: error.is_answer(),
                    });
                }
                (Some(Err(reason)), Some(known)) => {
                    known.complete &= reason.is_answer();
                    if reason == LookupError::NoAnswer {
                        return records.ok_or(error);
                    }
                }
                (Some(Err(reason)), None) => error = error.max(reason),
            }
        }
    }

    /// Asks one DNS server after the other, until one has answered.
    async fn query(&self, name: &Name, kind: RecordType) -> Result<Lookup, LookupError> {
        let mut error = LookupError::NoName;
        let servers = self.servers();
        for _ in 0..self.settings.attempts.clamp(1, ATTEMPTS_MAX) {
            for &server in &servers {
                let mut result = self.ask(server, name, kind, true).await;
                let is_edns_rejected = |error: &NetError| {
                    use ResponseCode::{FormErr, NotImp};
                    matches!(
                        error,
                        NetError::Dns(DnsError::ResponseCode(FormErr | NotImp))
                    )
                };
                if result.as_ref().is_err_and(is_edns_rejected) {
                    result = self.ask(server, name, kind, false).await;
                }
                match result {
                    Ok(lookup) => return Ok(lookup),
                    Err(reason) if reason.is_nx_domain() => return Err(LookupError::NoName),
                    Err(reason) if reason.is_no_records_found() => {
                        return Err(LookupError::NoRecords);
                    }
                    // Docker knows no such container, and the name servers behind it refuse a name
                    // without a domain, as systemd-resolved does, or cannot be reached.
                    Err(NetError::Dns(_)) if server == DOCKER_SERVER && name.num_labels() == 1 => {
                        return Err(LookupError::NoName);
                    }
                    Err(NetError::Dns(reason)) => {
                        error = error.max(LookupError::Failed(format!("{server}: {reason}")));
                    }
                    Err(_) => error = LookupError::NoAnswer,
                }
            }
        }
        Err(error)
    }

    /// Returns true if the only name server is that of Docker.
    pub fn uses_docker(&self) -> bool {
        self.settings
            .nameservers
            .iter()
            .map(address)
            .eq([DOCKER_SERVER])
    }

    fn is_from_docker(&self, lookup: &Lookup) -> bool {
        let mut records = lookup.answers().iter();
        self.uses_docker() && records.all(|record| record.ttl == DOCKER_TTL_SECONDS)
    }

    /// Returns the DNS servers in the order in which they are asked.
    fn servers(&self) -> Vec<IpAddr> {
        static QUERIES: AtomicUsize = AtomicUsize::new(0);
        let mut servers: Vec<IpAddr> = self.settings.nameservers.iter().map(address).collect();
        if self.settings.rotate {
            let first = QUERIES.fetch_add(1, Ordering::Relaxed) % servers.len();
            servers.rotate_left(first);
        }
        servers
    }

    /// Sends a query to one DNS server. If the answer is truncated, repeats the query by TCP.
    async fn ask(
        &self,
        server: IpAddr,
        name: &Name,
        kind: RecordType,
        edns0: bool,
    ) -> Result<Lookup, NetError> {
        let mut server = match self.settings.use_vc {
            true => NameServerConfig::tcp(server),
            false => NameServerConfig::udp_and_tcp(server),
        };
        for connection in &mut server.connections {
            connection.port = self.port;
        }
        let mut options = ResolverOpts::default();
        options.attempts = 0;
        options.cache_size = 0;
        options.edns0 = edns0;
        options.timeout = self.server_timeout();
        options.use_hosts_file = ResolveHosts::Never;
        let config = ResolverConfig::from_parts(None, Vec::new(), vec![server]);
        let builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
        let resolver = builder.with_options(options).build()?;
        resolver.lookup(name.clone(), kind).await
    }

    fn server_timeout(&self) -> Duration {
        match self.settings.timeout {
            seconds if seconds == resolv_conf::Config::new().timeout => SERVER_TIMEOUT,
            seconds => Duration::from_secs(seconds.clamp(1, 30).into()),
        }
    }
}

fn address(server: &ScopedIp) -> IpAddr {
    server.into()
}

fn data(lookup: &Lookup) -> impl Iterator<Item = RData> {
    lookup.answers().iter().map(|record| record.data.clone())
}

fn ttl(lookup: &Lookup) -> Duration {
    lookup
        .valid_until()
        .saturating_duration_since(Instant::now())
}
