//! Checks that need several tables: references to pools, unique listeners, loops, and the limits
//! of the kernel's tables.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::{Range, RangeInclusive};

use lb_common::tables::service::ServiceId;
use lb_common::tables::target::TargetId;
use toml::Spanned;

use super::listen;
use super::peers::ParsedPeers;
use super::pool::{ParsedPool, RoleTable};
use super::service::ParsedService;
use super::web::ParsedWeb;
use crate::base::address::{PROXY_FIX, check_server_ip, check_unicast, family};
use crate::base::name::{PoolName, ServiceName};
use crate::model::service::RULES_MAX;
use crate::model::{CheckKind, LocalClients, Mode, ReplicaTest, Route, Server};
use crate::parser::problem::{LineStarts, Problems, suggest_word};

/// The parts of the configuration file that the checks need, with their positions. A part is `None`
/// if it could not be read. That problem has already been reported, so checks that depend on it are
/// skipped.
pub(super) struct ParsedFile<'a> {
    pub(super) text: &'a str,
    pub(super) web: ParsedWeb,
    pub(super) cgroup: &'a LocalClients,
    pub(super) has_interfaces: bool,
    pub(super) snat_addresses: Vec<Spanned<IpAddr>>,
    pub(super) snat_ports: RangeInclusive<u16>,
    pub(super) peers: Option<ParsedPeers>,
    pub(super) pools: Option<BTreeMap<PoolName, ParsedPool>>,
    pub(super) services: Option<BTreeMap<ServiceName, ParsedService>>,
}

