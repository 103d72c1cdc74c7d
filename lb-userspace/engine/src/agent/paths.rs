//! Selects the path of new connections. They take the proxy while one of their servers has no next hop,
//! or while the kernel path would bypass a rule of the host. An open connection keeps its path.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use ipnet::IpNet;
use lb_api::{Concern, Urgency};
use lb_config::{Mode, PoolName, Service};

use crate::agent::Agent;
use crate::event::{HostRule, RuleKind};
use crate::pool::Pool;
use crate::tables::installed::TargetEntry;

/// What the host has reported, apart from next hops.
#[derive(Clone, Debug, Default)]
pub(super) struct Paths {
    /// The servers behind an interface without the kernel program, such as a tunnel or a new bridge.
    detoured: BTreeSet<IpAddr>,
    /// The servers whose route has moved there, until a later check passes. While an interface is down,
    /// the route to its servers is the default route.
    unconfirmed: BTreeMap<IpAddr, Instant>,
    /// `None` until the first report.
    rules: Option<Arc<[HostRule]>>,
}

impl Paths {
    fn rules(&self) -> impl Iterator<Item = &HostRule> {
        self.rules.iter().flat_map(|rules| rules.iter())
    }
}

impl Agent {
    /// Stores whether the route to a server is a detour. Must be called before that route is stored.
    pub(super) fn set_detour(&mut self, now: Instant, server: IpAddr, is_detour: bool) {
        let (paths, is_first) = (&mut self.paths, !self.routes.contains_key(&server));
        let was_detour = paths.detoured.remove(&server);
        paths.unconfirmed.remove(&server);
        match is_detour {
            true if is_first || was_detour => _ = paths.detoured.insert(server),
            true => _ = paths.unconfirmed.insert(server, now),
            false => {}
        }
        if is_first || was_detour {
            self.review_pools_of(server);
        }
    }

    /// Starts to use the detours over which a check has passed.
    pub(super) fn confirm_detours(&mut self) {
        for (server, since) in self.paths.unconfirmed.clone() {
            let pools = self.pools_by_address.get(&server).into_iter().flatten();
            let members = pools.flat_map(|name| &self.pools[name].members);
            let members = members.filter(|member| member.server.address.ip() == server);
            let mut checks = members.flat_map(|member| &member.last_check);
            if checks.any(|(report, _)| report.outcome.passed() && report.began >= since) {
                self.paths.unconfirmed.remove(&server);
                self.paths.detoured.insert(server);
                self.review_pools_of(server);
            }
        }
    }

    fn review_pools_of(&mut self, server: IpAddr) {
        let pools = self.pools_by_address.get(&server).into_iter().flatten();
        self.planner.review(pools);
    }

    pub(super) fn set_host_rules(&mut self, rules: Vec<HostRule>) {
        self.paths.rules = Some(rules.into());
        self.planner.review(self.pools.keys());
    }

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
        match self.routes.get(&server) {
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
        let is_proxied = self.present_mode(service) == Mode::Proxy;
        let needs_proxy = |server: SocketAddr| {
            self.reaches(service, server.ip()) && self.next_hop(server.ip()).is_none()
                || self.rules_for(service, server).any(|rule| rule.is_certain)
        };
        let mut all = pool.members.iter().map(|member| member.server.address);
        let takes_proxy = match (usable.is_empty(), is_proxied) {
            (_, true) if self.paths.rules.is_none() => true,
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

    /// Returns the rules for each connection of a service to this server of its pool.
    fn rules_for(&self, service: &Service, server: SocketAddr) -> impl Iterator<Item = &HostRule> {
        let (listen, server) = (service.listen, service.server_address(server));
        self.paths.rules().filter(move |rule| {
            let hop = self.next_hop(server.ip()).filter(|hop| !hop.local);
            hop.is_some_and(|hop| rule.applies_to_server(server, hop.snat))
                || rule.has_any_remote() && rule.applies_to_clients(listen)
        })
    }

    /// Returns true if the kernel path can no longer carry the open connections of a target.
    pub(super) fn has_lost_path(&self, service: &Service, target: &TargetEntry) -> bool {
        let mut rules = self.rules_for(service, target.server);
        target.mode != Mode::Proxy
            && (self.paths.detoured.contains(&target.server.ip())
                || self.config.may_take_proxy(service)
                    && rules.any(|it| it.kind == RuleKind::Ipsec))
    }

    /// Returns the networks whose clients take the proxy, because a rule applies only to them. That
    /// holds for all services, so each must allow it.
    pub fn proxied_networks(&self) -> BTreeSet<IpNet> {
        let services = self
            .config
            .services
            .values()
            .filter(|it| it.mode != Mode::Proxy);
        let rules = self.paths.rules().filter(|rule| {
            rule.is_certain
                && !rule.has_any_remote()
                && services
                    .clone()
                    .any(|it| rule.applies_to_clients(it.listen))
                && services.clone().all(|it| self.config.has_fallback(it))
        });
        rules
            .flat_map(|rule| rule.remote.networks.clone())
            .collect()
    }

    /// Returns why services take the proxy, and which rules of the host they bypass.
    pub fn path_concerns(&self) -> Vec<Concern> {
        let (mut concerns, proxied) = (BTreeMap::new(), self.proxied_networks());
        for service in self
            .config
            .services
            .values()
            .filter(|it| it.mode != Mode::Proxy)
        {
            let (name, servers) = (
                service.name.without_address(),
                &self.pools[&service.pool].members,
            );
            let mut rules = servers
                .iter()
                .flat_map(|it| self.rules_for(service, it.server.address));
            let concern = if self.present_mode(service) == Mode::Proxy {
                Some(describe_detour(
                    name.as_str(),
                    rules.find(|rule| rule.is_certain),
                ))
            } else {
                let of_clients = self.paths.rules().filter(|rule| {
                    rule.applies_to_clients(service.listen)
                        && !rule.remote.networks.iter().all(|it| proxied.contains(it))
                });
                let bypassed =
                    rules.filter(|it| !it.is_certain || !self.config.may_take_proxy(service));
                let worst = bypassed
                    .chain(of_clients)
                    .min_by_key(|it| (!it.is_certain, it.kind));
                worst.map(|rule| rule.warning(name.as_str()))
            };
            concerns.extend(concern.map(|concern| (concern.what.clone(), concern)));
        }
        concerns.into_values().collect()
    }
}

fn describe_detour(service: &str, rule: Option<&HostRule>) -> Concern {
    let (cause, fix) = match rule {
        Some(rule) => (
            format!("{} of this host applies to its connections", rule.kind),
            "The kernel path would bypass it.",
        ),
        None => (
            "a server is behind an interface without the kernel program".to_owned(),
            "Unless that is a tunnel, a restart of lb attaches to it.",
        ),
    };
    Concern {
        urgency: Urgency::Note,
        what: format!("The proxy serves {service}, because {cause}."),
        mend: fix.to_owned(),
    }
}
