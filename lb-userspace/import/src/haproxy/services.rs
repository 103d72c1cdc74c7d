//! Converts `frontend` and `listen` sections to services.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use lb_config::{Algorithm, PortTls, RejectAction, Route, SourceLimits};

use super::access;
use super::backends::{Backend, Selection};
use super::proxy::{Proxy, StickTables, Stickiness};
use super::sections::Kind;
use super::server::{Port, Server};
use super::time::parse_time;
use super::tls::{self, GlobalTls};
use super::{forwarded_proto, http_mode, pools, probes, queue, resets};
use crate::address::{self, AddressSpec, OwnAddress};
use crate::limits::{Limit, Size, TARGETS_MAX};
use crate::line::Line;
use crate::mapping::{DIRECTIVES, Effect, NO_AFFINITY, NO_LOCAL_RETRIES, UNKNOWN_OPTION};
use crate::model::{Notes, Pool, Service, Severity, SourceConfig};
use crate::names::Names;
use crate::proxy_mode::is_balanced_in_connect;
use crate::values::{VALUES, invalid_value};
use crate::{ImportError, ImportOptions};

/// Returns the position of the first section with each name, except for frontends.
pub(super) fn index_backends(proxies: &[Proxy]) -> BTreeMap<&str, usize> {
    let proxies = proxies.iter().enumerate().rev();
    let backends = proxies.filter(|(_, proxy)| proxy.kind != Kind::Frontend);
    backends
        .map(|(index, proxy)| (&*proxy.name, index))
        .collect()
}

/// Creates the services and their pools.
pub(super) struct Builder<'a> {
    pub(super) proxies: &'a [Proxy],
    /// The result of [`index_backends`].
    pub(super) backends: BTreeMap<&'a str, usize>,
    pub(super) stick_tables: &'a StickTables<'a>,
    /// The names of the sections that only serve statistics.
    pub(super) statistics_backends: BTreeSet<&'a str>,
    pub(super) options: &'a ImportOptions,
    pub(super) global_tls: &'a GlobalTls,
    pub(super) source: &'a mut SourceConfig,
    pub(super) pool_names: Names,
    pub(super) service_names: Names,
    /// The created pools, by section. If the servers' ports are offsets from the port that clients
    /// connect to, or only some servers have a port, there is a pool for each listening port.
    pub(super) pools: BTreeMap<(Backend, Option<u16>), Pool>,
    /// The number of servers of all services so far.
    pub(super) targets: usize,
}

/// An address and the ports that clients connect to.
struct Listener<'a> {
    address: AddressSpec,
    ports: RangeInclusive<u16>,
    line: &'a Line,
    /// Whether the address `::` also accepts IPv4 clients.
    is_dual_stack: bool,
    max_connections: Option<u32>,
    tls: Option<PortTls>,
}