impl ParsedFile<'_> {
    /// Reports all problems.
    pub(super) fn check(&self, problems: &Problems) {
        if self.services().next().is_none() && problems.is_empty() {
            let reason = "no service is defined; add [service.NAME] with listen, pool and route, or let `lb init HOST` write the file";
            problems.report(&(0..0), reason);
        }
        // The other checks compare each listener with each server of its pool. Only the capacity
        // limits the time for that.
        if !self.check_capacity(problems) {
            return;
        }
        if let Some(pools) = &self.pools {
            for service in self.services() {
                check_pool(service, pools, problems);
            }
            check_tracked_servers(pools, problems);
        }
        for service in self.services() {
            check_rules(service, problems);
            check_accept_proxy(service, problems);
        }
        self.check_families(problems);
        let listeners = self.check_listeners(problems);
        self.check_servers(&listeners, problems);
        self.check_server_ports(&listeners, problems);
        self.web.check(&listeners, problems);
        for address in &self.snat_addresses {
            self.check_snat(address, &listeners, problems);
        }
        if let Some(peers) = &self.peers {
            peers.check(&listeners, problems);
            peers.check_sources(&self.snat_addresses, &listeners, problems);
        }
    }

    /// Checks that all services of a pool with host names have the same address family, except for
    /// those of the proxy.
    fn check_families(&self, problems: &Problems) {
        let mut families: BTreeMap<&PoolName, (bool, &ServiceName)> = BTreeMap::new();
        for service in self.services().filter(|service| !service.mode.is_proxy()) {
            let (Some(listen), Some(pool)) = (service.listen.first(), &service.pool) else {
                continue;
            };
            if self
                .pool_of(service)
                .is_none_or(|parsed| !parsed.pool.has_unknown_addresses())
            {
                continue;
            }
            let (address, pool) = (listen.get_ref().ip(), pool.get_ref());
            let first = (address.is_ipv4(), &service.name);
            let (is_ipv4, other) = *families.entry(pool).or_insert(first);
            if is_ipv4 != address.is_ipv4() {
                let own_family = family(address);
                let reason = format!(
                    "listen: {address} is {own_family}, but service \"{other}\" with the same pool is \
                     not; a pool with host names or pods needs a single address family: write a pool \
                     for each, or set mode = \"proxy\""
                );
                problems.report(&listen.span(), reason);
            }
        }
    }

    /// Returns the pool of a service, if both could be read.
    fn pool_of(&self, service: &ParsedService) -> Option<&ParsedPool> {
        self.pools.as_ref()?.get(service.pool.as_ref()?.get_ref())
    }

    fn pools(&self) -> impl Iterator<Item = &ParsedPool> {
        self.pools.iter().flat_map(BTreeMap::values)
    }

    /// Returns the services in the order of the configuration file.
    fn services(&self) -> impl Iterator<Item = &ParsedService> {
        let mut services: Vec<_> = self.services.iter().flat_map(BTreeMap::values).collect();
        services.sort_by_key(|service| service.span.start);
        services.into_iter()
    }

    /// Checks that listeners are unique. Returns the first service of each listener.
    fn check_listeners(&self, problems: &Problems) -> BTreeMap<SocketAddr, &ServiceName> {
        let mut listeners = BTreeMap::new();
        let mut offsets: BTreeMap<SocketAddr, usize> = BTreeMap::new();
        let mut lines = None;
        for service in self.services() {
            for listen in &service.listen {
                let address = *listen.get_ref();
                if address.ip().is_unspecified() {
                    self.check_wildcard(service, listen, problems);
                } else if *self.cgroup == LocalClients::None
                    && !service.mode.is_proxy()
                    && let Err(reason) = check_unicast(address.ip())
                {
                    let reason = format!("listen: {reason}, or {PROXY_FIX}");
                    problems.report(&listen.span(), reason);
                }
                let Some(first) = offsets.get(&address) else {
                    offsets.insert(address, listen.span().start);
                    listeners.insert(address, &service.name);
                    continue;
                };
                let lines = lines.get_or_insert_with(|| LineStarts::new(self.text));
                let line = lines.line(*first);
                let other = listeners[&address];
                let reason = format!(
                    "listen: service \"{other}\" already listens on {address} (line {line}); \
                     choose another address or port"
                );
                problems.report(&listen.span(), reason);
            }
        }
        listeners
    }

    /// Reports a wildcard if other hosts must have the service's address, too.
    fn check_wildcard(
        &self,
        service: &ParsedService,
        listen: &Spanned<SocketAddr>,
        problems: &Problems,
    ) {
        let user = match service.mode {
            _ if self.peers.is_some() => "[peers]".to_owned(),
            mode if !mode.translates_ports() => format!("mode \"{mode}\""),
            _ => return,
        };
        let port = listen.get_ref().port();
        let reason = format!("listen: {user} needs a specific address; write \"VIP:{port}\"");
        problems.report(&listen.span(), reason);
    }

    /// Returns true if the file has a cgroup, and needs no interface.
    fn are_clients_local(&self) -> bool {
        let mut listeners = self.services().flat_map(|service| &service.listen);
        let has_wildcard = listeners.any(|listen| listen.get_ref().ip().is_unspecified());
        self.cgroup.cgroup().is_some() && !self.has_interfaces && !has_wildcard
    }

    fn check_servers(&self, listeners: &BTreeMap<SocketAddr, &ServiceName>, problems: &Problems) {
        // Only processes on this host can reach a loopback address.
        let are_clients_local = self.are_clients_local();
        let pools_with = |is_proxied: bool| -> BTreeSet<&PoolName> {
            let services = self.services();
            let services = services.filter(|service| service.mode.is_proxy() == is_proxied);
            let pools = services.filter_map(|service| service.pool.as_ref());
            pools.map(Spanned::get_ref).collect()
        };
        let (proxied, in_kernel) = (pools_with(true), pools_with(false));
        for parsed in self.pools() {
            let name = &parsed.pool.name;
            let is_proxied =
                in_kernel.is_empty() || proxied.contains(name) && !in_kernel.contains(name);
            for (server, address_span) in parsed.pool.servers.iter().zip(&parsed.address_spans) {
                let address = server.address;
                if let Err(reason) = check_server_ip(address.ip(), are_clients_local || is_proxied)
                {
                    problems.report(address_span, format!("address: {reason}"));
                }
                if let Some(service) = listeners.get(&address) {
                    let reason = format!(
                        "address: service \"{service}\" listens on {address}, which would be a \
                         loop; write the server's own address"
                    );
                    problems.report(address_span, reason);
                }
            }
        }
    }

    /// Checks that `server_port` does not lead to another service, which would be a loop. Also
    /// checks the names of services: a service with several listeners becomes several services with
    /// generated names, which must be free.
    fn check_server_ports(
        &self,
        listeners: &BTreeMap<SocketAddr, &ServiceName>,
        problems: &Problems,
    ) {
        for service in self.services() {
            for index in 1..service.listen.len() {
                let name = listen::listener_name(&service.name, index);
                if let Some(other) = self.services.as_ref().and_then(|all| all.get(&name)) {
                    let reason = format!(
                        "service \"{name}\" has the generated name of listener {} of service \
                         \"{}\"; choose another name",
                        index + 1,
                        service.name
                    );
                    problems.report(&other.span, reason);
                }
            }
            let (Some(port), Some(parsed)) = (&service.server_port, self.pool_of(service)) else {
                continue;
            };
            let servers = parsed.pool.servers.iter();
            let mut server_addresses = servers.flat_map(|server| {
                let listen_addresses = service.listen.iter().map(|listen| *listen.get_ref());
                listen_addresses.map(|listen| {
                    let port = port.get_ref().for_listener(listen);
                    SocketAddr::new(server.address.ip(), port)
                })
            });
            if let Some(address) = server_addresses.find(|address| listeners.contains_key(address))
            {
                let other = listeners[&address];
                let reason = format!(
                    "server_port: service \"{other}\" listens on {address}, which would be a \
                     loop; write the port of the servers"
                );
                problems.report(&port.span(), reason);
            }
        }
    }

    fn check_snat(
        &self,
        address: &Spanned<IpAddr>,
        listeners: &BTreeMap<SocketAddr, &ServiceName>,
        problems: &Problems,
    ) {
        let (span, address) = (&address.span(), *address.get_ref());
        // A VIP can be the SNAT address. But then the ports of its listeners must be outside of the
        // SNAT ports.
        let ports = &self.snat_ports;
        let shared = listeners
            .iter()
            .find(|(listen, _)| listen.ip() == address && ports.contains(&listen.port()));
        if let Some((listen, service)) = shared {
            let (first, last) = (ports.start(), ports.end());
            let reason = format!(
                "address: ports {first}-{last} of {address} contain {}, the port of service \
                 \"{service}\"; choose other ports",
                listen.port()
            );
            problems.report(span, reason);
        }
    }

    /// Returns true if the services fit the kernel's tables.
    fn check_capacity(&self, problems: &Problems) -> bool {
        let mut targets: u64 = 0;
        let mut rules = 0;
        let mut services: u64 = 0;
        let mut note = "";
        for service in self.services() {
            let listener_count = service.listener_count.max(1);
            let mut entries = listener_count;
            // The positions of the two values are not compared.
            if service.reads.is_some() && service.reads != service.route {
                entries *= 2;
                note = "; a port with another route for `reads` counts twice";
            }
            services += entries as u64;
            let count =
                |parsed: &ParsedPool| parsed.pool.servers.len() + parsed.pool.host_servers.len();
            targets += (self.pool_of(service).map_or(0, count) * entries) as u64;
            rules += (service.rules.len() + service.accept_proxy.len()) * listener_count;
            // Target ID 0 is reserved.
            let limits = [
                ("services", services, ServiceId::CAPACITY),
                ("targets", targets, TargetId::CAPACITY - 1),
            ];
            let exceeded_limit = limits
                .into_iter()
                .find(|(_, used, maximum)| *used > u64::from(*maximum));
            if let Some((kind, used, maximum)) = exceeded_limit {
                let reason = format!(
                    "too many {kind}: {used} up to this service, but the maximum is {maximum}; use \
                     fewer services, or fewer servers in their pools{note}"
                );
                problems.report(&service.span, reason);
                return false;
            }
            if rules > RULES_MAX {
                let reason = format!(
                    "too many rules: {rules} up to this service, but the maximum is {RULES_MAX}; \
                     use fewer prefixes in allow and deny"
                );
                problems.report(&service.span, reason);
                return false;
            }
        }
        true
    }
}

