//! Selects the path of new connections. They take the proxy while one of their servers has no next hop,
//! while the kernel path would bypass a rule of the host or lose the packets of LRO, or while the path
//! check finds it broken. An open connection keeps its path. Connections that an IPsec policy covers are
//! refused if they may not take the proxy.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use ipnet::IpNet;
use lb_api::Concern;
use lb_config::{Access, Config, Mode, PoolName, Service};

use crate::agent::owner_rules::OwnerFindings;
use crate::agent::planner::Planner;
use crate::agent::removed_policies::RemovedPolicies;
use crate::agent::{Agent, Pools};
use crate::event::{LroNics, NextHop};
use crate::host_rules::{
    Finding, HostRules, RuleKind, ServiceFindings, Side, Treatment, describe_findings,
    may_proxy_to_protect,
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
    /// For each server that has any, the marks for which the host has another route to it.
    routed_marks: Arc<BTreeMap<IpAddr, BTreeSet<u32>>>,
    /// True if the previous agent has left targets. It has compared them with the firewall.
    is_adopted: bool,
    rules: Arc<HostRules>,
    pub removed_policies: RemovedPolicies,
    /// The results of searches in `rules`. A host can have thousands of rules, and each plan and each
    /// status needs the results.
    findings: Arc<Mutex<BTreeMap<Side, Vec<Finding>>>>,
    pub owner_findings: OwnerFindings,
}

impl Paths {
    /// Adopts the routes in the tables of the previous agent.
    pub fn new(config: &Config, installed: &KernelTables, rules: Arc<HostRules>) -> Self {
        let targets = installed.targets.values();
        let targets = targets.filter(|target| target.mode != Mode::Proxy);
        let routes = targets.map(|target| (target.server.ip(), Ok(target.next_hop)));
        Self {
            routes: Arc::new(routes.collect()),
            is_adopted: !installed.targets.is_empty(),
            rules,
            pools_by_address: Arc::new(pools_by_address(config)),
            ..Self::default()
        }
    }

    /// Uses the servers of a new configuration, and removes the routes to other addresses.
    pub fn configure(&mut self, config: &Config) {
        self.pools_by_address = Arc::new(pools_by_address(config));
        self.findings = Arc::default();
        self.owner_findings = Arc::default();
        let servers = &self.pools_by_address;
        Arc::make_mut(&mut self.routes).retain(|address, _| servers.contains_key(address));
        Arc::make_mut(&mut self.routed_marks).retain(|address, _| servers.contains_key(address));
    }

    /// Stores the marks for which the host has another route to a server address.
    pub fn set_routed_marks(
        &mut self,
        server: IpAddr,
        marks: BTreeSet<u32>,
        planner: &mut Planner,
    ) {
        let routed_marks = Arc::make_mut(&mut self.routed_marks);
        match marks.is_empty() {
            true => routed_marks.remove(&server),
            false => routed_marks.insert(server, marks),
        };
        planner.review(self.pools_of(server));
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
        self.owner_findings = Arc::default();
    }

    pub fn rules(&self) -> &HostRules {
        &self.rules
    }

    /// Returns the rules for the clients of a service, and for its connections to these servers.
    fn findings(
        &self,
        service: &Service,
        servers: impl IntoIterator<Item = SocketAddr>,
    ) -> Vec<Finding> {
        if self.rules.is_empty() && self.routed_marks.is_empty() && self.removed_policies.is_empty()
        {
            return Vec::new();
        }
        let mut findings = self.find(Side::Clients(service.listen));
        let is_incomplete =
            !self.rules.failures.is_empty() || !self.rules.is_loaded && !self.is_adopted;
        for server in servers {
            if let Some(next_hop) = self.next_hop(server.ip()).filter(|hop| !hop.local) {
                let mut found = self.find(Side::Server {
                    server: service.server_address(server),
                    source: next_hop.snat,
                    nic: next_hop.hop.ifindex,
                });
                if let Some(marks) = self.routed_marks.get(&server.ip()) {
                    HostRules::add_mark_route(&mut found, marks, is_incomplete);
                }
                findings.extend(found);
                let removed = self.removed_policies.get(&service.server_address(server));
                findings.extend(removed.map(|policy| policy.finding.clone()));
            }
        }
        findings
    }