impl Builder<'_> {
    pub(super) fn run(mut self) -> Result<(), ImportError> {
        let proxies = self.proxies;
        for proxy in proxies {
            if proxy.kind == Kind::Backend {
                continue;
            }
            if proxy.disabled {
                let reason = "the section is disabled and not imported";
                self.source.notes.info(proxy.line, &proxy.name, reason);
                continue;
            }
            let first_service = self.source.services.len();
            let (mut listeners, mut ports) = (Vec::new(), 0);
            for line in &proxy.binds {
                for listener in self.listeners(line) {
                    if self.source.has_room_for(ports + listener.ports.len(), line) {
                        ports += listener.ports.len();
                        listeners.push(listener);
                    }
                }
            }
            let has_single_port = ports == 1;
            for listener in &listeners {
                for port in listener.ports.clone() {
                    self.add_service(proxy, listener, port, has_single_port)?;
                }
            }
            if self.own_limit(proxy.max_connections).is_some() {
                let services = self.source.services[first_service..].iter();
                let directive = (proxy.line, format!("maxconn of {}", proxy.name));
                let listeners = services.map(|service| service.listen);
                address::report_shared_limit(listeners, directive, &mut self.source.notes);
            }
        }
        let backends = self.pools.keys();
        let used: BTreeSet<usize> = backends
            .flat_map(|(backend, _)| backend.indexes())
            .collect();
        let pools = self
            .pools
            .iter_mut()
            .map(|((backend, _), pool)| (&proxies[backend.index], pool));
        let mut primaries = probes::follow_votes(proxies, pools, &mut self.source.notes);
        for (index, proxy) in proxies.iter().enumerate() {
            if proxy.kind == Kind::Backend && !proxy.disabled && !used.contains(&index) {
                let reason = "not imported, because no service uses it";
                self.source.notes.info(proxy.line, &proxy.name, reason);
                probes::report_votes(proxy, &mut primaries, &mut self.source.notes);
            }
        }
        self.source.pools.extend(self.pools.into_values());
        Ok(())
    }

    /// Returns a `maxconn`, unless the limit for all services is reached first.
    fn own_limit(&self, limit: Option<u32>) -> Option<u32> {
        let total = self.source.max_connections;
        limit.filter(|limit| *limit > 0 && total.is_none_or(|total| *limit < total))
    }

    /// Returns the listeners of a `bind` line.
    fn listeners<'a>(&mut self, line: &'a Line) -> Vec<Listener<'a>> {
        let notes = &mut self.source.notes;
        let max_connections = line
            .word_after("maxconn")
            .and_then(|word| word.parse().ok());
        if line
            .word_after("interface")
            .is_some_and(|name| self.options.interfaces != [name])
        {
            line.warn_about_access("the service is available on all interfaces of `lb`", notes);
        }
        let tls = tls::read_port(line, self.global_tls, notes);
        report_bind_options(line, notes);
        // By default, Linux lets a socket on `::` accept IPv4 clients.
        let is_dual_stack = !(line.words.iter()).any(|word| word.eq_ignore_ascii_case("v6only"));
        let mut listeners = Vec::new();
        for word in line.word(1).split(',') {
            let address = AddressSpec::parse(word);
            let reason = if address::is_local_socket(word) {
                "`lb` only supports TCP ports"
            } else if let Some(ports) = address::parse_ports(&address.port) {
                self.source
                    .own_addresses
                    .extend(OwnAddress::of(&address, line));
                listeners.push(Listener {
                    address,
                    ports,
                    line,
                    is_dual_stack,
                    max_connections,
                    tls: tls.clone(),
                });
                continue;
            } else {
                "the port is not valid"
            };
            line.warn(reason, notes);
        }
        listeners
    }

    /// Returns the pool for a port, and whether the servers use the same port that the client
    /// connected to.
    fn pool(&mut self, backend: Backend, port: u16) -> (Pool, bool) {
        let proxy = &self.proxies[backend.index];
        let all_servers = |predicate: fn(&Server) -> bool| proxy.servers.iter().all(predicate);
        let uses_listen_port =
            all_servers(|server| server.port == Port::Offset(0) && !server.host.has_srv_records());
        let have_own_ports = all_servers(|server| {
            matches!(server.port, Port::Fixed(_)) || server.host.has_srv_records()
        });
        let key = (
            backend,
            (!uses_listen_port && !have_own_ports).then_some(port),
        );
        let (names, notes) = (&mut self.pool_names, &mut self.source.notes);
        let fallback = backend.fallback.map(|index| &self.proxies[index]);
        let pool = self.pools.entry(key).or_insert_with(|| {
            let mut pool = pools::build_pool(proxy, names.reserve(&proxy.name), port, notes);
            match fallback {
                Some(fallback) => {
                    let servers = pools::build_pool(fallback, fallback.name.clone(), port, notes);
                    pools::add_fallback(&mut pool, &servers, notes);
                }
                // The resets of the system replace those of the section.
                None if self.options.improve && pool.check.system().is_some() => {}
                None => resets::separate_reset_causes(proxy, &mut pool),
            }
            if let Some(reads) = backend.reads.map(|index| &self.proxies[index]) {
                let servers = pools::build_pool(reads, reads.name.clone(), port, notes);
                http_mode::add_reads(&mut pool, &servers, notes);
                if self.source.socket.admin {
                    let reason = format!(
                        "commands on the socket must name {}, and then apply to reads and writes",
                        pool.name
                    );
                    notes.warn_minor(reads.line, format!("section {}", reads.name), reason);
                }
            }
            pool
        });
        let pool = pool.clone();
        if pool.servers.is_empty() {
            self.pools.remove(&key);
        }
        (pool, uses_listen_port)
    }

    fn add_service(
        &mut self,
        frontend: &Proxy,
        listener: &Listener<'_>,
        port: u16,
        has_single_port: bool,
    ) -> Result<(), ImportError> {
        let number = listener.line.number;
        self.source
            .budget
            .charge(Size::LINE + frontend.size_per_port, number)?;
        let Some(selection) = self.find_backend((frontend, listener.line), port, has_single_port)
        else {
            return Ok(());
        };
        let sections = selection.sections;
        for index in sections.indexes() {
            let section = &self.proxies[index];
            if section.line != frontend.line {
                self.source.budget.charge(section.size_per_port, number)?;
            }
        }
        let backend = &self.proxies[sections.index];
        let (pool, uses_listen_port) = self.pool(sections, port);
        if pool.servers.is_empty() {
            let reason = "not imported, because none of its servers can be used";
            let name = format!("section {}", backend.name);
            self.source.notes.warn(backend.line, name, reason);
            return Ok(());
        }
        self.targets += pool.servers.len();
        Limit::Targets.check(self.targets > TARGETS_MAX, number)?;
        let (spec, line) = (&listener.address, listener.line);
        let notes = &mut self.source.notes;
        let addresses = spec.resolve_listener(
            line,
            listener.is_dual_stack,
            pool.is_ipv4(),
            self.options,
            notes,
        )?;
        for (index, address) in addresses.into_iter().enumerate() {
            let mut name = match has_single_port {
                true => frontend.name.clone(),
                false => format!("{}-{port}", frontend.name),
            };
            if index > 0 {
                name = format!(
                    "{name}-{}",
                    address::family_name(address.is_ipv4()).to_lowercase()
                );
            }
            let (name, listen) = (
                self.service_names.reserve(&name),
                SocketAddr::new(address, port),
            );
            let mut service = Service::new(&name, frontend.line, listen, &pool);
            // With a single port, the servers' addresses already contain it.
            let is_in_address = has_single_port && pool.servers[0].address.port == port;
            service.server_port = (uses_listen_port && !is_in_address).then_some("same");
            self.add_running_backends(listen, selection);
            self.complete_service(service, (frontend, listener), sections, &pool);
        }
        Ok(())
    }

    /// Stores the backends of a listener, unless the statistics cannot show where its clients go.
    fn add_running_backends(&mut self, listen: SocketAddr, selection: Selection) {
        let preferred = &self.proxies[selection.sections.index];
        if !selection.has_ignored_rule && preferred.server_rules.is_empty() {
            let mut backends = vec![preferred.to_running(selection.servers_min)];
            backends.extend(
                selection
                    .sections
                    .fallback
                    .map(|it| self.proxies[it].to_running(1)),
            );
            self.source.running.backends.insert(listen, backends);
        }
    }

    /// Adds `service`, with the limits, rules and resets of its sections.
    fn complete_service(
        &mut self,
        mut service: Service,
        (frontend, listener): (&Proxy, &Listener<'_>),
        sections: Backend,
        pool: &Pool,
    ) {
        let (backend, address, line) = (
            &self.proxies[sections.index],
            service.listen.ip(),
            listener.line,
        );
        let limits = [listener.max_connections, frontend.max_connections].into_iter();
        let max_connections = limits.filter_map(|limit| self.own_limit(limit)).min();
        let has_limit = max_connections.or(self.source.max_connections).is_some();

        let backends = Vec::from_iter(sections.indexes().map(|index| &self.proxies[index]));
        let choice = http_mode::Choice {
            has_reads: sections.reads.is_some(),
            has_port_tls: listener.tls.is_some(),
            improves: self.options.improve,
        };
        http_mode::set_mode(
            (frontend, line),
            &backends,
            pool,
            choice,
            &mut service,
            &mut self.source.notes,
        );
        let reads = sections.reads.map(|index| &self.proxies[index]);
        let notes = &mut self.source.notes;
        let port = (line, listener.tls.as_ref());
        tls::set_keys(port, &backends, pool, &mut service, notes);
        forwarded_proto::report_dropped(frontend, &backends, &service, notes);
        for line in frontend
            .client_keepalives
            .iter()
            .chain(&backend.server_keepalives)
        {
            service.send_keepalives(line, notes);
        }
        service.keys.max_connections = max_connections;
        // Drop SYNs at the limit. Clients then retransmit them until a connection is free, as they
        // do if HAProxy is full. The mode `http` cannot do that.
        service.keys.on_full = (has_limit && !service.is_http()).then_some(RejectAction::Drop);
        if service.is_http() || service.route != Route::Leader && pool.servers.len() > 1 {
            let retries = backend.retries.and_then(|count| u8::try_from(count).ok());
            let retries = retries.filter(|retries| *retries < lb_config::Service::RETRIES);
            service.keys.retries = service.keys.retries.or(retries);
            if let Some(line) = &backend.redispatch
                && service.keys.mode.is_none()
                && is_balanced_in_connect(address, pool)
            {
                line.warn_minor(NO_LOCAL_RETRIES, notes);
            }
        }
        queue::set_queue(backend, pool, &mut service, notes);
        let is_ipv4 = address.is_ipv4();
        let rules = (frontend, backend);
        let access = access::read_access(self.stick_tables, rules, service.route, is_ipv4, notes);
        for second in &backends[1..] {
            access::compare_second_section(
                self.stick_tables,
                [frontend, backend, second],
                (&access, &service),
                notes,
            );
        }
        (service.allow, service.deny) = (access.allow, access.deny);
        service.keys.source =
            Some(access.source).filter(|source| *source != SourceLimits::default());
        if line
            .words
            .iter()
            .any(|word| word.eq_ignore_ascii_case("accept-proxy"))
        {
            service.expect_proxy_headers(line, notes);
        }
        self.set_balancing(reads.unwrap_or(backend), pool, &mut service);
        if let Some(line) = backends.iter().find_map(|it| it.cookie.as_ref()) {
            replace_cookie(line, &mut service, &mut self.source.notes);
        }
        let fallback = sections.fallback.filter(|_| pool.has_fallback);
        let sections = (backend, fallback.map(|index| &self.proxies[index]));
        if let (Route::Any, Some(fallback)) = (service.route, sections.1) {
            order_fallback((backend, fallback), &mut service, &mut self.source.notes);
        }
        resets::set_resets(sections, pool, &mut service, &mut self.source.notes);
        self.source.services.push(service);
    }

    /// Sets the algorithm.
    fn set_balancing(&mut self, backend: &Proxy, pool: &Pool, service: &mut Service) {
        let notes = &mut self.source.notes;
        if service.keys.reads.unwrap_or(service.route) == Route::Leader {
            return;
        }
        let backup_count = pool.servers.iter().filter(|server| server.backup).count();
        // A `server-template` is imported as one server, but its host name can have several
        // addresses. So it counts as more than one server.
        let regular_servers = pool
            .servers
            .iter()
            .filter(|it| !it.backup && !it.disabled && it.weight != Some(0));
        let regular_server_count = regular_servers.count() + usize::from(backend.has_template);
        let uses_one_backup = backup_count > 1 && !backend.all_backups && !pool.has_fallback;
        let has_limits = pool
            .servers
            .iter()
            .any(|server| server.max_connections.is_some());
        service.keys.algorithm = Some(
            match backend.balance.as_ref().map(|line| line.lowercase_word(1)) {
                _ if uses_one_backup && regular_server_count < 2 => Algorithm::First,
                None => Algorithm::RoundRobin,
                Some(word) => match word.split('(').next().unwrap_or_default() {
                    "first" if has_limits => {
                        if let Some(line) = &backend.balance {
                            let reason = "`lb` distributes connections to all servers. HAProxy \
                                          uses the next server if the ones before it are full";
                            line.warn_minor(reason, notes);
                        }
                        Algorithm::RoundRobin
                    }
                    "first" => {
                        if backend.servers.iter().any(|server| server.options.has_id) {
                            let reason = "HAProxy prefers the lowest `id`, and `lb` the first line: sort the servers";
                            notes.warn_minor(backend.line, "balance first", reason);
                        }
                        Algorithm::First
                    }
                    "leastconn" => Algorithm::LeastConnections,
                    "source" => Algorithm::SourceHash,
                    "hash" if hashes_source(backend) => Algorithm::SourceHash,
                    "random" => Algorithm::Random,
                    "" | "roundrobin" | "static-rr" => Algorithm::RoundRobin,
                    "uri" | "url_param" | "hdr" | "hash" if service.keys.reads.is_some() => {
                        if let Some(line) = &backend.balance {
                            line.warn_minor(
                                "`lb` does not hash requests: `round-robin` is used",
                                notes,
                            );
                        }
                        Algorithm::RoundRobin
                    }
                    other => {
                        let reason = match other {
                            "uri" | "url_param" | "hdr" | "rdp-cookie" | "hash" | "sticky"
                            | "log-hash" => {
                                "`lb` does not read requests: `round-robin` is used".to_owned()
                            }
                            _ => invalid_value("write an algorithm such as `roundrobin`"),
                        };
                        if let Some(line) = &backend.balance {
                            line.warn(reason, notes);
                        }
                        Algorithm::RoundRobin
                    }
                },
            },
        );
        if uses_one_backup && service.keys.algorithm != Some(Algorithm::First) {
            let reason = "`lb` uses all backups, and HAProxy only one at a time";
            notes.warn_minor(backend.line, format!("backups of {}", backend.name), reason);
        }
        match &backend.stick {
            Some(Stickiness::Source { .. }) if service.keys.algorithm == Some(Algorithm::First) => {
                notes.warn(backend.line, "stick on src", NO_AFFINITY);
            }
            Some(Stickiness::Source { table }) => {
                service.keys.algorithm = Some(Algorithm::SourceHash);
                let table = table.as_ref().unwrap_or(&backend.name);
                let found = self.stick_tables.get(table.as_str());
                if found.is_none() {
                    let reason = "its `stick-table` was not found, so clients keep their server \
                                  for a day. Add the table, and import again";
                    notes.warn(backend.line, "stick on src", reason);
                }
                let expire = found.and_then(|table| table.expire);
                let day = Duration::from_hours(24);
                let second = Duration::from_secs(1);
                service.keys.affinity = Some(expire.unwrap_or(day).clamp(second, day));
            }
            Some(Stickiness::AllClients) => {
                service.keys.algorithm = Some(Algorithm::First);
                service.keys.failback = Some(false);
                let reason = "`lb` starts with the first working server: put the one that HAProxy uses now first";
                notes.warn_minor(backend.line, "stick on", reason);
            }
            None => {}
        }
    }
}

