//! Resolves host names as the host does: first with `/etc/hosts`, then with the DNS servers in
//! `/etc/resolv.conf`.
//!
//! Both files are read at each lookup, so changes take effect at once. Results are not cached here:
//! the engine decides when to look up a name again.

mod dns;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use hickory_resolver::proto::rr::RData;
use lb_config::{Config, Host, MEMBERS_MAX, ResolvedAddresses, ResolvedHosts};
use lb_engine::{Answer, Event, LookupFailure};
use tokio::fs;
use tokio::net::UdpSocket;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{sleep, timeout};

use self::dns::{DnsClient, LookupError};
use crate::process::panics::catch_panic;

/// Timeout of a lookup, with all DNS servers and search domains.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a new configuration waits for the first lookup of its host names.
const FIRST_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of lookups at the same time.
const MAX_LOOKUPS: usize = 32;

/// Time to live of addresses from the `hosts` file.
const HOSTS_TTL: Duration = Duration::from_secs(10);

/// The files with the host's settings for name resolution.
#[derive(Clone, Debug)]
pub struct SystemResolver {
    /// DNS servers and search domains.
    pub resolv_conf: PathBuf,
    /// Addresses of local names.
    pub hosts: PathBuf,
    /// Port of the DNS servers.
    pub port: u16,
}

impl Default for SystemResolver {
    fn default() -> Self {
        Self {
            resolv_conf: "/etc/resolv.conf".into(),
            hosts: "/etc/hosts".into(),
            port: 53,
        }
    }
}

impl SystemResolver {
    /// Returns all addresses of a host name.
    ///
    /// # Errors
    /// The reason why there is no address, for the operator.
    pub async fn look_up(&self, host: &Host) -> Result<Answer, String> {
        let answer = self.look_up_addresses(host).await;
        answer.map_err(|error| error.to_string())
    }

    async fn look_up_addresses(&self, host: &Host) -> Result<Answer, LookupError> {
        if let Some(port) = host.port() {
            return with_timeout(self.resolve_host(host.name(), port)).await;
        }
        let dns = self.dns_client().await?;
        let found = with_timeout(dns.look_up_services(host.name())).await?;
        let records = found.data.into_iter().filter_map(|record| match record {
            RData::SRV(record) => Some((record.target.to_ascii(), record.port)),
            _ => None,
        });
        let records: BTreeSet<(String, u16)> = records.take(MEMBERS_MAX).collect();
        let targets = records
            .iter()
            .map(|(name, port)| with_timeout(self.resolve_host(name, *port)));
        let mut combined = Answer {
            addresses: Vec::new(),
            ttl: found.ttl,
            complete: true,
            is_from_docker: false,
        };
        let mut error = LookupError::NoRecords;
        for target in join_all(targets).await {
            match target {
                // This counts as complete even if the query for one address family got no answer:
                // some networks drop all queries for that family, and old addresses must still be
                // removed.
                Ok(answer) => {
                    combined.addresses.extend(answer.addresses);
                    combined.ttl = combined.ttl.min(answer.ttl);
                }
                Err(why) => {
                    combined.complete &= why.is_answer();
                    error = why;
                }
            }
        }
        match combined.addresses.is_empty() {
            true => Err(error),
            false => Ok(combined),
        }
    }

    async fn resolve_host(&self, host: &str, port: u16) -> Result<Answer, LookupError> {
        // The file may not exist.
        let hosts = fs::read(&self.hosts).await.unwrap_or_default();
        let known = find_in_hosts_file(&String::from_utf8_lossy(&hosts), host);
        let (loopback, known): (Vec<IpAddr>, _) = known.into_iter().partition(IpAddr::is_loopback);
        let answer = |addresses: Vec<IpAddr>, ttl, complete| Answer {
            addresses: addresses
                .into_iter()
                .map(|address| SocketAddr::new(address, port))
                .collect(),
            ttl,
            complete,
            is_from_docker: false,
        };
        if !known.is_empty() {
            return Ok(answer(known, HOSTS_TTL, true));
        }
        let found = match self.dns_client().await {
            Ok(dns) => dns.look_up_addresses(host).await,
            Err(error) => Err(error),
        };
        let found = found.map(|records| {
            let addresses = records.data.iter().filter_map(RData::ip_addr).collect();
            Answer {
                is_from_docker: records.is_from_docker,
                ..answer(addresses, records.ttl, records.complete)
            }
        });
        if loopback.is_empty() {
            return found;
        }
        // Debian's installer and cloud-init write the line `127.0.1.1 HOSTNAME`. Clients on other
        // hosts cannot use this loopback address, so the host's address in the network is also
        // returned.
        let mut found = match found {
            Ok(found) => found,
            Err(_) => answer(
                outgoing_address().await.into_iter().collect(),
                HOSTS_TTL,
                true,
            ),
        };
        let loopback = answer(loopback, HOSTS_TTL, true);
        found.addresses.extend(loopback.addresses);
        Ok(found)
    }