    /// Returns the strictest IPsec policy for the connections to this address and port.
    pub fn present_policy(&self, server: SocketAddr) -> Option<Finding> {
        let next_hop = self.next_hop(server.ip());
        let next_hop = next_hop.filter(|hop| !hop.local && !self.rules.ipsec.chains.is_empty())?;
        let findings = self.find(Side::Server {
            server,
            source: next_hop.snat,
            nic: next_hop.hop.ifindex,
        });
        let policies = findings.into_iter().filter(|it| it.kind.is_ipsec());
        policies.min_by_key(|it| (!it.applies, it.kind))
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
            Some(entry) if entry.settings.is_proxied => service.mode.without_kernel(),
            _ => service.mode,
        }
    }

    /// Returns true if one of the paths of a service leads to a server. A new agent does not know the
    /// routes yet, so it believes the tables.
    pub(super) fn reaches(&self, service: &Service, server: IpAddr) -> bool {
        match self.paths.routes.get(&server) {
            _ if service.mode.is_proxy() => true,
            Some(Ok(_)) => true,
            Some(Err(_)) => {
                self.config.may_take_proxy(service) && self.paths.detoured.contains(&server)
            }
            None => {
                may_proxy_to_protect(&self.config, service)
                    && self.present_mode(service) == Mode::Proxy
            }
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
        if !may_proxy_to_protect(&self.config, service) {
            return service.mode.of_targets();
        }
        let is_for_any_cause = self.config.may_take_proxy(service);
        if is_for_any_cause && !self.paths.lro_nics.is_empty() {
            return Mode::Proxy;
        }
        let is_proxied = self.present_mode(service) == Mode::Proxy;
        let needs_proxy = |server: SocketAddr| {
            self.reaches(service, server.ip()) && self.paths.next_hop(server.ip()).is_none()
                || self.host_needs_proxy(service, server)
                || is_for_any_cause && self.distrusts_path(service, server)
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
            service.mode.of_targets()
        }
    }

    /// Returns true if a NIC or a rule of this host selects the proxy for the connections to a server.
    pub(super) fn host_needs_proxy(&self, service: &Service, server: SocketAddr) -> bool {
        let mut findings = self.findings_with(Treatment::ProxyService, service, Some(server));
        self.config.may_take_proxy(service) && !self.paths.lro_nics.is_empty()
            || findings.next().is_some()
    }

    /// Returns true if an IPsec policy covers all connections to a server, and they may not take the proxy.
    pub(super) fn refuses_plain_text(&self, service: &Service, server: SocketAddr) -> bool {
        let mut findings = self.findings_with(Treatment::Refuse, service, Some(server));
        findings.any(|finding| finding.clients.is_none())
    }

    /// Returns the access rules of a service. They also deny the clients that an IPsec policy covers, if
    /// these may not take the proxy.
    pub(super) fn access_rules(&self, service: &Service) -> BTreeMap<IpNet, Access> {
        let mut rules = service.rules.prefixes.clone();
        for finding in self.findings_with(Treatment::Refuse, service, None) {
            for network in finding.clients.as_deref().unwrap_or_default() {
                // A longer prefix would win.
                rules.retain(|prefix, _| !network.contains(prefix));
                rules.insert(*network, Access::Deny);
            }
        }
        rules
    }

    /// Returns the findings with this `treatment` for the clients of a service, and for a server.
    fn findings_with(
        &self,
        treatment: Treatment,
        service: &Service,
        server: Option<SocketAddr>,
    ) -> impl Iterator<Item = Finding> {
        let findings = match service.mode {
            Mode::Proxy | Mode::Http => Vec::new(),
            _ => self.paths.findings(service, server),
        };
        let findings = findings.into_iter();
        findings.filter(move |finding| finding.treatment(&self.config, service) == treatment)
    }

    /// Returns true if the kernel path can no longer carry the open connections of a target.
    pub(super) fn has_lost_path(&self, service: &Service, target: &TargetEntry) -> bool {
        // A service in the mode `proxy` has no findings, but can have connections from its former mode.
        let bypasses_ipsec = || {
            let findings = self.paths.find(Side::Server {
                server: target.server,
                source: target.next_hop.snat,
                nic: target.next_hop.hop.ifindex,
            });
            let is_required = |it: &Finding| it.kind == RuleKind::Ipsec && it.applies;
            !target.next_hop.local && findings.iter().any(is_required)
        };
        target.mode != Mode::Proxy
            && (self.forbids_kernel_path(service, target.server)
                || service.mode.is_proxy() && bypasses_ipsec())
    }

    /// Returns true if not even open connections may take the kernel path to a server.
    pub(super) fn forbids_kernel_path(&self, service: &Service, server: SocketAddr) -> bool {
        let needs_ipsec = |it: Finding| it.kind.is_ipsec() && it.applies && it.clients.is_none();
        let findings = |treatment| self.findings_with(treatment, service, Some(server));
        self.paths.detoured.contains(&server.ip())
            || findings(Treatment::ProxyService).any(needs_ipsec)
            || findings(Treatment::Refuse).any(needs_ipsec)
    }

    /// Returns what is known about the rules of the host.
    pub fn host_rules(&self) -> &HostRules {
        self.paths.rules()
    }

    /// Returns the networks whose clients take the proxy, because a rule applies only to them.
    pub fn proxied_networks(&self) -> BTreeSet<IpNet> {
        let mut networks = BTreeSet::new();
        for service in self.kernel_services() {
            for finding in self.findings_with(Treatment::ProxyNetworks, service, None) {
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
        // The message about LRO explains all services that may take the proxy for it.
        let is_explained = |it: &ServiceFindings<'_>| {
            lro.is_some() && it.is_proxied && self.config.may_take_proxy(it.service)
        };
        let services = Vec::from_iter(services.filter(|it| !is_explained(it)));
        let mut concerns = describe_findings(&self.config, &self.paths.rules, &services);
        concerns.extend(lro);
        concerns.extend(self.broken_path_concerns());
        concerns.extend(self.untested_path_note(&distrusted));
        concerns
    }

    pub(super) fn kernel_services(&self) -> impl Iterator<Item = &Service> {
        let services = self.config.services.values();
        services.filter(|service| !service.mode.is_proxy())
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
