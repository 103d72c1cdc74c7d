//! Selects the path of new connections. They take the proxy while one of their servers has no next hop,
//! while the kernel path would bypass a rule of the host or lose the packets of LRO, or while the path
//! check finds it broken. An open connection keeps its path.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use ipnet::IpNet;
use lb_api::Concern;
use lb_config::{Config, Mode, PoolName, Service};

use crate::agent::planner::Planner;
use crate::agent::{Agent, Pools};
use crate::event::{LroNics, NextHop};
use crate::host_rules::{
    Finding, HostRules, RuleKind, ServiceFindings, Side, describe_findings, may_proxy_networks,
};
use crate::pool::Pool;
use crate::tables::installed::{KernelTables, TargetEntry};

/// The routes and rules that the host has reported.
#[derive(Clone, Debug, Default)]
pub(super) struct Paths {
    /// Routes to the server addresses, or why there is none.
    routes: Arc<BTreeMap<IpAddr, Result<NextHop, String>>>,
    /// For each IP address, the pools that have a server with this address.
    pools_by_address: Arc<BTreeMap<IpAddr, Vec<PoolName>>>,
    pub lro_nics: LroNics,
    /// The servers behind an interface without the kernel program, such as a tunnel or a new bridge.
    detoured: BTreeSet<IpAddr>,
    /// The servers whose route has moved there, until a later check passes. While an interface is down,
    /// the route to its servers is the default route.
    unconfirmed: BTreeMap<IpAddr, Instant>,
    rules: Arc<HostRules>,
    /// The results of searches in `rules`. A host can have thousands of rules, and each plan and each
    /// status needs the results.
    findings: Arc<Mutex<BTreeMap<Side, Vec<Finding>>>>,
}

impl Paths {
    /// Adopts the routes in the tables of the previous agent.
    pub fn new(config: &Config, installed: &KernelTables) -> Self {
        let targets = installed.targets.values();
        let targets = targets.filter(|target| target.mode != Mode::Proxy);
        let routes = targets.map(|target| (target.server.ip(), Ok(target.next_hop)));
        Self {
            routes: Arc::new(routes.collect()),
            pools_by_address: Arc::new(pools_by_address(config)),
            ..Self::default()
        }
    }

    /// Uses the servers of a new configuration, and removes the routes to other addresses.
    pub fn configure(&mut self, config: &Config) {
        self.pools_by_address = Arc::new(pools_by_address(config));
        self.findings = Arc::default();
        let servers = &self.pools_by_address;
        Arc::make_mut(&mut self.routes).retain(|address, _| servers.contains_key(address));
    }

    /// Stores the route to a server address, or why there is none. `detour` is the time of the report
    /// if the route is a detour.
    pub fn set_route(
        &mut self,
        server: IpAddr,
        route: Result<NextHop, String>,
        detour: Option<Instant>,
        planner: &mut Planner,
    ) {
        let is_first = !self.routes.contains_key(&server);
        let was_detour = self.detoured.remove(&server);
        self.unconfirmed.remove(&server);
        match detour {
            Some(_) if is_first || was_detour => _ = self.detoured.insert(server),
            Some(now) => _ = self.unconfirmed.insert(server, now),
            None => {}
        }
        let is_used = self.pools_by_address.contains_key(&server);
        if is_first || was_detour || is_used && self.next_hop(server) != route.as_ref().ok() {
            planner.review(self.pools_of(server));
        }
        if is_used && self.routes.get(&server) != Some(&route) {
            Arc::make_mut(&mut self.routes).insert(server, route);
        }
    }

    /// Starts to use the detours over which a check has passed.
    pub fn confirm_detours(&mut self, pools: &Pools, planner: &mut Planner) {
        for (server, since) in self.unconfirmed.clone() {
            let members = self
                .pools_of(server)
                .iter()
                .flat_map(|it| &pools[it].members);
            let members = members.filter(|member| member.server.address.ip() == server);
            let mut checks = members.flat_map(|member| &member.last_check);
            if checks.any(|(report, _)| report.outcome.passed() && report.began >= since) {
                self.unconfirmed.remove(&server);
                self.detoured.insert(server);
                planner.review(self.pools_of(server));
            }
        }
    }

