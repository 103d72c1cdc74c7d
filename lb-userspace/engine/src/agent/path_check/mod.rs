//! The path check: probes whether the kernel path reaches each server (docs/design/0059). Health checks
//! cannot show that, because clients have another source address, and bypass the host's rules.
//!
//! A broken path only selects the proxy, causes a warning, and counts for `lb ready`. This file selects
//! the paths, `evidence` judges each one, and `concerns` has the warning.

mod concerns;
mod evidence;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use evidence::{Evidence, Verdict};
use lb_common::tables::target::TargetId;
use lb_config::{Delivery, Mode, PoolName, ServerName, Service, Vips};

use crate::action::{Action, Notice, PathProbe};
use crate::agent::Agent;
use crate::agent::silence::MEMORY;
use crate::event::{NextHop, ProbeResult, ServerPath};

/// The shortest time between two searches for the paths, each of which reads all services.
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// The most probes in one tick. That spreads the probes of a large configuration.
const BATCH_MAX: usize = 256;
/// How long a cloud may take to assign a VIP that keepalived has already added to this host.
const ASSIGNMENT_TIME: Duration = Duration::from_mins(2);

#[derive(Clone, Debug, Default)]
pub(super) struct PathCheck {
    /// The paths that can be probed.
    paths: Arc<BTreeMap<ServerPath, Entry>>,
    /// Those of them that are broken.
    broken: Arc<BTreeSet<ServerPath>>,
    /// The paths that were broken when they could last be probed, and until when that counts.
    formerly_broken: BTreeMap<ServerPath, Instant>,
    own_addresses: Arc<BTreeSet<IpAddr>>,
    /// The addresses that the network may not deliver to this host yet, and until when.
    arriving_addresses: BTreeMap<IpAddr, Instant>,
    /// True if `[peers]` may have connections that have not arrived, so their ports seem to be free.
    pub(super) awaits_connections: bool,
    /// True if the paths may have changed since the last search.
    pub(super) is_outdated: bool,
    refreshed_at: Option<Instant>,
    /// No probe is due before this time.
    next_due: Option<Instant>,
}

#[derive(Clone, Debug)]
struct Entry {
    next_hop: NextHop,
    /// Several pools can have the same server.
    servers: BTreeSet<(PoolName, ServerName)>,
    evidence: Evidence,
}

/// Returns the paths to a server in a map of paths.
fn paths_to<T>(
    paths: &BTreeMap<ServerPath, T>,
    server: SocketAddr,
) -> impl Iterator<Item = (&ServerPath, &T)> {
    let source = Ipv4Addr::UNSPECIFIED.into();
    let from_first = paths.range(ServerPath { server, source }..);
    from_first.take_while(move |(path, _)| path.server == server)
}

impl PathCheck {
    /// Returns true if the probes decide about this server. They cannot if it does not answer the host's
    /// own stack either, although its checks pass, for example at another port.
    pub(super) fn covers(&self, server: SocketAddr) -> bool {
        let mut paths = paths_to(&self.paths, server);
        paths.any(|(_, entry)| entry.evidence.last_result != Some(ProbeResult::Inconclusive))
    }

    /// Returns true if a path to this server is broken, or was when it could last be probed.
    pub(super) fn has_failed(&self, server: SocketAddr) -> bool {
        paths_to(&self.paths, server).any(|(_, entry)| entry.evidence.is_broken())
            || paths_to(&self.formerly_broken, server).next().is_some()
    }

    /// Returns the servers for which [`Self::has_failed`] is true.
    pub(super) fn failed_servers(&self) -> BTreeSet<SocketAddr> {
        let failed = self.broken.iter().chain(self.formerly_broken.keys());
        failed.map(|path| path.server).collect()
    }

    /// Returns the source addresses of the broken paths to a server of a pool.
    pub(super) fn broken_sources(
        &self,
        pool: &PoolName,
        server: &ServerName,
        ip: IpAddr,
    ) -> Vec<IpAddr> {
        let first = ServerPath {
            server: SocketAddr::new(ip, 0),
            source: Ipv4Addr::UNSPECIFIED.into(),
        };
        let from_first = self.broken.range(first..);
        let to_host = from_first.take_while(|path| path.server.ip() == ip);
        let names = (pool.clone(), server.clone());
        let to_server = to_host.filter(|path| self.paths[path].servers.contains(&names));
        let sources: BTreeSet<IpAddr> = to_server.map(|path| path.source).collect();
        sources.into_iter().collect()
    }

