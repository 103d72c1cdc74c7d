//! Resolves host names in member lists and in messages of Sentinels. DNS answers are cached for
//! their time to live. If a lookup fails, the last address stays in use.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use lb_config::{Host, HostLookups};
use lb_host::network::resolver::SystemResolver;
use parking_lot::Mutex;

/// The time to live is clamped to this range. The minimum avoids a lookup for every member list,
/// because member lists are requested often.
const TTL_RANGE: RangeInclusive<Duration> = Duration::from_secs(2)..=Duration::from_secs(60);

/// How long an expired address stays in the cache if no member list needs it.
const KEEP_UNUSED: Duration = Duration::from_hours(1);

/// The cached addresses. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct MemberHosts {
    resolver: SystemResolver,
    /// The key is the host name, and whether an IPv4 address is needed.
    cache: Arc<Mutex<BTreeMap<(Host, bool), CachedAddress>>>,
}

#[derive(Clone, Debug)]
struct CachedAddress {
    address: Result<SocketAddr, String>,
    expires_at: Instant,
}

impl MemberHosts {
    /// Creates an empty cache with this resolver.
    pub fn new(resolver: SystemResolver) -> Self {
        Self {
            resolver,
            cache: Arc::default(),
        }
    }

    /// Returns one address for each host name, of the same family as `reporting_server`.
    pub async fn resolve_all(
        &self,
        hosts: BTreeSet<Host>,
        reporting_server: SocketAddr,
    ) -> HostLookups {
        let lookups = hosts.into_iter().map(|host| async {
            let address = self
                .resolve(&host, reporting_server, *TTL_RANGE.end())
                .await;
            (host, address)
        });
        join_all(lookups).await.into_iter().collect()
    }

    /// Returns the address of a leader. It is cached for the shortest time, because a new pod or
    /// container has a new address.
    ///
    /// # Errors
    /// Why no address is known.
    pub async fn resolve_leader(
        &self,
        host: &Host,
        reporting_server: SocketAddr,
    ) -> Result<SocketAddr, String> {
        self.resolve(host, reporting_server, *TTL_RANGE.start())
            .await
    }

    async fn resolve(
        &self,
        host: &Host,
        reporting_server: SocketAddr,
        ttl_max: Duration,
    ) -> Result<SocketAddr, String> {
        let key = (host.clone(), reporting_server.is_ipv4());
        let previous = self.cache.lock().get(&key).cloned();
        if let Some(previous) = previous
            .as_ref()
            .filter(|cached| Instant::now() < cached.expires_at)
        {
            return previous.address.clone();
        }
        let previous = previous.and_then(|previous| previous.address.ok());
        let (address, lifetime) = match self.resolver.look_up(host).await {
            Ok(answer) => {
                let usable =
                    |address: &&SocketAddr| address.is_ipv4() == reporting_server.is_ipv4();
                let usable = answer.addresses.iter().filter(usable);
                let still_valid = previous.filter(|previous| answer.addresses.contains(previous));
                // Prefer other addresses to loopback addresses, which `/etc/hosts` may also list
                // for this host.
                let first = usable.min_by_key(|address| (address.ip().is_loopback(), **address));
                let address = still_valid.or(first.copied());
                let address =
                    address.ok_or_else(|| "it has no address of the pool's address family".into());
                (address, answer.ttl)
            }
            Err(why) => (previous.ok_or(why), Duration::ZERO),
        };
        let now = Instant::now();
        let found = CachedAddress {
            address: address.clone(),
            expires_at: now + lifetime.clamp(*TTL_RANGE.start(), ttl_max),
        };
        let mut cache = self.cache.lock();
        cache.retain(|_, cached| now < cached.expires_at + KEEP_UNUSED);
        cache.insert(key, found);
        address
    }
}