/// Reports `accept_proxy` without the proxy. The kernel selects the server for the first packet,
/// before the header arrives.
fn check_accept_proxy(service: &ParsedService, problems: &Problems) {
    if let Some(first) = service.accept_proxy.first()
        && !service.mode.is_proxy()
    {
        let reason = "accept_proxy: only the proxy can read the header; set mode = \"proxy\"";
        problems.report(&first.span(), reason);
    }
}

fn check_pool(
    service: &ParsedService,
    pools: &BTreeMap<PoolName, ParsedPool>,
    problems: &Problems,
) {
    let Some(pool_name) = &service.pool else {
        return;
    };
    let name = pool_name.get_ref();
    if let Some(pool) = pools.get(name) {
        check_route("route", service.route.as_ref(), pool, problems);
        check_route("reads", service.reads.as_ref(), pool, problems);
        check_replica_test(service, pool, problems);
        check_servers_for(service, pool, problems);
        check_send_proxy(service, pool, &pool_name.span(), problems);
        return;
    }
    let fix = if pools.is_empty() || problems.exceed_shown_max() {
        format!("add [pool.{name}]")
    } else {
        let known: Vec<&str> = pools.keys().map(PoolName::as_str).collect();
        suggest_word(name.as_str(), &known)
    };
    let reason = format!("pool: there is no pool \"{name}\"; {fix}");
    problems.report(&pool_name.span(), reason);
}

