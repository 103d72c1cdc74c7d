//! DNS lookups for host names in the configuration.
//!
//! A host name is looked up again when the TTL of its answer has expired, and when a check of its
//! server has failed, because the server may have a new address. The last addresses stay in use
//! until there is a new answer.
//!
//! A server is removed when an answer lacks its address. If the answers for the name rotate, the
//! server stays for some minutes, unless it is DOWN. The answers of Docker and Kubernetes never
//! rotate, although their addresses come and go.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use lb_config::{Config, DnsAnswers, Host, HostServers, ResolvedAddresses, ResolvedHosts};

use crate::action::{Action, Notice, ProblemSource};
use crate::agent::Pools;
use crate::agent::rotation::Rotation;
use crate::event::{Answer, LookupFailure};
use crate::layers::Discovered;
use crate::pool::member::Member;
use crate::server::health::Phase;

/// Minimum time between two lookups, after a lookup or a check has failed.
pub const RETRY: Duration = Duration::from_secs(2);

/// Minimum time between an answer and the next lookup.
const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// If the answers rotate, a server is removed when this many answers in a row have lacked its
/// address, and when they have done so for [`MISSING_TIME`].
const MISSING_ANSWERS: u32 = 5;
const MISSING_TIME: Duration = Duration::from_mins(5);

/// The default domain of the Services of Kubernetes.
const KUBERNETES_DOMAIN: &str = ".svc.cluster.local";

/// State of the lookups for each host name. The addresses are in the configuration.
#[derive(Clone, Debug, Default)]
pub(super) struct Lookups {
    hosts: BTreeMap<Host, Lookup>,
    /// New addresses that are not in the configuration yet. Those of one batch of events are applied
    /// together, because an address can move from one name to another.
    changed: ResolvedHosts,
}

#[derive(Clone, Debug, Default)]
struct Lookup {
    /// Time of the next lookup, or `None` while a lookup is in progress.
    due: Option<Instant>,
    /// Maximum time between an answer and the next lookup.
    interval: Duration,
    /// True if the configuration or the domain shows that each answer has all addresses.
    has_complete_answers: bool,
    /// True if the last answer with addresses was from Docker.
    is_from_docker: bool,
    last_request: Option<Instant>,
    last_answer: Option<Instant>,
    /// Why the last lookup failed.
    error: Option<String>,
    /// Addresses in the last answer. Empty if the last lookup has failed.
    found: BTreeSet<SocketAddr>,
    /// Addresses that DNS has returned for this host name and for another host name at the same
    /// time. If a later answer lacks such an address, this does not mean that it has moved to the
    /// other host name.
    shared: BTreeSet<SocketAddr>,
    /// Addresses that are still used, but that the last answers lack.
    missing: BTreeMap<SocketAddr, Missing>,
    rotation: Rotation,
}

impl Lookup {
    /// Returns how long the address has been missing, including one more answer without it.
    fn count_missing(&self, address: SocketAddr, now: Instant) -> Missing {
        let previous = self.missing.get(&address);
        Missing {
            answers: previous.map_or(0, |missing| missing.answers) + 1,
            since: previous.map_or(now, |missing| missing.since),
            is_replaced: false,
        }
    }
}

/// How long answers have lacked an address.
#[derive(Clone, Copy, Debug)]
struct Missing {
    answers: u32,
    since: Instant,
    /// True if the server only stays until the servers for the new addresses have been checked.
    /// Otherwise, the pool could have no usable server for a moment.
    is_replaced: bool,
}

impl Lookups {
    /// Uses the host names of a new configuration. New ones are looked up at once.
    pub fn configure(&mut self, config: &Config, now: Instant) {
        let mut settings: BTreeMap<&Host, (Duration, bool)> = BTreeMap::new();
        for pool in config.pools.values() {
            for HostServers { host, .. } in &pool.host_servers {
                let (interval, is_complete) =
                    settings.entry(host).or_insert((Duration::MAX, false));
                *interval = pool.dns_interval.min(*interval);
                *is_complete |= pool.dns_answers == DnsAnswers::Complete
                    || host
                        .name()
                        .trim_end_matches('.')
                        .ends_with(KUBERNETES_DOMAIN);
            }
        }
        self.hosts.retain(|host, _| settings.contains_key(host));
        for (host, (interval, is_complete)) in settings {
            let lookup = self.hosts.entry(host.clone()).or_insert_with(|| Lookup {
                due: Some(now),
                ..Lookup::default()
            });
            (lookup.interval, lookup.has_complete_answers) = (interval, is_complete);
            lookup.due = lookup.due.map(|due| due.min(now + interval));
        }
    }