    /// Returns the next hop to a server address, if there is a route to it.
    pub fn next_hop(&self, server: IpAddr) -> Option<&NextHop> {
        self.routes.get(&server)?.as_ref().ok()
    }

    /// Returns why there is no route to a server address.
    pub fn why_unreachable(&self, server: IpAddr) -> Option<&String> {
        self.routes.get(&server)?.as_ref().err()
    }

    fn pools_of(&self, server: IpAddr) -> &[PoolName] {
        self.pools_by_address.get(&server).map_or(&[], |it| it)
    }

    pub fn set_rules(&mut self, rules: Arc<HostRules>) {
        self.rules = rules;
        self.findings = Arc::default();
    }

    /// Returns the rules for the clients of a service, and for its connections to these servers.
    fn findings(
        &self,
        service: &Service,
        servers: impl IntoIterator<Item = SocketAddr>,
    ) -> Vec<Finding> {
        if self.rules.is_empty() {
            return Vec::new();
        }
        let mut findings = self.find(Side::Clients(service.listen));
        for server in servers {
            if let Some(next_hop) = self.next_hop(server.ip()).filter(|hop| !hop.local) {
                findings.extend(self.find(Side::Server {
                    server: service.server_address(server),
                    source: next_hop.snat,
                    nic: next_hop.hop.ifindex,
                }));
            }
        }
        findings
    }

    fn find(&self, side: Side) -> Vec<Finding> {
        // The views of other threads share the results, so the search runs without the lock.
        let cache = || self.findings.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(findings) = cache().get(&side) {
            return findings.clone();
        }
        let findings = self.rules.find(side);
        cache().insert(side, findings.clone());
        findings
    }
}

impl Agent {
    /// Returns the mode in which a service gets its new connections now.
    pub(crate) fn present_mode(&self, service: &Service) -> Mode {
        match self.installed.services.get(&service.listen) {
            Some(entry) if entry.settings.is_proxied => Mode::Proxy,
            _ => service.mode,
        }
    }

    /// Returns true if one of the paths of a service leads to a server. A new agent does not know the
    /// routes yet, so it believes the tables.
    pub(super) fn reaches(&self, service: &Service, server: IpAddr) -> bool {
        match self.paths.routes.get(&server) {
            _ if service.mode == Mode::Proxy => true,
            Some(Ok(_)) => true,
            _ if !self.config.may_take_proxy(service) => false,
            Some(Err(_)) => self.paths.detoured.contains(&server),
            None => self.present_mode(service) == Mode::Proxy,
        }
    }

    /// Returns true if a service of a pool has no way to this server.
    pub(super) fn lacks_path(&self, pool: &PoolName, server: IpAddr) -> bool {
        let mut services = self.config.services.values();
        services.any(|service| service.pool == *pool && !self.reaches(service, server))
    }

    /// Returns the mode for the new connections of a service, which go to the `usable` servers.
    pub(super) fn select_mode(
        &self,
        service: &Service,
        pool: &Pool,
        usable: &BTreeSet<SocketAddr>,
    ) -> Mode {
        if !self.config.may_take_proxy(service) {
            return service.mode;
        }
        if !self.paths.lro_nics.is_empty() {
            return Mode::Proxy;
        }
        let is_proxied = self.present_mode(service) == Mode::Proxy;
        let needs_proxy = |server: SocketAddr| {
            self.reaches(service, server.ip()) && self.paths.next_hop(server.ip()).is_none()
                || self.host_needs_proxy(service, server)
                || self.distrusts_path(service, server)
        };
        let mut all = pool.members.iter().map(|member| member.server.address);
        let takes_proxy = match (usable.is_empty(), is_proxied) {
            (_, true) if !self.paths.rules.is_loaded => true,
            (false, _) => usable.iter().copied().any(needs_proxy),
            // Clients wait on the path that they will probably take.
            (true, true) => all.any(needs_proxy),
            (true, false) => all.len() > 0 && all.all(needs_proxy),
        };
        if takes_proxy {
            Mode::Proxy
        } else {
            service.mode
        }
    }