/// Reports `send_proxy` in a mode in which the kernel program cannot insert the header.
fn check_send_proxy(
    service: &ParsedService,
    pool: &ParsedPool,
    span: &Range<usize>,
    problems: &Problems,
) {
    let (name, mode) = (&pool.pool.name, service.mode);
    if pool.pool.send_proxy.is_some() && matches!(mode, Mode::Dsr | Mode::Ipip) {
        let reason = format!(
            "pool: \"{name}\" has send_proxy, but mode \"{mode}\" cannot send the header; set mode = \
             \"nat\" or mode = \"proxy\", or remove send_proxy: this mode keeps the client's address"
        );
        problems.report(span, reason);
    }
}

fn check_route(key: &str, route: Option<&Spanned<Route>>, pool: &ParsedPool, problems: &Problems) {
    let Some(route) = route else { return };
    match route.get_ref() {
        Route::Any => {}
        Route::Replicas
            if pool
                .pool
                .role
                .as_ref()
                .is_some_and(|role| !role.finds_replicas() && !role.has_follower_status()) =>
        {
            let reason = format!(
                "{key}: \"replicas\" would never have a server; add replica to the pool's role, or \
                 write {key} = \"replicas-first\""
            );
            problems.report(&route.span(), reason);
        }
        _ if pool.role_key == RoleTable::Given => {}
        route_word => {
            let name = &pool.pool.name;
            let reason = format!(
                "{key}: \"{route_word}\" needs roles, but pool \"{name}\" has none; add system = \
                 \"NAME\", or role = {{ leader = \"/primary\", replica = \"/replica\" }} to \
                 [pool.{name}]"
            );
            problems.report(&route.span(), reason);
        }
    }
}

fn check_replica_test(service: &ParsedService, pool: &ParsedPool, problems: &Problems) {
    let route = service.reads.as_ref().or(service.route.as_ref());
    let (Some(test), Some(route)) = (&service.replica, route) else {
        return;
    };
    let is_http = matches!(pool.pool.check.kind, CheckKind::Http { .. });
    let reason = match (route.get_ref(), &**test.get_ref()) {
        (Route::Leader | Route::Any, _) => {
            "no effect with this route; set route = \"replicas\" or \"replicas-first\""
        }
        (_, ReplicaTest::Page(_)) if !is_http => {
            "a path needs an http check; write a condition: replica = { body = \"…\" }"
        }
        _ => return,
    };
    problems.report(&test.span(), format!("replica: {reason}"));
}

/// Reports the first server of the pool that the service cannot use.
fn check_servers_for(service: &ParsedService, pool: &ParsedPool, problems: &Problems) {
    check_ports(service, pool, problems);
    let mut listen_addresses = service.listen.iter();
    let problem = listen_addresses.find_map(|listen| {
        let reason = find_incompatible_server(service, *listen.get_ref(), pool)?;
        Some((listen.span(), reason))
    });
    if let Some((span, reason)) = problem {
        problems.report(&span, reason);
    }
}