/// Keeps each client on one server, as the `cookie` in `line` does. Call this after the algorithm is set.
fn replace_cookie(line: &Line, service: &mut Service, notes: &mut Notes) {
    let reason = match service.keys.algorithm {
        None => "`lb` sets no cookie: all clients use the leader",
        Some(Algorithm::First) => NO_AFFINITY,
        Some(_) => {
            service.keys.algorithm = Some(Algorithm::SourceHash);
            "`lb` sets no cookie: `source-hash` selects the server by the client's address. Clients \
             behind one proxy share a server, and a client can lose its server if its address changes, \
             or if a server joins"
        }
    };
    line.warn_minor(reason, notes);
}

/// Keeps a service on one server at a time if both of its sections are. The servers of the fallback are
/// equal backups, so other combinations differ from HAProxy.
fn order_fallback((main, fallback): (&Proxy, &Proxy), service: &mut Service, notes: &mut Notes) {
    let backups = |proxy: &Proxy| {
        proxy
            .servers
            .iter()
            .filter(|server| server.options.backup)
            .count()
    };
    let uses_one_server = |proxy: &Proxy| {
        let is_first = proxy
            .balance
            .as_ref()
            .is_some_and(|line| line.lowercase_word(1) == "first");
        let is_alone =
            proxy.servers.len() - backups(proxy) < 2 && !proxy.has_template && !proxy.all_backups;
        is_first || is_alone || matches!(proxy.stick, Some(Stickiness::AllClients))
    };
    if fallback.servers.len() + backups(main) < 2 {
        return;
    }
    if uses_one_server(main) && uses_one_server(fallback) {
        service.keys.algorithm = Some(Algorithm::First);
    } else if uses_one_server(fallback)
        || service.keys.algorithm == Some(Algorithm::First)
        || backups(main) + backups(fallback) > 0
    {
        let reason = format!(
            "its servers and the backups of {0} become equal backups, with the algorithm of {0}",
            main.name
        );
        notes.warn_minor(fallback.line, format!("section {}", fallback.name), reason);
    }
}