    fn broken(&self) -> impl Iterator<Item = (&ServerPath, &Entry)> {
        self.broken.iter().map(|path| (path, &self.paths[path]))
    }

    /// Probes the paths to a server soon, because one of its clients has failed.
    pub(super) fn suspect(&mut self, server: SocketAddr) {
        // A client has arrived, so the network knows where the VIP is.
        self.arriving_addresses.clear();
        let suspects = Vec::from_iter(paths_to(&self.paths, server).map(|(&path, _)| path));
        for path in suspects {
            self.update(path, Evidence::probe_soon);
        }
    }

    /// Returns what the `result` of a probe says about its path.
    fn interpret(&self, path: ServerPath, mut result: ProbeResult) -> ProbeResult {
        // If the VIP has left meanwhile, the answer went to another host.
        let has_left = !self.own_addresses.contains(&path.source);
        let is_early = matches!(result, ProbeResult::Lost { .. })
            && self.arriving_addresses.contains_key(&path.source);
        if has_left || is_early {
            return ProbeResult::Inconclusive;
        }
        let mut others = paths_to(&self.paths, path.server).filter(|(other, _)| **other != path);
        let has_working_source = others.any(|(_, entry)| {
            let evidence = &entry.evidence;
            !evidence.is_broken()
                && matches!(evidence.last_result, Some(ProbeResult::Answered { .. }))
        });
        // The client may have had that other source address.
        if let ProbeResult::Answered { has_served_client }
        | ProbeResult::Lost { has_served_client } = &mut result
        {
            *has_served_client &= !has_working_source;
        }
        result
    }

    /// Changes the evidence about a path. Returns the entry, unless the path is no longer probed.
    fn update(&mut self, path: ServerPath, change: impl FnOnce(&mut Evidence)) -> Option<&Entry> {
        let entry = Arc::make_mut(&mut self.paths).get_mut(&path)?;
        change(&mut entry.evidence);
        match (entry.evidence.is_broken(), self.broken.contains(&path)) {
            (true, false) => _ = Arc::make_mut(&mut self.broken).insert(path),
            (false, true) => _ = Arc::make_mut(&mut self.broken).remove(&path),
            (true, true) | (false, false) => {}
        }
        self.next_due = self.next_due.into_iter().chain(entry.evidence.due).min();
        Some(entry)
    }
}

impl Agent {
    /// Stores the addresses of this host. The answers to a probe from another one would not arrive here.
    pub(crate) fn set_own_addresses(&mut self, addresses: &[IpAddr]) {
        self.path_check.own_addresses = Arc::new(addresses.iter().copied().collect());
        self.path_check.is_outdated = true;
    }

    /// Like [`Self::set_own_addresses`], after a change.
    pub(crate) fn change_own_addresses(&mut self, addresses: &[IpAddr], now: Instant) {
        let check = &mut self.path_check;
        if self.config.vips == Vips::External {
            let new = addresses
                .iter()
                .filter(|&address| !check.own_addresses.contains(address));
            check
                .arriving_addresses
                .extend(new.map(|&address| (address, now + ASSIGNMENT_TIME)));
        }
        self.set_own_addresses(addresses);
    }

    /// Holds the probes back while connections of the other balancers may still arrive.
    pub(crate) const fn set_awaits_connections(&mut self, awaits_connections: bool) {
        self.path_check.awaits_connections = awaits_connections;
    }

    /// Returns true if the kernel path to a server on this host has failed.
    pub(crate) fn has_failed_path_to(&self, host: IpAddr) -> bool {
        let failed = self.path_check.failed_servers();
        failed.iter().any(|server| server.ip() == host)
    }

    /// Returns true if the path check keeps the new connections of a service away from the kernel path
    /// to a `server` of its pool.
    pub(super) fn distrusts_path(&self, service: &Service, server: SocketAddr) -> bool {
        let check = &self.path_check;
        // The proxy of a previous agent may have had a reason, so its services wait for the first answer.
        let is_proxied = self.present_mode(service) == Mode::Proxy;
        let is_distrusted = |path: &ServerPath| {
            let verdict = check.paths.get(path).map(|entry| entry.evidence.verdict);
            match verdict.unwrap_or(Verdict::Untested) {
                Verdict::Untested => is_proxied || check.formerly_broken.contains_key(path),
                Verdict::Usable => false,
                Verdict::Broken { .. } => true,
            }
        };
        let paths = self.probed_paths(service, server);
        paths.iter().any(is_distrusted)
    }