/// Reports servers that only differ in their port, if the service replaces the port.
fn check_ports(service: &ParsedService, pool: &ParsedPool, problems: &Problems) {
    let Some(port) = &service.server_port else {
        return;
    };
    let mut seen: BTreeMap<IpAddr, &Server> = BTreeMap::new();
    for server in &pool.pool.servers {
        if let Some(other) = seen.insert(server.address.ip(), server) {
            let reason = format!(
                "server_port: servers \"{}\" and \"{}\" have the same address and only differ in \
                 their port; remove server_port",
                other.name, server.name
            );
            problems.report(&port.span(), reason);
            return;
        }
    }
}

/// Returns the reason if connections to `listen` cannot be forwarded to a server of the pool.
fn find_incompatible_server(
    service: &ParsedService,
    listen: SocketAddr,
    pool: &ParsedPool,
) -> Option<String> {
    if service.mode.is_proxy() {
        return None;
    }
    let pool_name = &pool.pool.name;
    let servers = pool.pool.servers.iter();
    let has_other_family = |server: &&Server| server.address.is_ipv4() != listen.is_ipv4();
    if let Some(server) = servers.clone().find(has_other_family)
        && !service.proxies_other_family
    {
        let (listen_family, server_family) = (family(listen.ip()), family(server.address.ip()));
        let reason = format!(
            "listen: {} is {listen_family}, but server \"{}\" of pool \"{pool_name}\" is {server_family}; use a \
             pool with {listen_family} servers, or set mode = \"proxy\"",
            listen.ip(),
            server.name
        );
        return Some(reason);
    }
    if service.mode.translates_ports() {
        return None;
    }
    let configured_port = service.server_port.as_ref();
    let configured_port = configured_port.map(|port| port.get_ref().for_listener(listen));
    let host_ports = pool.pool.host_servers.iter();
    let host_ports =
        host_ports.filter_map(|servers| Some((&servers.template.name, servers.host.port()?)));
    let ports = servers.map(|server| (&server.name, server.address.port()));
    let mut ports = ports.chain(host_ports);
    let differs = |port: &u16| configured_port.unwrap_or(*port) != listen.port();
    let (server, server_port) = ports.find(|(_, port)| differs(port))?;
    let (mode, listen_port, server_port) = (
        service.mode,
        listen.port(),
        configured_port.unwrap_or(server_port),
    );
    Some(format!(
        "listen: mode \"{mode}\" does not change ports, but server \"{server}\" of pool \
         \"{pool_name}\" has port {server_port}, not {listen_port}; write the same port for both"
    ))
}

fn check_rules(service: &ParsedService, problems: &Problems) {
    let Some(listen) = service.listen.first() else {
        return;
    };
    let vip = listen.get_ref().ip();
    let rules = service
        .rules
        .iter()
        .map(|(prefix, access)| (prefix, access.word()));
    let proxies = service
        .accept_proxy
        .iter()
        .map(|prefix| (prefix, "accept_proxy"));
    for (prefix, key) in rules.chain(proxies) {
        let network = prefix.get_ref().network();
        if network.is_ipv4() != vip.is_ipv4() {
            let (rule_family, vip_family) = (family(network), family(vip));
            let reason = format!(
                "{key}: {} is {rule_family}, but the service listens on {vip_family}; remove it",
                prefix.get_ref()
            );
            problems.report(&prefix.span(), reason);
        }
    }
}

/// Checks that each `track` names a server that has no `track` itself.
fn check_tracked_servers(pools: &BTreeMap<PoolName, ParsedPool>, problems: &Problems) {
    let servers = pools.iter().flat_map(|(name, parsed)| {
        let hosts = parsed.pool.host_servers.iter().map(|it| &it.template);
        let servers = parsed.pool.servers.iter().chain(hosts).enumerate();
        servers.map(move |(index, server)| (name, server, parsed.address_spans.get(index)))
    });
    let (tracking, others): (Vec<_>, Vec<_>) = servers.partition(|it| it.1.track.is_some());
    let known = BTreeSet::from_iter(others.iter().map(|it| (it.0.as_str(), it.1.name.as_str())));
    for (pool, server, span) in tracking {
        if !server.tracked().is_some_and(|it| known.contains(&it)) {
            let reason = format!(
                "track: {pool}/{} cannot track this name; write \"POOL/SERVER\" for a server of \
                 this file that has no track itself",
                server.name
            );
            problems.report(span.unwrap_or(&(0..0)), reason);
        }
    }
}