/// Reports the options of a `bind` line that are omitted or mistyped.
fn report_bind_options(line: &Line, notes: &mut Notes) {
    let is_known = |word: &String| VALUES.haproxy_bind.has_value(word).is_some();
    let mut has_ignored_options = false;
    let mut words = line.words_from(2).iter().peekable();
    while let Some(word) = words.next() {
        let option = word.to_ascii_lowercase();
        let directive = format!("{word} of `{}`", line.summary());
        match VALUES.haproxy_bind.has_value(&option) {
            Some(true) => {
                let value = words.next().map_or("", String::as_str);
                let values = &VALUES.haproxy_bind;
                values.check_option(line, (&option, value), parse_time, notes);
            }
            Some(false) => {}
            None if option.starts_with("quic-") => {
                words.next_if(|word| !is_known(word));
            }
            None if option.starts_with("no-") || option.starts_with("force-") => {}
            None => {
                notes.warn_about_access(line.number, directive, UNKNOWN_OPTION);
                // The next word may be the value of this option.
                words.next_if(|word| !is_known(word));
                continue;
            }
        }
        match DIRECTIVES.haproxy_bind.find(&[option]) {
            Some(row) if row.severity() == Severity::Info => {
                has_ignored_options |= row.effect == Effect::Ignored;
            }
            Some(row) => notes.add(line.number, directive, row.remark.clone(), row.severity()),
            None => notes.warn_about_access(line.number, directive, UNKNOWN_OPTION),
        }
    }
    if has_ignored_options {
        let note = "options that apply only to HAProxy's own sockets are omitted";
        line.info(note, notes);
    }
}

/// Returns true for `balance hash src`.
fn hashes_source(backend: &Proxy) -> bool {
    let line = backend.balance.as_ref();
    line.is_some_and(|line| line.lowercase_word(2) == "src")
}