    /// Returns true in a container on a network of Docker.
    pub async fn uses_docker(&self) -> bool {
        self.dns_client().await.is_ok_and(|dns| dns.uses_docker())
    }

    async fn dns_client(&self) -> Result<DnsClient, LookupError> {
        let path = self.resolv_conf.display();
        let text = fs::read(&self.resolv_conf).await;
        let text =
            text.map_err(|error| LookupError::Failed(format!("cannot read {path}: {error}")))?;
        DnsClient::parse(&text, self.port).ok_or_else(|| {
            let fix = "add a line such as \"nameserver 10.0.0.1\"";
            LookupError::Failed(format!("{path} has no DNS server; {fix}"))
        })
    }

    /// Resolves the host names of a configuration before it takes effect, except for the names in
    /// `known`. A name that is not resolved in time has no addresses for now.
    pub async fn resolve_config(&self, config: &mut Config, known: &ResolvedHosts) {
        let hosts = config.host_servers().map(|servers| servers.host.clone());
        let hosts: BTreeSet<Host> = hosts.filter(|host| !known.contains_key(host)).collect();
        if hosts.is_empty() {
            return;
        }
        let lookups = stream::iter(hosts).map(|host| async {
            let answer = catch_panic(self.look_up(&host)).await;
            (host, answer)
        });
        let answers = lookups
            .buffer_unordered(MAX_LOOKUPS)
            .take_until(sleep(FIRST_LOOKUP_TIMEOUT));
        let answers: Vec<_> = answers.collect().await;
        for (host, answer) in answers {
            let usable =
                answer.and_then(|answer| config.usable_addresses(&host, &answer.addresses));
            let pools = config.pools.values_mut();
            let host_servers = pools.flat_map(|pool| &mut pool.host_servers);
            if let Ok(usable) = usable {
                for host_servers in host_servers.filter(|host_servers| host_servers.host == host) {
                    host_servers.addresses = ResolvedAddresses::default().update(&usable);
                }
            }
        }
    }
}

/// Returns the addresses of a name in a `hosts` file.
fn find_in_hosts_file(text: &str, name: &str) -> Vec<IpAddr> {
    let name = name.strip_suffix('.').unwrap_or(name);
    let address = |line: &str| {
        let mut words = line.split('#').next()?.split_whitespace();
        let address = words.next()?.parse().ok()?;
        words
            .any(|word| word.eq_ignore_ascii_case(name))
            .then_some(address)
    };
    text.lines().filter_map(address).collect()
}

async fn with_timeout<T>(
    lookup: impl Future<Output = Result<T, LookupError>>,
) -> Result<T, LookupError> {
    let answer = timeout(LOOKUP_TIMEOUT, lookup).await;
    answer.unwrap_or_else(|_| {
        Err(LookupError::Failed(format!(
            "no answer within {LOOKUP_TIMEOUT:?}"
        )))
    })
}

/// Returns the address from which this host reaches other networks. Sends no packet.
async fn outgoing_address() -> Option<IpAddr> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await.ok()?;
    // An address that is reserved for documentation (RFC 5737).
    socket
        .connect((Ipv4Addr::new(192, 0, 2, 1), 9))
        .await
        .ok()?;
    let address = socket.local_addr().ok()?.ip();
    (!address.is_unspecified()).then_some(address)
}

/// Runs lookups for the engine in the background, and sends the results as events.
#[derive(Debug)]
pub struct BackgroundResolver {
    resolver: SystemResolver,
    limit: Arc<Semaphore>,
    events: mpsc::Sender<Event>,
}

impl BackgroundResolver {
    /// Creates a resolver that uses these files.
    pub fn new(resolver: SystemResolver, events: &mpsc::Sender<Event>) -> Self {
        Self {
            resolver,
            limit: Arc::new(Semaphore::new(MAX_LOOKUPS)),
            events: events.clone(),
        }
    }

    /// Starts a lookup and returns immediately.
    pub fn look_up(&self, host: Host) {
        let (resolver, limit) = (self.resolver.clone(), Arc::clone(&self.limit));
        let events = self.events.clone();
        tokio::spawn(async move {
            let _permit = limit.acquire().await;
            let lookup = async { Ok(resolver.look_up_addresses(&host).await) };
            let report = match catch_panic(lookup).await {
                Ok(result) => result.map_err(|error| LookupFailure {
                    reason: error.to_string(),
                    is_answer: error.is_answer(),
                }),
                Err(reason) => Err(reason.into()),
            };
            // This fails only if the main loop has ended.
            let _ = events.send(Event::HostResolved { host, report }).await;
        });
    }
}

#[cfg(test)]
mod tests;