    /// Starts the lookups that are due, and returns their actions.
    pub fn start_due(&mut self, now: Instant) -> Vec<Action> {
        let due = |lookup: &Lookup| lookup.due.is_some_and(|due| due <= now);
        let lookups = self.hosts.iter_mut().filter(|(_, lookup)| due(lookup));
        let actions = lookups.map(|(host, lookup)| {
            (lookup.due, lookup.last_request) = (None, Some(now));
            Action::ResolveHost { host: host.clone() }
        });
        actions.collect()
    }

    /// Requests an early lookup, because the server may have a new address.
    pub fn look_up_soon(&mut self, host: &Host, now: Instant) {
        if let Some(lookup) = self.hosts.get_mut(host) {
            let earliest = lookup
                .last_request
                .map_or(now, |requested| now.max(requested + RETRY));
            lookup.due = lookup.due.map(|due| due.min(earliest));
        }
    }

    /// Stores the result of a lookup, and schedules the next lookup. Returns true if lookups have
    /// just begun to fail or have just recovered.
    fn record_answer(
        &mut self,
        host: &Host,
        now: Instant,
        answer: Result<&Answer, String>,
    ) -> bool {
        let Some(lookup) = self.hosts.get_mut(host) else {
            return false;
        };
        if let Ok(answer) = answer {
            lookup.is_from_docker = answer.is_from_docker;
        }
        let (ttl, error) = match answer {
            Ok(answer) if answer.is_from_docker => (answer.ttl, None),
            Ok(answer) => (answer.ttl.max(INTERVAL_MIN), None),
            Err(error) => (RETRY, Some(error)),
        };
        lookup.due = Some(now + ttl.min(lookup.interval));
        if error.is_none() {
            lookup.last_answer = Some(now);
        }
        if error.is_some() {
            lookup.found.clear();
        }
        let is_changed = lookup.error.is_some() != error.is_some();
        lookup.error = error;
        is_changed
    }

    /// Stores the addresses in an answer. Returns those of the `old` addresses that the answer
    /// lacks, but that are still used.
    fn record_found(
        &mut self,
        host: &Host,
        now: Instant,
        found: &BTreeSet<SocketAddr>,
        ttl: Duration,
        old: &ResolvedAddresses,
        down: &BTreeSet<SocketAddr>,
    ) -> BTreeSet<SocketAddr> {
        let has_other_host = |address: &SocketAddr| {
            let mut others = self.hosts.iter().filter(|(other, _)| *other != host);
            others.any(|(_, lookup)| lookup.found.contains(address))
        };
        let shared = found.iter().copied().filter(has_other_host);
        let shared: Vec<SocketAddr> = shared.collect();
        let is_shared = |address: &SocketAddr| {
            let lookup = self.hosts.get(host);
            lookup.is_some_and(|lookup| lookup.shared.contains(address))
        };
        let is_moved = |address: &SocketAddr| has_other_host(address) && !is_shared(address);
        // If the answer has no address of a family (IPv4 or IPv6), `ResolvedAddresses::update`
        // keeps the old addresses of that family, so they do not count as missing.
        let is_answered = |address: &SocketAddr| {
            let mut found = found.iter();
            found.any(|other| other.is_ipv4() == address.is_ipv4())
        };
        let used: BTreeSet<SocketAddr> = old.iter().map(|(_, address)| address).collect();
        let unanswered = used.iter().filter(|address| !is_answered(address));
        let answer = found.iter().chain(unanswered).copied().collect();
        let lacking = used.iter().copied();
        let lacking = lacking.filter(|address| {
            is_answered(address) && !found.contains(address) && !is_moved(address)
        });
        let lacking: Vec<SocketAddr> = lacking.collect();
        let Some(lookup) = self.hosts.get_mut(host) else {
            return BTreeSet::new();
        };
        let may_rotate = !lookup.has_complete_answers && !lookup.is_from_docker;
        if !may_rotate {
            lookup.rotation = Rotation::default();
        }
        let is_changed = may_rotate && lookup.rotation.record(now, &answer, ttl, &used);
        let rotates = lookup.rotation.rotates();
        if is_changed && !rotates {
            // If the name rotates, find that out before the drain of a removed server ends.
            lookup.due = Some(now + INTERVAL_MIN);
        }
        let has_new_address = !found.is_subset(&used);
        let lacking = lacking
            .into_iter()
            .filter(|address| !down.contains(address));
        let missing = lacking.filter_map(|address| {
            let mut missing = lookup.count_missing(address, now);
            missing.is_replaced = !rotates;
            let stays = match rotates {
                true => missing.answers < MISSING_ANSWERS || now < missing.since + MISSING_TIME,
                false => may_rotate && missing.answers == 1 && has_new_address,
            };
            stays.then_some((address, missing))
        });
        lookup.missing = missing.collect();
        let missing = &lookup.missing;
        lookup
            .shared
            .retain(|address| found.contains(address) || missing.contains_key(address));
        lookup.shared.extend(shared);
        lookup.found.clone_from(found);
        lookup.missing.keys().copied().collect()
    }