    /// Returns true if the proxy serves a service, and the path check would not let it return.
    pub(super) fn is_kept_in_proxy(&self, service: &Service) -> bool {
        let mut members = self.pools[&service.pool].members.iter();
        self.present_mode(service) == Mode::Proxy
            && self.config.may_take_proxy(service)
            && members.any(|member| {
                member.phase.is_up() && self.distrusts_path(service, member.server.address)
            })
    }

    /// Returns the paths to a `server` of the service's pool that can be probed.
    fn probed_paths(&self, service: &Service, server: SocketAddr) -> Vec<ServerPath> {
        let config = &self.config;
        let mut peers = config.peers.iter();
        let delivers_directly = peers.any(|peers| peers.delivery == Delivery::Direct);
        // Only programs on this host reach a loopback address, and they connect by themselves.
        let has_remote_clients =
            !config.interfaces.is_empty() && !service.listen.ip().is_loopback();
        let is_probed = config.path_check
            && service.mode == Mode::Nat
            && has_remote_clients
            && !delivers_directly;
        let next_hop = self.paths.next_hop(server.ip());
        let Some(next_hop) = next_hop.filter(|next_hop| is_probed && !next_hop.local) else {
            return Vec::new();
        };
        // The rule or the NIC already has its message, and no client takes this path.
        if self.host_needs_proxy(service, server) || self.refuses_plain_text(service, server) {
            return Vec::new();
        }
        let mut sources = config.snat.addresses.clone();
        sources.retain(|source| source.is_ipv4() == server.is_ipv4());
        if sources.is_empty() {
            sources.push(next_hop.snat);
        }
        sources.retain(|source| self.path_check.own_addresses.contains(source));
        let server = service.server_address(server);
        let paths = sources.into_iter();
        paths.map(|source| ServerPath { server, source }).collect()
    }

    /// Returns the paths to all servers that are UP, including those that get no clients yet.
    fn find_paths(&self, now: Instant) -> BTreeMap<ServerPath, Entry> {
        let mut found = BTreeMap::new();
        for service in self.config.services.values() {
            let members = self.pools.get(&service.pool).map(|pool| &pool.members);
            for member in members.into_iter().flatten() {
                let address = member.server.address;
                let next_hop = self.paths.next_hop(address.ip());
                let Some(&next_hop) = next_hop.filter(|_| member.phase.is_up()) else {
                    continue;
                };
                for path in self.probed_paths(service, address) {
                    let entry = found.entry(path).or_insert_with(|| Entry {
                        next_hop,
                        servers: BTreeSet::new(),
                        evidence: Evidence::new(now),
                    });
                    let names = (service.pool.clone(), member.server.name.clone());
                    entry.servers.insert(names);
                }
            }
        }
        found
    }

    /// Starts to probe the new paths, and stops for those that are gone.
    fn refresh_paths(&mut self, now: Instant) {
        let mut paths = self.find_paths(now);
        let check = &mut self.path_check;
        for (path, old) in check.paths.iter() {
            if let Some(entry) = paths.get_mut(path) {
                entry.evidence = old.evidence;
                if entry.next_hop != old.next_hop {
                    entry.evidence.restart_waits(now);
                    entry.evidence.probe_soon();
                }
                continue;
            }
            if old.evidence.is_broken() {
                check.formerly_broken.insert(*path, now + MEMORY);
            }
            if old.evidence.verdict != Verdict::Usable {
                self.planner
                    .review(old.servers.iter().map(|(pool, _)| pool));
            }
        }
        if !self.config.path_check {
            check.formerly_broken.clear();
        }
        for path in check.formerly_broken.keys() {
            if let Some(entry) = paths.get(path).filter(|_| !check.paths.contains_key(path)) {
                self.planner
                    .review(entry.servers.iter().map(|(pool, _)| pool));
            }
        }
        check.next_due = paths.values().filter_map(|entry| entry.evidence.due).min();
        Arc::make_mut(&mut check.broken).retain(|path| paths.contains_key(path));
        check.paths = Arc::new(paths);
        (check.is_outdated, check.refreshed_at) = (false, Some(now));
    }