    /// Returns true if a NIC or a rule of this host keeps the connections to a server from the kernel path.
    pub(super) fn host_needs_proxy(&self, service: &Service, server: SocketAddr) -> bool {
        let findings = self.paths.findings(service, [server]);
        !self.paths.lro_nics.is_empty() || findings.iter().any(Finding::moves_service)
    }

    /// Returns true if the kernel path can no longer carry the open connections of a target.
    pub(super) fn has_lost_path(&self, service: &Service, target: &TargetEntry) -> bool {
        let findings = self.paths.findings(service, [target.server]);
        let needs_ipsec = |finding: &Finding| {
            finding.kind == RuleKind::Ipsec && finding.applies && finding.moves_service()
        };
        target.mode != Mode::Proxy
            && (self.paths.detoured.contains(&target.server.ip())
                || self.config.may_take_proxy(service) && findings.iter().any(needs_ipsec))
    }

    /// Returns the networks whose clients take the proxy, because a rule applies only to them.
    pub fn proxied_networks(&self) -> BTreeSet<IpNet> {
        let mut networks = BTreeSet::new();
        if may_proxy_networks(&self.config) {
            let findings = self
                .kernel_services()
                .flat_map(|service| self.paths.findings(service, []));
            for finding in findings.filter(Finding::needs_proxy) {
                networks.extend(finding.clients.as_deref().unwrap_or_default());
            }
        }
        networks
    }

    /// Returns true if an SNAT rule gives the host's own connections to a server the source address
    /// that the kernel path uses, too. `own_address` returns the host's address on the NIC with an
    /// index, in the family of a server.
    pub fn has_snat_to_source(&self, own_address: impl Fn(u32, IpAddr) -> Option<IpAddr>) -> bool {
        if self.paths.rules.firewall.is_empty() {
            return false;
        }
        let mut targets = self.installed.targets.values();
        targets.any(|target| {
            let nic = target.next_hop.hop.ifindex;
            let is_translated = |source| {
                let server = target.server;
                let findings = self.paths.find(Side::Server {
                    server,
                    source,
                    nic,
                });
                findings.iter().any(|found| found.kind == RuleKind::Snat)
            };
            // A rule only leaves those packets alone that already have its address.
            target.mode == Mode::Nat
                && own_address(nic, target.server.ip()).is_some_and(is_translated)
                && !is_translated(target.next_hop.snat)
        })
    }

    /// Returns why services take the proxy, which rules of the host they bypass, and the broken paths.
    pub fn path_concerns(&self) -> Vec<Concern> {
        // The path check explains by itself why the proxy serves.
        let (distrusted, services): (Vec<&Service>, Vec<&Service>) = self
            .kernel_services()
            .partition(|service| self.is_kept_in_proxy(service));
        let services = services.into_iter().map(|service| {
            let members = self.pools[&service.pool].members.iter();
            let servers = members.map(|member| member.server.address);
            ServiceFindings {
                service,
                is_proxied: self.present_mode(service) == Mode::Proxy,
                findings: self.paths.findings(service, servers),
            }
        });
        let lro = self.paths.lro_nics.concern(&self.config);
        // The message about LRO explains all services that take the proxy.
        let services = Vec::from_iter(services.filter(|it| lro.is_none() || !it.is_proxied));
        let mut concerns = describe_findings(&self.config, &self.paths.rules, &services);
        concerns.extend(lro);
        concerns.extend(self.broken_path_concerns());
        concerns.extend(self.untested_path_note(&distrusted));
        concerns
    }

    fn kernel_services(&self) -> impl Iterator<Item = &Service> {
        let services = self.config.services.values();
        services.filter(|service| service.mode != Mode::Proxy)
    }
}

/// Returns the pools of each server address.
fn pools_by_address(config: &Config) -> BTreeMap<IpAddr, Vec<PoolName>> {
    let mut pools_by_address: BTreeMap<IpAddr, Vec<PoolName>> = BTreeMap::new();
    for pool in config.pools.values() {
        let addresses = pool.servers.iter().map(|server| server.address.ip());
        for address in addresses.collect::<BTreeSet<IpAddr>>() {
            let pools = pools_by_address.entry(address).or_default();
            pools.push(pool.name.clone());
        }
    }
    pools_by_address
}