    /// Records that DNS has no address for the host name. The `old` addresses stay in use until
    /// their servers are DOWN, because a mistake in DNS must not stop a working pool.
    fn record_no_address(&mut self, host: &Host, now: Instant, old: &ResolvedAddresses) {
        if let Some(lookup) = self.hosts.get_mut(host) {
            let missing = |(_, address)| (address, lookup.count_missing(address, now));
            lookup.missing = old.iter().map(missing).collect();
        }
    }

    /// Returns true if the last lookup of the host name has not returned this address, and the
    /// address is not known to be shared with another host name.
    fn is_unconfirmed(&self, host: &Host, address: SocketAddr) -> bool {
        self.hosts.get(host).is_some_and(|lookup| {
            let is_answered = lookup.last_answer.is_some() || lookup.error.is_some();
            is_answered && !lookup.found.contains(&address) && !lookup.shared.contains(&address)
        })
    }

    /// Returns how many answers in a row have lacked this address.
    pub fn missing_answers(&self, host: &Host, address: SocketAddr) -> u32 {
        let missing = self
            .hosts
            .get(host)
            .and_then(|lookup| lookup.missing.get(&address));
        missing.map_or(0, |missing| missing.answers)
    }

    /// Describes the age of the answer and the last error, for `lb explain`.
    pub fn describe(&self, host: &Host, now: Instant) -> String {
        let lookup = self.hosts.get(host);
        if lookup.is_none() {
            return "looked up when the cluster's member list was read".to_owned();
        }
        let answered = lookup.and_then(|lookup| lookup.last_answer).map(|at| {
            let ago = now.saturating_duration_since(at);
            format!("looked up {ago:.0?} ago")
        });
        let answered = match lookup.is_some_and(|lookup| lookup.rotation.rotates()) {
            true => answered.map(|answered| answered + "; its answers rotate"),
            false => answered,
        };
        let error = lookup.and_then(|lookup| lookup.error.as_ref());
        match (answered, error) {
            (None, None) => "no answer since the start".to_owned(),
            (Some(answered), None) => answered,
            (None, Some(error)) => format!("cannot be looked up: {error}"),
            (Some(answered), Some(error)) => format!("{answered}; last lookup failed: {error}"),
        }
    }

    /// Returns true if the host name has never been resolved and its last lookup has failed.
    pub fn is_unknown(&self, host: &Host) -> bool {
        let lookup = self.hosts.get(host);
        lookup.is_some_and(|lookup| lookup.last_answer.is_none() && lookup.error.is_some())
    }

    /// Handles the answer to a lookup. Returns true if the addresses of `host` have changed.
    pub fn record(
        &mut self,
        now: Instant,
        config: &Config,
        pools: &Pools,
        host: &Host,
        report: Result<Answer, LookupFailure>,
        actions: &mut Vec<Action>,
    ) -> bool {
        let old_addresses = host_addresses(config, host);
        let down = down_addresses(pools, host);
        let mut addresses = old_addresses.clone();
        let is_from_docker = self.hosts.get(host).is_some_and(|it| it.is_from_docker);
        match &report {
            Err(failure) if failure.is_answer && is_from_docker => {
                addresses = ResolvedAddresses::default();
            }
            // Docker passes an unknown name on, so no answer can also mean that it is gone.
            Err(failure) if failure.is_answer || is_from_docker => {
                self.record_no_address(host, now, &old_addresses);
                addresses = old_addresses.without(&down);
            }
            Ok(_) | Err(_) => {}
        }
        let result = report.map_err(|failure| failure.reason).and_then(|answer| {
            let found = config.usable_addresses(host, &answer.addresses)?;
            Ok((found, answer))
        });
        let answer = result.as_ref().map(|(_, answer)| answer);
        let answer = answer.map_err(String::clone);
        let problem = answer.clone().err();
        if self.record_answer(host, now, answer) {
            let source = ProblemSource::HostName(host.clone());
            actions.push(Action::Notice(Notice::Problem { source, problem }));
        }
        if let Ok((mut found, answer)) = result {
            let released = self.release_addresses(config, host, &found);
            self.changed.extend(released);
            // For a host name with a port, an incomplete answer means that the query for one
            // address family has failed. Such an answer can be used, because `update` keeps the old
            // addresses of that family.
            if answer.complete || host.port().is_some() {
                let kept = self.record_found(host, now, &found, answer.ttl, &old_addresses, &down);
                found.extend(kept);
            } else {
                found.extend(old_addresses.iter().map(|(_, address)| address));
            }
            addresses = old_addresses.update(&found);
        }
        let has_changed = addresses != old_addresses;
        if has_changed {
            self.changed.insert(host.clone(), addresses);
        }
        has_changed
    }