    /// Must be called on each tick. Returns the probes that are due.
    pub(super) fn check_paths(&mut self, now: Instant) -> Option<Action> {
        let check = &mut self.path_check;
        check.formerly_broken.retain(|_, until| now < *until);
        check.arriving_addresses.retain(|_, until| now < *until);
        let has_rested = check
            .refreshed_at
            .is_none_or(|at| now >= at + REFRESH_INTERVAL);
        if check.is_outdated && has_rested {
            self.refresh_paths(now);
        }
        self.start_due_probes(now)
    }

    fn start_due_probes(&mut self, now: Instant) -> Option<Action> {
        let check = &mut self.path_check;
        if check.awaits_connections || check.next_due.is_none_or(|due| now < due) {
            return None;
        }
        let mut probes = Vec::new();
        let paths = Arc::make_mut(&mut check.paths);
        for (&path, entry) in paths.iter_mut() {
            // The VIP may have left since the last search.
            let has_source = check.own_addresses.contains(&path.source);
            let is_due = entry.evidence.due.is_some_and(|due| due <= now);
            if is_due && has_source && probes.len() < BATCH_MAX {
                entry.evidence.due = None;
                probes.push(PathProbe {
                    path,
                    next_hop: entry.next_hop,
                    targets: Vec::new(),
                    is_broken: entry.evidence.is_broken(),
                });
            }
        }
        check.next_due = paths.values().filter_map(|entry| entry.evidence.due).min();
        self.add_targets(&mut probes);
        (!probes.is_empty()).then_some(Action::ProbePaths(probes))
    }

    fn add_targets(&self, probes: &mut [PathProbe]) {
        let servers = probes.iter().map(|probe| (probe.path.server, Vec::new()));
        let mut targets: BTreeMap<SocketAddr, Vec<TargetId>> = servers.collect();
        for (&id, target) in &self.installed.targets {
            if let Some(ids) = targets.get_mut(&target.server) {
                ids.extend((target.mode == Mode::Nat).then_some(id));
            }
        }
        for probe in probes {
            probe.targets.clone_from(&targets[&probe.path.server]);
        }
    }

    pub(super) fn record_probes(
        &mut self,
        now: Instant,
        results: Vec<(ServerPath, ProbeResult)>,
    ) -> Vec<Action> {
        let mut actions = Vec::new();
        for (path, result) in &results {
            if matches!(result, ProbeResult::Answered { .. }) {
                self.note_working_source(*path);
            }
        }
        for (path, result) in results {
            self.record_probe(now, path, result, &mut actions);
        }
        // The next probe of a series does not wait for a tick.
        actions.extend(self.start_due_probes(now));
        actions
    }

    /// Records what an answer shows beyond its own path.
    fn note_working_source(&mut self, path: ServerPath) {
        let check = &mut self.path_check;
        check.arriving_addresses.remove(&path.source);
        // A route has one source address, so this one has replaced any other.
        if !self.config.snat.addresses.contains(&path.source) {
            let is_replaced = |old: &ServerPath| old.server == path.server && *old != path;
            check.formerly_broken.retain(|old, _| !is_replaced(old));
        }
    }

    fn record_probe(
        &mut self,
        now: Instant,
        path: ServerPath,
        result: ProbeResult,
        actions: &mut Vec<Action>,
    ) {
        let check = &mut self.path_check;
        let Some(old) = check.paths.get(&path).map(|entry| entry.evidence) else {
            return;
        };
        let result = check.interpret(path, result);
        let is_arriving = check.arriving_addresses.contains_key(&path.source);
        let record = |evidence: &mut Evidence| {
            if is_arriving {
                evidence.restart_waits(now);
            }
            evidence.record(now, result);
        };
        let Some(entry) = check.update(path, record) else {
            return;
        };
        let (new, is_broken) = (entry.evidence.verdict, entry.evidence.is_broken());
        let is_first_verdict = old.verdict == Verdict::Untested && new != Verdict::Untested;
        if !is_first_verdict && is_broken == old.is_broken() {
            return;
        }
        let servers = entry.servers.clone();
        let was_broken = check.formerly_broken.remove(&path).is_some() || old.is_broken();
        self.planner.review(servers.iter().map(|(pool, _)| pool));
        if is_broken || was_broken {
            actions.extend(servers.into_iter().map(|(pool, server)| {
                Action::Notice(Notice::Path {
                    pool,
                    server,
                    path,
                    is_broken,
                })
            }));
        }
    }
}