    /// Removes and returns the new addresses of host names.
    pub fn take(&mut self) -> Option<Discovered> {
        (!self.changed.is_empty()).then(|| Discovered::Addresses(std::mem::take(&mut self.changed)))
    }

    /// Called after a check of a server of `host`. Removes its servers that are missing from
    /// DNS, if they are DOWN or if their successors have been checked. A DOWN server must not come
    /// back, because its address may belong to another machine by then.
    pub fn remove_missing_servers(&mut self, config: &Config, pools: &Pools, host: &Host) {
        let Some(lookup) = self.hosts.get(host).filter(|it| !it.missing.is_empty()) else {
            return;
        };
        let old = host_addresses(config, host);
        let mut kept: BTreeSet<SocketAddr> = old.iter().map(|(_, address)| address).collect();
        let mut successors =
            members_of(pools, host).filter(|member| lookup.found.contains(&member.server.address));
        let has_successors = lookup.found.is_subset(&kept) && !successors.any(Member::is_unchecked);
        let down = down_addresses(pools, host);
        let is_removed = |address: &SocketAddr| {
            let missing = lookup.missing.get(address);
            missing.is_some_and(|missing| {
                down.contains(address) || missing.is_replaced && has_successors
            })
        };
        let removed: BTreeSet<SocketAddr> = kept.extract_if(.., is_removed).collect();
        // The configuration may not contain the addresses of the last answer yet.
        kept.extend(&lookup.found);
        if !removed.is_empty() {
            let addresses = old.without(&removed).update(&kept);
            self.changed.insert(host.clone(), addresses);
        }
    }

    /// Handles addresses that have moved to `host`. `found` contains the addresses that DNS returns
    /// for `host`. They are removed from other host names that no longer resolve to them.
    fn release_addresses(
        &self,
        config: &Config,
        host: &Host,
        found: &BTreeSet<SocketAddr>,
    ) -> ResolvedHosts {
        let host_servers = config.host_servers();
        let others = host_servers.filter(|other| other.host != *host);
        let remaining = others.filter_map(|other| {
            let moved = other.addresses.iter().map(|(_, address)| address);
            let moved = moved.filter(|address| {
                found.contains(address) && self.is_unconfirmed(&other.host, *address)
            });
            let moved: BTreeSet<SocketAddr> = moved.collect();
            (!moved.is_empty()).then(|| (other.host.clone(), other.addresses.without(&moved)))
        });
        remaining.collect()
    }
}

/// Returns the servers of a host name, in all pools.
fn members_of<'a>(pools: &'a Pools, host: &Host) -> impl Iterator<Item = &'a Member> {
    let members = pools.values().flat_map(|pool| &pool.members);
    members.filter(move |member| member.server.host.as_ref() == Some(host))
}

/// Returns the addresses of a host name that checks have found DOWN in all pools.
fn down_addresses(pools: &Pools, host: &Host) -> BTreeSet<SocketAddr> {
    let is_down =
        |member: &&Member| matches!(member.phase, Phase::Down { .. }) && member.failed_checks > 0;
    let down = members_of(pools, host).filter(is_down);
    let mut down: BTreeSet<SocketAddr> = down.map(|member| member.server.address).collect();
    for member in members_of(pools, host).filter(|member| !is_down(member)) {
        down.remove(&member.server.address);
    }
    down
}

/// Returns the current addresses of a host name.
fn host_addresses(config: &Config, host: &Host) -> ResolvedAddresses {
    let mut host_servers = config.host_servers();
    let host_servers = host_servers.find(|host_servers| host_servers.host == *host);
    host_servers.map_or(ResolvedAddresses::default(), |host_servers| {
        host_servers.addresses.clone()
    })
}
